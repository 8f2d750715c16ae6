//! Simulated cluster operators, who repeat each request until a master has applied it.

use std::time::Duration;

use allotment_master::internal::core as master;
use allotment_proto::allot;
use allotment_proto::allot::set_agent_request::Activity;
use allotment_types::AgentId;

use super::{InvariantResult, SimWorld, WorldEvent};

/// How often an operator checks whether a request was applied.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls after which a request is repeated.
const POLLS_BEFORE_RETRY: u32 = 8;

/// An operator's idempotent request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SimOperatorRequest {
    /// Sets or removes the core limit of this framework's role.
    Limit(usize, Option<u64>),
    /// Sets the weight of this framework's role.
    Weight(usize, u8),
    /// Drains this agent.
    Drain(AgentId),
    /// Reactivates this agent.
    Activate(AgentId),
}

/// A request that is eventually reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OperatorUndo {
    /// The limit of this framework's role.
    Limit(usize),
    /// The oldest drain still in effect.
    Drains,
}

impl SimWorld {
    /// Queues an operator's request.
    pub(super) fn queue_operator_request(&mut self, order: SimOperatorRequest) {
        if self.operator_requests.is_empty() {
            self.queue
                .at(self.now() + POLL_INTERVAL, WorldEvent::Administer);
        }
        if let SimOperatorRequest::Drain(agent) = &order {
            self.drained.push_back(agent.clone());
        }
        self.operator_requests.push_back(order);
    }

    pub(super) fn undo(&mut self, undo: OperatorUndo) {
        match undo {
            OperatorUndo::Limit(framework) => {
                self.queue_operator_request(SimOperatorRequest::Limit(framework, None))
            }
            OperatorUndo::Drains => {
                if let Some(agent) = self.drained.pop_front() {
                    self.queue_operator_request(SimOperatorRequest::Activate(agent));
                }
            }
        }
    }

    /// Sends the first queued request, and repeats it if there is no response.
    pub(super) fn administer(&mut self) -> InvariantResult {
        let Some(order) = self.operator_requests.front().cloned() else {
            return Ok(());
        };
        self.queue
            .at(self.now() + POLL_INTERVAL, WorldEvent::Administer);
        // A master stops on a record that it does not know. Limits, weights and drains are newer
        // than the older version, and operators are instructed not to use new features until the
        // upgrade is done.
        if !self.masters_are_upgraded() {
            return Ok(());
        }
        if let Some((_, n_polls)) = &mut self.request_in_flight {
            *n_polls += 1;
            if *n_polls < POLLS_BEFORE_RETRY {
                return Ok(());
            }
        }
        let Some(request) = self.request_for(&order) else {
            self.operator_requests.pop_front();
            return Ok(());
        };
        let Some(leader) = self.acting_leader() else {
            return Ok(());
        };
        if let SimOperatorRequest::Limit(framework, cpus) = order {
            // Until the response arrives, either the old or the new limit may apply.
            let name = self.role_name(framework);
            let old = self.limits.get(&name).copied();
            let looser_limit = old.zip(cpus).map(|(old, new)| old.max(new));
            self.set_limit(name, looser_limit);
        }
        let id = self.next_request();
        self.request_in_flight = Some((id, 0));
        self.enqueue_input(leader, master::MasterInput::Request { id, request })
    }

    /// Handles a master's response: the request was applied or rejected.
    pub(super) fn on_operator_reply(&mut self, done: bool) {
        self.request_in_flight = None;
        let order = self.operator_requests.pop_front();
        let now = self.now();
        self.trace.note(now, || {
            let outcome = if done { "applied" } else { "rejected" };
            format!("operator command {outcome}: {order:?}")
        });
        if let Some(SimOperatorRequest::Limit(framework, cpus)) = order
            && done
        {
            let name = self.role_name(framework);
            self.set_limit(name, cpus);
        }
    }

    fn set_limit(&mut self, role: String, cpus: Option<u64>) {
        match cpus {
            Some(cpus) => self.limits.insert(role, cpus),
            None => self.limits.remove(&role),
        };
        for node in &mut self.masters {
            if let Some(process) = &mut node.process {
                process.ledger.limits.clone_from(&self.limits);
            }
        }
    }

    fn role_name(&self, framework: usize) -> String {
        let node = self.frameworks.get(framework);
        let role = node.and_then(|node| node.config.roles.first());
        role.map(ToString::to_string).unwrap_or_default()
    }

    fn request_for(&self, order: &SimOperatorRequest) -> Option<master::MasterRequest> {
        let activity = |agent: &AgentId, activity: Activity| {
            master::MasterRequest::SetAgent(allot::SetAgentRequest {
                agent: agent.to_string(),
                activity: activity.into(),
                grace_seconds: None,
                deadline_seconds: None,
            })
        };
        Some(match order {
            SimOperatorRequest::Limit(framework, cpus) => {
                let limits = cpus.map(|cpus| allot::ScalarView {
                    name: "cpus".to_owned(),
                    value: f64::from(u32::try_from(cpus).unwrap_or(u32::MAX)),
                    ..Default::default()
                });
                master::MasterRequest::SetQuota(allot::SetQuotaRequest {
                    role: self.role_name(*framework),
                    guarantees: Vec::new(),
                    limits: limits.into_iter().collect(),
                    force: Some(true),
                })
            }
            SimOperatorRequest::Weight(framework, weight) => {
                master::MasterRequest::SetWeight(allot::SetWeightRequest {
                    role: self.role_name(*framework),
                    weight: f64::from(*weight),
                })
            }
            SimOperatorRequest::Drain(agent) => activity(agent, Activity::Drained),
            SimOperatorRequest::Activate(agent) => activity(agent, Activity::Active),
        })
    }

    pub(super) fn operator_removes(&mut self, i: usize) -> InvariantResult {
        let Some(id) = self.frameworks.get(i).and_then(|node| node.id.clone()) else {
            return Ok(());
        };
        if self.acting_leader().is_none() {
            return Ok(());
        }
        // The framework is permanently rejected, if it is still running to notice.
        if let Some(node) = self.frameworks.get_mut(i) {
            node.removed = true;
        }
        self.operator(master::MasterRequest::RemoveFramework(
            allot::RemoveFrameworkRequest {
                framework_id: id.to_string(),
            },
        ))
    }

    pub(super) fn operator_kills(&mut self, pick: u32) -> InvariantResult {
        let tasks = self.task_checks.running();
        let n = u32::try_from(tasks.len()).unwrap_or(u32::MAX).max(1);
        let Some((framework, task)) = tasks.into_iter().nth((pick % n) as usize) else {
            return Ok(());
        };
        self.operator(master::MasterRequest::KillTask(allot::KillTaskRequest {
            framework_id: Some(framework.to_string()),
            task_id: task.to_string(),
        }))
    }

    fn operator(&mut self, request: master::MasterRequest) -> InvariantResult {
        let Some(leader) = self.acting_leader() else {
            return Ok(());
        };
        let id = self.next_request();
        self.enqueue_input(leader, master::MasterInput::Request { id, request })
    }
}
