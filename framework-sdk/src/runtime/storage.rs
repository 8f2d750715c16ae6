//! Where a framework's records become durable.

use std::marker::PhantomData;
use std::time::Duration;

use crate::Store;
use crate::default_role::{self, DefaultRole};
use crate::store::fence::{Fence, FenceError};

/// Why a storage cannot be opened or written.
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

/// Durable state that only one process can write.
pub trait Storage: Sized + Send + 'static {
    /// Where it is.
    type Location: Send + Sync + 'static;
    /// What `open` reads.
    type Stored: Send;
    /// What `commit` writes.
    type Record: Send + 'static;

    /// Whether a lock excludes other processes. The holder then serves even without a master, and
    /// the election only decides who opens it next.
    const IS_LOCKED: bool;

    /// Takes the storage over and reads it.
    fn open(
        location: &Self::Location,
        opening: StorageContext<'_>,
    ) -> impl Future<Output = Result<(Self, Self::Stored), StorageError>> + Send;

    /// Makes the groups durable. Each group is atomic, and none is durable before an earlier one.
    fn commit(
        &mut self,
        groups: Vec<Vec<Self::Record>>,
    ) -> impl Future<Output = Result<(), StorageError>> + Send;

    /// After how long [`Self::maintain`] should run, if there is work for it.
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

/// The masters' store, behind a [`Fence`]. The keys `epoch`, `leader` and `default-role` are reserved.
#[derive(Debug)]
pub struct Replicated<R = KeyValue> {
    fence: Fence,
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

    async fn open(
        (): &(),
        opening: StorageContext<'_>,
    ) -> Result<(Self, Self::Stored), StorageError> {
        let (mut fence, mut entries) = Fence::open(opening.store.clone(), opening.on_wait).await?;
        if let Some(name) = opening.role.choose_from(&mut entries) {
            let choice = (default_role::KEY.to_owned(), Some(name));
            fence.write_groups(vec![vec![choice]]).await?;
        }
        let record = PhantomData;
        Ok((Self { fence, record }, entries))
    }

    async fn commit(&mut self, groups: Vec<Vec<R>>) -> Result<(), StorageError> {
        let convert = |group: Vec<R>| group.into_iter().map(Into::into).collect();
        let groups = groups.into_iter().map(convert).collect();
        Ok(self.fence.write_groups(groups).await?)
    }
}
