//! The snapshots of projects: uploads, grants for agents, and garbage collection.
//!
//! [`store`] has the files of one owner, and [`routes`] the endpoints.

pub(super) mod routes;
pub(super) mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use allotment_framework_sdk::Call;
use allotment_framework_sdk::runtime::{self, Metric};
use allotment_projects::digest::Digest;
use allotment_projects::manifest::Manifest;
use allotment_projects::packs::files_in;
use allotment_projects::task::{GRANT_VARIABLE, ProjectGrant};
use allotment_proto::internal::allot::ClusterSubmission;
use tokio::sync::{OnceCell, OwnedRwLockReadGuard, RwLock};
use tonic::Status;

use self::store::{OwnerSnapshots, disk_error};
use super::serve::{QueueServer, blocking};
use super::spool_space::on_disk;
use crate::internal::core::QueueCore;
use crate::internal::project::{self, ProjectCall, ProjectReply, SnapshotView};

/// The start of the name of an owner's directory. No submitter can give a spool such a name.
pub(super) const DIRECTORY_PREFIX: &str = "projects_";
/// How long a snapshot stays after its last submission. The next one then sends only its changes,
/// and `allot run` and `allot map`, which the queue does not see, renew theirs in time.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const COLLECTION_INTERVAL: Duration = Duration::from_secs(3600);

/// The counters of one process.
#[derive(Debug, Default)]
pub(crate) struct ProjectCounters {
    stored: AtomicU64,
    collected: AtomicU64,
    received_bytes: AtomicU64,
    sent_bytes: AtomicU64,
}

impl ProjectCounters {
    pub(super) fn metrics(&self) -> [Metric; 4] {
        [
            (
                "projects_stored",
                "Snapshots of projects that were stored or renewed",
                &self.stored,
            ),
            (
                "projects_collected",
                "Snapshots of projects that were deleted",
                &self.collected,
            ),
            (
                "project_received_bytes",
                "Bytes of projects' files that users have sent",
                &self.received_bytes,
            ),
            (
                "project_sent_bytes",
                "Bytes of projects' files that agents have fetched",
                &self.sent_bytes,
            ),
        ]
        .map(|(name, help, count)| Metric::counter(name, help, count.load(Ordering::Relaxed)))
    }
}

/// A collection takes the lock for writing, and everything else for reading.
type SharedSnapshots = Arc<RwLock<OwnerSnapshots>>;

/// The projects of one term.
#[derive(Debug)]
pub(crate) struct ProjectService {
    url: String,
    counters: Arc<ProjectCounters>,
    /// The keys are the owners' directories.
    owners: Mutex<BTreeMap<String, Arc<OnceCell<SharedSnapshots>>>>,
}

impl ProjectService {
    pub(super) fn new(url: String, counters: Arc<ProjectCounters>) -> Self {
        let owners = Mutex::default();
        Self {
            url,
            counters,
            owners,
        }
    }
}

/// Keeps the snapshots of a submission from being collected until the core knows it.
pub(super) struct PinnedSnapshots(BTreeMap<String, Arc<OwnedRwLockReadGuard<OwnerSnapshots>>>);

fn directory_of(owner: &str) -> String {
    format!("{DIRECTORY_PREFIX}{:.32}", Digest::of(owner.as_bytes()))
}

impl QueueServer {
    async fn snapshots_in(&self, directory: &str) -> Result<SharedSnapshots, Status> {
        let cell = {
            let mut owners = (self.projects.owners.lock()).unwrap_or_else(PoisonError::into_inner);
            Arc::clone(owners.entry(directory.to_owned()).or_default())
        };
        let (path, replicas) = (
            Path::new(&self.spool_dir).join(directory),
            self.directory.clone(),
        );
        let open = move || {
            Ok(Arc::new(RwLock::new(
                OwnerSnapshots::open(path, replicas).map_err(disk_error)?,
            )))
        };
        cell.get_or_try_init(|| blocking(open)).await.cloned()
    }

    fn grant(&self, directory: &str, snapshot: Digest) -> ProjectGrant {
        // No task's id has a slash, so these tokens are of no use to `condor_chirp`.
        let path = format!("{directory}/{snapshot}");
        let (token, own) = (self.tokens.sign(&path), &self.projects.url);
        let members = self.directory.group().into_iter().flat_map(|it| it.members);
        let others = members.map(|(_, it)| it.url).filter(|it| it != own);
        let scheme = if self.credentials.are_there() {
            "https://"
        } else {
            "http://"
        };
        let mut grant = ProjectGrant::default();
        grant.urls = ([own.clone()].into_iter().chain(others))
            .map(|url| {
                format!(
                    "{}/v1/projects/{path}/{token}",
                    url.replacen("http://", scheme, 1)
                )
            })
            .collect();
        grant.snapshot = snapshot.to_string();
        grant.cache_key = self.tokens.sign(&format!("{directory}/"));
        grant
    }

    /// Gives each task of a launch the grant for its project.
    pub(super) fn grant_projects(&self, call: &mut Call, core: &QueueCore) {
        let Call::Accept { tasks, .. } = call else {
            return;
        };
        for task in tasks {
            if let Some((owner, project)) = core.project_of(&task.id) {
                let mut grant = self.grant(&directory_of(owner), project.snapshot);
                (grant.start, grant.has_results) = (project.start, true);
                task.env.insert(GRANT_VARIABLE.to_owned(), grant.encode());
            }
        }
    }

    /// Checks that the owner of each authorized cluster has its snapshot.
    pub(super) async fn pin_snapshots(
        &self,
        clusters: &[ClusterSubmission],
    ) -> Result<PinnedSnapshots, Status> {
        let mut pinned = PinnedSnapshots(BTreeMap::new());
        let mut clusters =
            Vec::from_iter(clusters.iter().filter(|it| project::is_in(&it.template)));
        // All submissions take the locks in the same order.
        clusters.sort_by_key(|it| &it.owner);
        for ClusterSubmission {
            owner, template, ..
        } in clusters
        {
            let project =
                crate::internal::project::of(template).filter(|_| template.parallel.is_none());
            let project = project.ok_or_else(|| {
                Status::invalid_argument(
                    "the job's project is invalid; submit it with `allot job run`",
                )
            })?;
            let snapshots = match pinned.0.remove(owner) {
                Some(snapshots) => snapshots,
                None => Arc::new(
                    self.snapshots_in(&directory_of(owner))
                        .await?
                        .read_owned()
                        .await,
                ),
            };
            pinned.0.insert(owner.clone(), Arc::clone(&snapshots));
            blocking(move || snapshots.manifest(project.snapshot)).await?;
        }
        Ok(pinned)
    }

    /// Stores chunks, and the manifest if it lacks no others. `team` is charged for the space.
    async fn upload(
        &self,
        directory: &str,
        team: Option<String>,
        call: ProjectCall,
    ) -> Result<ProjectReply, Status> {
        let guard = Arc::new(self.snapshots_in(directory).await?.read_owned().await);
        let (snapshots, server) = (Arc::clone(&guard), self.clone());
        let store = move || {
            let admit = |len: usize| {
                let admitted = (server.space).admit(
                    &snapshots.directory,
                    team.as_deref(),
                    on_disk(len as u64),
                );
                admitted.map_err(|full| {
                    Status::failed_precondition(format!(
                        "{full}; `allot project prune` deletes your unused snapshots"
                    ))
                })
            };
            let manifest = call
                .manifest
                .map(|it| Manifest::decode(it.into()))
                .transpose();
            let manifest = manifest.map_err(|error| Status::invalid_argument(error.to_string()))?;
            let (chunks, mut pack) = (Vec::from_iter(call.chunks.iter().map(|it| &**it)), None);
            if !chunks.is_empty() {
                let len: usize = chunks.iter().map(|it| it.len()).sum();
                admit(len + chunks.len() * size_of::<(Digest, u32)>())?;
                pack = Some(snapshots.add_chunks(&chunks).map_err(disk_error)?);
                (server.projects.counters.received_bytes).fetch_add(len as u64, Ordering::Relaxed);
            }
            let missing = manifest
                .iter()
                .flat_map(|it| snapshots.packs.missing(it).into_keys());
            let missing = Vec::from_iter(missing);
            let complete = manifest.filter(|_| missing.is_empty());
            if let Some(manifest) = &complete {
                admit(manifest.encoded().len())?;
                snapshots.add_manifest(manifest).map_err(disk_error)?;
            }
            Ok((pack, missing, complete.map(|it| it.id())))
        };
        let (pack, missing, stored) = blocking(store).await?;
        // The whole directory includes packs whose own upload was interrupted before this step.
        if let Some(path) = stored.map(|_| &guard.directory).or(pack.as_ref()) {
            self.mirror(path).await?;
        }
        (self.projects.counters.stored).fetch_add(stored.is_some().into(), Ordering::Relaxed);
        Ok(ProjectReply {
            missing: Vec::from_iter(missing.iter().map(Digest::as_bytes)).concat(),
            grant: stored.map(|id| self.grant(directory, id).encode()),
            snapshots: Vec::new(),
        })
    }

    async fn used_snapshots(&self, directory: &str) -> Result<BTreeSet<Digest>, Status> {
        let all = self.inspect(QueueCore::snapshots_in_use).await?.into_iter();
        let own = all.filter(|(owner, _)| directory_of(owner) == directory);
        Ok(own.map(|(_, id)| id).collect())
    }

    async fn list_snapshots(&self, directory: &str) -> Result<Vec<SnapshotView>, Status> {
        let snapshots = self.snapshots_in(directory).await?.read_owned().await;
        let used = self.used_snapshots(directory).await?;
        blocking(move || snapshots.list(&used)).await
    }

    /// Deletes an owner's unused snapshots that were last submitted at or before `cutoff`.
    async fn collect_snapshots(
        &self,
        directory: &str,
        cutoff: i64,
    ) -> Result<Vec<SnapshotView>, Status> {
        let guard = Arc::new(self.snapshots_in(directory).await?.write_owned().await);
        let (snapshots, used) = (Arc::clone(&guard), self.used_snapshots(directory).await?);
        let (removed, obsolete) = blocking(move || snapshots.collect(&used, cutoff)).await?;
        // The replicas must have the new packs before they lose the old ones.
        self.mirror(&guard.directory).await?;
        let replicas = self.directory.clone();
        blocking(move || {
            obsolete
                .iter()
                .for_each(|it| super::spool_dir::discard(&replicas, it));
            Ok(())
        })
        .await?;
        self.mirror(&guard.directory).await?;
        (self.projects.counters.collected).fetch_add(removed.len() as u64, Ordering::Relaxed);
        Ok(removed)
    }

    /// Periodically deletes the snapshots that nothing needs.
    pub(super) async fn run_project_collection(&self) -> Infallible {
        loop {
            let cutoff = (runtime::now().as_millis() / 1000).saturating_sub(RETENTION.as_secs());
            let root = self.spool_dir.clone();
            let paths = blocking(move || files_in(root.as_ref()).map_err(disk_error)).await;
            for path in paths.unwrap_or_default() {
                let directory = path.file_name().unwrap_or_default().to_string_lossy();
                if directory.starts_with(DIRECTORY_PREFIX)
                    && let Err(status) = self
                        .collect_snapshots(&directory, cutoff.cast_signed())
                        .await
                {
                    tracing::warn!(%directory, error = status.message(), "cannot collect snapshots");
                }
            }
            tokio::time::sleep(COLLECTION_INTERVAL).await;
        }
    }
}
