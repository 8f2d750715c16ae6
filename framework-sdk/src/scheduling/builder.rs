//! One builder for all options of a task launch.

use std::time::Duration;

use allotment_proto::mesos::{CheckInfo, DiscoveryInfo, HealthCheck};
use allotment_types::{ResourceName, Resources, TaskId};
use serde::{Deserialize, Serialize};

use crate::api::{Command, Task, Uri};
use crate::demand::{RunTime, Shape, TaskPolicy, Waiting};
use crate::extras::{Extras, TaskExtras, TaskOptions};

/// A task, with its limits, host account and scheduling policy.
///
/// ```
/// use allotment_framework_sdk::scheduling::{RunTime, TaskBuilder};
///
/// let task = TaskBuilder::shell("cpus:1; mem:256".parse()?, "render \"$SCENE\"")
///     .env("SCENE", "forest")
///     .run_time(RunTime::Finite);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[must_use]
pub struct TaskBuilder {
    /// Its id is a placeholder unless `has_id` is set.
    task: Task,
    has_id: bool,
    extras: TaskExtras,
    any_ports: u32,
    /// `None` leaves the task's labels as they are.
    #[serde(with = "crate::encoding::policy")]
    policy: Option<TaskPolicy>,
}

impl From<Task> for TaskBuilder {
    fn from(task: Task) -> Self {
        Self {
            task,
            has_id: true,
            extras: TaskExtras::default(),
            any_ports: 0,
            policy: None,
        }
    }
}

impl TaskBuilder {
    /// A task that runs `command` with `resources`.
    pub fn new(resources: Resources, command: Command) -> Self {
        let mut task = Task::new(task_id("unnamed"), resources, command);
        task.name.clear();
        Self {
            has_id: false,
            ..task.into()
        }
    }

    /// A task that runs `/bin/sh -c LINE`. Pass users' text with [`Self::env`], not in the line.
    pub fn shell(resources: Resources, line: impl Into<String>) -> Self {
        Self::new(resources, Command::Shell(line.into()))
    }

    /// Sets the id. By default the launch derives a unique one from its offer.
    pub fn id(mut self, id: TaskId) -> Self {
        (self.task.id, self.has_id) = (id, true);
        self
    }

    /// Sets the display name. The default is the id.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.task.name = name.into();
        self
    }

    /// Sets an environment variable.
    pub fn env(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.envs([(name.into(), value.into())])
    }

    /// Sets several environment variables.
    pub fn envs(mut self, variables: impl IntoIterator<Item = (String, String)>) -> Self {
        self.task.env.extend(variables);
        self
    }

    /// Sets a label.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.task.labels.insert(key.into(), value.into());
        self
    }

    /// Downloads a URL, or copies a file of the agent, to `name` in the sandbox.
    pub fn fetch(self, source: impl Into<String>, name: impl Into<String>) -> Self {
        self.uris([Uri {
            value: source.into(),
            executable: false,
            extract: false,
            cache: false,
            output_file: Some(name.into()),
        }])
    }

    /// Adds files to fetch, with all options.
    pub fn uris(mut self, uris: impl IntoIterator<Item = Uri>) -> Self {
        self.task.uris.extend(uris);
        self
    }

    /// Takes this many free ports of the offer, and passes them as `PORT0`, `PORT1` and so on.
    pub const fn ports(mut self, count: u32) -> Self {
        self.any_ports = count;
        self
    }

    /// Sets the Unix user. `None` is the framework's.
    pub fn user(mut self, user: impl Into<Option<String>>) -> Self {
        self.task.user = user.into();
        self
    }

    /// Sets the account on the agent's host; see [`Task::with_host_user`].
    pub fn host_user(mut self, account: impl Into<Option<String>>) -> Self {
        self.extras.host_user = account.into();
        self
    }

    /// Sets the time from SIGTERM to SIGKILL.
    pub const fn kill_grace(mut self, grace: Duration) -> Self {
        self.task.kill_grace = Some(grace);
        self
    }

    /// Lets the task use up to this much CPU or memory (MiB) above its request. It may be infinite.
    pub fn limit(mut self, resource: ResourceName, amount: f64) -> Self {
        self.extras.limits.insert(resource, amount);
        self
    }

    /// Sets the health check that the agent runs.
    pub fn health_check(mut self, check: HealthCheck) -> Self {
        self.task.health_check = Some(check);
        self
    }

    /// Sets an informational check; see [`TaskExtras::check`].
    pub fn check(mut self, check: CheckInfo) -> Self {
        self.extras.check = Some(check);
        self
    }

    /// Sets the ports and names for service discovery.
    pub fn discovery(mut self, discovery: DiscoveryInfo) -> Self {
        self.task.discovery = Some(discovery);
        self
    }

    /// Runs the agent's `allot` in front of the command; see [`TaskExtras::wrapper`].
    pub fn wrapper(mut self, arguments: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.extras.wrapper = arguments.into_iter().map(Into::into).collect();
        self
    }

    /// Sets Allotment's own options; see [`TaskExtras::options`].
    pub fn options(mut self, options: TaskOptions) -> Self {
        self.extras.options = Some(options);
        self
    }

    /// Lets its agent kill it after this long. It then fails.
    pub fn time_limit(mut self, limit: std::time::Duration) -> Self {
        self.extras.time_limit = Some(limit);
        self
    }

    /// Sets the preemption priority. Lower ones are preempted first.
    pub fn priority(mut self, priority: i32) -> Self {
        self.policy.get_or_insert_default().priority = priority;
        self
    }

    /// Declares how long it runs, for backfill and maintenance.
    pub fn run_time(mut self, run_time: RunTime) -> Self {
        self.policy.get_or_insert_default().run_time = run_time;
        self
    }

    /// Puts it into a [disruption budget](super::OfferScheduler::set_budget).
    pub fn budget(mut self, name: impl Into<String>) -> Self {
        self.policy.get_or_insert_default().budget = Some(name.into());
        self
    }

    /// Declares that you can end it at a convenient moment, like a worker between two calls. The master
    /// then [asks](super::SchedulingEvent::YieldRequested) when it keeps other work waiting.
    pub fn movable(self) -> Self {
        self.label(allotment_proto::policy::MOVABLE, "true")
    }

    /// Counts its launch against the demand entry with this key.
    pub fn demand_key(mut self, key: impl Into<String>) -> Self {
        self.policy.get_or_insert_default().demand = Some(key.into());
        self
    }

    /// Takes the key, priority and run time of the demand entry that it serves.
    pub fn serving(self, entry: &Waiting) -> Self {
        self.demand_key(&entry.key)
            .priority(entry.priority)
            .run_time(entry.run_time)
    }

    /// The demand entry for `count` such tasks.
    pub fn waiting(&self, key: impl Into<String>, count: usize) -> Waiting {
        let mut shape = Shape::new(self.task.resources.clone());
        shape.any_ports = self.any_ports;
        let mut entry = Waiting::new(key, vec![shape], count);
        if let Some(policy) = &self.policy {
            (entry.priority, entry.run_time) = (policy.priority, policy.run_time);
        }
        entry
    }

    /// The task for an [`Operation`](crate::Operation) or a raw call, which must carry `extras`.
    ///
    /// # Panics
    /// It has no [id](Self::id), or asks for [ports](Self::ports). Only
    /// [`OpenOffer::launch`](super::OpenOffer::launch) chooses those.
    pub fn build(self, extras: &mut Extras) -> Task {
        assert!(
            self.has_id && self.any_ports == 0,
            "a task that is built without an offer needs an id and specific ports"
        );
        let mut task = self.task;
        if task.name.is_empty() {
            task.name = task.id.to_string();
        }
        if let Some(policy) = self.policy {
            policy.write(&mut task.labels);
        }
        if self.extras != TaskExtras::default() {
            *extras.task(&task.id) = self.extras;
        }
        task
    }

    pub(crate) const fn task(&self) -> &Task {
        &self.task
    }

    pub(crate) const fn has_id(&self) -> bool {
        self.has_id
    }

    /// The account that an agent for a single user must serve, if the task names one.
    pub(crate) fn host_account(&self) -> Option<&str> {
        (self.extras.host_user.as_deref()).or(self.task.user.as_deref())
    }

    /// Fills in the unspecified parts: the id, and ports out of `free`.
    pub(super) fn complete(mut self, free: &Resources, id: impl FnOnce() -> String) -> Self {
        if !self.has_id {
            self = self.id(task_id(&id()));
        }
        let count = std::mem::take(&mut self.any_ports);
        if count > 0 {
            let unused = free.ports().difference(&self.task.resources.ports());
            let ports: Vec<u64> = unused.numbers().take(count as usize).collect();
            for (index, port) in ports.iter().enumerate() {
                (self.task.env).insert(format!("PORT{index}"), port.to_string());
            }
            let ports = crate::Ranges::new(ports.into_iter().map(|port| (port, port)));
            (self.task.resources).add(&Resources::EMPTY.with_ranges(ResourceName::PORTS, ports));
        }
        self
    }
}

/// A valid id that resembles `text`: unusual characters are replaced, and a long start is cut.
pub(crate) fn task_id(text: &str) -> TaskId {
    let is_usual = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let id = text.replace(|c| !is_usual(c), "_");
    let id = &id[id.len().saturating_sub(allotment_types::id::LEN_MAX)..];
    TaskId::parse(id).expect("callers pass more than dots")
}
