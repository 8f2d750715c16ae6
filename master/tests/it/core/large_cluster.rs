//! The planner's rules for clusters of more than 256 agents.

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::allot;
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::mesos::TaskState;

use crate::core::cluster::{CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, task};
use crate::core::demand::{entry, labelled, offers, send_demand};
use crate::core::shares::{activity, quota};

/// The smallest cluster that the planner treats as large.
pub(super) const LARGE: usize = 257;
/// The smallest cluster on which every search takes a sample.
const ALWAYS_SAMPLED: usize = 5001;

#[test]
fn a_large_cluster_offers_only_what_some_entry_can_use() {
    let mut c = CoreTestCluster::new();
    for number in 0..LARGE {
        c.agent(&format!("a{number}"), "cpus:1; mem:4096");
    }
    let fw = c.framework("dev");
    send_demand(&mut c, &fw, vec![entry("cpus:2; mem:64")]);
    assert_eq!(offers(&mut c, &fw).len(), 0);
    let small = allot::WaitingTasks {
        key: "small".to_owned(),
        ..entry("cpus:1; mem:128")
    };
    send_demand(&mut c, &fw, vec![entry("cpus:2; mem:64"), small]);
    assert_eq!(offers(&mut c, &fw).len(), LARGE);
}

/// A large cluster whose agents each run eight tasks of `dev`, named `AGENT-0` to `AGENT-7`.
/// The task `a100-7` is an instance of the service that [`entry`] names.
fn full_large_cluster() -> (CoreTestCluster, TestFrameworkHandle, Vec<TestAgentHandle>) {
    let mut c = CoreTestCluster::new();
    c.checked = false;
    let agents = (0..LARGE).map(|number| c.agent(&format!("a{number}"), "cpus:8; mem:256"));
    let agents: Vec<_> = agents.collect();
    let dev = c.framework("dev");
    for offer in offers(&mut c, &dev) {
        let id = |number| format!("{}-{number}", offer.hostname);
        let tasks = (0..8).map(|number| task(&id(number), &offer, "cpus:1; mem:32"));
        let tasks = tasks.map(|task| match task.name.as_str() {
            "a100-7" => labelled(
                labelled(task, "allot.demand", "k"),
                "allot.run_time",
                "unlimited",
            ),
            _ => task,
        });
        c.accepts(&dev, &offer, tasks.collect());
    }
    for agent in &agents {
        assert_eq!(c.launched(agent).len(), 8);
    }
    (c, dev, agents)
}

fn waiting(c: &mut CoreTestCluster) -> Vec<allot::WaitingView> {
    match c.ask(MasterRequest::GetDemand) {
        Ok(MasterReply::Demand(view)) => view.waiting,
        other => panic!("{other:?}"),
    }
}

#[test]
fn held_room_is_offered_while_the_planner_pauses() {
    let (mut c, dev, agents) = full_large_cluster();
    let wide = c.framework("wide");
    send_demand(&mut c, &wide, vec![entry("cpus:2; mem:64")]);
    assert_eq!(offers(&mut c, &wide).len(), 0);
    let cause = waiting(&mut c).remove(0).cause.unwrap();
    let held: usize = cause.rsplit_once("agent a").unwrap().1.parse().unwrap();
    // The plan over 2,056 tasks pauses the planner for much longer than these two rounds.
    for (number, n_offers) in [(0, 0), (1, 1)] {
        let id = format!("a{held}-{number}");
        c.transitions(&agents[held], &dev, &id, TaskState::TaskFinished);
        assert_eq!(offers(&mut c, &wide).len(), n_offers);
    }
    c.receives_nothing(&dev);
    c.check();
}

#[test]
fn a_replacement_takes_room_on_any_agent_while_the_planner_pauses() {
    for (replaces, freed) in [(true, 100), (true, 200), (false, 100)] {
        let (mut c, dev, agents) = full_large_cluster();
        // The rival has the lower share, so every ordinary offer goes to it.
        let rival = c.framework("rival");
        let update = allot::WaitingTasks {
            replaces: Vec::from_iter(replaces.then(|| "a5-0".to_owned())),
            ..entry("cpus:1; mem:32")
        };
        send_demand(&mut c, &dev, vec![update]);
        assert_eq!(offers(&mut c, &dev).len(), 0);
        let cause = waiting(&mut c).remove(0).cause.unwrap();
        assert!(!cause.ends_with(&format!("agent a{freed}")), "{cause}");
        for (number, is_for_update) in [(0, replaces), (1, false)] {
            let id = format!("a{freed}-{number}");
            c.transitions(&agents[freed], &dev, &id, TaskState::TaskFinished);
            let n_offers = [&dev, &rival].map(|fw| offers(&mut c, fw).len());
            assert_eq!(n_offers, [is_for_update, !is_for_update].map(usize::from));
        }
        c.check();
    }
}

#[test]
fn a_replacement_leaves_the_room_that_it_cannot_use_to_others() {
    for obstacle in ["none", "constraint", "other group", "limit", "size", "peer"] {
        let (mut c, dev, agents) = full_large_cluster();
        let rival = c.framework("rival");
        let mut update = entry(if obstacle == "size" {
            "cpus:2; mem:32"
        } else {
            "cpus:1; mem:32"
        });
        update.replaces = vec!["a5-0".to_owned()];
        update.spread = Some(obstacle == "peer");
        let group = |agents: &[TestAgentHandle], capacity| allot::AgentGroup {
            agents: agents.iter().map(|it| it.id.to_string()).collect(),
            capacity,
            running: None,
        };
        let groups = match obstacle {
            "constraint" => vec![group(&agents[..50], None)],
            "other group" => vec![group(&agents[..50], None), group(&agents[50..], Some(0))],
            _ => vec![group(&agents, None)],
        };
        update.tasks[0].eligible = Some(allot::EligibleAgents {
            groups,
            unchanged: None,
        });
        send_demand(&mut c, &dev, vec![update]);
        assert_eq!(offers(&mut c, &dev).len(), 0);
        if obstacle == "limit" {
            let mut lowered = quota("dev", None, Some(1.0));
            lowered.force = Some(true);
            c.ask(MasterRequest::SetQuota(lowered)).unwrap();
        }
        c.transitions(&agents[100], &dev, "a100-0", TaskState::TaskFinished);
        let n_offers = [&dev, &rival].map(|fw| offers(&mut c, fw).len());
        let is_usable = obstacle == "none";
        assert_eq!(
            n_offers,
            [is_usable, !is_usable].map(usize::from),
            "{obstacle}"
        );
        c.check();
    }
}

#[test]
fn one_plan_explains_a_thousand_entries_on_a_large_cluster() {
    let (mut c, _dev, _agents) = full_large_cluster();
    let frameworks = Vec::from_iter((0..10).map(|team| c.framework(&format!("team{team}"))));
    for fw in &frameworks {
        let entries = (0..100).map(|number| allot::WaitingTasks {
            key: format!("k{number}"),
            count: 1000,
            ..entry("cpus:2; mem:64")
        });
        send_demand(&mut c, fw, entries.collect());
    }
    c.turn();
    let explained = waiting(&mut c).into_iter().filter(|it| it.state.is_some());
    assert_eq!(explained.count(), 1000);
    for fw in &frameworks {
        c.drain_framework_inbox(fw);
    }
}

#[test]
fn a_restart_that_lost_its_agent_takes_other_room_while_the_planner_pauses() {
    for (ended, is_service) in [("a100-7", true), ("a100-0", false)] {
        let (mut c, dev, agents) = full_large_cluster();
        let rival = c.framework("rival");
        send_demand(&mut c, &dev, vec![entry("cpus:1; mem:32")]);
        // A spare agent keeps the cluster large. It is too small for an offer.
        c.agent("spare", "disk:1");
        activity(&mut c, "a100", Activity::Deactivated);
        c.transitions(&agents[100], &dev, ended, TaskState::TaskFailed);
        assert_eq!(offers(&mut c, &dev).len(), 0);
        c.transitions(&agents[200], &dev, "a200-0", TaskState::TaskFinished);
        let n_offers = [&dev, &rival].map(|fw| offers(&mut c, fw).len());
        assert_eq!(n_offers, [is_service, !is_service].map(usize::from));
        c.check();
    }
}

#[test]
fn a_sample_finds_the_only_agent_that_can_hold_a_task() {
    let rare = [
        (1234, "cpus:2; mem:64", "cpus:2; mem:32"),
        (3210, "cpus:1; mem:128", "cpus:1; mem:128"),
        (4321, "cpus:1; mem:64; fpgas:1", "cpus:1; mem:32; fpgas:1"),
    ];
    let mut c = CoreTestCluster::new();
    (c.checked, c.agents_answer_pings) = (false, false);
    let agents = Vec::from_iter((0..ALWAYS_SAMPLED).map(|number| {
        let has = rare.iter().find(|it| it.0 == number).map(|it| it.1);
        c.agent(&format!("a{number}"), has.unwrap_or("cpus:1; mem:64"))
    }));
    let dev = c.framework("dev");
    let mut n_busy = 0;
    while n_busy < agents.len() {
        for offer in offers(&mut c, &dev) {
            c.accepts(
                &dev,
                &offer,
                vec![task(&offer.hostname, &offer, "cpus:1; mem:32")],
            );
            n_busy += 1;
        }
    }
    let frameworks = rare.map(|(number, _, needs)| {
        let fw = c.framework(&format!("a{number}"));
        send_demand(&mut c, &fw, vec![entry(needs)]);
        fw
    });
    c.pass(10 * SECOND, &[]);
    let entries = waiting(&mut c);
    assert_eq!(entries.len(), rare.len());
    for entry in entries {
        assert!(
            entry.cause().ends_with(&format!("agent {}", entry.role)),
            "{entry:?}"
        );
    }
    for agent in &agents {
        c.launched(agent);
    }
    for fw in frameworks.iter().chain([&dev]) {
        c.drain_framework_inbox(fw);
    }
}
