//! The routes that change the cluster. Each calls the operator API on the visitor's behalf.

use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::allot::{
    KillTaskRequest, SetAgentRequest, SetMaintenanceRequest, SetQuotaRequest, SetWeightRequest,
};
use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::json;

use super::Visit;
use super::copies::TaskName;
use super::problem::{Answer, Problem};
use crate::model::words::amounts;

/// Sets an agent's activity or, without one, sets or clears its maintenance window.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AgentOrder {
    agent: String,
    activity: Option<String>,
    start: Option<f64>,
    duration_seconds: Option<f64>,
    /// The deadline of a drain. If absent, the drain kills all tasks at once.
    deadline_seconds: Option<f64>,
}

pub(super) async fn agent(Visit { page, visitor }: Visit, Json(order): Json<AgentOrder>) -> Answer {
    let mut operator = page.master.operator();
    let AgentOrder {
        agent,
        activity,
        start,
        duration_seconds,
        deadline_seconds,
    } = order;
    let view = if let Some(activity) = activity {
        let activity = Activity::from_str_name(&activity)
            .unwrap_or_default()
            .into();
        let asked = SetAgentRequest {
            agent,
            activity,
            grace_seconds: None,
            deadline_seconds,
        };
        operator.set_agent(visitor.asks(asked)).await?
    } else {
        let asked = SetMaintenanceRequest {
            agent,
            start,
            duration_seconds,
        };
        operator.set_maintenance(visitor.asks(asked)).await?
    };
    Ok(Json(json!(view.into_inner())))
}

pub(super) async fn kill(Visit { page, visitor }: Visit, Query(task): Query<TaskName>) -> Answer {
    let asked = KillTaskRequest {
        task_id: task.id,
        framework_id: task.framework,
    };
    page.master
        .operator()
        .kill_task(visitor.asks(asked))
        .await?;
    Ok(Json(json!({})))
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum RoleOrder {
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

pub(super) async fn role(Visit { page, visitor }: Visit, Json(order): Json<RoleOrder>) -> Answer {
    let mut operator = page.master.operator();
    let scalars = |typed: &str| amounts(typed).map_err(Problem::invalid);
    let warnings = match order {
        RoleOrder::Weight { role, weight } => {
            operator
                .set_weight(visitor.asks(SetWeightRequest { role, weight }))
                .await?;
            Vec::new()
        }
        RoleOrder::Quota {
            role,
            guarantee,
            limit,
        } => {
            let (guarantees, limits) = (scalars(&guarantee)?, scalars(&limit)?);
            let asked = SetQuotaRequest {
                role,
                guarantees,
                limits,
                force: None,
            };
            operator
                .set_quota(visitor.asks(asked))
                .await?
                .into_inner()
                .warnings
        }
    };
    Ok(Json(json!({ "warnings": warnings })))
}
