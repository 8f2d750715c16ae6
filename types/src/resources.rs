//! Resources in exact fixed point, for agents, offers and tasks.
//!
//! Scalars count thousandths, as Mesos compares them (`src/common/values.cpp`), so that
//! conservation can be tested with `==`. Reserved, persistent, revocable and shared resources are
//! separate lots. See [`Lot`].

mod carve;
mod fixed;
mod lot;
mod name;
mod ranges;
mod revocable;
mod sanity;
mod size;
mod text;
mod value;
mod volumes;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// The former name of [`ResourceName`].
pub use self::ResourceName as Name;
/// The former name of [`ResourceValue`].
pub use self::ResourceValue as Value;
pub use carve::carve;
pub use fixed::{AmountError, Fixed};
pub use lot::{Disk, DiskSource, Lot, LotInfo, PersistentVolume, Reservation, ReservationKind};
pub use name::ResourceName;
pub use ranges::Ranges;
pub use size::{SizeSyntax, bytes};
pub use text::ParseError;
pub use value::ResourceValue;

/// A bundle of resources, with one value per name and lot. Empty values are absent.
///
/// Every sum and difference is computed lot by lot: a reserved core never substitutes for a plain
/// one. Copies of a shared volume are counted by its amount: a 64 MiB volume held three times
/// is 192.
///
/// Cheap to clone, and copied on write: a cluster of equal machines shares one bundle.
#[derive(Clone, Default)]
pub struct Resources(
    /// Sorted by name and lot, without duplicates. `None` instead of an empty list.
    Option<Arc<Vec<ResourceEntry>>>,
);

/// One value of a bundle.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct ResourceEntry {
    name: ResourceName,
    lot: Lot,
    value: ResourceValue,
}

impl ResourceEntry {
    fn key(&self) -> (&ResourceName, &Lot) {
        (&self.name, &self.lot)
    }
}

/// A resource of which less is available than was requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shortfall {
    /// The resource's name.
    pub name: ResourceName,
    /// Its lot.
    pub lot: Lot,
    /// The requested amount.
    pub asked: ResourceValue,
    /// The available amount, or `None` if there was none.
    pub held: Option<ResourceValue>,
}

impl fmt::Display for Shortfall {
    /// `cpus: requested 4, available 2`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = self.name.unit();
        let (name, lot, requested) = (&self.name, &self.lot, &self.asked);
        match &self.held {
            Some(held) => write!(
                f,
                "{name}{lot}: requested {requested}{unit}, available {held}{unit}"
            ),
            None => write!(
                f,
                "{name}{lot}: requested {requested}{unit}, none available"
            ),
        }
    }
}

impl Resources {
    /// The empty bundle.
    pub const EMPTY: Self = Self(None);

    fn entries(&self) -> &[ResourceEntry] {
        self.0.as_ref().map_or(&[], |entries| entries.as_slice())
    }

    /// Takes entries that are sorted and not empty.
    fn from_sorted(entries: Vec<ResourceEntry>) -> Self {
        Self((!entries.is_empty()).then(|| Arc::new(entries)))
    }

    fn find(&self, name: &ResourceName, lot: &Lot) -> Result<usize, usize> {
        self.entries()
            .binary_search_by(|entry| entry.key().cmp(&(name, lot)))
    }

    fn value(&self, entry: &ResourceEntry) -> Option<&ResourceValue> {
        let index = self.find(&entry.name, &entry.lot).ok()?;
        self.entries().get(index).map(|found| &found.value)
    }

    /// Cores and MiB of memory, the common pair.
    pub fn cpus_mem(cpus: Fixed, mem: Fixed) -> Self {
        Self::EMPTY
            .with_scalar(ResourceName::CPUS, cpus)
            .with_scalar(ResourceName::MEM, mem)
    }

    /// Sets the amount of plain `name`, replacing any previous value.
    #[must_use]
    pub fn with_scalar(self, name: ResourceName, amount: Fixed) -> Self {
        self.with(name, Lot::PLAIN, ResourceValue::Scalar(amount))
    }

    /// Sets the ranges of plain `name`, replacing any previous value.
    #[must_use]
    pub fn with_ranges(self, name: ResourceName, ranges: Ranges) -> Self {
        self.with(name, Lot::PLAIN, ResourceValue::Ranges(ranges))
    }

    /// Sets the value of `name` in `lot`, replacing any previous value.
    #[must_use]
    pub fn with(mut self, name: ResourceName, lot: Lot, value: ResourceValue) -> Self {
        match (self.find(&name, &lot), value.is_empty()) {
            (Err(_), true) => {}
            (Ok(index), true) => self.remove(index),
            (Ok(index), false) => {
                if let Some(entry) = self.entries_mut().get_mut(index) {
                    entry.value = value;
                }
            }
            (Err(index), false) => self
                .entries_mut()
                .insert(index, ResourceEntry { name, lot, value }),
        }
        self
    }

    fn entries_mut(&mut self) -> &mut Vec<ResourceEntry> {
        Arc::make_mut(self.0.get_or_insert_with(Arc::default))
    }

    fn remove(&mut self, index: usize) {
        let entries = self.entries_mut();
        entries.remove(index);
        if entries.is_empty() {
            self.0 = None;
        }
    }

    /// The value of `name` in `lot`.
    pub fn get(&self, name: &ResourceName, lot: &Lot) -> Option<&ResourceValue> {
        let index = self.find(name, lot).ok()?;
        self.entries().get(index).map(|entry| &entry.value)
    }

    /// The amount of `name` over all lots. Zero if it is absent or not a scalar.
    pub fn scalar(&self, name: &ResourceName) -> Fixed {
        self.scalars()
            .filter(|(found, _)| *found == name)
            .fold(Fixed::ZERO, |sum, (_, amount)| sum.saturating_add(amount))
    }

    /// Cores, over all lots.
    pub fn cpus(&self) -> Fixed {
        self.scalar(&ResourceName::CPUS)
    }

    /// MiB of memory, over all lots.
    pub fn mem(&self) -> Fixed {
        self.scalar(&ResourceName::MEM)
    }

    /// MiB of disk, over all lots.
    pub fn disk(&self) -> Fixed {
        self.scalar(&ResourceName::DISK)
    }

    /// Host ports, over all lots.
    pub fn ports(&self) -> Ranges {
        self.iter()
            .fold(Ranges::EMPTY, |sum, (name, _, value)| match value {
                ResourceValue::Ranges(ranges) if *name == ResourceName::PORTS => sum.union(ranges),
                _ => sum,
            })
    }

    /// Names, lots and values, by name and then by lot.
    pub fn iter(&self) -> impl Iterator<Item = (&ResourceName, &Lot, &ResourceValue)> {
        self.entries()
            .iter()
            .map(|entry| (&entry.name, &entry.lot, &entry.value))
    }

    /// The scalars, by name and then by lot. A name appears once per lot.
    pub fn scalars(&self) -> impl Iterator<Item = (&ResourceName, Fixed)> {
        self.iter().filter_map(|(name, _, value)| match value {
            ResourceValue::Scalar(amount) => Some((name, *amount)),
            ResourceValue::Ranges(_) | ResourceValue::Set(_) => None,
        })
    }

    /// The part whose name and lot `keep` selects.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(&ResourceName, &Lot) -> bool + Copy) -> Self {
        let retained = self.entries().iter().filter(|e| keep(&e.name, &e.lot));
        if retained.clone().count() == self.entries().len() {
            return self.clone();
        }
        Self::from_sorted(retained.cloned().collect())
    }

    /// The part that is unreserved, not revocable, not shared and not a specific disk.
    #[must_use]
    pub fn plain(&self) -> Self {
        self.filter(|_, lot| lot.is_plain())
    }

    /// The same amounts as if all were plain.
    #[must_use]
    pub fn flattened(&self) -> Self {
        let mut sum = Self::EMPTY;
        for (name, _, value) in self.iter() {
            sum.add(&Self::EMPTY.with(name.clone(), Lot::PLAIN, value.clone()));
        }
        sum
    }

    /// Whether the bundle is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Whether this bundle contains all of `other`.
    pub fn contains(&self, other: &Self) -> bool {
        self.is_same(other)
            || other
                .entries()
                .iter()
                .all(|entry| self.value(entry).is_some_and(|v| v.contains(&entry.value)))
    }

    /// Whether both share the same allocation in memory, which proves equality at no cost.
    pub fn is_same(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(left), Some(right)) => Arc::ptr_eq(left, right),
            (None, None) => true,
            _ => false,
        }
    }

    /// Every resource of which `requested` has more than this bundle, by name and then by lot.
    pub fn shortfalls(&self, requested: &Self) -> Vec<Shortfall> {
        requested
            .entries()
            .iter()
            .filter(|entry| !self.value(entry).is_some_and(|v| v.contains(&entry.value)))
            .map(|entry| Shortfall {
                name: entry.name.clone(),
                lot: entry.lot.clone(),
                asked: entry.value.clone(),
                held: self.value(entry).cloned(),
            })
            .collect()
    }

    /// Adds `other`. If the two have different value types under one name and lot, this one's is
    /// kept. Wire validation rejects such bundles before they get here.
    pub fn add(&mut self, other: &Self) {
        if self.is_empty() {
            self.clone_from(other);
            return;
        }
        for addend in other.entries() {
            match self.find(&addend.name, &addend.lot) {
                Err(index) => self.entries_mut().insert(index, addend.clone()),
                Ok(index) => {
                    if let Some(entry) = self.entries_mut().get_mut(index) {
                        entry.value.add(&addend.value);
                    }
                }
            }
        }
    }

    /// Subtracts `other`. Amounts that are not present are ignored, so nothing becomes negative.
    pub fn subtract(&mut self, other: &Self) {
        if self.is_same(other) {
            self.0 = None;
            return;
        }
        for subtrahend in other.entries() {
            if let Ok(index) = self.find(&subtrahend.name, &subtrahend.lot)
                && let Some(entry) = self.entries_mut().get_mut(index)
            {
                entry.value.subtract(&subtrahend.value);
                if entry.value.is_empty() {
                    self.remove(index);
                }
            }
        }
    }

    /// The sum.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        let mut sum = self.clone();
        sum.add(other);
        sum
    }

    /// The difference, as [`Self::subtract`].
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }
}

impl PartialEq for Resources {
    fn eq(&self, other: &Self) -> bool {
        self.is_same(other) || self.entries() == other.entries()
    }
}

impl Eq for Resources {}

impl PartialOrd for Resources {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Resources {
    /// Compares by content, entry by entry. This is an order for lookups, not by size.
    fn cmp(&self, other: &Self) -> Ordering {
        if self.is_same(other) {
            return Ordering::Equal;
        }
        self.entries().cmp(other.entries())
    }
}

impl Hash for Resources {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.entries().hash(state);
    }
}

#[cfg(test)]
mod tests;
