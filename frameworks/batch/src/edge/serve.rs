//! The gRPC service: forwards requests to the event loop and returns its replies.

use std::sync::{Arc, MutexGuard, PoisonError};

use allotment_framework_sdk::runtime::Handle;
use allotment_framework_sdk::security::{AuthContext, Right};
use allotment_proto::allot;
use allotment_proto::allot::JobSelection;
use allotment_proto::allot::batch_server::Batch;
use futures_util::StreamExt as _;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::graphs::Graphs;
use super::http::{Streamed, async_stream};
use super::rights::{self, Asker, Rules};
use super::transfer::Agents;
use super::waiters::{Found, Waiters};
use super::{QueueRequest, kept, places};
use crate::core::job::JobKey;
use crate::core::{Action, Answer, Core, Refusal, view};
use crate::edge::spool::Spool;
use crate::store::{Past, Reader, StoreError};

/// The maximum number of jobs in one response.
const PAGE_MAX: usize = 2000;
/// The number of events by which a slow waiter may lag behind.
const WAIT_LAG_MAX: usize = 1024;
/// The state that request handlers share.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) handle: Handle<Core>,
    pub(crate) reader: Reader,
    pub(crate) agents: Agents,
    pub(crate) spool: Arc<Spool>,
    pub(crate) tokens: Arc<super::chirp::Tokens>,
    pub(crate) waiters: Arc<std::sync::Mutex<Waiters>>,
    pub(crate) default_memory_mib: u64,
    pub(crate) rules: Arc<Rules>,
    /// The directory of checkpoints and spooled files.
    pub(crate) kept: String,
    pub(crate) graphs: Arc<Mutex<Graphs>>,
}

/// Runs blocking work on a separate thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| Status::internal(error.to_string()))?
}

fn broken(error: &StoreError) -> Status {
    Status::internal(error.to_string())
}

fn gone(key: JobKey) -> Status {
    Status::not_found(format!(
        "job {key} not found in the queue or the history; see `allot job list` and `allot job \
         history`"
    ))
}

impl Server {
    pub(super) fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn ask(&self, request: QueueRequest) -> Result<Answer, Status> {
        match self.handle.ask(request).await? {
            Answer::Refused(refusal) => Err(refused(&refusal)),
            answer => Ok(answer),
        }
    }

    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        inspect: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Status> {
        Ok(self.handle.inspect(inspect).await?)
    }

    /// Reads the database without blocking the runtime.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reader) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Status> {
        let reader = self.reader.clone();
        blocking(move || read(&reader).map_err(|error| broken(&error))).await
    }

    pub(super) fn past(&self, past: &Past) -> allot::JobView {
        view::past(past.key, &past.cluster, &past.end, self.default_memory_mib)
    }

    /// Finds a job in the queue or the history. Also returns whether it is unfinished.
    pub(super) async fn find(&self, key: JobKey) -> Result<(allot::JobView, bool), Status> {
        let show = move |core: &Core| {
            let mut view = core.show(key).or_else(|| core.preview(key));
            core.describe(view.as_mut_slice());
            view
        };
        if let Some(view) = self.inspect(show).await? {
            return Ok((view, true));
        }
        let past = self.read(move |reader| reader.show(key)).await?;
        past.map(|past| (self.past(&past), false))
            .ok_or_else(|| gone(key))
    }

    async fn asker<T>(&self, request: &Request<T>) -> Result<Asker, Status> {
        rights::asker(request, &self.rules).await
    }

    /// Restricts a selection to the jobs that the caller may change.
    async fn own(&self, asker: &Asker, selection: JobSelection) -> Result<JobSelection, Status> {
        let Some(owner) = asker.changes()? else {
            return Ok(selection);
        };
        let (own, others) = self.inspect(move |core| core.clusters_of(&owner)).await?;
        rights::own(selection, (&own, &others), asker)
    }

    async fn act(
        &self,
        action: Action,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        rights::about(&request, |asked| rights::selected(&asked.selection));
        let asker = self.asker(&request).await?;
        asker.may(Right::Run)?;
        let mut request = request.into_inner();
        let left = match action {
            Action::Remove => self.take_left(&asker, &mut request.selection).await?,
            _ => Vec::new(),
        };
        let selection = self.own(&asker, request.selection).await?;
        let mut answer = self
            .change(QueueRequest::Act {
                action,
                selection,
                reason: request.reason,
            })
            .await?;
        self.dismiss(&left).await?;
        answer.get_mut().changed += u32::try_from(left.len()).unwrap_or(0);
        Ok(answer)
    }

    async fn change(
        &self,
        request: QueueRequest,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        match self.ask(request).await? {
            Answer::Acted { changed, unchanged } => Ok(Response::new(allot::JobActionResponse {
                changed,
                unchanged,
            })),
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }
}

fn refused(refusal: &Refusal) -> Status {
    let message = refusal.to_string();
    match refusal {
        Refusal::Invalid(_) => Status::invalid_argument(message),
        Refusal::Exists(_) => Status::already_exists(message),
        Refusal::NoJob(_) => Status::not_found(message),
        Refusal::Full { .. } => Status::resource_exhausted(message),
    }
}

fn page(limit: Option<u32>) -> usize {
    limit.map_or(PAGE_MAX, |n| (n as usize).clamp(1, PAGE_MAX))
}

#[tonic::async_trait]
impl Batch for Server {
    async fn reserve_clusters(
        &self,
        request: Request<allot::ReserveClustersRequest>,
    ) -> Result<Response<allot::ReserveClustersResponse>, Status> {
        self.asker(&request).await?.may(Right::Run)?;
        match self
            .ask(QueueRequest::Reserve(request.into_inner().count))
            .await?
        {
            Answer::Reserved(first) => Ok(Response::new(allot::ReserveClustersResponse {
                first,
                takes_tables: Some(true),
            })),
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }

    async fn submit_jobs(
        &self,
        request: Request<allot::SubmitJobsRequest>,
    ) -> Result<Response<allot::SubmitJobsResponse>, Status> {
        let door = request.extensions().get::<AuthContext>().cloned();
        let asker = self.asker(&request).await?;
        asker.may(Right::Run)?;
        let mut request = request.into_inner();
        self.settle_groups(&asker, &mut request).await?;
        let root = self.kept.clone();
        let request = blocking(move || {
            asker.submits(&mut request)?;
            kept::take_rows(&root, &asker, &mut request)?;
            let checked = request.clusters.iter().try_for_each(places::check);
            checked
                .map(|()| request)
                .map_err(|error| Status::failed_precondition(error.to_string()))
        })
        .await?;
        match self.ask(QueueRequest::Submit(request)).await? {
            Answer::Submitted(clusters) => {
                let submitted = JobSelection {
                    clusters: clusters.iter().map(|new| new.cluster).collect(),
                    ..JobSelection::default()
                };
                door.inspect(|door| door.about(rights::selected(&submitted)));
                Ok(Response::new(allot::SubmitJobsResponse { clusters }))
            }
            _ => Err(Status::internal("unexpected response from the queue")),
        }
    }

    async fn list_clusters(
        &self,
        request: Request<allot::ListClustersRequest>,
    ) -> Result<Response<allot::ListClustersResponse>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        let clusters = self.inspect(Core::clusters).await?;
        Ok(Response::new(allot::ListClustersResponse { clusters }))
    }

    async fn list_jobs(
        &self,
        request: Request<allot::ListJobsRequest>,
    ) -> Result<Response<allot::ListJobsResponse>, Status> {
        let asker = self.asker(&request).await?;
        asker.may(Right::View)?;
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
        let whole = request.whole();
        let (mut jobs, more) = self
            .inspect(move |core| {
                let mut listed = core.list(&request, page(request.limit));
                if whole {
                    core.describe(&mut listed.0);
                }
                listed
            })
            .await?;
        asker.shorten(&mut jobs, whole);
        Ok(Response::new(allot::ListJobsResponse { jobs, more }))
    }

    async fn show_job(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<allot::JobView>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        let key = JobKey::from(&request.into_inner().job);
        let (mut view, _) = self.find(key).await?;
        view.spec = None;
        Ok(Response::new(view))
    }

    async fn list_history(
        &self,
        request: Request<allot::ListHistoryRequest>,
    ) -> Result<Response<allot::ListHistoryResponse>, Status> {
        let asker = self.asker(&request).await?;
        asker.may(Right::View)?;
        let request = request.into_inner();
        let (limit, whole) = (page(request.limit), request.whole());
        let (past, more) = self
            .read(move |reader| reader.history(&request, limit))
            .await?;
        let mut jobs: Vec<_> = past.iter().map(|past| self.past(past)).collect();
        asker.shorten(&mut jobs, whole);
        Ok(Response::new(allot::ListHistoryResponse {
            next_since: past.first().map(|first| first.end.sequence + 1),
            next_before: past.last().map(|last| last.end.sequence),
            jobs,
            more,
        }))
    }

    type WaitJobsStream = Streamed<allot::WaitJobsEvent>;

    async fn wait_jobs(
        &self,
        request: Request<allot::WaitJobsRequest>,
    ) -> Result<Response<Self::WaitJobsStream>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        let selection = request.into_inner().selection;
        let (events, received) = mpsc::channel(WAIT_LAG_MAX);
        let server = self.clone();
        let register = move |(found, remaining)| {
            server.waiters().add(remaining, events);
            found
        };
        let find = move |core: &Core| Found::of(core, &selection);
        let mut here: Found = self.handle.inspect_then(find, register).await?;
        for cluster in std::mem::take(&mut here.clusters) {
            let (ended, failed) = self.read(move |reader| reader.ended(cluster)).await?;
            if ended == 0 {
                return Err(Status::not_found(format!(
                    "cluster {cluster} not found in the queue or the history"
                )));
            }
            here.total += ended;
            here.ended += ended;
            here.failed += failed;
        }
        for key in std::mem::take(&mut here.jobs) {
            let past = self.read(move |reader| reader.show(key)).await?;
            let past = past.ok_or_else(|| gone(key))?;
            here.total += 1;
            here.ended += 1;
            here.failed += u32::from(!past.end.success);
        }
        let first = allot::WaitJobsEvent {
            total: Some(here.total),
            ended_before: Some(here.ended),
            failed_before: Some(here.failed),
            ended: Vec::new(),
        };
        let mut remaining = (here.total - here.ended) as usize;
        let mut received = ReceiverStream::new(received);
        let stream = async_stream(move |out| async move {
            if out.send(Ok(first)).await.is_err() {
                return;
            }
            while remaining > 0 {
                match received.next().await {
                    Some(Ok(event)) => {
                        remaining = remaining.saturating_sub(event.ended.len());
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
        self.act(Action::Remove, request).await
    }

    async fn hold_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        let subcode = request.get_ref().hold_subcode;
        self.act(subcode.map_or(Action::Hold, Action::HoldWith), request)
            .await
    }

    async fn release_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        self.act(Action::Release, request).await
    }

    async fn vacate_jobs(
        &self,
        request: Request<allot::JobActionRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        let action = if request.get_ref().fast() {
            Action::VacateFast
        } else {
            Action::Vacate
        };
        self.act(action, request).await
    }

    async fn edit_jobs(
        &self,
        request: Request<allot::EditJobsRequest>,
    ) -> Result<Response<allot::JobActionResponse>, Status> {
        rights::about(&request, |asked| rights::selected(&asked.selection));
        let asker = self.asker(&request).await?;
        let request = request.into_inner();
        let selection = self.own(&asker, request.selection).await?;
        self.change(QueueRequest::Edit(selection, Box::new(request.changes)))
            .await
    }

    async fn list_accounts(
        &self,
        request: Request<allot::ListAccountsRequest>,
    ) -> Result<Response<allot::ListAccountsResponse>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        let accounts = self.inspect(Core::accounts).await?;
        Ok(Response::new(allot::ListAccountsResponse { accounts }))
    }

    async fn set_account(
        &self,
        request: Request<allot::SetAccountRequest>,
    ) -> Result<Response<allot::SetAccountResponse>, Status> {
        rights::about(&request, |asked| format!("account {}", asked.name));
        self.asker(&request).await?.may(Right::Operate)?;
        let request = QueueRequest::SetAccount(request.into_inner());
        self.ask(request).await?;
        Ok(Response::new(allot::SetAccountResponse {}))
    }

    type ReadJobLogStream = Streamed<allot::SandboxChunk>;

    async fn read_job_log(
        &self,
        request: Request<allot::ReadJobLogRequest>,
    ) -> Result<Response<Self::ReadJobLogStream>, Status> {
        rights::about(&request, |asked| {
            format!("job {}", JobKey::from(&asked.job))
        });
        let asker = self.asker(&request).await?;
        let request = request.into_inner();
        let key = JobKey::from(&request.job);
        let (job, unfinished) = self.find(key).await?;
        asker.touches(&job.owner)?;
        let chunks = self.job_log(job, &request, unfinished).await?;
        Ok(Response::new(chunks))
    }

    async fn spool_files(
        &self,
        request: Request<allot::SpoolFilesRequest>,
    ) -> Result<Response<allot::SpoolFilesResponse>, Status> {
        rights::about(&request, |asked| format!("spool {}", asked.spool));
        let asker = self.asker(&request).await?;
        asker.may(Right::Run)?;
        let (request, root) = (request.into_inner(), self.kept.clone());
        blocking(move || kept::receive(&root, &asker.spool(&request.spool)?, &request.pieces))
            .await?;
        Ok(Response::new(allot::SpoolFilesResponse {}))
    }

    type FetchOutputStream = Streamed<allot::FilePiece>;

    async fn fetch_output(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<Self::FetchOutputStream>, Status> {
        rights::about(&request, |asked| {
            format!("job {}", JobKey::from(&asked.job))
        });
        let asker = self.asker(&request).await?;
        asker.may(Right::Run)?;
        let key = JobKey::from(&request.into_inner().job);
        self.output(&asker, key).await.map(Response::new)
    }

    async fn report_dag(
        &self,
        request: Request<allot::ReportDagRequest>,
    ) -> Result<Response<allot::ReportDagResponse>, Status> {
        let asker = self.asker(&request).await?;
        let mut request = request.into_inner();
        if let Some(own) = asker.changes()? {
            request.dag.owner.clone_from(&own);
            let (_, others) = self.inspect(move |core| core.clusters_of(&own)).await?;
            if others.binary_search(&request.dag.cluster).is_ok() {
                asker.may(Right::Operate)?;
            }
        }
        self.graphs
            .lock()
            .await
            .take(request, |owner| asker.touches(owner))?;
        Ok(Response::new(allot::ReportDagResponse {}))
    }

    async fn show_dag(
        &self,
        request: Request<allot::ShowDagRequest>,
    ) -> Result<Response<allot::DagView>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        self.graphs
            .lock()
            .await
            .show(request.into_inner().cluster)
            .map(Response::new)
    }

    async fn chirp(
        &self,
        request: Request<allot::ChirpRequest>,
    ) -> Result<Response<allot::ChirpResponse>, Status> {
        rights::about(&request, |asked| format!("task {:.100}", asked.task_id));
        let data = Some(self.serve_chirp(request.into_inner()).await?.into());
        Ok(Response::new(allot::ChirpResponse { data }))
    }

    async fn why_job(
        &self,
        request: Request<allot::ShowJobRequest>,
    ) -> Result<Response<allot::WhyJobResponse>, Status> {
        self.asker(&request).await?.may(Right::View)?;
        let key = JobKey::from(&request.into_inner().job);
        self.why(key).await.map(Response::new)
    }
}
