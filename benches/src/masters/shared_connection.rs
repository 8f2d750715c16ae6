//! One connection to the leader, shared by several simulated agents.
//!
//! It finds the leader as an agent does (`docs/design/replication.md`, finding the leader): it
//! tries the lost leader's successor, or else queries any master, which responds once there is a
//! leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use allotment_proto::allot;
use rustls::HandshakeKind;
use tokio::sync::Mutex;

use super::fleet::FleetCounters;
use super::wire::{NextLeader, RawGrpcConnection};

/// How long a master is asked to wait for a leader.
const WAIT_MS: u32 = 4000;
/// How long to wait for the master that was named as the leader.
const READY_MS: u32 = 1000;
/// The pause before all masters are queried again when there is no leader.
const PAUSE: Duration = Duration::from_millis(50);
/// As in the agent: the longest spread, and the multiple of it after which standby connections open.
const SPREAD_MAX: Duration = Duration::from_secs(3);
const STANDBY_SPREADS: u32 = 3;
/// As in the agent, added to that time.
const STANDBY_DELAY: Duration = Duration::from_secs(2);

/// A connection to the leader, or to its designated successor.
#[derive(Debug, Clone)]
pub(super) struct LeaderConnection {
    /// The sequence number of this connection.
    pub(super) number: u64,
    pub(super) connection: RawGrpcConnection,
    url: String,
    cluster: String,
    /// The leader that was lost, when this is its successor.
    lost: Option<String>,
    /// The period over which agents without a known successor spread their reconnections.
    pub(super) spread: Duration,
}

impl LeaderConnection {
    /// The leader that was lost, and its cluster.
    pub(super) fn lost(&self) -> Option<(&str, &str)> {
        Some((self.lost.as_deref()?, &self.cluster))
    }
}

#[derive(Debug)]
pub(super) struct SharedLeaderLink {
    masters: Vec<String>,
    credentials: Credentials,
    current: Mutex<Option<LeaderConnection>>,
    /// The successor's URL, and an idle connection to it.
    standby: Mutex<Option<(String, RawGrpcConnection)>>,
    /// The number of the last connection for which a standby connection was requested.
    standby_for: AtomicU64,
    counts: Arc<FleetCounters>,
}

impl SharedLeaderLink {
    /// Takes the `host:port` of each master, and the credentials to present to them.
    pub(super) fn new(
        masters: &[String],
        credentials: Credentials,
        counts: Arc<FleetCounters>,
    ) -> Self {
        Self {
            masters: masters.iter().map(|at| format!("http://{at}")).collect(),
            credentials,
            current: Mutex::new(None),
            standby: Mutex::new(None),
            standby_for: AtomicU64::new(0),
            counts,
        }
    }

    /// Connects to the successor after all agents have had time to reconnect, once for each leader
    /// connection.
    pub(super) fn stand_by(
        self: &Arc<Self>,
        current: &LeaderConnection,
        successor: String,
        spread: Duration,
    ) {
        if self
            .standby_for
            .fetch_max(current.number, Ordering::Relaxed)
            >= current.number
        {
            return;
        }
        let delay = (spread.min(SPREAD_MAX) * STANDBY_SPREADS).mul_f64(1.0 + fastrand::f64());
        let line = Arc::downgrade(self);
        tokio::spawn(async move {
            tokio::time::sleep(STANDBY_DELAY + delay).await;
            if let Some(line) = line.upgrade()
                && let Some(connection) = line.open(&successor).await
            {
                *line.standby.lock().await = Some((successor, connection));
                line.counts.standbys.fetch_add(1, Ordering::Relaxed);
            }
        });
    }

    /// Returns a connection newer than the broken one; the first caller opens it. An agent learns
    /// where to go from a leader that registered it, or from that leader's successor.
    pub(super) async fn reconnect_after(
        &self,
        broken: u64,
        next: Option<&NextLeader>,
    ) -> LeaderConnection {
        let mut current = self.current.lock().await;
        if let Some(current) = current.as_ref().filter(|current| current.number > broken) {
            return current.clone();
        }
        let followed = match (current.take(), next) {
            (Some(old), Some(NextLeader::Successor(successor))) => {
                self.follow(old, successor).await
            }
            (_, Some(NextLeader::Elected(elected))) => {
                match self.query_leader(elected, READY_MS).await {
                    Some(LeaderLookupResult::Leads(current)) => Some(current),
                    _ => None,
                }
            }
            _ => None,
        };
        let mut new = match followed {
            Some(new) => new,
            None => self.find_leader().await,
        };
        new.number = broken + 1;
        current.insert(new).clone()
    }

    /// Finds the leader through any master.
    async fn find_leader(&self) -> LeaderConnection {
        loop {
            let first = fastrand::usize(..self.masters.len().max(1));
            let (before, from) = self.masters.split_at(first.min(self.masters.len()));
            for master in from.iter().chain(before) {
                match self.query_leader(master, WAIT_MS).await {
                    Some(LeaderLookupResult::Leads(current)) => return current,
                    Some(LeaderLookupResult::Follows(leader)) => {
                        if let Some(LeaderLookupResult::Leads(current)) =
                            self.query_leader(&leader, READY_MS).await
                        {
                            return current;
                        }
                    }
                    None => {}
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Connects to the lost leader if it still leads, and otherwise to its successor.
    async fn follow(&self, old: LeaderConnection, successor: &str) -> Option<LeaderConnection> {
        if let Some(LeaderLookupResult::Leads(again)) = self.query_leader(&old.url, READY_MS).await
        {
            return Some(again);
        }
        let standby = self.standby.lock().await.take();
        let connection = match standby {
            Some((url, connection)) if url == successor => connection,
            _ => self.open(successor).await?,
        };
        Some(LeaderConnection {
            connection,
            url: successor.to_owned(),
            lost: Some(old.url),
            spread: Duration::ZERO,
            ..old
        })
    }

    async fn open(&self, url: &str) -> Option<RawGrpcConnection> {
        let connection =
            RawGrpcConnection::open(&self.credentials, url.strip_prefix("http://")?).await?;
        let count = match connection.handshake {
            None => return Some(connection),
            Some(HandshakeKind::Resumed) => &self.counts.resumed_handshakes,
            Some(_) => &self.counts.full_handshakes,
        };
        count.fetch_add(1, Ordering::Relaxed);
        Some(connection)
    }

    async fn query_leader(&self, url: &str, wait_ms: u32) -> Option<LeaderLookupResult> {
        let connection = self.open(url).await?;
        let request = allot::GetLeaderRequest {
            revision: None,
            wait_ms: Some(wait_ms),
            unlike: None,
        };
        let answer = connection.get_leader(&request).await?;
        if !answer.here {
            return answer.leader.map(LeaderLookupResult::Follows);
        }
        Some(LeaderLookupResult::Leads(LeaderConnection {
            number: 0,
            connection,
            url: url.to_owned(),
            cluster: answer.cluster_id,
            lost: None,
            spread: Duration::try_from_secs_f64(answer.spread_seconds).unwrap_or_default(),
        }))
    }
}

/// A master's response to a leader lookup.
enum LeaderLookupResult {
    Leads(LeaderConnection),
    Follows(String),
}
