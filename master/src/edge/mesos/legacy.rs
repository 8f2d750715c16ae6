//! The endpoints that Mesos had before `/api/v1`. Those that change something become calls of that API.

use std::sync::Arc;

use allotment_client::mesos::{Codec, Failure, Parameters, process, read_body, respond};
use allotment_proto::json;
use allotment_proto::master::{self, call};
use allotment_proto::mesos::{self, FrameworkId};
use allotment_security::{Object, Right};
use axum::extract::Request;
use axum::response::{IntoResponse as _, Redirect, Response};
use bytes::Bytes;
use http::{Method, Uri};

use super::super::access::gate::AuthenticatedCall;
use super::super::http::leader_redirect;
use super::legacy_state::{self as render, TaskQuery};
use super::{MesosApi, changes, messages, metrics, operator};
use crate::internal::core::state::{MasterStatePage, MasterStateParts};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum LegacyEndpoint {
    Health,
    Version,
    Redirect,
    Flags,
    Metrics,
    Logging,
    Files,
    State,
    StateSummary,
    Agents,
    Frameworks,
    Tasks,
    Roles,
    Weights,
    Quota,
    /// `/quota/ROLE`.
    QuotaOfRole,
    Schedule,
    MaintenanceStatus,
    MachineDown,
    MachineUp,
    Teardown,
    Reserve,
    Unreserve,
    CreateVolumes,
    DestroyVolumes,
}

impl LegacyEndpoint {
    pub(super) fn from_path(path: &str) -> Option<Self> {
        Some(match path {
            "/health" => Self::Health,
            "/version" => Self::Version,
            "/redirect" => Self::Redirect,
            "/flags" => Self::Flags,
            "/metrics/snapshot" => Self::Metrics,
            "/logging/toggle" => Self::Logging,
            "/files/browse" | "/files/read" | "/files/download" => Self::Files,
            "/state" => Self::State,
            "/state-summary" => Self::StateSummary,
            "/slaves" => Self::Agents,
            "/frameworks" => Self::Frameworks,
            "/tasks" => Self::Tasks,
            "/roles" => Self::Roles,
            "/weights" => Self::Weights,
            "/quota" => Self::Quota,
            "/maintenance/schedule" => Self::Schedule,
            "/maintenance/status" => Self::MaintenanceStatus,
            "/machine/down" => Self::MachineDown,
            "/machine/up" => Self::MachineUp,
            "/teardown" => Self::Teardown,
            "/reserve" => Self::Reserve,
            "/unreserve" => Self::Unreserve,
            "/create-volumes" => Self::CreateVolumes,
            "/destroy-volumes" => Self::DestroyVolumes,
            _ if path.starts_with("/quota/") => Self::QuotaOfRole,
            _ => return None,
        })
    }

    /// The methods besides HEAD. As in Mesos, endpoints that only read also take POST.
    const fn methods(self) -> &'static str {
        match self {
            Self::Weights => "GET, PUT",
            Self::QuotaOfRole => "DELETE",
            Self::MaintenanceStatus => "GET",
            Self::MachineDown
            | Self::MachineUp
            | Self::Teardown
            | Self::Reserve
            | Self::Unreserve
            | Self::CreateVolumes
            | Self::DestroyVolumes => "POST",
            _ => "GET, POST",
        }
    }
}

/// Serves a legacy endpoint, either as a read or by translating the request to a v1 call.
pub(super) async fn serve(
    api: &MesosApi,
    caller: Arc<AuthenticatedCall>,
    endpoint: LegacyEndpoint,
    request: Request,
) -> Result<Response, Failure> {
    let (head, body) = request.into_parts();
    let method = if head.method == Method::HEAD {
        Method::GET
    } else {
        head.method
    };
    if !endpoint
        .methods()
        .split(", ")
        .any(|allowed| allowed == method)
    {
        return Err(Failure::method(&method, endpoint.methods()));
    }
    let query = Parameters::parse(head.uri.query().unwrap_or_default().as_bytes())?;
    let is_read_write = matches!(
        endpoint,
        LegacyEndpoint::Weights | LegacyEndpoint::Quota | LegacyEndpoint::Schedule
    );
    if (method == Method::GET || !is_read_write)
        && let Some(response) = serve_read(api, &caller, endpoint, &query).await?
    {
        return Ok(response);
    }
    let call = to_v1_call(endpoint, head.uri.path(), read_body(body).await?).await?;
    Ok(changes::apply(api, &caller, call).await?.into_response())
}

/// Serves a read. Returns `None` for an endpoint that only changes something.
async fn serve_read(
    api: &MesosApi,
    caller: &Arc<AuthenticatedCall>,
    endpoint: LegacyEndpoint,
    query: &Parameters,
) -> Result<Option<Response>, Failure> {
    let parameter = |name| query.get(name).map(str::to_owned);
    let response = match endpoint {
        LegacyEndpoint::Health => process::respond_object(|object| {
            object.field("healthy", true);
        }),
        LegacyEndpoint::Version => process::respond_object(|object| {
            process::write_version(object.field("name", "allotment-master"));
        }),
        LegacyEndpoint::Redirect => {
            let own_address = || Some(api.core().address.to_string());
            match api.core().leader_elsewhere().unwrap_or_else(own_address) {
                // Without a path, because clients treat everything after `//` as the address.
                Some(leader) => Redirect::temporary(&format!("//{leader}")).into_response(),
                None => leader_redirect(None, &Uri::from_static("/")),
            }
        }
        LegacyEndpoint::Flags => {
            caller.may(Right::View, Object::Cluster)?;
            process::respond_object(|object| process::write_flags(object, &api.flags))
        }
        LegacyEndpoint::Metrics => process::metrics_snapshot(&metrics::read(api, caller).await?),
        LegacyEndpoint::Logging => {
            if let Some(level) = query.get("level") {
                caller.audit();
                caller.set_audit_object(format!("level {level}"));
                caller.may(Right::Operate, Object::Cluster)?;
            }
            process::toggle_logging(query)?
        }
        LegacyEndpoint::Files => return Err(operator::no_file(parameter("path").as_ref(), "path")),
        LegacyEndpoint::State => {
            let may_see_flags = caller.caller.can(Right::View, Object::Cluster);
            let (flags, started_at) = (may_see_flags.then(|| api.flags.clone()), api.started_at);
            let write = move |o: &mut json::Object<'_>, s: &MasterStatePage| {
                render::state(o, s, flags.as_deref(), started_at)
            };
            respond_with_state(api, caller, MasterStateParts::ALL, write).await?
        }
        LegacyEndpoint::StateSummary => {
            respond_with_state(api, caller, MasterStateParts::ALL, render::summary).await?
        }
        LegacyEndpoint::Agents => {
            let id = parameter("slave_id");
            respond_with_state(api, caller, MasterStateParts::AGENTS, move |o, s| {
                render::agents(o, s, id.as_deref())
            })
            .await?
        }
        LegacyEndpoint::Frameworks => {
            let id = parameter("framework_id");
            respond_with_state(api, caller, MasterStateParts::ALL, move |o, s| {
                render::frameworks(o, s, id.as_deref())
            })
            .await?
        }
        LegacyEndpoint::Tasks => {
            let task_query = TaskQuery::parse(query)?;
            respond_with_state(api, caller, MasterStateParts::TASKS, move |o, s| {
                render::tasks(o, s, &task_query)
            })
            .await?
        }
        LegacyEndpoint::Roles => {
            let roles = api.roles(caller).await?;
            respond_with_state(api, caller, MasterStateParts::AGENTS, move |o, s| {
                render::roles(o, s, &roles)
            })
            .await?
        }
        LegacyEndpoint::Weights => {
            let weights = messages::weights(&api.roles(caller).await?);
            let weights: Vec<Vec<u8>> = weights.iter().map(json::encode).collect();
            respond(
                Codec::Json,
                [b"[", weights.join(&b',').as_slice(), b"]"].concat(),
            )
        }
        LegacyEndpoint::Quota => {
            Codec::Json.respond(&messages::quota_status(&api.roles(caller).await?))
        }
        LegacyEndpoint::Schedule => Codec::Json.respond(&operator::maintenance(api).await?.0),
        LegacyEndpoint::MaintenanceStatus => {
            Codec::Json.respond(&operator::maintenance(api).await?.1)
        }
        _ => return Ok(None),
    };
    Ok(Some(response))
}

/// A JSON object made from parts of the state.
async fn respond_with_state(
    api: &MesosApi,
    caller: &Arc<AuthenticatedCall>,
    parts: MasterStateParts,
    write: impl FnOnce(&mut json::Object<'_>, &MasterStatePage) + Send + 'static,
) -> Result<Response, Failure> {
    let encode = |state: MasterStatePage| {
        let mut body = Vec::new();
        json::object(&mut body, |object| write(object, &state));
        body
    };
    Ok(respond(Codec::Json, api.read(caller, parts, encode).await?))
}

/// The v1 call for a request that changes something.
async fn to_v1_call(
    endpoint: LegacyEndpoint,
    path: &str,
    body: Bytes,
) -> Result<master::Call, Failure> {
    let (kind, field) = match endpoint {
        LegacyEndpoint::Weights => (call::Type::UpdateWeights, "weight_infos"),
        LegacyEndpoint::Quota => (call::Type::SetQuota, "quota_request"),
        LegacyEndpoint::Schedule => (call::Type::UpdateMaintenanceSchedule, "schedule"),
        LegacyEndpoint::MachineDown => (call::Type::StartMaintenance, "machines"),
        LegacyEndpoint::MachineUp => (call::Type::StopMaintenance, "machines"),
        LegacyEndpoint::Reserve => (call::Type::ReserveResources, "resources"),
        LegacyEndpoint::Unreserve => (call::Type::UnreserveResources, "resources"),
        LegacyEndpoint::CreateVolumes => (call::Type::CreateVolumes, "volumes"),
        LegacyEndpoint::DestroyVolumes => (call::Type::DestroyVolumes, "volumes"),
        LegacyEndpoint::Teardown => {
            let value = Parameters::parse(&body)?
                .required("frameworkId")?
                .to_owned();
            let framework_id = FrameworkId { value };
            return Ok(master::Call {
                r#type: Some(call::Type::Teardown.into()),
                teardown: Some(call::Teardown { framework_id }),
                ..Default::default()
            });
        }
        _ => {
            let role = path.split_once("/quota/").map_or("", |(_, role)| role);
            let role = percent_encoding::percent_decode_str(role.trim_end_matches('/'));
            let role = role.decode_utf8_lossy().into_owned();
            return Ok(master::Call {
                r#type: Some(call::Type::RemoveQuota.into()),
                remove_quota: Some(call::RemoveQuota { role }),
                ..Default::default()
            });
        }
    };
    let form = matches!(field, "resources" | "volumes").then(|| Parameters::parse(&body));
    let form = form.transpose()?;
    let mut members = Vec::new();
    let mut agent = None;
    match &form {
        Some(form) => {
            let value = form.required("slaveId")?.to_owned();
            agent = Some(mesos::AgentId { value });
            members.push((field, form.required(field)?.as_bytes()));
            members.extend(
                form.get("source")
                    .map(|source| ("source", source.as_bytes())),
            );
        }
        None => members.push((field, &body)),
    }
    let mut text = Vec::new();
    for (name, value) in &mut members {
        *value = value.strip_prefix(b"\xef\xbb\xbf").unwrap_or(value);
        // Each is spliced into the call, and so must be exactly one JSON value.
        serde_json::from_slice::<serde::de::IgnoredAny>(value).map_err(|error| {
            Failure::bad_request(format!("`{name}` is not valid JSON: {error}"))
        })?;
    }
    json::object(&mut text, |object| {
        object.field("type", kind.as_str_name());
        object.object(&kind.as_str_name().to_ascii_lowercase(), |object| {
            object.message("agent_id", agent.as_ref());
            for (name, value) in members {
                object.key(name).extend_from_slice(value);
            }
        });
    });
    Codec::Json.decode_fairly(text.into()).await
}
