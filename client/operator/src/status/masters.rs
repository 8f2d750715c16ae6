//! The masters: asks each of them, and assesses their quorum by machine.

use std::collections::BTreeSet;

use allotment_client::members;
use allotment_proto::internal::allot::{AgentView, MasterStatus, MasterView};

use super::report::{failures_tolerated, machine_of};
use super::{ComponentStatus, ReplicaState, ReplicaStatus, StatusProblem, ask_all};
use crate::failure::CliError;
use crate::internal::master::check::assess_health;
use crate::internal::master::{
    MasterDisks, MasterStatusError, MasterStatusResults, secret_problems, status_of,
};
use crate::rpc::PeerComponent;
use crate::{ClusterClient, base_url};

pub(super) const NAME: &str = "master";

/// The cluster's id, and each member's response. Unlike [`crate::internal::master::statuses`], it waits for
/// all dead masters at the same time.
pub(super) async fn ask(ctx: &ClusterClient) -> Result<(String, MasterStatusResults), CliError> {
    let known = ctx.masters.iter().find_map(|master| members::of(master));
    let mut urls: BTreeSet<String> = ctx.masters.iter().cloned().collect();
    urls.extend(
        known
            .iter()
            .flat_map(|it| it.masters())
            .map(|it| base_url(it)),
    );
    let mut answers = ask_all(Vec::from_iter(urls), status_of).await;
    // A remembered address may now belong to another cluster.
    let of_cluster = answers.iter().filter_map(|(url, answer)| {
        let status = answer.as_ref().ok()?;
        let is_known = known.iter().any(|it| it.is_cluster(&status.cluster_id));
        (is_known || ctx.masters.contains(url)).then_some(status)
    });
    let Some(latest) = of_cluster.max_by_key(|it| (it.term, it.committed)).cloned() else {
        return Err(match answers.pop() {
            Some((_, Err(MasterStatusError::Connect(error)))) => error,
            Some((url, Err(cause))) => PeerComponent::Master.unreachable(&url, &cause.to_string()),
            _ => PeerComponent::Master.unreachable(&ctx.master, "no master responds"),
        });
    };
    let listed = latest.masters.iter().map(|it| base_url(&it.address));
    let unasked = listed.filter(|url| answers.iter().all(|(asked, _)| asked != url));
    let unasked = unasked.collect();
    answers.extend(ask_all(unasked, status_of).await);
    let members = latest.masters.iter().filter_map(|master| {
        let url = base_url(&master.address);
        let (_, answer) = answers.iter().find(|(asked, _)| *asked == url)?;
        Some((master.clone(), answer.clone()))
    });
    let members = members.collect();
    Ok((latest.cluster_id, members))
}

fn state_of(
    cluster: &str,
    master: &MasterView,
    answer: Option<&MasterStatus>,
    leader: Option<&MasterView>,
) -> ReplicaState {
    let Some(status) = answer else {
        return ReplicaState::Unreachable;
    };
    let follows = status.masters.iter().find(|it| it.leader).map(|it| it.id);
    if status.cluster_id != cluster || status.id != master.id {
        ReplicaState::Unhealthy
    } else if follows.is_none() || follows != leader.map(|it| it.id) {
        ReplicaState::Waiting
    } else if master.leader {
        ReplicaState::Leader
    } else {
        ReplicaState::Follower
    }
}

fn problem_of(replica: &ReplicaStatus) -> Option<StatusProblem> {
    let ReplicaStatus {
        address, machine, ..
    } = replica;
    let (message, fix) = match replica.state {
        ReplicaState::Unreachable => (
            "does not respond",
            format!(
                "run `systemctl start allot.target` on {machine}; if the machine will not return, \
                 run `allot master rm {address}` and set up another"
            ),
        ),
        ReplicaState::Unhealthy => (
            "is the address of another master than the member",
            "follow the advice of `allot master check`".to_owned(),
        ),
        ReplicaState::Waiting => (
            "follows no current leader",
            "start the other masters, and check the network between them and that all have the \
             same `secret`"
                .to_owned(),
        ),
        _ => return None,
    };
    Some(StatusProblem::error(
        NAME,
        format!("{address} {message}"),
        fix,
    ))
}

pub(super) fn assess(
    cluster: &str,
    (answers, disks): (&MasterStatusResults, &MasterDisks),
    agents: &[AgentView],
) -> ComponentStatus {
    let leader = answers.iter().map(|(it, _)| it).find(|it| it.leader);
    let replicas = answers.iter().map(|(master, answer)| {
        let status = answer.as_ref().ok();
        let is_sick = disks.get(&master.address).is_some_and(|it| it.is_active);
        let state = match state_of(cluster, master, status, leader) {
            ReplicaState::Leader => ReplicaState::Leader,
            _ if is_sick => ReplicaState::Unhealthy,
            state => state,
        };
        ReplicaStatus {
            id: Some(format!("{:x}", master.id)),
            address: master.address.clone(),
            machine: machine_of(&master.address, agents),
            state,
            in_sync: Some(state.is_ready()),
            version: status.map(|it| it.version.clone()),
        }
    });
    let replicas: Vec<_> = replicas.collect();
    let voters = replicas.iter().zip(answers);
    let voters = voters.filter(|(_, (master, _))| master.role == "voter");
    let n_needed = voters.clone().count() / 2 + 1;
    let ready = voters.filter(|(replica, _)| replica.state.is_ready());
    let ready: Vec<&str> = ready.map(|(replica, _)| replica.machine.as_str()).collect();
    let leader = replicas.iter().find(|it| it.state == ReplicaState::Leader);
    let is_available = leader.is_some() && ready.len() >= n_needed;

    let mut problems = Vec::new();
    for replica in &replicas {
        let disk = disks.get(&replica.address);
        problems.extend(disk.map(|it| StatusProblem::of_disk(NAME, &replica.address, it)));
        let is_explained = disk.is_some_and(|it| it.is_active)
            || secret_problems(answers).any(|it| it.address == replica.address);
        problems.extend(problem_of(replica).filter(|_| !is_explained));
    }
    problems.extend(
        secret_problems(answers)
            .map(|it| StatusProblem::error(NAME, format!("{} {}", it.address, it.cause), it.fix)),
    );
    if !is_available {
        let message = format!("no quorum: {n_needed} voters must follow one leader");
        let fix = "start the missing masters, or repair the network between them";
        problems.insert(0, StatusProblem::error(NAME, message, fix));
    }
    let first = answers.iter().find_map(|(_, answer)| answer.as_ref().ok());
    if let Some(n @ 1..) = first.map(|first| assess_health(first, answers).locked_out) {
        let message = format!("{n} agents or frameworks are locked out by a retired CA");
        let fix = "find them with `allot ca holders`, and join each again with a new token";
        problems.push(StatusProblem::error(NAME, message, fix));
    }
    ComponentStatus {
        name: NAME.to_owned(),
        leader: leader.filter(|_| is_available).map(|it| it.address.clone()),
        is_available,
        machine_failures_tolerated: match is_available {
            true => failures_tolerated(ready.into_iter(), n_needed),
            false => 0,
        },
        replicas,
        problems,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters at these addresses. The first leads, and those that start with `dead` do not respond.
    fn assess_masters(addresses: &[&str]) -> ComponentStatus {
        let views = addresses.iter().zip(1..).map(|(address, id)| MasterView {
            id,
            address: (*address).to_owned(),
            role: "voter".to_owned(),
            leader: id == 1,
            ..MasterView::default()
        });
        let views: Vec<_> = views.collect();
        let answers = views.iter().map(|view| {
            let status = MasterStatus {
                id: view.id,
                masters: views.clone(),
                ..MasterStatus::default()
            };
            let answer = (!view.address.starts_with("dead")).then_some(status);
            (view.clone(), answer.ok_or(MasterStatusError::Timeout))
        });
        assess("", (&answers.collect(), &MasterDisks::new()), &[])
    }

    #[test]
    fn two_masters_on_one_machine_tolerate_no_failure() {
        let tolerated = |addresses| assess_masters(addresses).machine_failures_tolerated;
        assert_eq!(tolerated(&["a:1", "b:1", "c:1"]), 1);
        assert_eq!(tolerated(&["a:1", "a:2", "c:1"]), 0);
        assert_eq!(tolerated(&["a:1", "b:1", "dead:1"]), 0);
    }

    #[test]
    fn a_leader_without_a_majority_is_not_available() {
        let masters = assess_masters(&["a:1", "dead:1", "dead:2"]);
        assert_eq!((masters.is_available, masters.leader), (false, None));
        assert_eq!(masters.problems.len(), 3);
    }
}
