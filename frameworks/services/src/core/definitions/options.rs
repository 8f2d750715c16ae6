//! The settings that Marathon has no field for. They are labels, so that its clients keep working.
//!
//! `parse` rejects invalid values. The accessors here skip them, because a stored app may have had
//! such a label before it meant anything.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::Duration;

use crate::core::app::AppDefinition;

/// Ports on which every agent accepts connections for the app: a list of [`AppPublishedPort`].
pub const PUBLISH: &str = "ALLOT_PUBLISH";
/// Additional names in the app's group.
pub const ALIASES: &str = "ALLOT_ALIASES";
/// The time from an instance's withdrawal from load balancers to its kill.
pub const SHUTDOWN_DELAY: &str = "ALLOT_SHUTDOWN_DELAY";
/// Whether an instance without checks is ready only once it listens.
pub const WAIT_FOR_PORT: &str = "ALLOT_WAIT_FOR_PORT";
/// Whether a failing update is rolled back.
pub const AUTO_ROLLBACK: &str = "ALLOT_AUTO_ROLLBACK";
/// How long an update with [`AUTO_ROLLBACK`] may make no progress.
pub const PROGRESS_DEADLINE: &str = "ALLOT_PROGRESS_DEADLINE";
/// Whether instances that are concentrated on one agent are moved. The default is true.
pub const REBALANCE: &str = "ALLOT_REBALANCE";

/// Container ports on which it listens without publishing them. An update waits for the first.
pub const EXPOSE: &str = "ALLOT_EXPOSE";

/// The port of its image to which a route without a port leads. The framework sets it.
pub const IMAGE_PORT: &str = "ALLOT_IMAGE_PORT";
/// Whether Swarm's templates are expanded in its variables, host name and mounts.
pub const TEMPLATES: &str = "ALLOT_TEMPLATES";

/// The start of the labels for the ingress.
pub const INGRESS_PREFIX: &str = "ALLOT_INGRESS_";
/// Its addresses in the ingress: a list of `HOST[/PATH]`.
pub const INGRESS_HOSTS: &str = "ALLOT_INGRESS_HOSTS";
/// The number or name of the port that gets those requests.
pub const INGRESS_PORT: &str = "ALLOT_INGRESS_PORT";
/// `acme`, `cluster`, or the path of a secret.
pub const INGRESS_CERTIFICATE: &str = "ALLOT_INGRESS_CERTIFICATE";
/// Whether plain requests are redirected to HTTPS.
pub const INGRESS_REDIRECT: &str = "ALLOT_INGRESS_REDIRECT";
/// The group of ingress nodes that serves it.
pub const INGRESS_GROUP: &str = "ALLOT_INGRESS_GROUP";
/// How long an instance may take to start a response.
pub const INGRESS_TIMEOUT: &str = "ALLOT_INGRESS_TIMEOUT";

/// The number of new instances after which an update pauses.
pub const CANARY: &str = "ALLOT_CANARY";
/// Their share of the ingress' requests.
pub const CANARY_TRAFFIC: &str = "ALLOT_CANARY_TRAFFIC";
/// How long they must be ready before they are promoted automatically.
pub const CANARY_DURATION: &str = "ALLOT_CANARY_DURATION";
/// The share of their requests whose failure rolls the update back.
pub const CANARY_MAX_ERRORS: &str = "ALLOT_CANARY_MAX_ERRORS";

/// Whether the app has one instance on every agent that suits it.
pub const GLOBAL: &str = "ALLOT_GLOBAL";
/// Whether its instances run to completion, once for each version.
pub const STEP: &str = "ALLOT_STEP";
/// `always`, `on-failure` or `never`.
pub const RESTART: &str = "ALLOT_RESTART";
/// How often one instance is restarted at most.
pub const RESTART_ATTEMPTS: &str = "ALLOT_RESTART_ATTEMPTS";
/// The time within which those restarts count.
pub const RESTART_WINDOW: &str = "ALLOT_RESTART_WINDOW";
/// The instances that have ended by this time, in milliseconds since 1970, start again.
pub(crate) const RESTART_ENDED: &str = "ALLOT_RESTART_ENDED";
/// `vip`, or `dnsrr` for a name that resolves to the instances.
pub const ENDPOINT_MODE: &str = "ALLOT_ENDPOINT_MODE";
/// `keep`, or `restart` to replace the instances when one of their secrets changes.
pub const ON_SECRET_CHANGE: &str = "ALLOT_ON_SECRET_CHANGE";

/// `exclusive`, `concurrent` or `disposable`: how its host paths and named volumes are protected.
pub const DATA: &str = "ALLOT_DATA";
/// The hosts to whose data the app no longer returns.
pub const DATA_ABANDON: &str = "ALLOT_DATA_ABANDON";
/// Named volumes that take over the data of persistent ones: a list of `NAME=APP:VOLUME`.
pub const DATA_ADOPT: &str = "ALLOT_DATA_ADOPT";
/// The host names or agent ids that have the app's data before it has run.
pub(crate) const DATA_HOSTS: &str = "ALLOT_DATA_HOSTS";

/// The times at which the app runs as a step.
pub const SCHEDULE: &str = "ALLOT_SCHEDULE";
/// The time zone of those times.
pub const SCHEDULE_TIME_ZONE: &str = "ALLOT_SCHEDULE_TIME_ZONE";
/// The policy for overlapping runs.
pub const SCHEDULE_OVERLAP: &str = "ALLOT_SCHEDULE_OVERLAP";
/// The policy for missed runs.
pub const SCHEDULE_MISSED: &str = "ALLOT_SCHEDULE_MISSED";

/// The start of the labels for Swarm's `update_config`.
pub const UPDATE_PREFIX: &str = "ALLOT_UPDATE_";
/// The start of the labels for Swarm's `rollback_config`.
pub const ROLLBACK_PREFIX: &str = "ALLOT_ROLLBACK_";
/// What follows those two prefixes.
pub const PACING_SUFFIXES: [&str; 6] = [
    "PARALLELISM",
    "DELAY",
    "ORDER",
    "MONITOR",
    "MAX_FAILURE_RATIO",
    "FAILURE_ACTION",
];

/// The start of the labels for autoscaling.
pub const AUTOSCALE_PREFIX: &str = "ALLOT_AUTOSCALE_";
/// The fewest instances.
pub const AUTOSCALE_MIN: &str = "ALLOT_AUTOSCALE_MIN";
/// The most instances.
pub const AUTOSCALE_MAX: &str = "ALLOT_AUTOSCALE_MAX";
/// The share of its cores that an instance should use.
pub const AUTOSCALE_CPU: &str = "ALLOT_AUTOSCALE_CPU";
/// The share of its memory that an instance should use.
pub const AUTOSCALE_MEM: &str = "ALLOT_AUTOSCALE_MEM";
/// The ingress' requests per second that an instance should get.
pub const AUTOSCALE_REQUESTS: &str = "ALLOT_AUTOSCALE_REQUESTS";
/// How long the load must stay low before instances are stopped.
pub const AUTOSCALE_DOWN_DELAY: &str = "ALLOT_AUTOSCALE_DOWN_DELAY";

/// The maximum number of published ports of one app, which is the master's limit.
pub const PUBLISHED_MAX: usize = 64;
/// The longest shutdown delay.
pub const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(3600);
/// The longest progress deadline.
pub const PROGRESS_DEADLINE_MAX: Duration = Duration::from_secs(168 * 3600);
/// The default progress deadline, long enough to pull a large image.
const PROGRESS_DEADLINE_DEFAULT: Duration = Duration::from_secs(600);

/// A port that every agent forwards to the app: `[ADDRESS:]PUBLISHED:TARGET[/PROTOCOL]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppPublishedPort {
    /// A loopback address, or `None` for every address of the agents.
    pub address: Option<Ipv4Addr>,
    /// The port that clients connect to.
    pub port: u16,
    /// A container port, or on the host's network the `port` of a port definition.
    pub target: u16,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
}

impl AppPublishedPort {
    /// Whether an agent cannot listen for both.
    pub fn overlaps(&self, other: &Self) -> bool {
        let addresses = self.address.zip(other.address);
        (self.port, self.protocol) == (other.port, other.protocol)
            && addresses.is_none_or(|(this, other)| this == other)
    }
}

/// Why a text is not a valid [`AppPublishedPort`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PublishedPortError {
    #[error("\"{text:.100}\" is not a valid published port; use the protocol tcp or udp")]
    Protocol { text: String },
    #[error(
        "\"{text:.100}\" is not a valid published port; use PUBLISHED:TARGET with ports from \
         1 to 65535, such as 8080:80"
    )]
    Ports { text: String },
    #[error(
        "\"{text:.100}\" is not a valid published port; omit the address, or use one in \
         127.0.0.0/8"
    )]
    Address { text: String },
}

impl FromStr for AppPublishedPort {
    type Err = PublishedPortError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (numbers, protocol) = match text.split_once('/') {
            None => (text, "tcp"),
            Some((numbers, "tcp")) => (numbers, "tcp"),
            Some((numbers, "udp")) => (numbers, "udp"),
            Some(_) => {
                return Err(PublishedPortError::Protocol {
                    text: text.to_owned(),
                });
            }
        };
        let mut parts = numbers.rsplitn(3, ':');
        let mut number = || {
            let number = parts.next().and_then(|part| part.parse().ok());
            number
                .filter(|number| *number != 0)
                .ok_or_else(|| PublishedPortError::Ports {
                    text: text.to_owned(),
                })
        };
        let (target, port) = (number()?, number()?);
        let address = match parts.next().map(str::parse::<Ipv4Addr>) {
            None | Some(Ok(Ipv4Addr::UNSPECIFIED)) => None,
            Some(Ok(address)) if address.is_loopback() => Some(address),
            Some(_) => {
                return Err(PublishedPortError::Address {
                    text: text.to_owned(),
                });
            }
        };
        Ok(Self {
            address,
            port,
            target,
            protocol,
        })
    }
}

impl fmt::Display for AppPublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.address {
            write!(f, "{address}:")?;
        }
        write!(f, "{}:{}/{}", self.port, self.target, self.protocol)
    }
}

/// Whether a label only guides the framework, so that changing it replaces no instance.
pub(in crate::core) fn is_policy(label: &str) -> bool {
    let prefixes = [
        AUTOSCALE_PREFIX,
        UPDATE_PREFIX,
        ROLLBACK_PREFIX,
        SCHEDULE,
        ON_SECRET_CHANGE,
    ];
    prefixes.iter().any(|prefix| label.starts_with(prefix))
        || [
            DATA,
            DATA_ABANDON,
            DATA_ADOPT,
            DATA_HOSTS,
            IMAGE_PORT,
            RESTART_ENDED,
        ]
        .contains(&label)
}

/// Whether a label starts like a policy, but is none.
pub(in crate::core) fn is_misspelled(label: &str) -> bool {
    let known = [
        AUTOSCALE_MIN,
        AUTOSCALE_MAX,
        AUTOSCALE_CPU,
        AUTOSCALE_MEM,
        AUTOSCALE_REQUESTS,
        AUTOSCALE_DOWN_DELAY,
        SCHEDULE,
        SCHEDULE_TIME_ZONE,
        SCHEDULE_OVERLAP,
        SCHEDULE_MISSED,
        ON_SECRET_CHANGE,
        RESTART,
        RESTART_ATTEMPTS,
        RESTART_WINDOW,
        RESTART_ENDED,
        DATA,
        DATA_ABANDON,
        DATA_ADOPT,
        DATA_HOSTS,
        IMAGE_PORT,
    ];
    let suffix = label
        .strip_prefix(UPDATE_PREFIX)
        .or_else(|| label.strip_prefix(ROLLBACK_PREFIX));
    (is_policy(label) || label.starts_with(RESTART) || label.starts_with("ALLOT_DATA_"))
        && !known.contains(&label)
        && !suffix.is_some_and(|suffix| PACING_SUFFIXES.contains(&suffix))
}

/// An invalid value of a label.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(in crate::core) struct LabelValueError {
    pub(in crate::core) label: String,
    message: String,
}

impl LabelValueError {
    pub(in crate::core) fn new(label: &str, problem: &dyn fmt::Display) -> Self {
        let (label, message) = (label.to_owned(), problem.to_string());
        Self { label, message }
    }
}

/// The number of a share such as `5%`.
pub(in crate::core) fn percent(text: &str) -> Option<&str> {
    text.strip_suffix('%').map(str::trim_end)
}

/// Reads a duration such as `5s`, or `0`.
pub fn duration(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    text.parse::<jiff::SignedDuration>().ok()?.try_into().ok()
}

impl AppDefinition {
    /// The items of a label with a comma-separated list.
    pub(in crate::core) fn label_items(&self, label: &str) -> impl Iterator<Item = &str> + use<'_> {
        let items = self
            .labels
            .get(label)
            .into_iter()
            .flat_map(|list| list.split(','));
        items.map(str::trim).filter(|item| !item.is_empty())
    }

    /// The error for a label whose value is not what is `expected`.
    pub(in crate::core) fn label_error(&self, label: &str, expected: &str) -> LabelValueError {
        let text = self.labels.get(label).map_or("", String::as_str);
        LabelValueError::new(label, &format!("is \"{text:.100}\"; use {expected}"))
    }

    /// Parses a label, if the app has it.
    pub(in crate::core) fn label_value<T>(
        &self,
        label: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<Option<T>, LabelValueError> {
        let value = self.labels.get(label).map(|text| parse(text.trim()));
        value
            .map(|value| value.ok_or_else(|| self.label_error(label, expected)))
            .transpose()
    }

    pub(in crate::core) fn label_flag(&self, label: &str) -> Option<bool> {
        self.labels.get(label)?.parse().ok()
    }

    /// The ports that every agent forwards to it.
    pub fn published_ports(&self) -> impl Iterator<Item = AppPublishedPort> {
        self.label_items(PUBLISH)
            .filter_map(|item| item.parse().ok())
    }

    /// Its own shutdown delay, or else `default`.
    pub fn shutdown_delay(&self, default: Duration) -> Duration {
        let from_label = self
            .labels
            .get(SHUTDOWN_DELAY)
            .and_then(|text| duration(text));
        from_label.unwrap_or(default).min(SHUTDOWN_DELAY_MAX)
    }

    /// The value of [`RESTART_ENDED`].
    pub(in crate::core) fn restarts_ended_until(&self) -> Result<Option<u64>, LabelValueError> {
        self.label_value(RESTART_ENDED, "milliseconds since 1970", |it| {
            it.parse().ok()
        })
    }

    /// The value of [`WAIT_FOR_PORT`].
    pub fn waits_for_port(&self) -> Option<bool> {
        self.label_flag(WAIT_FOR_PORT)
    }

    /// The value of [`REBALANCE`].
    pub fn allows_rebalancing(&self) -> bool {
        self.label_flag(REBALANCE).unwrap_or(true) && !self.is_step() && !self.is_global()
    }

    /// Its progress deadline, if it is rolled back automatically.
    pub fn progress_deadline(&self) -> Option<Duration> {
        let has_automatic_trial =
            || matches!(self.canary_plan(), Ok(Some(plan)) if plan.errors_max.is_some());
        self.label_flag(AUTO_ROLLBACK)
            .unwrap_or_else(has_automatic_trial)
            .then(|| {
                let from_label = self
                    .labels
                    .get(PROGRESS_DEADLINE)
                    .and_then(|text| duration(text));
                from_label
                    .unwrap_or(PROGRESS_DEADLINE_DEFAULT)
                    .min(PROGRESS_DEADLINE_MAX)
            })
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AppPublishedPort as Published;
