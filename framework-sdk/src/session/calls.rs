//! Converts the framework's [`Call`]s to wire messages.

use allotment_proto::allot::ServiceDeclaration;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::{Reason, Source};
use allotment_proto::scheduler;
use allotment_types::{AgentId, OfferId, Resources, Role, Timestamp};

use super::connection::SessionLink;
use super::{Effect, Session};
use crate::api::{Call, Event, Operation, Task, Update};
use crate::carve;
use crate::wants::OfferRequirements;
use crate::wire;

impl Session {
    pub(super) fn send(&self, call: &Call, out: &mut Vec<Effect>) {
        if let Some(framework) = &self.framework {
            let mut call = wire::call(framework, call);
            if let Some(update) = &mut call.update_framework {
                update.framework_info = self.info.clone();
                update.framework_info.id = Some(framework.into());
                if self.suppressed {
                    update.suppressed_roles.clone_from(&self.info.roles);
                }
            }
            out.push(Effect::Send(Box::new(call)));
        }
    }

    pub(super) fn send_declaration(&self, services: &ServiceDeclaration, out: &mut Vec<Effect>) {
        if let Some(framework) = self.framework.as_ref().filter(|_| self.is_subscribed()) {
            out.push(Effect::Send(Box::new(scheduler::Call {
                framework_id: Some(framework.into()),
                r#type: Some(scheduler::call::Type::Request.into()),
                request: Some(Box::default()),
                declaration: Some(Box::new(services.clone())),
                ..Default::default()
            })));
        }
    }

    /// Stores the framework's new roles and offer requirements, for this subscription and later
    /// ones.
    fn set_requirements(&mut self, roles: &[Role], wants: &OfferRequirements) {
        self.roles = roles.to_vec();
        self.wants = wants.clone();
        self.info.roles = roles.iter().map(|role| role.as_str().to_owned()).collect();
        self.info.offer_filters = wire::requirements::offer_filters(wants);
    }

    /// Serves the tasks' plain amounts from the offers' reserved resources too.
    fn carve(&self, offers: &[OfferId], tasks: &mut [Task]) {
        let mut pool = Resources::EMPTY;
        for resources in offers
            .iter()
            .filter_map(|offer| self.offers.resources(offer))
        {
            pool.add(resources);
        }
        if pool == pool.plain() {
            return;
        }
        for task in tasks {
            // A task that does not fit is sent unchanged, for the master to reject.
            if let Some(carved) = carve(&mut pool, &task.resources) {
                task.resources = carved;
            }
        }
    }

    /// Updates the session's state for a call of the framework, and sends the call if it is
    /// subscribed.
    pub(super) fn on_call(&mut self, now: Timestamp, mut call: Call, out: &mut Vec<Effect>) {
        if matches!(self.link, SessionLink::Ended) {
            return;
        }
        if let Call::Accept { offers, tasks, .. } = &mut call {
            self.carve(offers, tasks);
        }
        let subscribed = self.is_subscribed();
        match &call {
            Call::Accept { offers, .. } | Call::Operate { offers, .. } => {
                let mut has_outstanding_offer = false;
                for offer in offers {
                    has_outstanding_offer |= self.offers.remove(offer);
                    self.plan.lock().forget(offer);
                }
                if !subscribed || !has_outstanding_offer {
                    let problem = if subscribed {
                        "none of its offers is outstanding; they were rescinded, used or \
                         invalidated by a reconnection"
                    } else {
                        "not connected to a master, so all offers are invalid"
                    };
                    self.drop_launch(now, &call, problem, out);
                    return;
                }
                for (agent, task) in launches(&call) {
                    self.unconfirmed.add(&task.id, agent);
                }
            }
            Call::Decline { offers, .. } => {
                for offer in offers {
                    self.offers.remove(offer);
                    self.plan.lock().forget(offer);
                }
            }
            Call::Revive => self.suppressed = false,
            Call::Suppress => self.suppressed = true,
            Call::Acknowledge { task, uuid, .. } => {
                self.data.forget(task, uuid);
                self.acknowledged.insert(task.clone(), uuid.clone());
            }
            Call::Teardown => {
                self.tearing_down = true;
                if self.framework.is_none() {
                    return self.end(out);
                }
            }
            Call::Update { roles, wants } => self.set_requirements(roles, wants),
            Call::Kill { .. }
            | Call::Message { .. }
            | Call::ShutdownExecutor { .. }
            | Call::Reconcile(_)
            | Call::Demand { .. }
            | Call::Pending { .. }
            | Call::AcceptInverse { .. }
            | Call::DeclineInverse { .. } => {
                if !subscribed {
                    out.push(Effect::Deliver(Event::Rejected {
                        call: wire::call_name(&call).to_owned(),
                        message: "not connected to a master; send the call again after the next \
                             Subscribed event"
                            .to_owned(),
                    }));
                }
            }
        }
        if subscribed {
            if let Call::Reconcile(tasks) = &mut call {
                self.unconfirmed.on_reconcile(now, tasks);
            }
            self.send(&call, out);
        }
    }

    /// A launch that cannot be sent ends in TASK_DROPPED, as in Mesos' own scheduler library.
    fn drop_launch(&self, now: Timestamp, call: &Call, problem: &str, out: &mut Vec<Effect>) {
        for (agent, task) in launches(call) {
            out.push(Effect::Deliver(Event::Update(Update {
                task: task.id.clone(),
                agent: Some(agent.clone()),
                state: TaskState::TaskDropped,
                message: Some(format!("task {} was not launched: {problem}", task.id)),
                reason: Some(if self.is_subscribed() {
                    Reason::InvalidOffers
                } else {
                    Reason::MasterDisconnected
                }),
                source: Source::Master,
                exit: None,
                sandbox: None,
                healthy: None,
                timestamp: now.as_secs_f64(),
                uuid: None,
            })));
        }
    }
}

/// The tasks that a call starts, with their agent.
fn launches(call: &Call) -> Vec<(&AgentId, &Task)> {
    match call {
        Call::Accept { agent, tasks, .. } => tasks.iter().map(|task| (agent, task)).collect(),
        Call::Operate {
            agent, operations, ..
        } => {
            let tasks = operations.iter().filter_map(|operation| match operation {
                Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => Some(tasks),
                _ => None,
            });
            tasks.flatten().map(|task| (agent, task)).collect()
        }
        _ => Vec::new(),
    }
}
