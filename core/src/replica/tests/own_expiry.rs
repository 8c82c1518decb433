//! Tests of which writes mark their expiry as the value's own.

use super::*;

#[test]
fn expiry_that_is_copied_from_a_concurrently_replaced_value_stays_unmarked() {
    const EXPIRY_MS: Option<u64> = Some(60_000);
    // (whether the first two writes have their own expiry, the last write's expiry is absolute, it is marked)
    for (is_own, has_absolute_expiry, is_marked) in
        [(false, true, false), (false, false, true), (true, true, true)]
    {
        for is_lww in [false, true] {
            let mut node = Node::new(1);
            let mut write = |context: &Seen, expires_at_ms, has_own_expiry| {
                let update = Update {
                    content: Content::Value("cart".into()),
                    context: context.clone(),
                    op_id: None,
                    stamp: Stamp::from_ms(1),
                    expires_at_ms,
                    has_own_expiry,
                    has_absolute_expiry,
                };
                let (stored, entry) = (node.state.as_ref(), node.entry.as_ref());
                let written = if is_lww {
                    create_lww_version(stored, entry, &mut node.epochs, update, 1)
                } else {
                    create_version(stored, entry, &mut node.epochs, update, CAPS)
                };
                let written = written.unwrap();
                (node.state, node.entry) = (Some(written.state.clone()), written.entry);
                written
            };
            let read = write(&Seen::new(), EXPIRY_MS, is_own).state.seen().clone();
            write(&read, EXPIRY_MS.filter(|_| is_own), true);
            let last = write(&read, EXPIRY_MS, true);
            assert_eq!(
                last.state.siblings()[&last.dot].has_own_expiry,
                is_marked,
                "own: {is_own}, absolute: {has_absolute_expiry}, lww: {is_lww}"
            );
        }
    }
}
