//! Durable storage for a framework's records.

use std::marker::PhantomData;
use std::time::Duration;

use crate::default_role::{self, DefaultRole};
use crate::store::fence::{Fence, FenceError};
use crate::store::keys::RuntimeKeys;
use crate::store::limits::{Cause, LimitError, Usage};
use crate::{Store, StoreError};

/// The reason why a storage cannot be opened or written.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// Another process has it. The runtime steps down, or tries to open it again.
    #[error("{0}")]
    Taken(String),
    /// No retry will help. The process exits.
    #[error(transparent)]
    Fatal(#[from] anyhow::Error),
}

/// The former name of [`StorageContext`].
pub use self::StorageContext as Opening;

/// The runtime's services for [`Storage::open`].
pub struct StorageContext<'a> {
    /// The framework's namespace in the masters' store.
    pub store: &'a Store,
    /// The framework's role. `open` chooses it and persists the choice.
    pub role: &'a DefaultRole,
    /// Reports in `/health` why opening takes long.
    pub on_wait: &'a (dyn Fn(&str) + Sync),
}

impl std::fmt::Debug for StorageContext<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StorageContext").finish_non_exhaustive()
    }
}

/// The records of one [`Framework::step_all`](super::Framework::step_all).
#[derive(Debug)]
#[non_exhaustive]
pub struct Batch<Record> {
    /// The records of each step, in order.
    pub steps: Vec<Vec<Record>>,
    /// The kind of input that the steps handled.
    pub cause: Cause,
}

/// [`Framework::group`](super::Framework::group).
pub type Grouping<Record> = fn(Vec<Vec<Record>>) -> Vec<Vec<Record>>;

/// Durable state that only one process can write.
pub trait Storage: Sized + Send + 'static {
    /// The storage's location.
    type Location: Send + Sync + 'static;
    /// The state that `open` reads.
    type Stored: Send;
    /// The record that `commit` writes.
    type Record: Send + 'static;

    /// Whether a lock excludes other processes. The holder then serves even without a master, and
    /// the election only decides who opens it next.
    const IS_LOCKED: bool;

    /// Whether [`Self::commit_batches`] can reject a batch. The runtime then steps each request
    /// alone, so that it knows which one to fail.
    const HAS_LIMITS: bool = false;

    /// Takes the storage over and reads it.
    fn open(
        location: &Self::Location,
        context: StorageContext<'_>,
    ) -> impl Future<Output = Result<(Self, Self::Stored), StorageError>> + Send;

    /// Makes the groups durable. Each group is atomic, and none is durable before an earlier one.
    fn commit(
        &mut self,
        groups: Vec<Vec<Self::Record>>,
    ) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// Commits batches in order, up to the first that exceeds a limit. Returns the index of that
    /// one, of which nothing is written. The runtime fails its request and loads the core again.
    fn commit_batches(
        &mut self,
        batches: Vec<Batch<Self::Record>>,
        group: Grouping<Self::Record>,
    ) -> impl Future<Output = Result<Option<(usize, LimitError)>, StorageError>> + Send {
        let steps = batches.into_iter().flat_map(|batch| batch.steps);
        let commit = self.commit(group(steps.collect()));
        async { commit.await.map(|()| None) }
    }

    /// The delay until [`Self::maintain`] should run, if there is work for it.
    fn maintenance_delay(&self) -> Option<Duration> {
        None
    }

    /// Does deferred work between two commits.
    fn maintain(&mut self) -> impl Future<Output = Result<(), StorageError>> + Send {
        async { Ok(()) }
    }
}

/// A key and its new value. `None` deletes the key.
pub type KeyValue = (String, Option<Vec<u8>>);

/// All keys of a framework, with their values.
pub type Entries = Vec<(String, Vec<u8>)>;

/// The masters' store, behind a [`Fence`]. Records can have any name within the store's
/// [limits](crate::store::limits).
#[derive(Debug)]
pub struct Replicated<R = KeyValue> {
    fence: Fence,
    keys: RuntimeKeys,
    usage: Usage,
    record: PhantomData<fn(R)>,
}

impl From<FenceError> for StorageError {
    fn from(error: FenceError) -> Self {
        match error {
            FenceError::Replaced => Self::Taken(error.to_string()),
            FenceError::Store(_) => Self::Fatal(error.into()),
        }
    }
}

impl<R: Into<KeyValue> + Send + 'static> Storage for Replicated<R> {
    type Location = ();
    type Stored = Entries;
    type Record = R;

    const IS_LOCKED: bool = false;
    const HAS_LIMITS: bool = true;

    async fn open(
        (): &(),
        context: StorageContext<'_>,
    ) -> Result<(Self, Self::Stored), StorageError> {
        let (mut fence, mut entries) = Fence::open(context.store.clone(), context.on_wait).await?;
        if let Some(name) = context.role.choose_from(&mut entries) {
            let choice = (default_role::KEY.to_owned(), Some(name));
            fence.write_groups(vec![vec![choice]]).await?;
        }
        let keys = context.store.runtime_keys.clone();
        let usage = Usage::of(&entries);
        let named = |(key, value)| Some((keys.to_name(key)?, value));
        let mut entries: Entries = entries.into_iter().filter_map(named).collect();
        entries.sort_by(|(one, _), (other, _)| one.cmp(other));
        let record = PhantomData;
        let storage = Self {
            fence,
            keys,
            usage,
            record,
        };
        Ok((storage, entries))
    }

    async fn commit(&mut self, groups: Vec<Vec<R>>) -> Result<(), StorageError> {
        let groups = self.admit(groups, Cause::Background);
        let groups = groups.map_err(anyhow::Error::from)?;
        Ok(self.fence.write_groups(groups).await?)
    }

    async fn commit_batches(
        &mut self,
        batches: Vec<Batch<R>>,
        group: Grouping<R>,
    ) -> Result<Option<(usize, LimitError)>, StorageError> {
        let (mut admitted, mut rejected) = (Vec::new(), None);
        for (index, batch) in batches.into_iter().enumerate() {
            match self.admit(group(batch.steps), batch.cause) {
                Ok(groups) => admitted.extend(groups),
                Err(error) => {
                    rejected = Some((index, error));
                    break;
                }
            }
        }
        self.fence.write_groups(admitted).await?;
        Ok(rejected)
    }
}

impl<R: Into<KeyValue>> Replicated<R> {
    /// The groups as they are stored, if they fit.
    fn admit(
        &mut self,
        groups: Vec<Vec<R>>,
        cause: Cause,
    ) -> Result<Vec<Vec<KeyValue>>, LimitError> {
        let stored = |record: R| {
            let (name, value) = record.into();
            (self.keys.to_stored(name), value)
        };
        let convert = |group: Vec<R>| group.into_iter().map(stored).collect();
        let groups: Vec<Vec<KeyValue>> = groups.into_iter().map(convert).collect();
        self.usage.admit(&groups, cause)?;
        Ok(groups)
    }
}

/// The size limit behind a fatal error, if that is its cause. Deleting records can remove it, so
/// the process does not exit.
pub(super) fn exceeded_limit(error: &anyhow::Error) -> Option<String> {
    match error.downcast_ref() {
        Some(FenceError::Store(limit @ StoreError::TooLarge(_))) => Some(limit.to_string()),
        _ => error.downcast_ref::<LimitError>().map(ToString::to_string),
    }
}
