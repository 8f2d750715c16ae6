//! One group on an agent's core, with a framework that acknowledges its updates.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_agent::internal::core::{
    AgentEffect, AgentInput, CheckKind, CheckProbeResult, ContainerId, ContainerLaunch,
    ContainerOutcome,
};
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos;
use serde_json::Value;

use super::{group_launch, lifecycle, with_lifecycle};
use crate::support::story::{AgentCoreFixture, framework, secs, task};

pub(super) const ADDRESS: [u8; 4] = [10, 213, 0, 2];

pub(super) struct GroupFixture {
    pub(super) agent: AgentCoreFixture,
    pub(super) acknowledges: bool,
    /// The latest launch of each task.
    pub(super) launches: BTreeMap<String, ContainerLaunch>,
    statuses: BTreeMap<String, mesos::TaskStatus>,
    actions: Vec<String>,
}

pub(super) fn member(id: &str, lifecycle: &Value) -> mesos::TaskInfo {
    with_lifecycle(task(id, "cpus:1; mem:64"), lifecycle)
}

impl GroupFixture {
    pub(super) fn of(tasks: Vec<mesos::TaskInfo>) -> Self {
        let mut agent = AgentCoreFixture::registered();
        agent.receives(MasterMessageKind::Registered(allot::Registered {
            agent_id: mesos::AgentId {
                value: "m-S1".to_owned(),
            },
            master_id: "m".to_owned(),
            ping_timeout_seconds: 1e6,
        }));
        agent.receives(group_launch(framework(), Some("bridge"), tasks));
        Self {
            agent,
            acknowledges: true,
            launches: BTreeMap::new(),
            statuses: BTreeMap::new(),
            actions: Vec::new(),
        }
    }

    /// A single task whose program runs.
    pub(super) fn running(id: &str, lifecycle: &Value) -> Self {
        let mut group = Self::of(vec![member(id, lifecycle)]);
        group.did(&[&format!("start {id}")]);
        group.started(id);
        group
    }

    fn absorb(&mut self) {
        while let Some(effect) = self.agent.effects.pop_front() {
            let action = match effect {
                AgentEffect::Start(launch) => {
                    let id = launch.sandbox.task().unwrap().to_string();
                    self.launches.insert(id.clone(), *launch);
                    format!("start {id}")
                }
                AgentEffect::Terminate(container) => format!("signal {}", self.task_in(&container)),
                AgentEffect::Destroy(container) => format!("destroy {}", self.task_in(&container)),
                AgentEffect::Probe {
                    container, kind, ..
                } => format!("{kind:?} {}", self.task_in(&container)),
                AgentEffect::ReleaseNetwork(_) => "release network".to_owned(),
                AgentEffect::Send { message, .. } => {
                    if let Some(AgentMessageKind::Update(update)) = message.message {
                        self.keep(update.status);
                    }
                    continue;
                }
                _ => continue,
            };
            self.actions.push(action);
        }
    }

    fn keep(&mut self, status: mesos::TaskStatus) {
        let id = status.task_id.value.clone();
        if let Some(before) = self.statuses.get(&id).filter(|s| s.uuid != status.uuid) {
            assert!(lifecycle(before).sequence < lifecycle(&status).sequence);
        }
        if self.acknowledges {
            self.agent.acknowledge(&status);
        }
        self.statuses.insert(id, status);
    }

    fn task_in(&self, container: &ContainerId) -> &str {
        let mut launches = self.launches.iter();
        let found = launches.find(|(_, launch)| launch.container == *container);
        found.expect("the latest container of a task").0
    }

    /// Asserts that the agent has done exactly this since the last call.
    #[track_caller]
    pub(super) fn did(&mut self, expected: &[&str]) {
        self.absorb();
        assert_eq!(std::mem::take(&mut self.actions), expected);
    }

    pub(super) fn status(&mut self, id: &str) -> mesos::TaskStatus {
        self.absorb();
        self.statuses[id].clone()
    }

    pub(super) fn shown(&mut self, id: &str) -> allot::LifecycleStatus {
        lifecycle(&self.status(id)).clone()
    }

    pub(super) fn container(&mut self, id: &str) -> ContainerId {
        self.absorb();
        self.launches[id].container.clone()
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        self.absorb();
        self.agent.wait(secs(seconds));
    }

    pub(super) fn started(&mut self, id: &str) {
        let container = self.container(id);
        self.agent.feed(AgentInput::Started {
            container,
            pid: 42,
            address: Some(ADDRESS.into()),
        });
    }

    pub(super) fn ends(&mut self, id: &str, outcome: ContainerOutcome) {
        let container = self.container(id);
        self.agent.feed(AgentInput::Ended {
            container,
            outcome,
            sandbox: allot::SandboxSummary::default(),
        });
    }

    pub(super) fn exits(&mut self, id: &str, code: i32) {
        let outcome = ContainerOutcome::Exited {
            exit: allot::TaskExit {
                code: Some(code),
                ..Default::default()
            },
            out_of_memory: None,
            disk_full: false,
            disk_exceeded: None,
        };
        self.ends(id, outcome);
    }

    pub(super) fn kill(&mut self, id: &str, grace_seconds: u64) {
        self.absorb();
        self.agent
            .kill(id, Some(Duration::from_secs(grace_seconds)));
    }

    /// Asserts that the agent starts this probe or hook and nothing else, and completes it with
    /// this HTTP status.
    #[track_caller]
    pub(super) fn answers(&mut self, id: &str, kind: CheckKind, status: u16) {
        self.did(&[&format!("{kind:?} {id}")]);
        let container = self.container(id);
        self.agent.feed(AgentInput::Probed {
            container,
            kind,
            probed: CheckProbeResult::Http(status),
        });
    }

    /// Kills the agent. Returns the registration of the next.
    pub(super) fn agent_restarts(&mut self) -> allot::Register {
        self.absorb();
        self.agent.dies_and_returns();
        self.absorb();
        self.agent.is_back()
    }
}
