//! The value of one sibling: its stores, the writes that it has seen, and the op ids that it remembers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::counter::{Counter, Overflow};
use super::fold::{covered_folds, fold_dot, pending_folds, without_folds};
use super::leaf::{Leaf, LeafWriter};
use super::operation::{DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation};
use super::store::{DotIndex, DotMap, DotMapKey, DotStore, KeyedStores};
use crate::types::{OpId, digest_u64};
use crate::version::{Actor, Content, Dot, Seen, Sibling, open_frame, put_seen, read_seen, seal_frame};
use crate::wire::{DecodeError, Reader, put_varint};

/// Op ids that a value remembers of each actor's latest writes, unless there are more than 8 actors.
pub const OP_IDS_MAX: usize = 256;
/// Op ids that a value remembers of all actors together: with more than 8 they share this number.
const OP_IDS_TOTAL: usize = 8 * OP_IDS_MAX;
/// Op ids that a value remembers of each actor, however many there are.
const OP_IDS_MIN: usize = 16;

const FORMAT_VERSION: u8 = 1;
const TARGET_FIELD: u8 = 1;
const TARGET_ELEMENT: u8 = 2;

/// A value of a data type, as it stands in a sibling.
///
/// ```text
///   value    = frame of: type (1 byte) ‖ seen ‖ op ids: marks ‖ contents ‖ claims
///   marks    = number ‖ (place of the actor in seen ‖ counter ‖ mark)*               ascending
///   counter  = totals: marks ‖ increments: marks        set = number ‖ (element ‖ marks)*
///   flag     = marks        register = marks            map = number ‖ (field ‖ contents)*
///   claims   = number ‖ (target ‖ seen)*                what is removed, should it still come
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    seen: Seen,
    /// Of writes that are remembered.
    op_ids: DotMap<OpId>,
    contents: ValueContents,
    /// Dots that a removal's context knew and this value does not, none of them in `seen`: when they come, what they
    /// added to the target is removed.
    claims: BTreeMap<RemovalTarget, Seen>,
}

/// What a reader gets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueView {
    /// The sum.
    Counter(i64),
    /// The elements, ascending.
    Set(Vec<Bytes>),
    /// On or off.
    Flag(bool),
    /// The bytes; `None`: never assigned.
    Register(Option<Bytes>),
    /// The fields, by type and name. A set without elements and a flag that is off are no fields.
    Map(Vec<(Field, ValueView)>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ValueContents {
    Leaf(Leaf),
    Map(KeyedStores<Field, Leaf>),
}

/// What a removal removes: a field or the whole value, or one element of it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct RemovalTarget {
    field: Option<Field>,
    element: Option<Bytes>,
}

impl Value {
    /// The value of a key that was never written.
    pub fn new(data_type: DataType) -> Self {
        Self {
            seen: Seen::new(),
            op_ids: DotMap::default(),
            contents: match data_type {
                DataType::Leaf(leaf_type) => ValueContents::Leaf(Leaf::new(leaf_type)),
                DataType::Map => ValueContents::Map(KeyedStores::default()),
            },
            claims: BTreeMap::new(),
        }
    }

    /// The value of a sibling that an operation wrote; `None` for plain bytes, a tombstone too.
    ///
    /// The record says what a value was written as, whatever the bucket's policy says by now. An operation's op id stands
    /// in the value, and its sibling has none; plain bytes that have none either, and happen to read as a value, are
    /// [told apart](plain_op_id) by one.
    pub fn of(sibling: &Sibling) -> Option<Self> {
        let value = sibling.value().filter(|_| sibling.op_id.is_none())?;
        Self::decode(value.clone()).ok()
    }

    /// Returns the empty value that has seen `context`. Merging it into another value removes the effects of
    /// the writes in `context` and keeps all others.
    pub(super) fn deletion(data_type: DataType, context: &Seen) -> Self {
        let mut deletion = Self::new(data_type);
        deletion.know(context);
        deletion.seen.union(context);
        deletion
    }

    /// Returns the [deletion](Self::deletion) that a tombstone carries, if any.
    pub(super) fn of_tombstone(sibling: &Sibling) -> Option<Self> {
        let payload = sibling.content.bytes().filter(|_| sibling.is_tombstone())?;
        Self::decode(payload.clone()).ok()
    }

    /// Returns [`seen`](Self::seen) of a sibling's value without decoding the contents.
    pub(super) fn seen_of(sibling: &Sibling) -> Option<Seen> {
        let value = sibling.value().filter(|_| sibling.op_id.is_none())?;
        let mut reader = Reader::new(open_frame(value.clone(), FORMAT_VERSION).ok()?);
        reader.byte().ok()?;
        read_seen(&mut reader).ok()
    }

    pub fn data_type(&self) -> DataType {
        match &self.contents {
            ValueContents::Leaf(leaf) => DataType::Leaf(leaf.leaf_type()),
            ValueContents::Map(_) => DataType::Map,
        }
    }

    /// The writes whose effects this value holds, or held.
    pub fn seen(&self) -> &Seen {
        &self.seen
    }

    /// The writes that made what the value holds now. A replica that has seen one of them and has no value of
    /// this type takes what it made for removed: so a write that leaves the value where it is must not name
    /// them.
    pub(crate) fn held(&self) -> Seen {
        let mut dots = Seen::new();
        self.op_ids.add_dots(&mut dots);
        match &self.contents {
            ValueContents::Leaf(leaf) => leaf.add_dots(&mut dots),
            ValueContents::Map(fields) => fields.add_dots(&mut dots),
        }
        dots
    }

    /// Adds what another value of the same type holds: idempotent, commutative and associative.
    pub fn merge(&mut self, other: &Self) {
        self.op_ids.join(&self.seen, &other.op_ids, &other.seen);
        match (&mut self.contents, &other.contents) {
            (ValueContents::Leaf(ours), ValueContents::Leaf(theirs)) => {
                ours.join(&self.seen, theirs, &other.seen);
            }
            (ValueContents::Map(ours), ValueContents::Map(theirs)) => {
                ours.join(&self.seen, theirs, &other.seen);
            }
            _ => {}
        }
        self.seen.union(&other.seen);
        for (target, claims) in &other.claims {
            self.claims.entry(target.clone()).or_default().union(claims);
        }
        self.fulfil_claims();
    }

    /// What a reader gets. An increment that two coordinators have applied, as the client tried both, counts once.
    pub fn view(&self) -> ValueView {
        let mut settled = self.clone();
        settled.settle();
        match &settled.contents {
            ValueContents::Leaf(leaf) => leaf.view(),
            ValueContents::Map(fields) => ValueView::Map(
                fields
                    .iter()
                    .map(|(field, leaf)| (field.clone(), leaf.view()))
                    .collect(),
            ),
        }
    }

    /// The first write with this op id, if it is remembered.
    pub fn write_of(&self, op_id: &OpId) -> Option<Dot> {
        self.op_ids
            .iter()
            .find(|(_, known)| *known == op_id)
            .map(|(dot, _)| *dot)
    }

    /// The value as a sibling holds it.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(256);
        let places = DotIndex::new(&self.seen);
        seal_frame(&mut out, FORMAT_VERSION, |out| {
            out.push(self.data_type().byte());
            put_seen(out, &self.seen);
            self.op_ids.put(out, &places);
            match &self.contents {
                ValueContents::Leaf(leaf) => leaf.put(out, &places),
                ValueContents::Map(fields) => fields.put(out, &places),
            }
            put_varint(out, self.claims.len() as u64);
            for (target, claims) in &self.claims {
                target.put(out);
                put_seen(out, claims);
            }
        });
        out.into()
    }

    /// Reads a sibling's value, of whatever type it is.
    ///
    /// # Errors
    /// If the bytes are not exactly what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(open_frame(bytes, FORMAT_VERSION)?);
        let data_type = DataType::of_byte(reader.byte()?)?;
        let seen = read_seen(&mut reader)?;
        let places = DotIndex::new(&seen);
        let op_ids = DotMap::read(&mut reader, &places)?;
        let contents = match data_type {
            DataType::Leaf(leaf_type) => ValueContents::Leaf(Leaf::read(&mut reader, leaf_type, &places)?),
            DataType::Map => ValueContents::Map(KeyedStores::read(&mut reader, |reader, field: &Field| {
                Leaf::read(reader, field.leaf_type, &places)
            })?),
        };
        let claims = read_claims(&mut reader, &seen)?;
        reader.finish()?;
        Ok(Self {
            seen,
            op_ids,
            contents,
            claims,
        })
    }

    /// Takes out what was counted under a second dot as well: of dots with one op id the smallest stays.
    pub(super) fn settle(&mut self) {
        let mut first: BTreeMap<OpId, Dot> = BTreeMap::new();
        let mut repeated = Vec::new();
        for (dot, op_id) in self.op_ids.iter() {
            if *first.entry(*op_id).or_insert(*dot) != *dot {
                repeated.push(*dot);
            }
        }
        if repeated.is_empty() {
            return;
        }
        for dot in &repeated {
            self.op_ids.remove(dot);
        }
        self.contents
            .change_counters(|counter| counter.take_out(&repeated));
    }

    /// The highest counter of an actor that the value knows of, be it that a removal claims it; 0: none.
    pub(super) fn counter_max(&self, actor: Actor) -> u64 {
        let claimed = self.claims.values().map(|claimed| claimed.counter_max(actor));
        claimed.max().unwrap_or(0).max(self.seen.counter_max(actor))
    }

    /// Records the writes in `seen` as known. Those that this value had not seen were deleted or have expired,
    /// and so have the totals that consist of them.
    pub(super) fn know(&mut self, seen: &Seen) {
        let removed = without_folds(seen).without(&self.seen);
        if self.can_hold_counters() {
            self.seen.union(&covered_folds(&removed));
        }
        self.seen.union(&removed);
        self.fulfil_claims();
    }

    /// Applies a checked operation as the write `writer.dot`, a new dot.
    pub(super) fn apply(
        &mut self,
        operation: &TypedOperation,
        writer: &LeafWriter,
        op_id: Option<OpId>,
    ) -> Result<(), Overflow> {
        let unknown = writer.context.without(&self.seen);
        self.seen.insert(writer.dot);
        match operation {
            TypedOperation::Leaf(operation) => self.apply_leaf(None, operation, writer, &unknown)?,
            TypedOperation::Map(parts) => {
                for part in parts {
                    self.apply_part(part, writer, &unknown)?;
                }
            }
        }
        if let Some(op_id) = op_id {
            self.op_ids.insert(writer.dot, op_id);
            self.forget_oldest_op_ids();
        }
        self.fold_counters(writer.dot);
        Ok(())
    }

    fn can_hold_counters(&self) -> bool {
        matches!(
            self.data_type(),
            DataType::Map | DataType::Leaf(LeafType::Counter)
        )
    }

    /// Folds the increments of the writing actor that have left the window, unless their op ids are still
    /// remembered.
    fn fold_counters(&mut self, write: Dot) {
        let Some(fold_dot) = fold_dot(write).filter(|_| self.can_hold_counters()) else {
            return;
        };
        // A fold dot that is already known was covered by a delete, which left nothing to fold under it.
        if self.seen.insert(fold_dot) {
            let op_ids = &self.op_ids;
            self.contents.change_counters(|counter| {
                counter.fold(write.actor, fold_dot, |dot| op_ids.get(dot).is_some());
            });
            self.fulfil_claims();
        }
    }

    fn apply_part(
        &mut self,
        part: &FieldOperation,
        writer: &LeafWriter,
        unknown: &Seen,
    ) -> Result<(), Overflow> {
        match part {
            FieldOperation::Update { name, operation } => {
                let field = Field {
                    leaf_type: operation.leaf_type(),
                    name: name.clone(),
                };
                self.apply_leaf(Some(&field), operation, writer, unknown)
            }
            FieldOperation::Remove(field) => {
                let mut claimed = unknown.clone();
                if let ValueContents::Map(fields) = &mut self.contents {
                    if field.leaf_type == LeafType::Counter {
                        // A concurrent write may fold the removed increments into a total under a new dot.
                        let mut increments = unknown.clone();
                        if let Some(counter) = fields.get(field) {
                            counter.add_dots(&mut increments);
                        }
                        claimed.union(&pending_folds(writer.context, &increments, &self.seen));
                        fields.drop_covered_of(field, &covered_folds(writer.context));
                    }
                    fields.drop_covered_of(field, writer.context);
                }
                self.claim(Some(field), None, &claimed);
                Ok(())
            }
        }
    }

    fn apply_leaf(
        &mut self,
        field: Option<&Field>,
        operation: &LeafOperation,
        writer: &LeafWriter,
        unknown: &Seen,
    ) -> Result<(), Overflow> {
        match (&mut self.contents, field) {
            (ValueContents::Leaf(leaf), None) => leaf.apply(operation, writer)?,
            (ValueContents::Map(fields), Some(field)) => {
                let empty = Leaf::new(field.leaf_type);
                fields.change(field, empty, |leaf| leaf.apply(operation, writer))?;
            }
            _ => {}
        }
        match operation {
            LeafOperation::Remove(elements) => {
                for element in elements {
                    self.claim(field, Some(element), unknown);
                }
            }
            LeafOperation::Disable => self.claim(field, None, unknown),
            _ => {}
        }
        Ok(())
    }

    /// Notes that what `unknown` dots will add to a target is removed.
    fn claim(&mut self, field: Option<&Field>, element: Option<&Bytes>, unknown: &Seen) {
        if !unknown.is_empty() {
            let target = RemovalTarget {
                field: field.cloned(),
                element: element.cloned(),
            };
            self.claims.entry(target).or_default().union(unknown);
        }
    }

    /// Removes what is claimed and has come.
    fn fulfil_claims(&mut self) {
        let Self {
            seen,
            contents,
            claims,
            ..
        } = self;
        claims.retain(|target, claimed| {
            contents.drop_claimed(target, claimed);
            *claimed = claimed.without(seen);
            !claimed.is_empty()
        });
    }

    /// Forgets the oldest op ids of each actor that has too many.
    fn forget_oldest_op_ids(&mut self) {
        let mut by_actor: BTreeMap<Actor, Vec<Dot>> = BTreeMap::new();
        for (dot, _) in self.op_ids.iter() {
            by_actor.entry(dot.actor).or_default().push(*dot);
        }
        let window = (OP_IDS_TOTAL / by_actor.len().max(1)).clamp(OP_IDS_MIN, OP_IDS_MAX);
        for dots in by_actor.values() {
            for oldest in dots.iter().take(dots.len().saturating_sub(window)) {
                self.op_ids.remove(oldest);
            }
        }
    }
}

/// The op id of plain bytes whose client gave none, should they read as a value: one that no other write has.
pub(crate) fn plain_op_id(content: &Content, dot: Dot) -> Option<OpId> {
    let Content::Value(bytes) = content else {
        return None;
    };
    Value::decode(bytes.clone()).ok()?;
    let mut op_id = [0; 16];
    op_id[..8].copy_from_slice(&dot.actor.incarnation.to_be_bytes());
    let write = [dot.actor.epoch.to_be_bytes(), dot.counter.to_be_bytes()].concat();
    op_id[8..].copy_from_slice(&digest_u64(&write).to_be_bytes());
    Some(op_id)
}

impl ValueContents {
    fn change_counters(&mut self, change: impl Fn(&mut Counter)) {
        match self {
            Self::Leaf(leaf) => {
                if let Some(counter) = leaf.counter_mut() {
                    change(counter);
                }
            }
            Self::Map(fields) => {
                fields.stores_mut().filter_map(Leaf::counter_mut).for_each(change);
                fields.prune();
            }
        }
    }

    fn drop_claimed(&mut self, target: &RemovalTarget, claims: &Seen) {
        match (self, &target.field) {
            (Self::Leaf(leaf), None) => leaf.drop_claimed(target.element.as_ref(), claims),
            (Self::Map(fields), Some(field)) => {
                fields.change(field, Leaf::new(field.leaf_type), |leaf| {
                    leaf.drop_claimed(target.element.as_ref(), claims);
                });
            }
            _ => {}
        }
    }
}

impl RemovalTarget {
    fn put(&self, out: &mut Vec<u8>) {
        let field = self.field.as_ref().map_or(0, |_| TARGET_FIELD);
        let element = self.element.as_ref().map_or(0, |_| TARGET_ELEMENT);
        out.push(field | element);
        if let Some(field) = &self.field {
            field.put(out);
        }
        if let Some(element) = &self.element {
            element.put(out);
        }
    }

    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let flags = reader.byte()?;
        if flags & !(TARGET_FIELD | TARGET_ELEMENT) != 0 {
            return Err(DecodeError::Invalid("target of a claim"));
        }
        let has = |flag| flags & flag != 0;
        Ok(Self {
            field: has(TARGET_FIELD).then(|| Field::read(reader)).transpose()?,
            element: has(TARGET_ELEMENT).then(|| Bytes::read(reader)).transpose()?,
        })
    }
}

fn read_claims(reader: &mut Reader, seen: &Seen) -> Result<BTreeMap<RemovalTarget, Seen>, DecodeError> {
    let mut claims: BTreeMap<RemovalTarget, Seen> = BTreeMap::new();
    for _ in 0..reader.count(2)? {
        let target = RemovalTarget::read(reader)?;
        if claims.last_key_value().is_some_and(|(last, _)| *last >= target) {
            return Err(DecodeError::Invalid("order of claims"));
        }
        let claimed = read_seen(reader)?;
        if claimed.is_empty() || claimed.without(seen) != claimed {
            return Err(DecodeError::Invalid("claim of what was seen"));
        }
        claims.insert(target, claimed);
    }
    Ok(claims)
}
