//! Instances get traffic once they are ready, and lose it before they are killed.

use allotment_framework_sdk::api::TaskState;
use allotment_services::core::ServicesInput;
use allotment_services::core::health::HealthProbeOutcome;

use crate::common::ServicesScenario;
use crate::scenarios::{WEB, secs, serving};

const CHECKED: &str =
    r#"{"id":"/web","cmd":"serve","cpus":0.5,"instances":1,"healthChecks":[{"protocol":"HTTP"}]}"#;

fn refused() -> HealthProbeOutcome {
    HealthProbeOutcome::Failed("refused".to_owned())
}

fn statuses(w: &mut ServicesScenario) -> Vec<String> {
    let told = std::mem::take(&mut w.events).into_iter();
    let told = told.filter(|told| told.kind == "status_update_event");
    told.map(|told| told.body["taskStatus"].as_str().unwrap().to_owned())
        .collect()
}

fn launch(w: &mut ServicesScenario) {
    w.offer();
    w.launches_run();
    w.step(ServicesInput::Tick);
}

#[test]
fn every_kind_of_stop_withdraws_first_and_kills_after_the_delay() {
    for (method, target, body, n) in [
        ("PUT", "/v2/apps/web", r#"{"instances":1}"#, 2),
        ("PUT", "/v2/apps/web", r#"{"cmd":"serve 2"}"#, 3),
        ("POST", "/v2/apps/web/restart", "", 3),
        ("DELETE", "/v2/apps/web/tasks?host=host-a1", "", 1),
        (
            "DELETE",
            "/v2/apps/web/tasks?host=host-a1&scale=true",
            "",
            1,
        ),
        ("DELETE", "/v2/apps/web", "", 3),
    ] {
        let mut w = serving(WEB);
        w.events.clear();
        assert_eq!(w.ask(method, target, body).status, 200);
        w.settle();
        let withdrawn: Vec<_> = w
            .readiness
            .iter()
            .filter(|(_, is_ready)| !is_ready)
            .map(|(task, _)| task.clone())
            .collect();
        assert_eq!(withdrawn.len(), n, "{target}");
        assert_eq!(
            statuses(&mut w)
                .iter()
                .filter(|state| *state == "TASK_KILLING")
                .count(),
            n
        );
        w.pass(secs(4));
        assert_eq!(w.kills(), [], "{target}");
        w.pass(secs(1));
        assert!(w.kills().len() == n && w.kills().iter().all(|task| withdrawn.contains(task)));
        w.settle();
        assert_eq!((w.deployments(), w.core().stats().killed), (0, n as u64));
    }
}

#[test]
fn a_replacement_is_listed_once_it_is_healthy_and_before_the_old_one_goes() {
    let mut w = serving(CHECKED);
    let old = w.running();
    assert_eq!(w.tasks[&old[0]].task.labels["allot.readiness"], "framework");
    w.ask("PUT", "/v2/apps/web", r#"{"cmd":"serve 2"}"#);
    (w.events, w.readiness) = Default::default();
    launch(&mut w);
    w.probes_end(&refused());
    let new = w.shown("/web", "TASK_STARTING");
    assert_eq!(
        (new.len(), w.shown("/web", "TASK_RUNNING")),
        (1, old.clone())
    );
    assert!(statuses(&mut w).is_empty() && w.readiness.is_empty());
    w.pass(secs(1));
    w.probes_end(&HealthProbeOutcome::Status(200));
    assert_eq!(statuses(&mut w), ["TASK_RUNNING", "TASK_KILLING"]);
    assert_eq!(
        w.readiness,
        [(new[0].clone(), true), (old[0].clone(), false)]
    );
    assert_eq!(
        (
            w.shown("/web", "TASK_RUNNING"),
            w.shown("/web", "TASK_KILLING")
        ),
        (new, old)
    );
    assert_eq!(w.get("/v2/apps/web")["app"]["tasksRunning"], 1);
}

#[test]
fn readiness_follows_the_checks_and_is_repeated_after_a_failover() {
    let mut w = serving(CHECKED);
    let task = w.running().remove(0);
    for (outcome, is_ready) in [(refused(), false), (HealthProbeOutcome::Status(200), true)] {
        w.pass(secs(60));
        w.probes_end(&outcome);
        assert_eq!(w.readiness.pop(), Some((task.clone(), is_ready)));
    }
    w.readiness.clear();
    w.restart();
    assert_eq!((&w.readiness, w.kills()), (&vec![(task, true)], vec![]));
}

#[test]
fn a_withdrawal_survives_a_failover_and_waits_for_a_master() {
    let mut w = serving(WEB);
    w.ask("PUT", "/v2/apps/web", r#"{"instances":2}"#);
    let withdrawn = w.shown("/web", "TASK_KILLING");
    w.pass(secs(3));
    w.readiness.clear();
    w.restart();
    assert_eq!(w.readiness, [(withdrawn[0].clone(), false)]);
    assert_eq!(w.shown("/web", "TASK_KILLING"), withdrawn);
    w.disconnect();
    w.pass(secs(60));
    w.step(ServicesInput::Tick);
    w.reconnect();
    assert_eq!(w.kills(), []);
    w.pass(secs(5));
    assert_eq!(w.kills(), withdrawn);
    w.settle();
    assert_eq!((w.tasks.len(), w.deployments()), (2, 0));
}

#[test]
fn there_is_no_delay_where_no_traffic_can_be_lost() {
    for fields in [r#""ports":[]"#, r#""labels":{"ALLOT_SHUTDOWN_DELAY":"0"}"#] {
        let mut w = serving(&format!(r#"{{"id":"/web","cmd":"serve",{fields}}}"#));
        w.ask("DELETE", "/v2/apps/web", "");
        assert_eq!(w.kills().len(), 1, "{fields}");
    }
    let mut w = serving(WEB);
    w.ask("PUT", "/v2/apps/web", r#"{"instances":4}"#);
    w.offer();
    w.ask("PUT", "/v2/apps/web?force=true", r#"{"instances":3}"#);
    assert_eq!((w.kills().len(), w.kills()), (1, w.staging()));
}

#[test]
fn a_withdrawn_instance_that_exits_is_no_failure() {
    let mut w = serving(WEB);
    w.ask("PUT", "/v2/apps/web", r#"{"instances":2}"#);
    let task = w.shown("/web", "TASK_KILLING").remove(0);
    w.update(&task, TaskState::TaskFailed);
    assert_eq!((w.deployments(), w.core().stats().ended), (0, 0));
}

#[test]
fn an_instance_without_checks_waits_for_its_port() {
    for (label, waits_for_ever) in [(r#","ALLOT_WAIT_FOR_PORT":"true""#, true), ("", false)] {
        let mut w = serving(WEB);
        w.post(&format!(
            r#"{{"id":"/p","container":{{"docker":{{"image":"x"}},"portMappings":[]}},"networks":[{{"mode":"container/bridge"}}],
            "labels":{{"ALLOT_PUBLISH":"80:80,443:443"{label}}}}}"#
        ));
        launch(&mut w);
        let mut ports = std::collections::BTreeSet::new();
        for second in 0..20 {
            assert_eq!(w.deployments(), usize::from(waits_for_ever || second <= 15));
            if second == 5 {
                w.restart();
                w.step(ServicesInput::Tick);
            }
            ports.extend(
                w.probes
                    .iter()
                    .map(|probe| (probe.port, probe.may_be_proxied)),
            );
            w.probes_end(&refused());
            w.pass(secs(1));
        }
        assert!(
            ports.len() == 2 && ports.iter().all(|(_, is_proxied)| *is_proxied),
            "{ports:?}"
        );
        assert_eq!(
            w.why("/p")["lines"].to_string().contains("refused"),
            waits_for_ever
        );
        w.probes_end(&HealthProbeOutcome::Connected);
        assert_eq!((w.deployments(), w.readiness.pop().unwrap().1), (0, true));
        w.pass(secs(60));
        assert_eq!(w.probes, []);
    }
}
