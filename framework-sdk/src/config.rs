//! A framework's subscription settings, and the addresses of its masters.
//!
//! They are validated once, before the first connection, so that a typo causes an error message
//! rather than a loop of rejected subscriptions.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_proto::mesos;
use allotment_security::Credentials;
use allotment_types::{FrameworkId, Role};

use crate::wants::{Capability, OfferRequirements};
use crate::wire;

/// The maximum number of master addresses: five masters, plus room for a migration.
pub const MASTERS_MAX: usize = 16;

/// The longest time for which a master keeps the tasks of a disconnected framework: a year.
pub const FAILOVER_TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The default failover timeout. A broken connection returns within seconds and a restarted process
/// soon after, while a dead framework does not hold resources for long.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// The framework's identity and its masters' addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The masters, tried in turn: `host:port` or `http://host:port`.
    pub masters: Vec<String>,
    /// A human-readable name, shown by `allot framework list`.
    pub name: String,
    /// The Unix user that tasks run as unless they specify one.
    pub user: String,
    /// The roles to receive offers in. At least one.
    pub roles: Vec<Role>,
    /// The id from an earlier [`crate::Event::Subscribed`], to recover that framework's tasks.
    /// `None` subscribes a new framework.
    pub framework_id: Option<FrameworkId>,
    /// How long the tasks keep running while this framework is disconnected. With zero, they are
    /// killed as soon as its connection breaks for any reason.
    pub failover_timeout: Duration,
    /// The URL of the framework's web UI, `http://...`.
    pub webui_url: Option<String>,
    /// The requirements that offers must meet.
    pub wants: OfferRequirements,
    /// The framework's capabilities, in addition to the default ones.
    pub capabilities: BTreeSet<Capability>,
    /// Subscribes with offers suppressed, until [`crate::Call::Revive`].
    pub suppressed: bool,
    /// The number of events buffered for a slow framework before the stream is no longer read. The
    /// master has its own limit beyond this, and disconnects a framework that reaches it.
    pub events_max: usize,
    /// The number of calls buffered before [`crate::Handle::call`] waits.
    pub calls_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            masters: vec!["127.0.0.1:5050".to_owned()],
            name: String::new(),
            user: "root".to_owned(),
            roles: vec![Role::star()],
            framework_id: None,
            failover_timeout: FAILOVER_TIMEOUT,
            webui_url: None,
            wants: OfferRequirements::default(),
            capabilities: BTreeSet::new(),
            suppressed: false,
            events_max: 4096,
            calls_max: 4096,
        }
    }
}

/// The reason why a [`Config`] was rejected. Its `Debug` output is the message too, because a
/// `main` that returns the error prints that.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// No master is configured.
    #[error("no master is configured; specify at least one, for example 127.0.0.1:5050")]
    NoMaster,
    /// More than [`MASTERS_MAX`].
    #[error("{given} masters are configured; the limit is {MASTERS_MAX}")]
    TooManyMasters {
        /// The number of masters given.
        given: usize,
    },
    /// Not `host:port`.
    #[error("master address {given:?} {problem}; write host:port, for example 127.0.0.1:5050")]
    Master {
        /// The address given.
        given: String,
        /// The problem with it.
        problem: &'static str,
    },
    /// A human-readable field is empty or contains control characters.
    #[error(
        "framework {field} {given:?} is empty or contains control characters; use printable text"
    )]
    Text {
        /// The field's name.
        field: &'static str,
        /// The value given.
        given: String,
    },
    /// The framework has no role to receive offers in.
    #[error("framework {name:?} has no role; specify at least one, for example `*`")]
    NoRole {
        /// The framework's name.
        name: String,
    },
    /// Longer than a year.
    #[error(
        "failover_timeout is {} s but must not exceed {} s; shorten it",
        given.as_secs(), FAILOVER_TIMEOUT_MAX.as_secs()
    )]
    FailoverTimeout {
        /// The timeout given.
        given: Duration,
    },
    /// A queue has a capacity of zero.
    #[error("{field} is 0 but a queue needs a capacity of at least 1; use the default {default}")]
    Queue {
        /// The field's name.
        field: &'static str,
        /// Its default.
        default: usize,
    },
}

impl std::fmt::Debug for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

/// Normalizes `host:port` or `http://host:port` to `http://host:port`.
///
/// # Errors
/// [`ConfigError::Master`] if it has neither form, or starts with `https://` and this process has
/// no credentials. With credentials, every address is reached over TLS.
pub fn master_url(address: &str) -> Result<String, ConfigError> {
    let refuse = |problem| {
        Err(ConfigError::Master {
            given: address.chars().take(200).collect(),
            problem,
        })
    };
    let secure = address.strip_prefix("https://");
    if secure.is_some() && !Credentials::of_process().is_ok_and(Credentials::are_there) {
        return refuse("uses TLS, which needs a credentials file in ALLOT_CREDENTIALS");
    }
    let rest = secure
        .or_else(|| address.strip_prefix("http://"))
        .unwrap_or(address);
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if rest
        .chars()
        .any(|c| c.is_whitespace() || c.is_control() || matches!(c, '/' | '@' | '?' | '#' | ','))
    {
        return refuse("is not host:port");
    }
    let Some((host, port)) = rest.rsplit_once(':') else {
        return refuse("has no port");
    };
    if host.is_empty() {
        return refuse("has no host");
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return refuse("contains an IPv6 address without brackets");
    }
    match port.parse::<u16>() {
        Ok(0) | Err(_) => refuse("has a port that is not between 1 and 65535"),
        Ok(port) => Ok(format!("http://{host}:{port}")),
    }
}

impl Config {
    /// A framework called `name` with one master, and defaults for the rest.
    pub fn new(master: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            masters: vec![master.into()],
            name: name.into(),
            ..Self::default()
        }
    }

    /// Checks everything that a master or this library would reject.
    ///
    /// # Errors
    /// [`ConfigError`] with the field and its value.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.masters.is_empty() {
            return Err(ConfigError::NoMaster);
        }
        if self.masters.len() > MASTERS_MAX {
            return Err(ConfigError::TooManyMasters {
                given: self.masters.len(),
            });
        }
        for master in &self.masters {
            master_url(master)?;
        }
        for (field, text) in [("name", &self.name), ("user", &self.user)] {
            if text.is_empty() || text.chars().any(char::is_control) {
                return Err(ConfigError::Text {
                    field,
                    given: text.chars().take(200).collect(),
                });
            }
        }
        if self.roles.is_empty() {
            return Err(ConfigError::NoRole {
                name: self.name.clone(),
            });
        }
        if self.failover_timeout > FAILOVER_TIMEOUT_MAX {
            return Err(ConfigError::FailoverTimeout {
                given: self.failover_timeout,
            });
        }
        let default = Self::default();
        for (field, value, default) in [
            ("events_max", self.events_max, default.events_max),
            ("calls_max", self.calls_max, default.calls_max),
        ] {
            if value == 0 {
                return Err(ConfigError::Queue { field, default });
            }
        }
        Ok(())
    }

    /// The `FrameworkInfo` to send. The session adds `id`.
    pub(crate) fn framework_info(&self) -> mesos::FrameworkInfo {
        use mesos::framework_info::{Capability as WireCapability, capability::Type};
        let mut capabilities = vec![
            Type::MultiRole,
            Type::PartitionAware,
            Type::TaskKillingState,
            Type::ReservationRefinement,
        ];
        capabilities.extend(self.capabilities.iter().map(|capability| match capability {
            Capability::Revocable => Type::RevocableResources,
            Capability::Shared => Type::SharedResources,
            Capability::Gpus => Type::GpuResources,
            Capability::RegionAware => Type::RegionAware,
        }));
        mesos::FrameworkInfo {
            user: self.user.clone(),
            name: self.name.clone(),
            failover_timeout: Some(self.failover_timeout.as_secs_f64()),
            checkpoint: Some(true),
            webui_url: self.webui_url.clone(),
            capabilities: capabilities
                .iter()
                .map(|kind| WireCapability {
                    r#type: Some((*kind).into()),
                })
                .collect(),
            roles: self.roles.iter().map(|r| r.as_str().to_owned()).collect(),
            offer_filters: wire::requirements::offer_filters(&self.wants),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named() -> Config {
        Config {
            name: "web".to_owned(),
            ..Config::default()
        }
    }

    #[test]
    fn the_default_needs_only_a_name() {
        assert_eq!(named().validate(), Ok(()));
        assert!(matches!(
            Config::default().validate(),
            Err(ConfigError::Text { field: "name", .. })
        ));
    }

    #[test]
    fn a_main_that_returns_the_error_prints_its_message() {
        let error = Config::new("localhost", "web").validate().unwrap_err();
        assert_eq!(format!("{error:?}"), error.to_string());
    }

    #[test]
    fn invalid_master_addresses_are_rejected_with_a_fix() {
        for bad in [
            "",
            "localhost",
            "host:0",
            "host:70000",
            ":5050",
            "https://a:1",
            "a b:1",
            "::1:5050",
            "zk://a:1/mesos",
            "a:1,b:2",
        ] {
            let error = master_url(bad).unwrap_err().to_string();
            assert!(error.contains("host:port"), "{bad:?}: {error}");
        }
        for good in ["a:1", "http://a:1", "http://a:1/", "[::1]:5050"] {
            assert!(master_url(good).is_ok(), "{good:?}");
        }
    }

    #[test]
    fn relations_are_checked_and_both_values_printed() {
        let config = Config {
            failover_timeout: Duration::from_secs(400 * 86_400),
            ..named()
        };
        let error = config.validate().unwrap_err().to_string();
        assert!(
            error.contains("34560000 s") && error.contains("31536000 s"),
            "{error}"
        );
    }
}
