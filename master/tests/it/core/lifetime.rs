//! Agents with a declared lifetime.

use allotment_master::internal::core::MasterRequest;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::policy;

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, register, task,
};

fn agent(c: &mut CoreTestCluster, seconds: f64) -> TestAgentHandle {
    let register = allot::Register {
        remaining_seconds: Some(seconds),
        ..register("a", "cpus:4; mem:1024")
    };
    c.registers(register).unwrap()
}

/// The seconds until the unavailability of the next offer, and whether it ever ends.
fn offered(c: &mut CoreTestCluster, fw: &TestFrameworkHandle) -> (i64, bool) {
    c.turn();
    let heard = c.drain_framework_inbox(fw);
    let offers = heard.into_iter().find_map(|event| event.offers).unwrap();
    let away = offers.offers[0].unavailability.unwrap();
    let ahead = away.start.nanoseconds - c.now.as_nanos().cast_signed();
    (
        (ahead + 500_000_000) / 1_000_000_000,
        away.duration.is_some(),
    )
}

fn plan_window(c: &mut CoreTestCluster, ahead: Option<f64>) {
    c.ask(MasterRequest::SetMaintenance(
        allot::SetMaintenanceRequest {
            agent: "a".to_owned(),
            start: ahead.map(|ahead| c.now.as_secs_f64() + ahead),
            duration_seconds: ahead.map(|_| 60.0),
        },
    ))
    .unwrap();
}

#[test]
fn offers_state_the_earlier_of_lifetime_and_window_also_under_a_new_leader() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let a = agent(&mut c, 3600.0);
    assert_eq!(offered(&mut c, &fw), (3600, false));
    plan_window(&mut c, Some(1000.0));
    assert_eq!(offered(&mut c, &fw), (1000, true));
    c.master_restarts();
    let fw = c.resubscribes(&fw);
    let a = c.reregisters(&a, Vec::new(), &[]);
    assert_eq!(offered(&mut c, &fw), (1000, true));
    plan_window(&mut c, None);
    assert_eq!(offered(&mut c, &fw), (3600, false));
    let why = c.why("a").lines.join("\n");
    assert!(why.contains("its lifetime ends in"), "{why}");
    c.drain_agent_inbox(&a);
}

#[test]
fn a_task_that_would_outlast_its_agent_is_dropped_and_others_are_asked_to_leave_late() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let a = agent(&mut c, 700.0);
    let offer = c.only_offer_to(&fw);
    let lasting = |id: &str, seconds: &str| mesos::TaskInfo {
        labels: Some(mesos::Labels {
            labels: vec![mesos::Label {
                key: policy::RUN_TIME.to_owned(),
                value: Some(seconds.to_owned()),
            }],
        }),
        ..task(id, &offer, "cpus:1; mem:32")
    };
    c.accepts(
        &fw,
        &offer,
        vec![lasting("long", "701"), lasting("short", "690")],
    );
    let dropped = (
        "long".to_owned(),
        TaskState::TaskDropped,
        Some(Reason::InvalidOffers),
    );
    assert_eq!(c.update(&fw), dropped);
    assert_eq!(c.launched(&a), ["short"]);
    for (seconds, is_asked) in [(90, false), (30, true)] {
        c.pass(seconds * SECOND, &[&a]);
        let heard = c.drain_framework_inbox(&fw);
        assert_eq!(
            heard.iter().any(|event| event.inverse_offers.is_some()),
            is_asked
        );
    }
}

#[test]
fn a_launch_that_races_with_the_agents_departure_is_dropped() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let a = c.agent("a", "cpus:4; mem:1024");
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![task("t", &offer, "cpus:1; mem:32")]);
    c.launched(&a);
    c.agent_sends(&a, AgentMessageKind::Unregister(allot::Unregister {}));
    c.closed(a.conn);
    let dropped = (
        "t".to_owned(),
        TaskState::TaskDropped,
        Some(Reason::InvalidOffers),
    );
    assert_eq!(c.update(&fw), dropped);
    assert_eq!(c.lost_agent(&fw), a.id);
}

#[test]
fn an_impossible_lifetime_is_rejected() {
    let mut c = CoreTestCluster::new();
    for seconds in [-1.0, f64::NAN, f64::INFINITY] {
        let register = allot::Register {
            remaining_seconds: Some(seconds),
            ..register("a", "cpus:4; mem:1024")
        };
        let error = c.registers(register).err().unwrap();
        assert!(error.contains("remaining lifetime"), "{error}");
    }
}
