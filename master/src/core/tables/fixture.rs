//! A small cluster for the unit tests of components.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_allocator::{AgentSpec, Allocator, Drf, Grant};
use allotment_proto::mesos::TaskState;
use allotment_proto::{convert, details, mesos};
use allotment_types::{AgentId, FrameworkId, Resources, Role, TaskId, Timestamp};

use super::ClusterTables;
use crate::internal::core::agents::agent::{AgentState, MasterAgent};
use crate::internal::core::frameworks::framework::{
    FrameworkState, MasterFramework, ValidatedFrameworkInfo,
};
use crate::internal::core::indexed_map::IndexedMap;
use crate::internal::core::io::ConnId;
use crate::internal::core::offers::{OfferTiming, OfferTracker};
use crate::internal::core::tasks::task::MasterTask;

/// One registered agent with 4 CPUs, and one connected framework in the role `*`.
#[derive(Debug)]
pub(in crate::internal::core) struct ClusterFixture {
    pub(in crate::internal::core) now: Timestamp,
    pub(in crate::internal::core) agent: AgentId,
    pub(in crate::internal::core) framework: FrameworkId,
    agents: IndexedMap<AgentId, MasterAgent>,
    frameworks: BTreeMap<FrameworkId, MasterFramework>,
}

impl ClusterFixture {
    pub(in crate::internal::core) const AGENT_CONN: ConnId = ConnId(1);

    pub(in crate::internal::core) fn new() -> Self {
        let since = Timestamp::from_secs(1000);
        let agent_id = AgentId::parse("a1").unwrap();
        let info = mesos::AgentInfo {
            hostname: "one".to_owned(),
            resources: convert::resources_to_wire(&cpus(4), None),
            ..Default::default()
        };
        let state = AgentState::Registered {
            session: Self::AGENT_CONN,
            since,
        };
        let agent = MasterAgent::new(agent_id.clone(), info, "http://one:5051".to_owned(), state);

        let framework_id = FrameworkId::parse("f1").unwrap();
        let info = mesos::FrameworkInfo {
            name: "web".to_owned(),
            ..Default::default()
        };
        let checked = ValidatedFrameworkInfo::new(&info).unwrap();
        let state = FrameworkState::Connected {
            conn: ConnId(2),
            since,
        };
        let framework = MasterFramework::new(framework_id.clone(), info, checked, state);
        let mut agents = IndexedMap::default();
        agents.insert(agent_id.clone(), agent);
        Self {
            now: since,
            agents,
            frameworks: BTreeMap::from([(framework_id.clone(), framework)]),
            agent: agent_id,
            framework: framework_id,
        }
    }

    pub(in crate::internal::core) const fn tables(&self) -> ClusterTables<'_> {
        ClusterTables::new(self.now, &self.agents, &self.frameworks)
    }

    /// An allocator that knows the agent and the framework.
    pub(in crate::internal::core) fn allocator(&self) -> Box<dyn Allocator> {
        let agent = self.agents.get(&self.agent).unwrap();
        let spec = AgentSpec {
            total: agent.capacity(),
            used: Vec::new(),
            hostname: agent.hostname.to_string(),
            attributes: agent.attributes(),
            domain: agent.domain(),
        };
        let mut allocator = Drf::default();
        allocator.add_agent(&self.agent, spec);
        allocator.set_agent_active(&self.agent, true);
        allocator.add_framework(&self.framework, self.frameworks[&self.framework].spec());
        Box::new(allocator)
    }

    /// An empty offers component of the master `m`. Offers expire after 300 s, and rounds are
    /// between 10 ms and 1 s apart.
    pub(in crate::internal::core) fn offers() -> OfferTracker {
        let timing = OfferTiming {
            timeout: Duration::from_secs(300),
            coalesce: Duration::from_millis(10),
            interval: Duration::from_secs(1),
        };
        OfferTracker::new("m", timing)
    }

    /// A grant to the framework.
    pub(in crate::internal::core) fn grant(&self, resources: Resources) -> Grant {
        Grant {
            framework: self.framework.clone(),
            role: Role::star(),
            resources,
        }
    }

    /// Adds a running task with one CPU.
    pub(in crate::internal::core) fn run(&mut self, info: &mesos::TaskInfo) -> TaskId {
        let id = TaskId::try_from(&info.task_id).unwrap();
        let task = MasterTask {
            name: info.name.clone(),
            executor: None,
            agent: self.agent.clone(),
            grant: self.grant(cpus(1)),
            state: TaskState::TaskRunning,
            holds_resources: true,
            since: self.now,
            wanted_at: self.now,
            launched_at: self.now,
            running_at: Some(self.now),
            status: None,
            latest_lifecycle: None,
            unacknowledged: false,
            kill: None,
            description_len: 0,
            policy: None,
            is_movable: false,
            owner: None,
            details: details::encode(details::task(info)),
        };
        let agent = self.agents.get_mut(&self.agent).unwrap();
        agent.allocated.add(&task.grant.resources);
        agent.tasks.insert((self.framework.clone(), id.clone()));
        let framework = self.frameworks.get_mut(&self.framework).unwrap();
        framework.tasks.insert(id.clone(), task);
        id
    }
}

pub(in crate::internal::core) fn cpus(n: u32) -> Resources {
    format!("cpus:{n}").parse().unwrap()
}
