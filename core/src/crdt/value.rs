//! The CRDT value stored in one sibling: its contents, its causal history, and the op ids retained for
//! deduplication.

use std::borrow::Cow;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::ancestry::Ancestry;
use super::attempts::{cancel_late_attempts, retire_duplicate};
use super::budget::op_ids_per_actor;
use super::checkpoint::Checkpoints;
use super::counter::{Counter, Overflow};
use super::fold::{covered_folds, fold_dot, pending_folds, without_folds};
use super::leaf::{Leaf, LeafWriter};
use super::operation::{DataType, Field, FieldOperation, LeafOperation, LeafType, TypedOperation};
use super::scan::EntryKind;
use super::store::{DotIndex, DotMap, DotMapKey, DotStore, KeyedStores};
use crate::types::{OpId, digest_u64};
use crate::version::{
    Actor, Content, Dot, FRAME_BYTES, Seen, Sibling, open_frame, put_seen, read_seen, seal_frame,
};
use crate::wire::{DecodeError, Reader, put_varint};

const FORMAT_VERSION: u8 = 1;
/// The format of a value with checkpoints. Added by format generation 5.
const CHECKPOINTS_VERSION: u8 = 2;
const TARGET_FIELD: u8 = 1;
const TARGET_ELEMENT: u8 = 2;

/// A CRDT value, as stored in a sibling. A *mark* is an entry keyed by the dot of the write that created it.
///
/// ```text
///   value    = frame of: type (1 byte) ‖ seen ‖ op ids: marks ‖ [checkpoints] ‖ contents ‖ removals
///   checkpoints = count ‖ (actor ‖ counter ‖ seen)* ‖ horizon ‖ count ‖ origin*     only in format 2
///   marks    = count ‖ (index of the actor in seen ‖ counter ‖ mark)*                ascending
///   counter  = totals: marks ‖ increments: marks        set = count ‖ (element ‖ marks)*
///   flag     = marks        register = marks            map = count ‖ (field ‖ contents)*
///   removals = count ‖ (target ‖ seen)*                 deferred removals of writes not yet received
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    pub(super) seen: Seen,
    /// The op ids of recent writes, for deduplicating retries.
    pub(super) op_ids: DotMap<OpId>,
    pub(super) checkpoints: Checkpoints,
    pub(super) ancestry: Ancestry,
    pub(super) contents: ValueContents,
    /// Deferred removals: the dots that a removal's context covered but that are not in `seen` yet. When
    /// those writes arrive, their effects on the target are removed.
    pub(super) deferred_removals: BTreeMap<RemovalTarget, Seen>,
}

/// The client-visible view of a CRDT value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ValueView {
    /// A counter's value: the sum of its increments.
    Counter(i64),
    /// A set's elements, in ascending order.
    Set(Vec<Bytes>),
    /// True if the flag is enabled.
    Flag(bool),
    /// The assigned bytes, or `None` if the register was never assigned.
    Register(Option<Bytes>),
    /// The fields, ordered by type and name. Empty sets and disabled flags are omitted.
    Map(Vec<(Field, ValueView)>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ValueContents {
    Leaf(Leaf),
    Map(KeyedStores<Field, Leaf>),
}

/// The target of a removal: the whole value, a map field, or one set element of either.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct RemovalTarget {
    field: Option<Field>,
    element: Option<Bytes>,
}

impl Value {
    /// Creates the empty value of `data_type`.
    pub fn new(data_type: DataType) -> Self {
        Self {
            seen: Seen::new(),
            op_ids: DotMap::default(),
            checkpoints: Checkpoints::default(),
            ancestry: Ancestry::default(),
            contents: match data_type {
                DataType::Leaf(leaf_type) => ValueContents::Leaf(Leaf::new(leaf_type)),
                DataType::Map => ValueContents::Map(KeyedStores::default()),
            },
            deferred_removals: BTreeMap::new(),
        }
    }

    /// Decodes the CRDT value of a sibling. Returns `None` for plain bytes and tombstones.
    ///
    /// The sibling itself determines the type, regardless of the bucket's current policy. A CRDT sibling
    /// never has an op id, because op ids are stored inside the value. Plain bytes that happen to decode as a
    /// CRDT value always have an op id, [generated](plain_op_id) if necessary.
    pub fn from_sibling(sibling: &Sibling) -> Option<Self> {
        let value = sibling.value().filter(|_| sibling.op_id.is_none())?;
        Self::decode(value.clone()).ok()
    }

    /// Returns true if a sibling's first bytes are those of a set or map. Plain bytes can match by chance.
    pub(crate) fn looks_keyed(sibling: &Sibling) -> bool {
        !sibling.is_tombstone()
            && peek_header(sibling).is_some_and(|(_, data_type)| EntryKind::of(data_type).is_some())
    }

    /// Returns true if a sibling's first bytes are those of a CRDT value or its tombstone.
    pub(super) fn looks_typed(sibling: &Sibling) -> bool {
        peek_header(sibling).is_some()
    }

    /// Returns true if a sibling's first bytes are those of a value with checkpoints.
    pub(super) fn looks_compacted(sibling: &Sibling) -> bool {
        matches!(peek_header(sibling), Some((CHECKPOINTS_VERSION, _)))
    }

    /// Returns the CRDT value that represents a delete: an empty value that has seen `context`. Merging it
    /// into another value removes the effects of the writes in `context` and keeps all others.
    pub(super) fn deletion(data_type: DataType, context: &Seen) -> Self {
        let mut deletion = Self::new(data_type);
        deletion.observe(context);
        deletion.seen.union(context);
        deletion
    }

    /// Returns the [deletion](Self::deletion) that a tombstone carries, if any.
    pub(super) fn from_tombstone(sibling: &Sibling) -> Option<Self> {
        let payload = sibling.content.bytes().filter(|_| sibling.is_tombstone())?;
        Self::decode(payload.clone()).ok()
    }

    /// Returns a sibling's CRDT value, or the deletion that its tombstone carries.
    pub(super) fn from_value_or_tombstone(sibling: &Sibling) -> Option<Self> {
        Self::from_sibling(sibling).or_else(|| Self::from_tombstone(sibling))
    }

    /// Decodes only the clock, op ids and ancestry of a CRDT value or tombstone.
    pub(super) fn header_of(sibling: &Sibling) -> Option<Self> {
        let may_be_typed = sibling.is_tombstone() || sibling.op_id.is_none();
        let bytes = sibling.content.bytes().filter(|_| may_be_typed)?;
        Some(Self::decode_header(bytes.clone()).ok()?.0)
    }

    /// Returns the writes that a sibling's CRDT value has [`seen`](Self::seen), without decoding the
    /// contents. Returns `None` if the sibling is not a CRDT value.
    pub(super) fn seen_of(sibling: &Sibling) -> Option<Seen> {
        let value = sibling.value().filter(|_| sibling.op_id.is_none())?;
        let (mut reader, _) = open_value(value.clone()).ok()?;
        reader.byte().ok()?;
        read_seen(&mut reader).ok()
    }

    pub fn data_type(&self) -> DataType {
        match &self.contents {
            ValueContents::Leaf(leaf) => DataType::Leaf(leaf.leaf_type()),
            ValueContents::Map(_) => DataType::Map,
        }
    }

    /// Returns the dots of all writes that this value reflects, including writes that were later removed.
    pub fn seen(&self) -> &Seen {
        &self.seen
    }

    /// Returns the dots of the writes that make up the value's current contents.
    ///
    /// If a replica has seen one of these dots but has no value of this type, it treats that write as
    /// removed. A write that keeps this value must therefore not include these dots in its context.
    pub(crate) fn content_dots(&self) -> Seen {
        let mut dots = Seen::new();
        self.op_ids.add_dots(&mut dots);
        match &self.contents {
            ValueContents::Leaf(leaf) => leaf.add_dots(&mut dots),
            ValueContents::Map(fields) => fields.add_dots(&mut dots),
        }
        dots
    }

    /// Merges another value of the same type into this value. Idempotent, commutative and associative.
    pub fn merge(&mut self, other: &Self) {
        let mut other = Cow::Borrowed(other);
        for dot in self.checkpoints.applied_only_in(&other.checkpoints) {
            self.apply_checkpoint(dot);
        }
        for dot in other.checkpoints.applied_only_in(&self.checkpoints) {
            other.to_mut().apply_checkpoint(dot);
        }
        let seen = other.checkpoints.expand_clock(&self.seen, &self.checkpoints);
        let other_seen = self.checkpoints.expand_clock(&other.seen, &other.checkpoints);
        self.op_ids.join(&seen, &other.op_ids, &other_seen);
        match (&mut self.contents, &other.contents) {
            (ValueContents::Leaf(local), ValueContents::Leaf(remote)) => {
                local.join(&seen, remote, &other_seen);
            }
            (ValueContents::Map(local), ValueContents::Map(remote)) => {
                local.join(&seen, remote, &other_seen);
            }
            _ => {}
        }
        self.seen.union(&other.seen);
        self.checkpoints.merge(&other.checkpoints);
        if other.ancestry > self.ancestry {
            self.ancestry.clone_from(&other.ancestry);
        }
        for (target, removed_dots) in &other.deferred_removals {
            self.deferred_removals
                .entry(target.clone())
                .or_default()
                .union(removed_dots);
        }
        self.apply_deferred_removals();
    }

    /// Moves the marks of the announced checkpoint `dot` to that dot.
    pub(super) fn apply_checkpoint(&mut self, dot: Dot) {
        let writes = self.checkpoints.take_writes(dot);
        match &mut self.contents {
            ValueContents::Leaf(leaf) => leaf.gather(&writes, dot),
            ValueContents::Map(fields) => fields.stores_mut().for_each(|leaf| leaf.gather(&writes, dot)),
        }
    }

    /// Like [`merge`](Self::merge), but also cancels late attempts. Avoids copying `other` into an empty value.
    pub(crate) fn absorb(&mut self, mut other: Self) {
        if self.seen.is_empty() && self.deferred_removals.is_empty() {
            *self = other;
        } else {
            cancel_late_attempts(self, &mut other);
            self.merge(&other);
        }
    }

    /// Returns the client-visible view. A retried increment that two coordinators have applied counts once.
    pub fn view(&self) -> ValueView {
        let mut deduplicated = Cow::Borrowed(self);
        if self.has_duplicate_increments() {
            deduplicated.to_mut().remove_duplicates();
        }
        match &deduplicated.contents {
            ValueContents::Leaf(leaf) => leaf.view(),
            ValueContents::Map(fields) => ValueView::Map(
                fields
                    .iter()
                    .map(|(field, leaf)| (field.clone(), leaf.view()))
                    .collect(),
            ),
        }
    }

    /// Returns the dot of the first write with `op_id`, if the op id is still retained.
    pub fn find_write(&self, op_id: &OpId) -> Option<Dot> {
        self.op_ids
            .iter()
            .find(|(_, known)| *known == op_id)
            .map(|(dot, _)| *dot)
    }

    /// Encodes the value for storage in a sibling.
    pub fn encode(&self) -> Bytes {
        self.encode_with_contents(0, |out| self.put_contents(out))
    }

    /// Encodes the value with the contents that `put_contents` appends, which take about `contents_bytes`.
    pub(super) fn encode_with_contents(
        &self,
        contents_bytes: usize,
        put_contents: impl FnOnce(&mut Vec<u8>),
    ) -> Bytes {
        let mut removals = Vec::new();
        put_varint(&mut removals, self.deferred_removals.len() as u64);
        for (target, removed_dots) in &self.deferred_removals {
            target.put(&mut removals);
            put_seen(&mut removals, removed_dots);
        }
        let mut out = Vec::with_capacity(256);
        let version = if self.checkpoints.is_empty() {
            FORMAT_VERSION
        } else {
            CHECKPOINTS_VERSION
        };
        seal_frame(&mut out, version, |out| {
            out.push(self.data_type().to_byte());
            put_seen(out, &self.seen);
            self.op_ids.put(out, &DotIndex::new(&self.seen));
            if version == CHECKPOINTS_VERSION {
                self.checkpoints.put(out);
                self.ancestry.put(out);
            }
            // The margin is for counts that become longer.
            out.reserve(contents_bytes + removals.len() + 32);
            put_contents(out);
            out.extend_from_slice(&removals);
        });
        out.into()
    }

    /// Appends the encoding of the value's contents.
    pub(super) fn put_contents(&self, out: &mut Vec<u8>) {
        let dot_index = DotIndex::new(&self.seen);
        match &self.contents {
            ValueContents::Leaf(leaf) => leaf.put(out, &dot_index),
            ValueContents::Map(fields) => fields.put(out, &dot_index),
        }
    }

    /// Decodes a value of any data type.
    ///
    /// # Errors
    /// If the bytes are not exactly what [`encode`](Self::encode) writes.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let (mut value, body) = Self::decode_header(bytes)?;
        let actors: Vec<Actor> = value.seen.actors().collect();
        value.read_body(Reader::new(body), &actors)?;
        Ok(value)
    }

    /// Verifies a value's checksum, and decodes its type, clock and op ids. Returns a value without contents,
    /// and the *body*: the encoded contents and deferred removals.
    pub(super) fn decode_header(bytes: Bytes) -> Result<(Self, Bytes), DecodeError> {
        let (mut reader, has_checkpoints) = open_value(bytes)?;
        let mut value = Self::new(DataType::from_byte(reader.byte()?)?);
        value.seen = read_seen(&mut reader)?;
        value.op_ids = DotMap::read(&mut reader, &DotIndex::new(&value.seen))?;
        if has_checkpoints {
            value.checkpoints = Checkpoints::read(&mut reader, &value.seen)?;
            value.ancestry = Ancestry::read(&mut reader)?;
        }
        Ok((value, reader.take(reader.remaining())?))
    }

    /// Replaces the contents and deferred removals with those of an encoded body, whose dots are indices into
    /// `actors`.
    pub(super) fn read_body(&mut self, mut reader: Reader, actors: &[Actor]) -> Result<(), DecodeError> {
        let dot_index = DotIndex::with_actors(&self.seen, actors);
        self.contents = match self.data_type() {
            DataType::Leaf(leaf_type) => ValueContents::Leaf(Leaf::read(&mut reader, leaf_type, &dot_index)?),
            DataType::Map => ValueContents::Map(KeyedStores::read(&mut reader, |reader, field: &Field| {
                Leaf::read(reader, field.leaf_type, &dot_index)
            })?),
        };
        self.deferred_removals = read_deferred_removals(&mut reader, &self.seen)?;
        reader.finish()
    }

    /// Returns the map field and the set element that each deferred removal applies to.
    pub(super) fn deferred_removal_targets(&self) -> impl Iterator<Item = (Option<&Field>, Option<&Bytes>)> {
        let targets = self.deferred_removals.keys();
        targets.map(|target| (target.field.as_ref(), target.element.as_ref()))
    }

    /// Returns the dots of the retries that were applied twice: among dots with the same op id, all but the
    /// smallest.
    pub(super) fn duplicates(&self) -> Vec<Dot> {
        let mut writes: Vec<(u128, Dot)> = (self.op_ids.iter())
            .map(|(dot, op_id)| (u128::from_ne_bytes(*op_id), *dot))
            .collect();
        writes.sort_unstable();
        let repeats = writes.windows(2).filter(|pair| pair[0].0 == pair[1].0);
        repeats.map(|pair| pair[1].1).collect()
    }

    /// Returns true if the value may count a retried increment twice until its duplicates are removed.
    pub(super) fn has_duplicate_increments(&self) -> bool {
        self.can_hold_counters() && !self.duplicates().is_empty()
    }

    /// Retires the op ids and removes the increments of the [duplicates](Self::duplicates).
    pub(super) fn remove_duplicates(&mut self) {
        let duplicates = self.duplicates();
        if duplicates.is_empty() {
            return;
        }
        for dot in &duplicates {
            retire_duplicate(&mut self.op_ids, dot);
        }
        self.contents
            .change_counters(|counter| counter.remove_duplicates(&duplicates));
    }

    /// Returns the highest counter of `actor` in the value's clock or its deferred removals, or 0 if there is
    /// none.
    pub(super) fn counter_max(&self, actor: Actor) -> u64 {
        let removed_dots = self
            .deferred_removals
            .values()
            .map(|removed_dots| removed_dots.counter_max(actor));
        removed_dots.max().unwrap_or(0).max(self.seen.counter_max(actor))
    }

    /// Adds the writes in `seen` to the CRDT value's vector clock without applying them. Writes that the
    /// value had not seen count as deleted or expired from now on, and so do the counter totals that consist
    /// of those writes.
    pub(super) fn observe(&mut self, seen: &Seen) {
        let removed = without_folds(seen).without(&self.seen);
        if self.can_hold_counters() {
            self.seen.union(&covered_folds(&removed));
        }
        self.seen.union(&removed);
        self.apply_deferred_removals();
    }

    /// Applies a validated operation under `writer.dot`, which must be a new dot.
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
            self.evict_oldest_op_ids(writer);
        }
        self.fold_counters(writer.dot, writer.retention.writes);
        Ok(())
    }

    fn can_hold_counters(&self) -> bool {
        matches!(
            self.data_type(),
            DataType::Map | DataType::Leaf(LeafType::Counter)
        )
    }

    /// Compacts the value's counters: sums the increments of `write`'s actor that precede its latest
    /// `window` writes into one total, except those whose idempotency keys are still retained.
    fn fold_counters(&mut self, write: Dot, window: u64) {
        let Some(fold_dot) = fold_dot(write, window).filter(|_| self.can_hold_counters()) else {
            return;
        };
        // A fold dot that is already known was covered by a delete, or passed by a write with a shorter window.
        if !self.seen.contains(&fold_dot) {
            self.seen.insert_up_to(fold_dot);
            let op_ids = &self.op_ids;
            self.contents.change_counters(|counter| {
                counter.fold(write.actor, fold_dot, |dot| op_ids.get(dot).is_some());
            });
            self.apply_deferred_removals();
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
                let mut removed_dots = unknown.clone();
                if let ValueContents::Map(fields) = &mut self.contents {
                    if field.leaf_type == LeafType::Counter {
                        // A concurrent write may fold the removed increments into a total under a new dot.
                        let mut increments = unknown.clone();
                        if let Some(counter) = fields.get(field) {
                            counter.add_dots(&mut increments);
                        }
                        removed_dots.union(&pending_folds(
                            writer.context,
                            &increments,
                            &self.seen,
                            writer.dot.actor,
                        ));
                        fields.drop_covered_of(field, &covered_folds(writer.context));
                    }
                    fields.drop_covered_of(field, writer.context);
                }
                self.defer_removal(Some(field), None, &removed_dots);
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
                    self.defer_removal(field, Some(element), unknown);
                }
            }
            LeafOperation::Disable => self.defer_removal(field, None, unknown),
            _ => {}
        }
        Ok(())
    }

    /// Records a deferred removal: `unknown` holds the writes that the removing client had seen but this
    /// replica has not. When they arrive, their effects on `field` and `element` are undone.
    fn defer_removal(&mut self, field: Option<&Field>, element: Option<&Bytes>, unknown: &Seen) {
        if !unknown.is_empty() {
            let target = RemovalTarget {
                field: field.cloned(),
                element: element.cloned(),
            };
            self.deferred_removals.entry(target).or_default().union(unknown);
        }
    }

    /// Applies the CRDT removals that arrived before the writes that they remove, for the writes that have
    /// arrived since.
    fn apply_deferred_removals(&mut self) {
        let Self {
            seen,
            checkpoints,
            contents,
            deferred_removals,
            ..
        } = self;
        deferred_removals.retain(|target, removed_dots| {
            contents.apply_removal(target, &checkpoints.expand(removed_dots));
            *removed_dots = removed_dots.without(seen);
            !removed_dots.is_empty()
        });
    }

    /// Evicts the oldest op ids of each actor that exceeds its retention limit.
    fn evict_oldest_op_ids(&mut self, writer: &LeafWriter) {
        let shared = op_ids_per_actor(self.op_ids.actors().count());
        let own = shared.min(writer.retention.op_ids());
        self.op_ids
            .keep_latest(|actor| if actor == writer.dot.actor { own } else { shared });
    }
}

/// Verifies the frame of a value in either format. Returns its body, and true if it has checkpoints.
fn open_value(bytes: Bytes) -> Result<(Reader, bool), DecodeError> {
    let has_checkpoints = bytes.first() == Some(&CHECKPOINTS_VERSION);
    let version = if has_checkpoints {
        CHECKPOINTS_VERSION
    } else {
        FORMAT_VERSION
    };
    Ok((Reader::new(open_frame(bytes, version)?), has_checkpoints))
}

/// Returns the format and the data type that a sibling's first bytes indicate. Plain bytes can match by chance.
fn peek_header(sibling: &Sibling) -> Option<(u8, DataType)> {
    let &[version, .., data_type] = sibling.content.bytes()?.first_chunk::<{ FRAME_BYTES + 1 }>()?;
    let data_type = DataType::from_byte(data_type).ok()?;
    matches!(version, FORMAT_VERSION | CHECKPOINTS_VERSION).then_some((version, data_type))
}

/// Returns a unique op id if `content` is plain bytes that happen to decode as a CRDT value, and `None`
/// otherwise. Used when the client sent no op id, so that the sibling is not mistaken for a CRDT value.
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
    pub(super) fn drop_covered(&mut self, removed: &Seen) {
        match self {
            Self::Leaf(leaf) => leaf.drop_covered(removed),
            Self::Map(fields) => fields.drop_covered(removed),
        }
    }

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

    fn apply_removal(&mut self, target: &RemovalTarget, removed_dots: &Seen) {
        match (self, &target.field) {
            (Self::Leaf(leaf), None) => leaf.apply_removal(target.element.as_ref(), removed_dots),
            (Self::Map(fields), Some(field)) => {
                fields.change(field, Leaf::new(field.leaf_type), |leaf| {
                    leaf.apply_removal(target.element.as_ref(), removed_dots);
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

fn read_deferred_removals(
    reader: &mut Reader,
    seen: &Seen,
) -> Result<BTreeMap<RemovalTarget, Seen>, DecodeError> {
    let mut removals: BTreeMap<RemovalTarget, Seen> = BTreeMap::new();
    for _ in 0..reader.count(2)? {
        let target = RemovalTarget::read(reader)?;
        if removals.last_key_value().is_some_and(|(last, _)| *last >= target) {
            return Err(DecodeError::Invalid("order of claims"));
        }
        let removed_dots = read_seen(reader)?;
        if removed_dots.is_empty() || removed_dots.without(seen) != removed_dots {
            return Err(DecodeError::Invalid("dots of a deferred removal"));
        }
        removals.insert(target, removed_dots);
    }
    Ok(removals)
}
