//! The limits of users, and the longest run times of roles.

use std::time::Duration;

use allotment_batch::internal::core::{QueueInput, QueueRecord, QueueReply};
use allotment_proto::internal::allot::{JobSelection, JobSpec};
use allotment_proto::policy::{RunTime, TaskPolicy};
use allotment_test_cluster::{Behavior, TestAgentSpec};

use super::{submit_as, submitted};
use crate::common::{ClusterQueue, key, settings};

const MINUTE: Duration = Duration::from_secs(60);

/// A queue with one agent, whose master runs freely.
fn site() -> ClusterQueue {
    let mut queue = ClusterQueue::start();
    let cluster = &mut queue.core.cluster;
    cluster.resume_master_timers();
    cluster.set_behavior(|_| Behavior::runs_until_killed());
    cluster.add_agent(TestAgentSpec::new("here", "cpus:16;mem:16000;gpus:4"));
    queue
}

/// The number of tasks that run after this time.
fn running_after(queue: &mut ClusterQueue, seconds: u64) -> usize {
    queue.now = queue.now + Duration::from_secs(seconds);
    queue
        .step(QueueInput::Tick)
        .core
        .cluster
        .running_tasks()
        .count()
}

#[track_caller]
fn assert_why(queue: &ClusterQueue, cluster: u32, part: &str) {
    let why = queue.core.explain_usage_limits(key(cluster, 0)).join("; ");
    assert!(why.contains(part), "{why}");
}

#[test]
fn a_users_limit_covers_all_accounts_and_no_other_user() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("u", "cpus:3");
    let shared = "accounting_group = g\naccounting_group_user = v";
    for account in ["", "accounting_group = g", "nice_user = true", shared] {
        submitted(&mut queue, &format!("{account}\nqueue 2"));
    }
    assert_eq!(running_after(&mut queue, 1), 3);
    assert_eq!(queue.core.n_over_usage_limit(), 5);
    submit_as(&mut queue, "v", &format!("{shared}\nqueue 5"));
    assert_eq!(running_after(&mut queue, 1), 8);

    let first = queue.core.cluster.tasks()[0].id.clone();
    queue.core.cluster.exit_task(&first, 0);
    assert_eq!(running_after(&mut queue, 1), 8);
    assert_why(&queue, 3, "`allot job limit set u --cpus 4`");
    queue.core.cluster.set_user_limit("u", "cpus:4");
    assert_eq!(running_after(&mut queue, 1), 9);
    queue.core.cluster.set_user_limit("u", "");
    assert_eq!(running_after(&mut queue, 1), 12);
}

#[test]
fn the_default_applies_to_each_amount_that_a_user_lacks() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("*", "cpus:2;gpus:1");
    queue.core.cluster.set_user_limit("u", "cpus:5");
    submitted(&mut queue, "request_gpus = 1\nqueue 3");
    assert_eq!(running_after(&mut queue, 1), 1);
    submitted(&mut queue, "queue 9");
    submit_as(&mut queue, "v", "queue 9");
    assert_eq!(running_after(&mut queue, 1), 5 + 2);
}

#[test]
fn a_job_that_alone_exceeds_the_limit_reserves_nothing() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("u", "cpus:4");
    submit_as(&mut queue, "v", "queue");
    submitted(&mut queue, "request_cpus = 16\nqueue");
    assert_eq!(running_after(&mut queue, 120), 1);
    assert_why(&queue, 2, "limited to 4 cpus: this job alone requests 16");
    submit_as(&mut queue, "v", "queue 15");
    assert_eq!(running_after(&mut queue, 1), 16);
}

#[test]
fn all_nodes_of_parallel_jobs_count() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("u", "cpus:4");
    for memory in [100, 200] {
        let head =
            format!("universe = parallel\nrequest_memory = {memory}\nmachine_count = 1\nqueue");
        submitted(
            &mut queue,
            &format!("{head}\nmachine_count = 2\nrequest_cpus = 2\nqueue"),
        );
    }
    assert_eq!(running_after(&mut queue, 1), 0);
    assert_why(&queue, 1, "alone requests 5");
    queue.core.cluster.set_user_limit("u", "cpus:9");
    assert_eq!(running_after(&mut queue, 10), 3);
}

#[test]
fn a_limit_holds_after_the_queue_and_the_master_restart() {
    let (mut queue, directory) = (site(), tempfile::tempdir().unwrap());
    queue.core.cluster.set_user_limit("u", "cpus:2");
    submitted(&mut queue, "queue 5");
    assert_eq!(running_after(&mut queue, 1), 2);
    queue.restart(directory.path(), settings());
    assert_eq!(running_after(&mut queue, 10), 2);
    queue.core.cluster.fail_over_master(Duration::from_secs(1));
    submit_as(&mut queue, "v", "queue");
    assert_eq!(running_after(&mut queue, 60), 3);
}

#[test]
fn a_longer_run_time_is_rejected_in_the_role_and_its_subroles() {
    let mut queue = site();
    queue.core.cluster.set_max_run_time("eng", Some(MINUTE));
    queue
        .core
        .cluster
        .set_max_run_time("eng/web", Some(9 * MINUTE));
    let assert_rejected = |replies: Vec<QueueReply>| {
        let is_named = matches!(&replies[..], [QueueReply::Refused(it)] if it.to_string().contains("role eng (1m)"));
        assert!(is_named, "{replies:?}");
    };
    for group in ["eng", "eng.web"] {
        let lines = format!("accounting_group = {group}\nqueue\n+MaxRuntime = 61\nqueue");
        assert_rejected(submit_as(&mut queue, "u", &lines));
    }
    submitted(
        &mut queue,
        "accounting_group = eng\n+MaxRuntime = 60\nqueue",
    );
    submitted(&mut queue, "+MaxRuntime = 61\nqueue");
    assert_eq!(running_after(&mut queue, 1), 2);
    queue.step(QueueInput::Edit {
        ticket: 1,
        selection: JobSelection {
            clusters: vec![1],
            ..JobSelection::default()
        },
        changes: Box::new(JobSpec {
            runtime_seconds: Some(61),
            ..JobSpec::default()
        }),
    });
    assert_rejected(queue.answers());
}

#[test]
fn a_longer_job_that_was_queued_before_waits_until_the_limit_is_raised() {
    let mut queue = site();
    queue.core.cluster.set_user_limit("u", "cpus:0.5");
    submitted(&mut queue, "+MaxRuntime = 120\nqueue");
    queue.core.cluster.set_max_run_time("*", Some(MINUTE));
    queue.core.cluster.set_user_limit("u", "");
    assert_eq!(running_after(&mut queue, 10), 0);
    assert_why(&queue, 1, "`allot role max-time set '*' 2m`");
    queue.core.cluster.set_max_run_time("*", Some(2 * MINUTE));
    assert_eq!(running_after(&mut queue, 1), 1);
}

#[test]
fn a_job_without_a_run_time_declares_the_limit_and_is_stopped_there() {
    let mut queue = site();
    queue.core.cluster.set_max_run_time("*", Some(MINUTE));
    submitted(&mut queue, "queue");
    submitted(&mut queue, "universe = scheduler\nqueue");
    assert_eq!(running_after(&mut queue, 50), 2);
    let policy = TaskPolicy::read(&queue.core.cluster.tasks()[0].info);
    assert_eq!(policy.unwrap().unwrap().run_time, RunTime::AtMost(MINUTE));
    assert_eq!(running_after(&mut queue, 30), 1, "a DAG runner is exempt");
    assert_eq!(queue.core.counts().timed_out, 1);
    let reason = queue
        .effects
        .persist
        .iter()
        .find_map(|record| match record {
            QueueRecord::Ended(_, end) => end.reason.as_ref(),
            _ => None,
        });
    assert!(reason.unwrap().contains("longest run time of role * (1m)"));
}

#[test]
fn a_job_without_a_run_time_avoids_an_agent_that_leaves_before_the_limit() {
    let mut queue = site();
    queue.step(QueueInput::Tick);
    queue.core.cluster.set_max_run_time("*", Some(60 * MINUTE));
    queue
        .core
        .cluster
        .schedule_maintenance("here", queue.now + 30 * MINUTE, None);
    submitted(&mut queue, "queue");
    submitted(&mut queue, "+MaxRuntime = 60\nqueue");
    assert_eq!(running_after(&mut queue, 10), 1);
    assert_eq!(queue.state(1, 0), "idle");
}
