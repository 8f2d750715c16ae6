//! The containers of one agent. They run nothing, and only follow a [`Behavior`] or a script.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_agent::internal::core::{
    AgentInput, CheckKind, CheckProbe, CheckProbeResult, ContainerId, ContainerLaunch,
    ContainerOutcome,
};
use allotment_proto::allot;
use allotment_types::Timestamp;

use crate::ContainerEvent;
use crate::tasks::{Behavior, LaunchedTaskLog};

pub(crate) const SIGKILL: i32 = 9;
pub(crate) const SIGTERM: i32 = 15;
/// How long a container takes to exit after a signal that it obeys.
const EXIT_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct VirtualContainer {
    /// Its index in [`LaunchedTaskLog`]. Executors and hooks have none.
    task: Option<usize>,
    behavior: Behavior,
    starts_at: Option<Timestamp>,
    ends: Option<(Timestamp, ContainerOutcome)>,
    /// The probes that wait for a scripted result.
    probes: VecDeque<(CheckKind, CheckProbe)>,
}

impl VirtualContainer {
    fn next_deadline(&self) -> Option<Timestamp> {
        let ends_at = self.ends.as_ref().map(|(at, _)| *at);
        self.starts_at.into_iter().chain(ends_at).min()
    }
}

#[derive(Debug, Default)]
pub(crate) struct VirtualContainers(BTreeMap<ContainerId, VirtualContainer>);

impl VirtualContainers {
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.0
            .values()
            .filter_map(VirtualContainer::next_deadline)
            .min()
    }

    /// Starts and ends the containers that are due, and reports that in `results`.
    pub(crate) fn on_tick(
        &mut self,
        now: Timestamp,
        tasks: &mut LaunchedTaskLog,
        results: &mut VecDeque<AgentInput>,
    ) {
        self.0.retain(|id, container| {
            if let Some((_, outcome)) = container.ends.take_if(|(at, _)| *at <= now) {
                tasks.on_ended(container.task, now);
                results.push_back(ended(id.clone(), outcome));
                return false;
            }
            if container.starts_at.take_if(|at| *at <= now).is_some() {
                if let (None, Some((after, code))) = (&container.ends, container.behavior.exit) {
                    container.ends = Some((now + after, exited(Some(code), None)));
                }
                tasks.on_started(container.task, now);
                results.push_back(started(id.clone()));
            }
            true
        });
    }

    pub(crate) fn end_all(&mut self, now: Timestamp, tasks: &mut LaunchedTaskLog) {
        for container in std::mem::take(&mut self.0).into_values() {
            tasks.on_ended(container.task, now);
        }
    }

    /// The result of a probe, unless the test scripts it.
    pub(crate) fn probe(
        &mut self,
        container: ContainerId,
        kind: CheckKind,
        probe: CheckProbe,
        tasks: &LaunchedTaskLog,
    ) -> Option<AgentInput> {
        let task = match self.0.get_mut(&container) {
            Some(found) if found.behavior.is_scripted => {
                found.probes.push_back((kind, probe));
                return None;
            }
            found => found.and_then(|it| it.task),
        };
        let probed = probed(&probe, tasks.is_healthy(task));
        Some(AgentInput::Probed {
            container,
            kind,
            probed,
        })
    }

    /// The agent's input for an event of a task's container.
    pub(crate) fn script(&mut self, task: usize, event: ContainerEvent) -> Option<AgentInput> {
        let (id, found) = self.0.iter_mut().find(|(_, it)| it.task == Some(task))?;
        let container = id.clone();
        let outcome = match event {
            ContainerEvent::Preparing(message) => {
                return Some(AgentInput::Preparing { container, message });
            }
            ContainerEvent::Started => return Some(started(container)),
            ContainerEvent::ProbePassed | ContainerEvent::ProbeFailed(_) => {
                let (kind, probe) = found.probes.pop_front()?;
                let probed = match event {
                    ContainerEvent::ProbeFailed(cause) => CheckProbeResult::Failed(cause),
                    _ => probed(&probe, true),
                };
                return Some(AgentInput::Probed {
                    container,
                    kind,
                    probed,
                });
            }
            ContainerEvent::LaunchFailed(message) => ContainerOutcome::NotStarted {
                step: allot::LaunchStep::Other,
                message,
            },
            ContainerEvent::Exited(code) => exited(Some(code), None),
            ContainerEvent::Lost => ContainerOutcome::Lost {
                message: "the container has vanished".to_owned(),
            },
        };
        self.0.remove(&container);
        Some(ended(container, outcome))
    }

    /// Makes a task's main process exit. Returns false if it does not run here.
    pub(crate) fn exit(&mut self, task: usize, code: i32, now: Timestamp) -> bool {
        let mut all = self.0.values_mut();
        let found = all.find(|it| it.task == Some(task) && it.starts_at.is_none());
        found.is_some_and(|container| {
            container.ends = Some((now, exited(Some(code), None)));
            true
        })
    }

    pub(crate) fn start(
        &mut self,
        launch: ContainerLaunch,
        hostname: &str,
        now: Timestamp,
        tasks: &mut LaunchedTaskLog,
    ) {
        let sandbox = &launch.sandbox;
        let task = sandbox.task().filter(|_| launch.nested.is_none());
        let task = task.and_then(|task| tasks.find(&sandbox.framework, task, hostname));
        let behavior = match task {
            Some(task) => {
                tasks.note_gpus(task, &launch.environment);
                tasks.behavior_of(task)
            }
            None if launch.nested.is_some() => Behavior::exits(Duration::ZERO, 0),
            None => Behavior::runs_until_killed(),
        };
        let at = now + behavior.start_delay;
        let ends = behavior.launch_error.clone().map(|message| {
            let step = allot::LaunchStep::Other;
            (at, ContainerOutcome::NotStarted { step, message })
        });
        let container = VirtualContainer {
            task,
            starts_at: (ends.is_none() && !behavior.is_scripted).then_some(at),
            behavior,
            probes: VecDeque::new(),
            ends,
        };
        self.0.insert(launch.container, container);
    }

    pub(crate) fn signal(&mut self, id: &ContainerId, signal: i32, now: Timestamp) {
        let Some(container) = self.0.get_mut(id) else {
            return;
        };
        let at = now + EXIT_DELAY;
        let is_ignored = container.behavior.is_scripted
            || (signal == SIGTERM && container.behavior.ignores_sigterm);
        if !is_ignored
            && container
                .ends
                .as_ref()
                .is_none_or(|(ends_at, _)| at < *ends_at)
        {
            container.ends = Some((at, exited(None, Some(signal))));
        }
    }
}

fn probed(probe: &CheckProbe, is_healthy: bool) -> CheckProbeResult {
    match probe {
        CheckProbe::Command(_) => CheckProbeResult::Exited {
            code: i32::from(!is_healthy),
            output: String::new(),
        },
        _ if !is_healthy => CheckProbeResult::Refused,
        CheckProbe::Http { .. } => CheckProbeResult::Http(200),
        CheckProbe::Tcp { .. } | CheckProbe::Request(_) => CheckProbeResult::Connected,
    }
}

fn exited(code: Option<i32>, signal: Option<i32>) -> ContainerOutcome {
    ContainerOutcome::Exited {
        exit: allot::TaskExit {
            code,
            signal,
            ..Default::default()
        },
        out_of_memory: None,
        disk_full: false,
        disk_exceeded: None,
    }
}

fn started(container: ContainerId) -> AgentInput {
    AgentInput::Started {
        container,
        pid: 1,
        address: None,
    }
}

pub(crate) fn ended(container: ContainerId, outcome: ContainerOutcome) -> AgentInput {
    AgentInput::Ended {
        container,
        outcome,
        sandbox: allot::SandboxSummary::default(),
    }
}
