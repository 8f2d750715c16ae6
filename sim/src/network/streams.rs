//! Streams between masters and their peers: ordered and delayed, and stalled or cut by faults.
//!
//! A stream behaves like TCP: the receiver gets a prefix of what was sent, in order and once. A
//! partition holds messages in flight until it heals, as retransmission does. Messages in flight
//! when a stream is cut are lost.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::scheduler;
use allotment_types::Timestamp;
use fastrand::Rng;

use crate::rng;

/// The other end of a stream to the master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SimPeer {
    /// An agent, by its index in the scenario.
    Agent(usize),
    /// A framework, by its index in the scenario.
    Framework(usize),
}

impl fmt::Display for SimPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent(i) => write!(f, "machine {i}"),
            Self::Framework(i) => write!(f, "framework {i}"),
        }
    }
}

/// One direction of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StreamDirection {
    ToMaster,
    FromMaster,
}

/// A message that a stream carries to the master.
#[derive(Debug, Clone)]
pub(crate) enum UpstreamMessage {
    Opened,
    Call(Box<scheduler::Call>),
    Message(Box<allot::AgentMessage>),
    Closed,
}

/// A message that a stream carries from the master.
#[derive(Debug, Clone)]
pub(crate) enum DownstreamMessage {
    Event(Box<scheduler::Event>),
    Message(Box<allot::MasterMessage>),
    Closed { reason: String, clean: bool },
}

/// The scope of a network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PartitionScope {
    /// A peer is cut off from all masters.
    Peer(SimPeer),
    /// A master, by its index, is cut off from all peers.
    Master(usize),
    /// One peer is cut off from one master.
    Between(SimPeer, usize),
}

impl fmt::Display for PartitionScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => write!(f, "between {peer} and the masters"),
            Self::Master(master) => write!(f, "between master {master} and its peers"),
            Self::Between(peer, master) => write!(f, "between {peer} and master {master}"),
        }
    }
}

#[derive(Debug)]
struct SimStream {
    peer: SimPeer,
    /// The index of the master at the other end, or `None` while the peer searches for the leader.
    master: Option<usize>,
    /// Whether this end is still open.
    master_open: bool,
    peer_open: bool,
    /// Whether the stream is cut, so that nothing in flight arrives.
    cut: bool,
    /// The latest arrival time in each direction, which prevents reordering.
    up_at: Timestamp,
    down_at: Timestamp,
    /// Whether this stream delivers nothing to the master, regardless of the peer's other streams.
    stalled: bool,
    /// Whether the master has received a message on this stream.
    has_delivered: bool,
    /// The messages held by a partition or a stall.
    held_up: VecDeque<UpstreamMessage>,
    held_down: VecDeque<DownstreamMessage>,
}

/// Every stream of the cluster.
#[derive(Debug)]
pub(crate) struct SimNetwork {
    rng: Rng,
    delay: (Duration, Duration),
    /// Multiplies delays while the network is slow.
    pub(crate) slowness: u32,
    streams: BTreeMap<u64, SimStream>,
    next: u64,
    /// For each partition scope and direction, the number of faults that block it.
    blocked: BTreeMap<(PartitionScope, StreamDirection), u32>,
}

impl SimNetwork {
    pub(crate) fn new(rng: Rng, delay: (Duration, Duration)) -> Self {
        Self {
            rng,
            delay,
            slowness: 1,
            streams: BTreeMap::new(),
            next: 1,
            blocked: BTreeMap::new(),
        }
    }

    /// Samples the delay of one message.
    pub(crate) fn delay(&mut self) -> Duration {
        rng::between(&mut self.rng, self.delay.0, self.delay.1) * self.slowness
    }

    /// Opens a stream for `peer`, not yet connected to a master. Stream numbers are never reused.
    pub(crate) fn open(&mut self, now: Timestamp, peer: SimPeer) -> u64 {
        let number = self.next;
        self.next += 1;
        let stream = SimStream {
            peer,
            master: None,
            master_open: true,
            peer_open: true,
            cut: false,
            up_at: now,
            down_at: now,
            stalled: false,
            has_delivered: false,
            held_up: VecDeque::new(),
            held_down: VecDeque::new(),
        };
        self.streams.insert(number, stream);
        number
    }

    /// The arrival time of a message sent to the master now, or `None` if it would not be
    /// delivered.
    pub(crate) fn send_up(&mut self, now: Timestamp, number: u64) -> Option<Timestamp> {
        let delay = self.delay();
        let stream = self.streams.get_mut(&number)?;
        if stream.cut || !stream.peer_open || !stream.master_open {
            return None;
        }
        stream.up_at = stream.up_at.max(now + delay);
        Some(stream.up_at)
    }

    /// The arrival time of a message sent by the master now, or `None` if it would not be
    /// delivered.
    pub(crate) fn send_down(&mut self, now: Timestamp, number: u64) -> Option<Timestamp> {
        let delay = self.delay();
        let stream = self.streams.get_mut(&number)?;
        if stream.cut || !stream.peer_open || !stream.master_open {
            return None;
        }
        stream.down_at = stream.down_at.max(now + delay);
        Some(stream.down_at)
    }

    /// Closes the peer's end, and returns when the master notices.
    pub(crate) fn close_by_peer(&mut self, now: Timestamp, number: u64) -> Option<Timestamp> {
        let at = self.send_up(now, number);
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.peer_open = false;
        }
        at
    }

    /// Closes the master's end, and returns when the peer notices.
    pub(crate) fn close_by_master(&mut self, now: Timestamp, number: u64) -> Option<Timestamp> {
        let at = self.send_down(now, number);
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.master_open = false;
        }
        at
    }

    /// Breaks a stream, losing the messages in flight. Returns the times at which the master and
    /// the peer notice, or `None` if it is already broken.
    pub(crate) fn cut(
        &mut self,
        now: Timestamp,
        number: u64,
        noticed_within: Duration,
    ) -> Option<(Timestamp, Timestamp)> {
        let stream = self.streams.get_mut(&number)?;
        if stream.cut || !stream.peer_open || !stream.master_open {
            return None;
        }
        stream.cut = true;
        let rng = &mut self.rng;
        let mut notice = || now + rng::between(rng, Duration::ZERO, noticed_within);
        Some((notice(), notice()))
    }

    /// Connects the stream to this master.
    pub(crate) fn connect(&mut self, number: u64, master: usize) {
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.master = Some(master);
        }
    }

    /// The peer of a stream that is not yet connected to a master.
    pub(crate) fn unconnected_peer(&self, number: u64) -> Option<SimPeer> {
        let stream = self.streams.get(&number)?;
        (stream.master.is_none() && stream.peer_open).then_some(stream.peer)
    }

    /// Blocks one direction of a partition scope, including future streams.
    pub(crate) fn block(&mut self, scope: PartitionScope, direction: StreamDirection) {
        *self.blocked.entry((scope, direction)).or_default() += 1;
    }

    /// Removes one block, and returns the streams that may have held messages.
    pub(crate) fn unblock(
        &mut self,
        scope: PartitionScope,
        direction: StreamDirection,
    ) -> Vec<u64> {
        if let Some(blocks) = self.blocked.get_mut(&(scope, direction)) {
            *blocks -= 1;
            if *blocks == 0 {
                self.blocked.remove(&(scope, direction));
            }
        }
        let behind = |s: &SimStream| match scope {
            PartitionScope::Peer(peer) => s.peer == peer,
            PartitionScope::Master(master) => s.master == Some(master),
            PartitionScope::Between(peer, master) => s.peer == peer && s.master == Some(master),
        };
        let held = self.streams.iter().filter(|(_, s)| behind(s));
        held.map(|(number, _)| *number).collect()
    }

    /// Whether a stream can be opened, which needs both directions.
    pub(crate) fn is_reachable(&self, peer: SimPeer, master: usize) -> bool {
        let directions = [StreamDirection::ToMaster, StreamDirection::FromMaster];
        !directions
            .iter()
            .any(|direction| self.is_blocked(peer, master, *direction))
    }

    fn is_blocked(&self, peer: SimPeer, master: usize, direction: StreamDirection) -> bool {
        if self.blocked.is_empty() {
            return false;
        }
        let scopes = [
            PartitionScope::Peer(peer),
            PartitionScope::Master(master),
            PartitionScope::Between(peer, master),
        ];
        scopes
            .iter()
            .any(|scope| self.blocked.contains_key(&(*scope, direction)))
    }

    /// Whether messages on this stream are held in this direction.
    fn holds(&self, stream: &SimStream, direction: StreamDirection) -> bool {
        match stream.master {
            Some(master) => {
                (direction == StreamDirection::ToMaster && stream.stalled)
                    || self.is_blocked(stream.peer, master, direction)
            }
            // Until the stream is connected, only the peer sends.
            None => direction == StreamDirection::ToMaster,
        }
    }

    /// Stalls or resumes delivery to the master on this one stream.
    pub(crate) fn stall(&mut self, number: u64, stalled: bool) {
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.stalled = stalled;
        }
    }

    /// Returns a message to the master if it can pass, and otherwise holds it.
    pub(crate) fn pass_up(&mut self, number: u64, up: UpstreamMessage) -> Option<UpstreamMessage> {
        let held = self
            .streams
            .get(&number)
            .is_some_and(|stream| self.holds(stream, StreamDirection::ToMaster));
        match self.streams.get_mut(&number) {
            Some(stream) if held => {
                stream.held_up.push_back(up);
                None
            }
            Some(stream) => {
                stream.has_delivered |=
                    matches!(up, UpstreamMessage::Call(_) | UpstreamMessage::Message(_));
                Some(up)
            }
            None => Some(up),
        }
    }

    /// Whether the master has received the first message on this stream.
    pub(crate) fn has_delivered(&self, number: u64) -> bool {
        self.streams.get(&number).is_some_and(|s| s.has_delivered)
    }

    /// Returns a message to the peer if it can pass, and otherwise holds it.
    pub(crate) fn pass_down(
        &mut self,
        number: u64,
        down: DownstreamMessage,
    ) -> Option<DownstreamMessage> {
        let held = self
            .streams
            .get(&number)
            .is_some_and(|stream| self.holds(stream, StreamDirection::FromMaster));
        match self.streams.get_mut(&number) {
            Some(stream) if held => {
                stream.held_down.push_back(down);
                None
            }
            _ => Some(down),
        }
    }

    /// The number of messages that the peer has not read.
    pub(crate) fn n_held_down(&self, number: u64) -> usize {
        self.streams.get(&number).map_or(0, |s| s.held_down.len())
    }

    /// Takes the held messages to the master, if they are no longer blocked.
    pub(crate) fn released_up(&mut self, number: u64) -> VecDeque<UpstreamMessage> {
        match self.streams.get(&number) {
            Some(stream) if !self.holds(stream, StreamDirection::ToMaster) => {}
            Some(_) | None => return VecDeque::new(),
        }
        let stream = self.streams.get_mut(&number);
        stream.map_or_else(VecDeque::new, |s| std::mem::take(&mut s.held_up))
    }

    /// Takes the held messages to the peer, if they are no longer blocked.
    pub(crate) fn released_down(&mut self, number: u64) -> VecDeque<DownstreamMessage> {
        match self.streams.get(&number) {
            Some(stream) if !self.holds(stream, StreamDirection::FromMaster) => {}
            Some(_) | None => return VecDeque::new(),
        }
        let stream = self.streams.get_mut(&number);
        stream.map_or_else(VecDeque::new, |s| std::mem::take(&mut s.held_down))
    }

    /// Whether a message that arrives at the master's end is delivered.
    pub(crate) fn is_delivered_to_master(&self, number: u64, closing: bool) -> bool {
        self.streams
            .get(&number)
            .is_some_and(|s| s.master_open && (closing || !s.cut))
    }

    /// The peer that receives a message arriving at its end, if any.
    pub(crate) fn receiving_peer(&self, number: u64, closing: bool) -> Option<SimPeer> {
        self.streams
            .get(&number)
            .filter(|s| s.peer_open && (closing || !s.cut))
            .map(|s| s.peer)
    }

    /// The stream's peer.
    pub(crate) fn peer(&self, number: u64) -> Option<SimPeer> {
        self.streams.get(&number).map(|s| s.peer)
    }

    /// The index of the stream's master.
    pub(crate) fn master(&self, number: u64) -> Option<usize> {
        self.streams.get(&number).and_then(|s| s.master)
    }

    /// Records that the master has noticed the end of the stream.
    pub(crate) fn closed_at_master(&mut self, number: u64) {
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.master_open = false;
            self.forget(number);
        }
    }

    /// Records that the peer has noticed the end of the stream.
    pub(crate) fn closed_at_peer(&mut self, number: u64) {
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.peer_open = false;
            self.forget(number);
        }
    }

    /// The intact streams to this master, in the order of their opening.
    pub(crate) fn intact_streams(&self, master: usize) -> Vec<u64> {
        self.streams
            .iter()
            .filter(|(_, s)| s.master == Some(master) && s.is_intact())
            .map(|(number, _)| *number)
            .collect()
    }

    /// The newest stream of another peer of the same kind to the same master, for injected bugs.
    pub(crate) fn other_stream(&self, number: u64) -> Option<u64> {
        let of = self.streams.get(&number)?;
        let alike = |other: SimPeer| match (of.peer, other) {
            (SimPeer::Agent(i), SimPeer::Agent(j))
            | (SimPeer::Framework(i), SimPeer::Framework(j)) => i != j,
            _ => false,
        };
        let mut streams = self.streams.iter().rev();
        let found = streams.find(|(_, s)| alike(s.peer) && s.master == of.master && s.is_intact());
        found.map(|(number, _)| *number)
    }

    fn forget(&mut self, number: u64) {
        if self
            .streams
            .get(&number)
            .is_some_and(|s| !s.master_open && !s.peer_open)
        {
            self.streams.remove(&number);
        }
    }
}

impl SimStream {
    fn is_intact(&self) -> bool {
        !self.cut && self.master_open && self.peer_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_one_stream_never_overtake_each_other() {
        let delays = (Duration::ZERO, Duration::from_secs(1));
        let mut net = SimNetwork::new(rng::stream(3, "net"), delays);
        let stream = net.open(Timestamp::ZERO, SimPeer::Agent(0));
        let mut last = Timestamp::ZERO;
        for i in 0..100 {
            let now = Timestamp::from_millis(i);
            let at = net.send_up(now, stream).unwrap();
            assert!(at >= last && at >= now);
            last = at;
        }
    }

    #[test]
    fn held_messages_are_delivered_in_order_when_a_partition_heals() {
        let mut net = SimNetwork::new(rng::stream(3, "net"), (Duration::ZERO, Duration::ZERO));
        let peer = SimPeer::Agent(0);
        let scope = PartitionScope::Peer(peer);
        let stream = net.open(Timestamp::ZERO, peer);
        net.connect(stream, 1);
        net.block(scope, StreamDirection::ToMaster);
        net.block(scope, StreamDirection::ToMaster);
        assert!(!net.is_reachable(peer, 1));
        assert!(net.pass_up(stream, UpstreamMessage::Opened).is_none());
        assert!(net.pass_up(stream, UpstreamMessage::Closed).is_none());
        let down = DownstreamMessage::Closed {
            reason: String::new(),
            clean: true,
        };
        assert!(net.pass_down(stream, down).is_some(), "one way only");
        assert_eq!(net.unblock(scope, StreamDirection::ToMaster), [stream]);
        assert!(net.released_up(stream).is_empty(), "another fault holds it");
        net.unblock(scope, StreamDirection::ToMaster);
        let released = net.released_up(stream);
        assert!(matches!(released.front(), Some(UpstreamMessage::Opened)));
        assert!(matches!(released.back(), Some(UpstreamMessage::Closed)));
    }

    #[test]
    fn cutting_a_stream_loses_messages_in_flight() {
        let mut net = SimNetwork::new(rng::stream(3, "net"), (Duration::ZERO, Duration::ZERO));
        let stream = net.open(Timestamp::ZERO, SimPeer::Framework(0));
        assert!(net.send_up(Timestamp::ZERO, stream).is_some());
        let noticed = net.cut(Timestamp::ZERO, stream, Duration::from_secs(1));
        assert!(noticed.is_some());
        assert!(
            !net.is_delivered_to_master(stream, false) && net.is_delivered_to_master(stream, true)
        );
        assert_eq!(net.send_down(Timestamp::ZERO, stream), None);
    }
}
