//! Late attempts of CRDT updates.

use bytes::Bytes;

use crate::crdt::{
    self, DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate, ValueView,
};
use crate::replica::{EpochAllocator, EpochEntry};
use crate::retry::supersede_late_attempts;
use crate::types::Incarnation;
use crate::version::{Head, KeyState, Revision, Seen, Sibling, Stamp, TOMBSTONE_EXPIRY_MS};

const SET: DataType = DataType::Leaf(LeafType::Set);
const REGISTER: DataType = DataType::Leaf(LeafType::Register);

struct AttemptReplica {
    data_type: DataType,
    state: KeyState,
    entry: Option<EpochEntry>,
    epochs: EpochAllocator,
}

impl AttemptReplica {
    fn update(&mut self, op_id: u8, operation: TypedOperation) {
        self.update_with(op_id, operation, self.state.context_seen());
    }

    fn update_with(&mut self, op_id: u8, operation: TypedOperation, context: Seen) {
        let update = TypedUpdate {
            operation,
            context: Some(context),
            op_id: Some([op_id; 16]),
            stamp: Stamp(0),
            expires_at_ms: None,
            keeps_expiry: false,
            wall_ms: 1,
            renewals: crdt::Renewals::Known,
            value_bytes_max: 1 << 20,
            heads: None,
            has_own_expiry: false,
        };
        let write = crdt::create_version(
            self.data_type,
            Some(&self.state),
            self.entry.as_ref(),
            &mut self.epochs,
            update,
        )
        .unwrap();
        (self.state, self.entry) = (write.state, write.entry);
    }

    fn delete(&mut self) {
        let (content, context) = crdt::tombstone(self.data_type, self.state.seen());
        let tombstone = Sibling {
            stamp: Stamp(0),
            expires_at_ms: Some(TOMBSTONE_EXPIRY_MS),
            op_id: None,
            content: crdt::with_deleted_op_ids(&content, &self.state).unwrap(),
            has_own_expiry: false,
        };
        self.state = KeyState::from_write(&context, super::dot(9), tombstone);
    }

    fn merge(&mut self, other: &Self) {
        self.state.merge(&other.state);
        supersede_late_attempts(&mut self.state, Seen::new());
    }
}

/// Runs `scenario` with both orders of the replicas' dots, and checks the value after a merge.
fn check(
    data_type: DataType,
    expected: Option<&ValueView>,
    scenario: impl Fn(&mut AttemptReplica, &mut AttemptReplica),
) {
    for incarnations in [[1, 2], [2, 1]] {
        let [mut late, mut healthy] = incarnations.map(|id| AttemptReplica {
            data_type,
            state: KeyState::new(),
            entry: None,
            epochs: EpochAllocator::new(Incarnation::first(id), 1),
        });
        scenario(&mut late, &mut healthy);
        late.merge(&healthy);
        let value = crdt::resolve(data_type, &late.state, 1);
        assert_eq!(value.view(), value.decode().view());
        assert_eq!(
            (!late.state.is_deleted(1)).then(|| value.view()).as_ref(),
            expected
        );
    }
}

fn elements(letters: &str) -> Vec<Bytes> {
    letters.as_bytes().chunks(1).map(Bytes::copy_from_slice).collect()
}

fn set(letters: &str) -> ValueView {
    ValueView::Set(elements(letters))
}

fn add(letters: &str) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Add(elements(letters)))
}

fn remove(letters: &str) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Remove(elements(letters)))
}

fn assign(value: &'static str) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Assign(value.into()))
}

#[test]
fn removed_element_stays_removed_although_later_writes_contain_the_late_add() {
    check(SET, Some(&set("bc")), |late, healthy| {
        late.update(1, add("ab"));
        healthy.update(1, add("ab"));
        healthy.update(2, remove("a"));
        late.update(3, add("c"));
    });
}

#[test]
fn removal_covers_an_attempt_that_surfaced_after_its_read() {
    check(SET, Some(&set("")), |late, healthy| {
        late.update(1, add("a"));
        healthy.update(1, add("a"));
        late.merge(healthy);
        late.update_with(2, remove("a"), healthy.state.context_seen());
    });
}

#[test]
fn adds_that_replace_each_other_in_opposite_orders_keep_the_element() {
    check(SET, Some(&set("a")), |late, healthy| {
        late.update(1, add("a"));
        late.update(2, add("a"));
        healthy.update(2, add("a"));
        healthy.update(1, add("a"));
    });
}

#[test]
fn unseen_add_survives_although_a_late_attempt_has_replaced_its_mark() {
    check(SET, Some(&set("a")), |late, healthy| {
        healthy.update(1, add("a"));
        healthy.update(2, remove("a"));
        late.update(3, add("a"));
        late.update(1, add("a"));
    });
}

#[test]
fn late_assignment_loses_against_a_later_assignment() {
    check(
        REGISTER,
        Some(&ValueView::Register(Some("new".into()))),
        |late, healthy| {
            healthy.update(1, assign("old"));
            healthy.update(2, assign("new"));
            late.update(1, assign("old"));
        },
    );
}

#[test]
fn late_assignment_does_not_revive_a_deleted_register() {
    check(REGISTER, None, |late, healthy| {
        late.update(1, assign("old"));
        healthy.update(1, assign("old"));
        healthy.delete();
    });
}

#[test]
fn late_add_does_not_revive_a_set_after_a_conditional_delete() {
    check(SET, None, |late, healthy| {
        late.update(1, add("a"));
        healthy.update(1, add("a"));
        let base = healthy.state.clone();
        healthy.delete();
        healthy.state = base.with_head(Head {
            region: 0,
            revision: Revision::from_u64(1).unwrap(),
            write: healthy.state.clone(),
            pending: Vec::new(),
            confirmed: Vec::new(),
        });
    });
}

#[test]
fn write_after_a_delete_survives_without_the_late_attempt() {
    for is_at_late_replica in [false, true] {
        check(SET, Some(&set("b")), |late, healthy| {
            late.update(1, add("a"));
            healthy.update(1, add("a"));
            healthy.delete();
            if is_at_late_replica {
                late.update(2, add("b"));
            } else {
                healthy.update(2, add("b"));
            }
        });
    }
}

#[test]
fn op_id_can_be_reused_after_a_delete() {
    check(SET, Some(&set("ab")), |late, healthy| {
        healthy.update(1, add("a"));
        healthy.delete();
        late.merge(healthy);
        late.update(1, add("a"));
        healthy.update(2, add("b"));
    });
}

#[test]
fn removal_that_covers_only_the_dropped_duplicate_removes_the_increment() {
    let field = |name: &'static str| Field {
        leaf_type: LeafType::Counter,
        name: name.into(),
    };
    let increment = |name: &'static str| {
        TypedOperation::Map(vec![FieldOperation::Update {
            name: name.into(),
            operation: LeafOperation::Increment(1),
        }])
    };
    let expected = ValueView::Map(vec![(field("b"), ValueView::Counter(1))]);
    for has_merged in [false, true] {
        check(DataType::Map, Some(&expected), |late, healthy| {
            late.update(1, increment("a"));
            healthy.update(1, increment("a"));
            let context = healthy.state.context_seen();
            late.merge(healthy);
            late.update(2, increment("b"));
            if has_merged {
                healthy.merge(late);
            }
            healthy.update_with(
                3,
                TypedOperation::Map(vec![FieldOperation::Remove(field("a"))]),
                context,
            );
        });
    }
}
