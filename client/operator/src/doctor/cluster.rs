//! Checks of the cluster. Each reports every problem, or one line if there is none.

use std::collections::BTreeMap;

use allotment_proto::allot::{
    AgentView, FrameworkView, HostReport, NetworkProblem, NetworkView, TokenView,
};

use super::facts::{ClusterFacts, ComponentProbe, FactUnavailable, cause};
use super::{DoctorCheck, DoctorFinding, DoctorStatus, host};
use crate::base_url;
use crate::internal::master::secret_problems;
use crate::message::{split_detail, without_advice};
use crate::status::StatusProblem;

const SUBJECT: &str = "cluster";
/// More clock skew than this many seconds is a warning: it affects leases and times in logs.
const SKEW_WARNING: u64 = 5;
/// Clock skew of this many seconds is an error: certificates are backdated by only this much.
const SKEW_ERROR: u64 = 3600;

/// The finding when no master responds. It is an error if the user named a cluster, or has
/// credentials for one.
pub(super) fn no_master_finding(reason: &str, is_named: bool) -> DoctorFinding {
    let status = if is_named {
        DoctorStatus::Error
    } else {
        DoctorStatus::Skipped
    };
    let reason = without_advice(reason);
    let fix = "start a master, or select the cluster with --master or ALLOT_MASTER";
    DoctorCheck("quorum", SUBJECT).finding(status, reason, fix)
}

/// Checks the cluster at `now`, in seconds since the Unix epoch.
pub(super) fn check(cluster: &ClusterFacts, now: u64) -> Vec<DoctorFinding> {
    let reports = reports(cluster);
    let mut findings = quorum(cluster);
    findings.extend(secret_problems(&cluster.masters).map(|it| {
        let check = DoctorCheck("secret", &format!("master {}", it.address));
        check.finding(DoctorStatus::Error, it.cause, it.fix)
    }));
    findings.extend(check_if_available(
        "frameworks",
        &cluster.frameworks,
        |views| frameworks(views, &cluster.replica_problems),
    ));
    findings.extend(check_if_available("agents", &cluster.agents, agents));
    findings.extend(network(&cluster.network));
    findings.extend(certificates(cluster, &reports, now));
    findings.extend(cluster.tokens.iter().filter_map(usable_token));
    findings.extend(reachability(&cluster.probes));
    findings.extend(clocks(&cluster.probes));
    if !reports.is_empty() {
        findings.extend(machines(&reports));
    }
    findings
}

fn check_if_available<T>(
    name: &'static str,
    facts: &Result<Vec<T>, FactUnavailable>,
    check: impl FnOnce(&[T]) -> Vec<DoctorFinding>,
) -> Vec<DoctorFinding> {
    match facts {
        Ok(facts) => check(facts),
        Err(reason) => {
            let fix = "restore quorum, or log in as a user with the permission `view`";
            vec![DoctorCheck(name, SUBJECT).finding(DoctorStatus::Skipped, reason.to_string(), fix)]
        }
    }
}

/// The reports of the masters and agents that respond.
fn reports(cluster: &ClusterFacts) -> Vec<(String, &HostReport)> {
    let masters = cluster.masters.iter().filter_map(|(master, status)| {
        Some((
            format!("master {}", master.address),
            status.as_ref().ok()?.host.as_ref()?,
        ))
    });
    let agents = cluster
        .agents
        .iter()
        .flatten()
        .filter(|agent| agent.state == "registered");
    let agents = agents.filter_map(|a| Some((format!("agent {}", a.hostname), a.host.as_ref()?)));
    masters.chain(agents).collect()
}

fn quorum(cluster: &ClusterFacts) -> Vec<DoctorFinding> {
    let check = DoctorCheck("quorum", SUBJECT);
    let voters = cluster
        .masters
        .iter()
        .filter(|(master, _)| master.role == "voter")
        .count();
    let mut problems = Vec::new();
    if !cluster.quorum.has_quorum {
        let message = format!(
            "no leader is elected; quorum needs {} of {voters} masters",
            voters / 2 + 1
        );
        problems.push(check.finding(
            DoctorStatus::Error,
            message,
            "start the missing masters, or repair the network",
        ));
    }
    for (master, status) in &cluster.masters {
        if let Some(disk) = cluster
            .master_disks
            .get(&master.address)
            .filter(|it| it.is_active)
        {
            let check = DoctorCheck("quorum", &format!("master {}", master.address));
            problems.push(check.finding(
                DoctorStatus::Error,
                disk.to_string(),
                disk.fault.kind.advice(),
            ));
            continue;
        }
        let (Err(reason), address) = (status, &master.address) else {
            continue;
        };
        problems.push(DoctorCheck("quorum", &format!("master {address}")).finding(
            DoctorStatus::Error,
            format!(
                "does not respond: {}",
                cause(&reason.to_string(), &base_url(address))
            ),
            format!("start it, or run `allot master rm {address}`"),
        ));
    }
    if problems.is_empty() && !cluster.quorum.all_follow_leader {
        let message = "a master does not follow the leader";
        problems.push(check.finding(
            DoctorStatus::Error,
            message,
            "run `allot master check` for details",
        ));
    }
    if problems.is_empty() && voters < 3 {
        let message = "with fewer than three masters, one failure stops scheduling";
        problems.push(check.finding(
            DoctorStatus::Warning,
            message,
            "add masters until there are three",
        ));
    }
    check.or_ok(problems, format!("{voters} voters agree on the leader"))
}

/// A framework with replicas gets their problems, and not the advice that would kill its tasks.
fn frameworks(views: &[FrameworkView], of_replicas: &[StatusProblem]) -> Vec<DoctorFinding> {
    let is_explained = |name: &str| of_replicas.iter().any(|it| it.component == name);
    let disconnected =
        (views.iter()).filter(|it| it.state != "connected" && !is_explained(&it.name));
    let of_replicas = of_replicas.iter().map(|it| {
        let check = DoctorCheck("frameworks", &format!("framework {}", it.component));
        check.finding(DoctorStatus::Error, it.message.clone(), it.fix.clone())
    });
    let problems = disconnected.map(|FrameworkView { id, name, .. }| {
        DoctorCheck("frameworks", &format!("framework {name}")).finding(
            DoctorStatus::Error,
            "is not connected to the leader",
            format!("start it and check its log; only if you no longer use it, kill its tasks with `allot framework rm {id}`"),
        )
    });
    DoctorCheck("frameworks", SUBJECT).or_ok(
        problems.chain(of_replicas).collect(),
        format!("{} connected", views.len()),
    )
}

fn agents(views: &[AgentView]) -> Vec<DoctorFinding> {
    let check = DoctorCheck("agents", SUBJECT);
    if views.is_empty() {
        return vec![check.finding(
            DoctorStatus::Warning,
            "there are no agents",
            "start one with `allot agent`, unless a pool starts them on demand",
        )];
    }
    let problems = views
        .iter()
        .filter(|agent| agent.state != "registered")
        .map(|agent| {
            DoctorCheck("agents", &format!("agent {}", agent.hostname)).finding(
                DoctorStatus::Error,
                agent
                    .reason
                    .clone()
                    .unwrap_or_else(|| format!("is {}", agent.state)),
                format!(
                    "start it and check its log, or run `allot node rm {}`",
                    agent.id
                ),
            )
        });
    // A responding agent with free disk space has a `reason` only if the master rejected a
    // duplicate of it.
    let is_healthy = |agent: &&AgentView| {
        agent.state == "registered"
            && !agent.suspect()
            && agent
                .host
                .as_ref()
                .is_none_or(|host| host.disk_full.is_none())
    };
    let duplicates = views.iter().filter(is_healthy).filter_map(|agent| {
        let reason = agent.reason.as_deref()?;
        let (cause, fix) = split_detail(reason).unwrap_or((reason, "see `allot events`"));
        Some(
            DoctorCheck("agents", &format!("agent {}", agent.hostname)).finding(
                DoctorStatus::Warning,
                cause,
                fix,
            ),
        )
    });
    let gpus = views.iter().filter_map(|agent| {
        let mut attributes = agent.attributes.iter();
        let numbers = attributes.find_map(|it| it.strip_prefix("allot.deactivated_gpus:"))?;
        let host = &agent.hostname;
        Some(DoctorCheck("agents", &format!("agent {host}")).finding(
            DoctorStatus::Warning,
            format!("has deactivated GPU {}", numbers.replace('/', ", ")),
            format!("see why with `allot node gpu list {host}`, and activate it after the repair"),
        ))
    });
    check.or_ok(
        problems.chain(duplicates).chain(gpus).collect(),
        format!("{} registered", views.len()),
    )
}

/// A master's token gives full control of the cluster, so even one that is limited is listed.
fn usable_token(token: &TokenView) -> Option<DoctorFinding> {
    let uses = match token.uses_left {
        None => "any number of uses".to_owned(),
        Some(n @ 1..) if token.kind == "master" => format!("{n} more uses"),
        Some(_) => return None,
    };
    let (id, until) = (&token.id, crate::view::format_unix_time(token.ends_at));
    Some(DoctorCheck("tokens", &format!("token {id}")).finding(
        DoctorStatus::Warning,
        format!(
            "this {} token is valid for {uses}, until {until}",
            token.kind
        ),
        format!("once the machines have joined, run `allot token rm {id}`"),
    ))
}

fn network(view: &Result<NetworkView, FactUnavailable>) -> Vec<DoctorFinding> {
    let check = DoctorCheck("network", SUBJECT);
    let view = match view {
        Ok(view) => view,
        Err(reason) => {
            let fix = "restore quorum, upgrade the masters, or log in with the permission `view`";
            return vec![check.finding(DoctorStatus::Skipped, reason.to_string(), fix)];
        }
    };
    // A service without tasks was scaled down or removed.
    let (unused, used): (Vec<_>, Vec<_>) = view.services.iter().partition(|s| s.backends == 0);
    let is_relevant = |problem: &&NetworkProblem| unused.iter().all(|s| s.name != problem.subject);
    let problems = view.problems.iter().filter(is_relevant).map(|problem| {
        let status = match problem.kind.as_str() {
            "subnet" => DoctorStatus::Error,
            _ => DoctorStatus::Warning,
        };
        let parts = split_detail(&problem.message);
        let (cause, fix) = parts.unwrap_or((&problem.message, "see `allot network`"));
        DoctorCheck("network", &problem.subject).finding(status, cause, fix)
    });
    check.or_ok(
        problems.collect(),
        format!("{} services, no problems", used.len()),
    )
}

fn certificates(
    cluster: &ClusterFacts,
    reports: &[(String, &HostReport)],
    now: u64,
) -> Vec<DoctorFinding> {
    let check = DoctorCheck("certificates", SUBJECT);
    if !cluster.is_secured {
        let message = "TLS and authentication are off";
        return vec![check.finding(DoctorStatus::Warning, message, "run `allot secure begin`")];
    }
    let expiring = reports
        .iter()
        .filter_map(|(holder_name, report)| host::certificate(holder_name, report, now));
    let mut problems: Vec<_> = expiring.collect();
    for holder in cluster.holders.iter().flatten() {
        let subject = format!("{} {}", holder.kind, holder.name);
        let check = DoctorCheck("certificates", &subject);
        problems.push(if holder.locked_out {
            let fix =
                format!("restart it with --join and a token from `allot token add {subject}`");
            check.finding(
                DoctorStatus::Error,
                "is locked out, because its CA was retired",
                fix,
            )
        } else {
            let fix =
                "start the component, or have the user run any command, before `allot ca retire`";
            check.finding(
                DoctorStatus::Warning,
                "has not renewed since the CA was rotated",
                fix,
            )
        });
    }
    if cluster.holders.is_err() && cluster.quorum.locked_out > 0 {
        let message = format!("locked out by a retired CA: {}", cluster.quorum.locked_out);
        problems.push(check.finding(
            DoctorStatus::Error,
            message,
            "have an administrator run `allot doctor`",
        ));
    }
    check.or_ok(
        problems,
        format!(
            "none of the {} certificates is about to expire",
            reports.len()
        ),
    )
}

fn reachability(probes: &[ComponentProbe]) -> Vec<DoctorFinding> {
    let problems =
        probes.iter().filter_map(
            |ComponentProbe {
                 subject,
                 url,
                 outcome,
             }| {
                Some(DoctorCheck("reachability", subject).finding(
            DoctorStatus::Error,
            format!("cannot reach {url} from this host: {}", outcome.as_ref().err()?),
            "open that port in the firewall, and check the component's --ip and --advertise",
        ))
            },
        );
    let message = format!("{} components respond to this host", probes.len());
    DoctorCheck("reachability", SUBJECT).or_ok(problems.collect(), message)
}

fn clocks(probes: &[ComponentProbe]) -> Vec<DoctorFinding> {
    let problems = probes.iter().filter_map(|probe| {
        let ahead = (*probe.outcome.as_ref().ok()?)?;
        let status = match ahead.unsigned_abs() {
            0..=SKEW_WARNING => return None,
            SKEW_ERROR.. => DoctorStatus::Error,
            _ => DoctorStatus::Warning,
        };
        let direction = if ahead > 0 { "ahead of" } else { "behind" };
        let message = format!(
            "its clock is {} s {direction} this host's",
            ahead.unsigned_abs()
        );
        let fix = "enable NTP on both machines: timedatectl set-ntp true";
        Some(DoctorCheck("clocks", &probe.subject).finding(status, message, fix))
    });
    let message = format!("within {SKEW_WARNING} s of this host");
    DoctorCheck("clocks", SUBJECT).or_ok(problems.collect(), message)
}

/// Isolation, firewalls, MTUs and disks of the machines that sent a report.
fn machines(reports: &[(String, &HostReport)]) -> Vec<DoctorFinding> {
    let (mut isolation, mut firewalls, mut mtus, mut disks) = (vec![], vec![], vec![], vec![]);
    let mut by_mtu = BTreeMap::new();
    for (subject, report) in reports {
        if !report.missing_isolators.is_empty() {
            isolation.push(DoctorCheck("cgroups", subject).finding(
                DoctorStatus::Warning,
                format!("tasks run without {}", report.missing_isolators.join(", ")),
                "run the agent as root, with Delegate=yes under systemd",
            ));
        }
        firewalls.extend(
            report
                .firewall
                .iter()
                .map(|chain| host::dropping_chain(subject, chain)),
        );
        disks.extend(host::disk(subject, report));
        by_mtu.extend(report.mtu.map(|mtu| (mtu, subject)));
    }
    // One finding for all machines, because they usually share the MTU.
    let smallest = reports
        .iter()
        .map(|(_, report)| *report)
        .filter(|report| report.mtu.is_some());
    mtus.extend(
        smallest
            .min_by_key(|report| report.mtu)
            .and_then(|report| host::mtu(SUBJECT, report)),
    );
    if by_mtu.len() > 1 {
        let descriptions: Vec<_> = by_mtu
            .iter()
            .map(|(mtu, machine)| format!("{mtu} on {machine}"))
            .collect();
        mtus.push(DoctorCheck("mtu", SUBJECT).finding(
            DoctorStatus::Warning,
            format!("MTUs differ: {}", descriptions.join(", ")),
            "use one MTU within each subnet: ip link set dev INTERFACE mtu N",
        ));
    }
    [
        DoctorCheck("cgroups", SUBJECT).or_ok(isolation, "no agent lacks an isolator"),
        DoctorCheck("firewall", SUBJECT).or_ok(firewalls, "no agent reports a blocking chain"),
        DoctorCheck("mtu", SUBJECT).or_ok(mtus, "no mismatch"),
        DoctorCheck("disk", SUBJECT).or_ok(
            disks,
            format!(
                "{} masters and agents have enough free space",
                reports.len()
            ),
        ),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_would_invalidate_certificates_is_an_error() {
        let probes = [3, -60, 4000].map(|ahead| ComponentProbe {
            subject: format!("agent {ahead}"),
            url: String::new(),
            outcome: Ok(Some(ahead)),
        });
        let found: Vec<_> = clocks(&probes)
            .into_iter()
            .map(|f| (f.status, f.message))
            .collect();
        let behind = (
            DoctorStatus::Warning,
            "its clock is 60 s behind this host's".to_owned(),
        );
        let ahead = (
            DoctorStatus::Error,
            "its clock is 4000 s ahead of this host's".to_owned(),
        );
        assert_eq!(found, [behind, ahead]);
    }

    #[test]
    fn differing_mtus_name_one_machine_each() {
        let with = |mtu| HostReport {
            mtu: Some(mtu),
            ..HostReport::default()
        };
        let (plain, jumbo) = (with(1500), with(9000));
        let findings = machines(&[
            ("agent a".to_owned(), &plain),
            ("agent b".to_owned(), &jumbo),
        ]);
        let problems: Vec<_> = findings
            .iter()
            .filter(|f| f.status != DoctorStatus::Ok)
            .collect();
        assert_eq!(problems.len(), 1);
        assert_eq!(
            problems[0].message,
            "MTUs differ: 1500 on agent a, 9000 on agent b"
        );
    }
}
