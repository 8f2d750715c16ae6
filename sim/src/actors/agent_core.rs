//! The agent's real core, with containers that are modelled only by their outcomes.
//!
//! A container takes a moment to start, runs as long as its command specifies (`sleep SECONDS`),
//! ends with an exit code or a signal, and sometimes ignores SIGTERM. All of this derives from the
//! seed.
//!
//! The agent process may crash while its containers keep running ([`RealAgent::crash`]), or its
//! machine may lose power, and with it every container and all unsynced records
//! ([`RealAgent::lose_power`]). The next process recovers from the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_agent::internal::core::{
    AgentCore, AgentCoreSettings, AgentEffect, AgentInput, CheckKind, CheckProbeResult, Checkpoint,
    ContainerId, ContainerLaunch, ContainerOutcome, Record, SandboxOwner, must_survive_power_loss,
};
use allotment_proto::internal::allot::{MasterMessage, SandboxSummary, TaskExit, agent_message};
use allotment_types::{AgentId, FrameworkId, Resources, TaskId, Timestamp};
use bytes::Bytes;
use fastrand::Rng;

use super::agent::{AgentAction, SimTaskKey};
use super::agent_setup::{lifetime, machine_resources, settings, warm_up};
use crate::faults::injected_bug::InjectedBug;
use crate::rng;

const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;

#[derive(Debug)]
struct SimContainer {
    key: SimTaskKey,
    resources: Resources,
    lifetime: Option<Duration>,
    /// The exit code if the command ends by itself.
    exit_code: i32,
    ignores_sigterm: bool,
    running: bool,
    /// The warm-up time after the start, and the time at which the warm-up ends.
    warm_up: Duration,
    warm_at: Timestamp,
    /// The outcome in the container's journal, if it ended while the agent was down.
    ended: Option<ContainerOutcome>,
    /// The container's next event.
    next: Option<(Timestamp, ContainerEvent)>,
}

#[derive(Debug, Clone)]
enum ContainerEvent {
    Starts,
    Ends(ContainerOutcome),
}

/// One agent.
#[derive(Debug)]
pub(crate) struct RealAgent {
    core: AgentCore,
    settings: AgentCoreSettings,
    total: Resources,
    rng: Rng,
    /// The records on disk, and how many of them survive a power loss.
    records: Vec<Record>,
    n_durable: usize,
    n_boots: u32,
    /// While the process is down, the time at which it restarts.
    restarts_at: Option<Timestamp>,
    /// If set, the process crashes between its next write and that write's effects, and stays down
    /// this long.
    crash_after_persist: Option<Duration>,
    session: u64,
    containers: BTreeMap<ContainerId, SimContainer>,
    /// The probes in flight, with their predetermined results.
    probes: BTreeMap<(Timestamp, u64), (ContainerId, CheckKind, CheckProbeResult)>,
    n_probes: u64,
    /// All containers ever launched.
    launched: BTreeSet<ContainerId>,
    /// Updates that were sent at least once.
    sent: BTreeSet<Bytes>,
    /// The fraction of self-terminating commands that fail.
    failure_rate: f64,
    bug: InjectedBug,
}

impl RealAgent {
    pub(crate) fn new(
        name: &str,
        total: Resources,
        mut rng: Rng,
        now: Timestamp,
        bug: InjectedBug,
    ) -> Self {
        let settings = settings(name, &total);
        Self {
            core: recovered(&settings, &[], rng.u64(..), now).0,
            settings,
            total,
            rng,
            records: Vec::new(),
            n_durable: 0,
            n_boots: 0,
            restarts_at: None,
            crash_after_persist: None,
            session: 0,
            containers: BTreeMap::new(),
            probes: BTreeMap::new(),
            n_probes: 0,
            bug,
            launched: BTreeSet::new(),
            sent: BTreeSet::new(),
            failure_rate: 0.1,
        }
    }

    /// Wipes the machine and starts a new agent with `cpus` cores.
    pub(crate) fn reimage(&mut self, now: Timestamp, cpus: u64) {
        self.total = machine_resources(cpus);
        self.settings = settings(&self.settings.hostname, &self.total);
        self.n_boots += 1;
        self.settings.boot_id = format!("boot-{}", self.n_boots);
        self.core = recovered(&self.settings, &[], self.rng.u64(..), now).0;
        self.records.clear();
        self.n_durable = 0;
        self.restarts_at = None;
        self.crash_after_persist = None;
        self.containers.clear();
    }

    /// Silently discards the checkpointed records, as an injected bug.
    pub(crate) fn forget_records(&mut self) {
        self.records.clear();
        self.n_durable = 0;
    }

    /// Makes the agent listen on a different port from its next start.
    pub(crate) fn move_port(&mut self) {
        self.settings.address.1 += 1;
    }

    /// The agent's address while its process runs.
    pub(crate) fn address(&self) -> Option<String> {
        self.restarts_at.is_none().then(|| self.settings.url())
    }

    pub(crate) fn id(&self) -> Option<AgentId> {
        self.core.overview().agent
    }

    pub(crate) fn total(&self) -> &Resources {
        &self.total
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.restarts_at.is_none() && self.core.overview().registered
    }

    pub(crate) fn updates_pending(&self) -> usize {
        self.core.overview().updates_pending
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let containers = self.containers.values();
        let events = containers.filter_map(|c| c.next.as_ref().map(|(at, _)| *at));
        let actor_deadline = match self.restarts_at {
            Some(at) => Some(at),
            None => self.core.next_deadline(),
        };
        let probe = self.probes.keys().next().map(|(at, _)| *at);
        events.chain(actor_deadline).chain(probe).min()
    }

    /// Crashes the process and restarts it after `down`. With `torn`, the crash occurs at the next
    /// write, before that write's effects.
    pub(crate) fn crash(&mut self, now: Timestamp, down: Duration, torn: bool) {
        if torn {
            self.crash_after_persist = Some(down);
        } else if self.restarts_at.is_none() {
            self.restarts_at = Some(now + down);
        }
    }

    /// Powers off the machine and reboots it after `down`.
    pub(crate) fn lose_power(&mut self, now: Timestamp, down: Duration) -> Vec<AgentAction> {
        self.restarts_at = Some(now + down);
        self.crash_after_persist = None;
        self.n_boots += 1;
        self.settings.boot_id = format!("boot-{}", self.n_boots);
        let mut actions = Vec::new();
        for record in self.records.split_off(self.n_durable) {
            // An update that was sent but not synced to disk may never be resent.
            if let Record::Progress(progress) = record
                && let (Ok(framework), Ok(task)) = (
                    FrameworkId::try_from(&progress.framework_id),
                    TaskId::try_from(&progress.task_id),
                )
            {
                for uuid in progress.pending.into_iter().filter_map(|s| s.uuid) {
                    let key = (framework.clone(), task.clone());
                    actions.push(AgentAction::Withdrawn { key, uuid });
                }
            }
        }
        for container in std::mem::take(&mut self.containers).into_values() {
            if container.running {
                actions.push(AgentAction::Ended { key: container.key });
            }
        }
        actions
    }

    /// Starts a new process that recovers from the disk.
    fn restart(&mut self, now: Timestamp, actions: &mut Vec<AgentAction>) {
        self.restarts_at = None;
        self.probes.clear();
        if self.bug == InjectedBug::GraceForgotten {
            for record in &mut self.records {
                if let Record::Progress(progress) = record {
                    progress.running_since_ns = Some(0);
                }
            }
        }
        let seed = self.rng.u64(..);
        let (core, effects, known) = recovered(&self.settings, &self.records, seed, now);
        self.core = core;
        self.records = self.core.snapshot();
        self.n_durable = self.records.len();
        self.perform(now, effects, actions);
        // The launcher reports every container that the agent knows, and kills all others.
        let left: Vec<ContainerId> = self.containers.keys().cloned().collect();
        for id in left.iter().filter(|id| !known.contains(id)) {
            self.signal(now, id, SIGKILL);
        }
        for id in known {
            let found = self.containers.get(&id);
            let (running, ended) = found.map_or((false, None), |c| (c.running, c.ended.clone()));
            if let Some(outcome) = ended {
                self.containers.remove(&id);
                self.report_end(now, id, outcome, actions);
            } else if running {
                let container = id.clone();
                self.step(
                    now,
                    AgentInput::Started {
                        container,
                        pid: 1,
                        address: None,
                    },
                    actions,
                );
            } else if found.is_none() {
                let outcome = if self.launched.contains(&id) {
                    let message = "its init process exited".to_owned();
                    ContainerOutcome::Lost { message }
                } else {
                    ContainerOutcome::NeverStarted
                };
                self.report_end(now, id, outcome, actions);
            }
        }
    }

    pub(crate) fn on_tick(&mut self, now: Timestamp) -> Vec<AgentAction> {
        let mut actions = Vec::new();
        if self.restarts_at.is_some_and(|at| at <= now) {
            self.restart(now, &mut actions);
        }
        let due: Vec<ContainerId> = self
            .containers
            .iter()
            .filter(|(_, c)| c.next.as_ref().is_some_and(|(at, _)| *at <= now))
            .map(|(id, _)| id.clone())
            .collect();
        for id in due {
            let Some(container) = self.containers.get_mut(&id) else {
                continue;
            };
            match container.next.take() {
                Some((_, ContainerEvent::Starts)) => self.on_starts(now, &id, &mut actions),
                Some((_, ContainerEvent::Ends(outcome))) => {
                    self.on_ends(now, &id, outcome, &mut actions)
                }
                None => {}
            }
        }
        while let Some(entry) = self.probes.first_entry()
            && entry.key().0 <= now
        {
            let (container, kind, probed) = entry.remove();
            let input = AgentInput::Probed {
                container,
                kind,
                probed,
            };
            self.step(now, input, &mut actions);
        }
        if self.restarts_at.is_none() && self.core.next_deadline().is_some_and(|at| at <= now) {
            self.step(now, AgentInput::Tick, &mut actions);
        }
        actions
    }

    fn on_starts(&mut self, now: Timestamp, id: &ContainerId, actions: &mut Vec<AgentAction>) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        container.running = true;
        container.warm_at = now + container.warm_up;
        let (code, lifetime) = (container.exit_code, container.lifetime);
        container.next = lifetime.map(|lifetime| {
            let exit = TaskExit {
                code: Some(code),
                ..TaskExit::default()
            };
            (now + lifetime, ContainerEvent::Ends(exited(exit)))
        });
        actions.push(AgentAction::Started {
            key: container.key.clone(),
            resources: container.resources.clone(),
        });
        // A quarter of the containers have an image, and report pull progress first.
        if id.as_str().ends_with(['0', '1', '2', '3']) {
            let (container, message) = (id.clone(), "pulling an image".to_owned());
            self.step(now, AgentInput::Preparing { container, message }, actions);
        }
        let container = id.clone();
        self.step(
            now,
            AgentInput::Started {
                container,
                pid: 1,
                address: None,
            },
            actions,
        );
    }

    fn on_ends(
        &mut self,
        now: Timestamp,
        id: &ContainerId,
        outcome: ContainerOutcome,
        actions: &mut Vec<AgentAction>,
    ) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        if std::mem::replace(&mut container.running, false) {
            let key = container.key.clone();
            actions.push(AgentAction::Ended { key });
        }
        if self.restarts_at.is_some() {
            container.ended = Some(outcome);
        } else {
            self.containers.remove(id);
            self.report_end(now, id.clone(), outcome, actions);
        }
    }

    fn report_end(
        &mut self,
        now: Timestamp,
        container: ContainerId,
        outcome: ContainerOutcome,
        actions: &mut Vec<AgentAction>,
    ) {
        let input = AgentInput::Ended {
            container,
            outcome,
            sandbox: SandboxSummary::default(),
        };
        self.step(now, input, actions);
    }

    pub(crate) fn on_connected(&mut self, now: Timestamp) -> Vec<AgentAction> {
        let session = self.session;
        self.stepped(now, AgentInput::Connected { session })
    }

    pub(crate) fn on_closed(&mut self, now: Timestamp) -> Vec<AgentAction> {
        let session = self.session;
        self.stepped(now, AgentInput::Disconnected { session })
    }

    pub(crate) fn on_message(
        &mut self,
        now: Timestamp,
        message: MasterMessage,
    ) -> Vec<AgentAction> {
        let session = self.session;
        self.stepped(now, AgentInput::Master { session, message })
    }

    fn stepped(&mut self, now: Timestamp, input: AgentInput) -> Vec<AgentAction> {
        let mut actions = Vec::new();
        self.step(now, input, &mut actions);
        actions
    }

    fn step(&mut self, now: Timestamp, input: AgentInput, actions: &mut Vec<AgentAction>) {
        if self.restarts_at.is_some() {
            // The process is down, so the input is lost.
            return;
        }
        let effects = self.core.step(now, input);
        if !effects.persist.is_empty() {
            let forced = effects.persist.iter().any(must_survive_power_loss);
            self.records.extend(effects.persist);
            if forced {
                self.n_durable = self.records.len();
            }
            if let Some(down) = self.crash_after_persist.take() {
                self.restarts_at = Some(now + down);
                actions.push(AgentAction::Disconnect);
                return;
            }
        }
        self.perform(now, effects.then, actions);
    }

    fn perform(
        &mut self,
        now: Timestamp,
        effects: Vec<AgentEffect>,
        actions: &mut Vec<AgentAction>,
    ) {
        for effect in effects {
            match effect {
                AgentEffect::Connect { session, .. } => {
                    self.session = session;
                    actions.push(AgentAction::Connect);
                }
                AgentEffect::Disconnect { session, .. } => {
                    if session == self.session {
                        actions.push(AgentAction::Disconnect);
                    }
                }
                AgentEffect::Send { session, message } => {
                    if session == self.session {
                        self.record_update(&message, actions);
                        actions.push(AgentAction::Send(message));
                    }
                }
                AgentEffect::Start(launch) => self.start(now, *launch),
                AgentEffect::Terminate(container) => self.signal(now, &container, SIGTERM),
                AgentEffect::Destroy(container) => self.signal(now, &container, SIGKILL),
                AgentEffect::Probe {
                    container,
                    kind,
                    timeout,
                    ..
                } => self.probe(now, container, kind, timeout),
                AgentEffect::Release(_)
                | AgentEffect::DeleteSandbox { .. }
                | AgentEffect::MakeVolume { .. }
                | AgentEffect::DestroyVolume { .. }
                // No simulated framework has executors.
                | AgentEffect::Resize { .. }
                | AgentEffect::AnswerExecutor { .. }
                | AgentEffect::ToExecutor { .. }
                | AgentEffect::CloseExecutor { .. }
                | AgentEffect::AnswerNested { .. }
                | AgentEffect::RemoveNestedSandbox { .. }
                | AgentEffect::Shared { .. }
                | AgentEffect::ReleaseNetwork(_)
| AgentEffect::SetFirewall { .. }
                | AgentEffect::Warn(_)
                | AgentEffect::Stopped => {}
            }
        }
    }

    /// Records an update when it is first sent. The core sends updates in order, one at a time.
    fn record_update(
        &mut self,
        message: &allotment_proto::internal::allot::AgentMessage,
        actions: &mut Vec<AgentAction>,
    ) {
        let Some(agent_message::Message::Update(update)) = &message.message else {
            return;
        };
        if let Some(uuid) = &update.status.uuid
            && self.sent.insert(uuid.clone())
            && let Ok(framework) = FrameworkId::try_from(&update.framework_id)
            && let Ok(task) = TaskId::try_from(&update.status.task_id)
        {
            actions.push(AgentAction::Updated {
                key: (framework, task),
                uuid: uuid.clone(),
            });
        }
    }

    fn start(&mut self, now: Timestamp, launch: ContainerLaunch) {
        let preparing = rng::between(
            &mut self.rng,
            Duration::from_millis(1),
            Duration::from_millis(80),
        );
        let fate = if self.rng.f64() < 0.01 {
            let message = "the sandbox's disk is full".to_owned();
            let step = allotment_proto::internal::allot::LaunchStep::Other;
            ContainerEvent::Ends(ContainerOutcome::NotStarted { step, message })
        } else {
            ContainerEvent::Starts
        };
        let SandboxOwner::Task(task) = launch.sandbox.owner else {
            unreachable!("no simulated framework has executors");
        };
        let container = SimContainer {
            key: (launch.sandbox.framework, task),
            resources: launch.resources,
            lifetime: lifetime(&launch.argv),
            warm_up: warm_up(&launch.argv).unwrap_or_default(),
            warm_at: now,
            exit_code: i32::from(self.rng.f64() < self.failure_rate),
            ignores_sigterm: self.rng.f64() < 0.1,
            running: false,
            ended: None,
            next: Some((now + preparing, fate)),
        };
        self.launched.insert(launch.container.clone());
        self.containers.insert(launch.container, container);
    }

    /// Simulates a check command that reports whether the task has finished warming up.
    fn probe(
        &mut self,
        now: Timestamp,
        container: ContainerId,
        which: CheckKind,
        timeout: Duration,
    ) {
        let max = Duration::from_millis(200);
        let takes = rng::between(&mut self.rng, Duration::from_millis(1), max);
        let unlimited = timeout == Duration::MAX;
        let timeout = if unlimited && self.bug == InjectedBug::CheckHasNoTime {
            Duration::ZERO
        } else {
            timeout
        };
        let (takes, probed) = match self.containers.get(&container) {
            _ if timeout < takes => {
                let reason = format!("no response within {timeout:?}");
                (timeout, CheckProbeResult::Failed(reason))
            }
            Some(found) => {
                let cold = i32::from(now < found.warm_at);
                let output = String::new();
                (takes, CheckProbeResult::Exited { code: cold, output })
            }
            None => (
                takes,
                CheckProbeResult::NotAttempted("it is exiting".to_owned()),
            ),
        };
        self.n_probes += 1;
        let key = (now + takes, self.n_probes);
        self.probes.insert(key, (container, which, probed));
    }

    fn signal(&mut self, now: Timestamp, id: &ContainerId, signal: i32) {
        let Some(container) = self.containers.get_mut(id) else {
            return;
        };
        if signal == SIGTERM && container.ignores_sigterm {
            return;
        }
        let dying = rng::between(
            &mut self.rng,
            Duration::from_millis(1),
            Duration::from_millis(if signal == SIGKILL { 20 } else { 500 }),
        );
        let at = now + dying;
        if container
            .next
            .as_ref()
            .is_some_and(|(next, event)| matches!(event, ContainerEvent::Ends(_)) && *next <= at)
        {
            return;
        }
        let exit = TaskExit {
            signal: Some(signal),
            ..TaskExit::default()
        };
        container.next = Some((at, ContainerEvent::Ends(exited(exit))));
    }
}

/// Recovers a core from records. Returns it with its initial effects and the containers that it
/// knows.
fn recovered(
    settings: &AgentCoreSettings,
    records: &[Record],
    seed: u64,
    now: Timestamp,
) -> (AgentCore, Vec<AgentEffect>, BTreeSet<ContainerId>) {
    let mut checkpoint = Checkpoint::default();
    for record in records {
        // A record about a task whose own record was lost is ignored.
        let _ = checkpoint.apply(record.clone());
    }
    let known = checkpoint.containers().into_iter().map(|c| c.container);
    let known = known.collect();
    match AgentCore::recover(settings.clone(), checkpoint, seed, now) {
        Ok((core, step)) => (core, step.then, known),
        Err(shrunk) => unreachable!("a simulated agent's resources must not change: {shrunk}"),
    }
}

fn exited(exit: TaskExit) -> ContainerOutcome {
    ContainerOutcome::Exited {
        exit,
        out_of_memory: None,
        disk_full: false,
        disk_exceeded: None,
    }
}
