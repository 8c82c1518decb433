//! Imports a CRDT value by applying the difference between the stored value and the one in the file. An equal
//! value needs no update, so the import is idempotent.

pub(super) mod combine;

mod progress;

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use dynamo_client::{Client, Context, Error, MapUpdate, OpId, Typed, Update, WriteOptions};
use dynamo_core::bucket::NO_EXPIRY_MS;
use dynamo_core::types::{KeyHash, digest_u64};

use self::progress::{remaining_updates, without_stored};
use super::{
    existing::{extended_expiry_ms, extends_expiry, has_only, is_same_expiry},
    reduce::DesiredKey,
    store::{Loader, Mode, Outcome, derive_op_id, encode_typed, failed},
};
use crate::{failure::Failure, formats::typed::type_name, values};

/// Maximum number of set members or map fields in one update. Removing a field counts as four operations. Their
/// size needs no limit, because a request may be four times as large as a value.
const PARTS_MAX: usize = 200;

/// An operation on a CRDT value, or on one field of a map.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Edit {
    Increment(i64),
    Add(Vec<Bytes>),
    Remove(Vec<Bytes>),
    Flag(bool),
    Register(Bytes),
    /// Removes a map field.
    Drop,
}

/// The operations that turn a stored CRDT value into the imported one, in order. For a map, each is paired
/// with its field name.
#[derive(Debug, Default, PartialEq, Eq)]
struct Edits {
    all: Vec<(Bytes, Edit)>,
    /// True if importing the CRDT value would discard stored data, which requires `--overwrite`.
    is_lossy: bool,
}

/// The operations of one update request.
type Step = Vec<(Bytes, Edit)>;

/// The writer of one key's CRDT value.
struct ValueWriter<'a> {
    loader: &'a Loader<'a>,
    key: &'a Bytes,
    desired: &'a Typed,
    expires_at_ms: Option<u64>,
}

/// Stores `desired`, the combined value of `target`, according to the loader's mode.
pub(super) async fn store(
    loader: &Loader<'_>,
    target: &DesiredKey,
    desired: &Typed,
    mut expires_at_ms: Option<u64>,
) -> Outcome {
    if let Some(failure) = loader.region_failure().await {
        return Outcome::Aborted(failure);
    }
    let key = &target.key;
    let rejected = |reason: String, hint: &str| {
        let attempted = format!("cannot put {:?}", values::show(key));
        Outcome::Rejected(Failure::new(attempted, reason).hint(hint))
    };
    let writer = ValueWriter {
        loader,
        key,
        desired,
        expires_at_ms,
    };
    let found = loader.read_until(&[key]).await.pop();
    let mode = match &found {
        Some(Ok((found, expiry_ms))) if loader.mode.keeps_existing_keys() => {
            let current = found.typed.as_ref();
            if current.is_some_and(|current| canonical(current) == canonical(desired)) {
                if !extends_expiry(*expiry_ms, expires_at_ms) {
                    return Outcome::Unchanged;
                }
                if loader.mode == Mode::Create {
                    return Outcome::Existing;
                }
                Mode::Keep
            } else if has_only(found, &target.superseded) {
                Mode::Overwrite
            } else {
                return match current.and_then(|current| remaining_updates(current, desired)) {
                    Some(Ok(steps)) => writer.create(steps, found.context.clone()).await,
                    Some(Err(reason)) => writer.reject_unfinished(reason),
                    None => Outcome::Existing,
                };
            }
        }
        _ => loader.mode,
    };
    let (current, mut context, current_expiry_ms) = match found {
        Some(Ok((found, _))) if found.typed.is_none() => {
            let hint = format!(
                "import into another bucket, after `dynamoctl bucket set NAME --conflict {}`",
                type_name(desired)
            );
            let attempted = format!("cannot put {:?}", values::show(key));
            let failure = Failure::new(attempted, "the key has plain values");
            return Outcome::Rejected(failure.into_wrong_kind().hint(hint));
        }
        Some(Ok((found, current_expiry_ms))) => (found.typed, found.context, current_expiry_ms),
        Some(Err(Error::NotFound { context })) => (None, context, None),
        Some(Err(error)) => return failed(key, &error),
        None => (None, Context::none(), None),
    };
    // The application's value loses neither entries nor lifetime.
    let mut merged = None;
    if let Some(current) = &current
        && (mode == Mode::Keep || loader.mode == Mode::Merge)
    {
        if expires_at_ms.is_none() {
            expires_at_ms = match loader.bucket_expiry_ms(current).await {
                Ok(at_ms) => at_ms,
                Err(error) => return failed(key, &error),
            };
        }
        let union = with_entries_of(current, desired);
        // Permanent new entries must not expire with the stored value.
        if canonical(&union) != canonical(current) {
            expires_at_ms.get_or_insert(NO_EXPIRY_MS);
        }
        expires_at_ms = extended_expiry_ms(current_expiry_ms, expires_at_ms);
        merged = Some(union);
    }
    let desired = merged.as_ref().unwrap_or(desired);
    let writer = ValueWriter {
        loader,
        key,
        desired,
        expires_at_ms,
    };
    let Some(mut changes) = changes(current.as_ref(), desired) else {
        let message = "the difference between the stored and the new counter value does not fit into 64 bits";
        return rejected(
            message.to_owned(),
            "first bring the counter closer to the new value, with `dynamoctl update counter`",
        );
    };
    if changes.is_lossy && mode != Mode::Overwrite {
        let message = format!(
            "the {} has another value, which would be lost if the imported value replaced it",
            type_name(desired)
        );
        return rejected(
            message,
            "correct or remove the record; --overwrite instead replaces the values of all keys in the input",
        );
    }
    // Update the expiry even if the value is unchanged.
    if changes.all.is_empty() && !is_same_expiry(current_expiry_ms, expires_at_ms) {
        changes.all.push(renewal(desired));
    }
    if context.is_none() && changes.all.iter().any(|(_, change)| change.removes()) {
        let Some(empty) = empty_context(&loader.client, key) else {
            let message = format!(
                "an empty {} can be created only with the ring, which the client does not fetch with \
                 --route endpoint",
                type_name(desired)
            );
            return rejected(message, "import without --route endpoint");
        };
        context = empty;
    }
    if loader.mode.keeps_existing_keys() && current.is_none() {
        writer.create(split(changes.all), context).await
    } else {
        writer.change(split(changes.all), &context).await
    }
}

impl ValueWriter<'_> {
    /// Builds an absent or unfinished value with conditional updates, so that concurrent writes are kept.
    async fn create(&self, mut steps: Vec<Step>, mut context: Context) -> Outcome {
        let (mut has_written, mut is_contended) = (false, false);
        while let Some(step) = steps.first() {
            // A busy key could fail every condition, so retry an update that overwrites nothing without one.
            let is_conditional = !is_contended || step.iter().any(|(_, edit)| !matches!(edit, Edit::Add(_)));
            match self.send(step, &context, rand::random(), is_conditional).await {
                Ok(new_context) => {
                    steps.remove(0);
                    (context, has_written, is_contended) = (new_context, true, false);
                }
                Err(Error::Conflict { found }) => {
                    let remaining = match &found.typed {
                        Some(current) if has_written => Some(without_stored(steps, current)),
                        // The last update of an interrupted command can arrive late.
                        Some(current) => remaining_updates(current, self.desired),
                        // The application has deleted the key.
                        None => has_written.then(|| Ok(Vec::new())),
                    };
                    let remaining = match remaining {
                        Some(Ok(remaining)) => remaining,
                        Some(Err(reason)) => return self.reject_unfinished(reason),
                        None => return Outcome::Existing,
                    };
                    (steps, context, is_contended) = (remaining, found.context, true);
                }
                Err(error) => return failed(self.key, &error),
            }
        }
        Outcome::Stored
    }

    /// Changes the value that was read with `context`.
    async fn change(&self, steps: Vec<Step>, context: &Context) -> Outcome {
        let desired_json = encode_typed(self.desired);
        for (index, step) in steps.iter().enumerate() {
            let (number, expiry) = (index.to_be_bytes(), self.expires_at_ms.map(u64::to_be_bytes));
            let bucket = self.loader.client.bucket();
            let mut parts = vec![
                bucket.as_bytes(),
                self.key,
                desired_json.as_slice(),
                context.as_bytes(),
                &number,
            ];
            parts.extend(expiry.as_ref().map(<[u8; 8]>::as_slice));
            // Once the first update has succeeded, the key belongs to this import.
            let is_conditional = self.loader.mode.keeps_existing_keys() && index == 0;
            // Nodes repeat the rejection of a conditional write for its op id, even after the key is deleted.
            let op_id = if is_conditional {
                rand::random()
            } else {
                derive_op_id(&parts)
            };
            match self.send(step, context, op_id, is_conditional).await {
                Ok(_) => {}
                Err(Error::Conflict { .. }) => return Outcome::Existing,
                Err(error) => return failed(self.key, &error),
            }
        }
        Outcome::Stored
    }

    /// Sends one update with retries, and returns the context of the reply.
    async fn send(
        &self,
        step: &Step,
        context: &Context,
        op_id: OpId,
        is_conditional: bool,
    ) -> Result<Context, Error> {
        let loader = self.loader;
        let options = WriteOptions {
            op_id: Some(op_id),
            ..WriteOptions::default()
        };
        let update = loader.client.update(loader.client.bucket(), self.key);
        let update = update
            .context(context)
            .options(options)
            .until(self.expires_at_ms.unwrap_or(0));
        let is_map = matches!(self.desired, Typed::Map(_));
        let update = if is_conditional {
            update.only_if_unchanged()
        } else {
            update
        };
        let attempt = async |_| vec![send(update.clone(), step.clone(), is_map).await];
        let mut results = loader.throttle.retry(&[()], loader.on_retry, attempt).await;
        Ok(results.remove(0)?.context)
    }

    fn reject_unfinished(&self, reason: &str) -> Outcome {
        let attempted = format!(
            "cannot complete the partly written key {:?}",
            values::show(self.key)
        );
        Outcome::Rejected(
            Failure::new(attempted, reason).hint(
                "save any changes that clients have made to the key, delete it, and run the command again",
            ),
        )
    }
}

/// Returns the form in which a file's value equals its stored copy: sorted, without duplicates, and without the
/// fields that a map does not store.
pub(super) fn canonical(value: &Typed) -> Typed {
    match value {
        Typed::Set(members) => {
            let members: BTreeSet<&Bytes> = members.iter().collect();
            Typed::Set(members.into_iter().cloned().collect())
        }
        Typed::Map(fields) => {
            let unstored = [Typed::Flag(false), Typed::Set(Vec::new())];
            let stored = fields.iter().filter(|(_, value)| !unstored.contains(value));
            let mut fields: Vec<_> = stored
                .map(|(name, value)| (name.clone(), canonical(value)))
                .collect();
            fields.sort_by_key(|(name, value)| (name.clone(), type_name(value)));
            Typed::Map(fields)
        }
        _ => value.clone(),
    }
}

/// Returns `desired`, followed by the set members and the other map fields of `current`. Members can repeat.
fn with_entries_of(current: &Typed, desired: &Typed) -> Typed {
    match (current, desired) {
        (Typed::Set(stored), Typed::Set(members)) => {
            Typed::Set(members.iter().chain(stored).cloned().collect())
        }
        (Typed::Map(stored), Typed::Map(fields)) => {
            let mut fields = fields.clone();
            for (name, value) in stored {
                let position = fields
                    .iter()
                    .position(|field| field.0 == *name && type_name(&field.1) == type_name(value));
                match position {
                    Some(index) => fields[index].1 = with_entries_of(value, &fields[index].1),
                    None => fields.push((name.clone(), value.clone())),
                }
            }
            Typed::Map(fields)
        }
        _ => desired.clone(),
    }
}

/// Returns an operation that leaves the value unchanged, used to set a new expiry.
fn renewal(value: &Typed) -> (Bytes, Edit) {
    let none = || Bytes::from_static(b"none");
    let change = match value {
        Typed::Counter(_) => Edit::Increment(0),
        Typed::Flag(enabled) => Edit::Flag(*enabled),
        Typed::Register(value) => Edit::Register(value.clone()),
        Typed::Set(members) => match members.first() {
            Some(member) => Edit::Add(vec![member.clone()]),
            None => Edit::Remove(vec![none()]),
        },
        Typed::Map(fields) => match fields.first() {
            Some((name, value)) => return (name.clone(), renewal(value).1),
            None => return (none(), Edit::Drop),
        },
    };
    (Bytes::new(), change)
}

/// Returns a context that covers no versions, or `None` if the client has no ring. An empty value is created
/// by a removal, which requires a context.
fn empty_context(client: &Client, key: &[u8]) -> Option<Context> {
    let cluster = client.ring()?.cluster_id();
    let hash = KeyHash::of(client.bucket(), key);
    let empty = dynamo_core::version::Context::default();
    Some(Context::from_bytes(empty.encode(cluster, hash)))
}

async fn send(
    update: Update,
    part: Vec<(Bytes, Edit)>,
    is_map: bool,
) -> Result<dynamo_client::Written, Error> {
    let none: [Bytes; 0] = [];
    if is_map {
        let fields = part
            .into_iter()
            .fold(MapUpdate::new(), |map, (name, change)| match change {
                Edit::Increment(by) => map.increment(name, by),
                Edit::Add(members) => map.set(name, members, &none),
                Edit::Remove(members) => map.set(name, &none, members),
                Edit::Flag(enabled) => map.flag(name, enabled),
                Edit::Register(value) => map.register(name, value),
                Edit::Drop => map.remove(name),
            });
        return update.map(fields).await;
    }
    match part.into_iter().next().map(|(_, change)| change) {
        Some(Edit::Add(members)) => update.add(members).await,
        Some(Edit::Remove(members)) => update.remove(members).await,
        Some(Edit::Flag(true)) => update.enable().await,
        Some(Edit::Flag(false)) => update.disable().await,
        Some(Edit::Register(value)) => update.register(value).await,
        Some(Edit::Increment(by)) => update.increment(by).await,
        Some(Edit::Drop) | None => update.increment(0).await,
    }
}

impl Edit {
    fn removes(&self) -> bool {
        matches!(self, Self::Remove(_) | Self::Flag(false) | Self::Drop)
    }
}

/// Returns the operations that turn `current` into `desired`, or `None` if a counter's difference overflows.
fn changes(current: Option<&Typed>, desired: &Typed) -> Option<Edits> {
    let mut changes = Edits::default();
    let Typed::Map(fields) = desired else {
        changes.leaf(&Bytes::new(), current, desired)?;
        return Some(changes);
    };
    let existing = current.and_then(Typed::map).unwrap_or_default();
    let same_field = |(name, value): &&(Bytes, Typed), (other, desired): &&(Bytes, Typed)| {
        name == other && type_name(value) == type_name(desired)
    };
    // Dropping a name removes the fields of every type that have this name.
    let dropped = existing
        .iter()
        .filter(|field| !fields.iter().any(|desired| same_field(field, &desired)));
    let dropped: BTreeSet<&Bytes> = dropped.map(|(name, _)| name).collect();
    changes.is_lossy = !dropped.is_empty();
    changes
        .all
        .extend(dropped.iter().map(|name| ((*name).clone(), Edit::Drop)));
    if current.is_none() && fields.is_empty() {
        changes.all.push((Bytes::from_static(b"none"), Edit::Drop));
    }
    for field in fields {
        let mut retained = existing.iter().filter(|(name, _)| !dropped.contains(name));
        let same = retained.find(|current| same_field(current, &field));
        changes.leaf(&field.0, same.map(|(_, value)| value), &field.1)?;
    }
    if current.is_none() {
        // A new map stores nothing for a disabled flag or an empty set, but one operation must create the key.
        changes.all.sort_by_key(|(_, edit)| edit.removes());
        let stored = changes.all.partition_point(|(_, edit)| !edit.removes());
        changes.all.truncate(stored.max(1));
    }
    Some(changes)
}

impl Edits {
    fn leaf(&mut self, name: &Bytes, current: Option<&Typed>, desired: &Typed) -> Option<()> {
        let change = match (current, desired) {
            (Some(current), desired) if current == desired => return Some(()),
            (_, Typed::Counter(number)) => {
                let now = current.and_then(Typed::counter).unwrap_or(0);
                Edit::Increment(number.checked_sub(now)?)
            }
            (_, Typed::Flag(enabled)) => Edit::Flag(*enabled),
            (_, Typed::Register(value)) => Edit::Register(value.clone()),
            (_, Typed::Set(desired)) => {
                self.set(name, current.and_then(Typed::set), desired);
                return Some(());
            }
            // Maps cannot be nested.
            (_, Typed::Map(_)) => return None,
        };
        self.is_lossy |= current.is_some();
        self.all.push((name.clone(), change));
        Some(())
    }

    fn set(&mut self, name: &Bytes, current: Option<&[Bytes]>, desired: &[Bytes]) {
        let without = |all: &[Bytes], known: &[Bytes]| -> Vec<Bytes> {
            let known: HashSet<&Bytes> = known.iter().collect();
            all.iter()
                .filter(|member| !known.contains(member))
                .cloned()
                .collect()
        };
        let existing = current.unwrap_or_default();
        let mut removed = without(existing, desired);
        self.is_lossy |= !removed.is_empty();
        if current.is_none() && desired.is_empty() {
            removed.push(Bytes::from_static(b"none"));
        }
        let mut push = |members: Vec<Bytes>, change: fn(Vec<Bytes>) -> Edit| {
            for members in chunks(scatter(members)) {
                self.all.push((name.clone(), change(members)));
            }
        };
        push(removed, Edit::Remove);
        push(without(desired, existing), Edit::Add);
    }
}

/// Groups operations into update requests. Only operations on map fields can share a request.
fn split(mut changes: Vec<(Bytes, Edit)>) -> Vec<Vec<(Bytes, Edit)>> {
    if changes.iter().all(|(name, _)| name.is_empty()) {
        return changes.into_iter().map(|change| vec![change]).collect();
    }
    // As in `scatter`, also for the parts of a large set field. A field must be dropped before it is recreated.
    if changes.len() > PARTS_MAX {
        changes.sort_by_cached_key(|(name, edit)| match edit {
            Edit::Drop => None,
            Edit::Add(members) if members.len() >= PARTS_MAX / 2 => {
                Some(digest_u64(&[&name[..], &members.concat()].concat()))
            }
            _ => Some(digest_u64(name)),
        });
    }
    chunks(changes)
}

/// Orders entries that need several updates by hash. Each update is then a pseudo-random subset, so a value from
/// which a client has removed entries does not look like an unfinished copy.
fn scatter(mut entries: Vec<Bytes>) -> Vec<Bytes> {
    if entries.len() > PARTS_MAX {
        entries.sort_by_cached_key(|entry| digest_u64(entry));
    }
    entries
}

/// Splits entries into updates of equal size. With a short last update, a value from which a client has removed a
/// few entries could look like an unfinished copy.
fn chunks<T>(all: Vec<T>) -> Vec<Vec<T>> {
    let (count, mut entries) = (all.len().div_ceil(PARTS_MAX), all.into_iter());
    let next = |remaining: usize| {
        let size = entries.len().div_ceil(remaining);
        entries.by_ref().take(size).collect()
    };
    (1..=count).rev().map(next).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(members: &[&'static str]) -> Typed {
        Typed::Set(members.iter().map(|member| (*member).into()).collect())
    }

    fn map(fields: &[(&'static str, Typed)]) -> Typed {
        Typed::Map(
            fields
                .iter()
                .map(|(name, value)| ((*name).into(), value.clone()))
                .collect(),
        )
    }

    fn render_changes(current: Option<&Typed>, desired: &Typed) -> (String, bool) {
        let changes = changes(current, desired).unwrap();
        let each = changes.all.iter().map(|(name, change)| {
            let name = String::from_utf8_lossy(name);
            format!("{name} {change:?}").trim().to_owned()
        });
        (each.collect::<Vec<_>>().join("; "), changes.is_lossy)
    }

    #[test]
    fn identical_value_needs_no_update() {
        let all = [
            Typed::Counter(7),
            Typed::Flag(false),
            Typed::Register("r".into()),
            set(&["a"]),
            map(&[
                ("n", Typed::Counter(1)),
                ("n", Typed::Flag(true)),
                ("s", set(&[])),
            ]),
        ];
        for value in &all {
            assert_eq!(
                render_changes(Some(value), value),
                (String::new(), false),
                "{value:?}"
            );
        }
    }

    #[test]
    fn diff_has_only_needed_changes_and_flags_data_loss() {
        let cases = [
            (None, Typed::Counter(0), "Increment(0)", false),
            (Some(Typed::Counter(3)), Typed::Counter(1), "Increment(-2)", true),
            (None, Typed::Flag(false), "Flag(false)", false),
            (None, set(&[]), "Remove([b\"none\"])", false),
            (Some(set(&["a"])), set(&["a", "b"]), "Add([b\"b\"])", false),
            (
                Some(set(&["a", "c"])),
                set(&["b"]),
                "Remove([b\"a\", b\"c\"]); Add([b\"b\"])",
                true,
            ),
            (None, map(&[]), "none Drop", false),
            (
                Some(map(&[("x", Typed::Flag(true))])),
                map(&[("x", Typed::Counter(1))]),
                "x Drop; x Increment(1)",
                true,
            ),
            (
                Some(map(&[("x", Typed::Counter(1))])),
                map(&[("x", Typed::Counter(1)), ("y", Typed::Register("r".into()))]),
                "y Register(b\"r\")",
                false,
            ),
        ];
        for (current, desired, expected, is_lossy) in cases {
            assert_eq!(
                render_changes(current.as_ref(), &desired),
                (expected.to_owned(), is_lossy),
                "{desired:?}"
            );
        }
        assert_eq!(changes(Some(&Typed::Counter(i64::MIN)), &Typed::Counter(1)), None);
    }

    #[test]
    fn merge_adds_entries_but_changes_no_other_field() {
        let current = map(&[("n", Typed::Counter(1)), ("s", set(&["app"]))]);
        for (desired, expected, is_lossy) in [
            (map(&[("s", set(&["x"]))]), "s Add([b\"x\"])", false),
            (map(&[("n", Typed::Flag(true))]), "n Flag(true)", false),
            (map(&[("n", Typed::Counter(3))]), "n Increment(2)", true),
        ] {
            let merged = with_entries_of(&current, &desired);
            assert_eq!(
                render_changes(Some(&current), &merged),
                (expected.to_owned(), is_lossy)
            );
        }
    }

    #[test]
    fn large_values_take_several_updates() {
        let members: Vec<Bytes> = (0..450).map(|number: u32| number.to_string().into()).collect();
        let sizes = |desired: &Typed| -> Vec<usize> {
            split(changes(None, desired).unwrap().all)
                .iter()
                .map(Vec::len)
                .collect()
        };
        assert_eq!(sizes(&Typed::Set(members.clone())), [1, 1, 1]);
        let fields = members.into_iter().map(|name| (name, Typed::Counter(1)));
        assert_eq!(sizes(&Typed::Map(fields.collect())), [150; 3]);
        let large = ["a", "b", "c"].map(|name| (name, Typed::Register(vec![0; 300_000].into())));
        assert_eq!(sizes(&map(&large)), [3]);
    }
}
