//! The settings of one framework process.

use std::net::SocketAddr;
use std::time::Duration;

use allotment_types::Role;

use crate::LeaseError;
use crate::election::check_lease;
use crate::security::Credentials;
use crate::store::fence::LEADER;

/// The settings of [`serve`](super::serve).
#[derive(Debug, Clone)]
pub struct Config {
    /// How to subscribe. Its name is also the namespace in the masters' store, and its first role
    /// is the framework's own. The runtime sets the id and the URL.
    pub subscription: crate::Config,
    /// Replaces the role in an installation that starts without state, and is then kept.
    pub role_if_new: Option<Role>,
    /// Where to listen. Port 0 picks a free one.
    pub listen: SocketAddr,
    /// Where others reach this process, as `http://host:port`. `None` uses the listen address.
    pub advertised_url: Option<String>,
    /// The process's certificate. Without one there is no TLS and no access control.
    pub credentials: Credentials,
    /// How long a silent leader keeps its leadership.
    pub leader_lease: Duration,
    /// No other process can exist, so leadership is taken at once.
    pub alone: bool,
    /// The key of the election in the masters' store.
    pub election_key: String,
    /// The cluster that the state belongs to, if the storage records one.
    pub cluster: Option<String>,
    /// How long a request waits for the core and its commit. `None` waits without a limit.
    pub response_timeout: Option<Duration>,
}

/// The reason why a framework process did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The subscription is invalid.
    #[error(transparent)]
    Subscription(#[from] crate::ConfigError),
    /// The lease is out of range.
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// The advertised URL is invalid.
    #[error("invalid advertised URL {0:?}: use http://host:port")]
    Advertised(String),
    /// The port is unavailable.
    #[error(
        "cannot listen on {0}: {1}; stop the process that uses it, or choose another port (0 \
         picks a free one)"
    )]
    Listen(SocketAddr, std::io::Error),
    /// A problem that is specific to the framework.
    #[error(transparent)]
    Framework(anyhow::Error),
}

impl Config {
    /// The defaults for a process that subscribes and listens as given.
    pub fn new(subscription: crate::Config, listen: SocketAddr) -> Self {
        Self {
            subscription,
            role_if_new: None,
            listen,
            advertised_url: None,
            credentials: Credentials::none(),
            leader_lease: Duration::from_secs(10),
            alone: false,
            election_key: LEADER.to_owned(),
            cluster: None,
            // The masters' store answers within milliseconds, and most clients give up sooner.
            response_timeout: Some(Duration::from_secs(15)),
        }
    }

    pub(super) fn validate(&self) -> Result<(), StartError> {
        if let Some(url) = &self.advertised_url
            && url.strip_prefix("http://").is_none_or(str::is_empty)
        {
            return Err(StartError::Advertised(url.clone()));
        }
        check_lease(self.leader_lease)?;
        Ok(self.subscription.validate()?)
    }
}
