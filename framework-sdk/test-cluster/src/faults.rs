//! Failures of agents, masters and frameworks, on request or at random.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_proto::allot::set_agent_request::Activity;
use allotment_types::{Random, Timestamp};

use crate::network::{VirtualPeer, between, index_below};
use crate::{FrameworkCrashPoint, FrameworkHandle, TestCluster, TestEdge};

/// How often the end of a drain is tried while no master leads.
const MASTER_RETRY: Duration = Duration::from_millis(100);

/// A kind of random fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TestClusterFault {
    /// A framework crashes at a random [`FrameworkCrashPoint`], and starts again.
    FrameworkCrash,
    /// A framework cannot reach the master.
    FrameworkPartition,
    /// Another master takes over from the registry.
    MasterFailover,
    /// An agent loses power with its tasks, and starts again.
    AgentReboot,
    /// An agent cannot reach the master, and its tasks keep running.
    AgentPartition,
    /// An agent is drained, and activated again.
    Drain,
}

/// The settings of [`TestCluster::start_faults`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Faults {
    /// The kinds to draw from.
    pub kinds: Vec<TestClusterFault>,
    /// The mean time between two faults.
    pub interval: Duration,
    /// The longest time that one lasts.
    pub duration_max: Duration,
}

impl Faults {
    /// One of these every 10 s, for up to 40 s. That is longer than a master waits for an agent,
    /// and shorter than the default failover timeout of a framework.
    pub fn of(kinds: &[TestClusterFault]) -> Self {
        Self {
            kinds: kinds.to_vec(),
            interval: Duration::from_secs(10),
            duration_max: Duration::from_secs(40),
        }
    }

    /// As [`Self::of`] with every kind.
    pub fn all() -> Self {
        Self::of(&[
            TestClusterFault::FrameworkCrash,
            TestClusterFault::FrameworkPartition,
            TestClusterFault::MasterFailover,
            TestClusterFault::AgentReboot,
            TestClusterFault::AgentPartition,
            TestClusterFault::Drain,
        ])
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Repair {
    Heal(VirtualPeer),
    Boot(usize),
    Activate(usize),
}

#[derive(Debug)]
pub(crate) struct Injector {
    /// Its own generator, so that a change in a framework's messages keeps the seed's faults.
    random: Random,
    /// With the time of the next fault.
    active: Option<(Faults, Timestamp)>,
    repairs: BTreeMap<Repair, Timestamp>,
    pub(crate) history: Vec<(Timestamp, String)>,
}

impl Injector {
    pub(crate) const fn new(seed: u64) -> Self {
        Self {
            random: Random::new(!seed),
            active: None,
            repairs: BTreeMap::new(),
            history: Vec::new(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let fault = self.active.as_ref().map(|(_, at)| *at);
        self.repairs.values().copied().chain(fault).min()
    }
}

impl TestCluster {
    /// Crashes a framework. After the downtime it is loaded from what it has committed.
    pub fn crash<E: TestEdge>(
        &mut self,
        framework: FrameworkHandle<E>,
        point: FrameworkCrashPoint,
        downtime: Duration,
    ) {
        let (process, mut world) = self.process(framework.index);
        process.crash(point, downtime, &mut world);
    }

    /// Starts a framework again at once, whether it runs, has crashed or has exited.
    pub fn restart<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) {
        self.typed_mut(framework).0.exit_reason = None;
        self.crash(framework, FrameworkCrashPoint::Now, Duration::ZERO);
    }

    /// Cuts a framework off from the master, until [`Self::heal_framework`].
    pub fn partition_framework<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) {
        self.network
            .partition(VirtualPeer::Framework(framework.index));
    }

    /// Ends a framework's partition.
    pub fn heal_framework<E: TestEdge>(&mut self, framework: FrameworkHandle<E>) {
        self.heal(VirtualPeer::Framework(framework.index));
    }

    /// Crashes the master. After the downtime another one starts from the registry.
    pub fn fail_over_master(&mut self, downtime: Duration) {
        self.master.crash(downtime, &mut self.network);
    }

    /// Whether a master leads.
    pub const fn has_master(&self) -> bool {
        self.master.is_up()
    }

    /// Cuts an agent's power. Its tasks end, and the master notices only its silence.
    #[track_caller]
    pub fn power_off_agent(&mut self, hostname: &str) {
        let (index, now) = (self.agent_index(hostname), self.now());
        self.agents[index].power_off(now, &mut self.tasks);
    }

    /// As [`Self::power_off_agent`], but the connection closes, so the master notices at once.
    #[track_caller]
    pub fn kill_agent(&mut self, hostname: &str) {
        let index = self.agent_index(hostname);
        self.agents[index].disconnect(&mut self.network);
        self.power_off_agent(hostname);
    }

    /// Stops an agent gracefully: it kills its tasks and unregisters.
    #[track_caller]
    pub fn stop_agent(&mut self, hostname: &str) {
        let (index, stop) = (
            self.agent_index(hostname),
            allotment_agent::internal::core::AgentInput::Stop,
        );
        self.agents[index].step(stop, &mut self.network, &mut self.tasks);
    }

    /// Starts an agent that was powered off or has stopped, from its checkpoint.
    #[track_caller]
    pub fn power_on_agent(&mut self, hostname: &str) {
        let index = self.agent_index(hostname);
        self.agents[index].boot(&mut self.network, &mut self.tasks);
    }

    /// Cuts an agent off from the master, until [`Self::heal_agent`]. Its tasks keep running.
    #[track_caller]
    pub fn partition_agent(&mut self, hostname: &str) {
        let index = self.agent_index(hostname);
        self.network.partition(VirtualPeer::Agent(index));
    }

    /// Ends an agent's partition.
    #[track_caller]
    pub fn heal_agent(&mut self, hostname: &str) {
        self.heal(VirtualPeer::Agent(self.agent_index(hostname)));
    }

    /// Injects random faults while time passes, until [`Self::stop_faults`].
    pub fn start_faults(&mut self, faults: Faults) {
        let pause_max = faults.interval * 2;
        let pause = between(
            &mut self.injector.random,
            Duration::from_millis(1),
            pause_max,
        );
        self.injector.active = Some((faults, self.now() + pause));
    }

    /// Stops injecting faults, and repairs those that last. The cluster then needs time to recover.
    pub fn stop_faults(&mut self) {
        let now = self.now();
        self.injector.active = None;
        self.master.start(now);
        self.processes.iter_mut().for_each(|it| it.recover(now));
        for repair in std::mem::take(&mut self.injector.repairs).into_keys() {
            self.repair(repair);
        }
    }

    /// The random faults so far, each with its time.
    pub fn fault_history(&self) -> &[(Timestamp, String)] {
        &self.injector.history
    }

    pub(crate) fn on_fault_due(&mut self) {
        let now = self.now();
        let (due, later): (BTreeMap<_, _>, _) = std::mem::take(&mut self.injector.repairs)
            .into_iter()
            .partition(|(_, at)| *at <= now);
        self.injector.repairs = later;
        for repair in due.into_keys() {
            self.repair(repair);
        }
        if let Some((faults, _)) = self.injector.active.take_if(|(_, at)| *at <= now) {
            let random = &mut self.injector.random;
            let kind = faults.kinds.get(index_below(random, faults.kinds.len()));
            // Half of the faults are short, because a quick return has races of its own.
            let divisor = if random.below(2) == 0 { 1 } else { 20 };
            let duration = between(random, Duration::ZERO, faults.duration_max / divisor);
            if let Some(fault) = kind.and_then(|kind| self.inject(*kind, duration)) {
                let line = format!("{fault} for {duration:.3?}");
                self.injector.history.push((now, line));
            }
            self.start_faults(faults);
        }
    }

    /// Returns a description, or `None` if the fault is not possible now.
    fn inject(&mut self, kind: TestClusterFault, duration: Duration) -> Option<String> {
        use FrameworkCrashPoint::{AfterCommit, DuringCommit, Now};
        let random = &mut self.injector.random;
        let agent = index_below(random, self.agents.len());
        let process = index_below(random, self.processes.len());
        let point = [Now, DuringCommit, AfterCommit][index_below(random, 3)];
        let hostname = self.agents.get(agent).map(|it| it.hostname().to_owned());
        let name = self.processes.get(process).map(|it| it.name().to_owned());
        let (description, repair) = match kind {
            TestClusterFault::FrameworkCrash => {
                let description = format!("{} crashes ({point:?})", name?);
                let (process, mut world) = self.process(process);
                process.crash(point, duration, &mut world);
                return Some(description);
            }
            TestClusterFault::MasterFailover => {
                self.fail_over_master(duration);
                return Some("no master leads".to_owned());
            }
            TestClusterFault::FrameworkPartition => {
                let (name, peer) = (name?, VirtualPeer::Framework(process));
                self.network.partition(peer);
                (format!("{name} is partitioned"), Repair::Heal(peer))
            }
            TestClusterFault::AgentPartition => {
                let (hostname, peer) = (hostname?, VirtualPeer::Agent(agent));
                self.network.partition(peer);
                (format!("{hostname} is partitioned"), Repair::Heal(peer))
            }
            TestClusterFault::AgentReboot => {
                let hostname = hostname?;
                self.power_off_agent(&hostname);
                (format!("{hostname} is off"), Repair::Boot(agent))
            }
            TestClusterFault::Drain => {
                let hostname = hostname.filter(|_| self.agents[agent].id.is_some())?;
                let request = self.activity(&hostname, Activity::Drained, Some(duration / 2));
                self.master.ask(request, &mut self.network)?.ok()?;
                (format!("{hostname} is drained"), Repair::Activate(agent))
            }
        };
        self.injector.repairs.insert(repair, self.now() + duration);
        Some(description)
    }

    fn repair(&mut self, repair: Repair) {
        match repair {
            Repair::Heal(peer) => self.heal(peer),
            Repair::Boot(agent) => self.agents[agent].boot(&mut self.network, &mut self.tasks),
            Repair::Activate(agent) => {
                let request = self.activity(self.agents[agent].hostname(), Activity::Active, None);
                // A master that rejects it has forgotten the agent, and its drain too.
                if self.master.ask(request, &mut self.network).is_none() {
                    (self.injector.repairs).insert(repair, self.network.now + MASTER_RETRY);
                }
            }
        }
    }

    fn heal(&mut self, peer: VirtualPeer) {
        for packet in self.network.heal(peer) {
            self.deliver(packet);
        }
    }
}
