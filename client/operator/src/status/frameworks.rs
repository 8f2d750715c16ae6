//! Assesses a framework from the responses of its processes.

use allotment_proto::allot::AgentView;

use super::probe::{FrameworkFacts, ProcessFacts};
use super::report::{address_of, failures_tolerated, machine_of};
use super::{ComponentStatus, ReplicaState, ReplicaStatus, StatusProblem};

/// Whether the process has every acknowledged change. `None` if it has no copy of its own.
fn in_sync(process: &ProcessFacts, facts: &FrameworkFacts) -> Option<bool> {
    let id = process.health.as_ref().and_then(|it| it.replica.as_ref());
    if let Some(member) = &process.member {
        // Another id at its address is a successor with an empty disk.
        return Some(member.in_sync && id.is_none_or(|id| *id == member.id));
    }
    // A standby on a shared directory has the member's id, or none.
    let id = id?;
    let mut members = facts.processes.iter().filter_map(|it| it.member.as_ref());
    (facts.n_members() > 0 && members.all(|member| member.id != *id)).then_some(false)
}

fn state_of(process: &ProcessFacts, in_sync: Option<bool>) -> ReplicaState {
    match (&process.health, in_sync) {
        (None, _) => ReplicaState::Unreachable,
        (Some(health), _) if !health.healthy => ReplicaState::Unhealthy,
        (Some(health), _) if health.leads() => ReplicaState::Leader,
        (Some(health), _) if health.waiting.is_some() => ReplicaState::Waiting,
        (Some(_), Some(true)) => ReplicaState::Follower,
        (Some(_), Some(false)) => ReplicaState::CatchingUp,
        (Some(_), None) => ReplicaState::Standby,
    }
}

fn replica_of(
    process: &ProcessFacts,
    facts: &FrameworkFacts,
    agents: &[AgentView],
) -> ReplicaStatus {
    let (in_sync, member) = (in_sync(process, facts), process.member.as_ref());
    // Members report their machine. Standbys do not, and all names must be of one kind.
    let reported = member.filter(|_| facts.n_members() > 1);
    ReplicaStatus {
        id: member.map(|it| it.id.clone()),
        address: address_of(&process.url).to_owned(),
        machine: reported.map_or_else(|| machine_of(&process.url, agents), |it| it.host.clone()),
        state: state_of(process, in_sync),
        in_sync,
        version: process.health.as_ref().and_then(|it| it.version.clone()),
    }
}

fn problem_of(
    facts: &FrameworkFacts,
    process: &ProcessFacts,
    replica: &ReplicaStatus,
) -> Option<StatusProblem> {
    let (name, address, machine) = (&facts.name, &replica.address, &replica.machine);
    let reason = process.health.as_ref().and_then(|health| {
        let reason = health.message.as_deref();
        reason.or(health.waiting.as_deref())
    });
    let reason = reason.unwrap_or_default();
    let log = format!("see `journalctl --unit allot-{name}` on {machine}");
    let start = format!("run `systemctl start allot-{name}` on {machine}");
    let (message, fix) = match replica.state {
        ReplicaState::Unreachable if facts.n_members() > 1 => (
            "does not respond".to_owned(),
            format!(
                "{start}; if the machine will not return, run `allot replica rm {name} \
                 {address}` and set up another"
            ),
        ),
        ReplicaState::Unreachable => ("does not respond".to_owned(), start),
        ReplicaState::Unhealthy => (format!("is unhealthy: {reason}"), log),
        ReplicaState::Waiting => (format!("is waiting: {reason}"), log),
        ReplicaState::CatchingUp => (
            "is not in sync".to_owned(),
            format!("wait until it has caught up; if it does not, {log}"),
        ),
        _ => return None,
    };
    Some(StatusProblem::error(
        name,
        format!("{address} {message}"),
        fix,
    ))
}

pub(super) fn assess(facts: &FrameworkFacts, agents: &[AgentView]) -> ComponentStatus {
    let name = &facts.name;
    let replicas = facts.processes.iter();
    let replicas: Vec<_> = replicas.map(|it| replica_of(it, facts, agents)).collect();
    // A group with several members acknowledges a change only when two have it.
    let n_needed = facts.n_members().clamp(1, 2);
    let ready = replicas
        .iter()
        .filter(|it| it.state.is_ready() && (n_needed == 1 || it.in_sync == Some(true)));
    let ready: Vec<&str> = ready.map(|it| it.machine.as_str()).collect();
    let leader = facts.leader().map(|it| address_of(&it.url).to_owned());
    let up = replicas
        .iter()
        .filter(|it| it.state != ReplicaState::Unreachable);
    let outage = if up.clone().count() == 0 && facts.is_replicated() {
        let fix = "start one of its processes; its tasks and its data wait for it".to_owned();
        Some(("no process responds", fix))
    } else if up.clone().count() == 0 {
        let fix = format!(
            "start it; if you no longer use it, run `allot framework rm {name}`, which kills its \
             tasks"
        );
        Some(("no process responds", fix))
    } else if n_needed > 1 && up.filter(|it| it.in_sync == Some(true)).count() < n_needed {
        let fix = format!(
            "start the missing replicas, or drop the lost ones with `allot replica rm {name} \
             REPLICA`"
        );
        Some(("changes wait until two replicas are in sync", fix))
    } else if leader.is_none() {
        let fix = "wait for the election, which takes 10 s after a machine fails; if it does not \
                   end, fix the problems of its processes";
        Some(("no process leads", fix.to_owned()))
    } else if !facts.is_connected {
        let fix = format!("see `journalctl --unit allot-{name}` on the leader's machine");
        Some(("the leader is not connected to the masters", fix))
    } else {
        None
    };
    let is_available = outage.is_none();
    let outage = outage.map(|(message, fix)| StatusProblem::error(name, message.to_owned(), fix));
    let of_processes = facts.processes.iter().zip(&replicas);
    let of_processes = of_processes.filter_map(|(it, replica)| problem_of(facts, it, replica));
    // The message of an unhealthy process names its fault.
    let healths = facts
        .processes
        .iter()
        .filter_map(|it| Some((&it.url, it.health.as_ref()?)));
    let of_disks = healths.filter_map(|(url, health)| {
        let disk = health
            .disk
            .as_ref()
            .filter(|it| health.healthy || !it.is_active)?;
        Some(StatusProblem::of_disk(name, address_of(url), disk))
    });
    ComponentStatus {
        name: name.clone(),
        leader,
        is_available,
        machine_failures_tolerated: match is_available {
            true => failures_tolerated(ready.into_iter(), n_needed),
            false => 0,
        },
        problems: outage
            .into_iter()
            .chain(of_processes)
            .chain(of_disks)
            .collect(),
        replicas,
    }
}

#[cfg(test)]
mod tests {
    use super::super::probe::{ProcessHealth, ProcessMembership};
    use super::*;

    /// One process for each `HOST:KIND`. The kinds are `leader`, `follower`, `behind`, `dead`, and
    /// `standby`, which is not a member.
    fn assess_batch(processes: &str) -> ComponentStatus {
        let process = |word: &str| {
            let (host, kind) = word.split_once(':').unwrap();
            ProcessFacts {
                url: format!("http://{word}"),
                member: (kind != "standby").then(|| ProcessMembership {
                    id: word.to_owned(),
                    host: host.to_owned(),
                    in_sync: kind != "behind",
                }),
                health: (kind != "dead").then(|| ProcessHealth {
                    healthy: true,
                    leader: (kind != "leader").then(String::new),
                    ..ProcessHealth::default()
                }),
            }
        };
        let facts = FrameworkFacts {
            name: "batch".to_owned(),
            is_connected: true,
            processes: processes.split(' ').map(process).collect(),
        };
        assess(&facts, &[])
    }

    #[test]
    fn a_group_needs_two_replicas_in_sync_and_a_shared_directory_one_process() {
        for (processes, expected) in [
            ("a:leader", (true, 0, 0)),
            ("a:leader b:standby", (true, 1, 0)),
            ("a:leader b:follower", (true, 0, 0)),
            ("a:leader b:follower c:follower", (true, 1, 0)),
            ("a:leader a:follower c:follower", (true, 0, 0)),
            ("a:leader b:follower c:behind", (true, 0, 1)),
            ("a:leader b:follower c:dead", (true, 0, 1)),
            ("a:leader b:dead", (false, 0, 2)),
            ("a:dead b:follower c:follower", (false, 0, 2)),
        ] {
            let batch = assess_batch(processes);
            let tolerated = batch.machine_failures_tolerated;
            let found = (batch.is_available, tolerated, batch.problems.len());
            assert_eq!(found, expected, "{processes}: {batch:?}");
        }
    }
}
