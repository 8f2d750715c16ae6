//! The behavior of containers, and a record of every task that is independent of masters and
//! frameworks.

use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::{convert, mesos};
use allotment_types::{FrameworkId, Resources, TaskId, Timestamp};

use crate::TestCluster;

/// The behavior of a task's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Behavior {
    pub(crate) start_delay: Duration,
    pub(crate) launch_error: Option<String>,
    /// After how long, and with which code.
    pub(crate) exit: Option<(Duration, i32)>,
    pub(crate) ignores_sigterm: bool,
    pub(crate) is_scripted: bool,
}

impl Behavior {
    /// Runs until it is killed, or until [`TestCluster::exit_task`].
    pub const fn runs_until_killed() -> Self {
        Self {
            start_delay: Duration::from_millis(10),
            launch_error: None,
            exit: None,
            ignores_sigterm: false,
            is_scripted: false,
        }
    }

    /// Starts, answers probes and ends only through [`TestCluster::script_task`], even if it is
    /// killed.
    pub fn scripted() -> Self {
        Self {
            is_scripted: true,
            ..Self::runs_until_killed()
        }
    }

    /// Runs for this long, and exits with this code.
    pub fn exits(after: Duration, code: i32) -> Self {
        Self {
            exit: Some((after, code)),
            ..Self::runs_until_killed()
        }
    }

    /// Never starts, as with a missing image.
    pub fn fails_to_launch(message: &str) -> Self {
        Self {
            launch_error: Some(message.to_owned()),
            ..Self::runs_until_killed()
        }
    }

    /// The default. It understands commands made of `sleep SECONDS`, `true`, `false` and
    /// `exit CODE`, separated by `;`. Any other command runs until it is killed.
    pub fn of_command(task: &LaunchedTask) -> Self {
        let run = || {
            let (mut after, mut code) = (Duration::ZERO, 0);
            for part in task.command().split(';') {
                code = match part.split_whitespace().collect::<Vec<_>>()[..] {
                    ["sleep", seconds] => {
                        let time = Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
                        after = after.checked_add(time)?;
                        0
                    }
                    ["true"] => 0,
                    ["false"] => 1,
                    ["exit", code] => return Some(Self::exits(after, code.parse().ok()?)),
                    _ => return None,
                };
            }
            Some(Self::exits(after, code))
        };
        run().unwrap_or_else(Self::runs_until_killed)
    }

    /// Takes this long to start. The default is 10 ms.
    #[must_use]
    pub const fn starting_after(mut self, delay: Duration) -> Self {
        self.start_delay = delay;
        self
    }

    /// Uses its whole grace period when it is killed.
    #[must_use]
    pub const fn ignoring_sigterm(mut self) -> Self {
        self.ignores_sigterm = true;
        self
    }
}

/// A task that reached an agent.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct LaunchedTask {
    /// Its id.
    pub id: TaskId,
    /// Its framework.
    pub framework: FrameworkId,
    /// The host name of its agent.
    pub hostname: String,
    /// The task as the agent received it.
    pub info: mesos::TaskInfo,
    /// The numbers of the GPU devices that the agent assigned to it.
    pub gpus: Vec<u32>,
    /// When the agent received it.
    pub launched_at: Timestamp,
    /// When its container last started.
    pub started_at: Option<Timestamp>,
    /// When that container ended.
    pub ended_at: Option<Timestamp>,
    /// Whether its health checks and probes succeed; see [`TestCluster::set_healthy`].
    pub is_healthy: bool,
    kill_received_at: Option<Timestamp>,
}

impl LaunchedTask {
    /// Whether its container runs, whatever the master or its framework believe.
    pub const fn is_running(&self) -> bool {
        self.started_at.is_some() && self.ended_at.is_none()
    }

    /// When its agent was first told to kill it, for its framework, an operator or a preemption.
    pub const fn kill_received_at(&self) -> Option<Timestamp> {
        self.kill_received_at
    }

    /// The role that its resources are allocated to.
    pub fn role(&self) -> &str {
        let mut all = self.info.resources.iter();
        let allocation = all.find_map(|it| it.allocation_info.as_ref());
        allocation.map_or("*", |it| it.role())
    }

    /// Its resources.
    pub fn resources(&self) -> Resources {
        convert::resources_from_wire(&self.info.resources).unwrap_or_default()
    }

    /// Its shell line, or its arguments joined by spaces.
    pub fn command(&self) -> String {
        match &self.info.command {
            Some(command) if command.shell() => command.value().to_owned(),
            Some(command) => command.arguments.join(" "),
            None => String::new(),
        }
    }

    /// The value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        let labels = &self.info.labels.as_ref()?.labels;
        Some(labels.iter().find(|it| it.key == key)?.value())
    }

    /// The value of an environment variable that the framework set.
    pub fn variable(&self, name: &str) -> Option<&str> {
        let variables = &self.info.command.as_ref()?.environment.as_ref()?.variables;
        Some(variables.iter().find(|it| it.name == name)?.value())
    }
}

pub(crate) struct LaunchedTaskLog {
    pub(crate) all: Vec<LaunchedTask>,
    behavior: Box<dyn FnMut(&LaunchedTask) -> Behavior>,
}

impl LaunchedTaskLog {
    pub(crate) fn new() -> Self {
        Self {
            all: Vec::new(),
            behavior: Box::new(Behavior::of_command),
        }
    }

    pub(crate) fn on_launch(&mut self, launch: &allot::Launch, hostname: &str, now: Timestamp) {
        let launched = launch.tasks.iter().filter_map(|info| {
            Some(LaunchedTask {
                id: TaskId::try_from(&info.task_id).ok()?,
                framework: FrameworkId::try_from(launch.framework.id.as_ref()?).ok()?,
                hostname: hostname.to_owned(),
                info: info.clone(),
                gpus: Vec::new(),
                launched_at: now,
                started_at: None,
                ended_at: None,
                is_healthy: true,
                kill_received_at: None,
            })
        });
        self.all.extend(launched);
    }

    pub(crate) fn on_kill(&mut self, kill: &allot::Kill, hostname: &str, now: Timestamp) {
        if let Ok(framework) = FrameworkId::try_from(&kill.framework_id)
            && let Ok(id) = TaskId::try_from(&kill.task_id)
            && let Some(task) = self.find(&framework, &id, hostname)
        {
            self.all[task].kill_received_at.get_or_insert(now);
        }
    }

    pub(crate) fn find(&self, framework: &FrameworkId, id: &TaskId, host: &str) -> Option<usize> {
        (self.all.iter())
            .rposition(|it| it.id == *id && it.framework == *framework && it.hostname == host)
    }

    /// Records the GPUs in the environment of a task's container.
    pub(crate) fn note_gpus(&mut self, task: usize, environment: &[(String, String)]) {
        let numbers = environment
            .iter()
            .filter(|(name, _)| name == "NVIDIA_VISIBLE_DEVICES");
        let numbers = numbers.flat_map(|(_, numbers)| numbers.split(','));
        self.all[task].gpus = numbers.filter_map(|number| number.parse().ok()).collect();
    }

    pub(crate) fn behavior_of(&mut self, task: usize) -> Behavior {
        (self.behavior)(&self.all[task])
    }

    pub(crate) fn is_healthy(&self, task: Option<usize>) -> bool {
        task.is_none_or(|task| self.all[task].is_healthy)
    }

    pub(crate) fn on_started(&mut self, task: Option<usize>, now: Timestamp) {
        if let Some(task) = task {
            (self.all[task].started_at, self.all[task].ended_at) = (Some(now), None);
        }
    }

    pub(crate) fn on_ended(&mut self, task: Option<usize>, now: Timestamp) {
        if let Some(task) = task {
            self.all[task].ended_at = Some(now);
        }
    }

    #[track_caller]
    fn running(&self, id: &TaskId) -> usize {
        match self
            .all
            .iter()
            .rposition(|it| it.id == *id && it.is_running())
        {
            Some(index) => index,
            None => panic!("task {id} is not running; wait for it with `run_until`"),
        }
    }
}

impl TestCluster {
    /// Decides what each container that starts from now on does. The default is
    /// [`Behavior::of_command`].
    pub fn set_behavior(&mut self, behavior: impl FnMut(&LaunchedTask) -> Behavior + 'static) {
        self.tasks.behavior = Box::new(behavior);
    }

    /// Every task that has reached an agent, in that order.
    pub fn tasks(&self) -> &[LaunchedTask] {
        &self.tasks.all
    }

    /// The tasks whose containers run, also on partitioned agents.
    pub fn running_tasks(&self) -> impl Iterator<Item = &LaunchedTask> {
        self.tasks.all.iter().filter(|it| it.is_running())
    }

    /// Makes a running task exit with this code.
    #[track_caller]
    pub fn exit_task(&mut self, id: &TaskId, code: i32) {
        let (task, now) = (self.tasks.running(id), self.now());
        if let Some(agent) =
            (self.agents.iter_mut()).position(|it| it.containers.exit(task, code, now))
        {
            self.agents[agent].on_tick(&mut self.network, &mut self.tasks);
        }
    }

    /// Sets whether the health checks and probes that an agent makes for a running task succeed.
    #[track_caller]
    pub fn set_healthy(&mut self, id: &TaskId, is_healthy: bool) {
        let task = self.tasks.running(id);
        self.tasks.all[task].is_healthy = is_healthy;
    }

    /// The number of status updates that wait for their acknowledgement on running agents.
    pub fn n_unacknowledged(&self) -> usize {
        self.agents.iter().map(|it| it.n_unacknowledged()).sum()
    }
}
