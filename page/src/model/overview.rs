//! The cluster at a glance: resources, frameworks and roles.

use std::collections::BTreeSet;

use allotment_master::internal::core::rows::ClusterSummary;
use allotment_security::Caller;
use serde_json::{Value, json};

use super::fair::FairShares;
use super::{amount, can_view_role, format};

pub(crate) fn overview(summary: &ClusterSummary, caller: &Caller) -> Value {
    let fair = FairShares::of(summary);
    let names: BTreeSet<_> = summary.total.scalars().map(|(name, _)| name).collect();
    let resources = names.into_iter().map(|name| {
        json!({
            "name": name.as_str(),
            "total": summary.total.scalar(name).as_f64(),
            "allocated": summary.allocated.scalar(name).as_f64(),
            // The released name of `allocated`.
            "used": summary.allocated.scalar(name).as_f64(),
            "offered": summary.offered.scalar(name).as_f64(),
        })
    });
    let frameworks = summary.frameworks.iter().map(|framework| {
        json!({
            "id": framework.id.as_str(),
            "name": framework.name,
            "state": framework.state,
            "url": framework.url,
            "roles": framework.roles.iter().map(|role| role.as_str()).collect::<Vec<_>>(),
            "tasks": framework.n_tasks,
            "cpus": framework.allocated.cpus().as_f64(),
            "mem": framework.allocated.mem().as_f64(),
            "share": framework.share,
            "fair": fair.of_framework(framework),
            "waits": framework.oldest_waiting.map(|(size, _)| format::size(size)),
        })
    });
    let roles = summary
        .roles
        .iter()
        .filter(|role| can_view_role(caller, &role.name));
    let roles = roles.map(|role| {
        json!({
            "name": role.name,
            "weight": role.weight,
            "guarantee": format::format_quota(&role.guarantees),
            "limit": format::format_quota(&role.limits),
            "cpus": amount(&role.allocated.scalars, "cpus"),
            "mem": amount(&role.allocated.scalars, "mem"),
            "share": role.dominant_share,
            "fair": fair.of_role(&role.name),
        })
    });
    json!({
        "now": summary.now.as_secs_f64(),
        "visitor": caller.name(),
        "agents": summary.n_agents,
        "answering": summary.n_responding,
        "tasks": summary.frameworks.iter().map(|f| f.n_tasks).sum::<usize>(),
        "resources": resources.collect::<Vec<_>>(),
        "frameworks": frameworks.collect::<Vec<_>>(),
        "roles": roles.collect::<Vec<_>>(),
    })
}
