//! Revocable cores from agents that oversubscribe.

use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::framework_info::{Capability, capability};
use allotment_proto::mesos::{self, TaskState};
use allotment_types::{Fixed, Resources};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, offered_resources, record, task,
};

fn cores(n: u64) -> Resources {
    Resources::from_revocable_cpus(Fixed::units(n))
}

fn estimates(c: &mut CoreTestCluster, agent: &TestAgentHandle, cpus_milli: u64) {
    c.agent_sends(
        agent,
        AgentMessageKind::RevocableEstimate(allot::RevocableEstimate { cpus_milli }),
    );
}

fn capable(c: &mut CoreTestCluster) -> TestFrameworkHandle {
    c.framework_with("guest", |info| {
        let r#type = Some(capability::Type::RevocableResources.into());
        info.capabilities.push(Capability { r#type });
    })
}

/// Task `t` holds both revocable cores of an agent, and ordinary memory.
fn running(c: &mut CoreTestCluster) -> (TestAgentHandle, TestFrameworkHandle, mesos::TaskInfo) {
    let agent = c.agent("a", "cpus:4; mem:1024");
    estimates(c, &agent, 2000);
    let fw = capable(c);
    let offer = c.only_offer_to(&fw);
    let mut info = task("t", &offer, "mem:64");
    info.resources
        .extend(convert::resources_to_wire(&cores(2), None));
    c.accepts(&fw, &offer, vec![info.clone()]);
    assert_eq!(c.launched(&agent), ["t"]);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    (agent, fw, info)
}

#[test]
fn a_smaller_estimate_rescinds_only_revocable_offers() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    estimates(&mut c, &agent, 3000);
    let ordinary = c.framework("web");
    assert!(!offered_resources(&c.only_offer_to(&ordinary)).has_revocable_cpus());
    let fw = capable(&mut c);
    let offer = c.only_offer_to(&fw);
    assert_eq!(offered_resources(&offer), cores(3));
    estimates(&mut c, &agent, 1000);
    assert_eq!(c.rescinded(&fw), offer.id);
    assert_eq!(offered_resources(&c.only_offer_to(&fw)), cores(1));
    c.assert_no_messages_left();
}

#[test]
fn an_estimate_is_limited_to_the_agents_cores() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    estimates(&mut c, &agent, u64::MAX);
    let fw = capable(&mut c);
    assert_eq!(
        offered_resources(&c.only_offer_to(&fw)).revocable_cpus(),
        Fixed::units(4)
    );
}

#[test]
fn a_task_outlives_the_estimate_and_its_cores_are_not_offered_again() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = running(&mut c);
    estimates(&mut c, &agent, 1000);
    c.assert_no_messages_left();
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    assert_eq!(
        offered_resources(&c.only_offer_to(&fw)).revocable_cpus(),
        Fixed::units(1)
    );
}

#[test]
fn a_new_master_counts_running_tasks_against_the_next_estimate() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, info) = running(&mut c);
    c.master_restarts();
    let agent = c.reregisters(
        &agent,
        vec![record(&fw, &info, TaskState::TaskRunning)],
        &[&fw],
    );
    let fw = c.resubscribes(&fw);
    assert!(!offered_resources(&c.only_offer_to(&fw)).has_revocable_cpus());
    estimates(&mut c, &agent, 3000);
    assert_eq!(offered_resources(&c.only_offer_to(&fw)), cores(1));
}

#[test]
fn an_agent_that_returns_without_its_task_offers_no_stale_estimate() {
    for absence in [SECOND, 80 * SECOND] {
        let mut c = CoreTestCluster::new();
        let (agent, fw, _) = running(&mut c);
        estimates(&mut c, &agent, 1000);
        c.loses_session(&agent);
        c.pass(absence, &[]);
        c.reregisters(&agent, Vec::new(), &[]);
        c.drain_framework_inbox(&fw);
        assert!(!offered_resources(&c.only_offer_to(&fw)).has_revocable_cpus());
    }
}
