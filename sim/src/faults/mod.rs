//! Faults as values that can be printed, and dropped by shrinking.
//!
//! `draw` derives them from a run's seed, `plan` holds all inputs of a run, and `shrink` minimizes
//! a plan. `injected_bug` holds the deliberate bugs that the checks must detect.

mod draw;
pub(super) mod injected_bug;
pub(super) mod plan;
pub(super) mod shrink;

use std::fmt;
use std::time::Duration;

use super::actors::task_kinds::TaskProfile;
use super::network::streams::{SimPeer, StreamDirection};

/// The point in a step at which a process crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SimCrashPoint {
    /// Between two steps.
    Idle,
    /// In the next step that writes, before the write is durable. The records are lost and no
    /// message about them is sent.
    BeforeSync,
    /// In the next step that writes, after the write is durable but before any message about it is
    /// sent.
    AfterSync,
    /// After this many effects of the next step that has more.
    AfterEffects(u8),
}

/// The master that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MasterTarget {
    /// The leader at the time of the fault.
    Leader,
    /// The master with this index.
    Index(usize),
}

impl fmt::Display for MasterTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leading master"),
            Self::Index(index) => write!(f, "master {index}"),
        }
    }
}

/// A process that can be replaced by one of another version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpgradeTarget {
    /// A master, by its index.
    Master(usize),
    /// An agent or a framework.
    Peer(SimPeer),
}

impl fmt::Display for UpgradeTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Master(index) => write!(f, "master {index}"),
            Self::Peer(peer) => write!(f, "{peer}"),
        }
    }
}

/// A disruption of a machine that is running tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MachineDisruption {
    /// Its agent stops and restarts after the given time.
    Restart(Duration),
    /// Its agent stops and restarts on another port.
    Move(Duration),
    /// An operator drains it for the given time.
    Drain(Duration),
}

impl MachineDisruption {
    /// The fault that applies this disruption to `machine`.
    pub(crate) fn on(self, machine: usize) -> SimFault {
        match self {
            Self::Restart(down) => SimFault::AgentCrash {
                machine,
                down,
                torn: false,
            },
            Self::Move(down) => SimFault::AgentMoves { machine, down },
            Self::Drain(lasts) => SimFault::OperatorDrains { machine, lasts },
        }
    }
}

impl fmt::Display for MachineDisruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restart(down) => write!(f, "agent stops for {down:.1?}"),
            Self::Move(down) => write!(f, "agent stops for {down:.1?} and changes its port"),
            Self::Drain(lasts) => write!(f, "machine is drained for {lasts:.1?}"),
        }
    }
}

/// One injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SimFault {
    /// A stream breaks and loses the messages in flight. Each end notices within two seconds.
    CutStream(SimPeer),
    /// One or both directions between the masters and a peer are blocked for a while. Neither end
    /// is notified: messages in flight are held and delivered when the partition heals.
    Partition {
        peer: SimPeer,
        /// If set, only this master is partitioned from the peer.
        from: Option<MasterTarget>,
        to_master: bool,
        from_master: bool,
        lasts: Duration,
    },
    /// The peer's end of a stream breaks and the peer reconnects, while its messages on the old
    /// stream reach the master late.
    HalfOpen { peer: SimPeer, lasts: Duration },
    /// A peer's stream breaks, and its next SUBSCRIBE or registration is delayed so that the
    /// following one arrives first.
    DelayedReconnect { peer: SimPeer, lasts: Duration },
    /// The peer's network repeatedly goes down and up.
    Flapping(SimPeer),
    /// Every message takes many times as long, for a while.
    SlowNetwork(Duration),
    /// For a while, some messages that the protocol retries are lost and some are duplicated.
    Lossy(Duration),
    /// A peer reads nothing for a while. The master disconnects it if too many messages queue up.
    SlowReader { peer: SimPeer, lasts: Duration },
    /// A master crashes, losing or tearing its write in progress. It later restarts from its
    /// durable state, with a wall clock that may have jumped.
    MasterCrash {
        master: MasterTarget,
        at: SimCrashPoint,
        down: Duration,
        clock_jumps: i32,
    },
    /// All masters lose power.
    MastersCrash { down: Duration, clock_jumps: i32 },
    /// A master is paused for a while (SIGSTOP), and believes that no time has passed.
    MasterPause {
        master: MasterTarget,
        lasts: Duration,
    },
    /// A master cannot receive from the other masters, send to them, or both. Peers may be affected
    /// too.
    MasterCut {
        master: MasterTarget,
        can_receive: bool,
        can_send: bool,
        /// Whether agents and frameworks are also cut off.
        peers: bool,
        lasts: Duration,
    },
    /// A master's disk is replaced, either while the process runs or after a sudden loss. An
    /// operator removes the member, and a new one joins in its place.
    MasterReplaced { master: MasterTarget, running: bool },
    /// An operator asks the leading master to step down.
    Resign,
    /// Every write to a master's disk is slow for a while.
    SlowDisk {
        master: MasterTarget,
        lasts: Duration,
    },
    /// A master's disk is full for a while: every write fails and terminates the master.
    FullDisk {
        master: MasterTarget,
        lasts: Duration,
    },
    /// A framework's process crashes and restarts.
    FrameworkCrash { framework: usize, at: SimCrashPoint },
    /// A framework's process exits permanently.
    FrameworkLeaves(usize),
    /// An operator removes a framework.
    OperatorRemoves(usize),
    /// An operator kills one of the tasks that run.
    OperatorKills(u32),
    /// An operator limits the role of a framework for a while.
    OperatorLimits {
        framework: usize,
        cpus: u64,
        lasts: Duration,
    },
    /// An operator changes the weight of a framework's role.
    OperatorSetsWeight { framework: usize, weight: u8 },
    /// An operator drains a machine for a while.
    OperatorDrains { machine: usize, lasts: Duration },
    /// An agent's process crashes and later restarts, while its containers keep running. With
    /// `torn`, it crashes between its next write and that write's effects.
    AgentCrash {
        machine: usize,
        down: Duration,
        torn: bool,
    },
    /// A machine loses power, and with it its containers and unsynced writes.
    PowerLoss { machine: usize, down: Duration },
    /// An agent stops and later restarts on another port.
    AgentMoves { machine: usize, down: Duration },
    /// Sets the profile of a framework's future tasks.
    SetTaskProfile {
        framework: usize,
        profile: TaskProfile,
    },
    /// Disrupts the machine on which the framework's next task starts, `after` that start.
    DisruptAfterTaskStart {
        framework: usize,
        after: Duration,
        disruption: MachineDisruption,
    },
    /// A framework ignores the offers that it receives for a while.
    ForgetsOffers { framework: usize, lasts: Duration },
    /// A master loses its disk and is bootstrapped again, so it starts a separate cluster. An
    /// operator later repairs this.
    OtherCluster {
        master: MasterTarget,
        lasts: Duration,
    },
    /// A machine is reimaged under its old name. It loses its tasks and its ID, and its size
    /// changes.
    Reimage { machine: usize, cpus: u64 },
    /// A process that ran an older version is replaced by one of the current version.
    Upgrade(UpgradeTarget),
}

impl fmt::Display for SimFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutStream(peer) => write!(f, "the stream of {peer} breaks"),
            Self::Partition {
                peer,
                from,
                to_master,
                from_master,
                lasts,
            } => {
                let effect = match (to_master, from_master) {
                    (true, true) => "is cut off from",
                    (true, false) => "cannot reach",
                    (false, true) => "cannot be reached by",
                    (false, false) => "is not cut off from",
                };
                match from {
                    Some(master) => write!(f, "{peer} {effect} {master} for {lasts:.1?}"),
                    None => write!(f, "{peer} {effect} the masters for {lasts:.1?}"),
                }
            }
            Self::HalfOpen { peer, lasts } => write!(
                f,
                "{peer} reconnects on a new stream, and the old stream is delayed by {lasts:.1?}"
            ),
            Self::DelayedReconnect { peer, lasts } => {
                let word = match peer {
                    SimPeer::Framework(_) => "SUBSCRIBE",
                    SimPeer::Agent(_) => "registration",
                };
                write!(
                    f,
                    "the stream of {peer} breaks, and the next {word} is delayed by {lasts:.1?}"
                )
            }
            Self::Flapping(peer) => write!(f, "the network of {peer} flaps"),
            Self::SlowNetwork(lasts) => write!(f, "the network is slow for {lasts:.1?}"),
            Self::Lossy(lasts) => write!(f, "messages are dropped and duplicated for {lasts:.1?}"),
            Self::SlowReader { peer, lasts } => write!(f, "{peer} reads nothing for {lasts:.1?}"),
            Self::MasterCrash {
                master,
                at,
                down,
                clock_jumps,
            } => {
                write!(f, "{master} crashes {at} and is down for {down:.1?}")?;
                jump(f, *clock_jumps)
            }
            Self::MastersCrash { down, clock_jumps } => {
                write!(f, "all masters lose power for {down:.1?}")?;
                jump(f, *clock_jumps)
            }
            Self::MasterPause { master, lasts } => {
                write!(f, "{master} is paused for {lasts:.1?}")
            }
            Self::MasterCut {
                master,
                can_receive,
                can_send,
                peers,
                lasts,
            } => {
                let others = if *peers { "all peers" } else { "other masters" };
                let effect = match (can_receive, can_send) {
                    (false, false) => "cannot send to or receive from",
                    (true, false) => "can receive from but not send to",
                    (false, true) => "can send to but not receive from",
                    (true, true) => "is not cut off from",
                };
                write!(f, "{master} {effect} {others} for {lasts:.1?}")
            }
            Self::MasterReplaced { master, running } => {
                let outcome = if *running { "replaced" } else { "lost" };
                write!(f, "the disk of {master} is {outcome}")
            }
            Self::Resign => f.write_str("the leader is asked to step down"),
            Self::SlowDisk { master, lasts } => {
                write!(f, "the disk of {master} is slow for {lasts:.1?}")
            }
            Self::FullDisk { master, lasts } => {
                write!(f, "the disk of {master} is full for {lasts:.1?}")
            }
            Self::FrameworkCrash { framework, at } => {
                write!(f, "framework {framework} crashes {at} and restarts")
            }
            Self::FrameworkLeaves(i) => write!(f, "framework {i} exits permanently"),
            Self::OperatorRemoves(i) => write!(f, "an operator removes framework {i}"),
            Self::OperatorKills(pick) => write!(f, "an operator kills task number {pick}"),
            Self::OperatorLimits {
                framework,
                cpus,
                lasts,
            } => write!(
                f,
                "an operator limits the role of framework {framework} to {cpus} cpus for \
                 {lasts:.1?}"
            ),
            Self::OperatorSetsWeight { framework, weight } => write!(
                f,
                "an operator gives the role of framework {framework} weight {weight}"
            ),
            Self::OperatorDrains { machine, lasts } => {
                write!(f, "an operator drains machine {machine} for {lasts:.1?}")
            }
            Self::AgentCrash {
                machine,
                down,
                torn,
            } => {
                let at = if *torn { " after its next write" } else { "" };
                write!(
                    f,
                    "the agent of machine {machine} crashes{at} and is down for {down:.1?}"
                )
            }
            Self::PowerLoss { machine, down } => {
                write!(f, "machine {machine} loses power for {down:.1?}")
            }
            Self::AgentMoves { machine, down } => write!(
                f,
                "the agent of machine {machine} stops for {down:.1?} and restarts on another port"
            ),
            Self::SetTaskProfile { framework, profile } => {
                write!(f, "new tasks of framework {framework} are {profile}")
            }
            Self::DisruptAfterTaskStart {
                framework,
                after,
                disruption,
            } => write!(
                f,
                "{after:.1?} after the next start of a task of framework {framework} its {disruption}"
            ),
            Self::ForgetsOffers { framework, lasts } => {
                write!(
                    f,
                    "framework {framework} forgets its offers for {lasts:.1?}"
                )
            }
            Self::OtherCluster { master, lasts } => write!(
                f,
                "the disk of {master} is lost, and for {lasts:.1?} it is the leader of a \
                 separate cluster"
            ),
            Self::Reimage { machine, cpus } => {
                write!(f, "machine {machine} is reinstalled with {cpus} cpus")
            }
            Self::Upgrade(node) => write!(f, "{node} is upgraded"),
        }
    }
}

impl fmt::Display for SimCrashPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Idle => f.write_str("between two steps"),
            Self::BeforeSync => f.write_str("before its next write is durable"),
            Self::AfterSync => {
                f.write_str("after its next write, before it sends any message about it")
            }
            Self::AfterEffects(n) => write!(f, "after {n} effects of a step"),
        }
    }
}

fn jump(f: &mut fmt::Formatter<'_>, seconds: i32) -> fmt::Result {
    match seconds {
        0 => Ok(()),
        seconds => write!(f, ", its clock jumps by {seconds} s"),
    }
}

impl SimFault {
    /// The directions that a partition blocks.
    pub(crate) fn blocked_directions(
        to_master: bool,
        from_master: bool,
    ) -> impl Iterator<Item = StreamDirection> {
        let up = to_master.then_some(StreamDirection::ToMaster);
        up.into_iter()
            .chain(from_master.then_some(StreamDirection::FromMaster))
    }
}
