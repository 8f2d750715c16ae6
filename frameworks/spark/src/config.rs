//! The framework's settings, with units and defaults.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use allotment_framework_sdk::election::check_lease;
use allotment_framework_sdk::runtime::Launch;
use allotment_framework_sdk::security::Credentials;
use allotment_framework_sdk::{LeaseError, Role};

/// The default port. Spark's own daemons use 7077 and above.
pub const PORT: u16 = 7070;

/// Settings of one process.
#[derive(Debug, Clone, PartialEq)]
pub struct SparkConfig {
    /// The addresses of the masters.
    pub masters: Vec<String>,
    /// Where to listen; port 0 picks a free one.
    pub listen: SocketAddr,
    /// The URL at which clients reach this process, as `http://host:port`. Defaults to the listen
    /// address.
    pub advertised_url: Option<String>,
    /// The framework's name; also the namespace of its state in the masters' store.
    pub name: String,
    /// The default role of applications.
    pub role: Role,
    /// Replaces `role` in an installation that starts without state, and is persisted from then on.
    pub role_if_new: Option<Role>,
    /// The default Unix user of applications.
    pub user: String,
    /// Storage that drivers and all agents share: an absolute path, or a URL that Hadoop reads.
    pub shared: Option<String>,
    /// The Spark distribution that `allot spark conf` names: a directory, an archive or a container
    /// image.
    pub distribution: Option<String>,
    /// How long the master keeps the tasks while no process of this framework is connected.
    pub failover_timeout: Duration,
    /// How long an unresponsive process keeps the leadership.
    pub leader_lease: Duration,
    /// Whether this is the only process of the framework, which then takes the leadership
    /// immediately.
    pub alone: bool,
    /// The certificate that it presents and the CAs that it trusts. Without them, all traffic is
    /// plaintext.
    pub credentials: Credentials,
}

impl Default for SparkConfig {
    fn default() -> Self {
        Self {
            masters: vec!["http://127.0.0.1:5050".to_owned()],
            listen: (Ipv4Addr::LOCALHOST, PORT).into(),
            advertised_url: None,
            name: "spark".to_owned(),
            role: Role::star(),
            role_if_new: None,
            user: "root".to_owned(),
            shared: None,
            distribution: None,
            failover_timeout: Duration::from_secs(3600),
            leader_lease: Duration::from_secs(10),
            alone: false,
            credentials: Credentials::none(),
        }
    }
}

impl From<Launch> for SparkConfig {
    fn from(launch: Launch) -> Self {
        // On one machine all storage is shared.
        let shared = launch.data_dir.to_str().filter(|_| launch.is_local);
        Self {
            shared: shared.map(str::to_owned),
            masters: launch.masters,
            listen: launch.listen,
            advertised_url: launch.advertised_url,
            role: launch.role,
            role_if_new: launch.role_if_new,
            user: launch.user,
            leader_lease: launch.leader_lease,
            alone: launch.is_local,
            credentials: launch.credentials,
            ..Self::default()
        }
    }
}

/// Invalid settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SparkConfigError {
    /// The advertised address is not a URL.
    #[error(
        "the advertised address {0:?} is invalid; use an http://host:port URL at which clients \
         can reach this process"
    )]
    Advertised(String),
    /// The shared storage would be a different location on each machine.
    #[error("shared storage {0:?} is neither an absolute path nor a URL such as hdfs://name/spark")]
    Shared(String),
    /// The lease duration is unusable.
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// The SDK rejects the settings.
    #[error(transparent)]
    Framework(#[from] allotment_framework_sdk::ConfigError),
}

impl SparkConfig {
    /// Validates the settings.
    ///
    /// # Errors
    /// Returns the first invalid setting.
    pub fn validate(&self) -> Result<(), SparkConfigError> {
        if let Some(url) = &self.advertised_url
            && url.strip_prefix("http://").is_none_or(str::is_empty)
        {
            return Err(SparkConfigError::Advertised(url.clone()));
        }
        if let Some(shared) = &self.shared
            && !(shared.starts_with('/') || shared.contains("://"))
        {
            return Err(SparkConfigError::Shared(shared.clone()));
        }
        check_lease(self.leader_lease)?;
        Ok(self.subscription().validate()?)
    }

    pub(crate) fn subscription(&self) -> allotment_framework_sdk::Config {
        allotment_framework_sdk::Config {
            masters: self.masters.clone(),
            name: self.name.clone(),
            user: self.user.clone(),
            roles: vec![self.role.clone()],
            failover_timeout: self.failover_timeout,
            suppressed: true,
            // Without it, nothing would run on a cluster whose agents all have GPUs.
            capabilities: [allotment_framework_sdk::Capability::Gpus].into(),
            ..Default::default()
        }
    }
}
