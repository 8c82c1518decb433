//! Partial decoding of sets and maps. An update decodes only the entries that it can change, and copies all
//! others as bytes. See `docs/adr/0030-partial-updates-of-large-crdts.md`.
//!
//! ```text
//!   siblings ──split──┬─▶ selected entries ──decode, merge, apply, encode──┬──splice──▶ new value
//!                     └─▶ untouched entries, as runs of bytes ─────────────┘
//! ```
//!
//! An entry is *selected* if the operation or a deferred removal names it, if it differs between the
//! siblings, or if it is a counter that the write may [fold](super::fold). Merging and applying leave every
//! other entry unchanged, so the result is byte for byte the same as with full decoding.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::fold::fold_dot;
use super::operation::{Field, FieldOperation, LeafOperation, LeafType, TypedOperation};
use super::scan::{EncodedMark, EntryKey, EntryKind, EntryScanner};
use super::value::Value;
use crate::version::{Actor, Dot};
use crate::wire::{Reader, put_varint};

/// The entries of a set or map that an update does not decode.
pub(super) struct UntouchedEntries {
    kind: EntryKind,
    /// The actors that the dots in `runs` refer to by index.
    actors: Vec<Actor>,
    runs: Vec<Run>,
}

/// Consecutive untouched entries. No selected key sorts between two entries of a run.
enum Run {
    Entries {
        count: u64,
        bytes: Bytes,
    },
    /// One set field of a map, of which only some elements are selected.
    SetField {
        /// The field's encoded key.
        key: Bytes,
        elements: Vec<Run>,
    },
}

/// The entries that must be decoded even if all siblings agree on them.
#[derive(Default)]
struct Selection {
    /// True if everything at and below this entry is selected.
    is_fully_selected: bool,
    children: BTreeMap<(LeafType, Bytes), Selection>,
}

/// The marks that a write may fold in each counter field.
#[derive(Clone, Copy)]
struct FoldCandidates {
    /// The indices of the writing actor and its fold actor, if they have written before.
    actor_indices: [Option<u64>; 2],
    counter_max: u64,
}

/// Splits the encoded siblings of one value.
struct Splitter<'a> {
    /// The contents of the first sibling, which the runs refer to.
    base: &'a Bytes,
    sibling_count: usize,
    folds: Option<FoldCandidates>,
}

/// The encoded key and the encoded contents of an entry.
type EncodedEntry<'a> = (&'a [u8], &'a [u8]);

/// The progress of a split in one sibling's sequence of entries.
struct Sequence<'a> {
    scanner: EntryScanner<'a>,
    unread: u64,
    selected_count: u64,
    selected: Vec<u8>,
}

/// Decodes and merges the entries in which a value's siblings differ, and those that `operation` can change.
/// Each sibling is given as the result of [`Value::decode_header`]. `next_write` has the write's dot and
/// fold window if it continues an earlier actor.
///
/// Returns `None` if the value must be decoded in full: it has no siblings, is malformed, or has duplicate
/// increments or an announced checkpoint that a sibling lacks. Both can affect any entry.
pub(super) fn split(
    kind: EntryKind,
    siblings: Vec<(Value, Bytes)>,
    operation: Option<&TypedOperation>,
    next_write: Option<(Dot, u64)>,
) -> Option<(Value, UntouchedEntries)> {
    let (first, _) = siblings.first()?;
    if siblings
        .iter()
        .any(|(value, _)| value.checkpoints.announced().ne(first.checkpoints.announced()))
    {
        return None;
    }
    let actors: BTreeSet<Actor> = siblings
        .iter()
        .flat_map(|(value, _)| value.seen().actors())
        .collect();
    let actors = Vec::from_iter(actors);
    let (mut values, bodies): (Vec<Value>, Vec<Bytes>) = siblings.into_iter().unzip();
    let bodies: Vec<Bytes> = std::iter::zip(&values, bodies)
        .map(|(value, body)| with_actors(value, body, kind, &actors))
        .collect::<Option<_>>()?;
    let splitter = Splitter {
        base: bodies.first()?,
        sibling_count: bodies.len(),
        folds: next_write.and_then(|(dot, window)| FoldCandidates::new(dot, window, &actors)),
    };
    let mut selection = operation.map_or_default(Selection::of_operation);
    // The deferred removals follow the entries, so a value that has some is scanned a second time.
    let runs = loop {
        let mut sequences = Sequence::open_all(bodies.iter().map(Bytes::as_ref))?;
        let runs = splitter.split(&mut sequences, kind, &selection)?;
        let mut has_grown = false;
        for (value, sequence) in std::iter::zip(&mut values, sequences) {
            let mut body = Vec::new();
            sequence.put_selected(&mut body);
            body.extend_from_slice(sequence.scanner.input);
            value.read_body(Reader::new(body.into()), &actors).ok()?;
            for (field, element) in value.deferred_removal_targets() {
                has_grown |= selection.insert(field, element);
            }
        }
        if !has_grown {
            break runs;
        }
    };
    let mut merged = Value::new(values.first()?.data_type());
    for value in values {
        merged.absorb(value);
    }
    let is_complete = !selection.is_fully_selected && !merged.has_duplicate_increments();
    is_complete.then_some((merged, UntouchedEntries { kind, actors, runs }))
}

/// Returns the `body` of `value` with its dots encoded as indices into `actors`, so that equal entries of
/// different siblings have equal bytes.
fn with_actors(value: &Value, body: Bytes, kind: EntryKind, actors: &[Actor]) -> Option<Bytes> {
    let Some(indices) = changed_indices(value.seen().actors(), actors) else {
        return Some(body);
    };
    let (mut scanner, mut out) = (EntryScanner::new(&body), Vec::with_capacity(body.len()));
    let count = scanner.varint()?;
    put_varint(&mut out, count);
    scanner.copy_reindexed(kind, count, &indices, &mut out)?;
    out.extend_from_slice(scanner.input);
    Some(out.into())
}

/// Returns the index in `all` of each of `actors`, or `None` if no index changes. `all` is sorted and
/// contains `actors`.
fn changed_indices(actors: impl Iterator<Item = Actor>, all: &[Actor]) -> Option<Vec<u64>> {
    let index_of = |actor| all.partition_point(|other| *other < actor) as u64;
    let indices: Vec<u64> = actors.map(index_of).collect();
    (!indices.iter().copied().eq(0..indices.len() as u64)).then_some(indices)
}

impl UntouchedEntries {
    /// Encodes the whole value, given `value`, the updated result of [`split`].
    pub(super) fn encode_with(&self, value: &Value) -> Bytes {
        let actors: Vec<Actor> = value.seen().actors().collect();
        let indices = changed_indices(self.actors.iter().copied(), &actors);
        let mut selected = Vec::new();
        value.put_contents(&mut selected);
        let contents_bytes = selected.len() + self.runs.iter().map(Run::bytes).sum::<usize>();
        value.encode_with_contents(contents_bytes, |out| {
            let spliced = splice(&self.runs, &selected, self.kind, indices.as_deref(), out);
            debug_assert!(spliced.is_some(), "the split has scanned every run");
        })
    }
}

/// Appends the sequence that consists of `runs` and the encoded sequence `selected`, in key order. `indices`
/// translates the actor indices of `runs`.
fn splice(
    runs: &[Run],
    selected: &[u8],
    kind: EntryKind,
    indices: Option<&[u64]>,
    out: &mut Vec<u8>,
) -> Option<()> {
    let mut scanner = EntryScanner::new(selected);
    // The key, the whole encoding and the encoded contents of each selected entry.
    let mut entries = Vec::new();
    for _ in 0..scanner.varint()? {
        let start = scanner;
        let key = scanner.key(kind)?;
        let contents = scanner;
        scanner.skip_leaf(key.leaf_type, &mut |_| {})?;
        entries.push((key, scanner.since(start), scanner.since(contents)));
    }
    let mut total = entries.len() as u64;
    for run in runs {
        let first = run.first_key(kind)?;
        total += match run {
            Run::Entries { count, .. } => *count,
            Run::SetField { .. } => entries
                .binary_search_by_key(&first, |entry| entry.0)
                .is_err()
                .into(),
        };
    }
    put_varint(out, total);
    let mut entries = entries.into_iter().peekable();
    for run in runs {
        let first = run.first_key(kind)?;
        while let Some((_, entry, _)) = entries.next_if(|(key, ..)| *key < first) {
            out.extend_from_slice(entry);
        }
        match (run, indices) {
            (Run::Entries { bytes, .. }, None) => out.extend_from_slice(bytes),
            (Run::Entries { count, bytes }, Some(indices)) => {
                EntryScanner::new(bytes).copy_reindexed(kind, *count, indices, out)?;
            }
            (Run::SetField { key, elements }, _) => {
                let field = entries.next_if(|(key, ..)| *key == first);
                let selected = field.map_or(&[0][..], |(.., contents)| contents);
                out.extend_from_slice(key);
                splice(elements, selected, EntryKind::Element, indices, out)?;
            }
        }
    }
    entries.for_each(|(_, entry, _)| out.extend_from_slice(entry));
    Some(())
}

impl Run {
    fn first_key(&self, kind: EntryKind) -> Option<EntryKey<'_>> {
        let (Self::Entries { bytes, .. } | Self::SetField { key: bytes, .. }) = self;
        EntryScanner::new(bytes).key(kind)
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Entries { bytes, .. } => bytes.len(),
            Self::SetField { key, elements } => key.len() + elements.iter().map(Self::bytes).sum::<usize>(),
        }
    }
}

impl Selection {
    fn of_operation(operation: &TypedOperation) -> Self {
        let mut selection = Self::default();
        match operation {
            TypedOperation::Leaf(operation) => selection.insert_leaf(None, operation),
            TypedOperation::Map(parts) => {
                for part in parts {
                    match part {
                        FieldOperation::Update { name, operation } => {
                            let (leaf_type, name) = (operation.leaf_type(), name.clone());
                            selection.insert_leaf(Some(&Field { leaf_type, name }), operation);
                        }
                        FieldOperation::Remove(field) => {
                            selection.insert(Some(field), None);
                        }
                    }
                }
            }
        }
        selection
    }

    fn insert_leaf(&mut self, field: Option<&Field>, operation: &LeafOperation) {
        if let LeafOperation::Add(elements) | LeafOperation::Remove(elements) = operation {
            for element in elements {
                self.insert(field, Some(element));
            }
        } else {
            self.insert(field, None);
        }
    }

    /// Selects the whole value, a map field, or one set element of either. Returns false if it was selected.
    fn insert(&mut self, field: Option<&Field>, element: Option<&Bytes>) -> bool {
        let field = field.map(|field| (field.leaf_type, field.name.clone()));
        let element = element.map(|element| (EntryKey::element(element).leaf_type, element.clone()));
        let path = field.into_iter().chain(element);
        let target = path.fold(self, |parent, key| parent.children.entry(key).or_default());
        !std::mem::replace(&mut target.is_fully_selected, true)
    }
}

impl FoldCandidates {
    fn new(write: Dot, window: u64, actors: &[Actor]) -> Option<Self> {
        let fold = fold_dot(write, window)?;
        let index_of = |actor| actors.binary_search(&actor).ok().map(|index| index as u64);
        Some(Self {
            actor_indices: [write.actor, fold.actor].map(index_of),
            counter_max: fold.counter,
        })
    }

    fn contains(&self, mark: &EncodedMark) -> bool {
        mark.counter <= self.counter_max && self.actor_indices.contains(&Some(mark.actor_index))
    }
}

impl<'a> Sequence<'a> {
    fn open_all(inputs: impl Iterator<Item = &'a [u8]>) -> Option<Vec<Self>> {
        let open = |input| {
            let mut scanner = EntryScanner::new(input);
            Some(Self {
                unread: scanner.varint()?,
                scanner,
                selected_count: 0,
                selected: Vec::new(),
            })
        };
        inputs.map(open).collect()
    }

    /// Returns the key of the next entry. A malformed entry stays unread, which fails the split.
    fn peek(&self, kind: EntryKind) -> Option<EntryKey<'a>> {
        let mut scanner = self.scanner;
        (self.unread > 0).then(|| scanner.key(kind))?
    }

    fn read(&mut self, kind: EntryKind) -> Option<EncodedEntry<'a>> {
        let start = self.scanner;
        let key = self.scanner.key(kind)?;
        let contents = self.scanner;
        self.scanner.skip_leaf(key.leaf_type, &mut |_| {})?;
        self.unread -= 1;
        Some((contents.since(start), self.scanner.since(contents)))
    }

    /// Starts a selected entry, and returns the buffer to which its contents must be appended.
    fn select(&mut self, key: &[u8]) -> &mut Vec<u8> {
        self.selected_count += 1;
        self.selected.extend_from_slice(key);
        &mut self.selected
    }

    fn put_selected(&self, out: &mut Vec<u8>) {
        put_varint(out, self.selected_count);
        out.extend_from_slice(&self.selected);
    }
}

impl Splitter<'_> {
    /// Reads the siblings' sequences in lockstep. Stores the selected entries in each sequence, and returns
    /// the others.
    fn split(&self, sequences: &mut [Sequence], kind: EntryKind, selection: &Selection) -> Option<Vec<Run>> {
        let children = selection.children.iter();
        let mut wanted = children
            .map(|(&(leaf_type, ref name), child)| (EntryKey { leaf_type, name }, child))
            .peekable();
        let mut runs = Vec::new();
        // The number of following bytes that are known to be equal in all sequences.
        let mut equal_bytes = 0;
        loop {
            if equal_bytes == 0 {
                equal_bytes = common_prefix(sequences)?;
            }
            let next_wanted = wanted.peek().map(|(key, _)| *key);
            let (count, bytes) = self.skip_untouched(sequences, kind, equal_bytes, next_wanted)?;
            if count > 0 {
                equal_bytes -= bytes.len();
                let bytes = self.base.slice_ref(bytes);
                runs.push(Run::Entries { count, bytes });
            }
            let next_keys = sequences.iter().filter_map(|sequence| sequence.peek(kind));
            let Some(key) = next_keys.chain(next_wanted).min() else {
                return sequences
                    .iter()
                    .all(|sequence| sequence.unread == 0)
                    .then_some(runs);
            };
            let child = wanted
                .next_if(|(wanted, _)| *wanted == key)
                .map(|(_, child)| child);
            let mut entries = Vec::new();
            for sequence in sequences.iter_mut() {
                if sequence.peek(kind) == Some(key) {
                    entries.push((sequence.read(kind)?, sequence));
                }
            }
            let Some(&((encoded_key, contents), _)) = entries.first() else {
                continue;
            };
            let is_in_all = entries.len() == self.sibling_count;
            equal_bytes = if is_in_all {
                equal_bytes.saturating_sub(encoded_key.len() + contents.len())
            } else {
                0
            };
            if is_in_all
                && key.leaf_type == LeafType::Set
                && !child.is_some_and(|child| child.is_fully_selected)
            {
                runs.extend(self.split_set_field(entries, child.unwrap_or(&Selection::default()))?);
            } else {
                for ((key, contents), sequence) in entries {
                    sequence.select(key).extend_from_slice(contents);
                }
            }
        }
    }

    /// Splits the elements of a set field that all siblings have. Returns at most one run.
    fn split_set_field(
        &self,
        fields: Vec<(EncodedEntry, &mut Sequence)>,
        selection: &Selection,
    ) -> Option<Vec<Run>> {
        let key = self.base.slice_ref(fields.first()?.0.0);
        let mut sets = Sequence::open_all(fields.iter().map(|((_, contents), _)| *contents))?;
        let elements = self.split(&mut sets, EntryKind::Element, selection)?;
        for (set, (_, sequence)) in std::iter::zip(sets, fields) {
            // A map has no empty fields.
            if set.selected_count > 0 {
                set.put_selected(sequence.select(&key));
            }
        }
        let run = (!elements.is_empty()).then_some(Run::SetField { key, elements });
        Some(Vec::from_iter(run))
    }

    /// Advances all sequences past the entries that lie within the next `equal_bytes`, sort before `end`, and
    /// need no folding. Returns the number of those entries and their encoding.
    fn skip_untouched<'a>(
        &self,
        sequences: &mut [Sequence<'a>],
        kind: EntryKind,
        equal_bytes: usize,
        end: Option<EntryKey>,
    ) -> Option<(u64, &'a [u8])> {
        let unread = sequences.iter().map(|sequence| sequence.unread).min()?;
        let start = EntryScanner::new(sequences.first()?.scanner.input.get(..equal_bytes)?);
        let (mut position, mut count) = (start, 0);
        while count < unread {
            let mut next = position;
            let Some(key) = next.key(kind).filter(|key| end.is_none_or(|end| *key < end)) else {
                break;
            };
            let mut candidates = 0_usize;
            let skipped = match self.folds {
                Some(folds) if key.leaf_type == LeafType::Counter => {
                    let mut count_candidate = |mark| candidates += usize::from(folds.contains(&mark));
                    next.skip_leaf(LeafType::Counter, &mut count_candidate)
                }
                _ => next.skip_leaf(key.leaf_type, &mut |_| {}),
            };
            // A fold replaces at least two marks.
            if skipped.is_none() || candidates >= 2 {
                break;
            }
            (position, count) = (next, count + 1);
        }
        let bytes = position.since(start);
        for sequence in sequences {
            sequence.scanner.take(bytes.len())?;
            sequence.unread -= count;
        }
        Some((count, bytes))
    }
}

/// Returns the number of unread bytes with which all sequences begin.
fn common_prefix(sequences: &[Sequence]) -> Option<usize> {
    let (first, others) = sequences.split_first()?;
    let shorten = |prefix: usize, other: &Sequence| {
        crate::wire::common_prefix(&first.scanner.input[..prefix], other.scanner.input)
    };
    Some(others.iter().fold(first.scanner.input.len(), shorten))
}

#[cfg(test)]
mod tests;
