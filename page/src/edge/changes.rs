//! The routes that change the cluster. Each calls the operator API on the visitor's behalf.

use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{
    KillTaskRequest, SetAgentRequest, SetMaintenanceRequest, SetQuotaRequest, SetWeightRequest,
};
use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;

use super::WebUiRequest;
use super::caches::WebTaskQuery;
use super::problem::{WebUiError, WebUiResult};
use crate::model::format::amounts;

/// Sets an agent's activity or, without one, sets or clears its maintenance window.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AgentChangeRequest {
    agent: String,
    activity: Option<String>,
    start: Option<f64>,
    duration_seconds: Option<f64>,
    /// The deadline of a drain. If absent, the drain kills all tasks at once.
    deadline_seconds: Option<f64>,
}

pub(super) async fn agent(
    WebUiRequest { page, visitor }: WebUiRequest,
    Json(change): Json<AgentChangeRequest>,
) -> WebUiResult {
    let mut operator = page.master.operator();
    let AgentChangeRequest {
        agent,
        activity,
        start,
        duration_seconds,
        deadline_seconds,
    } = change;
    let view = if let Some(activity) = activity {
        let activity = Activity::from_str_name(&activity)
            .unwrap_or_default()
            .into();
        let request = SetAgentRequest {
            agent,
            activity,
            grace_seconds: None,
            deadline_seconds,
        };
        operator.set_agent(visitor.request(request)).await?
    } else {
        let request = SetMaintenanceRequest {
            agent,
            start,
            duration_seconds,
        };
        operator.set_maintenance(visitor.request(request)).await?
    };
    Ok(Json(json!(view.into_inner())))
}

pub(super) async fn kill(
    WebUiRequest { page, visitor }: WebUiRequest,
    Query(task): Query<WebTaskQuery>,
) -> WebUiResult {
    let request = KillTaskRequest {
        task_id: task.id,
        framework_id: task.framework,
    };
    page.master
        .operator()
        .kill_task(visitor.request(request))
        .await?;
    Ok(Json(json!({})))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RoleChangeRequest {
    Weight {
        role: String,
        weight: f64,
    },
    Quota {
        role: String,
        guarantee: String,
        limit: String,
    },
}

pub(super) async fn role(
    WebUiRequest { page, visitor }: WebUiRequest,
    Json(change): Json<RoleChangeRequest>,
) -> WebUiResult {
    let mut operator = page.master.operator();
    let scalars = |typed: &str| amounts(typed).map_err(WebUiError::invalid);
    let warnings = match change {
        RoleChangeRequest::Weight { role, weight } => {
            operator
                .set_weight(visitor.request(SetWeightRequest { role, weight }))
                .await?;
            Vec::new()
        }
        RoleChangeRequest::Quota {
            role,
            guarantee,
            limit,
        } => {
            let (guarantees, limits) = (scalars(&guarantee)?, scalars(&limit)?);
            let request = SetQuotaRequest {
                role,
                guarantees,
                limits,
                force: None,
            };
            operator
                .set_quota(visitor.request(request))
                .await?
                .into_inner()
                .warnings
        }
    };
    Ok(Json(json!({ "warnings": warnings })))
}
