//! What a page asks of the master, and the rows that it gets.
//!
//! Long lists come in slices, each a short step of the loop; whoever asks puts them together, and
//! searches his copy.

use std::sync::Arc;

use allotment_allocator::Amounts;
use allotment_proto::allot;
use allotment_proto::mesos::TaskState;
use allotment_types::{AgentId, Fixed, FrameworkId, Name, Resources, Role, TaskId, Timestamp};

/// A question. A slice begins after what is named, and an empty one is the last.
#[derive(Debug, Clone, PartialEq)]
pub enum Survey {
    /// Who holds what.
    Summary,
    /// Agents, by id.
    Agents(Option<AgentId>),
    /// Tasks that are live or whose end is not acknowledged, by framework and id.
    Tasks(Option<(FrameworkId, TaskId)>),
    /// Tasks that are remembered, by framework.
    Ended(Option<FrameworkId>),
    /// One task; of any framework, unless one is named.
    Task(Option<FrameworkId>, TaskId),
    /// The latest runs that have ended, oldest first.
    Runs,
}

/// The answer to a [`Survey`].
#[derive(Debug, Clone, PartialEq)]
pub enum Surveyed {
    /// To [`Survey::Summary`].
    Summary(Box<Summary>),
    /// To [`Survey::Agents`].
    Agents(Vec<AgentRow>),
    /// To [`Survey::Tasks`] and [`Survey::Ended`].
    Tasks(Vec<TaskRow>),
    /// To [`Survey::Task`].
    Task(Box<TaskDetail>),
    /// To [`Survey::Runs`].
    Runs(Vec<Run>),
}

/// How many runs that have ended are kept: 6 MiB, and what a replay gets through in seconds.
pub const RUNS_KEPT: usize = 100_000;

/// Cores and memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Size {
    /// In cores.
    pub cpus: Fixed,
    /// In MiB.
    pub mem: Fixed,
}

impl Size {
    pub(in super::super) fn of(resources: &Resources) -> Self {
        Self {
            cpus: resources.cpus(),
            mem: resources.mem(),
        }
    }

    pub(in super::super) fn of_bundle(bundle: &Amounts) -> Self {
        let amount = |name| bundle.get(name).copied().unwrap_or_default();
        Self {
            cpus: amount(&Name::CPUS),
            mem: amount(&Name::MEM),
        }
    }
}

/// The cluster in sums.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Summary {
    /// The master's time.
    pub now: Timestamp,
    /// Since when it leads.
    pub started_at: Timestamp,
    /// How many agents it knows.
    pub n_agents: usize,
    /// How many of them answer.
    pub n_answering: usize,
    /// How many more must come back before anything is offered.
    pub n_awaited: usize,
    /// What agents have.
    pub total: Resources,
    /// What tasks hold.
    pub allocated: Resources,
    /// What is offered.
    pub offered: Resources,
    /// Every framework.
    pub frameworks: Vec<FrameworkRow>,
    /// Every role.
    pub roles: Vec<allot::RoleView>,
}

/// One framework.
#[derive(Debug, Clone, PartialEq)]
pub struct FrameworkRow {
    /// Its id.
    pub id: FrameworkId,
    /// Its name.
    pub name: String,
    /// As in [`allot::FrameworkView`].
    pub state: &'static str,
    /// Since when it is so.
    pub since: Timestamp,
    /// Where it serves.
    pub url: Option<String>,
    /// Whose it is.
    pub principal: Option<String>,
    /// The roles that it takes offers in.
    pub roles: Vec<Role>,
    /// Those in which it holds something or waits.
    pub competes_in: Vec<Role>,
    /// The tasks that it says wait longest, and since when.
    pub waits: Option<(Size, Timestamp)>,
    /// How many tasks it has.
    pub n_tasks: usize,
    /// What they hold.
    pub allocated: Resources,
    /// Its dominant share, 0 to 1.
    pub share: f64,
}

/// One agent.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentRow {
    /// Its id.
    pub id: AgentId,
    /// Its host name.
    pub hostname: Arc<str>,
    /// As in [`allot::AgentView`].
    pub state: &'static str,
    /// As there, too.
    pub activity: &'static str,
    /// "suspect" or "disk-full", if it is either.
    pub condition: Option<&'static str>,
    /// Since when it is in that state.
    pub since: Timestamp,
    /// `name:value` each.
    pub attributes: Vec<String>,
    /// What it has.
    pub total: Size,
    /// What tasks hold.
    pub allocated: Size,
    /// How many tasks it has.
    pub n_tasks: usize,
}

/// One task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskRow {
    /// Its id.
    pub id: TaskId,
    /// Its name.
    pub name: String,
    /// That of its framework.
    pub framework_name: Arc<str>,
    /// Where it is.
    pub agent: AgentId,
    /// That one's host name.
    pub hostname: Arc<str>,
    /// How it does.
    pub state: TaskState,
    /// What its latest status says.
    pub message: Option<String>,
    /// What it holds, and since when.
    pub run: Run,
    /// The user who submitted it.
    pub owner: Option<Arc<str>>,
}

/// What one task took of the cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Whose task.
    pub framework: FrameworkId,
    /// In which role.
    pub role: Role,
    /// How much.
    pub size: Size,
    /// Since when its framework said that such tasks wait; else when it was launched.
    pub wanted_at: Timestamp,
    /// When it was launched.
    pub launched_at: Timestamp,
    /// When its state changed last: for one that has ended, its end.
    pub changed_at: Timestamp,
}

/// All that is known of one task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskDetail {
    /// As operators see it.
    pub view: allot::TaskView,
    /// When it began to run.
    pub running_at: Option<Timestamp>,
    /// Its events, as far as they are kept.
    pub events: Vec<Arc<allot::ClusterEvent>>,
    /// The name in its agent's certificate.
    pub agent_certificate: Option<String>,
}
