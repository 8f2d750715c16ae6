//! Preemption for guarantees that free resources cannot meet, if the operator enables it.

use std::time::Duration;

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::allot::set_agent_request::Activity;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::call::{Request as Requests, Type};
use allotment_proto::{allot, convert};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, call_of, launch,
    offered_resources, task,
};

const AFTER: Duration = Duration::from_secs(60);

pub(crate) fn guarantees(c: &mut CoreTestCluster, role: &str, cpus: f64) {
    let guarantee = allot::ScalarView {
        name: "cpus".to_owned(),
        value: cpus,
        lot: None,
    };
    let request = allot::SetQuotaRequest {
        role: role.to_owned(),
        guarantees: vec![guarantee],
        limits: Vec::new(),
        force: None,
    };
    let reply = c.ask(MasterRequest::SetQuota(request));
    assert!(matches!(reply, Ok(MasterReply::Quota(_))), "{reply:?}");
}

fn waits_for(c: &mut CoreTestCluster, fw: &TestFrameworkHandle, needs: &str) {
    let mut call = call_of(Type::Request);
    let request = mesos::Request {
        resources: convert::resources_to_wire(&needs.parse().unwrap(), None),
        pending: Some(allot::Pending {
            role: fw.info.roles[0].clone(),
            count: Some(1),
        }),
        ..mesos::Request::default()
    };
    call.request = Some(Box::new(Requests {
        requests: vec![request],
    }));
    c.calls(fw, call);
}

/// `dev` runs two tasks on each of two agents, the last one launched later. Then `prod` subscribes.
fn full(
    c: &mut CoreTestCluster,
) -> (
    TestFrameworkHandle,
    TestFrameworkHandle,
    [TestAgentHandle; 2],
) {
    let dev = c.framework("dev");
    let agents = ["a", "b"].map(|host| c.agent(host, "cpus:4; mem:4096; ports:[1-9]"));
    c.turn();
    let offers = c.offers(&dev);
    for (agent, host) in agents.iter().zip(["a", "b"]) {
        let offer = offers.iter().find(|offer| offer.hostname == host);
        let offer = offer.expect("an offer of this agent");
        let task = |n| task(&format!("{host}{n}"), offer, "cpus:2; mem:2048");
        let tasks = vec![launch(vec![task(1), task(2)])];
        c.accepts_all(&dev, std::slice::from_ref(offer), tasks, Some(0.0));
        assert_eq!(c.launched(agent).len(), 2);
        c.pass(SECOND, &agents.iter().collect::<Vec<_>>());
    }
    let prod = c.framework("prod");
    (dev, prod, agents)
}

#[test]
fn preemption_restores_a_guarantee_and_no_more() {
    let mut c = CoreTestCluster::with_preemption(AFTER);
    let (dev, prod, agents) = full(&mut c);
    let alive: Vec<&TestAgentHandle> = agents.iter().collect();
    guarantees(&mut c, "prod", 2.0);
    c.pass(2 * AFTER, &alive);
    assert!(
        agents
            .iter()
            .all(|agent| c.drain_agent_inbox(agent).is_empty()),
        "nobody waits"
    );
    waits_for(&mut c, &prod, "cpus:2; mem:1024; ports:[1-2]");
    c.pass(AFTER - 2 * SECOND, &alive);
    assert!(
        agents
            .iter()
            .all(|agent| c.drain_agent_inbox(agent).is_empty()),
        "it is too early"
    );
    c.pass(4 * SECOND, &alive);
    let told = |c: &mut CoreTestCluster, agent: &TestAgentHandle| c.drain_agent_inbox(agent).len();
    assert_eq!(told(&mut c, &agents[0]), 0, "older tasks stay");
    let killed = c.killed(&agents[1]);
    c.pass(3 * AFTER, &alive);
    assert_eq!(
        told(&mut c, &agents[1]),
        0,
        "one is enough, however long it takes"
    );
    c.drain_framework_inbox(&dev);
    c.reports(&agents[1], &dev, &killed, TaskState::TaskKilled);
    let status = c.status(&dev);
    assert_eq!(status.reason(), Reason::ContainerPreempted);
    assert!(
        status.message().contains("preempted for role prod"),
        "{}",
        status.message()
    );
    let offer = c.only_offer_to(&prod);
    assert_eq!(
        offered_resources(&offer).cpus(),
        "cpus:2"
            .parse::<allotment_types::Resources>()
            .unwrap()
            .cpus()
    );
    c.accepts(&prod, &offer, vec![task("p", &offer, "cpus:2; mem:1024")]);
    c.launched(&agents[1]);
    waits_for(&mut c, &prod, "cpus:2; mem:1024; ports:[1-2]");
    c.pass(3 * AFTER, &alive);
    assert_eq!(
        told(&mut c, &agents[0]) + told(&mut c, &agents[1]),
        0,
        "it has its guarantee"
    );
    // Discards the offers of resources that neither framework needs.
    c.drain_framework_inbox(&dev);
    c.drain_framework_inbox(&prod);
}

#[test]
fn free_resources_on_an_agent_that_is_not_offered_do_not_count() {
    let mut c = CoreTestCluster::with_preemption(AFTER);
    let (dev, prod, agents) = full(&mut c);
    let closed = c.agent("c", "cpus:4; mem:4096; ports:[1-9]");
    let request = allot::SetAgentRequest {
        agent: "c".to_owned(),
        activity: Activity::Deactivated.into(),
        grace_seconds: None,
        deadline_seconds: None,
    };
    let reply = c.ask(MasterRequest::SetAgent(request));
    assert!(matches!(reply, Ok(MasterReply::Agent(_))), "{reply:?}");
    guarantees(&mut c, "prod", 2.0);
    waits_for(&mut c, &prod, "cpus:2; mem:1024; ports:[1-2]");
    c.pass(AFTER + 2 * SECOND, &[&agents[0], &agents[1], &closed]);
    let told = agents.iter().map(|agent| c.drain_agent_inbox(agent).len());
    assert_eq!(told.sum::<usize>(), 1, "one task gives way");
    c.drain_framework_inbox(&dev);
    c.drain_framework_inbox(&prod);
}

#[test]
fn nothing_is_preempted_unless_the_operator_enables_it() {
    let mut c = CoreTestCluster::new();
    let (_, prod, agents) = full(&mut c);
    guarantees(&mut c, "prod", 2.0);
    waits_for(&mut c, &prod, "cpus:2; mem:1024; ports:[1-2]");
    c.pass(10 * AFTER, &agents.iter().collect::<Vec<_>>());
    assert!(
        agents
            .iter()
            .all(|agent| c.drain_agent_inbox(agent).is_empty())
    );
}
