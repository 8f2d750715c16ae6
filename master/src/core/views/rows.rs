//! The web UI's queries to the master, and the rows that they return.
//!
//! Long lists are returned in pages, so that each takes only a short step of the event loop. The
//! caller concatenates the pages and searches its own copy.

use std::collections::BTreeMap;
use std::sync::Arc;

use allotment_allocator::Amounts;
use allotment_proto::allot;
use allotment_proto::mesos::TaskState;
use allotment_types::{
    AgentId, Fixed, FrameworkId, ResourceName, Resources, Role, TaskId, Timestamp,
};

/// A web UI query. A page starts after the given key, and an empty page is the last.
#[derive(Debug, Clone, PartialEq)]
pub enum UiQuery {
    /// Resource usage of the cluster, by framework and role.
    Summary,
    /// Agents, by id.
    Agents(Option<AgentId>),
    /// Tasks that are active or have an unacknowledged terminal update, by framework and id.
    Tasks(Option<(FrameworkId, TaskId)>),
    /// Completed tasks, by framework.
    Ended(Option<FrameworkId>),
    /// One task, from any framework unless one is given.
    Task(Option<FrameworkId>, TaskId),
    /// The most recent completed runs, oldest first.
    Runs,
    /// The use of the next agents after this one.
    Occupancy(Option<AgentId>),
}

/// The reply to a [`UiQuery`].
#[derive(Debug, Clone, PartialEq)]
pub enum UiQueryReply {
    /// The reply to [`UiQuery::Summary`].
    Summary(Box<ClusterSummary>),
    /// The reply to [`UiQuery::Agents`].
    Agents(Vec<UiAgentRow>),
    /// The reply to [`UiQuery::Tasks`] and [`UiQuery::Ended`].
    Tasks(Vec<UiTaskRow>),
    /// The reply to [`UiQuery::Task`].
    Task(Box<TaskDetail>),
    /// The reply to [`UiQuery::Runs`].
    Runs(Vec<TaskRunRecord>),
    /// The reply to [`UiQuery::Occupancy`].
    Occupancy(Vec<AgentOccupancy>),
}

/// How many completed runs are retained. They take 6 MiB, and a replay processes them in seconds.
pub const RUN_HISTORY_MAX: usize = 100_000;

/// Cores and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct CpuMemSize {
    /// In cores.
    pub cpus: Fixed,
    /// In MiB.
    pub mem: Fixed,
}

impl CpuMemSize {
    /// The fewer cores and the less memory of the two.
    #[must_use]
    pub fn least(self, other: Self) -> Self {
        Self {
            cpus: self.cpus.min(other.cpus),
            mem: self.mem.min(other.mem),
        }
    }

    pub(in super::super) fn of(resources: &Resources) -> Self {
        Self {
            cpus: resources.cpus(),
            mem: resources.mem(),
        }
    }

    pub(in super::super) fn of_bundle(bundle: &Amounts) -> Self {
        let amount = |name| bundle.get(name).copied().unwrap_or_default();
        Self {
            cpus: amount(&ResourceName::CPUS),
            mem: amount(&ResourceName::MEM),
        }
    }
}

/// Cluster-wide totals.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ClusterSummary {
    /// The master's current time.
    pub now: Timestamp,
    /// When this master became the leader.
    pub started_at: Timestamp,
    /// The number of known agents.
    pub n_agents: usize,
    /// The number of agents that are connected and responding.
    pub n_responding: usize,
    /// The number of agents that must still reregister before offers are made.
    pub n_awaited: usize,
    /// The total resources of the agents.
    pub total: Resources,
    /// The resources allocated to tasks.
    pub allocated: Resources,
    /// The resources in outstanding offers.
    pub offered: Resources,
    /// Every framework.
    pub frameworks: Vec<UiFrameworkRow>,
    /// Every role.
    pub roles: Vec<allot::RoleView>,
}

/// One framework.
#[derive(Debug, Clone, PartialEq)]
pub struct UiFrameworkRow {
    /// The framework id.
    pub id: FrameworkId,
    /// The framework name.
    pub name: String,
    /// As in [`allot::FrameworkView`].
    pub state: &'static str,
    /// When the framework entered this state.
    pub since: Timestamp,
    /// The URL of the framework's web UI.
    pub url: Option<String>,
    /// The framework's principal.
    pub principal: Option<String>,
    /// The roles that the framework is subscribed to.
    pub roles: Vec<Role>,
    /// The roles in which the framework has an allocation or waiting tasks.
    pub competes_in: Vec<Role>,
    /// The size of the longest-waiting tasks that the framework reports, and when they started
    /// waiting.
    pub oldest_waiting: Option<(CpuMemSize, Timestamp)>,
    /// The number of tasks.
    pub n_tasks: usize,
    /// The resources allocated to the framework's tasks.
    pub allocated: Resources,
    /// The dominant share, from 0 to 1.
    pub share: f64,
}

/// One agent.
#[derive(Debug, Clone, PartialEq)]
pub struct UiAgentRow {
    /// The agent id.
    pub id: AgentId,
    /// The agent's hostname.
    pub hostname: Arc<str>,
    /// As in [`allot::AgentView`].
    pub state: &'static str,
    /// The maintenance activity, as in `allot::AgentView`.
    pub activity: &'static str,
    /// "suspect" or "disk-full", if either applies.
    pub condition: Option<&'static str>,
    /// When the agent entered its state.
    pub since: Timestamp,
    /// The attributes, each as `name:value`.
    pub attributes: Vec<String>,
    /// The agent's total resources.
    pub total: CpuMemSize,
    /// The resources allocated to tasks.
    pub allocated: CpuMemSize,
    /// The number of tasks.
    pub n_tasks: usize,
}

/// One task.
#[derive(Debug, Clone, PartialEq)]
pub struct UiTaskRow {
    /// The task id.
    pub id: TaskId,
    /// The task name.
    pub name: String,
    /// The name of the task's framework.
    pub framework_name: Arc<str>,
    /// The agent that the task was launched on.
    pub agent: AgentId,
    /// The agent's hostname.
    pub hostname: Arc<str>,
    /// The task state.
    pub state: TaskState,
    /// The message of the latest status.
    pub message: Option<String>,
    /// The task's resources and timestamps.
    pub run: TaskRunRecord,
    /// The user who submitted the task.
    pub owner: Option<Arc<str>>,
}

/// The resource usage and timestamps of one task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskRunRecord {
    /// The task's framework.
    pub framework: FrameworkId,
    /// The role that the resources are allocated to.
    pub role: Role,
    /// The allocated cores and memory.
    pub size: CpuMemSize,
    /// When such tasks started waiting, as reported by the framework. Defaults to the launch time.
    pub wanted_at: Timestamp,
    /// When the task was launched.
    pub launched_at: Timestamp,
    /// The time of the last state change. For a terminal task, this is its end time.
    pub changed_at: Timestamp,
}

/// The full details of one task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskDetail {
    /// The operator API's view of the task.
    pub view: allot::TaskView,
    /// When the task started running.
    pub running_at: Option<Timestamp>,
    /// The task's events that are still retained.
    pub events: Vec<Arc<allot::ClusterEvent>>,
    /// The name in the certificate of the task's agent.
    pub agent_certificate: Option<String>,
}

/// Cores, memory and GPUs, in this order.
pub type MainResources = [Fixed; 3];

/// Who uses one agent, and how much of it is held for waiting tasks.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct AgentOccupancy {
    /// The agent.
    pub agent: UiAgentRow,
    /// All of its resources.
    pub total: MainResources,
    /// Those of its tasks and executors.
    pub allocated: MainResources,
    /// Those of its tasks, by role.
    pub roles: BTreeMap<Role, MainResources>,
    /// The room that waiting tasks will get, part of which may still be allocated.
    pub held: MainResources,
    /// The fewest cores and the least memory that any of its tasks has.
    pub smallest_task: Option<CpuMemSize>,
}

impl AgentOccupancy {
    /// An agent with these resources, none of which is in use.
    pub fn idle(agent: UiAgentRow, total: &Resources) -> Self {
        Self {
            agent,
            total: main_resources(total),
            allocated: MainResources::default(),
            roles: BTreeMap::new(),
            held: MainResources::default(),
            smallest_task: None,
        }
    }
}

pub(in super::super) fn main_resources(resources: &Resources) -> MainResources {
    [
        resources.cpus(),
        resources.mem(),
        resources.scalar(&ResourceName::GPUS),
    ]
}

pub(in super::super) fn add_main_resources(sum: &mut MainResources, resources: &Resources) {
    for (sum, amount) in sum.iter_mut().zip(main_resources(resources)) {
        *sum = sum.saturating_add(amount);
    }
}
