//! The gRPC service: forwards requests to the event loop and returns its replies.

use std::path::Path;
use std::sync::{Arc, MutexGuard, PoisonError};

use allotment_framework_sdk::runtime::Handle;
use allotment_framework_sdk::runtime::replication::ReplicatedDirectory;
use allotment_framework_sdk::security::{AuthContext, Credentials, Right};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::JobSelection;
use futures_util::StreamExt as _;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::dag_status::DagStatusCache;
use super::http::{Streamed, async_stream};
use super::permissions::{self, QueueAccessRules, QueueCaller};
use super::spool_space::SpoolSpace;
use super::submit_files::links::ReplicaLinks;
use super::transfer::SandboxAccess;
use super::waiters::{WaitSelectionCounts, Waiters};
use super::{QueueRequest, submit_machines, time_limits};
use crate::edge::spool::InputFileServer;
use crate::internal::core::job::JobKey;
use crate::internal::core::schedules::ScheduleRejection;
use crate::internal::core::{
    InvalidQueueRequest, JobAction, QueueCore, QueueRejection, QueueReply, view,
};
use crate::internal::protocol::{self, Relocation};
use crate::internal::store::{HistoryJob, HistoryReader, QueueStoreError};
use crate::local_files::LocalFiles;
use crate::old_form::ListingForm;
use crate::wire::batch_server::Batch;

/// The maximum number of jobs in one response.
const PAGE_MAX: usize = 2000;
/// The number of events by which a slow waiter may lag behind.
const WAIT_LAG_MAX: usize = 1024;
/// The state that request handlers share.
#[derive(Clone)]
pub(crate) struct QueueServer {
    pub(crate) handle: Handle<QueueCore>,
    pub(crate) reader: HistoryReader,
    pub(crate) agents: SandboxAccess,
    pub(crate) credentials: Credentials,
    pub(crate) spool: Arc<InputFileServer>,
    pub(crate) projects: Arc<super::projects::ProjectService>,
    pub(crate) tokens: Arc<super::chirp::ChirpTokens>,
    pub(crate) waiters: Arc<std::sync::Mutex<Waiters>>,
    pub(crate) default_memory_mib: u64,
    pub(crate) rules: Arc<QueueAccessRules>,
    /// The directory of checkpoints and spooled files.
    pub(crate) spool_dir: String,
    /// Replicates the spool.
    pub(crate) directory: ReplicatedDirectory,
    pub(crate) space: Arc<SpoolSpace>,
    pub(crate) local: Arc<LocalFiles>,
    pub(crate) links: Arc<ReplicaLinks>,
    /// Whether a shared file system is declared.
    pub(crate) has_domain: bool,
    pub(crate) dag_statuses: Arc<Mutex<DagStatusCache>>,
    /// Held while finished jobs return to the queue.
    pub(crate) requeues: Arc<Mutex<()>>,
    /// The sequence number from which the history may have jobs without output to dismiss.
    pub(crate) undismissed: Arc<Mutex<u64>>,
}

/// Runs blocking work on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(error.to_string()))?
}

pub(super) fn store_error(error: &QueueStoreError) -> Status {
    Status::internal(error.to_string())
}

fn job_not_found(key: JobKey) -> Status {
    Status::not_found(format!(
        "job {key} not found in the queue or the history; see `allot job list` and `allot job \
         history`"
    ))
}

impl QueueServer {
    pub(super) fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request to the event loop and waits for the reply. A rejection becomes an error.
    pub(super) async fn send_request(&self, request: QueueRequest) -> Result<QueueReply, Status> {
        match self.handle.ask(request).await? {
            QueueReply::Refused(refusal) => Err(rejection_status(&refusal)),
            answer => Ok(answer),
        }
    }

    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&QueueCore) -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(self.handle.inspect(inspect).await?)
    }

    /// Makes the replicas' copy of a path in the spool equal to this one.
    pub(super) async fn mirror(&self, path: &Path) -> Result<(), Status> {
        let mirrored = self.directory.mirror(path).await;
        mirrored
            .map_err(|error| Status::unavailable(format!("cannot replicate the spool: {error}")))
    }

    /// Reads the database without blocking the runtime.
    pub(super) async fn read_history<T: Send + 'static>(
        &self,
        read: impl FnOnce(&HistoryReader) -> Result<T, QueueStoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let reader = self.reader.clone();
        blocking(move || read(&reader).map_err(|error| store_error(&error))).await
    }

    pub(super) fn history_view(&self, history_job: &HistoryJob) -> allot::JobView {
        view::history_view(
            history_job.key,
            &history_job.cluster,
            &history_job.end,
            self.default_memory_mib,
        )
    }

    /// Finds a job in the queue or the history. Also returns whether it is unfinished.
    pub(super) async fn find_job(&self, key: JobKey) -> Result<(allot::JobView, bool), Status> {
        let show = move |core: &QueueCore| {
            let mut view = core.show(key).or_else(|| core.preview(key));
            core.describe(view.as_mut_slice());
            view
        };
        if let Some(view) = self.inspect(show).await? {
            return Ok((view, true));
        }
        let history_job = self.read_history(move |reader| reader.show(key)).await?;
        history_job
            .map(|history_job| (self.history_view(&history_job), false))
            .ok_or_else(|| job_not_found(key))
    }

    async fn authenticate<T>(&self, request: &Request<T>) -> Result<QueueCaller, Status> {
        permissions::authenticate(request, &self.rules).await
    }

    /// Restricts a selection to the jobs that the caller may change.
    pub(super) async fn own_selection(
        &self,
        caller: &QueueCaller,
        selection: JobSelection,
    ) -> Result<JobSelection, Status> {
        let Some(owner) = caller.owner_restriction()? else {
            return Ok(selection);
        };
        let (owned, others) = self.inspect(move |core| core.clusters_of(&owner)).await?;
        permissions::restrict_to_own(selection, (&owned, &others), caller)
    }

    /// Authorizes an action and applies it to the selected jobs.
    async fn act(
        &self,
        action: JobAction,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        permissions::set_audit_object(&request, |message| {
            permissions::describe_selection(&message.selection)
        });
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::Run)?;
        let mut request = request.into_inner();
        let is_removal = matches!(action, JobAction::Remove | JobAction::RemoveAs(_));
        let ((left, mut notes), damaged) = match is_removal {
            true => {
                let left = self.take_left_in_queue(&caller, &mut request);
                (left.await?, self.damaged_spools().await?)
            }
            false => Default::default(),
        };
        let selection = self.own_selection(&caller, request.selection).await?;
        request.selection = selection.clone();
        let discards = is_removal && request.discard_output() && selection != Default::default();
        if is_removal && !discards {
            notes.extend(self.removal_notes(&selection).await?);
        }
        let mut answer = self
            .change_jobs(QueueRequest::Act {
                action,
                selection,
                reason: request.reason.clone(),
            })
            .await?;
        self.dismiss(&left).await?;
        if discards {
            self.discard_removed(&caller, request).await?;
        }
        if !damaged.is_empty() {
            self.sweep(damaged).await?;
        }
        answer.get_mut().changed += u32::try_from(left.len()).unwrap_or(0);
        answer.get_mut().notes = notes;
        Ok(answer)
    }

    pub(super) async fn change_jobs(
        &self,
        request: QueueRequest,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        match self.send_request(request).await? {
            QueueReply::Acted { changed, unchanged } => {
                Ok(Response::new(allot::JobActionResponse {
                    changed,
                    unchanged,
                    notes: Vec::new(),
                }))
            }
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }
}

pub(super) fn rejection_status(refusal: &QueueRejection) -> Status {
    let message = refusal.to_string();
    match refusal {
        QueueRejection::Invalid(InvalidQueueRequest::NotReserved { .. }) => {
            protocol::expired(Status::invalid_argument(message))
        }
        QueueRejection::Invalid(_) => Status::invalid_argument(message),
        QueueRejection::Schedule(ScheduleRejection::NotFound(_)) => Status::not_found(message),
        QueueRejection::Schedule(ScheduleRejection::OtherOwner { .. }) => {
            Status::permission_denied(message)
        }
        QueueRejection::Schedule(_) => Status::invalid_argument(message),
        QueueRejection::Exists(_) => Status::already_exists(message),
        QueueRejection::NoJob(_) => Status::not_found(message),
        QueueRejection::Full { .. } => Status::resource_exhausted(message),
    }
}

fn page_size(limit: Option<u32>) -> usize {
    limit.map_or(PAGE_MAX, |n| (n as usize).clamp(1, PAGE_MAX))
}

#[tonic::async_trait]
impl Batch for QueueServer {
    async fn reserve_clusters(
        &self,
        request: Request<allot::ReserveClustersRequest>,
    ) -> Result<Response<allot::ReserveClustersResponse>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::Run)?;
        let has_replicas = (self.directory.group()).is_some_and(|group| group.members.len() > 1);
        if request.metadata().contains_key(protocol::OPTIONAL_HEADER) && !has_replicas {
            return Ok(Response::new(allot::ReserveClustersResponse {
                first: protocol::NO_RESERVATION,
                takes_tables: Some(true),
            }));
        }
        let reservation = match request.metadata().contains_key(protocol::ARRAY_HEADER) {
            true => QueueRequest::ReserveArray(request.get_ref().count),
            false => QueueRequest::Reserve(request.get_ref().count),
        };
        match self.send_request(reservation).await? {
            QueueReply::Reserved(first) => Ok(Response::new(allot::ReserveClustersResponse {
                first,
                takes_tables: Some(true),
            })),
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }

    /// Checks a submission and passes it to the core.
    async fn submit_jobs(
        &self,
        request: Request<allot::SubmitJobsRequest>,
    ) -> Result<Response<allot::SubmitJobsResponse>, Status> {
        let auth = request.extensions().get::<AuthContext>().cloned();
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::Run)?;
        let origin = submit_machines::origin(request.metadata())?;
        self.submit(caller, auth, origin, request.into_inner())
            .await
    }

    async fn list_clusters(
        &self,
        request: Request<allot::ListClustersRequest>,
    ) -> Result<Response<allot::ListClustersResponse>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        let clusters = self.inspect(QueueCore::clusters).await?;
        Ok(Response::new(allot::ListClustersResponse { clusters }))
    }

    async fn list_jobs(
        &self,
        request: Request<allot::ListJobsRequest>,
    ) -> Result<Response<allot::ListJobsResponse>, Status> {
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::View)?;
        let form = ListingForm::of(&request);
        let request = request.into_inner();
        if let Some(bad) = request
            .states
            .iter()
            .find(|state| !matches!(state.as_str(), "idle" | "running" | "held"))
        {
            return Err(Status::invalid_argument(format!(
                "{bad:?} is not a valid state for an unfinished job; use idle, running or held"
            )));
        }
        let with_details = request.whole();
        let (mut jobs, more) = self
            .inspect(move |core| {
                let mut listed = core.list(&request, page_size(request.limit));
                if with_details {
                    core.describe(&mut listed.0);
                }
                listed
            })
            .await?;
        caller.redact(&mut jobs, with_details, form);
        form.apply(&mut jobs);
        Ok(Response::new(allot::ListJobsResponse { jobs, more }))
    }

    async fn show_job(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<allot::JobView>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        let key = JobKey::from(&request.into_inner().job);
        let (mut view, _) = self.find_job(key).await?;
        view.spec = None;
        Ok(Response::new(view))
    }

    async fn list_history(
        &self,
        request: Request<allot::ListHistoryRequest>,
    ) -> Result<Response<allot::ListHistoryResponse>, Status> {
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::View)?;
        let form = ListingForm::of(&request);
        let request = request.into_inner();
        let (limit, with_details) = (page_size(request.limit), request.whole());
        if request.left() && with_details {
            // A download starts with this call, and would ask for the output of each such job.
            self.dismiss_empty().await;
        }
        let (history, more) = self
            .read_history(move |reader| reader.history(&request, limit))
            .await?;
        let mut jobs: Vec<_> = history
            .iter()
            .map(|history| self.history_view(history))
            .collect();
        caller.redact(&mut jobs, with_details, form);
        form.apply(&mut jobs);
        Ok(Response::new(allot::ListHistoryResponse {
            next_since: history.first().map(|first| first.end.sequence + 1),
            next_before: history.last().map(|last| last.end.sequence),
            jobs,
            more,
        }))
    }

    type WaitJobsStream = Streamed<allot::WaitJobsEvent>;

    async fn wait_jobs(
        &self,
        request: Request<allot::WaitJobsRequest>,
    ) -> Result<Response<Self::WaitJobsStream>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        let selection = request.into_inner().selection;
        let machines = self.remote_machines_of(&selection).await?;
        let (events, received) = mpsc::channel(WAIT_LAG_MAX);
        let server = self.clone();
        let register = move |(found, remaining)| {
            server.waiters().add(remaining, events);
            found
        };
        let find = move |core: &QueueCore| WaitSelectionCounts::count(core, &selection);
        let mut counts: WaitSelectionCounts = self.handle.inspect_then(find, register).await?;
        for cluster in std::mem::take(&mut counts.clusters) {
            let (ended, failed) = self
                .read_history(move |reader| reader.ended_or_dropped(cluster))
                .await?;
            if ended == 0 {
                return Err(Status::not_found(format!(
                    "cluster {cluster} not found in the queue or the history"
                )));
            }
            counts.total += ended;
            counts.ended += ended;
            counts.failed += failed;
        }
        for key in std::mem::take(&mut counts.jobs) {
            let history_job = self.read_history(move |reader| reader.show(key)).await?;
            let history_job = history_job.ok_or_else(|| job_not_found(key))?;
            if counts.whole.contains(&key.cluster) {
                continue;
            }
            counts.total += 1;
            counts.ended += 1;
            counts.failed += u32::from(!history_job.end.success);
        }
        let first = allot::WaitJobsEvent {
            total: Some(counts.total),
            ended_before: Some(counts.ended),
            failed_before: Some(counts.failed),
            ended: Vec::new(),
        };
        let mut remaining = (counts.total - counts.ended) as usize;
        let mut received = ReceiverStream::new(received);
        let mut logs_written = Box::pin(self.await_events(machines));
        let stream = async_stream(move |out| async move {
            if out.send(Ok(first)).await.is_err() {
                return;
            }
            while remaining > 0 {
                match received.next().await {
                    Some(Ok(event)) => {
                        remaining = remaining.saturating_sub(event.ended.len());
                        if remaining == 0 {
                            logs_written.as_mut().await;
                        }
                        if out.send(Ok(event)).await.is_err() {
                            return;
                        }
                    }
                    Some(Err(status)) => {
                        let _gone = out.send(Err(status)).await;
                        return;
                    }
                    None => {
                        let status = Status::resource_exhausted(
                            "the queue stopped or this client was too slow; wait again",
                        );
                        let _gone = out.send(Err(status)).await;
                        return;
                    }
                }
            }
        });
        Ok(Response::new(stream))
    }

    async fn remove_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        let uid = request.metadata().get(protocol::UID_HEADER);
        let uid = uid.and_then(|uid| uid.to_str().ok()?.parse().ok());
        self.act(uid.map_or(JobAction::Remove, JobAction::RemoveAs), request)
            .await
    }

    async fn hold_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        let subcode = request.get_ref().hold_subcode;
        self.act(
            subcode.map_or(JobAction::Hold, JobAction::HoldWith),
            request,
        )
        .await
    }

    async fn release_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        self.act(JobAction::Release, request).await
    }

    async fn vacate_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        let action = if request.get_ref().fast() {
            JobAction::VacateFast
        } else {
            JobAction::Vacate
        };
        self.act(action, request).await
    }

    async fn edit_jobs(
        &self,
        request: Request<allot::EditJobsRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        permissions::set_audit_object(&request, |message| {
            permissions::describe_selection(&message.selection)
        });
        let caller = self.authenticate(&request).await?;
        let request = request.into_inner();
        if let Some(relocation) = Relocation::from_changes(&request.changes) {
            return self.relocate(&caller, request.selection, relocation).await;
        }
        let selection = self.own_selection(&caller, request.selection).await?;
        let (selected, changes) = (selection.clone(), request.changes.clone());
        let notes = self
            .inspect(move |core| core.edit_notes(&selected, changes))
            .await?;
        let mut response = match time_limits::requested(&request.changes) {
            Some(text) => {
                self.edit_time_limit(&caller, selection, (request.changes, &text))
                    .await?
            }
            None => {
                self.change_jobs(QueueRequest::Edit(selection, Box::new(request.changes)))
                    .await?
            }
        };
        response.get_mut().notes = notes;
        Ok(response)
    }

    async fn list_accounts(
        &self,
        request: Request<allot::ListAccountsRequest>,
    ) -> Result<Response<allot::ListAccountsResponse>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        let accounts = self.inspect(QueueCore::accounts).await?;
        Ok(Response::new(allot::ListAccountsResponse { accounts }))
    }

    async fn set_account(
        &self,
        request: Request<allot::SetAccountRequest>,
    ) -> Result<Response<allot::SetAccountResponse>, Status> {
        permissions::set_audit_object(&request, |message| format!("account {}", message.name));
        self.authenticate(&request)
            .await?
            .check_permission(Right::Operate)?;
        let request = QueueRequest::SetAccount(request.into_inner());
        self.send_request(request).await?;
        Ok(Response::new(allot::SetAccountResponse {}))
    }

    type ReadJobLogStream = Streamed<allot::SandboxChunk>;

    async fn read_job_log(
        &self,
        request: Request<allot::ReadJobLogRequest>,
    ) -> Result<Response<Self::ReadJobLogStream>, Status> {
        permissions::set_audit_object(&request, |message| {
            format!("job {}", JobKey::from(&message.job))
        });
        let caller = self.authenticate(&request).await?;
        let request = request.into_inner();
        let key = JobKey::from(&request.job);
        let (job, unfinished) = self.find_job(key).await?;
        caller.check_may_act_for(&job.owner)?;
        let chunks = self.job_log(job, &request, unfinished).await?;
        Ok(Response::new(chunks))
    }

    async fn spool_files(
        &self,
        request: Request<allot::SpoolFilesRequest>,
    ) -> Result<Response<allot::SpoolFilesResponse>, Status> {
        permissions::set_audit_object(&request, |message| format!("spool {}", message.spool));
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::Run)?;
        self.store_upload(&caller, request.into_inner()).await?;
        Ok(Response::new(allot::SpoolFilesResponse {}))
    }

    type FetchOutputStream = Streamed<allot::FilePiece>;

    async fn fetch_output(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<Self::FetchOutputStream>, Status> {
        permissions::set_audit_object(&request, |message| {
            format!("job {}", JobKey::from(&message.job))
        });
        let caller = self.authenticate(&request).await?;
        caller.check_permission(Right::Run)?;
        let key = JobKey::from(&request.get_ref().job);
        if request
            .metadata()
            .contains_key(crate::internal::project::UNFINISHED_HEADER)
        {
            return self
                .unfinished_output(&caller, key)
                .await
                .map(Response::new);
        }
        self.output(&caller, key).await.map(Response::new)
    }

    async fn report_dag(
        &self,
        request: Request<allot::ReportDagRequest>,
    ) -> Result<Response<allot::ReportDagResponse>, Status> {
        let caller = self.authenticate(&request).await?;
        let mut request = request.into_inner();
        if let Some(required_owner) = caller.owner_restriction()? {
            request.dag.owner.clone_from(&required_owner);
            let (_, others) = self
                .inspect(move |core| core.clusters_of(&required_owner))
                .await?;
            if others.binary_search(&request.dag.cluster).is_ok() {
                caller.check_permission(Right::Operate)?;
            }
        }
        self.store_dag_report(request, &caller).await?;
        Ok(Response::new(allot::ReportDagResponse {}))
    }

    async fn show_dag(
        &self,
        request: Request<allot::ShowDagRequest>,
    ) -> Result<Response<allot::DagView>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        self.dag_statuses
            .lock()
            .await
            .show(request.into_inner().cluster)
            .map(Response::new)
    }

    async fn chirp(
        &self,
        request: Request<allot::ChirpRequest>,
    ) -> Result<Response<allot::ChirpResponse>, Status> {
        permissions::set_audit_object(&request, |message| format!("task {:.100}", message.task_id));
        let data = Some(self.serve_chirp(request.into_inner()).await?.into());
        Ok(Response::new(allot::ChirpResponse { data }))
    }

    async fn why_job(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<allot::WhyJobResponse>, Status> {
        self.authenticate(&request)
            .await?
            .check_permission(Right::View)?;
        let key = JobKey::from(&request.into_inner().job);
        self.why(key).await.map(Response::new)
    }
}
