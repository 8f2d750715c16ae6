use allotment_proto::allot::{TaskExit, UsageAmounts};

use super::*;

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_secs(seconds)
}

fn user1() -> UsageAccount {
    UsageAccount::new("eng", "user1", "batch")
}

fn open_meter(seconds: u64, origin: MeterOrigin) -> (Meter, UsageOutbox) {
    let resources = "cpus:2;mem:100;gpus:1".parse().unwrap();
    (
        Meter::new(at(seconds), user1(), &resources, origin),
        UsageOutbox::new(7),
    )
}

fn reading(cpu_seconds: f64, mib: u64) -> UsageReading {
    UsageReading {
        cpu_seconds,
        memory_bytes: mib << 20,
    }
}

fn exit(cpu_seconds: u64, peak_mib: u64) -> TaskExit {
    TaskExit {
        user_cpu_ns: cpu_seconds * 1_000_000_000,
        max_rss_bytes: peak_mib << 20,
        ..TaskExit::default()
    }
}

fn amounts(seconds: f64, used: Option<(f64, f64)>) -> UsageAmounts {
    UsageAmounts {
        allocated_core_seconds: 2.0 * seconds,
        allocated_mib_seconds: 100.0 * seconds,
        allocated_gpu_seconds: seconds,
        used_core_seconds: used.map(|(cpu, _)| cpu),
        used_mib_seconds: used.map(|(_, memory)| memory),
        tasks_started: 0,
    }
}

fn hours(mut outbox: UsageOutbox) -> Vec<(u64, UsageAmounts)> {
    let lines = outbox.due(at(0)).unwrap().lines;
    lines.iter().map(|line| (line.hour, line.amounts)).collect()
}

#[test]
fn a_task_that_exits_before_its_first_sample_is_counted_and_split_at_the_hour() {
    let (mut meter, mut outbox) = open_meter(3599, MeterOrigin::Launched);
    meter.on_exit(&exit(4, 10));
    meter.charge(at(3603), &mut outbox);
    assert_eq!(
        hours(outbox),
        [
            (0, amounts(1.0, Some((1.0, 10.0)))),
            (3600, amounts(3.0, Some((3.0, 30.0))))
        ]
    );
}

#[test]
fn cpu_time_is_counted_once_across_a_low_sample_an_exit_and_an_agent_restart() {
    for (origin, cpu) in [(MeterOrigin::Launched, 9.0), (MeterOrigin::Recovered, 3.0)] {
        let (mut meter, mut outbox) = open_meter(0, origin);
        for (time, cpu) in [(5, 5.0), (10, 1.0), (15, 8.0)] {
            meter.on_reading(at(time), reading(cpu, 10));
            meter.charge(at(time), &mut outbox);
        }
        meter.on_exit(&exit(9, 99));
        meter.charge(at(16), &mut outbox);
        assert_eq!(hours(outbox), [(0, amounts(16.0, Some((cpu, 160.0))))]);
    }
}

#[test]
fn a_destroyed_container_is_charged_by_its_samples() {
    let (mut meter, mut outbox) = open_meter(0, MeterOrigin::Launched);
    meter.on_reading(at(5), reading(2.0, 10));
    meter.on_exit(&TaskExit {
        signal: Some(libc::SIGKILL),
        ..exit(500, 99)
    });
    meter.charge(at(6), &mut outbox);
    assert_eq!(hours(outbox), [(0, amounts(6.0, Some((2.0, 60.0))))]);
}

#[test]
fn clock_steps_charge_ten_minutes_at_most_and_unmeasured_use_stays_unknown() {
    let (mut meter, mut outbox) = open_meter(0, MeterOrigin::Launched);
    meter.charge(at(3_601_000), &mut outbox);
    meter.charge(at(3_600_500), &mut outbox);
    assert_eq!(hours(outbox), [(3_600_000, amounts(600.0, None))]);
}

#[test]
fn a_report_is_resent_unchanged_until_it_is_recorded() {
    let mut outbox = UsageOutbox::new(7);
    outbox.count_task(at(0), user1());
    let first = outbox.due(at(0)).unwrap();
    outbox.count_task(at(1), user1());
    assert_eq!(outbox.due(at(5)), None);
    assert_eq!(
        outbox.due(at(10)),
        Some(UsageReport {
            sent_at: 10,
            ..first
        })
    );
    outbox.on_recorded(1);
    assert_eq!(outbox.due(at(20)).unwrap().sequence, 2);
    outbox.on_recorded(1);
    outbox.count_task(at(21), user1());
    let last: Vec<_> = outbox
        .drain(at(22))
        .iter()
        .map(|report| report.sequence)
        .collect();
    assert_eq!(last, [2, 3]);
}

#[test]
fn the_backlog_is_bounded() {
    let mut outbox = UsageOutbox::new(7);
    assert_eq!(outbox.due(at(0)), None);
    for hour in 0..20_000 {
        outbox.count_task(at(hour * 3600), user1());
    }
    let n_lines: usize = outbox
        .drain(at(0))
        .iter()
        .map(|report| report.lines.len())
        .sum();
    assert_eq!(n_lines, outbox::LINES_MAX);
}

#[test]
fn a_long_history_is_bounded_and_keeps_memory_peaks() {
    let mut history = UsageHistory::default();
    for time in 1..=10_000 {
        history.push(at(time), reading(1.0, if time == 3 { 50 } else { 1 }));
        assert!(history.points().len() <= history::POINTS_MAX);
    }
    assert_eq!(history.points()[0], (at(64), reading(1.0, 50)));
    assert_eq!(
        history.points().last(),
        Some(&(at(10_000), reading(1.0, 1)))
    );
}

#[test]
fn the_user_is_the_label_then_a_personal_principal_then_the_unix_user() {
    let labels = mesos::Labels {
        labels: vec![mesos::Label {
            key: OWNER_LABEL.to_owned(),
            value: Some("user1".to_owned()),
        }],
    };
    let command = mesos::CommandInfo {
        user: Some("www".to_owned()),
        ..Default::default()
    };
    for (labels, principal, command, user) in [
        (Some(&labels), "user2", Some(&command), "user1"),
        (None, "user2", Some(&command), "user2"),
        (None, "batch", Some(&command), "www"),
        (None, "batch", None, "root"),
    ] {
        let framework = mesos::FrameworkInfo {
            name: "batch".to_owned(),
            user: "root".to_owned(),
            principal: Some(principal.to_owned()),
            ..Default::default()
        };
        assert_eq!(usage_account(&framework, &[], labels, command).user, user);
    }
}
