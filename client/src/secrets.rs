//! Reads the secrets that the masters store, for frameworks that put them into tasks.

use std::time::Duration;

use allotment_proto::allot::SecretPath;
use allotment_proto::allot::secrets_client::SecretsClient;
use allotment_security::Credentials;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::enroll::leader_among;

const TIMEOUT: Duration = Duration::from_secs(5);

/// A client of the leading master's secrets, which keeps its connection.
#[derive(Debug)]
pub struct SecretReader {
    credentials: Credentials,
    masters: Vec<String>,
    leader: Option<Channel>,
}

impl SecretReader {
    /// Connects at the first read.
    pub const fn new(credentials: Credentials, masters: Vec<String>) -> Self {
        Self {
            credentials,
            masters,
            leader: None,
        }
    }

    /// The secret's value, or `None` if the masters have none that this process may read.
    ///
    /// # Errors
    /// No master leads, or the secret cannot be decrypted.
    pub async fn read(&mut self, path: &str) -> Result<Option<Bytes>, String> {
        let was_connected = self.leader.is_some();
        let mut read = self.read_from_leader(path).await;
        if was_connected && self.leader.is_none() {
            read = self.read_from_leader(path).await;
        }
        read.map_err(|status| status.message().to_owned())
    }

    /// The visible secrets at or below `prefix`, each with the time of its last change in seconds.
    ///
    /// # Errors
    /// No master leads.
    pub async fn change_times(&mut self, prefix: &str) -> Result<Vec<(String, f64)>, String> {
        let path = prefix.to_owned();
        let list = |mut client: SecretsClient<Channel>| async move {
            Ok(client.list(SecretPath { path }).await?.into_inner().secrets)
        };
        let listed = self.call(list).await;
        let listed = listed.map_err(|status| status.message().to_owned())?;
        let all = listed.into_iter().flatten();
        Ok(all.map(|secret| (secret.path, secret.changed_at)).collect())
    }

    fn read_from_leader<'a>(
        &'a mut self,
        path: &str,
    ) -> BoxFuture<'a, Result<Option<Bytes>, Status>> {
        let request = SecretPath {
            path: path.to_owned(),
        };
        self.call(|mut client| async move { Ok(client.get(request).await?.into_inner().value) })
    }

    /// Sends one request, and connects first if necessary. A failure drops the connection.
    fn call<'a, T: Send, F: Future<Output = Result<T, Status>> + Send>(
        &'a mut self,
        send: impl FnOnce(SecretsClient<Channel>) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<Option<T>, Status>> {
        Box::pin(async move {
            let request = async {
                let leader = match self.leader.take() {
                    Some(leader) => leader,
                    None => {
                        let stored_masters =
                            self.credentials.material().map(|material| material.masters);
                        let masters =
                            [stored_masters.unwrap_or_default(), self.masters.clone()].concat();
                        let response = leader_among(&self.credentials, &masters).await;
                        response
                            .map_err(|error| Status::unavailable(error.to_string()))?
                            .channel
                    }
                };
                let value = match send(SecretsClient::new(leader.clone())).await {
                    Ok(value) => Some(value),
                    Err(status) if is_absent(&status) => None,
                    Err(status) => return Err(status),
                };
                self.leader = Some(leader);
                Ok(value)
            };
            let answer = tokio::time::timeout(TIMEOUT, request).await;
            answer.map_err(|_| Status::unavailable("the leading master does not respond"))?
        })
    }
}

/// Whether the status means that there is no readable secret. That includes older masters, which
/// store no secrets, and file names that are invalid as secret paths.
fn is_absent(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::NotFound | Code::PermissionDenied | Code::InvalidArgument | Code::Unimplemented
    )
}
