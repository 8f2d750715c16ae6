//! One simulated agent of a [`Fleet`](super::fleet::Fleet): its sessions and its tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::{TaskState, task_status};
use allotment_proto::{convert, mesos};
use allotment_types::{ExponentialBackoff, Resources};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;

use super::encoded;
use super::fleet::{BRIEF, FleetCounters};
use super::observer::{FleetCommand, FleetObserver, FleetTaskKey, SkimmedMessage};
use super::shared_connection::{LeaderConnection, SharedLeaderLink};
use super::wire::{FleetAgentStream, NextLeader};

/// The pause after a session, doubled after each failed one.
const BACK_OFF: Duration = Duration::from_millis(100);

type AgentSendStream = h2::SendStream<Bytes>;

pub(super) struct FleetAgent {
    number: usize,
    info: mesos::AgentInfo,
    counts: Arc<FleetCounters>,
    /// The tasks, encoded for the next registration.
    tasks: BTreeMap<FleetTaskKey, Bytes>,
    frameworks: BTreeMap<String, mesos::FrameworkInfo>,
    /// The updates that await acknowledgement, by task.
    unacknowledged: BTreeMap<FleetTaskKey, allot::StatusUpdate>,
    n_updates: u64,
    n_sessions: u64,
    /// The master to connect to when the session ends, and the period over which agents spread
    /// their reconnections.
    next: Option<NextLeader>,
    spread: Duration,
    /// The number of sessions since it was last registered.
    n_failures: u32,
    observer: Option<Arc<dyn FleetObserver>>,
    commands: Option<mpsc::UnboundedReceiver<FleetCommand>>,
}

impl FleetAgent {
    pub(super) fn new(number: usize, resources: &Resources, counts: Arc<FleetCounters>) -> Self {
        let info = mesos::AgentInfo {
            hostname: format!("agent-{number}"),
            resources: convert::resources_to_wire(resources, None),
            ..Default::default()
        };
        Self {
            number,
            info,
            counts,
            tasks: BTreeMap::new(),
            frameworks: BTreeMap::new(),
            unacknowledged: BTreeMap::new(),
            n_updates: 0,
            n_sessions: 0,
            next: None,
            spread: Duration::ZERO,
            n_failures: 0,
            observer: None,
            commands: None,
        }
    }

    /// Sets the observer, and returns the sender for commands.
    pub(super) fn observe(
        &mut self,
        observer: Arc<dyn FleetObserver>,
    ) -> mpsc::UnboundedSender<FleetCommand> {
        use mesos::agent_info::Feature;
        let (sender, receiver) = mpsc::unbounded_channel();
        // Frameworks build other tasks for an agent without today's features.
        self.info.features = [Feature::Startup, Feature::Groups, Feature::Wrapper]
            .map(i32::from)
            .into();
        (self.observer, self.commands) = (Some(observer), Some(receiver));
        sender
    }

    /// Runs one session after another, indefinitely.
    pub(super) async fn run(mut self, line: Arc<SharedLeaderLink>, has_standby: bool) {
        let mut connection = 0;
        loop {
            let next = self.next.take();
            if let Some(NextLeader::Successor(_)) = next {
                tokio::time::sleep(self.spread.mul_f64(fastrand::f64())).await;
            }
            let leader_connection = line.reconnect_after(connection, next.as_ref()).await;
            connection = leader_connection.number;
            if next.is_none() && self.info.id.is_some() {
                tokio::time::sleep(leader_connection.spread.mul_f64(fastrand::f64())).await;
            }
            // Start the next session regardless of how this one ended.
            let _ = self
                .session(&leader_connection, has_standby.then_some(&line))
                .await;
            let back_off = ExponentialBackoff::new(BACK_OFF, BACK_OFF * 64).delay(self.n_failures);
            self.n_failures += 1;
            tokio::time::sleep(back_off.mul_f64(0.5 + fastrand::f64() / 2.0)).await;
        }
    }

    /// Runs one session. `standby` is set if the agent is to keep a connection to the successor.
    async fn session(
        &mut self,
        leader_connection: &LeaderConnection,
        standby: Option<&Arc<SharedLeaderLink>>,
    ) -> Result<(), h2::Error> {
        let registration = self.registration();
        let session = leader_connection
            .connection
            .connect(registration, leader_connection.lost())
            .await;
        let Some(session) = session else {
            return Ok(());
        };
        let FleetAgentStream {
            mut out,
            mut incoming,
            next,
            spread,
        } = session;
        (self.next, self.spread) = (next, spread);
        let mut is_registered = false;
        loop {
            let frame = match self.commands.as_mut().filter(|_| is_registered) {
                None => incoming.next_frame().await,
                Some(commands) => tokio::select! {
                    frame = incoming.next_frame() => frame,
                    Some(command) = commands.recv() => {
                        self.on_command(&mut out, command)?;
                        continue;
                    }
                },
            };
            let Some(frame) = frame else { break };
            if self.take_network_update(&mut out, &frame)? {
                continue;
            }
            let Ok(message) = allot::MasterMessage::decode(frame) else {
                break;
            };
            match message.message {
                Some(MasterMessageKind::Registered(registered)) => {
                    self.info.id = Some(registered.agent_id);
                    self.n_failures = 0;
                    if let (Some(line), Some(NextLeader::Successor(successor))) =
                        (standby, &self.next)
                    {
                        line.stand_by(leader_connection, successor.clone(), self.spread);
                    }
                    self.counts.on_registered(registered.master_id);
                    for update in self.unacknowledged.values().cloned().collect::<Vec<_>>() {
                        send(&mut out, AgentMessageKind::Update(update))?;
                    }
                    is_registered = true;
                    if let Some(observer) = &self.observer {
                        if let Some(interest) = observer.network_interest(self.number) {
                            send(&mut out, AgentMessageKind::NetworkInterest(interest))?;
                        }
                        let report = observer.network_report(self.number);
                        send(&mut out, AgentMessageKind::Network(report))?;
                    }
                }
                Some(MasterMessageKind::Kill(kill)) => {
                    let key = (kill.framework_id.value, kill.task_id.value);
                    self.end_task(&mut out, key, TaskState::TaskKilled)?;
                }
                Some(MasterMessageKind::UsageRecorded(recorded)) => {
                    if let Some(observer) = &self.observer {
                        observer.on_usage_recorded(self.number, recorded.sequence);
                    }
                }
                Some(MasterMessageKind::Launch(launch)) => self.on_launch(&mut out, launch)?,
                Some(MasterMessageKind::Acknowledge(acknowledge)) => {
                    self.on_acknowledge(acknowledge)
                }
                Some(MasterMessageKind::Ping(ping)) => {
                    let sequence = ping.sequence;
                    send(&mut out, AgentMessageKind::Pong(allot::Pong { sequence }))?;
                }
                Some(MasterMessageKind::ShutdownFramework(gone)) => {
                    let gone = &gone.framework_id.value;
                    self.tasks.retain(|(framework, _), _| framework != gone);
                    self.unacknowledged
                        .retain(|(framework, _), _| framework != gone);
                }
                Some(
                    MasterMessageKind::Rejected(_)
                    | MasterMessageKind::ApplyResources(_)
                    | MasterMessageKind::ExecutorMessage(_)
                    | MasterMessageKind::ShutdownExecutor(_)
                    | MasterMessageKind::Network(_),
                )
                | None => {}
            }
        }
        Ok(())
    }

    fn on_command(
        &mut self,
        out: &mut AgentSendStream,
        command: FleetCommand,
    ) -> Result<(), h2::Error> {
        match command {
            FleetCommand::Finish(key) => self.end_task(out, key, TaskState::TaskFinished),
            FleetCommand::Report(usage) => send(out, AgentMessageKind::Usage(usage)),
        }
    }

    /// Acknowledges the frame if it completes a network update. Returns whether it is part of one.
    fn take_network_update(
        &self,
        out: &mut AgentSendStream,
        frame: &Bytes,
    ) -> Result<bool, h2::Error> {
        let Some(observer) = &self.observer else {
            return Ok(false);
        };
        let Some(update) = SkimmedMessage::decode(&frame[..])
            .ok()
            .and_then(|it| it.network)
        else {
            return Ok(false);
        };
        let applied = (!update.more()).then_some(update.revision);
        observer.on_network_update(self.number, frame, applied);
        if let Some(revision) = applied {
            let applied = allot::NetworkApplied { revision };
            send(out, AgentMessageKind::NetworkApplied(applied))?;
        }
        Ok(true)
    }

    /// Reports the end of a task, unless it has ended.
    fn end_task(
        &mut self,
        out: &mut AgentSendStream,
        key: FleetTaskKey,
        state: TaskState,
    ) -> Result<(), h2::Error> {
        let latest = self.unacknowledged.get(&key);
        if !self.tasks.contains_key(&key)
            || latest.is_some_and(|update| convert::is_terminal(update.latest_state()))
        {
            return Ok(());
        }
        if let Some(observer) = &self.observer {
            observer.on_end(self.number, &key.1);
        }
        let (framework, task) = key.clone();
        let framework = mesos::FrameworkId { value: framework };
        let mut update = self.update(&framework, &mesos::TaskId { value: task }, state);
        update.status.sandbox = Some(Default::default());
        send(out, AgentMessageKind::Update(update.clone()))?;
        self.unacknowledged.insert(key, update);
        Ok(())
    }

    fn registration(&mut self) -> Bytes {
        self.n_sessions += 1;
        let url = self.observer.as_ref().map(|observer| observer.url());
        let register = allot::Register {
            remaining_seconds: None,
            agent: self.info.clone(),
            url: url.unwrap_or("http://127.0.0.1:1").to_owned(),
            version: "simulated".to_owned(),
            boot_id: "one".to_owned(),
            tasks: Vec::new(),
            frameworks: self.frameworks.values().cloned().collect(),
            executors: Vec::new(),
            host: None,
            attempt: Some(allot::Attempt {
                process: self.number as u64,
                number: self.n_sessions,
            }),
        };
        encoded::registration(&register, self.tasks.values())
    }

    fn on_launch(
        &mut self,
        out: &mut AgentSendStream,
        launch: allot::Launch,
    ) -> Result<(), h2::Error> {
        let framework = launch.framework;
        let Some(framework_id) = framework.id.clone() else {
            return Ok(());
        };
        let n = launch.tasks.len() as u64;
        self.counts.launched.fetch_add(n, Ordering::Relaxed);
        self.frameworks
            .entry(framework_id.value.clone())
            .or_insert(framework);
        if let Some(observer) = &self.observer {
            observer.on_launch(self.number, &framework_id.value, &launch.tasks);
        }
        for mut task in launch.tasks {
            let state = if task.name.starts_with(BRIEF) {
                TaskState::TaskFinished
            } else {
                TaskState::TaskRunning
            };
            let key = (framework_id.value.clone(), task.task_id.value.clone());
            let mut update = self.update(&framework_id, &task.task_id, state);
            update.status.healthy = task.health_check.is_some().then_some(true);
            send(out, AgentMessageKind::Update(update.clone()))?;
            self.unacknowledged.insert(key.clone(), update);
            // Two million environments would not fit beside the master's copies.
            if self.observer.is_some() {
                task.command = None;
            }
            let record = allot::TaskRecord {
                framework_id: framework_id.clone(),
                task,
                state: state.into(),
                details: None,
            };
            self.tasks.insert(key, encoded::task(record));
        }
        Ok(())
    }

    fn update(
        &mut self,
        framework_id: &mesos::FrameworkId,
        task_id: &mesos::TaskId,
        state: TaskState,
    ) -> allot::StatusUpdate {
        self.n_updates += 1;
        let mut uuid = (self.number as u64).to_be_bytes().to_vec();
        uuid.extend(self.n_updates.to_be_bytes());
        allot::StatusUpdate {
            framework_id: framework_id.clone(),
            status: mesos::TaskStatus {
                task_id: task_id.clone(),
                state: state.into(),
                source: Some(task_status::Source::Executor.into()),
                agent_id: self.info.id.clone(),
                uuid: Some(uuid.into()),
                ..Default::default()
            },
            latest_state: state.into(),
        }
    }

    fn on_acknowledge(&mut self, acknowledge: allot::Acknowledge) {
        let key = (acknowledge.framework_id.value, acknowledge.task_id.value);
        let known = self.unacknowledged.get(&key);
        let Some(update) = known.filter(|u| u.status.uuid.as_ref() == Some(&acknowledge.uuid))
        else {
            return;
        };
        let count = if convert::is_terminal(update.latest_state()) {
            self.tasks.remove(&key);
            &self.counts.closed
        } else {
            &self.counts.settled
        };
        count.fetch_add(1, Ordering::Relaxed);
        self.unacknowledged.remove(&key);
    }
}

fn send(out: &mut AgentSendStream, payload: AgentMessageKind) -> Result<(), h2::Error> {
    out.send_data(encoded::message(payload), false)
}
