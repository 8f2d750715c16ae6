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

use super::fleet::Counts;
use super::wire::{Connection, Next};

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
pub(super) struct Place {
    /// The sequence number of this connection.
    pub(super) number: u64,
    pub(super) connection: Connection,
    url: String,
    cluster: String,
    /// The leader that was lost, when this is its successor.
    lost: Option<String>,
    /// The period over which agents without a known successor spread their reconnections.
    pub(super) spread: Duration,
}

impl Place {
    /// The leader that was lost, and its cluster.
    pub(super) fn lost(&self) -> Option<(&str, &str)> {
        Some((self.lost.as_deref()?, &self.cluster))
    }
}

#[derive(Debug)]
pub(super) struct Line {
    masters: Vec<String>,
    shown: Credentials,
    place: Mutex<Option<Place>>,
    /// The successor's URL, and an idle connection to it.
    standby: Mutex<Option<(String, Connection)>>,
    /// The number of the last connection for which a standby connection was requested.
    standby_for: AtomicU64,
    counts: Arc<Counts>,
}

impl Line {
    /// Takes the `host:port` of each master, and the credentials to present to them.
    pub(super) fn new(masters: &[String], shown: Credentials, counts: Arc<Counts>) -> Self {
        Self {
            masters: masters.iter().map(|at| format!("http://{at}")).collect(),
            shown,
            place: Mutex::new(None),
            standby: Mutex::new(None),
            standby_for: AtomicU64::new(0),
            counts,
        }
    }

    /// Connects to the successor after all agents have had time to reconnect, once for each leader
    /// connection.
    pub(super) fn stand_by(self: &Arc<Self>, place: &Place, successor: String, spread: Duration) {
        if self.standby_for.fetch_max(place.number, Ordering::Relaxed) >= place.number {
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
    pub(super) async fn after(&self, broken: u64, next: Option<&Next>) -> Place {
        let mut place = self.place.lock().await;
        if let Some(place) = place.as_ref().filter(|place| place.number > broken) {
            return place.clone();
        }
        let followed = match (place.take(), next) {
            (Some(old), Some(Next::Successor(successor))) => self.follow(old, successor).await,
            (_, Some(Next::Elected(elected))) => match self.ask(elected, READY_MS).await {
                Some(Asked::Leads(place)) => Some(place),
                _ => None,
            },
            _ => None,
        };
        let mut new = match followed {
            Some(new) => new,
            None => self.anywhere().await,
        };
        new.number = broken + 1;
        place.insert(new).clone()
    }

    /// Finds the leader through any master.
    async fn anywhere(&self) -> Place {
        loop {
            let first = fastrand::usize(..self.masters.len().max(1));
            let (before, from) = self.masters.split_at(first.min(self.masters.len()));
            for master in from.iter().chain(before) {
                match self.ask(master, WAIT_MS).await {
                    Some(Asked::Leads(place)) => return place,
                    Some(Asked::Follows(leader)) => {
                        if let Some(Asked::Leads(place)) = self.ask(&leader, READY_MS).await {
                            return place;
                        }
                    }
                    None => {}
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Connects to the lost leader if it still leads, and otherwise to its successor.
    async fn follow(&self, old: Place, successor: &str) -> Option<Place> {
        if let Some(Asked::Leads(again)) = self.ask(&old.url, READY_MS).await {
            return Some(again);
        }
        let standby = self.standby.lock().await.take();
        let connection = match standby {
            Some((url, connection)) if url == successor => connection,
            _ => self.open(successor).await?,
        };
        Some(Place {
            connection,
            url: successor.to_owned(),
            lost: Some(old.url),
            spread: Duration::ZERO,
            ..old
        })
    }

    async fn open(&self, url: &str) -> Option<Connection> {
        let connection = Connection::open(&self.shown, url.strip_prefix("http://")?).await?;
        let count = match connection.handshake {
            None => return Some(connection),
            Some(HandshakeKind::Resumed) => &self.counts.resumed_handshakes,
            Some(_) => &self.counts.full_handshakes,
        };
        count.fetch_add(1, Ordering::Relaxed);
        Some(connection)
    }

    async fn ask(&self, url: &str, wait_ms: u32) -> Option<Asked> {
        let connection = self.open(url).await?;
        let request = allot::GetLeaderRequest {
            revision: None,
            wait_ms: Some(wait_ms),
            unlike: None,
        };
        let answer = connection.get_leader(&request).await?;
        if !answer.here {
            return answer.leader.map(Asked::Follows);
        }
        Some(Asked::Leads(Place {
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
enum Asked {
    Leads(Place),
    Follows(String),
}
