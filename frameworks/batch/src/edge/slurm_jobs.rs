//! Serves the [methods](crate::slurm_api) of Slurm's commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::runtime::{Access, Audit, Leader, Process, Routes};
use allotment_framework_sdk::security::Right;
use allotment_proto::internal::allot::{
    ClusterSubmission, JobActionResponse, JobId, JobSelection, JobSpec, SubmitJobsRequest,
};
use axum::response::IntoResponse as _;
use axum::routing::{MethodRouter, any};
use futures_util::future::BoxFuture;
use tonic::server::{Grpc, UnaryService};
use tonic::{Request, Response, Status};

use super::permissions::{self, QueueCaller};
use super::serve::{QueueServer, blocking};
use super::service::BatchQueueService;
use crate::internal::core::job::{JobCluster, JobKey};
use crate::internal::core::rerun::{RerunError, RerunRequest};
use crate::internal::job_options;
use crate::internal::job_options::slurm::STEPS_PREFIX;
use crate::slurm_api::{
    CAN_MAIL_PATH, JOBS_MAX, LIST_STEPS_PATH, REQUEUE_PATH, RequeueRequest, StepPages,
    StepsRequest, StepsResponse,
};

/// A response ends with the job that takes it past this many bytes.
const STEPS_BYTES_MAX: usize = 2 << 20;

type Answer<U> = BoxFuture<'static, Result<U, Status>>;
type Handler<T, U> = fn(Arc<QueueServer>, Request<T>) -> Answer<U>;

struct UnaryMethod<T, U>(Arc<QueueServer>, Handler<T, U>);

impl<T, U: 'static> UnaryService<T> for UnaryMethod<T, U> {
    type Response = U;
    type Future = Answer<Response<U>>;

    fn call(&mut self, request: Request<T>) -> Self::Future {
        let answer = self.1(Arc::clone(&self.0), request);
        Box::pin(async { answer.await.map(Response::new) })
    }
}

fn unary<T, U>(handler: Handler<T, U>) -> MethodRouter<Arc<Process<BatchQueueService>>>
where
    T: prost::Message + Default + 'static,
    U: prost::Message + 'static,
{
    any(
        move |leader: Leader<BatchQueueService>, request: axum::extract::Request| async move {
            let method = UnaryMethod(Arc::clone(&leader.state), handler);
            let mut grpc = Grpc::new(tonic_prost::ProstCodec::default());
            grpc.unary(method, request).await.into_response()
        },
    )
}

pub(super) fn declare(routes: Routes<BatchQueueService>) -> Routes<BatchQueueService> {
    let requeue = unary(|server, request| Box::pin(async move { server.requeue(request).await }));
    let steps = unary(|server, request| Box::pin(async move { server.list_steps(request).await }));
    let can_mail = unary(|server, request: Request<()>| {
        Box::pin(async move {
            let caller = permissions::authenticate(&request, &server.rules).await?;
            caller.check_permission(Right::View)?;
            blocking(|| Ok(super::mail::find_sendmail().is_some())).await
        })
    });
    routes
        .rpc(REQUEUE_PATH, Access::PerObject, Audit::Always, requeue)
        .rpc(LIST_STEPS_PATH, Access::PerObject, Audit::IfDenied, steps)
        .rpc(CAN_MAIL_PATH, Access::PerObject, Audit::IfDenied, can_mail)
}

fn keys(jobs: &[JobId]) -> Result<Vec<JobKey>, Status> {
    if jobs.len() > JOBS_MAX {
        let text = format!(
            "the request names {} jobs; the limit is {JOBS_MAX}",
            jobs.len()
        );
        return Err(Status::invalid_argument(text));
    }
    Ok(jobs.iter().map(JobKey::from).collect())
}

fn step_pages(edits: Option<&JobSpec>) -> StepPages {
    let attributes = edits.iter().flat_map(|it| &it.attributes);
    let own =
        (attributes.flat_map(|list| &list.items)).filter(|it| it.name.starts_with(STEPS_PREFIX));
    StepPages {
        pages: own.map(|it| it.value.clone()).collect(),
    }
}

/// Whether a response is not yet full, after these pages.
fn has_room(n_bytes: &mut usize, added: Option<&StepPages>) -> bool {
    let had_room = *n_bytes < STEPS_BYTES_MAX;
    *n_bytes += added.map_or(0, prost::Message::encoded_len);
    had_room
}

impl QueueServer {
    async fn list_steps(&self, request: Request<StepsRequest>) -> Result<StepsResponse, Status> {
        let caller = permissions::authenticate(&request, &self.rules).await?;
        caller.check_permission(Right::View)?;
        let keys = keys(&request.get_ref().jobs)?;
        let unfinished = self.inspect(move |core| {
            let mut n_bytes = 0;
            let all = keys
                .into_iter()
                .map(|key| (key, core.edits_of(key).map(step_pages)));
            Vec::from_iter(all.take_while(|(_, pages)| has_room(&mut n_bytes, pages.as_ref())))
        });
        let unfinished = unfinished.await?;
        self.read_history(move |reader| {
            let (mut jobs, mut n_bytes) = (Vec::new(), 0);
            for (key, pages) in unfinished {
                let pages = match pages {
                    Some(pages) => pages,
                    None => {
                        let end = reader.ends_of(key.cluster, Some(key.proc))?.pop();
                        step_pages(end.and_then(|(_, end)| end.edits).as_ref())
                    }
                };
                if !has_room(&mut n_bytes, Some(&pages)) {
                    break;
                }
                jobs.push(pages);
            }
            Ok(StepsResponse { jobs })
        })
        .await
    }

    async fn requeue(&self, request: Request<RequeueRequest>) -> Result<JobActionResponse, Status> {
        permissions::set_audit_object(&request, |message| {
            permissions::describe_selection(&JobSelection {
                jobs: message.jobs.clone(),
                ..JobSelection::default()
            })
        });
        let caller = permissions::authenticate(&request, &self.rules).await?;
        caller.check_permission(Right::Run)?;
        let RequeueRequest { jobs, holds } = request.into_inner();
        let mut clusters: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        for key in keys(&jobs)? {
            clusters.entry(key.cluster).or_default().insert(key.proc);
        }
        // An entry of the history changes only through this method.
        let _turn = self.requeues.lock().await;
        let mut changed = 0;
        for (id, procs) in clusters {
            let mut result = self.rerun(&caller, (id, &procs), holds).await?;
            if matches!(result, Err(RerunError::Incomplete(_))) {
                result = self.rerun(&caller, (id, &procs), holds).await?;
            }
            changed += result.map_err(|it| Status::failed_precondition(it.to_string()))?;
        }
        let n_jobs = u32::try_from(jobs.len()).unwrap_or(u32::MAX);
        Ok(JobActionResponse {
            changed,
            unchanged: n_jobs - changed,
            notes: Vec::new(),
        })
    }

    async fn rerun(
        &self,
        caller: &QueueCaller,
        (id, procs): (u32, &BTreeSet<u32>),
        holds: bool,
    ) -> Result<Result<u32, RerunError>, Status> {
        let local = Arc::clone(&self.local);
        let reason = format!("{} ran scontrol", caller.name().unwrap_or("a user"));
        let procs = procs.clone();
        let request = self.read_history(move |reader| {
            let proc = procs.first().copied().unwrap_or(0);
            let Some(job) = reader.show(JobKey { cluster: id, proc })? else {
                return Ok(None);
            };
            let awaited = job_options::dependencies(&job.cluster.template);
            let mut failures = Vec::new();
            for condition in awaited.iter().flat_map(|it| &it.conditions) {
                failures.extend(reader.failures(condition.cluster)?);
            }
            Ok(Some(RerunRequest {
                id,
                is_remote: (job.cluster.machine.as_ref()).is_some_and(|it| !local.sees(it)),
                cluster: Arc::unwrap_or_clone(job.cluster),
                ends: reader.ends_of(id, None)?.into_iter().collect(),
                procs,
                failures,
                holds,
                reason,
            }))
        });
        let request = request.await?.ok_or_else(|| {
            Status::not_found(format!(
                "job {id} is not in the history; see `sacct -j {id}`"
            ))
        })?;
        self.check_rerun(caller, id, &request.cluster).await?;
        Ok(self.handle.update(|core| core.rerun(request)).await?)
    }

    /// Checks that the caller could submit these jobs now.
    async fn check_rerun(
        &self,
        caller: &QueueCaller,
        id: u32,
        cluster: &JobCluster,
    ) -> Result<(), Status> {
        caller.check_may_act_for(&cluster.owner)?;
        if !job_options::slurm_job(&cluster.template).is_some_and(|job| job.requeues) {
            return Err(Status::failed_precondition(format!(
                "job {id} is not a script of sbatch, or has --no-requeue; submit it again"
            )));
        }
        if caller.owner_restriction()?.is_none() {
            return Ok(());
        }
        let mut request = SubmitJobsRequest {
            clusters: vec![ClusterSubmission {
                owner: cluster.owner.to_string(),
                template: cluster.template.clone(),
                ..ClusterSubmission::default()
            }],
        };
        self.assign_groups(caller, &mut request).await?;
        let caller = caller.clone();
        blocking(move || caller.authorize_submission(&mut request)).await
    }
}
