//! Checks the history of each task, as seen by both its machine and its framework.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::Update;
use allotment_proto::convert::is_terminal;
use allotment_proto::mesos::TaskState;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{FrameworkId, Resources, TaskId};
use bytes::Bytes;

use crate::actors::agent::SimTaskKey;
use crate::error::{BrokenInvariant, broken};

#[derive(Debug, Default)]
struct TaskHistory {
    /// The index in the scenario of the framework that launched the task.
    launched_by: Option<usize>,
    started: bool,
    /// The updates that its machine emitted, in order.
    emitted: Vec<Bytes>,
    /// The emitted updates that were lost in a power failure and need not be delivered.
    withdrawn: BTreeSet<Bytes>,
    /// The index of the latest emitted update that the framework received.
    last_received: Option<usize>,
    /// The latest state that the framework knows.
    state: Option<TaskState>,
    /// The machine that it was sent to.
    machine: Option<usize>,
    /// Whether the machine lost its records of the task. Its final state may then be unknown, and
    /// acknowledged updates may be repeated.
    lost: bool,
    /// Whether the current leader reported the task as unreachable, and so must report its later
    /// states. A leader that only answers that the agent is unreachable never knew the task.
    is_update_owed: bool,
}

/// Every task of a run.
#[derive(Debug, Default)]
pub(crate) struct TaskChecks {
    histories: BTreeMap<TaskId, TaskHistory>,
    /// The tasks running on each machine.
    running: BTreeMap<usize, BTreeMap<SimTaskKey, Resources>>,
    pub(crate) started: u64,
    pub(crate) ended: u64,
}

impl TaskChecks {
    /// A framework sent a launch.
    pub(crate) fn on_launch(
        &mut self,
        framework: usize,
        task: &TaskId,
        machine: Option<usize>,
    ) -> Result<(), BrokenInvariant> {
        let history = self.histories.entry(task.clone()).or_default();
        history.machine = machine;
        // The machine was reimaged since the offer, so the launch is never delivered.
        history.lost |= machine.is_none();
        match history.launched_by.replace(framework) {
            None => Ok(()),
            Some(_) => Err(broken!(
                "task id {task} is launched a second time by a framework"
            )),
        }
    }

    /// A container started on a machine with `total` resources.
    pub(crate) fn on_started(
        &mut self,
        machine: usize,
        total: &Resources,
        key: &SimTaskKey,
        resources: &Resources,
    ) -> Result<(), BrokenInvariant> {
        let history = self.histories.entry(key.1.clone()).or_default();
        if std::mem::replace(&mut history.started, true) {
            return Err(broken!(
                "a task id is started at most once: task {} started again on machine {machine}",
                key.1
            ));
        }
        self.started += 1;
        let running = self.running.entry(machine).or_default();
        running.insert(key.clone(), resources.clone());
        let mut left = total.clone();
        for resources in running.values() {
            if !left.contains(resources) {
                return Err(broken!(
                    "no machine runs more than it has: machine {machine} with {total} runs {} \
                     tasks, the latest {} with {resources}",
                    running.len(),
                    key.1
                ));
            }
            left.subtract(resources);
        }
        Ok(())
    }

    /// Records that a container ended.
    pub(crate) fn on_ended(&mut self, machine: usize, key: &SimTaskKey) {
        if let Some(running) = self.running.get_mut(&machine) {
            running.remove(key);
        }
    }

    /// Records that a machine was reimaged, which ends everything on it.
    pub(crate) fn on_reimaged(&mut self, machine: usize) {
        self.running.remove(&machine);
        self.on_forgotten(machine);
    }

    /// Records that a machine may have lost its latest records, so the final states of its tasks
    /// may never be reported.
    pub(crate) fn on_forgotten(&mut self, machine: usize) {
        for history in self.histories.values_mut() {
            history.lost |= history.machine == Some(machine);
        }
    }

    /// Records a new leader, which knows no tasks of agents that have not re-registered. Frameworks
    /// were already notified of unreachable tasks and are owed no further update.
    pub(crate) fn on_new_master(&mut self) {
        for history in self.histories.values_mut() {
            history.is_update_owed = false;
        }
    }

    /// Every task that runs, in the order of machines.
    pub(crate) fn running(&self) -> Vec<SimTaskKey> {
        let running = self.running.values();
        running.flat_map(|tasks| tasks.keys().cloned()).collect()
    }

    /// A machine emitted the next update of a task.
    pub(crate) fn on_emitted(&mut self, key: &SimTaskKey, uuid: Bytes) {
        let history = self.histories.entry(key.1.clone()).or_default();
        history.emitted.push(uuid);
    }

    /// Records that an emitted update was lost.
    pub(crate) fn on_withdrawn(&mut self, key: &SimTaskKey, uuid: &Bytes) {
        if let Some(history) = self.histories.get_mut(&key.1) {
            history.withdrawn.insert(uuid.clone());
        }
    }

    /// Checks an update that a framework received.
    pub(crate) fn on_update_received(
        &mut self,
        framework: usize,
        update: &Update,
    ) -> Result<(), BrokenInvariant> {
        let task = &update.task;
        if update.uuid.is_none() && !self.histories.contains_key(task) {
            // The framework crashed between persisting and sending the launch, and then reconciled.
            return Ok(());
        }
        let history = self
            .histories
            .get_mut(task)
            .filter(|history| history.launched_by == Some(framework))
            .ok_or_else(|| {
                broken!(
                    "a framework sees only its own offers and tasks: framework {framework} \
                     received an update for task {task}, which it never launched"
                )
            })?;
        if let Some(uuid) = &update.uuid {
            let index = history
                .emitted
                .iter()
                .position(|u| u == uuid)
                .ok_or_else(|| {
                    broken!(
                        "task {task}: the framework received an update that the machine never \
                         sent"
                    )
                })?;
            let mut next = history.last_received.map_or(0, |received| received + 1);
            while next < index
                && history
                    .emitted
                    .get(next)
                    .is_some_and(|skipped| history.withdrawn.contains(skipped))
            {
                next += 1;
            }
            if index + 1 < next && history.lost {
                // The machine lost the acknowledgement of this update.
                return Ok(());
            }
            if index > next || index + 1 < next {
                return Err(broken!(
                    "updates of a task arrive in order: update {index} of task {task} arrived \
                     when update {next} was expected"
                ));
            }
            history.last_received = Some(index);
        }
        if update.is_terminal() && update.reason == Some(Reason::TaskHealthCheckStatusUpdated) {
            // Every task here is healthy well within its grace period, and from then on.
            return Err(broken!(
                "a task gets its whole grace period: task {task} was killed by its health check \
                 ({})",
                update.message.as_deref().unwrap_or_default()
            ));
        }
        let is_reported_gone = matches!(
            update.state,
            TaskState::TaskGone | TaskState::TaskDropped | TaskState::TaskLost
        );
        if is_reported_gone
            && !history.lost
            && let Some(machine) = history.machine
            && let Some(running) = self.running.get(&machine)
            && running.keys().any(|(_, running)| running == task)
        {
            return Err(broken!(
                "a task reported as gone is safe to restart: task {task} is running on machine \
                 {machine}, but its framework received {}",
                update.state.as_str_name()
            ));
        }
        let was_terminal = history.state.is_some_and(is_terminal);
        if history.lost && was_terminal && !update.is_terminal() {
            // The machine lost acknowledged state, and a new master trusts its report.
            return Ok(());
        }
        if update.is_terminal() && !was_terminal {
            self.ended += 1;
        }
        history.state = Some(update.state);
        history.is_update_owed |= update.state == TaskState::TaskUnreachable
            && update.reason == Some(Reason::AgentRemoved);
        Ok(())
    }

    /// The number of started tasks of each framework, by its index in the scenario.
    pub(crate) fn started_per_framework(&self) -> Vec<u64> {
        let mut counts = Vec::new();
        for history in self.histories.values().filter(|history| history.started) {
            let Some(framework) = history.launched_by else {
                continue;
            };
            if counts.len() <= framework {
                counts.resize(framework + 1, 0);
            }
            if let Some(count) = counts.get_mut(framework) {
                *count += 1;
            }
        }
        counts
    }

    /// The total resources of the tasks running on all machines.
    pub(crate) fn in_use(&self) -> Resources {
        let mut sum = Resources::EMPTY;
        for resources in self.running.values().flat_map(BTreeMap::values) {
            sum.add(resources);
        }
        sum
    }

    /// Tasks that run on a machine.
    pub(crate) fn on_machine(&self, machine: usize) -> Vec<SimTaskKey> {
        let running = self.running.get(&machine);
        running
            .map(|r| r.keys().cloned().collect())
            .unwrap_or_default()
    }

    /// After the cluster has settled, checks that no task of a removed framework is running.
    pub(crate) fn check_left_nothing(&self, framework: usize) -> Result<(), BrokenInvariant> {
        for (machine, running) in &self.running {
            let mut tasks = running.keys().map(|(_, task)| task);
            let left = tasks.find(|task| {
                let history = self.histories.get(*task);
                history.is_some_and(|history| history.launched_by == Some(framework))
            });
            if let Some(task) = left {
                return Err(broken!(
                    "a framework's tasks stop after its failover timeout: framework {framework} \
                     was removed, but its task {task} is running on machine {machine}"
                ));
            }
        }
        Ok(())
    }

    /// After the cluster has settled, checks that every launch of a present framework was reported
    /// as terminal, or is running and was reported as running.
    pub(crate) fn check_settled(
        &self,
        is_present: impl Fn(usize) -> bool,
    ) -> Result<(), BrokenInvariant> {
        let alive: BTreeMap<&TaskId, &FrameworkId> = self
            .running
            .values()
            .flat_map(|running| running.keys().map(|(framework, task)| (task, framework)))
            .collect();
        for (task, history) in &self.histories {
            let Some(framework) = history.launched_by else {
                return Err(broken!(
                    "task {task} started although no framework launched it"
                ));
            };
            if !is_present(framework) {
                continue;
            }
            let lives = alive.contains_key(task);
            match history.state {
                Some(TaskState::TaskUnreachable)
                    if (history.lost || !history.is_update_owed) && !lives => {}
                Some(state) if is_terminal(state) && lives => {
                    return Err(broken!(
                        "views converge: task {task} is running, but framework {framework} \
                         received {}",
                        state.as_str_name()
                    ));
                }
                Some(state) if is_terminal(state) => {}
                Some(TaskState::TaskRunning) if lives => {}
                state => {
                    return Err(broken!(
                        "every launch results in a terminal status or an active task: task \
                         {task} of framework {framework} {}, and its last known state is {}",
                        if lives { "runs" } else { "does not run" },
                        state.map_or("none", |s| s.as_str_name())
                    ));
                }
            }
        }
        Ok(())
    }
}
