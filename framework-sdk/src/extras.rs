//! Launch options beyond [`crate::Task`] and [`crate::Executor`]: limits above the request, a
//! check, and an executor's container.
//!
//! Send them with a raw call through [`crate::Handle::call_with`].
//! [`TaskBuilder`](crate::scheduling::TaskBuilder) fills them in for you.

use std::collections::BTreeMap;

use allotment_proto::plan::{PlanVersion, RoleDemand};
pub use allotment_proto::task_options::{StdinPipe, TaskOptions};
use allotment_proto::{allot, mesos, scheduler};
use allotment_types::{ExecutorId, ResourceName, TaskId};
use serde::{Deserialize, Serialize};

use crate::{Call, Task};

/// Additional options for the tasks and executors of one call.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Extras {
    tasks: BTreeMap<String, TaskExtras>,
    executors: BTreeMap<String, ExecutorExtras>,
    statement: Option<Box<RoleDemand>>,
    readiness: Vec<(TaskId, bool)>,
    declaration: Option<Box<allot::ServiceDeclaration>>,
}

/// Additional options for one task.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskExtras {
    /// Its limits for cpus and mem (MiB), which it may use while its agent has spare capacity. They
    /// may be infinite.
    #[serde(with = "crate::encoding::limits")]
    pub limits: BTreeMap<ResourceName, f64>,
    /// A check that the agent runs periodically without acting on the result. See
    /// [`crate::Scheduler::check`].
    #[serde(with = "crate::encoding::optional_message")]
    pub check: Option<mesos::CheckInfo>,
    /// Its account on the agent's host; see [`Task::with_host_user`].
    pub host_user: Option<String>,
    /// If not empty, the container runs the agent's own `allot` program with these arguments,
    /// followed by the task's program and its arguments. This also works inside any image.
    ///
    /// It needs an offer with the [feature](crate::Offer::has_feature)
    /// [`allotment_proto::features::WRAPPER`], and does not apply to [`crate::Command::InExecutor`].
    pub wrapper: Vec<String>,
    /// Its agent kills it after this long, and it fails: Mesos' `max_completion_time`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_limit: Option<std::time::Duration>,
    /// Allotment's own options. With [`crate::Command::InExecutor`], they only cause a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(with = "crate::encoding::optional_message")]
    pub options: Option<TaskOptions>,
}

/// Additional options for one executor.
#[derive(Debug, Clone, PartialEq, Default)]
#[non_exhaustive]
pub struct ExecutorExtras {
    /// For the default executor: the network that its tasks share.
    pub container: Option<mesos::ContainerInfo>,
    /// The Unix user of a custom executor.
    pub user: Option<String>,
    /// The host account of a custom executor. See [`Task::with_host_user`].
    pub host_user: Option<String>,
}

impl Task {
    /// Sets the task's account on the agent's host. The default is [`Task::user`], else the
    /// framework's user.
    ///
    /// A task without an image runs as this account. With an image, [`Task::user`] or the image
    /// chooses the user inside the container, and host files are accessed as this account.
    ///
    /// The account is recorded in `extras`, so launch the task with
    /// [`crate::Handle::call_with`] and the same `extras`.
    #[must_use]
    pub fn with_host_user(self, account: impl Into<String>, extras: &mut Extras) -> Self {
        extras.task(&self.id).host_user = Some(account.into());
        self
    }
}

impl Call {
    /// Tells the master which running tasks may get traffic. Pass the result to
    /// [`crate::Handle::call_with`], [`crate::session::Session::call_with`] or
    /// [`crate::runtime::Context::call_with`]; without its extras, the call does nothing.
    ///
    /// `false` withdraws any task from DNS and load balancing. A task with the label
    /// [`allotment_proto::network::READINESS`] gets no traffic before `true`. The SDK repeats each
    /// decision after a reconnection, until the task ends. Older masters ignore it.
    pub fn readiness(tasks: impl IntoIterator<Item = (TaskId, bool)>) -> (Self, Extras) {
        let latest: BTreeMap<TaskId, bool> = tasks.into_iter().collect();
        let extras = Extras {
            readiness: latest.into_iter().collect(),
            ..Extras::default()
        };
        (Self::noop(), extras)
    }

    /// Declares services with names, virtual IPs and endpoints of the framework's choice. Send it
    /// like [`Self::readiness`]. It is lost while the framework is disconnected, so declare all
    /// services after each subscription. Errors appear in [`crate::Plan::service_problems`].
    pub fn declare(declaration: allot::ServiceDeclaration) -> (Self, Extras) {
        let extras = Extras {
            declaration: Some(Box::new(declaration)),
            ..Extras::default()
        };
        (Self::noop(), extras)
    }

    /// A call without effect that only carries extras. Existing programs match `Call` exhaustively,
    /// so it cannot get a new variant.
    const fn noop() -> Self {
        Self::Decline {
            offers: Vec::new(),
            refuse_for: None,
        }
    }
}

impl Extras {
    /// The decisions of a [`Call::readiness`].
    pub fn readiness(&self) -> &[(TaskId, bool)] {
        &self.readiness
    }

    /// The services of a [`Call::declare`].
    pub fn declaration(&self) -> Option<&allot::ServiceDeclaration> {
        self.declaration.as_deref()
    }

    pub(crate) fn with_statement(statement: RoleDemand) -> Self {
        Self {
            statement: Some(Box::new(statement)),
            ..Self::default()
        }
    }

    /// The options of this task, to be filled in.
    pub fn task(&mut self, id: &TaskId) -> &mut TaskExtras {
        self.tasks.entry(id.to_string()).or_default()
    }

    /// The options of this executor, to be filled in.
    pub fn executor(&mut self, id: &ExecutorId) -> &mut ExecutorExtras {
        self.executors.entry(id.to_string()).or_default()
    }

    /// Whether no option is set.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
            && self.executors.is_empty()
            && self.statement.is_none()
            && self.readiness.is_empty()
            && self.declaration.is_none()
    }

    /// Adds the options to the launches of an outgoing call.
    pub fn add_to(&self, call: &mut scheduler::Call) {
        self.add_in_version(call, PlanVersion::V1);
    }

    /// The same for a master that understands this version of demand statements.
    pub(crate) fn add_in_version(&self, call: &mut scheduler::Call, version: PlanVersion) {
        if let Some(statement) = self.statement.as_ref().filter(|_| call.request.is_some()) {
            statement.attach(call, version);
        }
        for operation in call.accept.iter_mut().flat_map(|a| &mut a.operations) {
            if let Some(launch) = &mut operation.launch {
                self.add_to_tasks(&mut launch.task_infos);
            }
            if let Some(group) = &mut operation.launch_group {
                self.add_to_executor(&mut group.executor);
                self.add_to_tasks(&mut group.task_group.tasks);
            }
        }
    }

    fn add_to_tasks(&self, tasks: &mut [mesos::TaskInfo]) {
        for task in tasks {
            if let Some(executor) = &mut task.executor {
                self.add_to_executor(executor);
            }
            let Some(extras) = self.tasks.get(&task.task_id.value) else {
                continue;
            };
            task.check = extras.check.clone().map(Box::new);
            task.max_completion_time =
                (extras.time_limit).map(allotment_proto::convert::duration_to_wire);
            if let Some(command) = &mut task.command {
                command.wrapper.clone_from(&extras.wrapper);
                command.host_user.clone_from(&extras.host_user);
            }
            match &extras.options {
                Some(options) if task.data.is_none() => options.attach(task),
                Some(_) => crate::warning::emit(&format!(
                    "task {} runs without its TaskOptions, because it has a custom executor; leave \
                     them out, or launch it as a command",
                    task.task_id.value
                )),
                None => {}
            }
            for (name, &value) in &extras.limits {
                let limit = mesos::value::Scalar { value };
                task.limits.insert(name.as_str().to_owned(), limit);
            }
        }
    }

    fn add_to_executor(&self, executor: &mut mesos::ExecutorInfo) {
        if let Some(extras) = self.executors.get(&executor.executor_id.value) {
            if extras.container.is_some() {
                executor.container.clone_from(&extras.container);
            }
            if let Some(command) = &mut executor.command {
                command.user.clone_from(&extras.user);
                command.host_user.clone_from(&extras.host_user);
            }
        }
    }
}
