//! The framework's decisions on which tasks get traffic. A new leader has forgotten them, so the
//! session repeats them.

use std::collections::BTreeMap;

use allotment_proto::mesos::TaskState;
use allotment_proto::{allot, convert, scheduler};
use allotment_types::TaskId;

use super::{Effect, Session};
use crate::api::Update;

/// The most tasks in one call; an id has up to 255 bytes.
const TASKS_MAX: usize = 10_000;

/// The latest decision for each task that has not ended.
pub(super) type ReadinessDecisions = BTreeMap<TaskId, ReadinessDecision>;

#[derive(Debug)]
pub(super) struct ReadinessDecision {
    is_ready: bool,
    /// The master has reported the task as running. Before that, a new leader may not know it.
    is_known: bool,
}

impl Session {
    pub(super) fn on_readiness(&mut self, tasks: &[(TaskId, bool)], out: &mut Vec<Effect>) {
        for (task, is_ready) in tasks {
            let fresh = ReadinessDecision {
                is_ready: *is_ready,
                is_known: false,
            };
            let decision = self.readiness.entry(task.clone()).or_insert(fresh);
            decision.is_ready = *is_ready;
        }
        self.send_readiness(tasks, out);
    }

    /// Sends all readiness decisions again. Call this after each subscription.
    pub(super) fn repeat_readiness(&mut self, out: &mut Vec<Effect>) {
        let mut tasks = Vec::with_capacity(self.readiness.len());
        for (task, decision) in &mut self.readiness {
            decision.is_known = false;
            tasks.push((task.clone(), decision.is_ready));
        }
        self.send_readiness(&tasks, out);
    }

    /// Forgets a task that has ended, and repeats the decision for one whose agent is back.
    pub(super) fn track_readiness(&mut self, update: &Update, out: &mut Vec<Effect>) {
        if convert::is_terminal(update.state) {
            self.readiness.remove(&update.task);
        }
        let Some(decision) = self.readiness.get_mut(&update.task) else {
            return;
        };
        let is_running = update.state == TaskState::TaskRunning;
        if !std::mem::replace(&mut decision.is_known, is_running) && is_running {
            let task = (update.task.clone(), decision.is_ready);
            self.send_readiness(&[task], out);
        }
    }

    fn send_readiness(&self, tasks: &[(TaskId, bool)], out: &mut Vec<Effect>) {
        let Some(framework) = self.framework.as_ref().filter(|_| self.is_subscribed()) else {
            return;
        };
        for tasks in tasks.chunks(TASKS_MAX) {
            let ids = |wanted: bool| {
                let tasks = tasks.iter().filter(|(_, is_ready)| *is_ready == wanted);
                tasks.map(|(task, _)| task.to_string()).collect()
            };
            let readiness = allot::Readiness {
                ready: ids(true),
                not_ready: ids(false),
            };
            out.push(Effect::Send(Box::new(scheduler::Call {
                framework_id: Some(framework.into()),
                r#type: Some(scheduler::call::Type::Request.into()),
                request: Some(Box::default()),
                readiness: Some(readiness),
                ..Default::default()
            })));
        }
    }
}
