//! `/v1/schedules`. A schedule is authorized like a submission when it is created, and its owner
//! may change it like a job.

use allotment_framework_sdk::runtime::{Access, Failure, Leader, Routes};
use allotment_framework_sdk::security::{AuthContext, Caller, Right};
use allotment_proto::internal::allot::SubmitJobsRequest;
use axum::body::Bytes;
use axum::extract::{FromRequestParts, Path};
use axum::routing::get;
use axum::{Extension, Json};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::request::Parts;
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::Status;

use super::QueueRequest;
use super::permissions::QueueCaller;
use super::service::BatchQueueService;
use crate::internal::core::schedules::{
    ScheduleChange, ScheduleRejection, ScheduleRequest, StoredSchedule,
};
use crate::internal::core::submit_machine::SubmitMachine;
use crate::internal::core::{QueueCore, QueueReply};
use crate::schedule_api::{ScheduleDefinition, SchedulePatch, ScheduleView, check_name};

type QueueLeader = Leader<BatchQueueService>;
type ScheduleResponse = Result<Json<ScheduleView>, Failure>;

pub(super) fn declare(routes: Routes<BatchQueueService>) -> Routes<BatchQueueService> {
    let one = get(show).put(put).patch(patch).post(run_now).delete(remove);
    routes
        .route("/v1/schedules", Access::PerObject, get(list))
        .route("/v1/schedules/{*name}", Access::PerObject, one)
}

/// The schedule that a request names, and its caller.
struct ScheduleCall {
    name: String,
    caller: Caller,
    /// The Unix user in the parameter `user`.
    claimed: Option<String>,
}

impl<S: Send + Sync> FromRequestParts<S> for ScheduleCall {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Failure> {
        let path = Path::<String>::from_request_parts(parts, state).await;
        let Path(name) = path.map_err(|error| invalid(&error))?;
        check_name(&name).map_err(|error| invalid(&error))?;
        if let Some(auth) = parts.extensions.get::<AuthContext>() {
            auth.about(format!("schedule {name}"));
        }
        let caller = parts.extensions.get::<Caller>().cloned();
        let mut parameters = parts.uri.query().unwrap_or_default().split('&');
        let claimed = parameters.find_map(|parameter| parameter.strip_prefix("user="));
        Ok(Self {
            name,
            caller: caller
                .ok_or_else(|| Status::internal("the request has no caller; this is a bug"))?,
            claimed: claimed.and_then(allotment_types::text::percent_decode),
        })
    }
}

pub(super) fn invalid(error: &dyn std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}

/// A failed precondition would become 503, which invites a retry.
pub(super) fn without_retry(status: Status) -> Status {
    match status.code() {
        tonic::Code::FailedPrecondition => invalid(&status.message()),
        _ => status,
    }
}

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    let text = allotment_types::text::decode(body).map_err(|error| invalid(&error))?;
    serde_json::from_str(&text).map_err(|error| invalid(&format!("the body is invalid: {error}")))
}

impl ScheduleCall {
    fn caller(&self, leader: &QueueLeader) -> QueueCaller {
        QueueCaller::new(
            self.caller.clone(),
            self.claimed.clone(),
            &leader.state.rules,
        )
    }

    async fn apply(self, leader: &QueueLeader, change: ScheduleChange) -> ScheduleResponse {
        let request = ScheduleRequest {
            owner: self.caller(leader).owner_restriction()?,
            name: self.name,
            change,
        };
        match leader
            .state
            .send_request(QueueRequest::Schedule(request))
            .await?
        {
            QueueReply::Schedule(view) => Ok(Json(*view)),
            _ => Err(Status::internal("unexpected response from the queue").into()),
        }
    }
}

async fn list(
    leader: QueueLeader,
    Extension(caller): Extension<Caller>,
) -> Result<Json<Value>, Failure> {
    QueueCaller::new(caller, None, &leader.state.rules).check_permission(Right::View)?;
    let schedules = leader.state.inspect(QueueCore::schedule_views).await?;
    Ok(Json(json!({ "schedules": schedules })))
}

async fn show(leader: QueueLeader, call: ScheduleCall) -> ScheduleResponse {
    call.caller(&leader).check_permission(Right::View)?;
    let missing = Status::not_found(ScheduleRejection::NotFound(call.name.clone()).to_string());
    let view = leader
        .state
        .inspect(move |core| core.schedule_view(&call.name));
    Ok(Json(view.await?.ok_or(missing)?))
}

async fn put(leader: QueueLeader, call: ScheduleCall, body: Bytes) -> ScheduleResponse {
    let caller = call.caller(&leader);
    caller.check_permission(Right::Run)?;
    let definition: ScheduleDefinition = parse(&body)?;
    let origin = definition.origin.map(|text| {
        let bytes = BASE64_STANDARD.decode(text).ok();
        let machine = bytes.and_then(|bytes| SubmitMachine::decode(&*bytes).ok());
        machine.ok_or_else(|| invalid(&"origin is invalid; omit it"))
    });
    let owner = call.claimed.as_deref().or_else(|| caller.name());
    let owner = owner.unwrap_or(&leader.state.rules.user).to_owned();
    let job = crate::internal::command_job::submission(definition.job, owner);
    let clusters = vec![job.map_err(|error| invalid(&error))?];
    let prepared = (leader.state).prepare_submission(
        caller,
        origin.transpose()?,
        SubmitJobsRequest { clusters },
    );
    let (mut request, mut locations) = prepared.await.map_err(without_retry)?;
    let _pinned = leader.state.pin_snapshots(&request.clusters).await?;
    let location = locations.pop().unwrap_or_default();
    let schedule = Box::new(StoredSchedule {
        expression: definition.expression.trim().to_owned(),
        time_zone: definition.time_zone,
        overlap: definition.overlap,
        missed: definition.missed,
        job: request.clusters.pop().unwrap_or_default(),
        machine: location.machine,
        ..StoredSchedule::default()
    });
    let is_remote = location.is_remote;
    call.apply(
        &leader,
        ScheduleChange::Put {
            schedule,
            is_remote,
        },
    )
    .await
}

async fn patch(leader: QueueLeader, call: ScheduleCall, body: Bytes) -> ScheduleResponse {
    call.caller(&leader).check_permission(Right::Run)?;
    let SchedulePatch { paused } = parse(&body)?;
    call.apply(&leader, ScheduleChange::SetPaused(paused)).await
}

async fn run_now(leader: QueueLeader, call: ScheduleCall) -> ScheduleResponse {
    call.apply(&leader, ScheduleChange::RunNow).await
}

async fn remove(leader: QueueLeader, call: ScheduleCall) -> ScheduleResponse {
    call.apply(&leader, ScheduleChange::Remove).await
}
