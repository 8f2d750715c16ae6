//! An idle TLS connection to the leader's successor.
//!
//! After a failover all agents reconnect at once, and a handshake costs the new leader more than a
//! registration. With this connection the handshake is already done.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use allotment_proto::allot::GetLeaderRequest;
use allotment_proto::allot::masters_client::MastersClient;
use allotment_security::credentials::Material;
use allotment_security::{Credentials, PrincipalKind};
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// How soon the connection is reopened after the successor restarts or the certificate is renewed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Clones share the connection.
#[derive(Debug, Clone, Default)]
pub(super) struct StandbyConnection(Arc<Mutex<Option<StandbyChannel>>>);

#[derive(Debug, Clone)]
struct StandbyChannel {
    channel: Channel,
    /// The credentials of the handshake.
    material: Material,
}

impl StandbyChannel {
    fn is_current(&self, current: &Material) -> bool {
        self.material.chain == current.chain && self.material.roots == current.roots
    }
}

impl StandbyConnection {
    /// Keeps the connection open until cancelled. Returns at once without TLS, where connecting is
    /// cheap.
    pub(super) async fn keep_open(&self, credentials: &Credentials, successor: Endpoint) {
        // Otherwise a broken connection would be noticed only when it is needed.
        let successor = successor.keep_alive_while_idle(true);
        while credentials.are_there() {
            self.refresh(credentials, &successor).await;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }

    /// The connection, unless a handshake today could have another result: the certificate or the
    /// trusted CAs have changed, or the certificate is due for renewal and may have expired.
    pub(super) fn take(&self, credentials: &Credentials) -> Option<Channel> {
        let open = self.slot().take()?;
        let is_usable = open.is_current(&credentials.material()?) && !credentials.are_due();
        is_usable.then_some(open.channel)
    }

    fn slot(&self) -> MutexGuard<'_, Option<StandbyChannel>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn refresh(&self, credentials: &Credentials, successor: &Endpoint) {
        let Some(material) = credentials.material() else {
            return;
        };
        let open = self.slot().clone();
        let open = match open.filter(|open| open.is_current(&material)) {
            Some(open) => responds(open.channel.clone()).await.then_some(open),
            None => {
                let connected = credentials.connect(successor, PrincipalKind::Master).await;
                connected
                    .ok()
                    .map(|channel| StandbyChannel { channel, material })
            }
        };
        *self.slot() = open;
    }
}

/// A request also reconnects a channel that was closed.
async fn responds(channel: Channel) -> bool {
    let mut client = MastersClient::new(channel);
    let probe = client.get_leader(GetLeaderRequest::default());
    match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(Ok(_)) => true,
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use allotment_security::credentials::Key;
    use allotment_security::{Authority, Identity, Incoming, Leaf};
    use allotment_types::Timestamp;
    use futures_util::{FutureExt as _, StreamExt as _};
    use tonic::service::Routes;
    use tonic::transport::Server;

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn now() -> Timestamp {
        Timestamp::from_secs(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs())
    }

    fn issue(authority: &Authority, kind: PrincipalKind) -> Material {
        let key = Key::make().unwrap();
        let identity = Identity {
            cluster: "c".to_owned(),
            kind,
            name: "test".to_owned(),
        };
        let leaf = Leaf {
            public_key: key.public(),
            identity: &identity,
            hosts: &[],
        };
        Material {
            chain: vec![authority.sign(&leaf, now(), DAY).unwrap()],
            key: key.into_private(),
            roots: vec![authority.certificate().clone()],
            masters: Vec::new(),
            valid: (now(), now() + DAY),
        }
    }

    /// A master without services, and the number of connections that it has accepted.
    async fn successor(authority: &Authority) -> (Endpoint, Arc<AtomicUsize>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let credentials = Credentials::new(issue(authority, PrincipalKind::Master)).unwrap();
        let n_accepted = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&n_accepted);
        let incoming = Incoming::new(listener, credentials).inspect(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
        });
        let server = Server::builder().add_routes(Routes::default());
        tokio::spawn(server.serve_with_incoming(incoming));
        (Endpoint::from_shared(url).unwrap(), n_accepted)
    }

    #[tokio::test]
    async fn one_handshake_serves_every_refresh_and_the_failover() {
        let authority = Authority::make(now()).unwrap();
        let (endpoint, n_accepted) = successor(&authority).await;
        let agent = Credentials::new(issue(&authority, PrincipalKind::Agent)).unwrap();
        let standby = StandbyConnection::default();
        standby.refresh(&agent, &endpoint).await;
        standby.refresh(&agent, &endpoint).await;
        assert!(responds(standby.take(&agent).unwrap()).await);
        assert_eq!(n_accepted.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_connection_with_outdated_credentials_is_not_used() {
        let authority = Authority::make(now()).unwrap();
        let (endpoint, _) = successor(&authority).await;
        let first = issue(&authority, PrincipalKind::Agent);
        let renewed = issue(&authority, PrincipalKind::Agent);
        let other_ca = Material {
            roots: vec![Authority::make(now()).unwrap().certificate().clone()],
            ..first.clone()
        };
        let due = Material {
            valid: (now() - DAY, now()),
            ..first.clone()
        };
        for later in [renewed, other_ca, due] {
            let (agent, standby) = (
                Credentials::new(first.clone()).unwrap(),
                StandbyConnection::default(),
            );
            standby.refresh(&agent, &endpoint).await;
            assert!(standby.slot().is_some());
            agent.install(later).unwrap();
            assert!(standby.take(&agent).is_none());
        }
    }

    #[tokio::test]
    async fn a_plaintext_agent_keeps_no_connection() {
        let (endpoint, _) = successor(&Authority::make(now()).unwrap()).await;
        let (agent, standby) = (Credentials::none(), StandbyConnection::default());
        assert!(standby.keep_open(&agent, endpoint).now_or_never().is_some());
        assert!(standby.slot().is_none());
    }
}
