//! Assesses and describes the health of the masters.

use allotment_proto::internal::allot::{MasterStatus, MasterView};

use super::{MasterDisks, MasterStatusError, SecretProblem, secret_problems};
use crate::message::without_advice;

/// The lines to print, and whether the masters are healthy.
#[derive(Debug, PartialEq, Eq)]
pub struct MastersHealth {
    pub lines: Vec<String>,
    pub healthy: bool,
    pub has_quorum: bool,
    /// Every master responds and follows the leader.
    pub all_follow_leader: bool,
    /// How many agents and frameworks have a certificate of a retired CA.
    pub locked_out: u32,
}

fn pluralize(n: usize, noun: &str) -> String {
    if n == 1 {
        format!("1 {noun}")
    } else {
        format!("{n} {noun}s")
    }
}

/// The leader according to this status. Compare it by id: one master may have several names.
fn leader_of(status: &MasterStatus) -> Option<&MasterView> {
    status.masters.iter().find(|master| master.leader)
}

/// Describes the master that responded at a member's address, unless it is that member.
fn unexpected_responder(
    first: &MasterStatus,
    master: &MasterView,
    status: &MasterStatus,
) -> Option<String> {
    if status.cluster_id != first.cluster_id {
        return Some(format!(
            "a master of cluster {} responds at this address: it lost its data directory and \
             started a new cluster. Stop it, and start it with --join and an empty directory",
            status.cluster_id
        ));
    }
    (status.id != master.id).then(|| {
        format!(
            "{} responds at this address, and is already a member. If its `member.json` was \
             replaced, put back `member.json.old.N`. Otherwise remove the duplicate: `allot master \
             rm {:x}`",
            status.address, master.id
        )
    })
}

/// Assesses the masters from the status of the first one that answered, and the answers of each of
/// its members.
pub fn assess_health(
    first: &MasterStatus,
    answers: &[(MasterView, Result<MasterStatus, MasterStatusError>)],
) -> MastersHealth {
    assess_with_disks(first, answers, &MasterDisks::new())
}

/// Like [`assess_health`], but a master with a sick disk does not count as healthy.
pub fn assess_with_disks(
    first: &MasterStatus,
    answers: &[(MasterView, Result<MasterStatus, MasterStatusError>)],
    disks: &MasterDisks,
) -> MastersHealth {
    let sick_disk = |master: &MasterView| disks.get(&master.address).filter(|it| it.is_active);
    let members = answers.iter().filter_map(|(master, answer)| {
        let status = answer.as_ref().ok()?;
        unexpected_responder(first, master, status)
            .is_none()
            .then_some(status)
    });
    let latest = members.max_by_key(|status| status.term).unwrap_or(first);
    let leader = leader_of(latest);
    // Use the same name as the list below.
    let listed = answers.iter().map(|(master, _)| master);
    let leader = leader.map(|leader| listed.clone().find(|m| m.id == leader.id).unwrap_or(leader));
    let voters: Vec<_> = answers.iter().filter(|(m, _)| m.role == "voter").collect();
    let learners = answers.len() - voters.len();
    // A master that answers but follows no leader, or another one, does not count towards quorum.
    let is_healthy = |(master, answer): &(MasterView, Result<MasterStatus, MasterStatusError>)| {
        answer.as_ref().is_ok_and(|status| {
            leader.is_some()
                && (voters.len() == 1 || sick_disk(master).is_none())
                && leader_of(status).map(|l| l.id) == leader.map(|l| l.id)
                && unexpected_responder(first, master, status).is_none()
        })
    };
    let n_healthy = voters
        .iter()
        .filter(|answered| is_healthy(answered))
        .count();
    let needed = voters.len() / 2 + 1;

    let mut lines = vec![format!(
        "cluster {}: {} and {}, {}",
        first.cluster_id,
        pluralize(voters.len(), "voter"),
        pluralize(learners, "learner"),
        match leader {
            Some(leader) => format!("{} is the leader in term {}", leader.address, latest.term),
            None => "no leader".to_owned(),
        }
    )];
    for (master, answer) in answers {
        let problem = match answer {
            Err(reason) if sick_disk(master).is_some() => reason.to_string(),
            Ok(status) => unexpected_responder(first, master, status)
                .unwrap_or_else(|| format!("{}, entry {}", status.role, status.committed)),
            // Omit the advice on starting a master, which is meant for commands that cannot find
            // one.
            Err(reason) => {
                let reason = reason.to_string();
                let cause = without_advice(&reason);
                format!("does not respond: {cause}")
            }
        };
        let disk = disks.get(&master.address).filter(|_| answer.is_ok());
        let disk = disk.map(|disk| format!("; {disk}")).unwrap_or_default();
        lines.push(format!(
            "  {} ({}): {problem}{disk}",
            master.address, master.role
        ));
    }
    let all_healthy = answers.iter().all(is_healthy);
    let leading = answers
        .iter()
        .find(|(master, _)| leader.is_some_and(|l| l.id == master.id));
    let leading = leading.and_then(|(_, answer)| answer.as_ref().ok());
    let locked_out = leading.unwrap_or(latest).locked_out();
    let has_sick_disk = answers
        .iter()
        .any(|(master, _)| sick_disk(master).is_some());
    let summary = if leader.is_none() || n_healthy < needed {
        format!(
            "The cluster has lost quorum: it needs {needed} of {} and has {n_healthy}. Restart the \
             missing masters or repair the network between them.",
            pluralize(voters.len(), "voter")
        )
    } else if locked_out > 0 {
        format!(
            "Not healthy: {} locked out by a retired CA. `allot ca holders` lists them; restart \
             each with --join and a token from `allot token add KIND NAME`.",
            match locked_out {
                1 => "1 agent or framework is".to_owned(),
                n => format!("{n} agents or frameworks are"),
            }
        )
    } else if has_sick_disk {
        let n_spare = pluralize(n_healthy - needed, "more master");
        format!("Degraded: {n_spare} can fail without losing quorum. Fix the disks named above.")
    } else if voters.len() == 1 {
        "Healthy, but not fault tolerant: there is one voter. Add two more to tolerate one \
         failure."
            .to_owned()
    } else {
        let tolerated_failures = n_healthy - needed;
        let verdict = if all_healthy { "Healthy" } else { "Degraded" };
        let advice = match (all_healthy, voters.len() % 2) {
            (false, _) => " Restart or remove the masters that do not respond.",
            (true, 0) => " One more voter would tolerate one more failure.",
            (true, _) => "",
        };
        format!(
            "{verdict}: {} can fail without losing quorum.{advice}",
            pluralize(tolerated_failures, "more master")
        )
    };
    let secrets: Vec<String> = secret_problems(answers)
        .map(
            |SecretProblem {
                 address,
                 cause,
                 fix,
             }| format!("Not healthy: {address} {cause}; {fix}."),
        )
        .collect();
    let secrets_fit = secrets.is_empty();
    // A wrong secret also keeps a master from following, and restarting it would not help.
    if secrets_fit || leader.is_none() || n_healthy < needed {
        lines.push(summary);
    }
    lines.extend(secrets);
    MastersHealth {
        lines,
        healthy: all_healthy
            && n_healthy >= needed
            && locked_out == 0
            && !has_sick_disk
            && secrets_fit,
        has_quorum: leader.is_some() && n_healthy >= needed,
        all_follow_leader: all_healthy,
        locked_out,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type TestMasterAnswers = Vec<(MasterView, Result<MasterStatus, MasterStatusError>)>;

    fn cluster(n: u64, up: u64, leader: Option<&str>) -> (MasterStatus, TestMasterAnswers) {
        let view = |id: u64| MasterView {
            id,
            address: format!("m{id}:1"),
            role: "voter".to_owned(),
            leader: leader == Some(&format!("m{id}:1")),
            ..Default::default()
        };
        let status = |id: u64| MasterStatus {
            cluster_id: "c".to_owned(),
            id,
            address: format!("m{id}:1"),
            role: "follower".to_owned(),
            term: 7,
            masters: (1..=n).map(view).collect(),
            ..Default::default()
        };
        let answers = (1..=n).map(|id| {
            let answer = if id <= up {
                Ok(status(id))
            } else {
                Err(MasterStatusError::Rejected("gone".to_owned()))
            };
            (view(id), answer)
        });
        (status(1), answers.collect())
    }

    fn last(n: u64, up: u64, leader: Option<&str>) -> (String, bool) {
        let (first, answers) = cluster(n, up, leader);
        let mut verdict = assess_health(&first, &answers);
        (verdict.lines.pop().unwrap(), verdict.healthy)
    }

    #[test]
    fn another_master_at_a_members_address_is_reported_and_not_counted() {
        let (first, mut answers) = cluster(3, 3, Some("m2:1"));
        let whole = assess_health(&first, &answers);
        assert!(whole.healthy, "{whole:?}");
        // Each master knows the others under its own names for them.
        if let Ok(status) = &mut answers[2].1 {
            status.masters[1].address = "localhost:1".to_owned();
        }
        assert_eq!(assess_health(&first, &answers), whole);
        // One master is listed twice.
        answers[2].1 = answers[1].1.clone();
        let twice = assess_health(&first, &answers);
        assert!(!twice.healthy && twice.lines[3].contains("m2:1 responds at this address"));
        // The first master lost its data directory.
        let (mut lost, leaderless) = (first.clone(), cluster(3, 0, Some("m2:1")).1);
        lost.cluster_id = "other".to_owned();
        answers = leaderless;
        answers[1].1 = Ok(MasterStatus {
            id: 2,
            ..first.clone()
        });
        answers[0].1 = Ok(lost);
        let lost = assess_health(&first, &answers);
        assert!(lost.lines[1].contains("cluster other responds at this address"));
        assert!(!lost.healthy);
    }

    #[test]
    fn the_number_of_tolerable_failures_is_reported() {
        let (text, healthy) = last(3, 3, Some("m1:1"));
        assert!(healthy && text.contains("1 more master can fail"), "{text}");
        let (text, healthy) = last(3, 2, Some("m1:1"));
        assert!(
            !healthy && text.contains("0 more masters can fail"),
            "{text}"
        );
        let (text, healthy) = last(5, 4, Some("m1:1"));
        assert!(
            !healthy && text.contains("1 more master can fail"),
            "{text}"
        );
        let (text, healthy) = last(3, 1, None);
        assert!(!healthy && text.contains("lost quorum"), "{text}");
        let (text, healthy) = last(1, 1, Some("m1:1"));
        assert!(healthy && text.contains("not fault tolerant"), "{text}");
        let (text, _) = last(2, 2, Some("m1:1"));
        assert!(
            text.contains("0 more masters") && text.contains("One more voter"),
            "{text}"
        );
    }
}
