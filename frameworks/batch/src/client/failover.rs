//! Calls that continue at the next leader: reconnection, and submission without duplicates.
//!
//! A submission uses reserved cluster ids, and a reservation is valid only with the leader that
//! made it. After an interruption the ids therefore show whether the jobs arrived.

use std::collections::BTreeSet;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::time::Duration;

use allotment_proto::internal::allot::{
    ClusterSubmission, JobId, ReserveClustersRequest, ReserveClustersResponse, ShowJobRequest,
    SubmitJobsRequest, SubmittedCluster,
};
use prost::Message as _;
use tokio::time::Instant;
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::{Code, Request};

use super::{BatchClientError, BatchConnection, CommandOutput, Connect};
use crate::internal::client::QueueCalls as _;
use crate::internal::core::outside_machine::has_files;
use crate::internal::core::submit_machine::{ClusterPaths, SubmitMachine};
use crate::internal::job_options;
use crate::internal::protocol::{
    ARRAY_HEADER, DEFERRED_HEADER, NO_RESERVATION, OPTIONAL_HEADER, ORIGIN_HEADER, SPOOLED_HEADER,
    UPLOAD_HEADER, is_expired, is_interrupted,
};
use crate::internal::submit::spec;
use crate::local_files::{boot_id, identify_all};

/// How long a call is repeated: several leader leases.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How often a connection is tried. Each attempt waits for a takeover that is in progress.
const CONNECT_ATTEMPTS: u32 = 3;
/// The size limit of the machine's description, well below HTTP/2's limit for metadata.
const ORIGIN_BYTES_MAX: usize = 4096;
/// How long a submission waits for its events: enough for its machine's replica to restart.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(90);
/// After this long, the user is told about that wait.
const EVENTS_NOTE_AFTER: Duration = Duration::from_secs(5);

/// The attempts to reach a leader after one interruption.
#[derive(Debug, Default)]
pub struct Reconnection {
    since: Option<Instant>,
}

impl Reconnection {
    /// Connects again after a call has failed with `error`.
    ///
    /// # Errors
    /// `error` if the calls have failed for too long, or the reason why no connection is possible.
    pub async fn after(
        &mut self,
        queue: &dyn Connect,
        error: anyhow::Error,
    ) -> anyhow::Result<BatchConnection> {
        let since = *self.since.get_or_insert_with(Instant::now);
        let mut result = Err(error);
        for _ in 0..CONNECT_ATTEMPTS {
            if result.is_ok() || since.elapsed() >= RETRY_TIMEOUT {
                break;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            result = queue.connect_for_retries().await;
        }
        result
    }
}

/// The request for a submission, with the description of this machine and its directories.
pub fn submit_request(clusters: Vec<ClusterSubmission>) -> Request<SubmitJobsRequest> {
    let origin = describe_machine(&clusters);
    let mut request = Request::new(SubmitJobsRequest { clusters });
    let origin = BinaryMetadataValue::from_bytes(&origin.encode_to_vec());
    request.metadata_mut().insert_bin(ORIGIN_HEADER, origin);
    request
}

/// This machine, as far as the files of these clusters are concerned.
pub fn describe_machine(clusters: &[ClusterSubmission]) -> SubmitMachine {
    let paths = clusters.iter().map(ClusterPaths::of_cluster);
    let paths: BTreeSet<String> = paths.flat_map(|paths| paths.directories).collect();
    let host = nix::unistd::gethostname().unwrap_or_default();
    let mut origin = SubmitMachine {
        host: host.to_string_lossy().into_owned(),
        boot: boot_id(),
        directories: identify_all(paths.iter()),
        ..SubmitMachine::default()
    };
    while origin.encoded_len() > ORIGIN_BYTES_MAX && origin.directories.pop().is_some() {}
    origin
}

/// The ids that a submission needs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reservation {
    /// This many, because its jobs may contain them.
    Required(u32),
    /// One, if the queue has replicas. Otherwise the queue numbers the cluster when it accepts it,
    /// which saves a commit, and an interrupted submission is not repeated.
    Optional,
    /// One for each job of a Slurm array.
    Array(u32),
}

impl Reservation {
    fn request(self) -> Request<ReserveClustersRequest> {
        let (count, header) = match self {
            Self::Required(count) => (count, None),
            Self::Optional => (1, Some(OPTIONAL_HEADER)),
            Self::Array(count) => (count, Some(ARRAY_HEADER)),
        };
        let mut request = Request::new(ReserveClustersRequest { count });
        if let Some(header) = header {
            let metadata = request.metadata_mut();
            metadata.insert(header, MetadataValue::from_static("1"));
        }
        request
    }
}

/// Reserves ids, lets `prepare` build the clusters, and submits them exactly once, even if
/// the leader changes meanwhile. It uploads their inputs if the queue asks for them.
pub(super) async fn submit_once(
    queue: &dyn Connect,
    output: &dyn CommandOutput,
    reservation: Reservation,
    prepare: impl AsyncFn(
        &mut BatchConnection,
        ReserveClustersResponse,
    ) -> anyhow::Result<Vec<ClusterSubmission>>,
) -> anyhow::Result<Vec<SubmittedCluster>> {
    let mut batch = queue.connect_for_retries().await?;
    let (mut reconnection, mut sent) = (Reconnection::default(), None::<PreparedSubmission>);
    let (mut must_upload, mut latest_ids, mut unused_ids) = (false, None, None);
    loop {
        let attempt = async {
            if let Some(earlier) = &sent
                && earlier.has_arrived(&mut batch).await?
            {
                return Ok(earlier.submitted());
            }
            let submission = match sent.take() {
                Some(earlier) if !earlier.is_expired => earlier,
                _ => {
                    let mut reserved = match unused_ids.take() {
                        Some(reserved) => reserved,
                        None => {
                            let reserved =
                                batch.queue().reserve_clusters(reservation.request()).await;
                            reserved
                                .map_err(|status| batch.call_error(&status))?
                                .into_inner()
                        }
                    };
                    latest_ids = Some(reserved);
                    // An upload needs the input files of each job.
                    reserved.takes_tables.take_if(|_| must_upload);
                    let mut clusters = prepare(&mut batch, reserved).await?;
                    for cluster in clusters.iter_mut().filter(|_| must_upload) {
                        super::spool::send_if_needed(&mut batch, cluster).await?;
                    }
                    PreparedSubmission::new(clusters)?
                }
            };
            sent.insert(submission).send(&mut batch, output).await
        };
        let error = match attempt.await {
            Ok(submitted) => return Ok(submitted),
            Err(error) => error,
        };
        let failure = batch.take_failure();
        if !must_upload
            && (failure.as_ref()).is_some_and(|it| it.metadata().contains_key(UPLOAD_HEADER))
        {
            (must_upload, unused_ids, sent) = (true, latest_ids, None);
            continue;
        }
        let can_repeat = failure.is_some_and(|it| is_interrupted(&it) || is_expired(&it))
            && (sent.as_ref()).is_none_or(|sent| sent.first_id() != NO_RESERVATION);
        if !can_repeat {
            return Err(error);
        }
        batch = (reconnection.after(queue, error).await).map_err(|error| match &sent {
            Some(sent) => error.context(format!(
                "the jobs may have been submitted as cluster {}; check `allot job list` and `allot \
                 job history` before you submit them again",
                sent.first_id()
            )),
            None => error,
        })?;
    }
}

/// Clusters with reserved ids.
struct PreparedSubmission {
    clusters: Vec<ClusterSubmission>,
    /// The queue no longer accepts these ids.
    is_expired: bool,
}

impl PreparedSubmission {
    fn new(clusters: Vec<ClusterSubmission>) -> Result<Self, BatchClientError> {
        let request = SubmitJobsRequest { clusters };
        let (size, max) = (request.encoded_len(), allotment_proto::MESSAGE_LEN_MAX);
        if size > max {
            return Err(BatchClientError::Usage(format!(
                "the submission is {size} bytes; the limit is {max}, so split the file"
            )));
        }
        Ok(Self {
            clusters: request.clusters,
            is_expired: false,
        })
    }

    fn first_id(&self) -> u32 {
        let first = self.clusters.first().and_then(|first| first.cluster);
        first.unwrap_or(NO_RESERVATION)
    }

    fn submitted(&self) -> Vec<SubmittedCluster> {
        let submitted = |cluster: &ClusterSubmission| SubmittedCluster {
            cluster: cluster.cluster(),
            jobs: cluster.procs.iter().map(|procs| procs.count).sum(),
        };
        self.clusters.iter().map(submitted).collect()
    }

    /// A submission is atomic, so its first job stands for all.
    async fn has_arrived(&self, batch: &mut BatchConnection) -> anyhow::Result<bool> {
        let array =
            (self.clusters.first()).and_then(|first| job_options::array_indices(&first.template));
        let (cluster, proc) = (self.first_id(), array.map_or(0, |array| array.bounds().0));
        let job = JobId { cluster, proc };
        match batch.queue().show_job(ShowJobRequest { job }).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::NotFound => Ok(false),
            Err(status) => Err(batch.call_error(&status)),
        }
    }

    async fn send(
        &mut self,
        batch: &mut BatchConnection,
        output: &dyn CommandOutput,
    ) -> anyhow::Result<Vec<SubmittedCluster>> {
        let log = self.clusters.iter().find_map(AwaitedLog::of);
        let request = submit_request(self.clusters.clone());
        match batch.queue().submit_jobs(request).await {
            Ok(response) => {
                if let Some(log) = log
                    && response.metadata().contains_key(DEFERRED_HEADER)
                {
                    log.wait(output).await;
                }
                if response.metadata().contains_key(SPOOLED_HEADER)
                    && self.clusters.iter().any(|it| {
                        let has_results = it.template.delivery.is_some()
                            || crate::internal::project::is_in(&it.template);
                        has_results || has_files(it)
                    })
                    && let Some(first) = response.get_ref().clusters.first()
                {
                    output.note(&format!(
                        "the queue does not see this machine's files, so output and events wait in \
                         the cluster for --wait or `allot job fetch {}`",
                        first.cluster
                    ));
                }
                let response = response.into_inner();
                response.notes.iter().for_each(|note| output.note(note));
                Ok(response.clusters)
            }
            Err(status) if status.code() == Code::AlreadyExists => Ok(self.submitted()),
            Err(status) => {
                self.is_expired = is_expired(&status);
                Err(batch.call_error(&status))
            }
        }
    }
}

/// An event log that a cluster's first event is expected in. Programs such as `condor_wait` rely on
/// it being there when the submission returns.
struct AwaitedLog {
    path: String,
    /// The file's length before the submission.
    offset: u64,
    cluster: u32,
}

impl AwaitedLog {
    fn of(cluster: &ClusterSubmission) -> Option<Self> {
        let (id, changes) = (cluster.cluster?, cluster.procs.first()?.changes.as_ref());
        let path = spec::of_proc(&cluster.template, changes, 0).log?;
        let metadata = std::fs::metadata(&path).ok();
        let is_file = !path.is_empty() && metadata.as_ref().is_none_or(|it| it.is_file());
        is_file.then(|| Self {
            path,
            offset: metadata.map_or(0, |metadata| metadata.len()),
            cluster: id,
        })
    }

    fn has_event(&self) -> std::io::Result<bool> {
        let (mut file, mut text) = (std::fs::File::open(&self.path)?, Vec::new());
        file.seek(SeekFrom::Start(self.offset))?;
        file.read_to_end(&mut text)?;
        Ok(String::from_utf8_lossy(&text).contains(&format!(" ({:03}.", self.cluster)))
    }

    async fn wait(&self, output: &dyn CommandOutput) {
        let Self { path, cluster, .. } = self;
        let (start, mut has_noted) = (Instant::now(), false);
        while !self.has_event().unwrap_or(false) {
            if start.elapsed() >= EVENTS_TIMEOUT {
                return output.note(&format!(
                    "the events of cluster {cluster} are not in {path} yet; see `allot why \
                     {cluster}`"
                ));
            }
            if start.elapsed() >= EVENTS_NOTE_AFTER && !std::mem::replace(&mut has_noted, true) {
                output.note(&format!(
                    "cluster {cluster} is submitted; waiting for the queue's replica on this \
                     machine to write {path}"
                ));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
