//! One connection to whoever leads, shared by some simulated agents.
//!
//! It goes the way of an agent (`docs/design/replication.md`, finding the leader): to the successor
//! of the leader that it lost, or else it asks any master, which answers when somebody leads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use allotment_framework_sdk::security::Credentials;
use allotment_proto::allot;
use rustls::HandshakeKind;
use tokio::sync::Mutex;

use super::fleet::Counts;
use super::wire::{Connection, Next};

/// How long a master is asked to wait until somebody leads.
const WAIT_MS: u32 = 4000;
/// How long the one that was named is waited for.
const READY_MS: u32 = 1000;
/// Nobody leads: the pause before all are asked again.
const PAUSE: Duration = Duration::from_millis(50);
/// As in the agent: the longest spread, and the multiple of it after which standby connections open.
const SPREAD_MAX: Duration = Duration::from_secs(3);
const STANDBY_SPREADS: u32 = 3;
/// As in the agent, added to that time.
const STANDBY_DELAY: Duration = Duration::from_secs(2);

/// A connection to the leader, or to the master that is to be the next.
#[derive(Debug, Clone)]
pub(super) struct Place {
    /// Which of the line's connections it is.
    pub(super) number: u64,
    pub(super) connection: Connection,
    url: String,
    cluster: String,
    /// The leader that was lost, when this is its successor.
    lost: Option<String>,
    /// Over what time agents return that had no successor to go to.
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
    /// The last place for which a standby connection was requested.
    standby_for: AtomicU64,
    counts: Arc<Counts>,
}

impl Line {
    /// `host:port` of each master, and what is shown to them.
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

    /// Connects to the successor once all agents have had time to return; once for each place.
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

    /// A connection newer than the one that broke; whoever comes first makes it. An agent knows
    /// where to go from a leader that had registered it, or from that one's successor.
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

    /// By any of the masters.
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

    /// The leader that was lost, should it be there after all, or its successor.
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

/// What a master says that was asked who leads.
enum Asked {
    Leads(Place),
    Follows(String),
}
