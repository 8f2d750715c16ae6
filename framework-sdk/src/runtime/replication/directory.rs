//! The handle to a replicated data directory, and how its process enters the group.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use allotment_client::disk::{DiskFaultKind, DiskSpace};
use allotment_files::internal::sync_directory;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};

use super::backend::{self, DatabaseCommitter};
use super::checked_file::CheckedFile;
use super::error::{ReplicationError, blocking};
use super::group::{Admission, GroupMember, LocalReplica, ReplicaGroup, StartPolicy};
use super::local::{FORCE_START_FILE, unless_missing};
use super::lock;
use super::log::ChangeLog;
use super::position::Position;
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
    is_write_once: fn(&Path) -> bool,
    is_required: fn(&Path) -> bool,
}

impl DirectoryLayout {
    /// `includes` selects regular files and directories by their relative paths. A follower
    /// deletes those that the leader lacks, so it must not select credentials.
    pub const fn files(includes: fn(&Path) -> bool) -> Self {
        Self {
            database: None,
            includes,
            is_write_once: |_| false,
            is_required: |_| false,
        }
    }

    /// Selects the files that the framework only replaces, appends to, or deletes with
    /// [`ReplicatedDirectory::remove`]. Any other change of them counts as damage. The other files
    /// count as damaged only if their contents change while their size and time do not.
    #[must_use]
    pub const fn with_write_once(mut self, is_write_once: fn(&Path) -> bool) -> Self {
        self.is_write_once = is_write_once;
        self
    }

    /// Selects the write-once files whose absence the framework would not notice, such as those of a
    /// directory that it sends whole. A single copy forgets any other file that has been deleted, but
    /// counts one of these as damaged until [`ReplicatedDirectory::remove`] is called for it.
    #[must_use]
    pub const fn with_required(mut self, is_required: fn(&Path) -> bool) -> Self {
        self.is_required = is_required;
        self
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
    /// The database of the current term or stream.
    pub(super) scrubbed: Mutex<Weak<CheckedFile>>,
    /// The last position that this process has acknowledged, as the leader or to one.
    pub(super) acknowledged: Mutex<Option<Position>>,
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
        let root = root.map_err(ReplicationError::io("create the data directory", path))?;
        let mut tree = DataTree::new(root, layout.database.map(str::to_owned), layout.includes);
        (tree.is_write_once, tree.is_required) = (layout.is_write_once, layout.is_required);
        let local = tree.initialize()?;
        if local.has_peers {
            tree.discard_damaged_settings();
        }
        let has_database = layout.database.is_some();
        Ok(Self(Arc::new(SharedDirectory {
            local: watch::Sender::new(local),
            tree,
            policy: StartPolicy {
                joins,
                has_database,
            },
            membership: OnceLock::new(),
            record: watch::Sender::default(),
            term: watch::Sender::default(),
            write_permit: Arc::default(),
            scrubbed: Mutex::default(),
            acknowledged: Mutex::default(),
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

    /// Opens or creates the database, and verifies all of it. Call it from
    /// [`Storage::open`](crate::runtime::Storage::open).
    ///
    /// # Errors
    /// It is locked or corrupt, the layout has none, or this process is not taking over.
    pub fn open_database(
        &self,
        cache_len: usize,
    ) -> Result<(redb::Database, DatabaseCommitter), redb::DatabaseError> {
        let invalid = |reason: &str| std::io::Error::other(reason.to_owned());
        if self.0.tree.database.is_none() {
            return Err(invalid("the directory's layout has no database").into());
        }
        let log = self.log();
        backend::open(
            &log.ok_or_else(|| invalid("this process is not the leader"))?,
            cache_len,
        )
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
        self.0.tree.run(move |_| log.mirror(&[path])).await
    }

    /// Reads a file or tree below [`Self::root`], and compares it with what was written. Call it
    /// before you use the contents. Paths that are not replicated pass. Blocks.
    ///
    /// # Errors
    /// [`ReplicationError::DamagedFile`], after which another replica takes over if there is one.
    pub fn verify(&self, path: &Path) -> Result<(), ReplicationError> {
        let tree = &self.0.tree;
        let files = tree.relative(path).map(|start| tree.files_below(&start));
        let mut files = files.transpose()?.into_iter().flatten();
        let checked = files.try_for_each(|file| tree.check_file(&file, None).map(drop));
        // The consequences of the error must not be committed.
        checked.inspect_err(|_| drop(self.abandon_if_sick()))
    }

    /// Tests the disk now. Call it after a write below [`Self::root`] has failed: if the disk is
    /// sick and another replica can take over, the term ends before the failure can be committed.
    pub async fn test_disk(&self) {
        let disk = self.0.tree.disk.clone();
        blocking(move || disk.probe()).await;
        self.abandon_if_sick();
    }

    /// Removes a file or tree below [`Self::root`], if it exists. [Mirror](Self::mirror) the path
    /// afterwards. Blocks.
    ///
    /// # Errors
    /// It cannot be removed.
    pub fn remove(&self, path: &Path) -> std::io::Result<()> {
        match self.0.tree.relative(path) {
            Some(relative) => self.0.tree.remove(&relative)?,
            None => super::local::remove_any(path)?,
        }
        self.forget_deleted_damage();
        Ok(())
    }

    /// The files below [`Self::root`] that this process has found missing or damaged. Blocks.
    pub fn damaged_files(&self) -> Vec<PathBuf> {
        self.0.tree.damaged_files()
    }

    /// A single copy is healthy again once its damaged files are gone. Blocks.
    pub(super) fn forget_deleted_damage(&self) {
        let tree = &self.0.tree;
        let is_damaged =
            (tree.disk.content_fault()).is_some_and(|it| it.kind == DiskFaultKind::Damaged);
        if is_damaged && !self.has_peers() && !tree.has_damaged_files() {
            tree.disk.on_repaired();
        }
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

    pub(super) fn local(&self) -> LocalReplica {
        self.0.local.borrow().clone()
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
        let space = DiskSpace::of(self.root());
        if let Some((total, free)) = space.total_bytes.zip(space.free_bytes) {
            let help = "Size of the data directory's file system";
            metrics.push(Metric::gauge("data_disk_bytes", help, total));
            let help = "Free space on the data directory's file system";
            metrics.push(Metric::gauge("data_disk_available_bytes", help, free));
        }
        metrics
    }

    pub(super) async fn load(&self) -> Result<LocalReplica, ReplicationError> {
        let known = self.local();
        let load = move |tree: &DataTree| {
            if known.group.is_some() {
                tree.scrub_identity(&known)?;
            }
            tree.load()
        };
        let local = self.0.tree.run(load).await?;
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
        let before = self.local();
        let group = Some(group.to_owned());
        let local = LocalReplica {
            group,
            term,
            has_peers,
            ..before.clone()
        };
        if local != before {
            let save = move |tree: &DataTree| tree.save(&local).map(|()| local);
            let saved = self.0.tree.run(save).await?;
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
        tasks.spawn(self.clone().scrub());
        let reporting = self.clone().report_disk();
        tasks.spawn(async { match reporting.await {} });
        let probing = self.0.tree.disk.start_probing();
        probing.map_err(ReplicationError::io("start a thread to check", self.root()))?;
        Ok((key, tasks))
    }

    /// Founds or joins a group if the directory is empty or forced. A single copy needs no
    /// master to start. Returns false if it must wait.
    async fn enter_group(
        &self,
        membership: &mut ProcessMembership,
        store: &Store,
    ) -> Result<bool, ReplicationError> {
        let (policy, force_file) = (self.0.policy, self.root().join(FORCE_START_FILE));
        let (mut local, is_forced) = (self.load().await?, force_file.exists());
        let is_established = local.has_data || !(policy.has_database || policy.joins);
        if !is_forced && is_established && !local.has_peers {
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
            self.0.tree.disk.on_repaired();
            local = self.load().await?;
        } else if let Some(group) = group {
            if let Some(id) = local.lost_identity(&group, &membership.member) {
                let detail = "replica/id and replica/state.json were both damaged";
                self.0.tree.disk.report(DiskFaultKind::Damaged, detail);
                self.0.local.send_modify(|it| id.clone_into(&mut it.id));
                self.save(&group.id, 0, true).await?;
                local = self.load().await?;
            }
            if local.admission(Some(&group), policy) == Admission::Refuse {
                return Err(self.refusal(&membership.framework, &local, Some(&group)));
            }
            membership.election_key = group.election_key;
            return Ok(true);
        } else if is_established {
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
