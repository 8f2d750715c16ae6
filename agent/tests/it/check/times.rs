//! The timing of checks, which results count, and the state that survives an agent restart.

use std::time::Duration;

use allotment_agent::internal::core::{
    AgentEffect, AgentInput, CheckKind, CheckProbe, CheckProbeResult, ContainerId, Record,
};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{
    self, CheckInfo, HealthCheck, TaskInfo, TaskState, TaskStatus, check_info,
};

use super::health;
use crate::support::story::{AgentCoreFixture, secs, task};

/// A running task with that health check, whose delay has passed.
fn checked(a: &mut AgentCoreFixture, info: TaskInfo) -> ContainerId {
    a.launch(vec![info]);
    let container = a.starts("t");
    a.started(&container);
    a.acknowledged_update("t", TaskState::TaskRunning);
    a.wait(secs(15) - Duration::from_millis(1));
    a.nothing_else();
    a.wait(Duration::from_millis(1));
    probes(a);
    container
}

fn probes(a: &mut AgentCoreFixture) -> CheckProbe {
    match a.next() {
        AgentEffect::Probe { probe, timeout, .. } => {
            assert_eq!(timeout, secs(20));
            probe
        }
        other => panic!("{other:?}"),
    }
}

fn probed(
    a: &mut AgentCoreFixture,
    container: &ContainerId,
    kind: CheckKind,
    probed: CheckProbeResult,
) {
    a.feed(AgentInput::Probed {
        container: container.clone(),
        kind,
        probed,
    });
}

fn health_update(a: &mut AgentCoreFixture, healthy: bool) -> TaskStatus {
    let status = a.acknowledged_update("t", TaskState::TaskRunning);
    assert_eq!(status.reason(), Reason::TaskHealthCheckStatusUpdated);
    assert_eq!(status.healthy, Some(healthy), "{status:?}");
    status
}

#[test]
fn a_health_check_reports_its_first_success_and_each_change() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(health(3)));
    let container = checked(&mut a, info);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(200),
    );
    health_update(&mut a, true);
    for answer in [204, 399] {
        a.wait(secs(10));
        let probe = probes(&mut a);
        assert!(
            matches!(probe, CheckProbe::Http { ref path, port: 8080, .. } if path == "/health")
        );
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Http(answer),
        );
        a.nothing_else();
    }
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(500),
    );
    let sick = health_update(&mut a, false);
    assert!(sick.message().contains("1 of 3"), "{sick:?}");
    assert!(sick.message().contains("500"), "{sick:?}");
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(200),
    );
    health_update(&mut a, true);
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
    a.nothing_else();
}

#[test]
fn failures_within_the_grace_period_do_not_count_and_so_many_in_a_row_kill() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(HealthCheck {
        grace_period_seconds: Some(30.0),
        ..health(2)
    }));
    let container = checked(&mut a, info);
    // 15 and 25 seconds after the start.
    for _ in 0..2 {
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Refused,
        );
        a.nothing_else();
        a.wait(secs(10));
        probes(&mut a);
    }
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    health_update(&mut a, false);
    a.wait(secs(10));
    probes(&mut a);
    let why = CheckProbeResult::Failed("no response within 20s".to_owned());
    probed(&mut a, &container, CheckKind::Health, why);
    assert_eq!(a.next(), AgentEffect::Terminate(container.clone()));
    let last = health_update(&mut a, false);
    assert!(last.message().contains("2 of 2"), "{last:?}");
    // No more probes of a task that is being killed.
    a.wait(secs(4));
    a.nothing_else();
    a.exits(&container, 143);
    let end = a.acknowledged_update("t", TaskState::TaskKilled);
    assert_eq!(end.healthy, Some(false));
    assert_eq!(end.reason(), Reason::TaskHealthCheckStatusUpdated);
}

#[test]
fn a_check_reports_changed_results_and_never_kills() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.check = Some(Box::new(CheckInfo {
        r#type: Some(check_info::Type::Tcp.into()),
        tcp: Some(check_info::Tcp { port: 9000 }),
        ..Default::default()
    }));
    let container = checked(&mut a, info);
    let succeeded = |status: &TaskStatus| {
        let found = status.check_status.as_ref().unwrap();
        found.tcp.as_ref().unwrap().succeeded
    };
    for (found, expected) in [
        (CheckProbeResult::Refused, Some(false)),
        (CheckProbeResult::Connected, Some(true)),
        (CheckProbeResult::Failed("too late".to_owned()), None),
    ] {
        for news in [true, false] {
            probed(&mut a, &container, CheckKind::Check, found.clone());
            if news {
                let status = a.acknowledged_update("t", TaskState::TaskRunning);
                assert_eq!(status.reason(), Reason::TaskCheckStatusUpdated);
                assert_eq!(succeeded(&status), expected);
                assert_eq!(status.healthy, None);
            }
            a.nothing_else();
            a.wait(secs(10));
            probes(&mut a);
        }
    }
    a.exits(&container, 0);
    a.acknowledged_update("t", TaskState::TaskFinished);
}

#[test]
fn a_disconnected_framework_gets_only_the_latest_result() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(health(1000)));
    let container = checked(&mut a, info);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(200),
    );
    let first = a.update("t", TaskState::TaskRunning);
    for _ in 0..50 {
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Http(500),
        );
    }
    assert_eq!(a.core.overview().updates_pending, 2);
    a.acknowledge(&first);
    let last = health_update(&mut a, false);
    assert!(last.message().contains("50 of 1000"), "{last:?}");
}

#[test]
fn a_probe_that_could_not_run_is_not_counted_and_is_retried_soon() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(health(1)));
    let container = checked(&mut a, info);
    let why = CheckProbeResult::NotAttempted("the agent lost track of the command".to_owned());
    probed(&mut a, &container, CheckKind::Health, why);
    a.nothing_else();
    // Retried before the next interval, because the task did not cause the failure.
    a.wait(secs(1));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(200),
    );
    health_update(&mut a, true);
}

#[test]
fn checks_go_on_after_a_restart_of_the_agent() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(health(1)));
    let container = checked(&mut a, info);
    a.dies_and_returns();
    a.is_back();
    a.started(&container);
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    assert_eq!(a.next(), AgentEffect::Terminate(container));
}

/// A slow-starting task with a grace period of one minute, of which a quarter has passed.
fn slow_starter(a: &mut AgentCoreFixture) -> ContainerId {
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(HealthCheck {
        grace_period_seconds: Some(60.0),
        ..health(1)
    }));
    let container = checked(a, info);
    probed(a, &container, CheckKind::Health, CheckProbeResult::Refused);
    a.nothing_else();
    container
}

#[test]
fn a_grace_period_counts_from_the_launch_across_agent_restarts() {
    let mut a = AgentCoreFixture::registered();
    let container = slow_starter(&mut a);
    // 15 seconds after the start, and then 25, 35, 45 and 55.
    for _ in 0..4 {
        a.dies_and_returns();
        a.is_back();
        a.started(&container);
        a.wait(secs(10));
        probes(&mut a);
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Refused,
        );
        a.nothing_else();
    }
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    assert_eq!(a.next(), AgentEffect::Terminate(container));
}

#[test]
fn the_grace_period_restarts_if_an_older_agent_recorded_no_start() {
    let mut a = AgentCoreFixture::registered();
    let container = slow_starter(&mut a);
    for record in &mut a.records {
        if let Record::Progress(progress) = record {
            assert!(progress.running_since_ns.take().is_some());
        }
    }
    a.dies_and_returns();
    a.is_back();
    a.started(&container);
    for pause in [15, 10, 10, 10, 10] {
        a.wait(secs(pause));
        probes(&mut a);
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Refused,
        );
        a.nothing_else();
    }
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    assert_eq!(a.next(), AgentEffect::Terminate(container));
}

#[test]
fn the_first_success_ends_the_grace_period_and_failures_keep_counting() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(HealthCheck {
        grace_period_seconds: Some(600.0),
        ..health(2)
    }));
    let container = checked(&mut a, info);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Http(200),
    );
    health_update(&mut a, true);
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    health_update(&mut a, false);
    a.dies_and_returns();
    a.is_back();
    a.started(&container);
    a.wait(secs(10));
    probes(&mut a);
    probed(
        &mut a,
        &container,
        CheckKind::Health,
        CheckProbeResult::Refused,
    );
    assert_eq!(a.next(), AgentEffect::Terminate(container));
    let last = health_update(&mut a, false);
    assert!(last.message().contains("2 of 2"), "{last:?}");
}

#[test]
fn times_of_0_and_without_end_mean_what_they_mean_in_mesos() {
    let mut a = AgentCoreFixture::registered();
    let mut info = task("t", "cpus:1");
    info.health_check = Some(Box::new(HealthCheck {
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.0),
        timeout_seconds: Some(0.0),
        grace_period_seconds: Some(f64::MAX),
        ..health(1)
    }));
    a.launch(vec![info]);
    let container = a.starts("t");
    a.started(&container);
    let endless = |a: &mut AgentCoreFixture| match a.next() {
        AgentEffect::Probe { timeout, .. } => assert_eq!(timeout, Duration::MAX),
        other => panic!("{other:?}"),
    };
    endless(&mut a);
    a.acknowledged_update("t", TaskState::TaskRunning);
    for _ in 0..3 {
        a.wait(secs(20));
        probed(
            &mut a,
            &container,
            CheckKind::Health,
            CheckProbeResult::Refused,
        );
        // Probes run immediately, but not in a busy loop.
        a.nothing_else();
        a.wait(Duration::from_millis(10));
        endless(&mut a);
    }
}

#[test]
fn negative_times_are_rejected() {
    let mut a = AgentCoreFixture::registered();
    let before = Some(mesos::DurationInfo { nanoseconds: -5 });
    let mut grace = task("grace", "cpus:1");
    grace.kill_policy = Some(mesos::KillPolicy {
        grace_period: before,
    });
    let mut completion = task("completion", "cpus:1");
    completion.max_completion_time = before;
    a.launch(vec![grace, completion]);
    for (task, name) in [
        ("grace", "kill_policy.grace_period"),
        ("completion", "max_completion_time"),
    ] {
        let end = a.acknowledged_update(task, TaskState::TaskError);
        assert!(
            end.message().contains(&format!("{name} of -5 ns")),
            "{end:?}"
        );
    }
}
