//! The real master, SDK session and batch queue with model agents, on virtual time.
//!
//! Messages arrive at once and in order, and nothing fails. Every run is recorded from what the
//! agents do, independently of the master's and the queue's accounting.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_batch::internal::core::{JobAction, QueueCore, QueueEffect, QueueInput, QueueReply};
use allotment_framework_sdk::runtime::{Framework, Input, InputOf};
use allotment_framework_sdk::session::{self, Session};
use allotment_framework_sdk::{Event, Extras};
use allotment_master::internal::core::{
    ConnId, CoreRequestId, MasterCore, MasterEffect, MasterInput,
};
use allotment_proto::internal::allot::AgentFeature;
use allotment_proto::internal::allot::{self, agent_message};
use allotment_proto::{mesos, scheduler};
use allotment_types::{TaskId, Timestamp};

use super::cores;
use super::error::ReplayError;
use super::pace::TimerPace;
use super::setup::ReplaySetup;
use crate::actors::agent::AgentAction;
use crate::actors::agent_model::AgentModel;

/// An agent's connection has the agent's index.
const QUEUE_CONN: ConnId = ConnId(u64::MAX);
/// The queue's limit for one request.
const CLUSTERS_PER_REQUEST: usize = 1000;
/// After this many timers in one instant the clock advances, as a real one would.
const TIMERS_PER_INSTANT_MAX: u32 = 1000;

/// One run of one node of a job.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeRun {
    /// Jobs are numbered from 0, in the order of their submission.
    pub(super) job: usize,
    pub(super) start: Timestamp,
    pub(super) end: Option<Timestamp>,
}

enum Message {
    Master(Box<MasterInput>),
    Queue(Box<scheduler::Event>),
    Agent(usize, Box<allot::MasterMessage>),
}

struct ModelAgent {
    model: AgentModel,
    attributes: Vec<mesos::Attribute>,
    n_running: usize,
    wake_at: Timestamp,
}

pub(super) struct ReplayCluster {
    now: Timestamp,
    pace: TimerPace,
    n_timers_now: u32,
    master: MasterCore,
    session: Session,
    queue: QueueCore,
    agents: Vec<ModelAgent>,
    teams_share_gpus: bool,
    agent_wakes: BTreeSet<(Timestamp, usize)>,
    messages: VecDeque<Message>,
    /// The index in `runs` of each task that has not ended.
    running: BTreeMap<TaskId, usize>,
    pub(super) runs: Vec<NodeRun>,
    /// The jobs that ran to their end.
    pub(super) completed: Vec<usize>,
}

fn failure(description: impl std::fmt::Display) -> ReplayError {
    let description = description.to_string();
    ReplayError::Cluster { description }
}

/// Each job is a cluster of its own, and the queue numbers clusters from 1.
const fn job_of_cluster(cluster: u32) -> usize {
    cluster as usize - 1
}

impl ReplayCluster {
    /// Starts the cluster, and runs it until the agents and the queue are connected.
    pub(super) fn start(setup: &ReplaySetup, seed: u64) -> Result<Self, ReplayError> {
        let (now, mut rng) = (Timestamp::ZERO, fastrand::Rng::with_seed(seed));
        let agents = setup.agents.iter().map(|agent| {
            let (model, attributes) = cores::agent(agent, &mut rng);
            ModelAgent {
                model,
                attributes,
                n_running: 0,
                wake_at: now,
            }
        });
        let mut cluster = Self {
            now,
            pace: TimerPace::new(setup.runs_every_timer, setup.preempt_after),
            n_timers_now: 0,
            agents: agents.collect(),
            teams_share_gpus: setup.teams_share_gpus,
            master: cores::master(setup)?,
            session: cores::session(&mut rng)?,
            queue: cores::queue(setup, &mut rng),
            agent_wakes: (0..setup.agents.len()).map(|at| (now, at)).collect(),
            messages: VecDeque::new(),
            running: BTreeMap::new(),
            runs: Vec::new(),
            completed: Vec::new(),
        };
        cluster.pace.on_event(now);
        cluster.advance_to(Timestamp::from_secs(1))?;
        for request in cores::role_requests(setup) {
            let id = CoreRequestId(0);
            cluster.step_master(MasterInput::Request { id, request })?;
        }
        for request in setup.accounts.iter().cloned() {
            cluster.notify_queue(QueueInput::SetAccount { ticket: 0, request })?;
        }
        cluster.advance_to(Timestamp::from_secs(2))?;
        Ok(cluster)
    }

    pub(super) const fn now(&self) -> Timestamp {
        self.now
    }

    pub(super) fn has_waiting_jobs(&self) -> bool {
        self.queue.idle() > 0
    }

    pub(super) fn submit(&mut self, jobs: &[allot::ClusterSubmission]) -> Result<(), ReplayError> {
        self.pace.on_event(self.now);
        jobs.chunks(CLUSTERS_PER_REQUEST).try_for_each(|clusters| {
            let clusters = clusters.to_vec();
            let request = allot::SubmitJobsRequest { clusters };
            self.notify_queue(QueueInput::Submit { ticket: 0, request })
        })
    }

    pub(super) fn remove(&mut self, jobs: impl Iterator<Item = usize>) -> Result<(), ReplayError> {
        self.pace.on_event(self.now);
        let selection = allot::JobSelection {
            clusters: jobs.flat_map(|job| u32::try_from(job + 1)).collect(),
            ..Default::default()
        };
        self.notify_queue(QueueInput::Act {
            ticket: 0,
            action: JobAction::Remove,
            selection,
            reason: None,
        })
    }

    /// Runs until no job has started or ended for this long.
    pub(super) fn settle(&mut self, quiet: Duration) -> Result<(), ReplayError> {
        while self.now < self.pace.last_event() + quiet {
            self.advance_to(self.pace.last_event() + quiet)?;
        }
        Ok(())
    }

    /// Runs until nothing runs, and nothing has started for this long.
    pub(super) fn drain(&mut self, quiet: Duration) -> Result<(), ReplayError> {
        self.settle(quiet)?;
        while !self.running.is_empty() {
            self.advance_to(self.now + quiet)?;
            self.settle(quiet)?;
        }
        Ok(())
    }

    /// Checks the master's invariants.
    pub(super) fn check(&self) -> Result<(), ReplayError> {
        self.master.check().map_err(failure)
    }

    /// Handles everything that is due before `end`.
    pub(super) fn advance_to(&mut self, end: Timestamp) -> Result<(), ReplayError> {
        loop {
            self.deliver_messages()?;
            let (master, session) = (self.master.next_deadline(), self.session.next_deadline());
            let deadlines = [master, session, self.queue.next_deadline()];
            let timers = deadlines.into_iter().flatten().min().and_then(|deadline| {
                (self.pace).run_at(deadline.max(self.now), self.has_waiting_jobs())
            });
            let wake = self.agent_wakes.first().copied();
            let next = timers.into_iter().chain(wake.map(|(at, _)| at)).min();
            let at = next.map_or(end, |at| at.min(end));
            if at > self.now {
                (self.now, self.n_timers_now) = (at, 0);
            }
            if self.now >= end {
                return Ok(());
            }
            let is_due = |deadline: Option<Timestamp>| deadline.is_some_and(|at| at <= self.now);
            let (is_master_due, is_session_due) = (is_due(master), is_due(session));
            // Tasks that end in the same instant share the next round.
            if let Some((_, agent)) = wake.filter(|(at, _)| *at <= self.now) {
                self.wake_agent(agent)?;
                continue;
            }
            self.pace.on_timers(self.now);
            // The master comes first, so that its overdue heartbeat keeps the session alive.
            if is_master_due {
                self.step_master(MasterInput::Tick)?;
            } else if is_session_due {
                self.step_session(session::Input::Tick)?;
            } else {
                self.step_queue(Input::Tick)?;
            }
            self.n_timers_now += 1;
            if self.n_timers_now >= TIMERS_PER_INSTANT_MAX {
                (self.now, self.n_timers_now) = (self.now + Duration::from_millis(1), 0);
            }
        }
    }

    fn deliver_messages(&mut self) -> Result<(), ReplayError> {
        while let Some(message) = self.messages.pop_front() {
            match message {
                Message::Master(input) => self.step_master(*input)?,
                Message::Queue(event) => self.step_session(session::Input::Received {
                    connection: 1,
                    event,
                })?,
                Message::Agent(agent, message) => {
                    let actions = self.agents[agent].model.on_message(self.now, *message);
                    self.on_agent_actions(agent, actions)?;
                }
            }
        }
        Ok(())
    }

    fn send_to_master(&mut self, input: MasterInput) {
        self.messages.push_back(Message::Master(Box::new(input)));
    }

    fn step_master(&mut self, input: MasterInput) -> Result<(), ReplayError> {
        for effect in self.master.step(self.now, input).then {
            match effect {
                MasterEffect::ToFramework { event, .. } => {
                    self.messages.push_back(Message::Queue(event));
                }
                MasterEffect::ToAgent { conn, message } => {
                    let agent = usize::try_from(conn.0).map_err(failure)?;
                    (self.messages).push_back(Message::Agent(agent, Box::new(message)));
                }
                MasterEffect::Reply { reply, .. } => {
                    reply.map_err(|reason| ReplayError::Master { reason })?;
                }
                MasterEffect::CloseAgent { reason, .. }
                | MasterEffect::CloseFramework { reason, .. } => return Err(failure(reason)),
                MasterEffect::Publish(_)
                | MasterEffect::StoreChanged(_)
                | MasterEffect::Changed(_) => {}
            }
        }
        Ok(())
    }

    fn step_session(&mut self, input: session::Input) -> Result<(), ReplayError> {
        let step = self.session.step(self.now, input);
        self.on_session_step(step)
    }

    fn on_session_step(&mut self, step: session::Step) -> Result<(), ReplayError> {
        let conn = QUEUE_CONN;
        for effect in step.then {
            match effect {
                session::Effect::Connect { subscribe, .. } => {
                    self.send_to_master(MasterInput::FrameworkOpened { conn });
                    let call = *subscribe;
                    self.send_to_master(MasterInput::FrameworkCall { conn, call });
                }
                session::Effect::Send(call) => {
                    self.send_to_master(MasterInput::FrameworkCall { conn, call: *call });
                }
                session::Effect::Deliver(event)
                    if !matches!(event, Event::Rejected { .. } | Event::Error(_)) =>
                {
                    // As in the SDK's runtime.
                    if matches!(event, Event::Subscribed { .. } | Event::Offers(_)) {
                        self.step_queue(Input::Plan(self.session.plan()))?;
                    }
                    self.step_queue(Input::Event(event))?;
                }
                other => return Err(failure(format_args!("the queue's session got {other:?}"))),
            }
        }
        Ok(())
    }

    fn notify_queue(&mut self, input: QueueInput) -> Result<(), ReplayError> {
        self.step_queue(Input::Notice(input))
    }

    fn step_queue(&mut self, input: InputOf<QueueCore>) -> Result<(), ReplayError> {
        for effect in Framework::step(&mut self.queue, self.now, input).then {
            let (call, extras) = match effect {
                QueueEffect::Call(call) => (call, Extras::default()),
                QueueEffect::CallWith(call, extras) => (call, extras),
                QueueEffect::Reply(_, QueueReply::Refused(reason)) => {
                    return Err(ReplayError::Queue { reason });
                }
                QueueEffect::Transfer(transfer) => {
                    let (task, outcome) = (transfer.task, Ok(()));
                    self.notify_queue(QueueInput::Transferred { task, outcome })?;
                    continue;
                }
                QueueEffect::Ended(ended) if ended.success => {
                    self.completed.push(job_of_cluster(ended.job.cluster));
                    continue;
                }
                _ => continue,
            };
            let step = self.session.call_with(self.now, call, &extras);
            self.on_session_step(step)?;
        }
        Ok(())
    }

    fn wake_agent(&mut self, agent: usize) -> Result<(), ReplayError> {
        let model = &mut self.agents[agent].model;
        // An empty message stands for the pings that were skipped.
        let mut actions = model.on_message(self.now, allot::MasterMessage::default());
        actions.extend(model.on_tick(self.now));
        self.on_agent_actions(agent, actions)
    }

    fn on_agent_actions(
        &mut self,
        index: usize,
        actions: Vec<AgentAction>,
    ) -> Result<(), ReplayError> {
        let (conn, now) = (ConnId(index as u64), self.now);
        for action in actions {
            let agent = &mut self.agents[index];
            match action {
                AgentAction::Connect => {
                    let actions = agent.model.on_connected();
                    self.send_to_master(MasterInput::AgentOpened { conn });
                    self.on_agent_actions(index, actions)?;
                }
                AgentAction::Send(mut message) => {
                    if let Some(agent_message::Message::Register(it)) = &mut message.message {
                        let own = &mut it.agent.attributes;
                        (agent.attributes).retain(|it| own.iter().all(|own| own.name != it.name));
                        own.append(&mut agent.attributes);
                        let feature = i32::from(AgentFeature::GpuSharesBetweenTeams);
                        (it.agent.features).extend(self.teams_share_gpus.then_some(feature));
                    }
                    let message = *message;
                    self.send_to_master(MasterInput::AgentMessage { conn, message });
                }
                AgentAction::Started { key: (_, task), .. } => {
                    agent.n_running += 1;
                    let cluster = task.as_str().split('.').next().unwrap_or_default();
                    self.runs.push(NodeRun {
                        job: job_of_cluster(cluster.parse().map_err(failure)?),
                        start: now,
                        end: None,
                    });
                    self.running.insert(task, self.runs.len() - 1);
                    self.pace.on_event(now);
                }
                AgentAction::Ended { key: (_, task) } => {
                    agent.n_running -= 1;
                    if let Some(run) = self.running.remove(&task) {
                        self.runs[run].end = Some(now);
                    }
                    self.pace.on_event(now);
                }
                _ => {}
            }
        }
        let agent = &mut self.agents[index];
        self.agent_wakes.remove(&(agent.wake_at, index));
        if let Some(at) = agent.model.next_deadline().filter(|_| agent.n_running > 0) {
            agent.wake_at = at;
            self.agent_wakes.insert((at, index));
        }
        Ok(())
    }
}
