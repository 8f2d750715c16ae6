//! The settings of an agent that a test adds.

use allotment_agent::internal::core::{AgentCoreSettings, ExecutorSettings, ExitPolicy, LogBound};
use allotment_proto::attributes::Attributes;
use allotment_types::{Resources, Timestamp};

use crate::parse;

/// Describes an agent, in the syntax of the flags of `allot agent`.
#[derive(Debug, Clone)]
pub struct TestAgentSpec {
    pub(crate) name: String,
    pub(crate) settings: AgentCoreSettings,
}

impl TestAgentSpec {
    /// An agent with resources such as `cpus:4;mem:4096;ports:[31000-31999]`.
    #[track_caller]
    pub fn new(hostname: &str, resources: &str) -> Self {
        let defaults = allotment_agent::AgentConfig::default();
        let settings = AgentCoreSettings {
            shares_gpus_between_teams: false,
            hostname: hostname.to_owned(),
            address: (hostname.to_owned(), 5051),
            ip: None,
            boot_id: String::new(),
            resources: parse(resources),
            oversubscription: None,
            attributes: Vec::new(),
            domain: None,
            n_masters: 1,
            reconnect_min: defaults.reconnect_min,
            reconnect_max: defaults.reconnect_max,
            kill_grace: defaults.kill_grace,
            gc_delay: defaults.gc_delay,
            gc_headroom_permille: 100,
            work_dir: "/work".to_owned(),
            environment: Vec::new(),
            tasks_outlive_agent: true,
            log_limit: LogBound {
                size_max: None,
                files_max: 0,
            },
            executors: ExecutorSettings::default(),
            exit: ExitPolicy::default(),
        };
        let name = hostname.to_owned();
        Self { name, settings }
    }

    /// Adds resources that the text of [`Self::new`] cannot describe, such as MOUNT disks.
    #[must_use]
    pub fn resources(mut self, more: &Resources) -> Self {
        self.settings.resources.add(more);
        self
    }

    /// Adds attributes, such as `rack:r1;generation:3`.
    #[must_use]
    #[track_caller]
    pub fn attributes(mut self, text: &str) -> Self {
        let attributes: Attributes = parse(text);
        self.settings.attributes.extend(attributes.to_wire());
        self
    }

    /// Sets the fault domain, as `region/zone`.
    #[must_use]
    #[track_caller]
    pub fn domain(mut self, text: &str) -> Self {
        self.settings.domain = Some(parse(text));
        self
    }

    /// Lets tasks of different teams have fractions of one GPU.
    pub const fn sharing_gpus_between_teams(mut self) -> Self {
        self.settings.shares_gpus_between_teams = true;
        self
    }

    /// Registers under this host name, which other agents may have too. The cluster's methods and
    /// [`LaunchedTask`](crate::LaunchedTask) keep using the name given to [`Self::new`].
    #[must_use]
    pub fn registering_as(mut self, hostname: &str) -> Self {
        hostname.clone_into(&mut self.settings.hostname);
        self
    }

    /// Limits the agent's lifetime. It announces the end to the master, and then stops by itself.
    #[must_use]
    pub const fn expiring_at(mut self, end: Timestamp) -> Self {
        self.settings.exit.ends_at = Some(end);
        self
    }
}
