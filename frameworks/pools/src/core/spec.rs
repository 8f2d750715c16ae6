//! A pool's definition, its validation, and the agent's command line that follows from it.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::proto::attributes::Attributes;
use allotment_framework_sdk::proto::pools::MACHINES_MAX;
use allotment_framework_sdk::{FaultDomain, ResourceName, Resources, Role};
use allotment_providers::contract;
use serde::{Deserialize, Serialize};

use super::error::PoolSpecError;

pub(super) const NAME_LEN_MAX: usize = 32;
/// The largest definition, as JSON.
pub const SPEC_LEN_MAX: usize = 64 * 1024;
const YEAR_SECS: u64 = 365 * 24 * 3600;
/// An agent that has no master for this long exits.
pub(super) const ORPHAN_TIME: Duration = Duration::from_secs(600);
/// Machines may share a host, so each gets its own block of ports below Mesos' usual range.
const PORTS_START: u32 = 21_000;
const PORTS_PER_MACHINE: u32 = 100;
const PORT_BLOCKS: u32 = 100;
/// The agent flags that a pool's other settings determine, and those settings.
const RESERVED_FLAGS: [(&str, &str); 9] = [
    ("--master", "--agent-master"),
    ("--resources", "--resources"),
    ("--attributes", "--attributes"),
    ("--domain", "--domain"),
    ("--lifetime", "--lifetime"),
    ("--work-dir", "an option of the provider"),
    ("--join", "nothing: each machine gets a token"),
    ("--pool-machine", "nothing: it is always set"),
    ("--ephemeral", "nothing: it is always set"),
];

/// An operator's definition of a pool. `docs/reference/pools.md` describes the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PoolSpec {
    /// A built-in provider, or a command in the controller's `--providers` directory.
    pub provider: String,
    /// The provider's settings.
    pub options: BTreeMap<String, String>,
    /// One agent's resources, as for `allot agent --resources`.
    pub resources: String,
    /// Its attributes, as for `allot agent --attributes`.
    pub attributes: String,
    /// Its fault domain, as `REGION/ZONE`.
    pub domain: Option<String>,
    /// The pool grows for these roles and those below them. Empty: all.
    pub roles: Vec<String>,
    /// Agents that run even without work.
    pub min: u32,
    /// The most machines, in any state. It has no default.
    pub max: u32,
    /// The most requests that wait at the provider.
    pub max_queued: u32,
    /// How long an empty agent is kept.
    pub idle_secs: u64,
    /// How long an agent runs at most.
    pub lifetime_secs: Option<u64>,
    /// Pools with a higher priority grow first.
    pub priority: i32,
    /// Also grow for work that fits a smaller pool, when that pool cannot grow.
    pub overflow: bool,
    /// How long a running machine may take to register.
    pub start_timeout_secs: u64,
    /// How long a request may wait at the provider.
    pub queue_timeout_secs: u64,
    /// The masters' addresses as seen from the machines, separated by commas.
    pub agent_master: Option<String>,
    /// Further flags of `allot agent`, each as `--flag` or `--flag=VALUE`.
    pub agent_flags: Vec<String>,
}

impl Default for PoolSpec {
    fn default() -> Self {
        Self {
            provider: "local".to_owned(),
            options: BTreeMap::new(),
            resources: String::new(),
            attributes: String::new(),
            domain: None,
            roles: Vec::new(),
            min: 0,
            max: 0,
            max_queued: 10,
            idle_secs: 300,
            lifetime_secs: None,
            priority: 0,
            overflow: false,
            start_timeout_secs: 600,
            queue_timeout_secs: 24 * 3600,
            agent_master: None,
            agent_flags: Vec::new(),
        }
    }
}

/// Checks the name of a pool or a provider, which becomes part of paths and of providers' labels.
///
/// # Errors
/// The name is invalid. The message describes a valid one.
pub fn check_name(kind: &'static str, name: &str) -> Result<(), PoolSpecError> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(is_plain)
        && name.len() <= NAME_LEN_MAX
    {
        return Ok(());
    }
    Err(PoolSpecError::InvalidName {
        kind,
        name: format!("{name:.100}"),
    })
}

fn flag_name(flag: &str) -> &str {
    flag.split_once('=').map_or(flag, |(name, _)| name)
}

impl PoolSpec {
    /// Checks everything but the provider's options.
    ///
    /// # Errors
    /// The first invalid value, and the fix.
    pub fn validate(&self) -> Result<(), PoolSpecError> {
        check_name("provider", &self.provider)?;
        let resources: Resources = self.resources.parse()?;
        allotment_framework_sdk::types::gpus::check_devices(&resources)?;
        if resources.cpus().is_zero() || resources.mem().is_zero() {
            return Err(PoolSpecError::MissingCpusOrMemory {
                resources: self.resources.clone(),
            });
        }
        let attributes: Attributes = self.attributes.parse()?;
        let mut names = attributes.to_wire().into_iter().map(|it| it.name);
        if let Some(name) = names.find(|name| name.starts_with("allot.")) {
            return Err(PoolSpecError::ReservedAttribute { name });
        }
        if let Some(domain) = &self.domain {
            domain.parse::<FaultDomain>()?;
        }
        for role in &self.roles {
            Role::parse(role)?;
        }
        let ranges = [
            ("maximum", self.max.into(), 1, MACHINES_MAX.into()),
            ("minimum", self.min.into(), 0, self.max.into()),
            (
                "limit of queued requests",
                self.max_queued.into(),
                1,
                MACHINES_MAX.into(),
            ),
            ("idle time in seconds", self.idle_secs, 1, YEAR_SECS),
            (
                "lifetime in seconds",
                self.lifetime_secs.unwrap_or(YEAR_SECS),
                10,
                YEAR_SECS,
            ),
            (
                "start timeout in seconds",
                self.start_timeout_secs,
                1,
                YEAR_SECS,
            ),
            (
                "queue timeout in seconds",
                self.queue_timeout_secs,
                1,
                YEAR_SECS,
            ),
        ];
        for (field, value, min, max) in ranges {
            if !(min..=max).contains(&value) {
                return Err(PoolSpecError::OutOfRange {
                    setting: field,
                    value,
                    min,
                    max,
                });
            }
        }
        for master in self.agent_master.iter().flat_map(|all| all.split(',')) {
            allotment_framework_sdk::config::master_url(master)?;
        }
        self.check_flags()
    }

    fn check_flags(&self) -> Result<(), PoolSpecError> {
        for flag in &self.agent_flags {
            let name = flag_name(flag);
            if !name.starts_with("--") || name.contains(char::is_whitespace) {
                return Err(PoolSpecError::InvalidFlag { flag: flag.clone() });
            }
            if let Some(&(flag, alternative)) =
                RESERVED_FLAGS.iter().find(|(known, _)| *known == name)
            {
                return Err(PoolSpecError::ReservedFlag { flag, alternative });
            }
        }
        let options = self.options.iter().flat_map(|(key, value)| [key, value]);
        let texts = options.chain(&self.agent_flags).chain([&self.attributes]);
        match texts.into_iter().find(|text| text.contains('\0')) {
            Some(text) => Err(PoolSpecError::NulCharacter { text: text.clone() }),
            None => Ok(()),
        }
    }

    pub(super) fn idle(&self) -> Duration {
        Duration::from_secs(self.idle_secs)
    }

    /// Whether agents that were started for `other` are the same.
    pub(super) fn has_same_agents(&self, other: &Self) -> bool {
        (&self.resources, &self.attributes, &self.domain)
            == (&other.resources, &other.attributes, &other.domain)
            && (&self.agent_flags, &self.agent_master) == (&other.agent_flags, &other.agent_master)
    }

    /// Whether the resources mention `name`, even with an amount of zero.
    pub(super) fn declares(&self, name: &ResourceName) -> bool {
        let mut parts = self.resources.split(';');
        parts.any(|part| part.split([':', '(']).next().map(str::trim) == Some(name.as_str()))
    }

    /// The resources of the machine that has the block of ports `slot`.
    pub(super) fn resources_in(&self, slot: u32) -> String {
        if self.declares(&ResourceName::PORTS) {
            return self.resources.clone();
        }
        let first = PORTS_START + slot % PORT_BLOCKS * PORTS_PER_MACHINE;
        let (declared, last) = (
            self.resources.trim_end_matches([';', ' ']),
            first + PORTS_PER_MACHINE - 1,
        );
        format!("{declared};ports:[{first}-{last}]")
    }

    /// The description that a provider needs to start a machine, apart from the token.
    pub fn machine(
        &self,
        pool: &str,
        name: &str,
        slot: u32,
        masters: &[String],
    ) -> contract::ProviderMachine {
        let masters = self
            .agent_master
            .clone()
            .unwrap_or_else(|| masters.join(","));
        let is_local = masters.split(',').all(|master| {
            let address = master.trim_start_matches("http://");
            ["127.", "localhost", "[::1]"]
                .iter()
                .any(|it| address.starts_with(it))
        });
        // Only if the controller is gone; it normally stops an idle agent earlier.
        let idle = (self.min == 0).then(|| self.idle() + ORPHAN_TIME);
        let seconds = |time: Duration| format!("{}s", time.as_secs());
        let flags = [
            ("--master", Some(masters)),
            ("--pool-machine", Some(format!("{pool}/{name}"))),
            ("--resources", Some(self.resources_in(slot))),
            (
                "--attributes",
                Some(self.attributes.clone()).filter(|it| !it.is_empty()),
            ),
            ("--domain", self.domain.clone()),
            ("--port", Some("0".to_owned())),
            ("--ip", (!is_local).then(|| "0.0.0.0".to_owned())),
            ("--relay", Some("auto".to_owned())),
            ("--exit-when-idle", idle.map(seconds)),
            ("--exit-when-orphaned", Some(seconds(ORPHAN_TIME))),
            (
                "--lifetime",
                self.lifetime_secs.map(|secs| format!("{secs}s")),
            ),
        ];
        let pool_flags = flags.into_iter().filter_map(|(flag, value)| {
            let is_replaced = self.agent_flags.iter().any(|it| flag_name(it) == flag);
            Some(format!("{flag}={}", value.filter(|_| !is_replaced)?))
        });
        let command = ["agent", "--ephemeral"].map(str::to_owned).into_iter();
        let resources: Resources = self.resources.parse().unwrap_or_default();
        contract::ProviderMachine {
            name: name.to_owned(),
            cpus: resources.cpus().thousandths().div_ceil(1000),
            mem_mib: resources.mem().whole(),
            disk_mib: resources.disk().whole(),
            gpus: resources.scalar(&ResourceName::GPUS).whole(),
            lifetime_secs: self.lifetime_secs,
            arguments: command
                .chain(pool_flags)
                .chain(self.agent_flags.iter().cloned())
                .collect(),
            token: None,
        }
    }
}
