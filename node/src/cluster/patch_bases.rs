//! A bounded cache of large encoded states, which are the bases of [patches](dynamo_core::patch).

use std::collections::BTreeMap;

use bytes::Bytes;

/// The maximum total size of the states in one cache, in bytes.
const BASES_BYTES_MAX: usize = 16 << 20;

/// The latest large states that this node has sent or received. The oldest is evicted first.
pub(crate) struct PatchBases<K> {
    /// Each state with the value of `insertions` at which it was inserted.
    states: BTreeMap<K, (u64, Bytes)>,
    insertions: u64,
    bytes: usize,
}

impl<K> Default for PatchBases<K> {
    fn default() -> Self {
        Self {
            states: BTreeMap::new(),
            insertions: 0,
            bytes: 0,
        }
    }
}

impl<K: Ord + Clone> PatchBases<K> {
    pub(crate) fn get(&self, key: &K) -> Option<Bytes> {
        self.states.get(key).map(|(_, state)| state.clone())
    }

    pub(crate) fn take(&mut self, key: &K) -> Option<Bytes> {
        let (_, state) = self.states.remove(key)?;
        self.bytes -= state.len();
        Some(state)
    }

    /// Caches `state`, and returns the state that it replaces.
    pub(crate) fn replace(&mut self, key: K, state: Bytes) -> Option<Bytes> {
        let previous = self.take(&key);
        self.insertions += 1;
        self.bytes += state.len();
        self.states.insert(key, (self.insertions, state));
        while self.bytes > BASES_BYTES_MAX
            && let Some((oldest, _)) = self.states.iter().min_by_key(|(_, (inserted, _))| inserted)
        {
            self.take(&oldest.clone());
        }
        previous
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_base_is_evicted_when_the_cache_is_full() {
        let (mut bases, state) = (PatchBases::default(), Bytes::from(vec![0; BASES_BYTES_MAX / 3]));
        for key in [1, 2, 3, 1, 4] {
            bases.replace(key, state.clone());
        }
        let cached = [1, 2, 3, 4].map(|key| bases.take(&key).is_some());
        assert_eq!((cached, bases.bytes), ([true, false, true, true], 0));
    }
}
