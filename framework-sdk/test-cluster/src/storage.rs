//! Durable state that outlives a framework's crashes.

use std::collections::BTreeMap;

use allotment_framework_sdk::runtime::{Entries, Framework, KeyValue};
use allotment_framework_sdk::store::limits::{Cause, LimitError, Usage};

/// The durable state of `F`. [`KeyValueStore`] and [`Fold`] cover most frameworks.
pub trait TestStorage<F: Framework>: 'static {
    /// The state that [`Framework::load`] gets.
    fn load(&self) -> F::Stored;

    /// Writes the atomic groups of one step.
    ///
    /// # Errors
    /// The step exceeds a limit, and nothing was written. As in the runtime, its request fails and
    /// the core is loaded again.
    fn commit(&mut self, groups: Vec<Vec<F::Record>>, cause: Cause) -> Result<(), LimitError>;

    /// Whether the masters keep it. The framework then cannot start or commit without a master,
    /// and serves requests only once it has subscribed.
    fn is_replicated(&self) -> bool {
        false
    }
}

/// Keys and values.
#[derive(Debug, Clone)]
pub struct KeyValueStore {
    entries: BTreeMap<String, Vec<u8>>,
    /// Only the masters' store has limits.
    usage: Option<Usage>,
}

impl KeyValueStore {
    /// The masters' store, with its limits.
    pub fn replicated() -> Self {
        Self {
            entries: BTreeMap::new(),
            usage: Some(Usage::default()),
        }
    }

    /// A database on the framework's own disk, without limits.
    pub const fn local() -> Self {
        Self {
            entries: BTreeMap::new(),
            usage: None,
        }
    }

    /// Starts with these entries, such as those that an earlier version wrote.
    #[must_use]
    pub fn with_entries(self, entries: Entries) -> Self {
        Self {
            usage: self.usage.map(|_| Usage::of(&entries)),
            entries: entries.into_iter().collect(),
        }
    }
}

impl<F: Framework<Stored = Entries, Record: Into<KeyValue>>> TestStorage<F> for KeyValueStore {
    fn load(&self) -> Entries {
        self.entries.clone().into_iter().collect()
    }

    fn commit(&mut self, groups: Vec<Vec<F::Record>>, cause: Cause) -> Result<(), LimitError> {
        let convert = |group: Vec<F::Record>| group.into_iter().map(Into::into).collect();
        let groups: Vec<Vec<KeyValue>> = groups.into_iter().map(convert).collect();
        if let Some(usage) = &mut self.usage {
            usage.admit(&groups, cause)?;
        }
        for (key, value) in groups.into_iter().flatten() {
            match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
        Ok(())
    }

    fn is_replicated(&self) -> bool {
        self.usage.is_some()
    }
}

/// A local storage of any type, given as a function that applies one record to it.
#[derive(Debug, Clone)]
pub struct Fold<Stored, Record> {
    stored: Stored,
    apply: fn(&mut Stored, Record),
}

impl<Stored, Record> Fold<Stored, Record> {
    /// Starts with `stored`.
    pub const fn new(stored: Stored, apply: fn(&mut Stored, Record)) -> Self {
        Self { stored, apply }
    }
}

impl<F: Framework<Stored: Clone>> TestStorage<F> for Fold<F::Stored, F::Record> {
    fn load(&self) -> F::Stored {
        self.stored.clone()
    }

    fn commit(&mut self, groups: Vec<Vec<F::Record>>, _: Cause) -> Result<(), LimitError> {
        for record in groups.into_iter().flatten() {
            (self.apply)(&mut self.stored, record);
        }
        Ok(())
    }
}
