//! Graceful drains: replacements first, then the withdrawal.

use crate::common::ServicesScenario;
use crate::scenarios::{WEB, secs, serving};

/// Advances by this many seconds, and checks that three instances get traffic in each.
fn live_at_capacity(w: &mut ServicesScenario, seconds: u64) {
    for _ in 0..seconds {
        assert!(w.shown("/web", "TASK_RUNNING").len() >= 3);
        w.run_for(1);
    }
}

#[test]
fn a_replacement_starts_first_even_if_the_minimum_is_lower() {
    let mut w = serving(
        r#"{"id":"/web","cmd":"serve","instances":3,"upgradeStrategy":{"minimumHealthCapacity":0.5}}"#,
    );
    w.drain("a1");
    w.offer();
    assert_eq!(
        (w.staging().len(), w.shown("/web", "TASK_KILLING").len()),
        (1, 0)
    );
    w.launches_run();
    assert_eq!(
        (
            w.shown("/web", "TASK_KILLING").len(),
            w.kills().len(),
            w.vacated.len()
        ),
        (1, 0, 0)
    );
    live_at_capacity(&mut w, 6);
    assert_eq!(
        (w.tasks_per_agent()["a1"], w.tasks.len(), w.vacated.len()),
        (0, 3, 1)
    );
    assert!(
        !w.store.keys().any(|key| key.starts_with("away/")),
        "no rescind will follow"
    );
}

#[test]
fn a_drain_without_room_waits_says_why_and_can_be_cancelled() {
    let mut w = serving(WEB);
    let before = w.running();
    w.deactivate("a2");
    w.deactivate("a3");
    w.drain("a1");
    live_at_capacity(&mut w, 10);
    let why = w.why("/web")["lines"].to_string();
    assert!(
        why.contains("the drain of host-a1 waits for 1 instance: replacements"),
        "{why}"
    );
    w.activate("a1");
    w.run_for(10);
    assert_eq!(
        (w.running(), w.wants_offers, w.readiness.len()),
        (before, false, 0)
    );
}

#[test]
fn a_cancelled_drain_drops_the_replacement_that_is_not_ready() {
    let mut w = serving(
        r#"{"id":"/web","cmd":"serve","instances":3,"killSelection":"OLDEST_FIRST","healthChecks":[{"protocol":"HTTP"}]}"#,
    );
    let before = w.running();
    w.pass(secs(1));
    w.drain("a1");
    w.offer();
    w.launches_run();
    w.activate("a1");
    w.kills_end();
    assert_eq!(w.running(), before);
}

#[test]
fn a_drain_during_an_update_and_a_failover_keeps_the_capacity() {
    let mut w = serving(WEB);
    w.ask("PUT", "/v2/apps/web", r#"{"cmd":"serve 2"}"#);
    w.offer();
    w.drain("a1");
    live_at_capacity(&mut w, 2);
    w.restart();
    live_at_capacity(&mut w, 20);
    assert_eq!(
        (w.tasks_per_agent()["a1"], w.tasks.len(), w.deployments()),
        (0, 3, 0)
    );
}

#[test]
fn instances_that_cannot_move_are_left_to_the_master() {
    for (constraint, drain) in [
        (r#"["hostname","IS","host-a1"]"#, Some("kill")),
        (r#"["hostname","LIKE","host-a1"]"#, Some("kill")),
        (r#"["hostname","LIKE","host-a[12]"]"#, None),
        (r#"["hostname","UNIQUE"]"#, None),
    ] {
        let w = serving(&format!(
            r#"{{"id":"/web","cmd":"serve","constraints":[{constraint}]}}"#
        ));
        let labels = &w.tasks.values().next().unwrap().task.labels;
        assert_eq!(
            labels.get("allot.drain").map(String::as_str),
            drain,
            "{constraint}"
        );
    }
}
