//! The tasks of a scenario, and the events of their containers.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::api::{Reason, Source, Task, TaskState, Update};
use allotment_services::core::ServicesInput;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_test_cluster::ContainerEvent;
use allotment_types::TaskId;

use super::{CallFault, ServicesScenario};

/// The exit code of a shell after SIGTERM.
const TERMINATED: i32 = 143;

pub(crate) struct ScenarioTask {
    pub(crate) task: Task,
    /// The name of its agent.
    pub(crate) agent: String,
    /// The latest state that the master reported, other than `TASK_KILLING`.
    pub(crate) state: TaskState,
    pub(crate) kill_wanted: bool,
}

impl ServicesScenario {
    #[track_caller]
    pub(crate) fn script(&mut self, task: &TaskId, event: ContainerEvent) {
        assert!(
            self.cluster.script_task(task, event),
            "{task} has no container"
        );
        self.deliver();
    }

    /// Does to a task's container what makes its agent report this state.
    #[track_caller]
    pub(crate) fn update(&mut self, task: &TaskId, state: TaskState) {
        if state == TaskState::TaskKilled && !self.tasks[task].kill_wanted {
            self.cluster.kill_task(task);
            self.deliver();
        }
        let event = match state {
            TaskState::TaskRunning => ContainerEvent::Started,
            TaskState::TaskFinished => ContainerEvent::Exited(0),
            TaskState::TaskFailed => ContainerEvent::Exited(1),
            TaskState::TaskKilled => ContainerEvent::Exited(TERMINATED),
            TaskState::TaskGone => ContainerEvent::Lost,
            other => panic!("no container causes {other:?}"),
        };
        self.script(task, event);
    }

    /// Gives the core an update that no real master can be made to send at this point.
    pub(crate) fn inject_end(&mut self, task: &TaskId, state: TaskState, reason: Option<Reason>) {
        let update = Update {
            task: task.clone(),
            agent: Some(self.agents[&self.tasks[task].agent].clone()),
            state,
            message: None,
            reason,
            source: Source::Master,
            exit: None,
            sandbox: None,
            healthy: None,
            timestamp: self.cluster.now().as_secs_f64(),
            uuid: None,
        };
        self.step(ServicesInput::Updates(vec![update]));
    }

    /// Makes offers on which the master rejects the tasks, and returns its reason.
    pub(crate) fn launches_are_rejected(&mut self) -> String {
        self.set_fault(Some(CallFault::OversizeTasks));
        self.offer();
        self.set_fault(None);
        self.rejection.take().expect("a rejected task")
    }

    /// Waits for the agent's next health check of a running task, and decides its result.
    pub(crate) fn report_health(&mut self, task: &TaskId, healthy: bool, message: &str) {
        let result = match healthy {
            true => ContainerEvent::ProbePassed,
            false => ContainerEvent::ProbeFailed(message.to_owned()),
        };
        for _ in 0..120 {
            if self.cluster.script_task(task, result.clone()) {
                return self.deliver();
            }
            self.pass(Duration::from_secs(1));
        }
        panic!("the agent does not check {task}");
    }

    fn select(&self, is_selected: impl Fn(&ScenarioTask) -> bool) -> Vec<TaskId> {
        let tasks = self.tasks.values().filter(|live| is_selected(live));
        tasks.map(|live| live.task.id.clone()).collect()
    }

    pub(crate) fn running(&self) -> Vec<TaskId> {
        self.select(|it| it.state == TaskState::TaskRunning)
    }

    pub(crate) fn staging(&self) -> Vec<TaskId> {
        self.select(|it| matches!(it.state, TaskState::TaskStaging | TaskState::TaskStarting))
    }

    pub(crate) fn kills(&self) -> Vec<TaskId> {
        self.select(|it| it.kill_wanted)
    }

    pub(crate) fn tasks_on(&self, agent: &str) -> Vec<TaskId> {
        self.select(|it| it.agent == agent)
    }

    /// Starts the containers of all launched tasks.
    pub(crate) fn launches_run(&mut self) {
        for task in self.staging() {
            let has_container = self.cluster.script_task(&task, ContainerEvent::Started);
            assert!(has_container, "{task} has no container");
        }
        self.deliver();
    }

    /// Completes all requested kills that can reach their agents.
    pub(crate) fn kills_end(&mut self) {
        for task in self.select(|it| it.kill_wanted && it.state != TaskState::TaskUnreachable) {
            self.update(&task, TaskState::TaskKilled);
        }
    }

    /// Completes all requested probes with this outcome.
    pub(crate) fn probes_end(&mut self, outcome: &HealthProbeOutcome) {
        for probe in std::mem::take(&mut self.probes) {
            self.step(ServicesInput::Probed {
                task: probe.task,
                check: probe.check,
                outcome: outcome.clone(),
            });
        }
    }

    /// The number of tasks on each agent, excluding those being killed.
    pub(crate) fn tasks_per_agent(&self) -> BTreeMap<&str, usize> {
        let mut per_agent: BTreeMap<&str, usize> =
            self.agents.keys().map(|id| (id.as_str(), 0)).collect();
        for live in self.tasks.values().filter(|live| !live.kill_wanted) {
            *per_agent.entry(live.agent.as_str()).or_insert(0) += 1;
        }
        per_agent
    }
}
