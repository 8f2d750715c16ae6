//! Usage reports are recorded exactly once, summed by period and expired.

use allotment_master::internal::core::accounting::NAMESPACE;
use allotment_master::internal::core::{
    MasterInput, MasterReply, MasterRequest, MasterRequestError,
};
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::internal::allot::{
    GetUsageRequest, UsageAccount, UsageAmounts, UsageLine, UsageRecorded, UsageReport, UsageView,
};
use allotment_proto::mesos::TaskState;
use allotment_types::Timestamp;

use crate::core::cluster::{CoreTestCluster, SECOND, TestAgentHandle, record, task};

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

struct UsageScenario {
    c: CoreTestCluster,
    agent: TestAgentHandle,
    sequence: u64,
}

/// Two allocated core hours, one of them used.
fn line(hour: u64, role: &str, user: &str) -> UsageLine {
    let amounts = UsageAmounts {
        allocated_core_seconds: 7200.0,
        used_core_seconds: Some(3600.0),
        allocated_mib_seconds: 3600.0 * 512.0,
        used_mib_seconds: None,
        allocated_gpu_seconds: 3600.0,
        tasks_started: 1,
    };
    UsageLine {
        hour,
        account: UsageAccount::new(role, user, "batch"),
        amounts,
    }
}

impl UsageScenario {
    fn on_day(day: u64) -> Self {
        let mut c = CoreTestCluster::new();
        let agent = c.agent("a1", "cpus:4;mem:1024");
        let mut story = Self {
            c,
            agent,
            sequence: 0,
        };
        story.fails_over_on_day(day);
        story
    }

    fn fails_over_on_day(&mut self, day: u64) {
        self.c.now = self.c.now.max(Timestamp::from_secs(day * DAY));
        self.c.master_restarts();
        self.agent = self.c.reregisters(&self.agent, Vec::new(), &[]);
    }

    fn report(&mut self, lines: Vec<UsageLine>) -> UsageReport {
        self.sequence += 1;
        UsageReport {
            process: 1,
            sequence: self.sequence,
            sent_at: self.c.now.as_millis() / 1000,
            lines,
        }
    }

    fn delivers(&mut self, report: UsageReport) {
        let sequence = report.sequence;
        self.c
            .agent_sends(&self.agent, AgentMessageKind::Usage(report));
        self.c.pass(SECOND, &[&self.agent]);
        assert_eq!(
            self.c.agent_receives(&self.agent),
            Message::UsageRecorded(UsageRecorded { sequence })
        );
    }

    fn records(&mut self, lines: impl IntoIterator<Item = UsageLine>) {
        let report = self.report(lines.into_iter().collect());
        self.delivers(report);
    }

    fn query(&mut self, request: GetUsageRequest) -> UsageView {
        match self.c.ask(MasterRequest::GetUsage(request)) {
            Ok(MasterReply::Usage(selection)) => selection.summarize(|role| role != "hidden"),
            other => panic!("{other:?}"),
        }
    }

    fn between(&mut self, since: u64, until: u64) -> UsageView {
        self.query(GetUsageRequest {
            since: Some(since),
            until: Some(until),
            ..Default::default()
        })
    }

    fn n_tasks(&mut self) -> u64 {
        self.between(0, 1000 * DAY).total.tasks_started
    }
}

#[test]
fn a_report_counts_once_whether_the_leader_fails_before_or_after_the_commit() {
    let mut s = UsageScenario::on_day(20);
    let report = s.report(vec![line(20 * DAY, "eng", "alice")]);
    s.c.agent_sends(&s.agent, AgentMessageKind::Usage(report.clone()));
    s.c.assert_no_messages_left();
    s.fails_over_on_day(20);
    assert_eq!(s.n_tasks(), 0);
    for _ in 0..2 {
        s.c.agent_sends(&s.agent, AgentMessageKind::Usage(report.clone()));
        s.delivers(report.clone());
        s.fails_over_on_day(20);
        assert_eq!(s.n_tasks(), 1);
    }
    s.delivers(UsageReport {
        process: 2,
        ..report
    });
    assert_eq!(s.n_tasks(), 2, "a restarted agent numbers from 1 again");
}

#[test]
fn rows_are_grouped_filtered_and_limited_to_visible_roles() {
    let mut s = UsageScenario::on_day(20);
    let accounts = [
        ("eng", "alice"),
        ("eng", "bob"),
        ("eng/batch", "bob"),
        ("engine", "bob"),
        ("hidden", "bob"),
    ];
    s.records(accounts.map(|(role, user)| line(20 * DAY, role, user)));
    assert_eq!(s.n_tasks(), 4);
    let view = s.query(GetUsageRequest {
        by: vec!["user".to_owned()],
        role: Some("eng".to_owned()),
        ..Default::default()
    });
    let rows: Vec<_> = view
        .rows
        .iter()
        .map(|row| (row.user(), row.allocated_core_hours, row.used_core_hours))
        .collect();
    assert_eq!(rows, [("bob", 4.0, Some(2.0)), ("alice", 2.0, Some(1.0))]);
    let total = view.total;
    assert_eq!(
        (
            total.allocated_memory_gib_hours,
            total.used_memory_gib_hours
        ),
        (1.5, None)
    );
    assert_eq!(
        (total.allocated_gpu_hours, total.used_gpu_hours),
        (3.0, None)
    );
}

#[test]
fn every_period_sums_exactly_the_hours_it_states_while_hourly_data_expires() {
    let mut s = UsageScenario::on_day(23);
    s.records((0..72).map(|hour| line(20 * DAY + hour * HOUR, "eng", "alice")));
    s.fails_over_on_day(100);
    for n_expired in 0..30 {
        for (from, to) in (0..72)
            .step_by(5)
            .flat_map(|from| (from + 1..=72).map(move |to| (from, to)))
        {
            let [since, until] = [from, to].map(|hour| 20 * DAY + hour * HOUR);
            let view = s.between(since + 1, until - 1);
            assert_eq!(view.total.tasks_started, (view.until - view.since) / HOUR);
            assert!(view.since <= since && until <= view.until);
            assert!(from < n_expired || (view.since, view.until) == (since, until));
        }
        s.records([]);
    }
    assert_eq!(s.between(20 * DAY + HOUR, 21 * DAY).since, 20 * DAY);
    s.fails_over_on_day(421);
    s.records([]);
    assert_eq!(s.n_tasks(), 48);
    assert_eq!(
        s.between(0, DAY).warnings,
        ["usage before 1970-01-22T00:00:00Z has expired"]
    );
}

#[test]
fn a_flood_of_names_keeps_the_total_and_bounds_the_storage() {
    let mut s = UsageScenario::on_day(23);
    for hour in 0..40 {
        let name = |i| format!("{i:0250}");
        s.records((0..1000).map(|i| line(20 * DAY + hour * HOUR, &name(i), &name(hour))));
    }
    let view = s.between(20 * DAY + HOUR, 23 * DAY);
    assert_eq!((view.since, view.total.tasks_started), (20 * DAY, 40_000));
    assert_eq!(view.rows[0].user(), "(other)");
    let stored = s.c.registry.store[NAMESPACE].iter();
    let bytes: usize = stored
        .map(|(key, entry)| key.len() + entry.value.len())
        .sum();
    assert!(bytes < 18 << 20, "{bytes}");
}

#[test]
fn a_wrong_agent_clock_is_corrected_and_invalid_amounts_are_dropped() {
    let mut s = UsageScenario::on_day(20);
    let mut lines = vec![line(0, "eng", "alice"); 2];
    lines[0].account.user = "a\t\0".repeat(1000);
    lines[1].amounts.used_core_seconds = Some(f64::NAN);
    let report = s.report(lines);
    s.delivers(UsageReport {
        sent_at: 60,
        ..report
    });
    assert_eq!(
        s.between(20 * DAY, 20 * DAY + HOUR).total.used_core_hours,
        Some(1.0)
    );
}

#[test]
fn an_agent_with_tasks_that_does_not_report_is_named() {
    let mut s = UsageScenario::on_day(20);
    let mut framework = crate::core::cluster::TestFrameworkHandle {
        conn: s.c.conn(),
        id: "f".to_owned(),
        info: crate::core::cluster::info("eng"),
    };
    framework.info.id.get_or_insert_default().value = framework.id.clone();
    let mut info = task("t", &Default::default(), "cpus:1;mem:32");
    info.agent_id.value = s.agent.id.clone();
    s.c.master_restarts();
    s.agent = s.c.reregisters(
        &s.agent,
        vec![record(&framework, &info, TaskState::TaskRunning)],
        &[&framework],
    );
    assert!(s.between(0, 21 * DAY).warnings.is_empty());
    s.c.pass(130 * SECOND, &[&s.agent]);
    assert!(s.between(0, 21 * DAY).warnings[0].contains("missing from agent a1"));
    s.records([]);
    assert!(s.between(0, 21 * DAY).warnings.is_empty());
}

#[test]
fn invalid_queries_are_rejected() {
    for (since, until, by) in [(5, 5, "role"), (0, u64::MAX, "role"), (0, 5, "host")] {
        let request = GetUsageRequest {
            since: Some(since),
            until: Some(until),
            by: vec![by.to_owned()],
            ..Default::default()
        };
        let reply = CoreTestCluster::new().ask(MasterRequest::GetUsage(request));
        assert!(
            matches!(reply, Err(MasterRequestError::Invalid(_))),
            "{reply:?}"
        );
    }
}

#[test]
fn the_usage_reports_of_many_agents_are_acknowledged_in_portions() {
    let mut c = CoreTestCluster::new();
    c.checked = false;
    let all = Vec::from_iter((0..600).map(|i| c.agent(&format!("a{i}"), "cpus:4; mem:1024")));
    for sequence in 1..=2 {
        for agent in &all {
            let report = UsageReport {
                sequence,
                ..Default::default()
            };
            c.agent_sends(agent, AgentMessageKind::Usage(report));
        }
        let mut received = vec![Vec::new(); all.len()];
        for _ in 0..100 {
            c.now = c.now + SECOND / 50;
            c.step(MasterInput::Tick);
            let mut n_messages = 0;
            for (agent, received) in all.iter().zip(&mut received) {
                let messages = c.drain_agent_inbox(agent);
                n_messages += messages.len();
                received.extend(messages);
            }
            assert!(n_messages <= 64, "{n_messages} at once");
        }
        let expected = [Message::UsageRecorded(UsageRecorded { sequence })];
        assert!(received.iter().all(|it| *it == expected));
    }
}
