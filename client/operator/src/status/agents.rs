//! The agents, in summary.

use std::collections::BTreeSet;

use allotment_proto::allot::AgentView;
use serde::Serialize;

use super::StatusProblem;

/// More agents with the same kind of problem are reported as one.
const LISTED_MAX: usize = 5;

#[derive(Debug, Clone, Serialize)]
pub struct AgentSummary {
    pub total: usize,
    pub responding: usize,
    /// The releases of those that respond.
    pub versions: BTreeSet<String>,
}

fn responds(agent: &AgentView) -> bool {
    agent.state == "registered" && !agent.suspect()
}

impl AgentSummary {
    pub(super) fn of(agents: &[AgentView]) -> Self {
        let responding = agents.iter().filter(|agent| responds(agent));
        let releases = responding
            .clone()
            .filter_map(|agent| agent.version.split_whitespace().next());
        Self {
            total: agents.len(),
            responding: responding.count(),
            versions: releases.map(str::to_owned).collect(),
        }
    }
}

pub(super) fn problems(agents: &[AgentView]) -> Vec<StatusProblem> {
    [of_missing(agents), of_disks(agents)].concat()
}

/// They are only warnings, because such an agent keeps its tasks and the others take the new ones.
fn of_disks(agents: &[AgentView]) -> Vec<StatusProblem> {
    let responding = agents.iter().filter(|agent| responds(agent));
    let mut messages = Vec::from_iter(responding.filter_map(|agent| {
        let reason = agent.host.as_ref()?.disk_full.as_ref()?;
        Some(format!("{} takes no new tasks: {reason}", agent.hostname))
    }));
    if messages.len() > LISTED_MAX {
        messages = vec![format!(
            "{} agents take no new tasks because of their disks; `allot node list` names them",
            messages.len()
        )];
    }
    let warn = |message| StatusProblem::warning("agents", message, crate::node::DISK_ADVICE);
    messages.into_iter().map(warn).collect()
}

fn of_missing(agents: &[AgentView]) -> Vec<StatusProblem> {
    let missing: Vec<_> = agents.iter().filter(|agent| !responds(agent)).collect();
    if missing.len() > LISTED_MAX {
        let message = format!("{} agents do not respond", missing.len());
        let fix = "find them with `allot node list`, and check their machines and the network";
        return vec![StatusProblem::error("agents", message, fix)];
    }
    let problem = |agent: &AgentView| {
        let AgentView { id, hostname, .. } = agent;
        let fix = format!(
            "run `systemctl start allot.target` on {hostname}; if the machine or its disk is lost, \
             run `allot node rm {id}`"
        );
        StatusProblem::error("agents", format!("{hostname} does not respond"), fix)
    };
    missing.into_iter().map(problem).collect()
}
