//! An ordered map with a hash index, for the tables of agents and tasks.
//!
//! Every message looks its agent and task up several times. Their ids share long prefixes, so a
//! search in a large `BTreeMap` compares dozens of strings, and most of them miss the cache.

#![expect(
    clippy::disallowed_types,
    reason = "the hash index is never iterated, so its order reaches nothing"
)]

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::ops::RangeBounds;

/// Iterates like a `BTreeMap`, and looks keys up in constant time. Inserting and removing take
/// logarithmic time, and move no other value.
#[derive(Debug)]
pub(super) struct IndexedMap<K, V> {
    /// Each key's index in `slots`. Frameworks choose task ids, so the hash is keyed.
    by_hash: HashMap<K, usize>,
    in_order: BTreeMap<K, usize>,
    slots: Vec<Option<Box<V>>>,
    free_slots: Vec<usize>,
}

impl<K, V> Default for IndexedMap<K, V> {
    fn default() -> Self {
        Self {
            by_hash: HashMap::new(),
            in_order: BTreeMap::new(),
            slots: Vec::new(),
            free_slots: Vec::new(),
        }
    }
}

impl<K: Ord + Hash + Clone, V> IndexedMap<K, V> {
    pub(super) fn len(&self) -> usize {
        self.in_order.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub(super) fn contains_key(&self, key: &K) -> bool {
        self.by_hash.contains_key(key)
    }

    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(super) fn get_key_value(&self, key: &K) -> Option<(&K, &V)> {
        self.by_hash
            .get_key_value(key)
            .map(|entry| self.resolve(entry))
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.slots[*self.by_hash.get(key)?].as_deref_mut()
    }

    /// Adds the value, or replaces the key's previous one.
    pub(super) fn insert(&mut self, key: K, value: V) {
        let slot = match self.by_hash.entry(key) {
            Entry::Occupied(entry) => *entry.get(),
            Entry::Vacant(entry) => {
                let slot = self.free_slots.pop().unwrap_or_else(|| {
                    self.slots.push(None);
                    self.slots.len() - 1
                });
                self.in_order.insert(entry.key().clone(), slot);
                *entry.insert(slot)
            }
        };
        self.slots[slot] = Some(Box::new(value));
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let slot = self.by_hash.remove(key)?;
        self.in_order.remove(key);
        self.free_slots.push(slot);
        let value = self.slots[slot].take();
        if self.is_empty() {
            // Returns the memory of the index, which is sized for the largest count so far.
            *self = Self::default();
        }
        value.map(|value| *value)
    }

    pub(super) fn keys(&self) -> std::collections::btree_map::Keys<'_, K, usize> {
        self.in_order.keys()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&K, &V)> + Clone {
        self.in_order.iter().map(|entry| self.resolve(entry))
    }

    pub(super) fn values(&self) -> impl ExactSizeIterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    pub(super) fn range(&self, keys: impl RangeBounds<K>) -> impl Iterator<Item = (&K, &V)> {
        self.in_order.range(keys).map(|entry| self.resolve(entry))
    }

    fn resolve<'a>(&'a self, (key, slot): (&'a K, &usize)) -> (&'a K, &'a V) {
        let value = self.slots[*slot].as_deref();
        (key, value.expect("the slot of a key holds its value"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_behaves_like_a_btree_map(changes in prop::collection::vec((0_u8..6, any::<Option<u8>>()), 0..60)) {
            let (mut map, mut model) = (IndexedMap::default(), BTreeMap::new());
            for (key, value) in changes {
                if let Some(value) = value {
                    map.insert(key, value);
                    model.insert(key, value);
                } else {
                    prop_assert_eq!(map.remove(&key), model.remove(&key));
                }
                prop_assert!(map.iter().eq(model.iter()) && map.range(key..).eq(model.range(key..)));
                prop_assert!((0..6).all(|key| map.get(&key) == model.get(&key)));
                prop_assert_eq!(map.get_mut(&key), model.get_mut(&key));
                prop_assert!(map.slots.len() <= 6, "slots are reused");
            }
        }
    }
}
