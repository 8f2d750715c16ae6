//! Write an executor: a program that agents start and that runs tasks for its framework.
//!
//! [`Executor::connect`] subscribes with the agent named in the environment, and reconnects
//! automatically. Launched tasks and sent updates must not be lost, so they are kept here until the
//! agent has persisted them, and are sent again after every reconnection.
//!
//! ```no_run
//! use allotment_framework_sdk::executor::{Event, Executor};
//! use allotment_framework_sdk::api::TaskState;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let mut executor = Executor::connect()?;
//! while let Some(event) = executor.next().await {
//!     match event {
//!         Event::Launch(task) => {
//!             executor.update(&task.id, TaskState::TaskRunning, None);
//!             executor.update(&task.id, TaskState::TaskFinished, Some("done"));
//!         }
//!         Event::Kill { task, .. } => executor.update(&task, TaskState::TaskKilled, None),
//!         Event::Message(_) | Event::Subscribed => {}
//!         Event::Shutdown => break,
//!     }
//! }
//! executor.close().await;
//! # Ok(())
//! # }
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::allot::executor_client::ExecutorClient;
use allotment_proto::executor::{Call, Event as WireEvent, call, event};
use allotment_proto::mesos::task_status::Source;
use allotment_proto::mesos::{self, TaskStatus};
use allotment_proto::{MESSAGE_LEN_MAX, convert};
pub use allotment_types::TaskId;
use allotment_types::{ExecutorId, FrameworkId, Resources};
use bytes::Bytes;
use indexmap::IndexMap;
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Endpoint;

use crate::api::TaskState;
use crate::clock::SdkClock;

/// The capacity of the queue of calls to the agent.
const CALL_QUEUE_MAX: usize = 1024;
/// The capacity of the queue of events for the executor. When it is full, the agent waits.
const EVENT_QUEUE_MAX: usize = 256;
/// The delay between two attempts to reach the agent.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// An unacknowledged update is sent again after this time.
const UPDATE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum size of the unacknowledged updates in one SUBSCRIBE: half of what an agent accepts.
const UPDATES_LEN_MAX: usize = MESSAGE_LEN_MAX / 2;
/// How long [`Executor::close`] waits for the agent to acknowledge all updates.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An event that an executor receives.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The executor is subscribed, for the first time or again.
    Subscribed,
    /// Run this task, and report `TASK_RUNNING` once it runs.
    Launch(Task),
    /// Kill this task, and report `TASK_KILLED` once it has ended.
    Kill {
        /// The task's id.
        task: TaskId,
        /// The grace period. `None` leaves it to the executor.
        grace: Option<Duration>,
    },
    /// A message from the framework.
    Message(Bytes),
    /// Kill every task and exit, within the grace period.
    Shutdown,
}

/// A task to run.
#[derive(Debug, Clone, PartialEq)]
pub struct Task {
    /// The task's id, for use in updates.
    pub id: TaskId,
    /// A human-readable name.
    pub name: String,
    /// The data that the framework attached to the task.
    pub data: Bytes,
    /// The task's resources.
    pub resources: Resources,
    /// Free-form labels.
    pub labels: BTreeMap<String, String>,
}

/// The reason why an executor cannot start. Its `Debug` output is the message too, because a `main`
/// that returns the error prints that.
#[derive(thiserror::Error)]
pub enum ExecutorError {
    /// A variable that the agent sets is missing: the program was started by hand, or cleared it.
    #[error("{name} is not set; this program must be started by an agent as an executor")]
    Environment {
        /// The variable's name.
        name: &'static str,
    },
    /// A variable has a value that the agent would not set.
    #[error("{name} is {value:?}: {reason}")]
    Malformed {
        /// The variable's name.
        name: &'static str,
        /// Its value.
        value: String,
        /// The problem with the value.
        reason: String,
    },
}

impl std::fmt::Debug for ExecutorError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// An executor's subscription.
#[derive(Debug)]
pub struct Executor {
    events: mpsc::Receiver<Event>,
    commands: mpsc::UnboundedSender<ExecutorDriverCommand>,
    driver: JoinHandle<()>,
    clock: SdkClock,
}

/// A command from the executor program to the driver.
#[derive(Debug)]
enum ExecutorDriverCommand {
    Update(Box<TaskStatus>),
    Message(Bytes),
    Close,
}

impl Executor {
    /// Subscribes with the agent that started this program.
    ///
    /// # Errors
    /// [`ExecutorError`] when the environment is not that of an executor.
    pub fn connect() -> Result<Self, ExecutorError> {
        let driver = ExecutorDriver::from_environment(|name| std::env::var(name).ok())?;
        let (events_in, events) = mpsc::channel(EVENT_QUEUE_MAX);
        // Unbounded: these are the program's own calls, so the program limits them.
        let (commands, command_queue) = mpsc::unbounded_channel();
        let driver = tokio::spawn(driver.run(events_in, command_queue));
        Ok(Self {
            events,
            commands,
            driver,
            clock: SdkClock::start(),
        })
    }

    /// The next event, or `None` once the agent has ended this executor permanently.
    pub async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Sends a task status update. It is retried until the agent has persisted it.
    pub fn update(&self, task: &TaskId, state: TaskState, message: Option<&str>) {
        self.report(TaskStatus {
            task_id: task.into(),
            state: state.into(),
            message: message.map(str::to_owned),
            ..Default::default()
        });
    }

    /// Like `update`, with a full status. The uuid, source and timestamp are filled in.
    pub fn report(&self, status: TaskStatus) {
        let _ = self
            .commands
            .send(ExecutorDriverCommand::Update(Box::new(TaskStatus {
                uuid: Some(Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes())),
                source: Some(Source::Executor.into()),
                timestamp: Some(self.clock.now().as_secs_f64()),
                ..status
            })));
    }

    /// Sends a message to the framework. It may be lost.
    pub fn message(&self, data: Bytes) {
        let _ = self.commands.send(ExecutorDriverCommand::Message(data));
    }

    /// Waits, up to a timeout, until the agent has acknowledged every update. Call this last.
    pub async fn close(self) {
        let Self {
            commands,
            mut driver,
            ..
        } = self;
        let _ = commands.send(ExecutorDriverCommand::Close);
        if tokio::time::timeout(CLOSE_TIMEOUT, &mut driver)
            .await
            .is_err()
        {
            driver.abort();
        }
    }
}

/// Maintains the subscription.
#[derive(Debug)]
struct ExecutorDriver {
    framework: FrameworkId,
    executor: ExecutorId,
    endpoint: Endpoint,
    token: Option<MetadataValue<Ascii>>,
    /// The tasks that have no acknowledged update. The agent needs only their names.
    tasks: IndexMap<TaskId, mesos::TaskInfo>,
    /// Updates that were not acknowledged, oldest first.
    updates: IndexMap<Bytes, TaskStatus>,
    closing: bool,
}

impl ExecutorDriver {
    fn from_environment(variable: impl Fn(&str) -> Option<String>) -> Result<Self, ExecutorError> {
        let required_variable =
            |name: &'static str| variable(name).ok_or(ExecutorError::Environment { name });
        fn malformed(name: &'static str, value: &str) -> impl FnOnce(String) -> ExecutorError {
            let value = value.to_owned();
            move |reason| ExecutorError::Malformed {
                name,
                value,
                reason,
            }
        }
        let framework = required_variable("MESOS_FRAMEWORK_ID")?;
        let executor = required_variable("MESOS_EXECUTOR_ID")?;
        let agent = required_variable("MESOS_AGENT_ENDPOINT")?;
        let token_name = "MESOS_EXECUTOR_AUTHENTICATION_TOKEN";
        let token = variable(token_name).map(|token| {
            let value = format!("Bearer {token}").parse();
            value.map_err(|_| malformed(token_name, "...")("not a valid token".to_owned()))
        });
        Ok(Self {
            framework: FrameworkId::parse(&framework)
                .map_err(|e| malformed("MESOS_FRAMEWORK_ID", &framework)(e.to_string()))?,
            executor: ExecutorId::parse(&executor)
                .map_err(|e| malformed("MESOS_EXECUTOR_ID", &executor)(e.to_string()))?,
            endpoint: Endpoint::from_shared(format!("http://{agent}"))
                .map_err(|e| malformed("MESOS_AGENT_ENDPOINT", &agent)(e.to_string()))?,
            token: token.transpose()?,
            tasks: IndexMap::new(),
            updates: IndexMap::new(),
            closing: false,
        })
    }

    async fn run(
        mut self,
        events: mpsc::Sender<Event>,
        mut commands: mpsc::UnboundedReceiver<ExecutorDriverCommand>,
    ) {
        while !self.is_done() {
            match self.run_connection(&events, &mut commands).await {
                ExecutorConnectionEnd::Permanent => return,
                ExecutorConnectionEnd::Lost(reason) => {
                    tracing::debug!(%reason, "not connected to the agent; retrying");
                }
            }
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }

    fn is_done(&self) -> bool {
        self.closing && self.updates.is_empty()
    }

    fn new_call(&self, kind: call::Type) -> Call {
        Call {
            executor_id: (&self.executor).into(),
            framework_id: (&self.framework).into(),
            r#type: Some(kind.into()),
            ..Default::default()
        }
    }

    fn update_call(&self, status: &TaskStatus) -> Call {
        Call {
            update: Some(call::Update {
                status: status.clone(),
            }),
            ..self.new_call(call::Type::Update)
        }
    }

    /// The unacknowledged updates that fit into SUBSCRIBE. The others are sent by the periodic
    /// retry.
    fn first_updates(&self) -> Vec<call::Update> {
        let mut len = 0;
        let fits = |status: &&TaskStatus| {
            len += status.encoded_len();
            len <= UPDATES_LEN_MAX
        };
        let first = self.updates.values().take_while(fits).cloned();
        first.map(|status| call::Update { status }).collect()
    }

    /// Runs one connection until it ends.
    async fn run_connection(
        &mut self,
        events: &mpsc::Sender<Event>,
        commands: &mut mpsc::UnboundedReceiver<ExecutorDriverCommand>,
    ) -> ExecutorConnectionEnd {
        let lost = |error: &dyn std::fmt::Display| ExecutorConnectionEnd::Lost(error.to_string());
        let channel = match allotment_security::dial::connect_clear(&self.endpoint).await {
            Ok(channel) => channel,
            Err(error) => return lost(&error),
        };
        let mut client = ExecutorClient::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX);
        let (calls, queue) = mpsc::channel(CALL_QUEUE_MAX);
        let subscribe = Call {
            subscribe: Some(call::Subscribe {
                unacknowledged_tasks: self.tasks.values().cloned().collect(),
                unacknowledged_updates: self.first_updates(),
            }),
            ..self.new_call(call::Type::Subscribe)
        };
        let _ = calls.try_send(subscribe);
        let mut request = Request::new(ReceiverStream::new(queue));
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        let mut incoming = match client.connect(request).await {
            Ok(response) => response.into_inner(),
            Err(status) => return self.on_error_status(&status),
        };
        let mut repeat = tokio::time::interval(UPDATE_RETRY_INTERVAL);
        repeat.reset();
        loop {
            tokio::select! {
                event = incoming.message() => match event {
                    Ok(Some(event)) => {
                        if !self.on_event(event, events).await {
                            return ExecutorConnectionEnd::Permanent;
                        }
                        if self.is_done() {
                            return ExecutorConnectionEnd::Permanent;
                        }
                    }
                    Ok(None) => return lost(&"the agent closed the stream"),
                    Err(status) => return self.on_error_status(&status),
                },
                command = commands.recv() => {
                    let call = match command {
                        Some(ExecutorDriverCommand::Update(status)) => {
                            let call = self.update_call(&status);
                            let uuid = status.uuid.clone().unwrap_or_default();
                            self.updates.insert(uuid, *status);
                            call
                        }
                        Some(ExecutorDriverCommand::Message(data)) => Call {
                            message: Some(call::Message { data }),
                            ..self.new_call(call::Type::Message)
                        },
                        // Even if the executor was dropped without `close`, its last updates are
                        // still delivered.
                        Some(ExecutorDriverCommand::Close) | None => {
                            self.closing = true;
                            if self.is_done() {
                                return ExecutorConnectionEnd::Permanent;
                            }
                            if command.is_none() {
                                return lost(&"the program closed the executor");
                            }
                            continue;
                        }
                    };
                    if calls.send(call).await.is_err() {
                        return lost(&"the agent is not accepting calls");
                    }
                }
                _ = repeat.tick() => {
                    for status in self.updates.values() {
                        if calls.try_send(self.update_call(status)).is_err() {
                            break;
                        }
                    }
                }
            }
        }
    }

    /// Handles an error from the agent. It is permanent if the agent no longer knows this executor.
    fn on_error_status(&self, status: &tonic::Status) -> ExecutorConnectionEnd {
        match status.code() {
            tonic::Code::InvalidArgument
            | tonic::Code::Unauthenticated
            | tonic::Code::PermissionDenied => {
                tracing::warn!(%status, "the agent rejected this executor");
                ExecutorConnectionEnd::Permanent
            }
            _ => ExecutorConnectionEnd::Lost(status.to_string()),
        }
    }

    /// Forwards an event to the program. Returns false if the program no longer receives events.
    async fn on_event(&mut self, wire: WireEvent, events: &mpsc::Sender<Event>) -> bool {
        let kind = wire.r#type();
        let mut received = Vec::new();
        match kind {
            event::Type::Subscribed => received.push(Event::Subscribed),
            event::Type::Launch => {
                received.extend(wire.launch.and_then(|l| self.on_launch(l.task)))
            }
            event::Type::LaunchGroup => {
                let tasks = wire.launch_group.map(|group| group.task_group.tasks);
                for task in tasks.into_iter().flatten() {
                    received.extend(self.on_launch(task));
                }
            }
            event::Type::Kill => {
                if let Some(kill) = wire.kill
                    && let Ok(task) = TaskId::try_from(&kill.task_id)
                {
                    let grace = kill.kill_policy.and_then(|policy| policy.grace_period);
                    let grace = grace.map(|grace| {
                        Duration::from_nanos(u64::try_from(grace.nanoseconds).unwrap_or(0))
                    });
                    received.push(Event::Kill { task, grace });
                }
            }
            event::Type::Acknowledged => {
                if let Some(acknowledged) = wire.acknowledged {
                    self.updates.shift_remove(&acknowledged.uuid);
                    if let Ok(task) = TaskId::try_from(&acknowledged.task_id) {
                        self.tasks.shift_remove(&task);
                    }
                }
            }
            event::Type::Message => {
                received.extend(wire.message.map(|message| Event::Message(message.data)));
            }
            event::Type::Shutdown => received.push(Event::Shutdown),
            event::Type::Error | event::Type::Heartbeat | event::Type::Unknown => {}
        }
        for event in received {
            if events.send(event).await.is_err() && !self.closing {
                // The program dropped its receiver without closing.
                return false;
            }
        }
        true
    }

    fn on_launch(&mut self, info: mesos::TaskInfo) -> Option<Event> {
        let id = TaskId::try_from(&info.task_id).ok()?;
        let labels = info.labels.iter().flat_map(|labels| &labels.labels);
        let task = Task {
            id: id.clone(),
            name: info.name.clone(),
            data: info.data.clone().unwrap_or_default(),
            resources: convert::resources_from_wire(&info.resources).unwrap_or_default(),
            labels: labels
                .map(|label| (label.key.clone(), label.value.clone().unwrap_or_default()))
                .collect(),
        };
        let minimal_info = mesos::TaskInfo {
            name: info.name,
            task_id: info.task_id,
            agent_id: info.agent_id,
            ..Default::default()
        };
        self.tasks.insert(id, minimal_info);
        Some(Event::Launch(task))
    }
}

/// The way in which a connection ended.
#[derive(Debug)]
enum ExecutorConnectionEnd {
    /// The subscription has ended permanently.
    Permanent,
    Lost(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(name: &str) -> Option<String> {
        Some(match name {
            "MESOS_FRAMEWORK_ID" => "m-0001".to_owned(),
            "MESOS_EXECUTOR_ID" => "e".to_owned(),
            "MESOS_AGENT_ENDPOINT" => "127.0.0.1:5051".to_owned(),
            _ => return None,
        })
    }

    #[test]
    fn a_program_that_no_agent_started_gets_an_error() {
        let error = ExecutorDriver::from_environment(|_| None)
            .unwrap_err()
            .to_string();
        assert!(error.contains("MESOS_FRAMEWORK_ID is not set"), "{error}");
        let wrong = |name: &str| match name {
            "MESOS_EXECUTOR_ID" => Some("a/b".to_owned()),
            other => environment(other),
        };
        let error = ExecutorDriver::from_environment(wrong)
            .unwrap_err()
            .to_string();
        assert!(error.contains("MESOS_EXECUTOR_ID"), "{error}");
    }

    #[tokio::test]
    async fn acknowledged_updates_are_not_resent() {
        let mut driver = ExecutorDriver::from_environment(environment).unwrap();
        let (events, mut heard) = mpsc::channel(8);
        let info = mesos::TaskInfo {
            task_id: mesos::TaskId {
                value: "t".to_owned(),
            },
            ..Default::default()
        };
        let launch = WireEvent {
            r#type: Some(event::Type::Launch.into()),
            launch: Some(event::Launch { task: info }),
            ..Default::default()
        };
        assert!(driver.on_event(launch, &events).await);
        assert!(matches!(heard.recv().await, Some(Event::Launch(_))));
        let uuid = Bytes::from_static(&[7; 16]);
        driver.updates.insert(uuid.clone(), TaskStatus::default());
        assert_eq!((driver.tasks.len(), driver.updates.len()), (1, 1));
        let acknowledged = WireEvent {
            r#type: Some(event::Type::Acknowledged.into()),
            acknowledged: Some(event::Acknowledged {
                task_id: mesos::TaskId {
                    value: "t".to_owned(),
                },
                uuid,
            }),
            ..Default::default()
        };
        assert!(driver.on_event(acknowledged, &events).await);
        assert_eq!((driver.tasks.len(), driver.updates.len()), (0, 0));
    }
}
