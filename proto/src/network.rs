//! The labels through which a task takes part in the cluster network.
//!
//! `FRAMEWORK` below is the framework's name as a DNS label.

/// The top-level domain of services' names.
pub const DOMAIN: &str = "allot";

/// A task label: the name of the service that the task is an instance of, such as
/// `web.shop.FRAMEWORK.allot`. The name resolves to a virtual IP, and `tasks.NAME` to the instances.
pub const SERVICE: &str = "allot.service";

/// A task label: further names of its service below `FRAMEWORK.allot`, separated by commas.
pub const ALIASES: &str = "allot.service.aliases";

/// A task label: ports on which every agent accepts connections for its service, separated by
/// commas. Each is `[ADDRESS:]PUBLISHED:TARGET/PROTOCOL`, where `ADDRESS` is on loopback and
/// `TARGET` is the port on which the task listens.
pub const PUBLISH: &str = "allot.service.publish";

/// A label of a port in a task's discovery info: the port's number on its service's virtual IP.
/// Without it, that is the port on which the task listens.
pub const SERVICE_PORT: &str = "allot.service.port";

/// A task label: the domains in which the task looks up short names, separated by commas. Its own
/// group's comes first.
pub const SEARCH: &str = "allot.dns.search";

/// A task label: with the value `true`, other teams' containers cannot connect to its container.
pub const CLOSED: &str = "allot.network.closed";

/// A task label: with the value `framework`, the task is not ready until its framework reports it
/// as ready.
pub const READINESS: &str = "allot.readiness";

/// A task label: with the value `true`, the agent repeats the task's TCP check quickly until it first
/// succeeds, and then never again. An older agent keeps repeating it at its interval.
pub const CHECK_UNTIL_LISTENING: &str = "allot.check.until-listening";

/// A framework label, which a task label overrides: with the value `migrate`, a drain leaves the
/// task to its framework until the deadline. With `kill`, the default, it kills the task at once.
/// See also [`DRAIN_LAST`].
pub const DRAIN: &str = "allot.drain";

/// The value of [`DRAIN`] for a task that only serves its agent, such as a log shipper. A drain
/// kills it after all other tasks, and an agent that has only such tasks counts as idle.
pub const DRAIN_LAST: &str = "last";

/// With an alias that is this prefix and its own name, a service resolves to its ready instances
/// instead of its virtual IP.
pub const ROUND_ROBIN_PREFIX: &str = "dnsrr.";

/// A declared endpoint with this address and port 53 is the name server of the client's own agent.
pub const NAME_SERVER: std::net::Ipv4Addr = std::net::Ipv4Addr::new(127, 0, 0, 53);

/// Whether a task's labels have [`DRAIN_LAST`].
pub fn drains_last(labels: Option<&crate::mesos::Labels>) -> bool {
    let drain = labels.and_then(|all| all.labels.iter().rfind(|label| label.key == DRAIN));
    drain.is_some_and(|label| label.value() == DRAIN_LAST)
}

/// The longest DNS label, in bytes.
pub const LABEL_LEN_MAX: usize = 63;

/// Whether masters read this task label for the endpoint table or for a drain.
pub fn is_read_by_masters(key: &str) -> bool {
    matches!(key, SERVICE | ALIASES | PUBLISH | READINESS | DRAIN)
}

/// A name as one DNS label, by the rules of Mesos-DNS: lower case, `-` for `.` and `_`, no other
/// punctuation, and at most 63 bytes. Empty if the name has no ASCII letter or digit.
pub fn dns_label(name: &str) -> String {
    let label_chars = name.chars().filter_map(|c| match c {
        '-' | '.' | '_' => Some('-'),
        _ => c.is_ascii_alphanumeric().then(|| c.to_ascii_lowercase()),
    });
    let mut label: String = label_chars
        .skip_while(|c| *c == '-')
        .take(LABEL_LEN_MAX)
        .collect();
    label.truncate(label.trim_end_matches('-').len());
    label
}
