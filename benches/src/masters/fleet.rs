//! Simulated agents that use the agent protocol over real gRPC, and whose tasks cost nothing. A
//! task whose name starts with [`BRIEF`] finishes at launch; any other runs until it is killed.
//! With a [`FleetObserver`], agents also take commands and acknowledge the endpoint table.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use allotment_types::Resources;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::fleet_agent::FleetAgent;
use super::observer::{FleetCommand, FleetObserver};
use super::processes::{MasterTrio, until};
use super::shared_connection::SharedLeaderLink;
use crate::report::clock;

/// The name prefix of tasks that finish immediately.
pub(super) const BRIEF: &str = "brief-";
/// Beyond this many connections, agents share them. Each uses a file here and one at the master.
const CONNECTIONS_MAX: usize = 5_000;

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
    pub(super) fn on_registered(&self, master_id: String) {
        let mut leaderships = (self.registered.lock()).unwrap_or_else(PoisonError::into_inner);
        let new = || ObservedLeadership {
            since: clock(),
            n_agents: 0,
        };
        leaderships.entry(master_id).or_insert_with(new).n_agents += 1;
    }

    /// All leaderships so far, by their master IDs.
    pub(super) fn leaderships(&self) -> BTreeMap<String, ObservedLeadership> {
        let registered = self.registered.lock();
        registered.unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Many simulated agents, which stop when this is dropped.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(super) counts: Arc<FleetCounters>,
    pub(super) n_lines: u64,
    commands: Vec<mpsc::UnboundedSender<FleetCommand>>,
    _agents: JoinSet<()>,
}

impl Fleet {
    /// Starts `n` agents with these resources each. Must be called within a runtime.
    pub(super) fn start(trio: &MasterTrio, n: usize, resources: &Resources) -> Self {
        Self::start_with(trio, n, resources, None)
    }

    /// Like [`Self::start`], with an observer of every agent.
    pub(crate) fn start_with(
        trio: &MasterTrio,
        n: usize,
        resources: &Resources,
        observer: Option<&Arc<dyn FleetObserver>>,
    ) -> Self {
        let masters = &trio.addresses();
        let counts = Arc::new(FleetCounters::default());
        let per_line = n.div_ceil(CONNECTIONS_MAX).max(1);
        let (mut agents, mut commands) = (JoinSet::new(), Vec::new());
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
            let mut agent = FleetAgent::new(number, resources, Arc::clone(&counts));
            if let Some(observer) = observer {
                commands.push(agent.observe(Arc::clone(observer)));
            }
            agents.spawn(agent.run(Arc::clone(&line), trio.has_standby));
        }
        let _agents = agents;
        let n_lines = n.div_ceil(per_line) as u64;
        Self {
            counts,
            n_lines,
            commands,
            _agents,
        }
    }

    /// Commands an agent of a fleet with an observer. It obeys once it is registered.
    pub(crate) fn command(&self, agent: usize, command: FleetCommand) {
        if let Some(commands) = self.commands.get(agent) {
            // Agents run as long as the fleet exists.
            let _ = commands.send(command);
        }
    }

    /// The tasks whose TASK_RUNNING their framework has acknowledged.
    pub(crate) fn n_running_acknowledged(&self) -> u64 {
        self.counts.settled.load(Ordering::Relaxed)
    }

    /// How many leaders the agents have registered with.
    pub(crate) fn n_leaderships(&self) -> usize {
        self.counts.leaderships().len()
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
