//! `POST /api/v1`: the reads. Everything else goes to `changes` and `events`.

use std::sync::Arc;

use allotment_client::mesos::{Codec, Failure, process, respond};
use allotment_proto::master::call::Type;
use allotment_proto::master::{self, response};
use allotment_proto::mesos::maintenance::{ClusterStatus, Schedule};
use allotment_security::{Object, Right};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::{Method, StatusCode};

use super::super::access::gate::AuthenticatedCall;
use super::super::grpc::reply_mismatch;
use super::{MesosApi, changes, events, failure, messages, metrics};
use crate::internal::core::state::{MasterStatePage, MasterStateParts};
use crate::internal::core::{MasterReply, MasterRequest};

/// Decodes a call of the operator API, and serves it as a read, a subscription or a change.
pub(super) async fn serve(
    api: &MesosApi,
    caller: Arc<AuthenticatedCall>,
    request: Request,
) -> Result<Response, Failure> {
    let (head, body) = request.into_parts();
    if head.method != Method::POST {
        return Err(Failure::method(&head.method, "POST"));
    }
    let call: master::Call = Codec::of_request(&head.headers)?.read(body).await?;
    if call.r#type.is_none() {
        return Err(Failure::bad_request(
            "field `type` is missing or has an unknown value",
        ));
    }
    let codec = Codec::of_response(&head.headers)?;
    // `number` is the protobuf field of `Response` that holds the encoded result.
    let (parts, number, encode): (_, _, fn(&MasterStatePage) -> Vec<u8>) = match call.r#type() {
        Type::GetState => (MasterStateParts::ALL, 9, messages::get_state),
        Type::GetAgents => (MasterStateParts::AGENTS, 10, messages::get_agents),
        Type::GetFrameworks => (MasterStateParts::FRAMEWORKS, 11, messages::get_frameworks),
        Type::GetExecutors => (MasterStateParts::AGENTS, 12, messages::get_executors),
        Type::GetTasks => (MasterStateParts::TASKS, 13, messages::get_tasks),
        Type::GetQuota => {
            let quota = messages::get_quota(&api.roles(&caller).await?);
            let body = messages::encode_with(codec, &response_to(&call), 19, quota);
            return Ok(respond(codec, body));
        }
        Type::Subscribe => return events::subscribe(api, caller, codec).await,
        _ => {
            return match read(api, &caller, &call).await? {
                Some(response) => Ok(codec.respond(&response)),
                None => Ok(changes::apply(api, &caller, call).await?.into_response()),
            };
        }
    };
    let head = response_to(&call);
    let encode = move |state| messages::encode_with(codec, &head, number, encode(&state));
    Ok(respond(codec, api.read(&caller, parts, encode).await?))
}

/// An empty response of the type that has the same name as the call's.
fn response_to(call: &master::Call) -> master::Response {
    master::Response {
        r#type: response::Type::from_str_name(call.r#type().as_str_name()).map(Into::into),
        ..Default::default()
    }
}

/// The response to a read that is small. `None` for any other call.
async fn read(
    api: &MesosApi,
    caller: &Arc<AuthenticatedCall>,
    call: &master::Call,
) -> Result<Option<master::Response>, Failure> {
    let mut out = response_to(call);
    match call.r#type() {
        Type::GetHealth => out.get_health = Some(response::GetHealth { healthy: true }),
        Type::GetVersion => {
            let version_info = process::version_info();
            out.get_version = Some(response::GetVersion { version_info });
        }
        Type::GetFlags => {
            caller.may(Right::View, Object::Cluster)?;
            let flags = api.flags.clone();
            out.get_flags = Some(response::GetFlags { flags });
        }
        Type::GetMetrics => {
            let metrics = process::metric_messages(metrics::read(api, caller).await?);
            out.get_metrics = Some(response::GetMetrics { metrics });
        }
        Type::GetLoggingLevel => {
            let level = process::logging_level();
            out.get_logging_level = Some(response::GetLoggingLevel { level });
        }
        Type::ListFiles => {
            return Err(no_file(
                call.list_files.as_ref().map(|c| &c.path),
                "list_files",
            ));
        }
        Type::ReadFile => {
            return Err(no_file(
                call.read_file.as_ref().map(|c| &c.path),
                "read_file",
            ));
        }
        Type::GetOperations => {
            let parts = MasterStateParts {
                tasks: false,
                ..MasterStateParts::ALL
            };
            let mut operations = api.read(caller, parts, |state| state.operations).await?;
            for operation in &mut operations {
                operation.statuses = vec![operation.latest_status.clone()];
            }
            out.get_operations = Some(response::GetOperations { operations });
        }
        Type::GetRoles => {
            let roles = api
                .roles(caller)
                .await?
                .iter()
                .map(messages::role)
                .collect();
            out.get_roles = Some(response::GetRoles { roles });
        }
        Type::GetWeights => {
            let weight_infos = messages::weights(&api.roles(caller).await?);
            out.get_weights = Some(response::GetWeights { weight_infos });
        }
        Type::GetMaster => {
            let state = api
                .read(caller, MasterStateParts::NONE, |state| state)
                .await?;
            out.get_master = Some(response::GetMaster {
                master_info: Some(state.master),
                start_time: Some(api.started_at.as_secs_f64()),
                elected_time: Some(state.elected_at.as_secs_f64()),
            });
        }
        Type::GetMaintenanceSchedule => {
            let (schedule, _) = maintenance(api).await?;
            out.get_maintenance_schedule = Some(response::GetMaintenanceSchedule { schedule });
        }
        Type::GetMaintenanceStatus => {
            let (_, status) = maintenance(api).await?;
            out.get_maintenance_status = Some(response::GetMaintenanceStatus { status });
        }
        _ => return Ok(None),
    }
    Ok(Some(out))
}

/// A master logs to its standard error, and so has no files, like a Mesos master without `--log_dir`.
pub(super) fn no_file(path: Option<&String>, field: &str) -> Failure {
    let Some(path) = path else {
        return Failure::missing(field);
    };
    let message =
        format!("file \"{path:.200}\" not found: a master serves no files; ask the task's agent");
    Failure::new(StatusCode::NOT_FOUND, message)
}

pub(super) async fn maintenance(api: &MesosApi) -> Result<(Schedule, ClusterStatus), Failure> {
    match api
        .core()
        .request(MasterRequest::GetMaintenance)
        .await
        .map_err(failure)?
    {
        MasterReply::Maintenance(schedule, status) => Ok((schedule, status)),
        _ => Err(reply_mismatch().into()),
    }
}
