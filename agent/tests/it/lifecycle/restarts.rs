//! Restart policies, backoff, and the updates that they cause.

use allotment_agent::internal::core::{AgentInput, ContainerOutcome, UsageReading};
use allotment_proto::allot::LaunchStep;
use allotment_proto::allot::lifecycle_status::Phase;
use allotment_proto::details;
use allotment_proto::mesos::TaskState;
use serde_json::json;

use super::group::{GroupFixture, member};
use super::{address, lifecycle};

fn pull_failure() -> ContainerOutcome {
    ContainerOutcome::NotStarted {
        step: LaunchStep::Image,
        message: "no such image".to_owned(),
    }
}

#[test]
fn the_policy_and_the_exit_status_decide_whether_a_task_restarts() {
    for (restart, code, state) in [
        ("NEVER", 1, TaskState::TaskFailed),
        ("ON_FAILURE", 0, TaskState::TaskFinished),
        ("ON_FAILURE", 1, TaskState::TaskRunning),
        ("ALWAYS", 0, TaskState::TaskRunning),
    ] {
        let mut g = GroupFixture::running("t", &json!({"restart": restart}));
        assert_eq!(g.shown("t").sequence, 1, "a quick start is one update");
        g.exits("t", code);
        assert_eq!(g.status("t").state(), state, "{restart} {code}");
    }
}

#[test]
fn the_backoff_doubles_up_to_its_maximum_and_a_long_run_resets_it() {
    let mut g = GroupFixture::running(
        "t",
        &json!({"restart": "ALWAYS", "max_backoff_seconds": 25}),
    );
    let first = g.launches["t"].clone();
    g.exits("t", 1);
    for seconds in [10, 20, 25, 25_u32] {
        g.did(&["start t"]);
        g.started("t");
        g.exits("t", 1);
        assert_eq!(g.shown("t").backoff_seconds(), f64::from(seconds));
        g.wait(u64::from(seconds) - 1);
        g.agent_restarts();
        g.did(&[]);
        g.wait(1);
    }
    g.did(&["start t"]);
    g.started("t");
    let (shown, latest) = (g.shown("t"), &g.launches["t"]);
    assert_eq!((shown.restarts(), shown.ready()), (5, true));
    assert_eq!(shown.previous_run.unwrap().exit.unwrap().code, Some(1));
    assert_eq!(latest.sandbox, first.sandbox);
    assert_ne!(latest.container, first.container);
    g.wait(50);
    g.exits("t", 1);
    g.did(&["start t"]);
}

#[test]
fn a_failed_launch_is_retried_with_backoff_and_is_no_restart() {
    let mut g = GroupFixture::of(vec![member("t", &json!({"retry_launch": true}))]);
    g.did(&["start t"]);
    g.ends("t", pull_failure());
    let (status, shown) = (g.status("t"), g.shown("t"));
    assert_eq!(status.state(), TaskState::TaskStarting);
    assert!(status.message().ends_with("no such image"), "{status:?}");
    assert_eq!(shown.phase(), Phase::Backoff);
    assert_eq!(shown.failed_step(), LaunchStep::Image);
    g.wait(10);
    g.did(&["start t"]);
    g.started("t");
    let shown = g.shown("t");
    assert_eq!((shown.restarts(), shown.launch_error), (0, None));

    let mut g = GroupFixture::of(vec![member("t", &json!({}))]);
    g.ends("t", pull_failure());
    assert_eq!(g.status("t").state(), TaskState::TaskFailed);
}

#[test]
fn a_launch_that_died_with_the_agent_is_repeated_at_once() {
    let mut g = GroupFixture::of(vec![member("t", &json!({}))]);
    g.did(&["start t"]);
    g.agent_restarts();
    g.ends("t", ContainerOutcome::NeverStarted);
    g.did(&["start t"]);
}

#[test]
fn a_kill_during_backoff_ends_the_task_at_once_with_its_last_exit() {
    let mut g = GroupFixture::running("t", &json!({"restart": "ALWAYS"}));
    g.exits("t", 1);
    g.exits("t", 7);
    g.kill("t", 30);
    g.did(&["start t", "release network"]);
    assert_eq!(g.status("t").state(), TaskState::TaskKilled);
    let shown = g.shown("t");
    assert_eq!(shown.phase(), Phase::Ended);
    assert_eq!(shown.run.unwrap().exit.unwrap().code, Some(7));
}

#[test]
fn a_crash_loop_without_a_framework_queues_two_updates_and_registers_the_newest() {
    let mut g = GroupFixture::running("t", &json!({"restart": "ALWAYS", "max_backoff_seconds": 1}));
    g.acknowledges = false;
    for _ in 0..100 {
        g.exits("t", 1);
        g.wait(1);
        g.started("t");
    }
    assert_eq!(g.agent.core.overview().updates_pending, 2);
    let register = g.agent_restarts();
    let reported = details::decode(register.tasks[0].details.as_ref().unwrap());
    assert_eq!(lifecycle(&reported.statuses[0]).restarts(), 100);
    assert_eq!(address(&reported.statuses[0]), Some("10.213.0.2"));
}

#[test]
fn cpu_time_adds_up_over_restarts() {
    let mut g = GroupFixture::running("t", &json!({"restart": "ALWAYS"}));
    let mut seconds = Vec::new();
    for _ in 0..2 {
        g.wait(10);
        let reading = UsageReading {
            cpu_seconds: 3.0,
            memory_bytes: 1,
        };
        let container = g.container("t");
        let (framework, id) = g.agent.core.task_of(&container).unwrap();
        let readings = vec![(container, reading)];
        g.agent.feed(AgentInput::UsageSampled { readings });
        let history = g.agent.core.usage_history(&framework, &id);
        seconds.push(history.last().unwrap().1.cpu_seconds);
        g.exits("t", 1);
        g.started("t");
    }
    assert_eq!(seconds, [3.0, 6.0]);
}
