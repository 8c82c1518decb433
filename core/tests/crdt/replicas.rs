//! In-memory replicas of a single record, with no network.

use bytes::Bytes;
use dynamo_core::crdt::{
    self, DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation, TypedUpdate,
    TypedUpdateError, ValueView,
};
use dynamo_core::replica::{self, EpochAllocator, EpochEntry, NewVersion, SiblingCaps, Update};
use dynamo_core::types::{Incarnation, OpId};
use dynamo_core::version::{KeyState, Seen, Stamp, TOMBSTONE_EXPIRY_MS};
use dynamo_core::visibility;

pub(crate) const COUNTER: DataType = DataType::Leaf(LeafType::Counter);
pub(crate) const SET: DataType = DataType::Leaf(LeafType::Set);
pub(crate) const FLAG: DataType = DataType::Leaf(LeafType::Flag);
pub(crate) const REGISTER: DataType = DataType::Leaf(LeafType::Register);

/// The result of reading a CRDT key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Read {
    pub(crate) view: ValueView,
    pub(crate) context: Seen,
}

/// Reads `state` as a bucket of `data_type` would. Panics if the record also has plain values.
pub(crate) fn read(data_type: DataType, state: &KeyState, wall_ms: u64) -> Option<Read> {
    let result = visibility::visible_record(data_type.into(), state, wall_ms)?;
    assert!(result.plain.is_empty());
    Some(Read {
        view: result.typed?,
        context: result.context,
    })
}

/// One node's replica of the record.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) data_type: DataType,
    pub(crate) record: Option<KeyState>,
    pub(crate) entry: Option<EpochEntry>,
    pub(crate) epochs: EpochAllocator,
}

impl Replica {
    pub(crate) fn new(data_type: DataType, incarnation: u64) -> Self {
        Self {
            data_type,
            record: None,
            entry: None,
            epochs: epochs(incarnation),
        }
    }

    /// Coordinates `update` and stores the resulting state.
    pub(crate) fn update(&mut self, update: TypedUpdate) -> Result<NewVersion, TypedUpdateError> {
        let outcome = crdt::create_version(
            self.data_type,
            self.record.as_ref(),
            self.entry.as_ref(),
            &mut self.epochs,
            update,
        )?;
        assert_eq!(outcome.replayed, outcome.entry.is_none());
        self.entry = outcome.entry.or(self.entry);
        self.record = Some(outcome.state.clone());
        Ok(outcome)
    }

    /// Applies `operation` with an optional context. Panics if the write is rejected.
    pub(crate) fn write(&mut self, operation: TypedOperation, context: Option<&Seen>) -> NewVersion {
        self.update(TypedUpdate {
            context: context.cloned(),
            ..update(operation)
        })
        .unwrap()
    }

    fn deletion(&self, context: &Seen) -> Update {
        let (content, context) = crdt::tombstone(self.data_type, context);
        Update {
            content: crdt::with_deleted_op_ids(&content, &self.state()).unwrap(),
            context,
            op_id: None,
            stamp: Stamp(1),
            expires_at_ms: Some(TOMBSTONE_EXPIRY_MS),
            has_own_expiry: false,
            has_absolute_expiry: false,
        }
    }

    pub(crate) fn check_delete(&self, context: &Seen) -> Result<(), TypedUpdateError> {
        crdt::check_delete(&self.state(), &self.deletion(context))
    }

    /// Coordinates and stores a delete, and returns its delta.
    pub(crate) fn delete(&mut self, context: &Seen) -> KeyState {
        let delete = self.deletion(context);
        let (record, entry) = (self.record.as_ref(), self.entry.as_ref());
        let outcome =
            replica::create_version(record, entry, &mut self.epochs, delete, SiblingCaps::NONE).unwrap();
        (self.record, self.entry) = (Some(outcome.state), outcome.entry);
        outcome.delta
    }

    pub(crate) fn merge(&mut self, state: &KeyState) {
        self.record.get_or_insert_default().merge(state);
    }

    pub(crate) fn state(&self) -> KeyState {
        self.record.clone().unwrap_or_default()
    }

    pub(crate) fn read(&self) -> Read {
        read(self.data_type, &self.state(), 0).unwrap()
    }

    pub(crate) fn view(&self) -> ValueView {
        self.read().view
    }
}

pub(crate) fn epochs(incarnation: u64) -> EpochAllocator {
    let incarnation = Incarnation {
        generation: 1,
        id: incarnation,
    };
    EpochAllocator::new(incarnation, 0)
}

/// Creates `NODES` empty replicas.
pub(crate) fn cluster<const NODES: usize>(data_type: DataType) -> [Replica; NODES] {
    std::array::from_fn(|index| Replica::new(data_type, 1 + index as u64))
}

/// Merges the states of all replicas into every replica.
pub(crate) fn heal(nodes: &mut [Replica]) {
    let mut all = KeyState::new();
    for node in nodes.iter() {
        all.merge(&node.state());
    }
    for node in nodes {
        node.merge(&all);
    }
}

pub(crate) fn update(operation: TypedOperation) -> TypedUpdate {
    TypedUpdate {
        operation,
        context: None,
        op_id: None,
        stamp: Stamp(1),
        expires_at_ms: None,
        keeps_expiry: false,
        wall_ms: 0,
        renewals: crdt::Renewals::Known,
        value_bytes_max: 1 << 20,
        heads: None,
        has_own_expiry: false,
    }
}

pub(crate) fn op_id(number: u64) -> OpId {
    u128::from(number).to_be_bytes()
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub(crate) fn increment(amount: i64) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Increment(amount))
}

pub(crate) fn add(element: &str) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Add(vec![bytes(element)]))
}

pub(crate) fn remove(element: &str) -> TypedOperation {
    TypedOperation::Leaf(LeafOperation::Remove(vec![bytes(element)]))
}

/// Returns an operation that updates one field of a map.
pub(crate) fn in_field(name: &str, operation: LeafOperation) -> TypedOperation {
    TypedOperation::Map(vec![FieldOperation::Update {
        name: bytes(name),
        operation,
    }])
}

pub(crate) fn field(leaf_type: LeafType, name: &str) -> Field {
    Field {
        leaf_type,
        name: bytes(name),
    }
}

pub(crate) fn set_of(elements: &[&str]) -> ValueView {
    ValueView::Set(elements.iter().map(|element| bytes(element)).collect())
}
