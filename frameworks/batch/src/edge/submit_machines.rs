//! Assigns each cluster to the machine that has its files, and notices when remote files become
//! visible.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::replication::ReplicaGroup;
use allotment_proto::allot::{ClusterSubmission, JobActionResponse, JobSelection};
use prost::Message as _;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use super::QueueRequest;
use super::serve::{QueueServer, blocking};
use crate::core::job::{JobCluster, JobKey};
use crate::core::remote_files::FileLocation;
use crate::core::submit_machine::{ClusterPaths, DirectoryIdentity, SubmitMachine};
use crate::core::{QueueCore, QueueInput, QueueRejection, StoredQueue};
use crate::local_files::LocalFiles;
use crate::protocol::{ORIGIN_HEADER, Relocation};

/// How often remote files are looked for, in case their file system has been mounted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often, and how many times, a relocation checks whether the waiting events are written. The
/// store retries them every two seconds.
const LOG_POLLS: (Duration, u32) = (Duration::from_millis(100), 50);

/// The submitter's description of its machine. Older clients send none.
pub(super) fn origin(metadata: &MetadataMap) -> Result<Option<SubmitMachine>, Status> {
    let Some(value) = metadata.get_bin(ORIGIN_HEADER) else {
        return Ok(None);
    };
    let bytes = value.to_bytes().ok();
    let origin = bytes.and_then(|bytes| SubmitMachine::decode(bytes).ok());
    let malformed = || Status::invalid_argument(format!("the metadata {ORIGIN_HEADER} is invalid"));
    origin.map(Some).ok_or_else(malformed)
}

/// Marks the clusters of other machines as remote, until they are checked. The check may hang on a
/// lost file server, so it must not delay a takeover.
pub(super) fn mark_remote(stored: &mut StoredQueue, local: &LocalFiles) {
    let clusters = stored.clusters.iter();
    let remote = clusters.filter(|(_, it)| it.machine.as_ref().is_some_and(|it| !local.sees(it)));
    stored.remote = remote.map(|(id, _)| *id).collect();
    let schedules = stored.schedules.iter();
    let remote = schedules.filter(|(_, it)| it.machine.as_ref().is_some_and(|it| !local.sees(it)));
    stored.remote_schedules = remote.map(|(name, _)| name.clone()).collect();
}

/// The id of the replica on `host`.
fn replica_on<'a>(group: Option<&'a ReplicaGroup>, host: &str) -> Option<&'a String> {
    let mut members = group?.members.iter();
    members.find_map(|(id, member)| (member.host == host).then_some(id))
}

/// A cluster that is assigned to another machine.
struct ClusterToMove {
    id: u32,
    /// Its current machine. Clusters from earlier versions have none.
    machine: Option<Arc<SubmitMachine>>,
    paths: ClusterPaths,
    user: Option<allotment_proto::allot::JobUser>,
}

impl ClusterToMove {
    fn new(id: u32, cluster: &JobCluster) -> Self {
        Self {
            id,
            machine: cluster.machine.clone(),
            paths: ClusterPaths::of(&cluster.template, cluster.descriptions()),
            user: cluster.template.user.clone(),
        }
    }
}

impl QueueServer {
    /// Locates the files of a new cluster. They are on the submitter's machine if that has a
    /// replica, and otherwise on the leader's. It may block.
    pub(super) fn locate(
        &self,
        group: Option<&ReplicaGroup>,
        origin: Option<&SubmitMachine>,
        cluster: &ClusterSubmission,
    ) -> FileLocation {
        if cluster.template.spool.is_some() {
            return FileLocation::default();
        }
        let paths = ClusterPaths::of_submission(cluster);
        self.locate_paths(group, origin, paths, cluster.template.user.as_ref())
    }

    fn locate_paths(
        &self,
        group: Option<&ReplicaGroup>,
        origin: Option<&SubmitMachine>,
        paths: ClusterPaths,
        user: Option<&allotment_proto::allot::JobUser>,
    ) -> FileLocation {
        let origin = origin.filter(|origin| origin.host != self.local.machine.host);
        let replica = origin.and_then(|origin| replica_on(group, &origin.host));
        let machine = match origin.zip(replica) {
            Some((origin, replica)) => {
                let mut directories: Vec<DirectoryIdentity> = (paths.directories.iter())
                    .map(|path| origin.identity_of(path))
                    .collect();
                directories.dedup();
                SubmitMachine {
                    host: origin.host.clone(),
                    replica: replica.clone(),
                    sole_group: None,
                    boot: origin.boot.clone(),
                    directories,
                    programs: paths.programs,
                    user: user.cloned(),
                }
            }
            None => SubmitMachine {
                sole_group: (group.filter(|it| it.members.len() == 1)).map(|it| it.id.clone()),
                ..self.local.describe(paths, user)
            },
        };
        FileLocation {
            is_remote: !self.local.check(&machine),
            machine: Some(machine),
        }
    }

    /// The machine with the files of a job, if this process does not see them.
    pub(super) async fn unseen_machine(&self, key: JobKey) -> Result<Option<String>, Status> {
        let unfinished = move |core: &QueueCore| Some(core.cluster(key.cluster)?.machine.clone());
        let machine = match self.inspect(unfinished).await? {
            Some(machine) => machine,
            None => (self.read_history(move |reader| reader.show(key)).await?)
                .and_then(|job| job.cluster.machine.clone()),
        };
        let local = Arc::clone(&self.local);
        let unseen = move || machine.filter(|machine| !local.check(machine));
        blocking(move || Ok(unseen().map(|machine| machine.host.clone()))).await
    }

    /// Declares that the files of the selected clusters are now on another machine.
    pub(super) async fn relocate(
        &self,
        selection: JobSelection,
        Relocation { from, to }: Relocation,
    ) -> Result<Response<JobActionResponse>, Status> {
        let group = self.directory.group();
        if to != self.local.machine.host && replica_on(group.as_ref(), &to).is_none() {
            let members = group.iter().flat_map(|group| group.members.values());
            let hosts: BTreeSet<&str> = members.map(|member| member.host.as_str()).collect();
            return Err(Status::invalid_argument(format!(
                "the queue has no replica on {to:?}; choose one of: {}",
                Vec::from_iter(hosts).join(", ")
            )));
        }
        if let Some(job) = selection.jobs.first() {
            return Err(Status::invalid_argument(format!(
                "the jobs of a cluster are relocated together; specify {} instead of {}",
                job.cluster,
                JobKey::from(job)
            )));
        }
        let select = move |core: &QueueCore| {
            let mut ids = selection.clusters.iter();
            if let Some(id) = ids.find(|id| core.cluster(**id).is_none()) {
                let rejection = QueueRejection::NoJob(id.to_string());
                return Err(Status::not_found(rejection.to_string()));
            }
            let named: BTreeSet<u32> = selection.clusters.iter().copied().collect();
            let clusters = core.unfinished_clusters().filter(|(id, cluster)| {
                let host = cluster.machine.as_ref().map(|machine| &machine.host);
                (selection.all() || named.contains(id))
                    && cluster.template.spool.is_none()
                    && (from.is_none() || from.as_ref() == host)
            });
            Ok(Vec::from_iter(
                clusters.map(|(id, it)| ClusterToMove::new(id, it)),
            ))
        };
        let clusters = self.inspect(select).await??;
        self.move_clusters(clusters, to).await
    }

    async fn move_clusters(
        &self,
        clusters: Vec<ClusterToMove>,
        host: String,
    ) -> Result<Response<JobActionResponse>, Status> {
        if host == self.local.machine.host {
            let earlier = || clusters.iter().filter_map(|it| it.machine.as_deref());
            earlier().for_each(|machine| self.local.assume_visible(machine));
            // The events that waited for the earlier machine come first.
            for _ in 0..LOG_POLLS.1 {
                let waiting = self.local.waiting_logs();
                if !waiting.iter().any(|logs| self.local.sees(&logs.machine)) {
                    break;
                }
                tokio::time::sleep(LOG_POLLS.0).await;
            }
        }
        let server = self.clone();
        let moves = blocking(move || {
            let group = server.directory.group();
            let target = SubmitMachine {
                host,
                ..SubmitMachine::default()
            };
            let locate = |it: ClusterToMove| {
                let (group, user) = (group.as_ref(), it.user.as_ref());
                let location = server.locate_paths(group, Some(&target), it.paths, user);
                (it.id, location)
            };
            Ok(Vec::from_iter(clusters.into_iter().map(locate)))
        });
        self.change_jobs(QueueRequest::Relocate(moves.await?)).await
    }

    /// Assigns to this machine the clusters of earlier versions, and those that a restored queue
    /// brought along from its only machine.
    async fn adopt_clusters(&self) -> Result<(), Status> {
        let (group, local) = (self.directory.group(), Arc::clone(&self.local));
        let is_restored = move |machine: &SubmitMachine| {
            let ids = machine.sole_group.as_ref().zip(group.as_ref());
            ids.is_some_and(|(earlier, group)| *earlier != group.id)
                && replica_on(group.as_ref(), &machine.host).is_none()
                && !local.sees(machine)
        };
        let was_restored = is_restored.clone();
        let select = move |core: &QueueCore| {
            let clusters = core.unfinished_clusters().filter(|(_, cluster)| {
                cluster.template.spool.is_none()
                    && cluster.machine.as_deref().is_none_or(&was_restored)
            });
            Vec::from_iter(clusters.map(|(id, it)| ClusterToMove::new(id, it)))
        };
        let (mut clusters, local) = (self.inspect(select).await?, Arc::clone(&self.local));
        let clusters = blocking(move || {
            clusters.retain(|it| it.machine.as_deref().is_none_or(LocalFiles::has_paths));
            let logs = local.waiting_logs().into_iter().map(|logs| logs.machine);
            logs.filter(|machine| is_restored(machine) && LocalFiles::has_paths(machine))
                .for_each(|machine| local.assume_visible(&machine));
            Ok(clusters)
        })
        .await?;
        if !clusters.is_empty() {
            let host = self.local.machine.host.clone();
            self.move_clusters(clusters, host).await?;
        }
        Ok(())
    }

    async fn find_shared_files(&self) -> Result<(), Status> {
        let list = |core: &QueueCore| {
            Vec::from_iter(core.remote_clusters().map(|(id, it)| (id, Arc::clone(it))))
        };
        let (mut remote, logs) = (self.inspect(list).await?, self.local.waiting_logs());
        if remote.is_empty() && logs.is_empty() {
            return Ok(());
        }
        let local = Arc::clone(&self.local);
        let found = blocking(move || {
            for logs in logs {
                local.check(&logs.machine);
            }
            remote.retain(|(_, machine)| local.check(machine));
            Ok(remote)
        })
        .await?;
        if !found.is_empty() {
            self.handle
                .notify(vec![QueueInput::FilesFound(found)])
                .await;
        }
        Ok(())
    }

    /// Keeps looking for the files of remote clusters.
    pub(crate) async fn run_file_checks(&self) -> Infallible {
        let mut outcome = self.adopt_clusters().await;
        loop {
            if let Err(status) = outcome.and(self.find_shared_files().await) {
                tracing::debug!(error = status.message(), "cannot check the files of jobs");
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            outcome = Ok(());
        }
    }
}
