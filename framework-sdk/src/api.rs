//! The typed and validated events and calls of a framework. Wire messages are not exposed.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::single_user;
use allotment_proto::{allot, mesos, session};
use allotment_types::{
    AgentId, ExecutorId, FrameworkId, OfferId, Resources, Role, TaskId, Timestamp,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wants::{Demand, OfferRequirements, Pending};

pub use allotment_proto::mesos::task_status::{Reason, Source};
pub use allotment_proto::mesos::{
    CommandInfo, ContainerInfo, HealthCheck, TaskState, health_check,
};
pub use allotment_types::{Attribute, AttributeValue, FaultDomain};

/// An event that a framework receives. Events arrive in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The framework is subscribed. Sent again after every reconnection. Calls made while
    /// disconnected are not replayed, so reconcile here.
    Subscribed {
        /// The framework's id. Persist it, and subscribe with it next time.
        framework: FrameworkId,
    },
    /// The connection broke, and the SDK is reconnecting. All offers are invalid.
    Disconnected {
        /// A human-readable reason.
        reason: String,
    },
    /// Resources to accept or decline. Until then no other framework is offered them.
    Offers(Vec<Offer>),
    /// Requests to vacate agents before their maintenance. Respond with [`Call::AcceptInverse`] or
    /// [`Call::DeclineInverse`]. The response is only a hint to the operator.
    InverseOffers(Vec<InverseOffer>),
    /// An inverse offer is rescinded, because the agent stays available.
    InverseRescinded(OfferId),
    /// An offer is rescinded. Accepting it now results in `TASK_LOST` or `TASK_DROPPED`.
    Rescinded(OfferId),
    /// A task's status changed. If the update has a uuid, acknowledge it after persisting its
    /// effect.
    Update(Update),
    /// The agent was removed from the cluster. Updates for its tasks arrive separately.
    AgentLost(AgentId),
    /// An event from one of this framework's executors, other than a task status update.
    Executor {
        /// The executor's agent.
        agent: AgentId,
        /// The executor's id.
        executor: ExecutorId,
        /// The executor's message or exit. The field's name is kept for compatibility.
        news: ExecutorEvent,
    },
    /// A call was rejected and had no effect.
    Rejected {
        /// The call's type as Mesos names it, such as "ACCEPT".
        call: String,
        /// The reason, and how to fix it.
        message: String,
    },
    /// The master ended this subscription permanently, and no more events follow. [`Event::ending`]
    /// classifies the reason.
    Error(String),
}

/// The reason why a master ended a subscription permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionEnd {
    /// The framework was torn down, removed by an operator, or disconnected for longer than its
    /// failover timeout. Its tasks are killed. Subscribe without an id to start a new framework.
    Removed,
    /// Another process subscribed with the same id and took over the tasks.
    FailedOver,
    /// The master rejected the subscription. The message explains what to change.
    Refused,
}

/// The former name of [`SubscriptionEnd`].
pub use self::SubscriptionEnd as Ending;

impl Event {
    /// Classifies an [`Event::Error`]. Returns `None` for every other event.
    pub fn ending(&self) -> Option<SubscriptionEnd> {
        let Self::Error(message) = self else {
            return None;
        };
        // Mesos' event carries only a text, and these are the messages that Mesos defines.
        Some(if message.starts_with(session::REMOVED) {
            SubscriptionEnd::Removed
        } else if message.starts_with(session::FAILED_OVER) {
            SubscriptionEnd::FailedOver
        } else {
            SubscriptionEnd::Refused
        })
    }
}

/// The former name of [`ExecutorEvent`].
pub use self::ExecutorEvent as ExecutorNews;

/// An event from an executor. Delivery is best effort: a lost event is not sent again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecutorEvent {
    /// The executor sent a message to the framework.
    Message(Bytes),
    /// The executor exited, with its raw `wait` status if it started. Its tasks get their own
    /// status updates.
    Ended(Option<i32>),
}

/// Resources of one agent offered in one role.
#[derive(Debug, Clone, PartialEq)]
pub struct Offer {
    /// Identifies the offer in calls.
    pub id: OfferId,
    /// The agent that has the resources.
    pub agent: AgentId,
    /// The agent's host name.
    pub hostname: String,
    /// The agent's URL, `http://host:port`.
    pub agent_url: String,
    /// The role that the resources are allocated to.
    pub role: Role,
    /// The offered resources.
    pub resources: Resources,
    /// The agent's attributes, in the order that it declared them.
    pub attributes: Vec<Attribute>,
    /// The agent's fault domain, if it declares one.
    pub domain: Option<FaultDomain>,
    /// The agent's planned maintenance window. Tasks that run then may be killed.
    pub unavailability: Option<Unavailability>,
}

/// A period in which an agent is planned to be unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unavailability {
    /// The start of the period.
    pub start: Timestamp,
    /// The length of the period. `None` means permanently.
    pub duration: Option<Duration>,
}

/// A request to vacate an agent before it becomes unavailable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InverseOffer {
    /// Identifies the inverse offer in calls.
    pub id: OfferId,
    /// The agent to vacate.
    pub agent: AgentId,
    /// The period in which the agent is unavailable.
    pub unavailability: Unavailability,
}

impl Offer {
    /// The value of one of the agent's text attributes.
    pub fn text_attribute(&self, name: &str) -> Option<&str> {
        match &self
            .attributes
            .iter()
            .find(|attribute| attribute.name == name)?
            .value
        {
            AttributeValue::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Whether the agent runs the tasks of one user only.
    pub fn is_single_user(&self) -> bool {
        self.text_attribute(single_user::ATTRIBUTE).is_some()
    }

    /// Whether the agent accepts tasks with this host user.
    pub fn accepts_user(&self, host_user: &str) -> bool {
        (self.text_attribute(single_user::ATTRIBUTE))
            .is_none_or(|agent_user| single_user::accepts(agent_user, host_user))
    }

    /// Whether the agent and the master support a task option; see [`allotment_proto::features`]
    /// for the names.
    pub fn has_feature(&self, feature: &str) -> bool {
        let texts = self.attributes.iter().filter_map(|it| match &it.value {
            AttributeValue::Text(text) => Some((it.name.as_str(), text.as_str())),
            _ => None,
        });
        allotment_proto::internal::features::is_offered(feature, texts)
    }

    /// The call that launches `tasks` on this offer and declines the rest for Mesos' default of 5
    /// s. With no tasks it declines the offer.
    pub fn accept(self, tasks: Vec<Task>) -> Call {
        Call::Accept {
            agent: self.agent,
            offers: vec![self.id],
            tasks,
            refuse_for: None,
        }
    }

    /// The call that declines this offer and filters its resources for `refuse_for`.
    pub fn decline(self, refuse_for: Duration) -> Call {
        Call::Decline {
            offers: vec![self.id],
            refuse_for: Some(refuse_for),
        }
    }
}

/// A task status update. Data that a custom executor attached is available from
/// [`crate::Scheduler::data`].
#[derive(Debug, Clone, PartialEq)]
pub struct Update {
    /// The task's id.
    pub task: TaskId,
    /// Its agent, when known.
    pub agent: Option<AgentId>,
    /// Its state.
    pub state: TaskState,
    /// A human-readable message.
    pub message: Option<String>,
    /// The reason, as Mesos classifies it.
    pub reason: Option<Reason>,
    /// The component that sent the update.
    pub source: Source,
    /// The exit status of the main process, if it ran.
    pub exit: Option<allot::TaskExit>,
    /// A summary of the sandbox's contents, on terminal updates of tasks that ran.
    pub sandbox: Option<allot::SandboxSummary>,
    /// The result of the task's health check, if it has one.
    pub healthy: Option<bool>,
    /// Seconds since the Unix epoch, by the sender's clock.
    pub timestamp: f64,
    /// Present on updates that are repeated until acknowledged.
    pub uuid: Option<Bytes>,
}

impl Update {
    /// Whether the task will never run again.
    pub fn is_terminal(&self) -> bool {
        allotment_proto::convert::is_terminal(self.state)
    }

    /// The call that acknowledges this update, or `None` if it needs no acknowledgement.
    pub fn acknowledgement(&self) -> Option<Call> {
        let (agent, uuid) = (self.agent.clone()?, self.uuid.clone()?);
        Some(Call::Acknowledge {
            agent,
            task: self.task.clone(),
            uuid,
        })
    }
}

/// A call from a framework to the master.
#[derive(Debug, Clone, PartialEq)]
pub enum Call {
    /// Launches `tasks` on the resources of `offers`, which must all belong to `agent` and one
    /// role. Unused resources are declined with `refuse_for`.
    Accept {
        /// The agent of all the offers.
        agent: AgentId,
        /// The offers. Their resources are pooled.
        offers: Vec<OfferId>,
        /// The tasks to launch, in order. An empty list declines the offers.
        tasks: Vec<Task>,
        /// How long to filter the unused resources. `None` means Mesos' default of 5 s.
        refuse_for: Option<Duration>,
    },
    /// Applies `operations` in order to the resources of `offers`, which must all belong to `agent`
    /// and one role. Unused resources are declined with `refuse_for`.
    ///
    /// A rejected operation is reported as [`Event::Rejected`], and the others are still applied.
    Operate {
        /// The agent of all the offers.
        agent: AgentId,
        /// The offers. Their resources are pooled.
        offers: Vec<OfferId>,
        /// The operations, in order. An empty list declines the offers.
        operations: Vec<Operation>,
        /// How long to filter the unused resources. `None` means Mesos' default of 5 s.
        refuse_for: Option<Duration>,
    },
    /// Declines offers, and filters their resources for a while.
    Decline {
        /// The offers to decline.
        offers: Vec<OfferId>,
        /// How long to filter the resources. `None` means Mesos' default of 5 s.
        refuse_for: Option<Duration>,
    },
    /// Resumes offers in all roles, and clears every filter.
    Revive,
    /// Suppresses offers in all roles until [`Call::Revive`].
    Suppress,
    /// States the resources that the framework would use in this role, so that it is offered those
    /// and no fragments. `None` returns to offers by fair share alone.
    Demand {
        /// One of the framework's roles.
        role: Role,
        /// The resources that the framework would use.
        demand: Option<Demand>,
    },
    /// States the tasks that wait in this role: at most 100 sizes, the most important first. `None`
    /// withdraws the statement.
    ///
    /// While other frameworks have a larger share, resources that become free on agents are held
    /// until one of these tasks fits. Offers are otherwise unchanged. The statement ends with the
    /// connection, so repeat it on `Subscribed`.
    Pending {
        /// One of the framework's roles.
        role: Role,
        /// The tasks.
        tasks: Option<Vec<Pending>>,
    },
    /// Changes the framework's roles, agent constraints or minimum offers. Offers in removed roles
    /// are rescinded.
    Update {
        /// The roles to receive offers in.
        roles: Vec<Role>,
        /// The requirements for offers in those roles.
        wants: OfferRequirements,
    },
    /// States that the framework will vacate these agents in time.
    AcceptInverse {
        /// The inverse offers.
        offers: Vec<OfferId>,
        /// How long to filter further inverse offers. `None` means Mesos' default of 5 s.
        refuse_for: Option<Duration>,
    },
    /// States that the framework would prefer not to vacate these agents.
    DeclineInverse {
        /// The inverse offers.
        offers: Vec<OfferId>,
        /// How long to filter further inverse offers. `None` means Mesos' default of 5 s.
        refuse_for: Option<Duration>,
    },
    /// Kills a task. For an unknown task, the master responds with its state.
    Kill {
        /// The task's id.
        task: TaskId,
        /// Its agent, when known.
        agent: Option<AgentId>,
        /// The time from SIGTERM to SIGKILL. `None` means the task's own setting, or else the
        /// agent's default.
        grace: Option<Duration>,
    },
    /// Sends a message to a custom executor. It may be lost.
    Message {
        /// The executor's agent.
        agent: AgentId,
        /// The executor's id.
        executor: ExecutorId,
        /// The message, at most 4 MiB.
        data: Bytes,
    },
    /// Shuts down an executor and its tasks, with the executor's grace period.
    ShutdownExecutor {
        /// The executor's agent.
        agent: AgentId,
        /// The executor's id.
        executor: ExecutorId,
    },
    /// Acknowledges a status update. See [`Update::acknowledgement`].
    Acknowledge {
        /// The task's agent.
        agent: AgentId,
        /// The task's id.
        task: TaskId,
        /// The update's uuid.
        uuid: Bytes,
    },
    /// Requests the state of these tasks, or of all the framework's known tasks if the list is
    /// empty. The request is retried for each listed task until an update for it arrives.
    Reconcile(Vec<(TaskId, Option<AgentId>)>),
    /// Kills all tasks and removes the framework permanently.
    Teardown,
}

/// An operation on offered resources. Reservations and volumes persist on the agent, also across
/// its restarts, and are offered again until they are unreserved or destroyed.
#[derive(Debug, Clone, PartialEq)]
pub enum Operation {
    /// Launches tasks.
    Launch(Vec<Task>),
    /// Launches tasks atomically in one executor. In the default executor they also end together,
    /// as soon as one of them fails or is killed.
    LaunchGroup {
        /// The executor. A running one with this description is reused, or else a new one is
        /// started.
        executor: Executor,
        /// The tasks, at least one.
        tasks: Vec<Task>,
    },
    /// Reserves resources, given in their reserved form. See [`Resources::reserved`].
    Reserve(Resources),
    /// Removes the innermost reservation of resources, given in their current form.
    Unreserve(Resources),
    /// Creates volumes from reserved disk, given in their final form. See [`Resources::as_volume`].
    Create(Resources),
    /// Destroys volumes and their contents. The volumes are given in their current form.
    Destroy(Resources),
}

/// A task to launch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Task {
    /// Unique among the framework's live tasks.
    pub id: TaskId,
    /// A human-readable name.
    pub name: String,
    /// The task's resources. [`Call::Accept`] also serves plain amounts from reserved resources in
    /// the offers. [`Operation::Launch`] uses them exactly as given.
    pub resources: Resources,
    /// The command to run.
    pub command: Command,
    /// Environment variables, in addition to those that the agent sets.
    pub env: BTreeMap<String, String>,
    /// Files to fetch into the sandbox before the task starts.
    pub uris: Vec<Uri>,
    /// The Unix user. `None` means the framework's user.
    pub user: Option<String>,
    /// The time from SIGTERM to SIGKILL. `None` means the agent's default.
    pub kill_grace: Option<Duration>,
    /// Free-form labels, shown to operators.
    pub labels: BTreeMap<String, String>,
    /// A health check that the agent runs. Its result is reported as [`Update::healthy`].
    #[serde(with = "crate::encoding::optional_message")]
    pub health_check: Option<mesos::HealthCheck>,
    /// For service discovery.
    #[serde(with = "crate::encoding::optional_message")]
    pub discovery: Option<mesos::DiscoveryInfo>,
    /// For a task in a group of the default executor: the directories that it shares with the other
    /// tasks. Maps the path at which the task sees each to a path in the executor's sandbox.
    pub shared_folders: BTreeMap<String, String>,
    /// Starts the task with a terminal, to which users may attach (`allot task attach`).
    pub terminal: Option<TerminalSize>,
}

/// The size of a terminal in characters; 0 for unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TerminalSize {
    /// The number of lines.
    pub rows: u16,
    /// The number of characters in a line.
    pub columns: u16,
}

/// An executor, which tasks may share. It holds its own resources for as long as it runs.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Executor {
    /// Unique among the framework's executors on one agent.
    pub id: ExecutorId,
    /// The executor's own resources, in addition to those of its tasks.
    pub resources: Resources,
    /// The program that implements the executor API ([`crate::executor`]). `None` means the agent's
    /// default executor, which runs each task in its own container.
    pub command: Option<Command>,
    /// The program's environment variables, in addition to those that the agent sets.
    pub env: BTreeMap<String, String>,
    /// Files to fetch into the executor's sandbox.
    pub uris: Vec<Uri>,
    /// The time between the shutdown request and the kill. `None` means the agent's default.
    pub shutdown_grace: Option<Duration>,
}

impl Executor {
    /// The default executor, which runs tasks in their own containers and starts and ends them
    /// together.
    pub fn default_one(id: ExecutorId) -> Self {
        Self {
            id,
            resources: Resources::EMPTY,
            command: None,
            env: BTreeMap::new(),
            uris: Vec::new(),
            shutdown_grace: None,
        }
    }

    /// A custom executor that the framework provides.
    pub fn custom(id: ExecutorId, resources: Resources, command: Command) -> Self {
        Self {
            resources,
            command: Some(command),
            ..Self::default_one(id)
        }
    }
}

/// The command of a task or an executor.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// `/bin/sh -c LINE`.
    Shell(String),
    /// A program (looked up in PATH when it has no slash) and its arguments without `argv[0]`.
    Exec {
        /// The program.
        program: String,
        /// Its arguments.
        arguments: Vec<String>,
    },
    /// A task for a custom executor, which interprets `data`.
    InExecutor {
        /// The executor. A running one with this description is reused, or else a new one is
        /// started.
        executor: Box<Executor>,
        /// Data that the executor receives in addition to the task's id, name, resources and
        /// labels.
        #[serde(with = "crate::encoding::binary")]
        data: Bytes,
    },
    /// The default program of the container's image. Any arguments given replace the image's own.
    /// Valid only inside [`Command::InContainer`].
    OfImage {
        /// Arguments.
        arguments: Vec<String>,
    },
    /// Another command, in a container with an image, volumes or networks.
    InContainer {
        /// The command to run in the container.
        command: Box<Command>,
        /// The container, as Mesos describes it.
        #[serde(with = "crate::encoding::message")]
        container: Box<ContainerInfo>,
    },
}

impl Command {
    /// A command in a container with the root file system of `image`, which is a Docker image name.
    /// It uses the agent's network. For more options, build a [`ContainerInfo`].
    pub fn in_image(image: &str, command: Self) -> Self {
        let image = mesos::Image {
            r#type: mesos::image::Type::Docker.into(),
            docker: Some(mesos::image::Docker {
                name: image.to_owned(),
                config: None,
                credential: None,
            }),
            cached: None,
        };
        let container = ContainerInfo {
            r#type: mesos::container_info::Type::Mesos.into(),
            mesos: Some(mesos::container_info::MesosInfo { image: Some(image) }),
            ..Default::default()
        };
        Self::InContainer {
            command: Box::new(command),
            container: Box::new(container),
        }
    }
}

/// A file to fetch into the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uri {
    /// `file:///path`, `/path`, `http://...` or `https://...`.
    pub value: String,
    /// Makes the file executable.
    pub executable: bool,
    /// Unpacks the file if its name is that of an archive.
    pub extract: bool,
    /// Caches the file on the agent for other tasks of the same user.
    pub cache: bool,
    /// The file's name in the sandbox. `None` means the last part of the URI.
    pub output_file: Option<String>,
}

impl Task {
    /// A task that runs `command` with `resources` and defaults for the rest.
    pub fn new(id: TaskId, resources: Resources, command: Command) -> Self {
        Self {
            name: id.as_str().to_owned(),
            id,
            resources,
            command,
            env: BTreeMap::new(),
            uris: Vec::new(),
            user: None,
            kill_grace: None,
            labels: BTreeMap::new(),
            health_check: None,
            discovery: None,
            shared_folders: BTreeMap::new(),
            terminal: None,
        }
    }
}
