//! Streams between masters and their peers: ordered and delayed, and stalled or cut by faults.
//!
//! A stream behaves like TCP: the receiver gets a prefix of what was sent, in order and once. A
//! partition holds messages in flight until it heals, as retransmission does. Messages in flight
//! when a stream is cut are lost.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::Duration;

use allotment_proto::{allot, scheduler};
use allotment_types::Timestamp;
use fastrand::Rng;

use crate::rng;

/// The other end of a stream to the master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Peer {
    /// An agent, by its index in the scenario.
    Agent(usize),
    /// A framework, by its index in the scenario.
    Framework(usize),
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent(i) => write!(f, "machine {i}"),
            Self::Framework(i) => write!(f, "framework {i}"),
        }
    }
}

/// One direction of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Way {
    ToMaster,
    FromMaster,
}

/// What a stream carries to the master.
#[derive(Debug, Clone)]
pub(crate) enum Up {
    Opened,
    Call(Box<scheduler::Call>),
    Message(Box<allot::AgentMessage>),
    Closed,
}

/// What a stream carries from the master.
#[derive(Debug, Clone)]
pub(crate) enum Down {
    Event(Box<scheduler::Event>),
    Message(Box<allot::MasterMessage>),
    Closed { reason: String, clean: bool },
}

/// The scope of a network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Wall {
    /// A peer is cut off from all masters.
    Peer(Peer),
    /// A master, by its index, is cut off from all peers.
    Master(usize),
    /// One peer is cut off from one master.
    Between(Peer, usize),
}

impl fmt::Display for Wall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Peer(peer) => write!(f, "between {peer} and the masters"),
            Self::Master(master) => write!(f, "between master {master} and its peers"),
            Self::Between(peer, master) => write!(f, "between {peer} and master {master}"),
        }
    }
}

#[derive(Debug)]
struct Stream {
    peer: Peer,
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
    spoken: bool,
    /// The messages held by a partition or a stall.
    held_up: VecDeque<Up>,
    held_down: VecDeque<Down>,
}

/// Every stream of the cluster.
#[derive(Debug)]
pub(crate) struct Net {
    rng: Rng,
    delay: (Duration, Duration),
    /// Multiplies delays while the network is slow.
    pub(crate) slowness: u32,
    streams: BTreeMap<u64, Stream>,
    next: u64,
    /// For each partition scope and direction, the number of faults that block it.
    blocked: BTreeMap<(Wall, Way), u32>,
}

impl Net {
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
    pub(crate) fn open(&mut self, now: Timestamp, peer: Peer) -> u64 {
        let number = self.next;
        self.next += 1;
        let stream = Stream {
            peer,
            master: None,
            master_open: true,
            peer_open: true,
            cut: false,
            up_at: now,
            down_at: now,
            stalled: false,
            spoken: false,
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
    pub(crate) fn seeker(&self, number: u64) -> Option<Peer> {
        let stream = self.streams.get(&number)?;
        (stream.master.is_none() && stream.peer_open).then_some(stream.peer)
    }

    /// Blocks one direction of a partition scope, including future streams.
    pub(crate) fn block(&mut self, wall: Wall, way: Way) {
        *self.blocked.entry((wall, way)).or_default() += 1;
    }

    /// Removes one block, and returns the streams that may have held messages.
    pub(crate) fn unblock(&mut self, wall: Wall, way: Way) -> Vec<u64> {
        if let Some(blocks) = self.blocked.get_mut(&(wall, way)) {
            *blocks -= 1;
            if *blocks == 0 {
                self.blocked.remove(&(wall, way));
            }
        }
        let behind = |s: &Stream| match wall {
            Wall::Peer(peer) => s.peer == peer,
            Wall::Master(master) => s.master == Some(master),
            Wall::Between(peer, master) => s.peer == peer && s.master == Some(master),
        };
        let held = self.streams.iter().filter(|(_, s)| behind(s));
        held.map(|(number, _)| *number).collect()
    }

    /// Whether a stream can be opened, which needs both directions.
    pub(crate) fn is_reachable(&self, peer: Peer, master: usize) -> bool {
        let ways = [Way::ToMaster, Way::FromMaster];
        !ways.iter().any(|way| self.is_blocked(peer, master, *way))
    }

    fn is_blocked(&self, peer: Peer, master: usize, way: Way) -> bool {
        if self.blocked.is_empty() {
            return false;
        }
        let walls = [
            Wall::Peer(peer),
            Wall::Master(master),
            Wall::Between(peer, master),
        ];
        walls
            .iter()
            .any(|wall| self.blocked.contains_key(&(*wall, way)))
    }

    /// Whether messages on this stream are held in this direction.
    fn holds(&self, stream: &Stream, way: Way) -> bool {
        match stream.master {
            Some(master) => {
                (way == Way::ToMaster && stream.stalled)
                    || self.is_blocked(stream.peer, master, way)
            }
            // Until the stream is connected, only the peer sends.
            None => way == Way::ToMaster,
        }
    }

    /// Stalls or resumes delivery to the master on this one stream.
    pub(crate) fn stall(&mut self, number: u64, stalled: bool) {
        if let Some(stream) = self.streams.get_mut(&number) {
            stream.stalled = stalled;
        }
    }

    /// Returns a message to the master if it can pass, and otherwise holds it.
    pub(crate) fn pass_up(&mut self, number: u64, up: Up) -> Option<Up> {
        let held = self
            .streams
            .get(&number)
            .is_some_and(|stream| self.holds(stream, Way::ToMaster));
        match self.streams.get_mut(&number) {
            Some(stream) if held => {
                stream.held_up.push_back(up);
                None
            }
            Some(stream) => {
                stream.spoken |= matches!(up, Up::Call(_) | Up::Message(_));
                Some(up)
            }
            None => Some(up),
        }
    }

    /// Whether the master has received the first message on this stream.
    pub(crate) fn has_spoken(&self, number: u64) -> bool {
        self.streams.get(&number).is_some_and(|s| s.spoken)
    }

    /// Returns a message to the peer if it can pass, and otherwise holds it.
    pub(crate) fn pass_down(&mut self, number: u64, down: Down) -> Option<Down> {
        let held = self
            .streams
            .get(&number)
            .is_some_and(|stream| self.holds(stream, Way::FromMaster));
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
    pub(crate) fn released_up(&mut self, number: u64) -> VecDeque<Up> {
        match self.streams.get(&number) {
            Some(stream) if !self.holds(stream, Way::ToMaster) => {}
            Some(_) | None => return VecDeque::new(),
        }
        let stream = self.streams.get_mut(&number);
        stream.map_or_else(VecDeque::new, |s| std::mem::take(&mut s.held_up))
    }

    /// Takes the held messages to the peer, if they are no longer blocked.
    pub(crate) fn released_down(&mut self, number: u64) -> VecDeque<Down> {
        match self.streams.get(&number) {
            Some(stream) if !self.holds(stream, Way::FromMaster) => {}
            Some(_) | None => return VecDeque::new(),
        }
        let stream = self.streams.get_mut(&number);
        stream.map_or_else(VecDeque::new, |s| std::mem::take(&mut s.held_down))
    }

    /// Whether a message that arrives at the master's end is delivered.
    pub(crate) fn heard_by_master(&self, number: u64, closing: bool) -> bool {
        self.streams
            .get(&number)
            .is_some_and(|s| s.master_open && (closing || !s.cut))
    }

    /// The peer that receives a message arriving at its end, if any.
    pub(crate) fn heard_by_peer(&self, number: u64, closing: bool) -> Option<Peer> {
        self.streams
            .get(&number)
            .filter(|s| s.peer_open && (closing || !s.cut))
            .map(|s| s.peer)
    }

    /// The stream's peer.
    pub(crate) fn peer(&self, number: u64) -> Option<Peer> {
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
    pub(crate) fn whole(&self, master: usize) -> Vec<u64> {
        self.streams
            .iter()
            .filter(|(_, s)| s.master == Some(master) && s.is_whole())
            .map(|(number, _)| *number)
            .collect()
    }

    /// The newest stream of another peer of the same kind to the same master, for injected bugs.
    pub(crate) fn stranger(&self, number: u64) -> Option<u64> {
        let of = self.streams.get(&number)?;
        let alike = |other: Peer| match (of.peer, other) {
            (Peer::Agent(i), Peer::Agent(j)) | (Peer::Framework(i), Peer::Framework(j)) => i != j,
            _ => false,
        };
        let mut streams = self.streams.iter().rev();
        let found = streams.find(|(_, s)| alike(s.peer) && s.master == of.master && s.is_whole());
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

impl Stream {
    fn is_whole(&self) -> bool {
        !self.cut && self.master_open && self.peer_open
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_one_stream_never_overtake_each_other() {
        let delays = (Duration::ZERO, Duration::from_secs(1));
        let mut net = Net::new(rng::stream(3, "net"), delays);
        let stream = net.open(Timestamp::ZERO, Peer::Agent(0));
        let mut last = Timestamp::ZERO;
        for i in 0..100 {
            let now = Timestamp::from_millis(i);
            let at = net.send_up(now, stream).unwrap();
            assert!(at >= last && at >= now);
            last = at;
        }
    }

    #[test]
    fn what_is_held_by_a_partition_goes_on_in_order_when_it_heals() {
        let mut net = Net::new(rng::stream(3, "net"), (Duration::ZERO, Duration::ZERO));
        let peer = Peer::Agent(0);
        let wall = Wall::Peer(peer);
        let stream = net.open(Timestamp::ZERO, peer);
        net.connect(stream, 1);
        net.block(wall, Way::ToMaster);
        net.block(wall, Way::ToMaster);
        assert!(!net.is_reachable(peer, 1));
        assert!(net.pass_up(stream, Up::Opened).is_none());
        assert!(net.pass_up(stream, Up::Closed).is_none());
        let down = Down::Closed {
            reason: String::new(),
            clean: true,
        };
        assert!(net.pass_down(stream, down).is_some(), "one way only");
        assert_eq!(net.unblock(wall, Way::ToMaster), [stream]);
        assert!(net.released_up(stream).is_empty(), "another fault holds it");
        net.unblock(wall, Way::ToMaster);
        let released = net.released_up(stream);
        assert!(matches!(released.front(), Some(Up::Opened)));
        assert!(matches!(released.back(), Some(Up::Closed)));
    }

    #[test]
    fn what_is_in_flight_when_a_stream_is_cut_is_lost() {
        let mut net = Net::new(rng::stream(3, "net"), (Duration::ZERO, Duration::ZERO));
        let stream = net.open(Timestamp::ZERO, Peer::Framework(0));
        assert!(net.send_up(Timestamp::ZERO, stream).is_some());
        let noticed = net.cut(Timestamp::ZERO, stream, Duration::from_secs(1));
        assert!(noticed.is_some());
        assert!(!net.heard_by_master(stream, false) && net.heard_by_master(stream, true));
        assert_eq!(net.send_down(Timestamp::ZERO, stream), None);
    }
}
