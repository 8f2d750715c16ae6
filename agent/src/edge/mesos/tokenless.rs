//! Identifies executors that send no token, such as those of pymesos, by their connection.
//!
//! A *proof* is the cached result of finding, in `/proc`, the container that holds the other end of
//! a connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_client::mesos::Failure;
use allotment_containerizer::{AcceptedConnection, clock};
use allotment_security::incoming::PeerSocket;
use allotment_types::Timestamp;
use tokio::sync::{Semaphore, mpsc};

use super::super::query::AgentQuery;
use super::{blocking, query_event_loop};
use crate::internal::core::{ContainerId, TokenlessExecutor};

/// How long a proof is reused for its connection: far less than inode numbers take to wrap around.
const PROOF_LIFETIME: Duration = Duration::from_secs(60);
const PROOFS_MAX: usize = 4096;
/// Reading a socket table can miss an entry while other connections come and go.
const SOCKET_TABLE_READS_MAX: u32 = 3;
/// An executor can connect before the launcher has reported its first process, so the search
/// repeats for up to 5 s.
const SEARCH_ROUNDS_MAX: u32 = 100;
const PAUSE: Duration = Duration::from_millis(50);

/// Identified containers, keyed by the inode of the agent's socket and the peer's address.
type Proofs = BTreeMap<(u64, SocketAddr), (ContainerId, Timestamp)>;

#[derive(Debug, Clone)]
pub(super) struct TokenlessAuthenticator {
    queries: mpsc::Sender<AgentQuery>,
    proofs: Arc<Mutex<Proofs>>,
    /// Unauthenticated clients can trigger a search, so only a few threads read `/proc` at a time.
    proving: Arc<Semaphore>,
}

impl TokenlessAuthenticator {
    pub(super) fn new(queries: mpsc::Sender<AgentQuery>) -> Self {
        Self {
            queries,
            proofs: Arc::default(),
            proving: Arc::new(Semaphore::new(2)),
        }
    }

    /// The executor's container that holds the other end of a connection, if there is one.
    pub(super) async fn container_of(
        &self,
        socket: &PeerSocket,
    ) -> Result<Option<ContainerId>, Failure> {
        let Some(inode) = socket.inode else {
            return Ok(None);
        };
        let key = (inode, socket.peer.address);
        let is_fresh = |at: &Timestamp| clock::now().since(*at) < PROOF_LIFETIME;
        let known = self.proofs().get(&key).cloned();
        if let Some((container, _)) = known.filter(|(_, at)| is_fresh(at)) {
            return Ok(Some(container));
        }
        let found = self.search(inode).await?;
        if let Some(container) = &found {
            let mut proofs = self.proofs();
            proofs.retain(|_, (_, at)| is_fresh(at));
            if proofs.len() < PROOFS_MAX {
                proofs.insert(key, (container.clone(), clock::now()));
            }
        }
        Ok(found)
    }

    async fn search(&self, inode: u64) -> Result<Option<ContainerId>, Failure> {
        let mut tries: BTreeMap<ContainerId, u32> = BTreeMap::new();
        for _ in 0..SEARCH_ROUNDS_MAX {
            let mut candidates =
                query_event_loop(&self.queries, AgentQuery::TokenlessExecutors).await?;
            let is_one_starting = candidates.iter().any(|executor| executor.init.is_none());
            candidates.retain(|executor| {
                let n_tries = tries.entry(executor.container.clone()).or_default();
                *n_tries += u32::from(executor.init.is_some());
                executor.init.is_some() && *n_tries <= SOCKET_TABLE_READS_MAX
            });
            if !candidates.is_empty() {
                let permit = Arc::clone(&self.proving).acquire_owned().await;
                let found = blocking(move || {
                    let _turn = permit;
                    Ok(owner(inode, candidates))
                });
                if let Some(container) = found.await? {
                    return Ok(Some(container));
                }
            } else if !is_one_starting {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(None)
    }

    fn proofs(&self) -> MutexGuard<'_, Proofs> {
        self.proofs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn owner(inode: u64, candidates: Vec<TokenlessExecutor>) -> Option<ContainerId> {
    let connection = AcceptedConnection::from_inode(inode)?;
    let is_owner = |executor: &TokenlessExecutor| {
        (executor.init).is_some_and(|init| connection.comes_from(init, executor.address))
    };
    candidates
        .into_iter()
        .find(is_owner)
        .map(|executor| executor.container)
}
