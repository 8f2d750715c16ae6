//! Agents with scheduled maintenance are vacated in time, and only when necessary.

use crate::common::{AGENT, ServicesScenario};
use crate::scenarios::{secs, web};

#[test]
fn an_agent_is_vacated_before_maintenance_without_losing_health() {
    let mut w = web();
    w.add_agent("a3", AGENT, &[]);
    assert_eq!(w.tasks_per_agent()["a1"], 2);
    w.schedule_maintenance("a1", secs(3600));
    w.run_for(3);
    assert_eq!(
        (w.tasks_per_agent()["a1"], w.vacated.len()),
        (2, 0),
        "an hour is long"
    );
    w.pass(secs(2700));
    assert!(w.wants_offers, "replacements come first");
    assert!(w.kills().is_empty());
    w.settle();
    let per_agent = w.tasks_per_agent();
    assert_eq!((per_agent["a1"], per_agent["a2"] + per_agent["a3"]), (0, 3));
    assert_eq!(w.vacated.len(), 1, "the operator hears that it is empty");
    // Nothing new is launched there until the window has ended.
    w.ask("PUT", "/v2/apps/web", r#"{"instances":6}"#);
    w.run_for(2);
    assert_eq!((w.tasks_per_agent()["a1"], w.running().len()), (0, 6));
    w.pass(secs(900 + 3600));
    w.cancel_maintenance("a1");
    w.ask("PUT", "/v2/apps/web", r#"{"instances":7}"#);
    w.settle();
    assert_eq!(w.tasks_per_agent()["a1"], 1);
}

#[test]
fn where_nothing_else_is_free_instances_stay_and_changes_go_on() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.post(r#"{"id":"/only","cmd":"serve","cpus":0.1,"instances":2}"#);
    w.settle();
    w.schedule_maintenance("a1", secs(60));
    w.run_for(5);
    assert_eq!((w.running().len(), w.kills().len()), (2, 0));
    let why = w.why("/only")["lines"].to_string();
    assert!(
        why.contains("maintenance window starting at 2027-"),
        "{why}"
    );
    w.ask("PUT", "/v2/apps/only", r#"{"instances":1}"#);
    w.run_for(2);
    assert_eq!((w.running().len(), w.deployments()), (1, 0));
    w.cancel_maintenance("a1");
    w.run_for(2);
    assert_eq!(
        (w.running().len(), w.queue().as_array().unwrap().len()),
        (1, 0)
    );
}

#[test]
fn a_new_process_continues_vacating() {
    let mut w = web();
    w.schedule_maintenance("a1", secs(60));
    w.offer();
    w.launches_run();
    let leaving: Vec<_> = w.tasks.values().filter(|live| live.kill_wanted).collect();
    assert!(!leaving.is_empty() && leaving.iter().all(|live| live.agent.as_str() == "a1"));
    w.restart();
    // The master repeats its inverse offer only in its next round.
    w.kills_end();
    assert_eq!(
        (w.tasks_per_agent()["a1"], w.tasks_per_agent()["a2"]),
        (0, 3)
    );
    let launched = w
        .tasks
        .keys()
        .filter(|task| task.as_str().ends_with("._app.1"));
    assert_eq!(launched.count(), 3, "no replacement was replaced");
    let away = w.store.keys().filter(|key| key.starts_with("away/"));
    assert_eq!(away.count(), 1);
    let replacements = w.running();
    w.pass(secs(40));
    w.cancel_maintenance("a1");
    w.offer();
    assert!(w.tasks.keys().eq(&replacements));
    assert!(!w.store.keys().any(|key| key.starts_with("away/")));
}

#[test]
fn maintenance_cancelled_during_a_master_outage_is_forgotten() {
    let mut w = web();
    w.deactivate("a2");
    w.schedule_maintenance("a1", secs(60));
    w.settle();
    w.disconnect();
    w.cancel_maintenance("a1");
    w.reconnect();
    w.run_for(40);
    assert_eq!(w.running().len(), 3);
    assert!(w.queue().as_array().unwrap().is_empty());
}
