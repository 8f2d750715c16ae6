//! Usage accounting on the agent: which tasks and executors are metered, and to which account.
//!
//! - `meter`: allocated and used resources of one task or executor, multiplied by time.
//! - `outbox`: hourly sums that the master has not recorded yet.
//! - `history`: the samples of one task, for plots.
//!
//! None of this is checkpointed. An agent that crashes loses its unreported usage, and its
//! successor starts counting from zero, so nothing is counted twice.

mod history;
mod meter;
mod outbox;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use allotment_proto::internal::allot::agent_message::Message;
use allotment_proto::internal::allot::{UsageAccount, UsageRecorded, UsageReport};
use allotment_proto::mesos;
use allotment_proto::usage::OWNER_LABEL;
use allotment_types::{FrameworkId, TaskId, Timestamp};

use super::executor::{AgentExecutorKey, AgentExecutorKind};
use super::{AgentCore, AgentStep, AgentTaskKey, ContainerId, ContainerOutcome, send};
use history::UsageHistory;
pub use history::UsagePoint;
pub use meter::UsageReading;
use meter::{Meter, MeterOrigin};
use outbox::UsageOutbox;

/// How many ended tasks keep their history: under 3 MiB.
const ENDED_HISTORIES_MAX: usize = 500;

#[derive(Debug)]
pub(super) struct Metering {
    tasks: BTreeMap<AgentTaskKey, Meter>,
    executors: BTreeMap<AgentExecutorKey, Meter>,
    /// Oldest first.
    ended: VecDeque<(AgentTaskKey, UsageHistory)>,
    outbox: UsageOutbox,
}

impl Metering {
    pub(super) fn new(process: u64) -> Self {
        Self {
            tasks: BTreeMap::new(),
            executors: BTreeMap::new(),
            ended: VecDeque::new(),
            outbox: UsageOutbox::new(process),
        }
    }

    /// Charges the rest of a task's time. Later calls for the same task do nothing.
    pub(super) fn close_task(&mut self, now: Timestamp, key: &AgentTaskKey) {
        let Some(mut meter) = self.tasks.remove(key) else {
            return;
        };
        meter.charge(now, &mut self.outbox);
        if !meter.history.points().is_empty() {
            if self.ended.len() == ENDED_HISTORIES_MAX {
                self.ended.pop_front();
            }
            self.ended.push_back((key.clone(), meter.history));
        }
    }

    /// A task's container has ended, and the next one counts from zero.
    pub(super) fn restart_task(&mut self, now: Timestamp, key: &AgentTaskKey) {
        if let Some(meter) = self.tasks.get_mut(key) {
            meter.charge(now, &mut self.outbox);
            meter.on_restart();
        }
    }

    pub(super) fn close_executor(&mut self, now: Timestamp, key: &AgentExecutorKey) {
        if let Some(mut meter) = self.executors.remove(key) {
            meter.charge(now, &mut self.outbox);
        }
    }

    pub(super) fn on_recorded(&mut self, recorded: UsageRecorded) {
        self.outbox.on_recorded(recorded.sequence);
    }

    fn charge_all(&mut self, now: Timestamp) {
        for meter in self.tasks.values_mut().chain(self.executors.values_mut()) {
            meter.charge(now, &mut self.outbox);
        }
    }
}

impl AgentCore {
    /// The running containers and their first processes, for the edge to sample.
    pub fn metered_containers(&self) -> Vec<(ContainerId, i32)> {
        let tasks = self.tasks.values();
        let tasks = tasks.filter_map(|task| Some((task.container().clone(), task.pid()?)));
        let executors = self
            .executors
            .values()
            .filter_map(|executor| match &executor.kind {
                AgentExecutorKind::Custom(custom) => {
                    Some((executor.container.clone(), custom.pid()?))
                }
                AgentExecutorKind::Default => None,
            });
        tasks.chain(executors).filter(|(_, pid)| *pid > 0).collect()
    }

    /// The samples of a running or recently ended task, oldest first.
    pub fn usage_history(&self, framework: &FrameworkId, task: &TaskId) -> &[UsagePoint] {
        let key = (framework.clone(), task.clone());
        let live = self.metering.tasks.get(&key).map(|meter| &meter.history);
        let ended = || Some(&self.metering.ended.iter().rfind(|(id, _)| *id == key)?.1);
        live.or_else(ended).map_or(&[], UsageHistory::points)
    }

    pub(super) fn meter_launched(&mut self, now: Timestamp, key: &AgentTaskKey) {
        if let Some(account) = self.open_meters(now, key, MeterOrigin::Launched) {
            self.metering.outbox.count_task(now, account);
        }
    }

    /// Starts metering the tasks and executors that an earlier agent process launched.
    pub(super) fn meter_recovered(&mut self, now: Timestamp) {
        for key in self.tasks.keys().cloned().collect::<Vec<_>>() {
            self.open_meters(now, &key, MeterOrigin::Recovered);
        }
        for (key, executor) in &self.executors {
            let Some(framework) = self.frameworks.get(&key.0) else {
                continue;
            };
            let info = &executor.info;
            let account = usage_account(
                &framework.info,
                &info.resources,
                None,
                info.command.as_ref(),
            );
            let idle = || Meter::new(now, account, &executor.resources, MeterOrigin::Recovered);
            self.metering
                .executors
                .entry(key.clone())
                .or_insert_with(idle);
        }
    }

    /// Opens the meter of a live task. An executor is charged to the account of its first task.
    fn open_meters(
        &mut self,
        now: Timestamp,
        key: &AgentTaskKey,
        origin: MeterOrigin,
    ) -> Option<UsageAccount> {
        let task = self
            .tasks
            .get(key)
            .filter(|task| !task.is_ended() && !task.is_standalone())?;
        let (framework, info) = (&self.frameworks.get(&key.0)?.info, task.info());
        let command = info.command.as_ref();
        let command = command.or_else(|| info.executor.as_ref()?.command.as_ref());
        let account = usage_account(framework, &info.resources, info.labels.as_ref(), command);
        let meter = |resources| Meter::new(now, account.clone(), resources, origin);
        self.metering
            .tasks
            .insert(key.clone(), meter(task.resources()));
        if let Some(key) = task.executor().map(|id| (key.0.clone(), id.clone()))
            && let Some(executor) = self.executors.get(&key)
        {
            let entry = self.metering.executors.entry(key);
            entry.or_insert_with(|| meter(&executor.resources));
        }
        Some(account)
    }

    fn meter_of(&mut self, container: &ContainerId) -> Option<&mut Meter> {
        match self.executor_containers.get(container) {
            Some(executor) => self.metering.executors.get_mut(executor),
            None => self.metering.tasks.get_mut(self.containers.get(container)?),
        }
    }

    pub(super) fn meter_exit(&mut self, container: &ContainerId, outcome: &ContainerOutcome) {
        if let (Some(meter), ContainerOutcome::Exited { exit, .. }) =
            (self.meter_of(container), outcome)
        {
            meter.on_exit(exit);
        }
    }

    pub(super) fn on_usage_sampled(
        &mut self,
        now: Timestamp,
        readings: Vec<(ContainerId, UsageReading)>,
        step: &mut AgentStep,
    ) {
        for (container, reading) in readings {
            if let Some(meter) = self.meter_of(&container) {
                meter.on_reading(now, reading);
            }
        }
        self.metering.charge_all(now);
        let report = self.metering.outbox.due(now);
        self.send_usage(report, step);
    }

    /// Sends all unrecorded usage before the agent exits.
    pub(super) fn flush_usage(&mut self, now: Timestamp, step: &mut AgentStep) {
        self.metering.charge_all(now);
        let reports = self.metering.outbox.drain(now);
        self.send_usage(reports, step);
    }

    fn send_usage(&self, reports: impl IntoIterator<Item = UsageReport>, step: &mut AgentStep) {
        if let Some(session) = self.session.registered_session() {
            for report in reports {
                send(step, session, Message::Usage(report));
            }
        }
    }
}

fn usage_account(
    framework: &mesos::FrameworkInfo,
    resources: &[mesos::Resource],
    labels: Option<&mesos::Labels>,
    command: Option<&mesos::CommandInfo>,
) -> UsageAccount {
    let role = resources
        .iter()
        .find_map(|resource| resource.allocation_info.as_ref()?.role.as_deref())
        .or_else(|| framework.roles.first().map(String::as_str))
        .unwrap_or_else(|| framework.role());
    let label = labels.and_then(|label_set| {
        label_set
            .labels
            .iter()
            .find(|label| label.key == OWNER_LABEL)
    });
    let users = [
        label.and_then(|label| label.value.as_deref()),
        // A principal named after its framework is a service account that acts for many users.
        framework
            .principal
            .as_deref()
            .filter(|name| *name != framework.name),
        command.and_then(|command| command.host_user.as_deref()),
        command.and_then(|command| command.user.as_deref()),
        Some(framework.user.as_str()),
        framework.principal.as_deref(),
    ];
    let user = users.into_iter().flatten().find(|name| !name.is_empty());
    UsageAccount::new(role, user.unwrap_or("(unknown)"), &framework.name)
}
