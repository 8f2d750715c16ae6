//! An agent's core unregisters on its own initiative, on virtual time.

use allotment_agent::internal::core::{AgentEffect, AgentInput, Departure, ExitPolicy};
use allotment_proto::convert::resources_to_wire;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::TaskState;
use allotment_types::{Resources, Role};

use crate::support::story::{AgentCoreFixture, secs, task};

/// An agent that is about to connect.
fn agent(change: impl FnOnce(&mut ExitPolicy, allotment_types::Timestamp)) -> AgentCoreFixture {
    let mut a = AgentCoreFixture::alone();
    change(&mut a.settings.exit, a.now);
    a.settings.resources = "cpus:4; mem:1024; disk:64".parse().unwrap();
    a.dies_and_returns();
    a
}

fn idle_after(seconds: u64) -> AgentCoreFixture {
    let mut a = agent(|exit, _| exit.idle_max = Some(secs(seconds)));
    a.is_back();
    a
}

#[track_caller]
fn has_left(a: &mut AgentCoreFixture) {
    let unregisters = |effect: &AgentEffect| matches!(effect, AgentEffect::Send { message, .. } if matches!(message.message, Some(AgentMessageKind::Unregister(_))));
    assert!(a.effects.iter().any(unregisters), "{:?}", a.effects);
    assert_eq!(a.effects.back(), Some(&AgentEffect::Stopped));
}

#[test]
fn idle_time_counts_from_the_last_acknowledgement() {
    let mut a = idle_after(10);
    a.wait(secs(9));
    let container = a.runs("t");
    a.wait(secs(20));
    a.exits(&container, 0);
    let end = a.update("t", TaskState::TaskFinished);
    a.wait(secs(20));
    a.acknowledge(&end);
    a.wait(secs(9));
    assert_eq!(a.core.departure(), None);
    a.wait(secs(1));
    assert_eq!(a.core.departure(), Some(&Departure::Idle(secs(10))));
    has_left(&mut a);
}

#[test]
fn output_readers_and_persistent_volumes_prevent_idleness() {
    let mut a = idle_after(10);
    a.feed(AgentInput::Streams { n_open: 1 });
    a.wait(secs(20));
    a.feed(AgentInput::Streams { n_open: 0 });
    a.wait(secs(9));
    let [disk, rest]: [Resources; 2] = ["disk:64", "cpus:4; mem:1024"].map(|r| r.parse().unwrap());
    let reserved = disk.reserved(&Role::parse("web").unwrap(), None);
    let total = resources_to_wire(&rest.plus(&reserved.as_volume("v", "data", None)), None);
    a.receives(MasterMessageKind::ApplyResources(allot::ApplyResources {
        total,
    }));
    a.wait(secs(20));
    assert_eq!(a.core.departure(), None);
    let total = resources_to_wire(&rest.plus(&reserved), None);
    a.receives(MasterMessageKind::ApplyResources(allot::ApplyResources {
        total,
    }));
    a.wait(secs(10));
    has_left(&mut a);
}

#[test]
fn without_a_master_it_is_orphaned_and_not_idle() {
    let policy = |exit: &mut ExitPolicy, _| {
        (exit.idle_max, exit.orphaned_max) = (Some(secs(10)), Some(secs(60)));
    };
    let mut never = agent(policy);
    never.feed(AgentInput::Tick);
    never.wait(secs(59));
    assert_eq!(never.core.departure(), None);
    never.wait(secs(1));
    assert_eq!(never.core.departure(), Some(&Departure::Orphaned(secs(60))));
    assert_eq!(never.effects.back(), Some(&AgentEffect::Stopped));

    let mut a = agent(policy);
    a.is_back();
    let container = a.runs("t");
    a.wait(secs(50));
    a.disconnects();
    a.wait(secs(59));
    assert_eq!(a.core.departure(), None);
    a.wait(secs(1));
    assert!(a.effects.contains(&AgentEffect::Destroy(container)));
}

#[test]
fn at_the_end_of_its_lifetime_it_kills_tasks_and_waits_for_output_to_be_collected() {
    let mut a = agent(|exit, now| exit.ends_at = Some(now + secs(40)));
    assert_eq!(a.is_back().remaining_seconds, Some(40.0));
    let (long, short) = (a.runs("long"), a.runs("short"));
    a.wait(secs(39));
    a.exits(&short, 0);
    let finished = a.update("short", TaskState::TaskFinished);
    a.wait(secs(1));
    assert_eq!(a.next(), AgentEffect::Destroy(long.clone()));
    a.exits(&long, 137);
    a.acknowledged_update("long", TaskState::TaskLost);
    a.effects.clear();
    a.launch(vec![task("late", "cpus:1")]);
    a.wait(secs(5));
    a.nothing_else();
    a.acknowledge(&finished);
    assert_eq!(a.core.departure(), Some(&Departure::Expired));
    has_left(&mut a);
}

#[test]
fn a_framework_that_never_collects_does_not_keep_it() {
    let mut a = agent(|exit, _| exit.is_ephemeral = true);
    a.is_back();
    let container = a.runs("t");
    a.exits(&container, 0);
    a.feed(AgentInput::Stop);
    a.wait(secs(14));
    assert!(!a.effects.contains(&AgentEffect::Stopped));
    a.wait(secs(1));
    has_left(&mut a);
}

#[test]
fn only_an_ephemeral_agent_gives_up_on_rejected_credentials() {
    for is_ephemeral in [false, true] {
        let mut a = agent(|exit, _| exit.is_ephemeral = is_ephemeral);
        let message = "revoked".to_owned();
        a.feed(AgentInput::Unauthenticated { message });
        assert_eq!(a.effects.contains(&AgentEffect::Stopped), is_ephemeral);
    }
}
