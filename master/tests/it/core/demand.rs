//! Demand statements on the wire. The shipped frameworks are tested against the planner in the
//! simulator.

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::call::Type;
use allotment_proto::{allot, convert};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestFrameworkHandle, call_of, offered_resources, record, resources,
    task,
};
use crate::core::preemption::guarantees;

pub(super) fn entry(needs: &str) -> allot::WaitingTasks {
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

pub(super) fn send_demand(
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

pub(super) fn labelled(mut task: mesos::TaskInfo, key: &str, value: &str) -> mesos::TaskInfo {
    task.labels
        .get_or_insert_default()
        .labels
        .push(mesos::Label {
            key: key.to_owned(),
            value: Some(value.to_owned()),
        });
    task
}

pub(super) fn offers(c: &mut CoreTestCluster, fw: &TestFrameworkHandle) -> Vec<mesos::Offer> {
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
    registration.agent.features =
        vec![allotment_proto::internal::allot::AgentFeature::GpuShares.into()];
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
