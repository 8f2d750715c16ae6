//! Assigns each cluster to the machine that has its files, and notices when remote files become
//! visible.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::runtime::replication::ReplicaGroup;
use allotment_framework_sdk::runtime::{Failure, Leader};
use allotment_framework_sdk::security::{Caller, Right};
use allotment_proto::internal::allot::{ClusterSubmission, JobUser};
use axum::{Extension, Json};
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::permissions::QueueCaller;
use super::serve::{QueueServer, blocking};
use super::service::BatchQueueService;
use super::submit_files::FileHost;
use super::submit_files::operations::{FileError, FileOperation};
use crate::internal::core::job::JobKey;
use crate::internal::core::outside_machine::{
    self, AUTOMATIC_SPOOL, OutsideRejection, OutsideSubmission,
};
use crate::internal::core::remote_files::FileLocation;
use crate::internal::core::submit_machine::{ClusterPaths, SubmitMachine};
use crate::internal::core::{QueueCore, QueueInput, StoredQueue};
use crate::internal::protocol::{ORIGIN_HEADER, UPLOAD_HEADER};
use crate::local_files::LocalFiles;

/// How often remote files are looked for, in case their file system has been mounted.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
pub(super) fn replica_on<'a>(group: Option<&'a ReplicaGroup>, host: &str) -> Option<&'a String> {
    let mut members = group?.members.iter();
    members.find_map(|(id, member)| (member.host == host).then_some(id))
}

/// The record for a cluster whose files are on the machine that `origin` describes.
fn on_origin(origin: &SubmitMachine, paths: ClusterPaths, user: Option<&JobUser>) -> SubmitMachine {
    let mut directories = Vec::from_iter(paths.directories.iter().map(|it| origin.identity_of(it)));
    directories.dedup();
    SubmitMachine {
        host: origin.host.clone(),
        boot: origin.boot.clone(),
        directories,
        programs: paths.programs,
        user: user.cloned(),
        ..SubmitMachine::default()
    }
}

/// `GET /v1/awaited-machines`: the number of jobs that wait for each machine.
pub(super) async fn awaited(
    leader: Leader<BatchQueueService>,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, Failure> {
    QueueCaller::new(caller, None, &leader.state.rules).check_permission(Right::View)?;
    let count = |core: &QueueCore| {
        let mut n_jobs = BTreeMap::<&str, u64>::new();
        for (_, machine) in core.awaiting_jobs() {
            *n_jobs.entry(&machine.host).or_default() += 1;
        }
        json!({ "jobs": n_jobs })
    };
    Ok(Json(leader.handle.peek(count).await?))
}

impl QueueServer {
    /// Locates the files of a new cluster: on the submitter's machine if that has a replica, on the
    /// leader's if the two share them, and otherwise in the spool. It may block.
    pub(super) fn locate(
        &self,
        group: Option<&ReplicaGroup>,
        mut origin: Option<&SubmitMachine>,
        cluster: &mut ClusterSubmission,
    ) -> Result<FileLocation, Status> {
        let host = origin.map(|it| it.host.as_str());
        let is_outside = |it: &mut &SubmitMachine| {
            !self.has_replica(group, it) || self.hides_directories(it, cluster)
        };
        if let Some(outside) = origin.take_if(is_outside)
            && cluster.template.spool.is_none()
            && self.admit_outside(outside, cluster)? == OutsideSubmission::Spooled
        {
            // The names that callers can upload to contain a hyphen.
            let name = format!("{AUTOMATIC_SPOOL}{}", uuid::Uuid::new_v4().simple());
            cluster.template.spool = Some(name);
        }
        if let Some(host) =
            host.filter(|_| outside_machine::is_spooled_automatically(&cluster.template))
        {
            crate::internal::job_options::of_mut(&mut cluster.template).submit_host =
                Some(host.into());
        }
        if cluster.template.spool.is_some() {
            return Ok(FileLocation::default());
        }
        let paths = ClusterPaths::of_cluster(cluster);
        Ok(self.locate_paths(group, origin, paths, cluster.template.user.as_ref()))
    }

    /// Whether a submitter is on the machine of a replica, and not only on one with its name.
    fn has_replica(&self, group: Option<&ReplicaGroup>, origin: &SubmitMachine) -> bool {
        let mut running = self.links.machines();
        running.push(self.local.machine.clone());
        running.retain(|it| it.host == origin.host);
        let is_same_kernel = |it: &SubmitMachine| {
            it.boot == origin.boot || it.boot.is_empty() || origin.boot.is_empty()
        };
        match running.last() {
            Some(machine) => is_same_kernel(machine),
            None => replica_on(group, &origin.host).is_some(),
        }
    }

    /// Whether a submitter on the leader's own machine has directories that the leader does not see,
    /// as from a container. A job that cannot be spooled may still run where an agent sees them.
    fn hides_directories(&self, origin: &SubmitMachine, cluster: &ClusterSubmission) -> bool {
        let user = cluster.template.user.clone();
        origin.host == self.local.machine.host
            && !LocalFiles::has_paths(&SubmitMachine {
                user,
                ..origin.clone()
            })
            && matches!(
                outside_machine::admit(cluster, self.has_domain),
                Ok(OutsideSubmission::Spooled) | Err(OutsideRejection::NeedsUpload(_))
            )
    }

    fn admit_outside(
        &self,
        origin: &SubmitMachine,
        cluster: &ClusterSubmission,
    ) -> Result<OutsideSubmission, Status> {
        let paths = ClusterPaths::of_cluster(cluster);
        let machine = on_origin(origin, paths, cluster.template.user.as_ref());
        if self.local.shares_directories(&machine)
            || (self.has_domain && LocalFiles::may_share_directories(&machine))
        {
            return Ok(OutsideSubmission::Unchanged);
        }
        outside_machine::admit(cluster, self.has_domain).map_err(|rejection| {
            let mut status = Status::invalid_argument(format!(
                "the queue does not see the files of machine {}, so {rejection}, or submit on {}",
                origin.host, self.local.machine.host
            ));
            if let OutsideRejection::NeedsUpload(_) = rejection {
                (status.metadata_mut()).insert(UPLOAD_HEADER, MetadataValue::from_static("1"));
            }
            status
        })
    }

    /// Checks the paths that a remote cluster will write, unless its machine is disconnected.
    pub(super) async fn check_remote_paths(
        &self,
        machine: &SubmitMachine,
        cluster: &ClusterSubmission,
    ) -> Result<(), Status> {
        let host = self.links.to(machine).ok();
        let Some(host) = host.filter(|_| outside_machine::has_files(cluster)) else {
            return Ok(());
        };
        let mut cluster = cluster.clone();
        cluster
            .tables
            .iter_mut()
            .for_each(|table| table.rows = None);
        let mut session = host.open_as(cluster.template.user.take());
        match session
            .call(
                FileOperation::CheckSubmission,
                cluster.encode_to_vec().into(),
            )
            .await
        {
            Ok(_) | Err(FileError::Disconnected { .. }) => Ok(()),
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        }
    }

    /// Locates paths on `origin` if that has a replica, and otherwise here. It may block.
    pub(super) fn locate_paths(
        &self,
        group: Option<&ReplicaGroup>,
        origin: Option<&SubmitMachine>,
        paths: ClusterPaths,
        user: Option<&JobUser>,
    ) -> FileLocation {
        let origin = origin.filter(|origin| origin.host != self.local.machine.host);
        let replica = origin.and_then(|origin| replica_on(group, &origin.host));
        let machine = match origin.zip(replica) {
            Some((origin, replica)) => SubmitMachine {
                replica: replica.clone(),
                ..on_origin(origin, paths, user)
            },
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

    /// The process that sees the files of a job.
    pub(super) async fn file_host_of(&self, key: JobKey) -> Result<FileHost, Status> {
        let unfinished = move |core: &QueueCore| Some(core.cluster(key.cluster)?.machine.clone());
        let machine = match self.inspect(unfinished).await? {
            Some(machine) => machine,
            None => (self.read_history(move |reader| reader.show(key)).await?)
                .and_then(|job| job.cluster.machine.clone()),
        };
        let local = Arc::clone(&self.local);
        let unseen = move || machine.filter(|machine| !local.check(machine));
        match blocking(move || Ok(unseen())).await? {
            Some(machine) => (self.links.to(&machine)).map_err(|error| {
                Status::failed_precondition(format!("cannot reach the files of job {key}: {error}"))
            }),
            None => Ok(FileHost::Leader),
        }
    }

    async fn find_shared_files(&self) -> Result<(), Status> {
        let list = |core: &QueueCore| {
            Vec::from_iter(core.remote_clusters().map(|(id, it)| (id, Arc::clone(it))))
        };
        let (mut remote, logs) = (self.inspect(list).await?, self.local.backlog.machines());
        if remote.is_empty() && logs.is_empty() {
            return Ok(());
        }
        let local = Arc::clone(&self.local);
        let found = blocking(move || {
            for machine in logs {
                local.check(&machine);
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
