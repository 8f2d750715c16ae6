//! A slab: values stored under small integer slots that are reused once free.

use std::ops::{Index, IndexMut};

/// The index of a value in a slab.
pub(crate) type SlabSlot = u32;

/// Values by slot.
///
/// A stored slot must always refer to a live value: indexing a free slot is a bug in this crate.
#[derive(Debug)]
pub(crate) struct Slab<T> {
    values: Vec<Option<T>>,
    free: Vec<SlabSlot>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self {
            values: Vec::new(),
            free: Vec::new(),
        }
    }
}

impl<T> Slab<T> {
    /// Stores a value in a free slot.
    pub(crate) fn insert(&mut self, value: T) -> SlabSlot {
        if let Some(slot) = self.free.pop() {
            self.values[slot as usize] = Some(value);
            return slot;
        }
        let slot = SlabSlot::try_from(self.values.len()).unwrap_or(SlabSlot::MAX);
        self.values.push(Some(value));
        slot
    }

    /// Removes a value and frees its slot.
    pub(crate) fn remove(&mut self, slot: SlabSlot) -> Option<T> {
        let value = self.values.get_mut(slot as usize)?.take()?;
        self.free.push(slot);
        Some(value)
    }

    pub(crate) fn get(&self, slot: SlabSlot) -> Option<&T> {
        self.values.get(slot as usize)?.as_ref()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (SlabSlot, &T)> {
        (0..)
            .zip(&self.values)
            .filter_map(|(slot, value)| Some((slot, value.as_ref()?)))
    }

    /// How many slots there are, free ones included.
    pub(crate) fn slots(&self) -> usize {
        self.values.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.values.len() == self.free.len()
    }
}

impl<T> Index<SlabSlot> for Slab<T> {
    type Output = T;

    fn index(&self, slot: SlabSlot) -> &T {
        self.values[slot as usize]
            .as_ref()
            .expect("a kept slot holds something")
    }
}

impl<T> IndexMut<SlabSlot> for Slab<T> {
    fn index_mut(&mut self, slot: SlabSlot) -> &mut T {
        self.values[slot as usize]
            .as_mut()
            .expect("a kept slot holds something")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_slots_are_reused() {
        let mut slab = Slab::default();
        let (a, b) = (slab.insert("a"), slab.insert("b"));
        assert_eq!(slab.remove(a), Some("a"));
        assert_eq!(slab.remove(a), None);
        assert_eq!(slab.insert("c"), a);
        assert_eq!(slab.iter().collect::<Vec<_>>(), [(a, &"c"), (b, &"b")]);
        assert_eq!((slab.is_empty(), slab.slots()), (false, 2));
    }
}
