//! A model of an agent: the agent's side of the protocol, with containers that are modelled only by
//! their outcomes.
//!
//! [`AgentModel`] implements exactly the contract in `allot/v1/agent.proto` and decides nothing
//! else. A task's behaviour is read from its command (`sleep SECONDS`, `sleep infinity`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::AgentFeature;
use allotment_proto::internal::allot::{
    AgentMessage, MasterMessage, agent_message, master_message,
};
use allotment_proto::mesos::{TaskState, task_status};
use allotment_proto::{convert, mesos};
use allotment_types::ExponentialBackoff;
use allotment_types::{AgentId, FrameworkId, ResourceName, Resources, TaskId, Timestamp};
use bytes::Bytes;
use fastrand::Rng;

use super::agent::{AgentAction, SimTaskKey};

/// The initial and maximum retry intervals of an unacknowledged update (Mesos: 10 s doubling to 10
/// min).
const RETRY: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_secs(10), Duration::from_secs(600));

/// The interval between attempts to connect to the master.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// The time from a kill until the container ends.
const KILL_DURATION: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct ModelStatusUpdate {
    status: mesos::TaskStatus,
    retry_at: Timestamp,
    retry_interval: Duration,
}

#[derive(Debug)]
struct ModelTask {
    info: mesos::TaskInfo,
    state: TaskState,
    /// When the container ends, and in which state. `None` if it has ended or runs until it is
    /// killed.
    ends: Option<(Timestamp, TaskState)>,
    /// The unacknowledged updates, oldest first. Only the first has been sent.
    updates: VecDeque<ModelStatusUpdate>,
}

#[derive(Debug, PartialEq)]
enum ModelMasterLink {
    Down {
        retry_at: Timestamp,
    },
    Opening,
    Registered {
        ping_deadline: Timestamp,
        ping_timeout: Duration,
    },
}

/// One agent.
#[derive(Debug)]
pub(crate) struct AgentModel {
    name: String,
    total: Resources,
    rng: Rng,
    id: Option<AgentId>,
    link: ModelMasterLink,
    n_sessions: u64,
    tasks: BTreeMap<SimTaskKey, ModelTask>,
    frameworks: BTreeMap<FrameworkId, mesos::FrameworkInfo>,
    /// The times of container exits and retries, ordered so that finding the next one is cheap.
    alarms: BTreeSet<(Timestamp, SimTaskKey)>,
}

impl AgentModel {
    pub(crate) fn new(name: String, total: Resources, rng: Rng, starts_at: Timestamp) -> Self {
        Self {
            name,
            total,
            rng,
            id: None,
            link: ModelMasterLink::Down {
                retry_at: starts_at,
            },
            n_sessions: 0,
            tasks: BTreeMap::new(),
            frameworks: BTreeMap::new(),
            alarms: BTreeSet::new(),
        }
    }

    pub(crate) fn id(&self) -> Option<&AgentId> {
        self.id.as_ref()
    }

    pub(crate) fn total(&self) -> &Resources {
        &self.total
    }

    pub(crate) fn is_registered(&self) -> bool {
        matches!(self.link, ModelMasterLink::Registered { .. })
    }

    pub(crate) fn updates_pending(&self) -> usize {
        self.tasks.values().map(|task| task.updates.len()).sum()
    }

    /// When [`Self::on_tick`] is due.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let link = match self.link {
            ModelMasterLink::Down { retry_at } => Some(retry_at),
            ModelMasterLink::Opening => None,
            ModelMasterLink::Registered { ping_deadline, .. } => Some(ping_deadline),
        };
        let alarm = self.alarms.first().map(|(at, _)| *at);
        link.into_iter().chain(alarm).min()
    }

    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Vec<AgentAction> {
        let mut actions = Vec::new();
        match self.link {
            ModelMasterLink::Down { retry_at } if retry_at <= now => {
                self.link = ModelMasterLink::Opening;
                actions.push(AgentAction::Connect);
            }
            ModelMasterLink::Registered { ping_deadline, .. } if ping_deadline <= now => {
                actions.push(AgentAction::Disconnect);
                self.on_closed(now);
            }
            ModelMasterLink::Down { .. }
            | ModelMasterLink::Opening
            | ModelMasterLink::Registered { .. } => {}
        }
        while let Some((at, key)) = self.alarms.first().cloned()
            && at <= now
        {
            self.alarms.pop_first();
            self.on_alarm(now, &key, &mut actions);
        }
        actions
    }

    fn on_alarm(&mut self, now: Timestamp, key: &SimTaskKey, actions: &mut Vec<AgentAction>) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        if let Some((at, outcome)) = task.ends
            && at <= now
        {
            task.ends = None;
            actions.push(AgentAction::Ended { key: key.clone() });
            self.update(now, key, outcome, actions);
            return;
        }
        let due = task.updates.front().is_some_and(|u| u.retry_at <= now);
        if due {
            self.send_first(now, key, actions);
        }
    }

    /// Registers with the master once the stream is open.
    pub(crate) fn on_connected(&mut self) -> Vec<AgentAction> {
        self.n_sessions += 1;
        let has_gpus = !self.total.scalar(&ResourceName::GPUS).is_zero();
        let info = mesos::AgentInfo {
            features: Vec::from_iter(has_gpus.then_some(AgentFeature::GpuShares.into())),
            hostname: self.name.clone(),
            port: Some(5051),
            resources: convert::resources_to_wire(&self.total, None),
            id: self.id.as_ref().map(Into::into),
            ..Default::default()
        };
        let tasks = self.tasks.iter().map(|(key, task)| allot::TaskRecord {
            framework_id: (&key.0).into(),
            task: task.info.clone(),
            state: task.state.into(),
            details: None,
        });
        let register = allot::Register {
            agent: info,
            url: format!("http://{}:5051", self.name),
            version: allotment_proto::VERSION.to_owned(),
            boot_id: "boot".to_owned(),
            tasks: tasks.collect(),
            frameworks: self.frameworks.values().cloned().collect(),
            // No simulated framework has executors.
            executors: Vec::new(),
            host: None,
            attempt: Some(allot::Attempt {
                process: 1,
                number: self.n_sessions,
            }),
            remaining_seconds: None,
        };
        vec![send(agent_message::Message::Register(register))]
    }

    pub(crate) fn on_closed(&mut self, now: Timestamp) {
        self.link = ModelMasterLink::Down {
            retry_at: now + RECONNECT_INTERVAL,
        };
    }

    pub(crate) fn on_message(
        &mut self,
        now: Timestamp,
        message: MasterMessage,
    ) -> Vec<AgentAction> {
        use master_message::Message as M;
        let mut actions = Vec::new();
        if let ModelMasterLink::Registered {
            ping_deadline,
            ping_timeout,
        } = &mut self.link
        {
            *ping_deadline = now + *ping_timeout;
        }
        match message.message {
            Some(M::Registered(registered)) => self.on_registered(now, &registered, &mut actions),
            Some(M::Rejected(_)) => {
                // The master no longer knows this agent: start over as a new agent, without tasks.
                self.id = None;
                for (key, task) in std::mem::take(&mut self.tasks) {
                    if !convert::is_terminal(task.state) {
                        actions.push(AgentAction::Ended { key });
                    }
                }
                self.alarms.clear();
            }
            Some(M::ApplyResources(apply)) => {
                if let Ok(total) = convert::resources_from_wire(&apply.total) {
                    self.total = total;
                }
            }
            Some(M::Launch(launch)) => self.on_launch(now, launch, &mut actions),
            Some(M::Kill(kill)) => {
                if let Some(key) = key(&kill.framework_id, &kill.task_id) {
                    self.kill(now, &key);
                }
            }
            Some(M::Acknowledge(ack)) => {
                if let Some(key) = key(&ack.framework_id, &ack.task_id) {
                    self.on_acknowledge(now, &key, &ack.uuid, &mut actions);
                }
            }
            Some(M::ShutdownFramework(shutdown)) => {
                if let Ok(framework) = FrameworkId::try_from(&shutdown.framework_id) {
                    self.on_shutdown(&framework, &mut actions);
                }
            }
            Some(M::Ping(ping)) => {
                let pong = allot::Pong {
                    sequence: ping.sequence,
                };
                actions.push(send(agent_message::Message::Pong(pong)));
            }
            Some(
                M::ExecutorMessage(_)
                | M::ShutdownExecutor(_)
                | M::UsageRecorded(_)
                | M::Network(_),
            )
            | None => {}
        }
        actions
    }

    fn on_registered(
        &mut self,
        now: Timestamp,
        registered: &allot::Registered,
        actions: &mut Vec<AgentAction>,
    ) {
        self.id = AgentId::try_from(&registered.agent_id).ok();
        let ping_timeout =
            Duration::from_secs_f64(registered.ping_timeout_seconds.clamp(1.0, 3600.0));
        self.link = ModelMasterLink::Registered {
            ping_deadline: now + ping_timeout,
            ping_timeout,
        };
        let keys: Vec<SimTaskKey> = self.tasks.keys().cloned().collect();
        for key in keys {
            self.send_first(now, &key, actions);
        }
    }

    fn on_launch(&mut self, now: Timestamp, launch: allot::Launch, actions: &mut Vec<AgentAction>) {
        let Some(Ok(framework)) = launch.framework.id.as_ref().map(FrameworkId::try_from) else {
            return;
        };
        self.frameworks.insert(framework.clone(), launch.framework);
        for info in launch.tasks {
            let Ok(id) = TaskId::try_from(&info.task_id) else {
                continue;
            };
            let key = (framework.clone(), id);
            if self.tasks.contains_key(&key) {
                continue;
            }
            let ends = lifetime(&info).map(|d| (now + d, TaskState::TaskFinished));
            if let Some((at, _)) = ends {
                self.alarms.insert((at, key.clone()));
            }
            let resources = convert::resources_from_wire(&info.resources).unwrap_or_default();
            let task = ModelTask {
                info,
                state: TaskState::TaskStaging,
                ends,
                updates: VecDeque::new(),
            };
            self.tasks.insert(key.clone(), task);
            actions.push(AgentAction::Started {
                key: key.clone(),
                resources,
            });
            self.update(now, &key, TaskState::TaskRunning, actions);
        }
    }

    fn kill(&mut self, now: Timestamp, key: &SimTaskKey) {
        if let Some(task) = self.tasks.get_mut(key)
            && !convert::is_terminal(task.state)
        {
            let at = now + KILL_DURATION;
            task.ends = Some((at, TaskState::TaskKilled));
            self.alarms.insert((at, key.clone()));
        }
    }

    fn on_shutdown(&mut self, framework: &FrameworkId, actions: &mut Vec<AgentAction>) {
        let gone: Vec<SimTaskKey> = self
            .tasks
            .keys()
            .filter(|(f, _)| f == framework)
            .cloned()
            .collect();
        for key in gone {
            if let Some(task) = self.tasks.remove(&key)
                && !convert::is_terminal(task.state)
            {
                actions.push(AgentAction::Ended { key });
            }
        }
        self.frameworks.remove(framework);
    }

    fn on_acknowledge(
        &mut self,
        now: Timestamp,
        key: &SimTaskKey,
        uuid: &Bytes,
        actions: &mut Vec<AgentAction>,
    ) {
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let first = task.updates.front().and_then(|u| u.status.uuid.as_ref());
        if first != Some(uuid) {
            return;
        }
        task.updates.pop_front();
        if task.updates.is_empty() {
            if convert::is_terminal(task.state) {
                self.tasks.remove(key);
            }
        } else {
            self.send_first(now, key, actions);
        }
    }

    /// Queues a status update. It is sent once the earlier ones are acknowledged.
    fn update(
        &mut self,
        now: Timestamp,
        key: &SimTaskKey,
        state: TaskState,
        actions: &mut Vec<AgentAction>,
    ) {
        let uuid = Bytes::copy_from_slice(&self.rng.u128(..).to_be_bytes());
        let agent_id = self.id.as_ref().map(Into::into);
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        task.state = state;
        let status = mesos::TaskStatus {
            task_id: (&key.1).into(),
            state: state.into(),
            source: Some(task_status::Source::Executor.into()),
            agent_id,
            timestamp: Some(now.as_secs_f64()),
            uuid: Some(uuid.clone()),
            ..Default::default()
        };
        task.updates.push_back(ModelStatusUpdate {
            status,
            retry_at: Timestamp::MAX,
            retry_interval: RETRY.first,
        });
        let alone = task.updates.len() == 1;
        actions.push(AgentAction::Updated {
            key: key.clone(),
            uuid,
        });
        if alone {
            self.send_first(now, key, actions);
        }
    }

    fn send_first(&mut self, now: Timestamp, key: &SimTaskKey, actions: &mut Vec<AgentAction>) {
        if !self.is_registered() {
            return;
        }
        let Some(task) = self.tasks.get_mut(key) else {
            return;
        };
        let latest_state = task.state.into();
        let Some(update) = task.updates.front_mut() else {
            return;
        };
        self.alarms.remove(&(update.retry_at, key.clone()));
        update.retry_at = now + update.retry_interval;
        update.retry_interval = RETRY.after(update.retry_interval);
        self.alarms.insert((update.retry_at, key.clone()));
        actions.push(send(agent_message::Message::Update(allot::StatusUpdate {
            framework_id: (&key.0).into(),
            status: update.status.clone(),
            latest_state,
        })));
    }
}

fn send(message: agent_message::Message) -> AgentAction {
    AgentAction::Send(Box::new(AgentMessage {
        message: Some(message),
    }))
}

fn key(framework: &mesos::FrameworkId, task: &mesos::TaskId) -> Option<SimTaskKey> {
    Some((
        FrameworkId::try_from(framework).ok()?,
        TaskId::try_from(task).ok()?,
    ))
}

/// How long `sleep SECONDS` runs, or `None` for a task that runs until it is killed.
fn lifetime(task: &mesos::TaskInfo) -> Option<Duration> {
    let command = task.command.as_ref()?;
    super::agent_setup::lifetime(if command.shell() {
        command.value.as_slice()
    } else {
        &command.arguments
    })
}
