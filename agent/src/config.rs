//! The agent's configuration, as plain data. [`AgentConfig::validate`] checks it.

mod declared;
mod lifecycle;
mod log_destination;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use allotment_containerizer::ProvisionSettings;
pub use allotment_containerizer::{
    FetcherSettings, Isolation, Isolator, IsolatorSettings, LauncherCommand, LinuxCapabilities,
    Proxies,
};
use allotment_proto::attributes::Attributes;
use allotment_security::Credentials;
use allotment_types::FaultDomain;

use crate::internal::core::logs::LogSizeError;
use crate::internal::core::{ExecutorSettings, Oversubscription};
pub use declared::{DeclaredResources, DiskRootError, UnusableDiskError};
pub use lifecycle::{AgentLifecycle, RelayMode};
pub use log_destination::{LogDestination, LogDestinationError};

// These are the names of release 0.1.0.
#[doc(hidden)]
pub use self::{
    AgentConfig as Config, AgentConfigError as ConfigError, LinuxCapabilities as Capabilities,
};

/// The settings of one agent.
///
/// [`AgentConfig::default`] serves on 127.0.0.1:5051, looks for a master on 127.0.0.1:5050, offers
/// the machine's resources and stores everything in `./allot-agent`.
#[derive(Debug, Clone, PartialEq)]
pub struct AgentConfig {
    /// The address and port to serve on; port 0 takes a free one.
    pub listen: SocketAddr,
    /// The name of this machine in offers; `None`: the machine's own host name.
    pub hostname: Option<String>,
    /// The name or address under which others reach this agent; `None`: the listening address,
    /// or the host name when that is `0.0.0.0` or `::`.
    pub advertise: Option<String>,
    /// The masters' addresses, each `http://host:port`. They are tried in turn.
    pub masters: Vec<String>,
    /// The directory for sandboxes and the agent's persisted state. Created when missing; only one
    /// agent at a time may use it.
    pub work_dir: PathBuf,
    /// The resources to offer. Omitted kinds default to the machine's cores, memory and disk, and
    /// ports 31000 to 32000.
    pub resources: DeclaredResources,
    /// Offer allocated but unused CPU as revocable; `None`: off.
    pub oversubscription: Option<Oversubscription>,
    /// The attributes by which frameworks can select agents, such as `rack:r7; gpu:a100`.
    pub attributes: Attributes,
    /// The agent's region and zone, if known. Frameworks that are not region-aware are not offered
    /// agents outside the master's region.
    pub domain: Option<FaultDomain>,
    /// How tasks are isolated.
    pub isolation: Isolation,
    /// How to start the launcher process; the agent appends `--socket-fd 0`.
    pub launcher: LauncherCommand,
    /// Run each task as the user it names (needs root). Without it every task runs as the
    /// agent's own user.
    pub switch_user: bool,
    /// The most processes and threads one task may have, where pids are isolated.
    pub pids_max: u64,
    /// The settings of individual isolators.
    pub isolators: IsolatorSettings,
    /// The time between SIGTERM and SIGKILL for tasks without a kill policy (Mesos: 5 s).
    pub kill_grace: Duration,
    /// How long the sandbox of a terminated task is kept (Mesos: a week).
    pub gc_delay: Duration,
    /// The fraction of the disk to keep free: the fuller the disk, the earlier sandboxes are
    /// removed (Mesos' `--gc_disk_headroom`).
    pub gc_disk_headroom: f64,
    /// How often disk usage is checked (Mesos' `--disk_watch_interval`).
    pub disk_watch_interval: Duration,
    /// Offers pause while fewer bytes are free on the work directory's disk. `None`: 64 MiB, or 2 %
    /// of a smaller disk.
    pub min_free_disk: Option<u64>,
    /// How files are fetched for tasks.
    pub fetcher: FetcherSettings,
    /// Images and networks of containers.
    pub provisioning: ProvisionSettings,
    /// How many tasks have their files fetched at the same time.
    pub fetches_max: usize,
    /// The first wait before connecting again to a master; doubles, with jitter.
    pub reconnect_min: Duration,
    /// The longest wait before connecting again to a master.
    pub reconnect_max: Duration,
    /// Whether tasks survive any exit of the agent and are recovered by the next agent on the same
    /// work directory.
    ///
    /// This is Mesos' checkpointing, for every framework. Otherwise tasks are killed with the
    /// agent.
    pub tasks_outlive_agent: bool,
    /// When the agent leaves the cluster by itself.
    pub lifecycle: AgentLifecycle,
    /// Whether clients reach the agent through the master; `None`: `Never` on loopback, otherwise
    /// `Auto`.
    pub relay: Option<RelayMode>,
    /// The size in bytes at which a task's stdout or stderr is rotated to `stdout.1`; `None`:
    /// unlimited, as in Mesos by default. Tasks can override it ([`crate::internal::core::logs`]).
    pub log_size_max: Option<u64>,
    /// How many rotated files are kept for each stream.
    pub log_files_max: u32,
    /// The collector that gets the output of all tasks.
    pub log_destination: Option<LogDestination>,
    /// How long a custom executor may take from its start to its first SUBSCRIBE (Mesos: 1 min).
    pub executor_registration_timeout: Duration,
    /// How long a custom executor may take to resubscribe after an agent restart (Mesos: 2 s).
    pub executor_reregistration_timeout: Duration,
    /// How long a custom executor has to exit after SHUTDOWN, unless it specifies its own grace
    /// period (Mesos: 5 s).
    pub executor_shutdown_grace: Duration,
    /// How long a custom executor may be without an agent (Mesos' `--recovery_timeout`: 15 min).
    pub recovery_timeout: Duration,
    /// Whether custom executors must authenticate with the token in their environment.
    ///
    /// Turn it off for executors that do not support tokens. Any task on this machine can then
    /// impersonate any executor.
    pub authenticate_http_executors: bool,
    /// The agent's own credentials and the parties it trusts. With none, all traffic is plaintext
    /// and unauthenticated.
    pub credentials: Credentials,
}

/// The settings that are newer than [`AgentConfig`], which takes no further fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AgentOptions {
    /// Tasks of ordinary users without an image may create user namespaces, and get `/dev/fuse`.
    pub allows_user_namespaces: bool,
    /// A program that is run regularly with each GPU's number. A GPU for which it fails gets no
    /// tasks.
    pub gpu_check: Option<PathBuf>,
}

/// An invalid setting or combination of settings.
#[derive(Debug, thiserror::Error)]
pub enum AgentConfigError {
    /// A setting that must not be zero is zero.
    #[error("{name} is 0; give it a value such as {example}")]
    Zero {
        /// The setting's name.
        name: &'static str,
        /// A sensible value.
        example: &'static str,
    },
    /// Two settings contradict each other.
    #[error("{smaller_name} {smaller:?} must not exceed {larger_name} {larger:?}")]
    Exceeds {
        /// The setting that must not exceed the other.
        smaller_name: &'static str,
        /// Its value.
        smaller: Duration,
        /// The other setting.
        larger_name: &'static str,
        /// Its value.
        larger: Duration,
    },
    /// `gc_disk_headroom` is not between 0 and 1.
    #[error(
        "gc_disk_headroom is {value}; give a fraction of the disk between 0 and 1, such as 0.1"
    )]
    Headroom {
        /// The configured value.
        value: f64,
    },
    /// No master is configured.
    #[error("no master is configured; specify at least one, such as http://127.0.0.1:5050")]
    NoMaster,
    /// A host name is invalid.
    #[error(
        "{name} is {value:?}, which is not a valid host name; give one such as {example}, or \
         omit it"
    )]
    Host {
        /// The setting's name.
        name: &'static str,
        /// The configured value.
        value: String,
        /// A sensible value.
        example: &'static str,
    },
    /// A PATH or MOUNT disk that cannot be used.
    #[error("resources: {0}")]
    Disk(UnusableDiskError),
    /// The work directory is an empty path.
    #[error("work_dir is empty; specify a directory, or omit it")]
    EmptyWorkDir,
    /// A master's address is invalid.
    #[error(
        "master address {address:?} is not of the form http://host:port; write for example \
         http://10.0.0.1:5050"
    )]
    MasterAddress {
        /// The configured address.
        address: String,
    },
    /// An attribute that the agent sets itself.
    #[error("attribute {name:?} is set by the agent itself; choose another name")]
    ReservedAttribute {
        /// Its name.
        name: String,
    },
}

impl Default for AgentConfig {
    fn default() -> Self {
        let executors = ExecutorSettings::default();
        Self {
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 5051),
            hostname: None,
            advertise: None,
            masters: vec!["http://127.0.0.1:5050".to_owned()],
            work_dir: PathBuf::from("allot-agent"),
            resources: DeclaredResources::default(),
            oversubscription: None,
            attributes: Attributes::default(),
            domain: None,
            isolation: Isolation::Auto,
            launcher: LauncherCommand::default(),
            switch_user: true,
            pids_max: 4096,
            isolators: IsolatorSettings::default(),
            kill_grace: Duration::from_secs(5),
            gc_delay: Duration::from_secs(7 * 24 * 3600),
            gc_disk_headroom: 0.1,
            disk_watch_interval: Duration::from_secs(60),
            min_free_disk: None,
            fetcher: FetcherSettings::default(),
            provisioning: ProvisionSettings::default(),
            fetches_max: 8,
            reconnect_min: Duration::from_millis(100),
            reconnect_max: Duration::from_secs(10),
            tasks_outlive_agent: true,
            lifecycle: AgentLifecycle::default(),
            relay: None,
            log_size_max: None,
            log_destination: None,
            log_files_max: 9,
            executor_registration_timeout: executors.registration_timeout,
            executor_reregistration_timeout: executors.reregistration_timeout,
            executor_shutdown_grace: executors.shutdown_grace,
            recovery_timeout: executors.recovery_timeout,
            authenticate_http_executors: executors.authenticate,
            credentials: Credentials::none(),
        }
    }
}

impl AgentConfig {
    /// The attribute that reports how tasks are isolated.
    pub const ISOLATION_ATTRIBUTE: &'static str = "isolation";

    /// The attribute that describes the host's processor, distribution and software.
    pub const PLATFORM_ATTRIBUTE: &'static str = allotment_proto::internal::platform::ATTRIBUTE;

    /// Parses a log size limit such as `10MB` (units are powers of 1024, as in Mesos).
    ///
    /// # Errors
    /// The reason why the text is invalid.
    pub fn log_size(text: &str) -> Result<u64, LogSizeError> {
        crate::internal::core::logs::parse_size(text)?.ok_or(LogSizeError::Unlimited)
    }
}

/// Parses an IPv6 address, with or without brackets.
pub(crate) fn address_v6(name: &str) -> Option<Ipv6Addr> {
    let inner = name.strip_prefix('[').and_then(|n| n.strip_suffix(']'));
    inner.unwrap_or(name).parse().ok()
}
