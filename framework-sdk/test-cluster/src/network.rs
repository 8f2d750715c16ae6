//! The virtual clock, and connections to the master that deliver in order after a random delay.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_master::internal::core::{ConnId, MasterInput};
use allotment_proto::internal::allot;
use allotment_proto::scheduler;
use allotment_types::{Random, Timestamp};

/// 2027-01-15 08:00 UTC. Frameworks compute dates, and subtract from the current time.
const START: Timestamp = Timestamp::from_secs(1_800_000_000);
const LATENCY_MIN: Duration = Duration::from_micros(100);
const LATENCY_MAX: Duration = Duration::from_millis(3);

/// The master's counterpart on a connection, by its index in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VirtualPeer {
    Agent(usize),
    Framework(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VirtualConnection {
    pub(crate) id: ConnId,
    pub(crate) peer: VirtualPeer,
}

impl VirtualConnection {
    /// The master's input for the end of this connection.
    pub(crate) const fn closed(self) -> MasterInput {
        match self.peer {
            VirtualPeer::Agent(_) => MasterInput::AgentClosed { conn: self.id },
            VirtualPeer::Framework(_) => MasterInput::FrameworkClosed { conn: self.id },
        }
    }
}

#[derive(Debug)]
pub(crate) enum VirtualPacket {
    ToMaster(Box<MasterInput>),
    Opened,
    Event(Box<scheduler::Event>),
    Message(Box<allot::MasterMessage>),
    Closed { reason: String, clean: bool },
}

#[derive(Debug)]
pub(crate) struct VirtualNetwork {
    pub(crate) now: Timestamp,
    pub(crate) random: Random,
    pub(crate) has_latency: bool,
    last_number: u64,
    in_flight: BTreeMap<(Timestamp, u64), (VirtualConnection, VirtualPacket)>,
    /// The latest arrival for each peer, towards the master and from it.
    arrivals: BTreeMap<(VirtualPeer, bool), Timestamp>,
    /// The partitioned peers, with the packets that TCP would deliver once they are back.
    held: BTreeMap<VirtualPeer, Vec<(VirtualConnection, VirtualPacket)>>,
}

impl VirtualNetwork {
    pub(crate) const fn new(seed: u64) -> Self {
        Self {
            now: START,
            random: Random::new(seed),
            has_latency: true,
            last_number: 0,
            in_flight: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            held: BTreeMap::new(),
        }
    }

    pub(crate) fn latency(&mut self) -> Duration {
        if !self.has_latency {
            return Duration::ZERO;
        }
        between(&mut self.random, LATENCY_MIN, LATENCY_MAX)
    }

    pub(crate) fn connect(&mut self, peer: VirtualPeer) -> VirtualConnection {
        self.last_number += 1;
        let conn = ConnId(self.last_number);
        let connection = VirtualConnection { id: conn, peer };
        match peer {
            VirtualPeer::Agent(_) => self.send_up(connection, MasterInput::AgentOpened { conn }),
            VirtualPeer::Framework(_) => {
                self.send_up(connection, MasterInput::FrameworkOpened { conn })
            }
        }
        connection
    }

    /// Closes a connection from the peer's side.
    pub(crate) fn close(&mut self, connection: VirtualConnection) {
        self.send_up(connection, connection.closed());
    }

    pub(crate) fn send_up(&mut self, connection: VirtualConnection, input: MasterInput) {
        self.send(connection, VirtualPacket::ToMaster(Box::new(input)));
    }

    pub(crate) fn send(&mut self, connection: VirtualConnection, packet: VirtualPacket) {
        let at = self.now + self.latency();
        let direction = (
            connection.peer,
            matches!(packet, VirtualPacket::ToMaster(_)),
        );
        let arrival = self.arrivals.entry(direction).or_default();
        *arrival = at.max(*arrival);
        self.last_number += 1;
        let key = (*arrival, self.last_number);
        self.in_flight.insert(key, (connection, packet));
    }

    pub(crate) fn next_arrival(&self) -> Option<Timestamp> {
        self.in_flight.keys().next().map(|(at, _)| *at)
    }

    /// The next packet that has arrived.
    pub(crate) fn receive(&mut self) -> Option<(VirtualConnection, VirtualPacket)> {
        while self.next_arrival()? <= self.now {
            let (_, (connection, packet)) = self.in_flight.pop_first()?;
            match self.held.get_mut(&connection.peer) {
                Some(held) => held.push((connection, packet)),
                None => return Some((connection, packet)),
            }
        }
        None
    }

    pub(crate) fn partition(&mut self, peer: VirtualPeer) {
        self.held.entry(peer).or_default();
    }

    pub(crate) fn is_partitioned(&self, peer: VirtualPeer) -> bool {
        self.held.contains_key(&peer)
    }

    /// Ends a partition. Returns the packets to deliver before any other.
    pub(crate) fn heal(&mut self, peer: VirtualPeer) -> Vec<(VirtualConnection, VirtualPacket)> {
        self.held.remove(&peer).unwrap_or_default()
    }
}

/// A uniformly distributed duration.
pub(crate) fn between(random: &mut Random, min: Duration, max: Duration) -> Duration {
    let span = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(u64::MAX);
    min + Duration::from_micros(random.below(span))
}

/// A uniformly distributed index, or 0 if `len` is 0.
pub(crate) fn index_below(random: &mut Random, len: usize) -> usize {
    usize::try_from(random.below(len as u64)).unwrap_or(0)
}

/// When to tick a core. As in the real loops, a deadline that stays due waits a millisecond.
pub(crate) fn paced(deadline: Option<Timestamp>, last_tick: Timestamp) -> Option<Timestamp> {
    deadline.map(|at| {
        if at <= last_tick {
            last_tick + Duration::from_millis(1)
        } else {
            at
        }
    })
}
