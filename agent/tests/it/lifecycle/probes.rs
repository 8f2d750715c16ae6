//! Probes and hooks.

use allotment_agent::internal::core::CheckKind;
use allotment_proto::mesos::TaskState;
use serde_json::{Value, json};

use super::group::GroupFixture;

fn http() -> Value {
    json!({"http": {"port": 80}})
}

fn probe(successes: u32, failures: u32) -> Value {
    json!({"action": http(), "interval_seconds": 1, "successes": successes, "failures": failures})
}

#[test]
fn post_start_comes_first_then_the_startup_probe_then_the_others() {
    let mut g = GroupFixture::running(
        "t",
        &json!({"post_start": http(), "startup_probe": probe(1, 3), "readiness_probe": probe(1, 3)}),
    );
    g.wait(5);
    g.answers("t", CheckKind::PostStart, 200);
    g.answers("t", CheckKind::Startup, 500);
    assert!(!g.shown("t").started());
    g.agent_restarts();
    g.started("t");
    g.wait(1);
    g.answers("t", CheckKind::Startup, 200);
    g.answers("t", CheckKind::Readiness, 399);
    let shown = g.shown("t");
    assert!(shown.started() && shown.ready(), "{shown:?}");
}

#[test]
fn readiness_follows_its_thresholds_and_survives_an_agent_restart() {
    let mut g = GroupFixture::running("t", &json!({"readiness_probe": probe(2, 3)}));
    let after = |g: &mut GroupFixture, status| {
        let before = g.shown("t").sequence;
        g.wait(1);
        g.answers("t", CheckKind::Readiness, status);
        let shown = g.shown("t");
        (shown.ready(), shown.sequence - before)
    };
    assert_eq!(after(&mut g, 200), (false, 0));
    assert_eq!(after(&mut g, 200), (true, 1));
    g.agent_restarts();
    g.started("t");
    assert_eq!(after(&mut g, 503), (true, 1));
    assert_eq!(after(&mut g, 500), (true, 0));
    assert_eq!(after(&mut g, 502), (false, 1));
    assert_eq!(after(&mut g, 504), (false, 0));
    assert_eq!(
        g.shown("t").probe_failure(),
        "Readiness probe failed: the HTTP status was 502"
    );
}

#[test]
fn a_failed_liveness_probe_runs_pre_stop_and_counts_as_a_failure() {
    for (restart, state, then) in [
        ("ON_FAILURE", TaskState::TaskRunning, "start t"),
        ("NEVER", TaskState::TaskFailed, "release network"),
    ] {
        let mut liveness = probe(1, 1);
        liveness["grace_seconds"] = json!(60);
        let mut g = GroupFixture::running(
            "t",
            &json!({"restart": restart, "liveness_probe": liveness, "pre_stop": http()}),
        );
        g.wait(1);
        g.answers("t", CheckKind::Liveness, 500);
        assert!(!g.shown("t").ready());
        g.answers("t", CheckKind::PreStop, 404);
        g.wait(59);
        g.did(&["signal t"]);
        g.exits("t", 0);
        g.did(&[then]);
        assert_eq!(g.status("t").state(), state);
        let run = g.shown("t").run.unwrap();
        assert!(run.message().starts_with("Liveness probe"), "{run:?}");
    }
}

#[test]
fn a_kill_during_a_probes_stop_prevents_the_restart() {
    let mut g = GroupFixture::running("t", &json!({"restart": "ALWAYS", "post_start": http()}));
    g.answers("t", CheckKind::PostStart, 500);
    g.kill("t", 30);
    g.exits("t", 1);
    g.did(&["signal t", "release network"]);
    assert_eq!(g.status("t").state(), TaskState::TaskKilled);
}

#[test]
fn pre_stop_delays_the_signal_within_the_grace_period() {
    let sleeping = || GroupFixture::running("t", &json!({"pre_stop": {"sleep_seconds": 5}}));
    for (grace, signal_after, destroy_after) in [(30, 5, 25), (3, 3, 2)] {
        let mut g = sleeping();
        g.kill("t", grace);
        for (seconds, action) in [(signal_after, "signal t"), (destroy_after, "destroy t")] {
            g.wait(seconds - 1);
            g.did(&[]);
            g.wait(1);
            g.did(&[action]);
        }
    }
    let mut g = sleeping();
    g.kill("t", 0);
    g.did(&["signal t", "destroy t"]);
}
