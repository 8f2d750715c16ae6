//! Configuration of the batch framework.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use allotment_classads::UserMaps;
use allotment_framework_sdk::LeaseError;
use allotment_framework_sdk::election::check_lease;
use allotment_framework_sdk::runtime::Launch;
use allotment_framework_sdk::security::Credentials;
use allotment_types::Role;

use crate::internal::core::JobOrder;

/// How long the masters keep the framework's tasks while it is disconnected. A week, so that no
/// running job is lost if nobody restarts the process over a weekend.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The settings of a batch framework process.
#[derive(Debug, Clone, PartialEq)]
pub struct BatchConfig {
    /// The listen address. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The directory for the queue and its history, created if missing. If several processes share
    /// it, one is the leader and the others are standbys.
    pub data_dir: PathBuf,
    /// An empty `data_dir` copies the queue of the running framework.
    pub is_replica: bool,
    /// The masters, tried in turn: `host:port` or `http://host:port`.
    pub masters: Vec<String>,
    /// The framework's name, as `allot framework list` shows it.
    pub name: String,
    /// The Unix user that jobs run as.
    pub user: String,
    /// If both `user` and this process are root, run a job as its owner when the owner has a local
    /// account.
    pub as_owners: bool,
    /// Under root, run jobs as their owners even if `user` is not root.
    pub multi_user: bool,
    /// For the ClassAd function `userMap`.
    pub user_maps: UserMaps,
    /// The role in which the framework receives offers.
    pub role: Role,
    /// Replaces `role` in an installation that starts without state, and is persisted from then on.
    pub role_if_new: Option<Role>,
    /// This machine's hostname. Agents with the same hostname, and agents on a loopback address,
    /// are assumed to share its file system.
    pub hostname: String,
    /// Agents with this `FileSystemDomain` attribute share this machine's files.
    pub file_system_domain: Option<String>,
    /// The URL (`http://host:port`) at which standbys and remote agents, which fetch input files,
    /// reach this process. `None` means the listen address.
    pub advertised_url: Option<String>,
    /// How long a standby waits for an unresponsive leader before taking over the queue.
    pub leader_lease: Duration,
    /// How long a run on an unreachable agent is kept before its job runs again.
    pub unreachable_grace: Duration,
    /// The order in which jobs start.
    pub order: JobOrder,
    /// Whether it is guaranteed externally that no other process uses the data directory.
    pub alone: bool,
    /// The memory of a job without a memory request, in MiB.
    pub default_memory_mib: u64,
    /// The capacity of each concurrency limit (`concurrency_limits`) in thousandths, keyed by
    /// lowercase name.
    pub limits: BTreeMap<String, u64>,
    /// The maximum number of finished jobs in the history.
    pub history_max: u64,
    /// The maximum number of unfinished jobs in the queue.
    pub queue_max: u64,
    /// The identity that this process presents and the CAs that it trusts. Without credentials, all
    /// traffic is plaintext.
    pub credentials: Credentials,
}

impl Default for BatchConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 9618)),
            data_dir: PathBuf::from("allot-data/batch"),
            is_replica: false,
            masters: vec!["127.0.0.1:5050".to_owned()],
            name: "batch".to_owned(),
            user: "root".to_owned(),
            as_owners: true,
            multi_user: false,
            user_maps: UserMaps::default(),
            role: Role::star(),
            role_if_new: None,
            hostname: "localhost".to_owned(),
            file_system_domain: None,
            advertised_url: None,
            leader_lease: Duration::from_secs(10),
            unreachable_grace: Duration::ZERO,
            order: JobOrder::default(),
            alone: false,
            // Enough for an interpreter. HTCondor estimates from the executable's size, which does
            // not reflect a script's needs, and here the limit is enforced.
            default_memory_mib: 128,
            limits: BTreeMap::new(),
            history_max: 100_000,
            queue_max: 1_000_000,
            credentials: Credentials::none(),
        }
    }
}

impl From<Launch> for BatchConfig {
    fn from(launch: Launch) -> Self {
        let hostname = nix::unistd::gethostname()
            .ok()
            .and_then(|name| name.into_string().ok());
        Self {
            listen: launch.listen,
            data_dir: launch.data_dir,
            masters: launch.masters,
            user: launch.user,
            role: launch.role,
            role_if_new: launch.role_if_new,
            hostname: hostname.unwrap_or_else(|| "localhost".to_owned()),
            advertised_url: launch.advertised_url,
            leader_lease: launch.leader_lease,
            alone: launch.is_local,
            credentials: launch.credentials,
            ..Self::default()
        }
    }
}

/// The reason why a [`BatchConfig`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchConfigError {
    /// The default memory is zero, which would mean no limit.
    #[error("default_memory_mib is 0; jobs without a memory request need at least 1 MiB")]
    NoMemory,
    /// `queue_max` is out of range.
    #[error("queue_max is {value} but must be between 1 and {max}")]
    QueueMaxOutOfRange {
        /// The configured value.
        value: u64,
        /// The largest accepted value.
        max: u64,
    },
    /// The leader lease duration is invalid.
    #[error(transparent)]
    Lease(#[from] LeaseError),
}

impl BatchConfig {
    /// Runs the checks that need no access to the machine.
    ///
    /// # Errors
    /// [`BatchConfigError`], with the offending values.
    pub fn validate(&self) -> Result<(), BatchConfigError> {
        const QUEUE_LIMIT: u64 = 10_000_000;
        if self.default_memory_mib == 0 {
            return Err(BatchConfigError::NoMemory);
        }
        check_lease(self.leader_lease)?;
        if self.queue_max == 0 || self.queue_max > QUEUE_LIMIT {
            return Err(BatchConfigError::QueueMaxOutOfRange {
                value: self.queue_max,
                max: QUEUE_LIMIT,
            });
        }
        Ok(())
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{BatchConfig as Config, BatchConfigError as ConfigError};
