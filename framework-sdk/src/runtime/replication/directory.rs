//! The handle to a replicated data directory, and how its process enters the group.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use redb::backends::FileBackend;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::backend::{DatabaseCommitter, ReplicatingBackend};
use super::error::{ReplicationError, blocking};
use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup, StartPolicy};
use super::local::{FORCE_START_FILE, sync_directory, unless_missing};
use super::lock;
use super::log::ChangeLog;
use super::registry::{GroupRecord, GroupRegistry, RETRY_PAUSE};
use super::tree::DataTree;
use crate::runtime::{Config, Metric};
use crate::security::Credentials;
use crate::store::fence::LEADER;
use crate::{Store, StoreError};

/// Which parts of a data directory are replicated.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct DirectoryLayout {
    database: Option<&'static str>,
    includes: fn(&Path) -> bool,
}

impl DirectoryLayout {
    /// `includes` selects regular files and directories by their relative paths. A follower
    /// deletes those that the leader lacks, so it must not select credentials.
    pub const fn files(includes: fn(&Path) -> bool) -> Self {
        let database = None;
        Self { database, includes }
    }

    /// Adds a redb database with this file name.
    #[must_use]
    pub const fn with_database(mut self, name: &'static str) -> Self {
        self.database = Some(name);
        self
    }
}

/// A data directory that the other processes of a framework keep copies of. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct ReplicatedDirectory(pub(super) Arc<SharedDirectory>);

#[derive(Debug)]
pub(super) struct SharedDirectory {
    pub(super) tree: DataTree,
    pub(super) policy: StartPolicy,
    /// As last read or written.
    local: watch::Sender<LocalReplica>,
    pub(super) membership: OnceLock<ProcessMembership>,
    pub(super) record: watch::Sender<GroupRecord>,
    /// The current term, if this process leads.
    pub(super) term: watch::Sender<Option<Arc<ChangeLog>>>,
    /// Held by the follower or by the term, whichever may write to the directory.
    pub(super) write_permit: Arc<tokio::sync::Mutex<()>>,
    /// Why the storage could not be opened. A leader's copy repairs it.
    pub(super) damage: Mutex<Option<String>>,
    /// Why commits are waiting.
    pub(super) stall: Mutex<Option<String>>,
}

/// What the group needs to know about this process.
#[derive(Debug)]
pub(super) struct ProcessMembership {
    pub(super) framework: String,
    pub(super) member: GroupMember,
    pub(super) election_key: String,
    pub(super) registry: GroupRegistry,
    pub(super) credentials: Credentials,
}

impl ReplicatedDirectory {
    /// Creates the directory if it is missing. With `joins`, an empty one copies the state of the
    /// running framework. Without it, an empty one is refused if the masters know a state.
    ///
    /// # Errors
    /// The directory cannot be used.
    pub fn open(
        path: &Path,
        layout: DirectoryLayout,
        joins: bool,
    ) -> Result<Self, ReplicationError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
        let root = created.and_then(|()| fs::canonicalize(path));
        let tree = DataTree {
            root: root.map_err(ReplicationError::io("create the data directory", path))?,
            database: layout.database.map(str::to_owned),
            includes: layout.includes,
        };
        let has_database = layout.database.is_some();
        Ok(Self(Arc::new(SharedDirectory {
            local: watch::Sender::new(tree.initialize()?),
            tree,
            policy: StartPolicy {
                joins,
                has_database,
            },
            membership: OnceLock::new(),
            record: watch::Sender::default(),
            term: watch::Sender::default(),
            write_permit: Arc::default(),
            damage: Mutex::default(),
            stall: Mutex::default(),
        })))
    }

    /// The directory's absolute path, without symbolic links.
    pub fn root(&self) -> &Path {
        &self.0.tree.root
    }

    /// This directory's key in [`ReplicaGroup::members`].
    pub fn replica_id(&self) -> String {
        self.0.local.borrow().id.clone()
    }

    /// The group as this process last saw it.
    pub fn group(&self) -> Option<ReplicaGroup> {
        self.0.record.borrow().group.clone()
    }

    /// Opens or creates the database. Call it from [`Storage::open`](crate::runtime::Storage::open).
    ///
    /// # Errors
    /// It is locked or corrupt, the layout has none, or this process is not taking over.
    pub fn open_database(
        &self,
        cache_len: usize,
    ) -> Result<(redb::Database, DatabaseCommitter), redb::DatabaseError> {
        let invalid = |reason: &str| std::io::Error::other(reason.to_owned());
        let path = self.0.tree.database_path();
        let path = path.ok_or_else(|| invalid("the directory's layout has no database"))?;
        let log = self
            .log()
            .ok_or_else(|| invalid("this process is not the leader"))?;
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        let file = FileBackend::new(options.mode(0o600).open(path)?)?;
        sync_directory(self.root())?;
        let (backend, committer) = ReplicatingBackend::new(file, log);
        let database = redb::Builder::new()
            .set_cache_size(cache_len)
            .create_with_backend(backend)?;
        Ok((database, committer))
    }

    /// Makes the replicas' copies of a file or tree below [`Self::root`] equal to the local one,
    /// durably. Call it after every change, deletions included, and before you commit a record
    /// that depends on the change. Paths that are not replicated are ignored.
    ///
    /// # Errors
    /// A file cannot be read, or this process is not the leader.
    pub async fn mirror(&self, path: &Path) -> Result<(), ReplicationError> {
        let Some(path) = self.0.tree.relative(path) else {
            return Ok(());
        };
        let log = self.log().ok_or(ReplicationError::NotLeader)?;
        blocking(move || log.mirror(&[path])).await
    }

    /// As [`GroupRegistry::hand_over`].
    ///
    /// # Errors
    /// The replica is unknown or not in sync, or the masters are unavailable.
    pub async fn hand_over(&self, replica_id: &str) -> Result<(), ReplicationError> {
        let membership = self.0.membership.get().ok_or(ReplicationError::NotLeader)?;
        membership.registry.hand_over(replica_id).await
    }

    pub(super) fn log(&self) -> Option<Arc<ChangeLog>> {
        self.0.term.borrow().clone()
    }

    /// Whether another replica may exist, in which case only the election may decide who leads.
    pub(in crate::runtime) fn has_peers(&self) -> bool {
        self.0.local.borrow().has_peers
    }

    /// Returns once [`Self::has_peers`] is true.
    pub(in crate::runtime) async fn wait_for_peers(&self) {
        let mut local = self.0.local.subscribe();
        let _never_closed = local.wait_for(|local| local.has_peers).await;
    }

    /// The reason why commits cannot complete, if they have been waiting for a while.
    pub(in crate::runtime) fn stall(&self) -> Option<String> {
        lock(&self.0.stall).clone()
    }

    pub(in crate::runtime) fn metrics(&self) -> Vec<Metric> {
        let mut metrics = Vec::new();
        if let Some(group) = self.group() {
            let help = "Replicas of the data directory, including this one";
            metrics.push(Metric::gauge("replicas", help, group.members.len()));
            let help = "Replicas that have every acknowledged write";
            metrics.push(Metric::gauge("replicas_in_sync", help, group.n_in_sync()));
        }
        let help = "1 while commits have waited more than 5 s for a second replica";
        metrics.push(Metric::gauge(
            "writes_blocked",
            help,
            self.stall().is_some(),
        ));
        if let Ok(disk) = nix::sys::statvfs::statvfs(self.root()) {
            let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
            let help = "Size of the data directory's file system";
            metrics.push(Metric::gauge("data_disk_bytes", help, bytes(disk.blocks())));
            let (help, free) = (
                "Free space on the data directory's file system",
                disk.blocks_available(),
            );
            metrics.push(Metric::gauge(
                "data_disk_available_bytes",
                help,
                bytes(free),
            ));
        }
        metrics
    }

    pub(super) async fn load(&self) -> Result<LocalReplica, ReplicationError> {
        let tree = self.0.tree.clone();
        let local = blocking(move || tree.load()).await?;
        self.0.local.send_replace(local.clone());
        Ok(local)
    }

    /// Records that this replica belongs to a group, unless that is on disk already.
    pub(super) async fn save(
        &self,
        group: &str,
        term: u64,
        has_peers: bool,
    ) -> Result<(), ReplicationError> {
        let (tree, before) = (self.0.tree.clone(), self.0.local.borrow().clone());
        let group = Some(group.to_owned());
        let local = LocalReplica {
            group,
            term,
            has_peers,
            ..before.clone()
        };
        if local != before {
            let saved = blocking(move || tree.save(&local).map(|()| local)).await?;
            self.0.local.send_replace(saved);
        }
        Ok(())
    }

    /// The error for [`Admission::Refuse`].
    pub(super) fn refusal(
        &self,
        framework: &str,
        local: &LocalReplica,
        group: Option<&ReplicaGroup>,
    ) -> ReplicationError {
        let (framework, directory): (String, PathBuf) = (framework.into(), self.root().into());
        let replicas = group
            .map(ReplicaGroup::describe_in_sync)
            .unwrap_or_default();
        match local.has_data {
            true => ReplicationError::OtherState {
                framework,
                directory,
                replicas,
            },
            false => ReplicationError::EmptyDirectory {
                framework,
                directory,
                replicas,
            },
        }
    }

    /// Enters the group, and starts to follow its leaders. Returns the key of its election, and the
    /// tasks, which end only with an error that must stop the process.
    pub(in crate::runtime) async fn start(
        &self,
        (config, url): (&Config, &str),
        store: &Store,
        on_wait: &(dyn Fn(&str) + Sync),
    ) -> Result<(String, JoinSet<ReplicationError>), ReplicationError> {
        let host = nix::unistd::gethostname().unwrap_or_default();
        let mut membership = ProcessMembership {
            framework: store.namespace().to_owned(),
            member: GroupMember {
                url: url.to_owned(),
                host: host.to_string_lossy().into_owned(),
                in_sync: true,
            },
            election_key: config.election_key.clone(),
            registry: GroupRegistry::beside(store),
            credentials: config.credentials.clone(),
        };
        loop {
            match self.enter_group(&mut membership, store).await {
                Ok(true) => break,
                Ok(false) => on_wait(
                    "the data directory is empty, and the leader is too old to replicate; upgrade it",
                ),
                Err(ReplicationError::Store(StoreError::Conflict { .. })) => continue,
                Err(ReplicationError::Store(error)) => on_wait(&format!(
                    "only the masters know whether this data directory may be used, and {error}"
                )),
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let (key, registry) = (membership.election_key.clone(), membership.registry.clone());
        self.0.membership.get_or_init(|| membership);
        let (mut tasks, record) = (JoinSet::new(), self.0.record.clone());
        tasks.spawn(async move {
            registry.publish(record).await;
            std::future::pending().await
        });
        tasks.spawn(self.clone().follow_leaders());
        Ok((key, tasks))
    }

    /// Founds or joins a group if the directory is empty or forced. Any other directory needs no
    /// master to start. Returns false if it must wait.
    async fn enter_group(
        &self,
        membership: &mut ProcessMembership,
        store: &Store,
    ) -> Result<bool, ReplicationError> {
        let (policy, force_file) = (self.0.policy, self.root().join(FORCE_START_FILE));
        let (mut local, is_forced) = (self.load().await?, force_file.exists());
        if !is_forced && (local.has_data || !(policy.has_database || policy.joins)) {
            return Ok(true);
        }
        let GroupRecord { group, version, .. } = membership.registry.record().await?;
        if is_forced {
            warn!(
                "{FORCE_START_FILE} exists; this directory replaces any state that the masters know"
            );
            let tree = self.0.tree.clone();
            // A new id makes it a new group, so the other replicas keep their data.
            blocking(move || tree.complete_journal().and_then(|_| tree.reset())).await?;
            local = self.load().await?;
        } else if let Some(group) = group {
            if local.admission(Some(&group), policy) == Admission::Refuse {
                return Err(self.refusal(&membership.framework, &local, Some(&group)));
            }
            membership.election_key = group.election_key;
            return Ok(true);
        } else if policy.joins && !store.list(LEADER).await?.is_empty() {
            return Ok(false);
        }
        let member = membership.member.clone();
        let group = ReplicaGroup::founded_by(&local.id, member, &membership.election_key);
        membership.registry.replace(version, &group).await?;
        self.save(&group.id, 0, false).await?;
        let removed = unless_missing(fs::remove_file(&force_file));
        let removed = removed.and_then(|_| sync_directory(self.root()));
        removed.map_err(ReplicationError::io("remove", &force_file))?;
        info!(group = group.id, "founded a replica group");
        Ok(true)
    }
}
