//! The cluster's parts, and the loop that moves virtual time from one event to the next.

use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::{Allocator, Drf};
use allotment_types::{AgentId, Timestamp};

use crate::MasterConfig;
use crate::agent::VirtualAgent;
use crate::agent_spec::TestAgentSpec;
use crate::faults::Injector;
use crate::master::VirtualMaster;
use crate::network::{VirtualConnection, VirtualNetwork, VirtualPacket, VirtualPeer};
use crate::process::{AnyProcess, ProcessEnvironment};
use crate::tasks::LaunchedTaskLog;

/// The environment variable that selects one seed.
const SEED_VARIABLE: &str = "ALLOT_TEST_SEED";
/// How long a new agent or framework may take to connect to a master that is up.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The seeds `0..n`, or only the one in the environment variable `ALLOT_TEST_SEED`.
pub fn seeds(n: u64) -> impl Iterator<Item = u64> {
    match std::env::var(SEED_VARIABLE).map(|text| crate::parse::<u64>(&text)) {
        Ok(seed) => vec![seed].into_iter(),
        Err(_) => Vec::from_iter(0..n).into_iter(),
    }
}

/// A master, its agents and frameworks. Time passes only in methods that say so.
///
/// If a test panics, the cluster prints its seed and the faults that it injected.
pub struct TestCluster {
    seed: u64,
    started_at: Timestamp,
    pub(crate) network: VirtualNetwork,
    pub(crate) master: VirtualMaster,
    pub(crate) agents: Vec<VirtualAgent>,
    pub(crate) processes: Vec<Box<dyn AnyProcess>>,
    pub(crate) tasks: LaunchedTaskLog,
    pub(crate) injector: Injector,
}

impl TestCluster {
    /// A master with the defaults of a new cluster, and no agents.
    pub fn new(seed: u64) -> Self {
        let mut config = MasterConfig::default();
        config.detect_fast();
        Self::with_master(seed, config)
    }

    /// The same with your own timeouts. Settings for sockets, disks and security are ignored.
    pub fn with_master(seed: u64, config: MasterConfig) -> Self {
        Self::with_allocator(seed, config, || Box::new(Drf::default()))
    }

    /// The same with your own allocator module or share policy. Each leader calls `module` once.
    pub fn with_allocator(
        seed: u64,
        config: MasterConfig,
        module: impl Fn() -> Box<dyn Allocator> + Send + Sync + 'static,
    ) -> Self {
        let network = VirtualNetwork::new(seed);
        Self {
            seed,
            started_at: network.now,
            master: VirtualMaster::new(config, Arc::new(module), network.now),
            network,
            agents: Vec::new(),
            processes: Vec::new(),
            tasks: LaunchedTaskLog::new(),
            injector: Injector::new(seed),
        }
    }

    /// The virtual time.
    pub const fn now(&self) -> Timestamp {
        self.network.now
    }

    /// Starts an agent, and runs until it is registered. Host names must be unique.
    #[track_caller]
    pub fn add_agent(&mut self, spec: TestAgentSpec) -> AgentId {
        let index = self.agents.len();
        self.start_agent(spec);
        self.run_until(CONNECT_TIMEOUT, |it| it.agents[index].is_registered());
        self.agent_id(self.agents[index].hostname())
    }

    /// As [`Self::add_agent`], but no time passes: the agent registers while the test continues.
    #[track_caller]
    pub fn start_agent(&mut self, spec: TestAgentSpec) {
        let mut agent = VirtualAgent::new(self.agents.len(), spec);
        let hostname = agent.hostname().to_owned();
        assert!(
            self.agents.iter().all(|it| it.hostname() != hostname),
            "agent {hostname} already exists; choose another host name"
        );
        agent.boot(&mut self.network, &mut self.tasks);
        self.agents.push(agent);
    }

    /// The latest id of an agent.
    #[track_caller]
    pub fn agent_id(&self, hostname: &str) -> AgentId {
        match &self.agents[self.agent_index(hostname)].id {
            Some(id) => id.clone(),
            None => panic!("agent {hostname} has not registered yet"),
        }
    }

    /// Lets time pass.
    pub fn run_for(&mut self, duration: Duration) {
        self.try_run_until(duration, |_| false);
    }

    /// Lets time pass until the condition holds. It is checked after every event.
    ///
    /// # Panics
    /// The condition does not hold within `limit`.
    #[track_caller]
    pub fn run_until(&mut self, limit: Duration, condition: impl FnMut(&Self) -> bool) {
        let holds = self.try_run_until(limit, condition);
        assert!(holds, "the condition did not hold within {limit:?}");
    }

    /// As [`Self::run_until`], but returns whether the condition holds.
    pub fn try_run_until(
        &mut self,
        limit: Duration,
        mut condition: impl FnMut(&Self) -> bool,
    ) -> bool {
        let end = self.now() + limit;
        let mut holds = condition(self);
        while !holds && self.advance(end) {
            holds = condition(self);
        }
        self.master.check();
        holds || condition(self)
    }

    /// Handles the next event. Returns false, with the clock at `end`, if there is none until then.
    fn advance(&mut self, end: Timestamp) -> bool {
        let agents = self.agents.iter().enumerate();
        let agents = agents.map(|(index, it)| (it.next_deadline(), Due::Agent(index)));
        let processes = self.processes.iter().enumerate();
        let processes = processes.map(|(index, it)| (it.next_deadline(), Due::Process(index)));
        let others = [
            (self.network.next_arrival(), Due::Packet),
            (self.master.next_deadline(), Due::Master),
            (self.injector.next_deadline(), Due::Fault),
        ];
        let all = others.into_iter().chain(agents).chain(processes);
        let next = all.filter_map(|(at, due)| Some((at?, due))).min();
        let Some((at, due)) = next.filter(|(at, _)| *at <= end) else {
            self.network.now = end;
            return false;
        };
        self.network.now = self.network.now.max(at);
        match due {
            Due::Packet => {
                if let Some(packet) = self.network.receive() {
                    self.deliver(packet);
                }
            }
            Due::Master => self.master.on_tick(&mut self.network),
            Due::Fault => self.on_fault_due(),
            Due::Agent(index) => self.agents[index].on_tick(&mut self.network, &mut self.tasks),
            Due::Process(index) => {
                let (process, mut world) = self.process(index);
                process.on_tick(&mut world);
            }
        }
        true
    }

    pub(crate) fn deliver(&mut self, (connection, packet): (VirtualConnection, VirtualPacket)) {
        match (packet, connection.peer) {
            (VirtualPacket::ToMaster(input), _) => {
                self.master.on_input(connection, *input, &mut self.network);
            }
            (packet, VirtualPeer::Agent(index)) => {
                let agent = &mut self.agents[index];
                agent.on_packet((connection, packet), &mut self.network, &mut self.tasks);
            }
            (packet, VirtualPeer::Framework(index)) => {
                let (process, mut world) = self.process(index);
                process.on_packet(connection, packet, &mut world);
            }
        }
    }

    pub(crate) fn process(
        &mut self,
        index: usize,
    ) -> (&mut dyn AnyProcess, ProcessEnvironment<'_>) {
        let world = ProcessEnvironment {
            network: &mut self.network,
            master: &mut self.master,
            tasks: &self.tasks.all,
        };
        (self.processes[index].as_mut(), world)
    }

    #[track_caller]
    pub(crate) fn agent_index(&self, hostname: &str) -> usize {
        match self.agents.iter().position(|it| it.hostname() == hostname) {
            Some(index) => index,
            None => panic!("agent {hostname} not found; add it with `add_agent`"),
        }
    }
}

/// Events of the same instant happen in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Due {
    Packet,
    Master,
    Fault,
    Agent(usize),
    Process(usize),
}

impl Drop for TestCluster {
    #[expect(
        clippy::print_stderr,
        reason = "the test runner shows it for a failure"
    )]
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let seconds = |at: Timestamp| at.since(self.started_at).as_secs_f64();
        for (at, fault) in &self.injector.history {
            eprintln!("{:10.3} s  {fault}", seconds(*at));
        }
        eprintln!(
            "{:10.3} s  the test failed with seed {seed}; replay it with {SEED_VARIABLE}={seed}",
            seconds(self.now()),
            seed = self.seed,
        );
    }
}

impl std::fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut cluster = f.debug_struct("TestCluster");
        cluster.field("seed", &self.seed).finish_non_exhaustive()
    }
}
