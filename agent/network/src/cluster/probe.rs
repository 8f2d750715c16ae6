//! Finds peers that the tunnel does not reach, by sending DNS queries to their gateways.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RecordType};
use tokio::net::UdpSocket;

use crate::kernel::Tunnel;
use crate::subnet::Subnet;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of peers probed per round in rotation, plus up to as many that failed earlier.
const PER_ROUND: usize = 4;
/// The number of consecutive failures that is reported as a problem.
const FAILURES_MIN: u32 = 3;
/// The IP and UDP headers.
const HEADERS: usize = 28;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TunnelProbeFailure {
    Silent,
    /// Small packets pass.
    LosesLargePackets,
}

#[derive(Debug, Default)]
pub(super) struct TunnelProber {
    turn: usize,
    /// Failing peers, with the number of consecutive failures.
    failing: BTreeMap<Subnet, (TunnelProbeFailure, u32)>,
}

impl TunnelProber {
    /// Probes some peers, and returns the problems with all of them.
    pub(super) async fn round(
        &mut self,
        (tunnel, mtu): (Tunnel, u32),
        peers: &BTreeMap<Subnet, Ipv4Addr>,
    ) -> Vec<String> {
        self.failing.retain(|peer, _| peers.contains_key(peer));
        self.turn = self.turn.wrapping_add(PER_ROUND);
        let mut due = in_turn(peers.keys().copied().collect(), self.turn);
        due.extend(in_turn(self.failing.keys().copied().collect(), self.turn));
        due.sort();
        due.dedup();
        let local_address = tunnel.subnet.at(1);
        let results = join_all(due.iter().map(|peer| probe(local_address, peer.at(1), mtu))).await;
        for (peer, failure) in due.into_iter().zip(results) {
            let before = self.failing.remove(&peer).map_or(0, |(_, n)| n);
            let now = failure.map(|failure| (peer, (failure, before.saturating_add(1))));
            self.failing.extend(now);
        }
        let problems = self.failing.iter().filter(|(_, (_, n))| *n >= FAILURES_MIN);
        let describe = |(peer, (failure, _)): (&Subnet, &(TunnelProbeFailure, u32))| {
            let address = peers.get(peer)?;
            Some(match failure {
                TunnelProbeFailure::Silent => format!(
                    "the tunnel to the agent at {address} is blocked, or that host is down; allow \
                     UDP port {} between the agents",
                    tunnel.port
                ),
                TunnelProbeFailure::LosesLargePackets => format!(
                    "the tunnel to the agent at {address} loses packets of {mtu} bytes; give the \
                     hosts' interfaces the MTU of the network between them, and reboot them"
                ),
            })
        };
        problems.filter_map(describe).collect()
    }
}

fn in_turn(mut all: Vec<Subnet>, turn: usize) -> Vec<Subnet> {
    let first = turn % all.len().max(1);
    all.rotate_left(first);
    all.truncate(PER_ROUND);
    all
}

async fn probe(local_address: Ipv4Addr, peer: Ipv4Addr, mtu: u32) -> Option<TunnelProbeFailure> {
    let full = (mtu as usize).min(usize::from(u16::MAX) - 100);
    let (small, large) = tokio::join!(
        is_answered(local_address, peer, 0),
        is_answered(local_address, peer, full.saturating_sub(HEADERS))
    );
    match (small, large) {
        (_, Some(())) => None,
        (Some(()), None) => Some(TunnelProbeFailure::LosesLargePackets),
        (None, None) => Some(TunnelProbeFailure::Silent),
    }
}

/// Sends a query that is padded to `length`.
async fn is_answered(local_address: Ipv4Addr, peer: Ipv4Addr, length: usize) -> Option<()> {
    let name = Name::from_labels(["probe", allotment_proto::network::DOMAIN]).ok()?;
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(name, RecordType::A));
    let mut bytes = query.to_vec().ok()?;
    bytes.resize(bytes.len().max(length), 0);
    let socket = UdpSocket::bind((local_address, 0)).await.ok()?;
    socket.connect((peer, 53)).await.ok()?;
    socket.send(&bytes).await.ok()?;
    let answered = tokio::time::timeout(PROBE_TIMEOUT, socket.recv(&mut bytes)).await;
    answered.ok()?.ok().map(drop)
}
