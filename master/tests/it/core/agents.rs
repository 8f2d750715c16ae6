//! Agents register, become silent, reregister and leave.

use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler;
use allotment_proto::scheduler::Event;

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, offered_resources, record,
    resources, task,
};

fn running(
    c: &mut CoreTestCluster,
    fw: &TestFrameworkHandle,
    id: &str,
) -> (TestAgentHandle, mesos::TaskInfo) {
    let agent = c.agent("a", "cpus:4; mem:1024");
    let offer = c.only_offer_to(fw);
    let t = task(id, &offer, "cpus:1; mem:32");
    c.accepts(fw, &offer, vec![t.clone()]);
    assert_eq!(c.launched(&agent), [id]);
    c.transitions(&agent, fw, id, TaskState::TaskRunning);
    (agent, t)
}

#[test]
fn losing_a_session_rescinds_the_agents_offers_and_makes_no_new_ones() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    c.loses_session(&agent);
    assert_eq!(c.rescinded(&fw), offer.id);
    c.pass(10 * SECOND, &[]);
    c.receives_nothing(&fw);
    let back = c.reregisters(&agent, Vec::new(), &[]);
    assert_eq!(back.id, agent.id);
    c.only_offer_to(&fw);
}

#[test]
fn a_short_disconnection_loses_no_task() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, t) = running(&mut c, &fw, "t");
    c.loses_session(&agent);
    c.pass(70 * SECOND, &[]);
    let agent = c.reregisters(
        &agent,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    c.receives_nothing(&fw);
    assert_eq!(
        offered_resources(&c.only_offer_to(&fw)),
        resources("cpus:3; mem:992")
    );
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    c.turn();
    c.offers(&fw);
}

#[test]
fn an_unreachable_agents_tasks_are_unreachable_and_come_back_with_it() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, t) = running(&mut c, &fw, "t");
    c.loses_session(&agent);
    c.pass(75 * SECOND, &[]);
    let unreachable = c.status(&fw);
    assert_eq!(unreachable.state(), TaskState::TaskUnreachable);
    assert!(unreachable.unreachable_time.is_some() && unreachable.uuid.is_none());
    assert_eq!(c.lost_agent(&fw), agent.id);
    let record_of = |c: &CoreTestCluster| c.registry.agents.values().next().cloned().unwrap();
    assert!(record_of(&c).unreachable_since.is_some());
    let agent = c.reregisters(
        &agent,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_eq!(
        c.update(&fw),
        (
            "t".to_owned(),
            TaskState::TaskRunning,
            Some(Reason::AgentReregistered)
        )
    );
    assert!(record_of(&c).unreachable_since.is_none());
    assert_eq!(c.cpus(&agent), [4.0, 1.0, 0.0]);
    c.turn();
    c.offers(&fw);
}

#[test]
fn silence_on_an_open_session_counts_as_a_disconnection() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, _) = running(&mut c, &fw, "t");
    c.pass(200 * SECOND, &[&agent]);
    c.offers(&fw);
    c.pass(91 * SECOND, &[]);
    assert!(c.closed(agent.conn).contains("5 pings"));
    let mut heard = Vec::new();
    while c.has_events(&fw) {
        heard.push(c.receives(&fw).r#type());
    }
    use scheduler::event::Type::{Failure, Rescind, Update};
    assert_eq!(heard, [Rescind, Update, Failure]);
}

#[test]
fn a_task_that_the_agent_lost_is_gone_and_one_that_never_arrived_is_dropped() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, _) = running(&mut c, &fw, "ran");
    let offer = {
        c.pass(6 * SECOND, &[&agent]);
        c.offers(&fw).remove(0)
    };
    c.accepts(&fw, &offer, vec![task("new", &offer, "cpus:1; mem:32")]);
    c.launched(&agent);
    let before = agent;
    let agent = c.reregisters(&before, Vec::new(), &[]);
    c.closed(before.conn);
    let mut heard = [c.update(&fw), c.update(&fw)];
    heard.sort_by(|a, b| a.0.cmp(&b.0));
    assert_eq!(heard[0].1, TaskState::TaskDropped);
    assert_eq!(heard[1].1, TaskState::TaskGone);
    assert_eq!(heard[1].2, Some(Reason::AgentRestarted));
    assert_eq!(c.cpus(&agent), [4.0, 0.0, 0.0]);
    c.turn();
    c.offers(&fw);
}

#[test]
fn a_second_session_closes_the_first_and_ignores_its_late_messages() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (old, t) = running(&mut c, &fw, "t");
    let new = c.reregisters(&old, vec![record(&fw, &t, TaskState::TaskRunning)], &[&fw]);
    assert!(c.closed(old.conn).contains("another session"));
    c.reports(&old, &fw, "t", TaskState::TaskFailed);
    c.loses_session(&old);
    c.receives_nothing(&fw);
    c.transitions(&new, &fw, "t", TaskState::TaskFinished);
    c.turn();
    c.offers(&fw);
}

#[test]
fn a_stale_registration_changes_nothing() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (mut agent, t) = running(&mut c, &fw, "t");
    let attempt = |process, number| Some(allot::Attempt { process, number });
    let at = |agent: &TestAgentHandle, attempt| allot::Register {
        attempt,
        ..agent.register.clone()
    };
    agent.register.frameworks = vec![fw.info.clone()];
    agent.register.tasks = vec![record(&fw, &t, TaskState::TaskRunning)];
    let newest = c.registers(at(&agent, attempt(7, 3))).unwrap();
    c.closed(agent.conn);
    // The old registration does not list the task that was launched since.
    agent.register.tasks.clear();
    let why = c.registers(at(&agent, attempt(7, 2))).unwrap_err();
    assert!(
        why.contains("number 2") && why.contains("number 3"),
        "{why}"
    );
    c.receives_nothing(&fw);
    c.transitions(&newest, &fw, "t", TaskState::TaskRunning);
    // Also when the newer stream has broken meanwhile.
    c.loses_session(&newest);
    c.registers(at(&agent, attempt(7, 2))).unwrap_err();
    // Another process now uses the directory, and the first one has exited.
    agent.register.tasks = vec![record(&fw, &t, TaskState::TaskRunning)];
    let restarted = c.registers(at(&agent, attempt(8, 1))).unwrap();
    agent.register.tasks.clear();
    c.loses_session(&restarted);
    let why = c.registers(at(&agent, attempt(7, 4))).unwrap_err();
    assert!(why.contains("--work-dir"), "{why}");
    c.receives_nothing(&fw);
    agent.register.tasks = vec![record(&fw, &t, TaskState::TaskRunning)];
    let back = c.registers(at(&agent, attempt(8, 2))).unwrap();
    c.transitions(&back, &fw, "t", TaskState::TaskFinished);
}

#[test]
fn another_boot_of_an_agent_is_admitted_only_if_the_first_stops_responding() {
    for is_copy in [true, false] {
        let mut c = CoreTestCluster::new();
        let fw = c.framework("web");
        let (agent, t) = running(&mut c, &fw, "t");
        let other_boot = allot::Register {
            boot_id: "another".to_owned(),
            frameworks: vec![fw.info.clone()],
            tasks: vec![record(&fw, &t, TaskState::TaskRunning)],
            ..agent.register.clone()
        };
        let why = c.registers(other_boot.clone()).unwrap_err();
        assert!(why.contains("being checked"), "{why}");
        if is_copy {
            c.pass(Duration::from_secs(1), &[&agent]);
            let why = c.registers(other_boot).unwrap_err();
            assert!(why.contains("is a copy"), "{why}");
        } else {
            c.pass(Duration::from_secs(6), &[]);
            c.registers(other_boot).unwrap();
            c.closed(agent.conn);
            c.turn();
            c.offers(&fw);
        }
    }
}

#[test]
fn a_task_id_reused_while_its_agent_was_unreachable_runs_once() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework_with("old", |info| {
        info.capabilities
            .retain(|cap| cap.r#type() == mesos::framework_info::capability::Type::MultiRole);
    });
    let (first, t) = running(&mut c, &fw, "t");
    c.loses_session(&first);
    c.pass(75 * SECOND, &[]);
    // The framework is not partition-aware, so for it the task is lost and the id is free.
    assert_eq!(c.update(&fw).1, TaskState::TaskLost);
    c.lost_agent(&fw);
    let second = c.agent("b", "cpus:4; mem:1024");
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![task("t", &offer, "cpus:4; mem:1024")]);
    assert_eq!(c.launched(&second), ["t"]);
    let first = c.reregisters(
        &first,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_eq!(c.killed(&first), "t");
    // The master handles the end of the old run itself. The framework's task keeps running.
    c.reports(&first, &fw, "t", TaskState::TaskKilled);
    c.acknowledged(&first);
    c.transitions(&second, &fw, "t", TaskState::TaskRunning);
    c.turn();
    c.offers(&fw);
}

#[test]
fn an_agent_that_leaves_takes_its_tasks_with_it() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, _) = running(&mut c, &fw, "t");
    c.agent_sends(&agent, AgentMessageKind::Unregister(allot::Unregister {}));
    c.closed(agent.conn);
    assert_eq!(c.update(&fw).1, TaskState::TaskGone);
    assert_eq!(c.lost_agent(&fw), agent.id);
    assert!(c.registry.agents.is_empty());
    let back = c.agent("a", "cpus:4; mem:1024");
    assert_ne!(back.id, agent.id);
    c.turn();
    c.offers(&fw);
}

#[test]
fn an_agent_may_come_back_with_other_resources() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, t) = running(&mut c, &fw, "t");
    c.loses_session(&agent);
    let mut grown = agent.clone();
    grown.register.agent.resources = crate::core::cluster::register("a", "cpus:8; mem:2048")
        .agent
        .resources;
    c.reregisters(
        &grown,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_eq!(
        offered_resources(&c.only_offer_to(&fw)),
        resources("cpus:7; mem:2016")
    );
}

#[test]
fn an_unacknowledged_terminal_update_is_resent_when_its_agent_is_lost() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![task("t", &offer, "cpus:1; mem:32")]);
    c.launched(&agent);
    let ended = c.reports(&agent, &fw, "t", TaskState::TaskFinished);
    assert_eq!(c.status(&fw), ended);
    // The update was lost, and the machine that would have retried it is reinstalled.
    c.loses_session(&agent);
    c.pass(75 * SECOND, &[]);
    assert_eq!(c.status(&fw), ended);
    assert_eq!(c.lost_agent(&fw), agent.id);
}

#[test]
fn a_recovered_agent_that_does_not_reregister_becomes_unreachable() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    c.master_restarts();
    c.pass(76 * SECOND, &[]);
    let fw = c.framework("web");
    c.reconciles(&fw, &[("t", Some(&agent.id))]);
    assert_eq!(c.update(&fw).1, TaskState::TaskUnreachable);
    c.reregisters(&agent, Vec::new(), &[]);
    c.only_offer_to(&fw);
}

#[test]
fn agents_get_ids_and_keep_them() {
    let mut c = CoreTestCluster::new();
    assert_eq!(c.agent("a", "cpus:4; mem:1024").id, "m1-S0");
    assert_eq!(c.agent("b", "cpus:4; mem:1024").id, "m1-S1");
    assert_eq!(c.registry.agents.len(), 2);
}

#[test]
fn a_terminal_state_is_reported_even_if_the_agent_lost_its_details() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, _) = running(&mut c, &fw, "t");
    let (told, latest) = (TaskState::TaskRunning, TaskState::TaskFinished);
    c.reports_late(&agent, &fw, "t", told, latest);
    c.update(&fw);
    c.loses_session(&agent);
    c.reregisters(&agent, Vec::new(), &[]);
    let told = c.status(&fw);
    assert_eq!(told.state(), TaskState::TaskFinished);
    assert_eq!(
        (told.uuid.as_ref(), told.reason()),
        (None, Reason::AgentRestarted)
    );
    c.turn();
    c.offers(&fw);
}

/// Sets up a task that its framework sees as running, but that has ended on its agent.
fn ended_unreported(
    c: &mut CoreTestCluster,
    fw: &TestFrameworkHandle,
) -> (TestAgentHandle, mesos::TaskInfo) {
    let (agent, t) = running(c, fw, "t");
    let (told, latest) = (TaskState::TaskRunning, TaskState::TaskFinished);
    c.reports_late(&agent, fw, "t", told, latest);
    c.update(fw);
    (agent, t)
}

#[test]
fn a_task_with_an_unreported_end_is_unreachable_until_its_agent_reregisters() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, t) = ended_unreported(&mut c, &fw);
    c.turn();
    c.drain_framework_inbox(&fw);
    c.loses_session(&agent);
    c.pass(75 * SECOND, &[]);
    let heard: Vec<_> = c.drain_framework_inbox(&fw);
    let states = |events: &[Event]| -> Vec<TaskState> {
        let updates = events.iter().filter_map(|event| event.update.as_ref());
        updates.map(|update| update.status.state()).collect()
    };
    assert_eq!(states(&heard), [TaskState::TaskUnreachable]);
    // Reconciliation reports the same state, not an earlier one.
    c.reconciles(&fw, &[("t", Some(&agent.id))]);
    assert_eq!(c.update(&fw).1, TaskState::TaskUnreachable);
    let finished = record(&fw, &t, TaskState::TaskFinished);
    let agent = c.reregisters(&agent, vec![finished], &[&fw]);
    c.reports(&agent, &fw, "t", TaskState::TaskFinished);
    c.turn();
    assert_eq!(
        states(&c.drain_framework_inbox(&fw)),
        [TaskState::TaskFinished]
    );
}

#[test]
fn a_task_with_an_unreported_end_ends_when_its_agent_leaves_or_reregisters_without_it() {
    for leaves in [true, false] {
        let mut c = CoreTestCluster::new();
        let fw = c.framework("web");
        let (agent, _) = ended_unreported(&mut c, &fw);
        if leaves {
            c.agent_sends(&agent, AgentMessageKind::Unregister(allot::Unregister {}));
            c.closed(agent.conn);
        } else {
            c.loses_session(&agent);
            c.pass(75 * SECOND, &[]);
            c.reregisters(&agent, Vec::new(), &[]);
        }
        c.turn();
        c.drain_agent_inbox(&agent);
        let heard = c.drain_framework_inbox(&fw);
        let last = heard
            .iter()
            .filter_map(|event| event.update.as_ref())
            .last();
        assert_eq!(last.unwrap().status.state(), TaskState::TaskFinished);
    }
}

#[test]
fn the_first_message_to_an_agent_is_registered() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework_with("web", |info| info.failover_timeout = None);
    let (agent, _) = running(&mut c, &fw, "t");
    c.loses_session(&agent);
    c.disconnects(&fw);
    // The removed framework's task has ended, which must not be reported before the session is
    // established.
    let back = c.reregisters(&agent, Vec::new(), &[]);
    assert_eq!(c.cpus(&back), [4.0, 0.0, 0.0]);
}

/// Found by the simulator: the framework received `TASK_UNREACHABLE` from an earlier master.
#[test]
fn a_task_unreachable_before_a_restart_is_reported_when_it_returns() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    let (agent, t) = running(&mut c, &fw, "t");
    c.loses_session(&agent);
    c.pass(75 * SECOND, &[]);
    c.update(&fw);
    c.lost_agent(&fw);
    c.master_restarts();
    let fw = c.resubscribes(&fw);
    c.reregisters(
        &agent,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_eq!(c.update(&fw).1, TaskState::TaskRunning);
    c.turn();
    c.offers(&fw);
}
