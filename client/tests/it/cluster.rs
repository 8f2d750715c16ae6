//! A real master that requires authentication, and its administrator.

use std::sync::Arc;
use std::time::Duration;

use allotment_client::enroll::{EnrollmentRequest, enroll, leader_known_to};
use allotment_proto::allot;
use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::change_access_request::Change;
use allotment_security::{Credentials, Peer, PeerCertificate, PrincipalKind};
use tonic::transport::Channel;

/// The address of every caller.
pub(crate) const FROM: &str = "127.0.0.7:4000";

pub(crate) struct SecuredTestMaster {
    pub(crate) master: allotment_master::RunningMaster,
    pub(crate) admin: AccessClient<Channel>,
    _directory: tempfile::TempDir,
}

/// Repeats `look` until it finds something.
pub(crate) async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    for _ in 0..3000 {
        if let Some(found) = look().await {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("never came true: {what}");
}

impl SecuredTestMaster {
    pub(crate) async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let config = allotment_master::MasterConfig {
            listen: ([127, 0, 0, 1], 0).into(),
            data_dir: directory.path().to_owned(),
            secure: true,
            ..allotment_master::MasterConfig::default()
        };
        let master = allotment_master::start(config).await.unwrap();
        let channel = eventually("the administrator is let in", async || {
            let admin = Credentials::read(&directory.path().join("admin.pem")).ok()?;
            leader_known_to(&admin).await.ok()
        });
        Self {
            master,
            admin: AccessClient::new(channel.await),
            _directory: directory,
        }
    }

    /// Returns the token or password that the change made, if any.
    pub(crate) async fn change(&self, change: Change) -> String {
        let request = allot::ChangeAccessRequest {
            change: Some(change),
        };
        let response = self.admin.clone().change(request).await.unwrap();
        response.into_inner().token.unwrap_or_default()
    }

    /// Adds a user or service account, and enrolls it.
    pub(crate) async fn add(
        &self,
        kind: PrincipalKind,
        name: &str,
        rights: &[&str],
    ) -> Credentials {
        let token = self.change(Change::MakeToken(allot::MakeToken {
            kind: kind.to_string(),
            name: Some(name.to_owned()),
            rights: rights.iter().map(|&right| right.to_owned()).collect(),
            ..allot::MakeToken::default()
        }));
        let invitation = token.await.parse().unwrap();
        let enrolled = enroll(&invitation, EnrollmentRequest::default())
            .await
            .unwrap();
        Credentials::new(enrolled.material).unwrap()
    }
}

/// A connection whose certificate, if it has one, was verified.
pub(crate) fn peer(credentials: Option<&Credentials>) -> Peer {
    let identity = credentials.map(|held| held.material().unwrap().identity().unwrap());
    Peer {
        address: FROM.parse().unwrap(),
        is_encrypted: true,
        certified: identity.map_or(PeerCertificate::Nobody, |who| {
            PeerCertificate::Somebody(Arc::new(who))
        }),
    }
}
