//! Temporary outages of agents, masters and services processes.

use allotment_framework_sdk::api::TaskState;

use crate::common::{AGENT, CallFault, ServicesScenario};
use crate::scenarios::{secs, web};

#[test]
fn an_unreachable_task_is_replaced_at_once_and_killed_should_it_return() {
    let mut w = web();
    let lost = w.tasks_on("a2").remove(0);
    let agent = w.tasks[&lost].agent.clone();
    w.partition(&agent);
    assert!(w.wants_offers);
    w.settle();
    assert_eq!(w.running().len(), 3);
    w.heal(&agent);
    assert_eq!(w.kills(), [lost]);
}

#[test]
fn an_unreachable_task_without_a_ready_replacement_is_kept_when_it_returns() {
    for has_offer in [false, true] {
        let mut w = web();
        let lost = w.tasks_on("a2").remove(0);
        let agent = w.tasks[&lost].agent.clone();
        w.partition(&agent);
        w.pass(secs(25));
        if has_offer {
            w.offer();
        }
        let replacements = w.staging();
        assert_eq!(replacements.len(), usize::from(has_offer));
        w.restart();
        w.heal(&agent);
        assert_eq!(w.kills(), replacements);
        assert!(!w.wants_offers);
    }
}

#[test]
fn unreachable_timers_replace_and_then_forget_exactly_when_they_say() {
    let mut w = ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT);
    w.post(
        r#"{"id":"/u","cmd":"serve","cpus":0.1,
            "unreachableStrategy":{"inactiveAfterSeconds":60,"expungeAfterSeconds":120}}"#,
    );
    w.settle();
    let lost = w.running()[0].clone();
    let agent = w.tasks[&lost].agent.clone();
    w.partition(&agent);
    w.pass(secs(59));
    assert!(!w.wants_offers);
    w.pass(secs(1));
    assert!(w.wants_offers);
    w.settle();
    assert_eq!(w.running().len(), 1);
    assert_eq!(
        w.get("/v2/apps/u/tasks")["tasks"].as_array().unwrap().len(),
        2
    );
    w.pass(secs(60));
    assert_eq!(
        w.get("/v2/apps/u/tasks")["tasks"].as_array().unwrap().len(),
        1
    );
}

#[test]
fn a_task_that_returns_before_it_is_forgotten_leaves_no_surplus() {
    let mut w = ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT);
    w.post(
        r#"{"id":"/u","cmd":"serve","cpus":0.1,
            "unreachableStrategy":{"inactiveAfterSeconds":1,"expungeAfterSeconds":1000}}"#,
    );
    w.settle();
    let lost = w.running()[0].clone();
    let agent = w.tasks[&lost].agent.clone();
    w.partition(&agent);
    w.pass(secs(1));
    w.settle();
    w.heal(&agent);
    assert_eq!(w.kills().len(), 1);
    w.settle();
    assert_eq!(w.running().len(), 1);
}

#[test]
fn a_disabled_unreachable_strategy_waits() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/u","cmd":"serve","cpus":0.1,"unreachableStrategy":"disabled"}"#);
    w.settle();
    let lost = w.running()[0].clone();
    let agent = w.tasks[&lost].agent.clone();
    w.partition(&agent);
    w.pass(secs(100_000));
    assert!(!w.wants_offers);
    w.remove_agent(&agent);
    assert!(w.wants_offers, "gone is replaced");
}

#[test]
fn an_unreachable_task_is_not_probed() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(
        r#"{"id":"/h","cmd":"serve","cpus":0.1,"unreachableStrategy":"disabled",
            "healthChecks":[{"protocol":"TCP","intervalSeconds":1,"gracePeriodSeconds":0}]}"#,
    );
    w.settle();
    w.probes.clear();
    w.partition("a1");
    w.pass(secs(100));
    assert!(w.probes.is_empty() && w.kills().is_empty());
}

#[test]
fn a_new_process_finds_everything_in_the_store() {
    let mut w = web();
    w.ask("PUT", "/v2/apps/web", r#"{"cmd":"serve 2"}"#);
    w.offer();
    let first = w.staging()[0].clone();
    w.update(&first, TaskState::TaskRunning);
    let before = w.get("/v2/apps?embed=apps.tasks");
    let deployments = w.get("/v2/deployments");
    let killed = w.kills();
    let framework = w.core().framework().unwrap().clone();
    for live in w.tasks.values_mut() {
        live.kill_wanted = false;
    }
    w.restart();
    assert_eq!(w.get("/v2/apps?embed=apps.tasks"), before);
    assert_eq!(w.get("/v2/deployments"), deployments);
    assert!(
        w.tasks.keys().all(|task| w.reconciled.contains(task)),
        "all are reconciled"
    );
    assert_eq!(w.kills(), killed, "the same kills go on");
    w.settle();
    assert_eq!((w.running().len(), w.deployments()), (3, 0));
    assert_eq!(w.core().framework(), Some(&framework));
}

#[test]
fn a_crash_between_store_and_launch_is_reconciled_and_relaunched() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/v","cmd":"serve","cpus":0.1}"#);
    w.set_fault(Some(CallFault::DropOperations));
    w.offer();
    w.set_fault(None);
    let task = w.staging()[0].clone();
    w.restart();
    assert!(w.reconciled.contains(&task));
    assert!(w.tasks.is_empty());
    assert!(w.wants_offers);
    w.settle();
    assert!(w.running()[0].as_str().ends_with("._app.2"));
}

#[test]
fn nothing_is_changed_while_no_master_is_reachable_and_reads_go_on() {
    let mut w = web();
    w.disconnect();
    let refused = w.post(r#"{"id":"/x","cmd":"serve"}"#);
    assert_eq!(refused.status, 503);
    let message = refused.body.unwrap()["message"]
        .as_str()
        .unwrap()
        .to_owned();
    assert!(message.contains("connection reset") && message.contains("http://127.0.0.1:5050"));
    assert_eq!(w.get("/v2/apps")["apps"].as_array().unwrap().len(), 1);
    w.reconnect();
    assert_eq!(w.post(r#"{"id":"/x","cmd":"serve"}"#).status, 201);
}

#[test]
fn the_reconciliation_comes_back_every_ten_minutes() {
    let mut w = web();
    w.reconciled.clear();
    w.pass(secs(600));
    assert_eq!(w.reconciled.len(), 3);
}

#[test]
fn reconciliation_is_retried_until_a_restarted_master_answers() {
    let mut w = web();
    let tasks = w.running();
    w.disconnect();
    for host in ["host-a1", "host-a2"] {
        w.cluster.partition_agent(host);
    }
    w.cluster.fail_over_master(secs(0));
    w.reconnect();
    w.reconciled.clear();
    // The master waits for the tasks' agents, because any answer would be wrong until they
    // reregister.
    w.pass(secs(60));
    for task in &tasks {
        let times = w.reconciled.iter().filter(|asked| *asked == task).count();
        assert!(
            (4..=7).contains(&times),
            "{task} was asked about {times} times"
        );
    }
    // One agent came back without its task.
    w.update(&w.tasks_on("a2")[0], TaskState::TaskGone);
    w.heal("a2");
    assert!(w.wants_offers, "it is replaced at once");
    w.heal("a1");
    w.settle();
    // The next retry, at most 30 s later, gets its answer.
    w.pass(secs(30));
    w.reconciled.clear();
    w.pass(secs(100));
    assert!(w.reconciled.is_empty(), "{:?}", w.reconciled);
}

#[test]
fn a_settled_cluster_has_nothing_due_but_the_next_reconciliation() {
    let mut w = web();
    // The check of the new placement is due shortly after the launches.
    w.run_for(3);
    let next = w.core().next_deadline().unwrap();
    assert!(next.since(w.cluster.now()) > secs(500), "{next}");
}
