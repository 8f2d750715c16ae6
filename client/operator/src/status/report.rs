//! The result of `allot status`. Its field names are the keys of the JSON output.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use allotment_client::disk::DiskHealth;
use allotment_proto::allot::AgentView;
use serde::Serialize;

use super::AgentSummary;

/// Two missed daily backups.
const BACKUP_AGE_MAX_SECS: f64 = 2.0 * 86_400.0;

/// The state of the whole cluster.
#[derive(Debug, Clone, Serialize)]
pub struct ClusterStatus {
    /// The cluster's id.
    pub cluster: String,
    pub state: ClusterState,
    /// How many more machines, whichever they are, may fail while every component keeps serving.
    pub machine_failures_tolerated: usize,
    pub components: Vec<ComponentStatus>,
    /// `None` if the leading master did not list them.
    pub agents: Option<AgentSummary>,
    pub last_backup: LastBackup,
    /// Errors first.
    pub problems: Vec<StatusProblem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterState {
    /// There are at most warnings.
    Healthy,
    Degraded,
}

/// The masters, a framework, or a program of Kubernetes' control plane.
#[derive(Debug, Clone, Serialize)]
pub struct ComponentStatus {
    pub name: String,
    /// The leader's `host:port`.
    pub leader: Option<String>,
    /// Whether it accepts changes.
    pub is_available: bool,
    pub machine_failures_tolerated: usize,
    pub replicas: Vec<ReplicaStatus>,
    /// They appear in [`ClusterStatus::problems`].
    #[serde(skip)]
    pub(super) problems: Vec<StatusProblem>,
}

/// One process of a component.
#[derive(Debug, Clone, Serialize)]
pub struct ReplicaStatus {
    /// `None` for a process without a copy of the state.
    pub id: Option<String>,
    pub address: String,
    pub machine: String,
    pub state: ReplicaState,
    /// Whether it has every acknowledged change. `None` for a process without a copy of the state.
    pub in_sync: Option<bool>,
    pub version: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaState {
    Leader,
    /// It is in sync, and can take over.
    Follower,
    /// It can take over, and has no copy of the state.
    Standby,
    /// It runs, and its role is not known.
    Running,
    CatchingUp,
    /// It knows no leader.
    Waiting,
    Unhealthy,
    Unreachable,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum LastBackup {
    /// At this Unix time.
    Finished {
        finished_at: f64,
    },
    Never,
    Unknown {
        reason: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StatusProblem {
    pub severity: ProblemSeverity,
    pub component: String,
    pub message: String,
    pub fix: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemSeverity {
    /// Something that should run does not.
    Error,
    Warning,
}

impl StatusProblem {
    pub(super) fn error(component: &str, message: String, fix: impl Into<String>) -> Self {
        Self {
            severity: ProblemSeverity::Error,
            component: component.to_owned(),
            message,
            fix: fix.into(),
        }
    }

    /// An error while the fault lasts, and then a warning.
    pub(super) fn of_disk(component: &str, address: &str, disk: &DiskHealth) -> Self {
        let (message, fix) = (format!("{address}: {disk}"), disk.fault.kind.advice());
        match disk.is_active {
            true => Self::error(component, message, fix),
            false => Self::warning(component, message, format!("it has recovered; {fix}")),
        }
    }

    pub(super) fn warning(component: &str, message: String, fix: impl Into<String>) -> Self {
        Self {
            severity: ProblemSeverity::Warning,
            ..Self::error(component, message, fix)
        }
    }
}

impl ReplicaState {
    /// The name, as in the JSON output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Standby => "standby",
            Self::Running => "running",
            Self::CatchingUp => "catching-up",
            Self::Waiting => "waiting",
            Self::Unhealthy => "unhealthy",
            Self::Unreachable => "unreachable",
        }
    }

    /// Whether the process serves, or could take over now.
    pub const fn is_ready(self) -> bool {
        matches!(
            self,
            Self::Leader | Self::Follower | Self::Standby | Self::Running
        )
    }
}

impl ComponentStatus {
    #[cfg(test)]
    pub(crate) fn of_replicas(name: &str, replicas: Vec<ReplicaStatus>) -> Self {
        Self {
            name: name.to_owned(),
            leader: None,
            is_available: true,
            machine_failures_tolerated: 0,
            replicas,
            problems: Vec::new(),
        }
    }

    pub(crate) fn errors(&self) -> Vec<StatusProblem> {
        let errors = self
            .problems
            .iter()
            .filter(|it| it.severity == ProblemSeverity::Error);
        errors.cloned().collect()
    }

    /// The distinct releases of its processes, without commit and build profile.
    pub fn versions(&self) -> BTreeSet<&str> {
        let versions = self.replicas.iter().filter_map(|it| it.version.as_deref());
        versions.filter_map(|it| it.split(' ').next()).collect()
    }
}

impl LastBackup {
    pub(super) fn problem(&self, now: f64) -> Option<StatusProblem> {
        let message = match self {
            Self::Never => "the cluster has no backup",
            Self::Finished { finished_at } if now - finished_at > BACKUP_AGE_MAX_SECS => {
                "the last backup is more than two days old"
            }
            Self::Finished { .. } | Self::Unknown { .. } => return None,
        };
        let fix = "run `allot backup FILE`, and schedule it";
        Some(StatusProblem::warning("backup", message.to_owned(), fix))
    }
}

impl ClusterStatus {
    pub(super) fn new(
        cluster: String,
        components: Vec<ComponentStatus>,
        agents: Option<AgentSummary>,
        last_backup: LastBackup,
        other_problems: Vec<StatusProblem>,
    ) -> Self {
        let of_components = components.iter().flat_map(|it| it.problems.clone());
        let mut problems: Vec<_> = of_components.chain(other_problems).collect();
        problems.extend(redundancy_problem(&components));
        problems.extend(version_problem(&components, agents.as_ref()));
        problems.sort_by_key(|problem| problem.severity);
        let state = match problems.first().map(|problem| problem.severity) {
            Some(ProblemSeverity::Error) => ClusterState::Degraded,
            Some(ProblemSeverity::Warning) | None => ClusterState::Healthy,
        };
        let tolerated = components.iter().map(|it| it.machine_failures_tolerated);
        // Without the leading master's lists, some components are unknown.
        let tolerated = tolerated.min().filter(|_| agents.is_some());
        Self {
            cluster,
            state,
            machine_failures_tolerated: tolerated.unwrap_or(0),
            components,
            agents,
            last_backup,
            problems,
        }
    }
}

/// Names the components that tolerate no failure even though all their processes run.
fn redundancy_problem(components: &[ComponentStatus]) -> Option<StatusProblem> {
    let exposed = components
        .iter()
        .filter(|it| it.machine_failures_tolerated == 0 && it.problems.is_empty());
    let mut names: Vec<&str> = exposed.filter_map(|it| it.name.split('/').next()).collect();
    names.dedup();
    let fix = match names.as_slice() {
        [] => return None,
        [super::masters::NAME, ..] => {
            "set up three machines with `allot setup --join TOKEN`, using a token from `allot \
             token add master`"
        }
        [super::kubernetes::NAME] => {
            "run the control plane on three nodes; see `allot kubernetes add --help`"
        }
        _ => "run `allot setup --roles NAME` on each master's machine that lacks the component",
    };
    let message = format!("the loss of one machine can stop {}", names.join(", "));
    Some(StatusProblem::warning("cluster", message, fix))
}

fn version_problem(
    components: &[ComponentStatus],
    agents: Option<&AgentSummary>,
) -> Option<StatusProblem> {
    let ours = components
        .iter()
        .filter(|it| !it.name.starts_with(super::kubernetes::NAME));
    let mut versions: BTreeSet<&str> = ours.flat_map(ComponentStatus::versions).collect();
    versions.extend(
        agents
            .iter()
            .flat_map(|it| &it.versions)
            .map(String::as_str),
    );
    (versions.len() > 1).then(|| {
        let versions = Vec::from_iter(versions).join(", ");
        let message = format!("components run different versions: {versions}");
        let fix = "finish the upgrade, and run `systemctl restart allot.target` on each machine \
                   that still runs the older version";
        StatusProblem::warning("cluster", message, fix)
    })
}

/// How many of the machines may fail while `n_needed` of their processes remain. `machines` has one
/// entry per process, and the worst case loses those with the most processes first.
pub(super) fn failures_tolerated<'a>(
    machines: impl Iterator<Item = &'a str>,
    n_needed: usize,
) -> usize {
    let mut n_processes = BTreeMap::<&str, usize>::new();
    for machine in machines {
        *n_processes.entry(machine).or_default() += 1;
    }
    let mut n_processes: Vec<usize> = n_processes.into_values().collect();
    n_processes.sort_unstable();
    let mut n_tolerated = 0;
    while n_processes.pop().is_some() && n_processes.iter().sum::<usize>() >= n_needed.max(1) {
        n_tolerated += 1;
    }
    n_tolerated
}

/// `host:port` of a URL or address.
pub(crate) fn address_of(url: &str) -> &str {
    let address = url.split_once("://").map_or(url, |(_, rest)| rest);
    address.split('/').next().unwrap_or(address)
}

pub(crate) fn host_of(url: &str) -> &str {
    let address = address_of(url);
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// One name for the machine at `url`: its agent's host name, if an agent has the same address.
pub(super) fn machine_of(url: &str, agents: &[AgentView]) -> String {
    let host = host_of(url);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    if host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback()) {
        return "localhost".to_owned();
    }
    let mut at_host = agents.iter().filter(|agent| host_of(&agent.url) == host);
    match (at_host.next(), at_host.next()) {
        (Some(agent), None) => agent.hostname.clone(),
        // Relayed agents have the address of the leading master.
        _ => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_counted_and_not_processes() {
        for (machines, n_needed, expected) in [
            ("a b c", 2, 1),
            ("a a b", 2, 0),
            ("a a a", 1, 0),
            ("a b c", 1, 2),
            ("a b c d e", 3, 2),
            ("a a b b c", 3, 1),
            ("a", 2, 0),
            ("", 1, 0),
        ] {
            let found = failures_tolerated(machines.split_whitespace(), n_needed);
            assert_eq!(found, expected, "{n_needed} of {machines}");
        }
    }

    #[test]
    fn addresses_of_one_machine_get_one_name() {
        let agents = [AgentView {
            hostname: "one".to_owned(),
            url: "http://10.0.0.1:5051".to_owned(),
            ..AgentView::default()
        }];
        for (url, machine) in [
            ("10.0.0.1:5050", "one"),
            ("http://one:9618/ui", "one"),
            ("127.0.0.2:1", "localhost"),
            ("http://[::1]:1", "localhost"),
        ] {
            assert_eq!(machine_of(url, &agents), machine);
        }
    }

    #[test]
    fn a_missing_or_old_backup_is_a_warning() {
        let at = |finished_at| LastBackup::Finished { finished_at };
        assert_eq!(at(1e6).problem(1e6 + 86_400.0), None);
        for backup in [at(1.0), LastBackup::Never] {
            let problem = backup.problem(1e6).unwrap();
            assert_eq!(problem.severity, ProblemSeverity::Warning);
        }
    }
}
