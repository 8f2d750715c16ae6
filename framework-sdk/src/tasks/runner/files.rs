//! The files that a runner serves to its tasks.
//!
//! A definition names a file by its content, so it stays the same in another process. Each launch
//! gets the current leader's URL with a secret token instead.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use crate::api::Call;
use crate::tasks::spec::sha256;

const SCHEME: &str = "shared://";
pub(super) const ROUTE: &str = "/v1/shared/{token}/{hash}";
/// How long a download waits for a program that has just taken over to share the file again.
const SHARED_WITHIN: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct SharedFiles {
    token: String,
    by_hash: watch::Sender<BTreeMap<String, Bytes>>,
}

impl SharedFiles {
    pub(super) fn new() -> Self {
        Self {
            token: uuid::Uuid::new_v4().simple().to_string(),
            by_hash: watch::Sender::default(),
        }
    }

    /// Returns the file's URI for a definition.
    pub(super) fn add(&self, content: Bytes) -> String {
        let hash = sha256(&content);
        let uri = format!("{SCHEME}{hash}");
        (self.by_hash).send_modify(|files| drop(files.insert(hash, content)));
        uri
    }

    /// Points the shared files of a launch to the server at `url`.
    pub(super) fn resolve(&self, call: &mut Call, url: &str) {
        let Call::Accept { tasks, .. } = call else {
            return;
        };
        for uri in tasks.iter_mut().flat_map(|task| &mut task.uris) {
            if let Some(hash) = uri.value.strip_prefix(SCHEME) {
                uri.value = format!("{url}/v1/shared/{}/{hash}", self.token);
            }
        }
    }

    pub(super) async fn get(&self, token: &str, hash: &str) -> Option<Bytes> {
        // Comparing hashes reveals nothing about the token through timing.
        if sha256(token.as_bytes()) != sha256(self.token.as_bytes()) {
            return None;
        }
        let mut files = self.by_hash.subscribe();
        let shared = files.wait_for(|files| files.contains_key(hash));
        let files = tokio::time::timeout(SHARED_WITHIN, shared).await.ok()?;
        files.ok()?.get(hash).cloned()
    }
}
