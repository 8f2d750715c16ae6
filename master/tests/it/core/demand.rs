//! Demand statements on the wire. The shipped frameworks are tested against the planner in the
//! simulator.

use allotment_master::core::{MasterReply, MasterRequest};
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::call::Type;
use allotment_proto::{allot, convert};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, call_of, offered_resources,
    record, resources, task,
};
use crate::core::preemption::guarantees;
use crate::core::shares::quota;

fn entry(needs: &str) -> allot::WaitingTasks {
    let shape = allot::TaskShape {
        resources: convert::resources_to_wire(&resources(needs), None),
        ..Default::default()
    };
    allot::WaitingTasks {
        key: "k".to_owned(),
        tasks: vec![shape],
        count: 1,
        ..Default::default()
    }
}

fn send_demand(
    c: &mut CoreTestCluster,
    fw: &TestFrameworkHandle,
    waiting: Vec<allot::WaitingTasks>,
) {
    let mut call = call_of(Type::Request);
    call.statement = Some(Box::new(allot::DemandStatement {
        role: fw.info.roles[0].clone(),
        waiting,
        ..Default::default()
    }));
    c.calls(fw, call);
}

fn labelled(mut task: mesos::TaskInfo, key: &str, value: &str) -> mesos::TaskInfo {
    task.labels
        .get_or_insert_default()
        .labels
        .push(mesos::Label {
            key: key.to_owned(),
            value: Some(value.to_owned()),
        });
    task
}

fn offers(c: &mut CoreTestCluster, fw: &TestFrameworkHandle) -> Vec<mesos::Offer> {
    c.turn();
    c.drain_framework_inbox(fw)
        .into_iter()
        .filter_map(|event| event.offers)
        .flat_map(|all| all.offers)
        .collect()
}

#[test]
fn invalid_statements_and_labels_are_rejected_with_their_cause() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("dev");
    let good = entry("cpus:1");
    for (waiting, cause) in [
        (vec![good.clone(); 101], "send only the first 100"),
        (vec![good.clone(); 2], "appears twice"),
        (vec![entry("cpus(dev):1")], "plain amounts"),
        (
            vec![allot::WaitingTasks {
                tasks: Vec::new(),
                ..good.clone()
            }],
            "0 tasks",
        ),
        (
            vec![allot::WaitingTasks {
                run_time: Some("soon".to_owned()),
                ..good
            }],
            "\"soon\"",
        ),
    ] {
        send_demand(&mut c, &fw, waiting);
        let message = c.rejected(&fw);
        assert!(message.contains(cause), "{message}");
    }
    assert_eq!(
        c.ask(MasterRequest::GetDemand),
        Ok(MasterReply::Demand(Default::default()))
    );
    c.agent("a", "cpus:4; mem:4096");
    let offer = offers(&mut c, &fw).remove(0);
    c.accepts(
        &fw,
        &offer,
        vec![labelled(
            task("t", &offer, "cpus:1; mem:32"),
            "allot.priority",
            "high",
        )],
    );
    assert!(
        c.status(&fw)
            .message()
            .contains("allot.priority is \"high\"; use an integer")
    );
}

#[test]
fn a_framework_without_demand_for_fractions_is_offered_whole_devices() {
    let mut c = CoreTestCluster::new();
    let [sharing, plain] = ["a", "b"].map(|name| {
        c.framework_with(name, |info| {
            let r#type = Some(mesos::framework_info::capability::Type::GpuResources.into());
            info.capabilities
                .push(mesos::framework_info::Capability { r#type });
        })
    });
    c.suppresses(&plain);
    let mut registration = crate::core::cluster::register("a", "cpus:8; mem:4096; gpus:3");
    registration.agent.features = vec![allotment_proto::features::GPU_SHARES_NUMBER];
    let agent = c.registers(registration).unwrap();
    send_demand(&mut c, &sharing, vec![entry("cpus:1; gpus:0.6")]);
    let offer = offers(&mut c, &sharing).remove(0);
    let tasks = ["t1", "t2"].map(|id| task(id, &offer, "cpus:1; mem:32; gpus:0.51"));
    c.accepts(&sharing, &offer, tasks.into());
    c.suppresses(&sharing);
    assert_eq!(c.launched(&agent).len(), 2);
    c.calls(&plain, call_of(Type::Revive));
    let offer = offers(&mut c, &plain).remove(0);
    assert_eq!(
        offered_resources(&offer),
        resources("cpus:6; mem:4032; gpus:1")
    );
    assert!(
        offer
            .attributes
            .iter()
            .all(|it| it.name != "allot.free_gpus")
    );
    c.drain_framework_inbox(&sharing);
}

#[test]
fn a_guarantee_is_lent_only_where_its_frameworks_can_reclaim_it() {
    let mut c = CoreTestCluster::with_preemption(SECOND);
    guarantees(&mut c, "prod", 3.0);
    let (dev, prod) = (c.framework("dev"), c.framework("prod"));
    c.suppresses(&prod);
    c.agent("a", "cpus:4; mem:4096");
    assert_eq!(
        offered_resources(&offers(&mut c, &dev)[0]).cpus().whole(),
        1
    );
    send_demand(&mut c, &prod, Vec::new());
    assert_eq!(
        offered_resources(&offers(&mut c, &dev)[0]).cpus().whole(),
        3
    );
    c.drain_framework_inbox(&prod);
}

#[test]
fn a_reservation_behind_a_task_that_may_never_end_times_out() {
    let mut c = CoreTestCluster::new();
    let (dev, agent) = (c.framework("dev"), c.agent("a", "cpus:4; mem:4096"));
    let offer = offers(&mut c, &dev).remove(0);
    c.accepts(&dev, &offer, vec![task("t", &offer, "cpus:1; mem:32")]);
    c.launched(&agent);
    let wide = c.framework("wide");
    send_demand(&mut c, &wide, vec![entry("cpus:4; mem:64")]);
    for (seconds, is_reserved) in [(590, true), (20, false)] {
        c.pass(seconds * SECOND, &[&agent]);
        assert_eq!(
            c.why("a").lines.join("\n").contains("is reserved for k"),
            is_reserved
        );
    }
    c.drain_framework_inbox(&dev);
    c.drain_framework_inbox(&wide);
}

#[test]
fn a_new_leader_knows_the_preemption_setting_and_the_policies_of_tasks() {
    let mut c = CoreTestCluster::new();
    c.ask(MasterRequest::SetPreemption(allot::SetPreemptionRequest {
        after_seconds: Some(1.0),
    }))
    .unwrap();
    let (dev, agent) = (c.framework("dev"), c.agent("a", "cpus:3; mem:4096"));
    let offer = offers(&mut c, &dev).remove(0);
    let tasks = [
        ("a", "allot.budget", "app"),
        ("b", "allot.priority", "5"),
        ("c", "allot.priority", "1"),
    ]
    .map(|(id, key, value)| labelled(task(id, &offer, "cpus:1; mem:32"), key, value));
    c.accepts(&dev, &offer, tasks.to_vec());
    c.launched(&agent);
    c.master_restarts();
    let agent = c.reregisters(
        &agent,
        tasks
            .iter()
            .map(|task| record(&dev, task, TaskState::TaskRunning))
            .collect(),
        &[&dev],
    );
    guarantees(&mut c, "prod", 1.0);
    let prod = c.framework("prod");
    send_demand(&mut c, &prod, vec![entry("cpus:1; mem:32")]);
    c.pass(3 * SECOND, &[&agent]);
    assert_eq!(c.killed(&agent), "c");
    c.drain_framework_inbox(&prod);
}

/// The smallest cluster that the planner treats as large.
const LARGE: usize = 257;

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
fn full_large_cluster() -> (CoreTestCluster, TestFrameworkHandle, Vec<TestAgentHandle>) {
    let mut c = CoreTestCluster::new();
    c.checked = false;
    let agents = (0..LARGE).map(|number| c.agent(&format!("a{number}"), "cpus:8; mem:256"));
    let agents: Vec<_> = agents.collect();
    let dev = c.framework("dev");
    for offer in offers(&mut c, &dev) {
        let id = |number| format!("{}-{number}", offer.hostname);
        let tasks = (0..8).map(|number| task(&id(number), &offer, "cpus:1; mem:32"));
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
    for obstacle in ["none", "constraint", "other group", "limit", "size"] {
        let (mut c, dev, agents) = full_large_cluster();
        let rival = c.framework("rival");
        let mut update = entry(if obstacle == "size" {
            "cpus:2; mem:32"
        } else {
            "cpus:1; mem:32"
        });
        update.replaces = vec!["a5-0".to_owned()];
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
