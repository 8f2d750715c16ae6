//! Simulated agents that use the agent protocol over real gRPC, and whose tasks cost nothing. A
//! task whose name starts with [`BRIEF`] finishes at launch; any other keeps running.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use allotment_proto::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::{TaskState, task_status};
use allotment_proto::{allot, convert, mesos};
use allotment_types::ExponentialBackoff;
use allotment_types::Resources;
use bytes::Bytes;
use tokio::task::JoinSet;

use super::encoded;
use super::processes::{MasterTrio, until};
use super::shared_connection::{LeaderConnection, SharedLeaderLink};
use super::wire::{FleetAgentStream, NextLeader};
use crate::report::clock;

/// The name prefix of tasks that finish immediately.
pub(super) const BRIEF: &str = "brief-";
/// Beyond this many connections, agents share them. Each uses a file here and one at the master.
const CONNECTIONS_MAX: usize = 5_000;

/// The pause after a session, doubled after each failed one.
const BACK_OFF: Duration = Duration::from_millis(100);

type AgentSendStream = h2::SendStream<Bytes>;

/// Counters shared by all agents of a fleet.
#[derive(Debug, Default)]
pub(super) struct FleetCounters {
    registered: Mutex<BTreeMap<String, ObservedLeadership>>,
    /// Tasks that arrived.
    pub(super) launched: AtomicU64,
    /// Acknowledgements of terminal updates.
    pub(super) closed: AtomicU64,
    /// Long-running tasks whose first update was acknowledged.
    pub(super) settled: AtomicU64,
    /// Standby connections that were opened.
    pub(super) standbys: AtomicU64,
    pub(super) full_handshakes: AtomicU64,
    pub(super) resumed_handshakes: AtomicU64,
}

/// One leadership, as the agents observe it.
#[derive(Debug, Clone, Copy)]
pub(super) struct ObservedLeadership {
    /// When its first agent registered.
    pub(super) since: Instant,
    /// The number of agents registered so far.
    pub(super) n_agents: usize,
}

impl FleetCounters {
    /// All leaderships so far, by their master IDs.
    pub(super) fn leaderships(&self) -> BTreeMap<String, ObservedLeadership> {
        let registered = self.registered.lock();
        registered.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Many simulated agents, which stop when this is dropped.
#[derive(Debug)]
pub(super) struct Fleet {
    pub(super) counts: Arc<FleetCounters>,
    pub(super) n_lines: u64,
    _agents: JoinSet<()>,
}

impl Fleet {
    /// Starts `n` agents with these resources each. Must be called within a runtime.
    pub(super) fn start(trio: &MasterTrio, n: usize, resources: &Resources) -> Self {
        let masters = &trio.addresses();
        let counts = Arc::new(FleetCounters::default());
        let per_line = n.div_ceil(CONNECTIONS_MAX).max(1);
        let mut agents = JoinSet::new();
        let new = || {
            Arc::new(SharedLeaderLink::new(
                masters,
                trio.agent(),
                Arc::clone(&counts),
            ))
        };
        let mut line = new();
        for number in 0..n {
            if number % per_line == 0 {
                line = new();
            }
            let agent = FleetAgent::new(number, resources, Arc::clone(&counts));
            agents.spawn(agent.run(Arc::clone(&line), trio.has_standby));
        }
        let _agents = agents;
        let n_lines = n.div_ceil(per_line) as u64;
        Self {
            counts,
            n_lines,
            _agents,
        }
    }

    /// Waits until `n` agents have registered with one leader.
    pub(super) fn wait_for(&self, n: usize) -> anyhow::Result<()> {
        until("every agent registered", || {
            let leaderships = self.counts.leaderships();
            leaderships
                .values()
                .any(|leadership| leadership.n_agents >= n)
                .then_some(())
        })
    }
}

type FleetTaskKey = (String, String);

struct FleetAgent {
    number: u64,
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
}

impl FleetAgent {
    fn new(number: usize, resources: &Resources, counts: Arc<FleetCounters>) -> Self {
        let info = mesos::AgentInfo {
            hostname: format!("agent-{number}"),
            resources: convert::resources_to_wire(resources, None),
            ..Default::default()
        };
        Self {
            number: number as u64,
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
        }
    }

    /// Runs one session after another, indefinitely.
    async fn run(mut self, line: Arc<SharedLeaderLink>, has_standby: bool) {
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
        while let Some(message) = incoming.next::<allot::MasterMessage>().await {
            match message.message {
                Some(MasterMessageKind::Registered(registered)) => {
                    self.info.id = Some(registered.agent_id);
                    self.n_failures = 0;
                    if let (Some(line), Some(NextLeader::Successor(successor))) =
                        (standby, &self.next)
                    {
                        line.stand_by(leader_connection, successor.clone(), self.spread);
                    }
                    let registered_with = registered.master_id;
                    {
                        let counts = self.counts.registered.lock();
                        let mut counts = counts.unwrap_or_else(PoisonError::into_inner);
                        let leadership =
                            counts
                                .entry(registered_with)
                                .or_insert_with(|| ObservedLeadership {
                                    since: clock(),
                                    n_agents: 0,
                                });
                        leadership.n_agents += 1;
                    }
                    for update in self.unacknowledged.values().cloned().collect::<Vec<_>>() {
                        send(&mut out, AgentMessageKind::Update(update))?;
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
                    MasterMessageKind::Kill(_)
                    | MasterMessageKind::Rejected(_)
                    | MasterMessageKind::ApplyResources(_)
                    | MasterMessageKind::ExecutorMessage(_)
                    | MasterMessageKind::ShutdownExecutor(_)
                    | MasterMessageKind::UsageRecorded(_)
                    | MasterMessageKind::Network(_),
                )
                | None => {}
            }
        }
        Ok(())
    }

    fn registration(&mut self) -> Bytes {
        self.n_sessions += 1;
        let register = allot::Register {
            remaining_seconds: None,
            agent: self.info.clone(),
            url: "http://127.0.0.1:1".to_owned(),
            version: "simulated".to_owned(),
            boot_id: "one".to_owned(),
            tasks: Vec::new(),
            frameworks: self.frameworks.values().cloned().collect(),
            executors: Vec::new(),
            host: None,
            attempt: Some(allot::Attempt {
                process: self.number,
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
        for task in launch.tasks {
            let state = if task.name.starts_with(BRIEF) {
                TaskState::TaskFinished
            } else {
                TaskState::TaskRunning
            };
            let key = (framework_id.value.clone(), task.task_id.value.clone());
            let update = self.update(&framework_id, &task.task_id, state);
            send(out, AgentMessageKind::Update(update.clone()))?;
            self.unacknowledged.insert(key.clone(), update);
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
        let mut uuid = self.number.to_be_bytes().to_vec();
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
