//! Scenario tests of failures that are not the job's fault, on the queue's pure core.

use std::time::Duration;

use crate::common::{
    ClusterQueue, TestQueue, exited, files, framework, key, settings, spec, update,
};
use allotment_batch::internal::core::{
    JobAction, OutputTransferError, QueueCore, QueueEffect, QueueInput, QueueRecord, QueueReply,
    StoredQueue,
};
use allotment_framework_sdk::api::{InverseOffer, Reason, TaskState, Unavailability};
use allotment_framework_sdk::{Call, Update};
use allotment_proto::internal::allot::{
    JobSelection, JobSpec, JobVariable, JobVariables, StringList,
};
use allotment_types::{TaskId, Timestamp};

fn failed(task: &TaskId, state: TaskState, reason: Reason, message: &str) -> Update {
    Update {
        reason: Some(reason),
        message: Some(message.to_owned()),
        ..update(task, state)
    }
}

#[test]
fn an_externally_killed_run_is_requeued() {
    for (state, reason) in [
        // The node is drained, or an operator killed the task.
        (TaskState::TaskKilled, Reason::ExecutorTerminated),
        (TaskState::TaskKilled, Reason::AgentDraining),
        (
            TaskState::TaskGoneByOperator,
            Reason::AgentRemovedByOperator,
        ),
        // The machine was short of memory.
        (TaskState::TaskFailed, Reason::ContainerLimitation),
    ] {
        let mut queue = TestQueue::new();
        queue.submit(spec(), 1);
        let task = queue.offer("cpus:1; mem:128").remove(0);
        let end = failed(&task.id, state, reason, "somebody did it");
        queue.update(end.clone());
        let view = queue.core.show(key(1, 0)).unwrap();
        assert_eq!(view.state, "idle", "{state:?} {reason:?}");
        assert!(view.reason.unwrap().contains("somebody did it"));
        let calls = queue.calls();
        assert!(calls.contains(&end.acknowledgement().unwrap()), "{calls:?}");
        assert_eq!(queue.offer("cpus:1; mem:128").len(), 1);
    }
}

fn missing(names: &[&str]) -> OutputTransferError {
    OutputTransferError::Missing(names.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn a_failure_that_left_no_output_is_retried_as_a_failure() {
    let mut queue = ClusterQueue::start();
    let template = JobSpec {
        transfer_output: Some(StringList {
            items: vec!["result".to_owned()],
        }),
        max_retries: Some(1),
        ..spec()
    };
    queue.submit(template, 1);
    for try_ in ["first", "last"] {
        let task = queue.offer("cpus:1; mem:128").remove(0);
        queue.exit(&task.id, 3);
        assert_eq!(
            queue.transfers().len(),
            1,
            "{try_}: it may have left some of it"
        );
        queue.step(QueueInput::Transferred {
            task: task.id,
            outcome: Err(missing(&["result"])),
        });
    }
    let ended = queue.ended().remove(0);
    assert_eq!((ended.success, ended.exit_code), (false, Some(3)));
}

#[test]
fn a_success_without_output_is_held_with_its_exit_code() {
    let mut queue = ClusterQueue::start();
    let template = JobSpec {
        transfer_output: Some(StringList {
            items: vec!["a".to_owned(), "b/".to_owned()],
        }),
        ..spec()
    };
    queue.submit(template, 1);
    let task = queue.offer("cpus:1; mem:128").remove(0);
    queue.exit(&task.id, 0);
    queue.step(QueueInput::Transferred {
        task: task.id,
        outcome: Err(missing(&["a", "b/"])),
    });
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!((view.hold_code, view.exit_code), (Some(12), Some(0)));
    let reason = view.reason.unwrap();
    assert!(
        reason.contains("exited with code 0") && reason.contains("a, b/"),
        "{reason}"
    );
}

#[test]
fn a_job_reruns_if_its_output_is_lost_with_its_agent() {
    let with_output = JobSpec {
        output: Some("/home/o".to_owned()),
        ..spec()
    };
    let ended = |queue: &mut TestQueue| {
        queue.submit(with_output.clone(), 1);
        let task = queue.offer("cpus:1; mem:128").remove(0);
        queue.update(Update {
            sandbox: Some(files(&[])),
            ..exited(&task.id, 0)
        });
        task.id
    };
    let mut queue = TestQueue::new();
    ended(&mut queue);
    queue.step(QueueInput::AgentLost("A2".parse().unwrap()));
    assert_eq!(queue.state(1, 0), "running");
    queue.step(QueueInput::AgentLost("A1".parse().unwrap()));
    assert_eq!(queue.state(1, 0), "idle");
    // The same, reported through reconciliation after a period without a master.
    let mut queue = TestQueue::new();
    let task = ended(&mut queue);
    queue.update(update(&task, TaskState::TaskFinished));
    assert_eq!(queue.state(1, 0), "running", "it was said again");
    queue.update(crate::common::lost(&task, Reason::Reconciliation));
    assert_eq!(queue.state(1, 0), "idle");
    // The agent is connected, but has deleted the sandbox.
    let mut queue = TestQueue::new();
    let task = ended(&mut queue);
    queue.step(QueueInput::Transferred {
        task,
        outcome: Err(OutputTransferError::Gone("no sandbox".to_owned())),
    });
    assert_eq!(queue.state(1, 0), "idle");
}

#[test]
fn input_that_a_restarted_queue_cannot_serve_any_more_is_fetched_by_another_run() {
    let mut queue = TestQueue::new();
    queue.submit(spec(), 1);
    let task = queue.offer("cpus:1; mem:128").remove(0);
    let mut durable = StoredQueue {
        framework: Some(framework()),
        next_cluster: 2,
        ..StoredQueue::default()
    };
    for record in std::mem::take(&mut queue.effects.persist) {
        match record {
            QueueRecord::Cluster(id, stored) => durable.clusters.push((id, *stored)),
            QueueRecord::Job(key, stored) => {
                durable.jobs.insert(key, *stored);
            }
            _ => {}
        }
    }
    queue.now = queue.now + Duration::from_secs(1);
    queue.core = QueueCore::recover(settings(), durable, queue.now);
    queue.step(QueueInput::Subscribed(framework()));
    let refused = |task: &TaskId| {
        let reason = Reason::ContainerLaunchFailed;
        failed(task, TaskState::TaskFailed, reason, "cannot fetch http://x")
    };
    queue.update(refused(&task.id));
    assert_eq!(queue.state(1, 0), "idle");
    let again = queue.offer("cpus:1; mem:128").remove(0);
    queue.update(refused(&again.id));
    assert_eq!(queue.state(1, 0), "held", "this process gave the address");
}

fn edit(queue: &mut TestQueue, changes: JobSpec) -> QueueReply {
    queue.answers();
    queue.step(QueueInput::Edit {
        ticket: 1,
        selection: JobSelection {
            clusters: vec![1],
            ..JobSelection::default()
        },
        changes: Box::new(changes),
    });
    queue.answers().remove(0)
}

#[test]
fn a_job_that_was_held_for_its_memory_can_be_given_more() {
    let mut queue = TestQueue::new();
    queue.submit(spec(), 1);
    let task = queue.offer("cpus:1; mem:128").remove(0);
    let reason = Reason::ContainerLimitationMemory;
    queue.update(failed(&task.id, TaskState::TaskFailed, reason, "too much"));
    let more = JobSpec {
        memory_mib: Some(512),
        ..JobSpec::default()
    };
    let answer = edit(&mut queue, more.clone());
    let acted = |changed, unchanged| QueueReply::Acted { changed, unchanged };
    assert_eq!(answer, acted(1, 0));
    let durable = queue
        .effects
        .persist
        .iter()
        .rev()
        .find_map(|record| match record {
            QueueRecord::Job(_, stored) => stored.edits.clone(),
            _ => None,
        });
    assert_eq!(durable, Some(more.clone()));
    assert_eq!(edit(&mut queue, more), acted(0, 1));
    queue.act(JobAction::Release, &[1]);
    assert!(queue.offer("cpus:1; mem:511").is_empty());
    // Editing an idle job also moves it in the idle queue.
    let less = JobSpec {
        memory_mib: Some(256),
        ..JobSpec::default()
    };
    assert_eq!(edit(&mut queue, less), acted(1, 0));
    assert_eq!(queue.offer("cpus:1; mem:256").len(), 1);
    assert_eq!(queue.core.show(key(1, 0)).unwrap().memory_mib, 256);
    let other = JobSpec {
        accounting_group: Some("other".to_owned()),
        ..JobSpec::default()
    };
    assert!(matches!(edit(&mut queue, other), QueueReply::Refused(_)));
}

fn unavailable_at(start: Timestamp) -> Unavailability {
    Unavailability {
        start,
        duration: Some(Duration::from_secs(3600)),
    }
}

#[test]
fn a_job_with_a_run_time_starts_only_where_it_can_finish() {
    let long = JobSpec {
        runtime_seconds: Some(600),
        ..spec()
    };
    let mut queue = TestQueue::new();
    queue.submit(long, 1).submit(spec(), 1);
    let mut offer = crate::common::offer(1, "A1", "cpus:2; mem:256");
    offer.unavailability = Some(unavailable_at(queue.now + Duration::from_secs(500)));
    queue.step(QueueInput::Offers(vec![offer]));
    let tasks = queue.launched();
    assert_eq!(tasks.len(), 1);
    assert_eq!(tasks[0].name, "2.0", "whoever does not say goes anywhere");
    let mut offer = crate::common::offer(2, "A1", "cpus:2; mem:256");
    offer.unavailability = Some(unavailable_at(queue.now + Duration::from_secs(700)));
    queue.step(QueueInput::Offers(vec![offer]));
    assert_eq!(queue.launched().len(), 1);
    // For a planned maintenance window, the queue reports whether it will have vacated the agent by
    // then.
    let ask = |queue: &mut TestQueue, agent: &str, secs| {
        queue.step(QueueInput::InverseOffers(vec![InverseOffer {
            id: "O9".parse().unwrap(),
            agent: agent.parse().unwrap(),
            unavailability: unavailable_at(queue.now + Duration::from_secs(secs)),
        }]));
        queue.calls().remove(0)
    };
    assert!(matches!(
        ask(&mut queue, "A2", 1),
        Call::AcceptInverse { .. }
    ));
    assert!(matches!(
        ask(&mut queue, "A1", 900),
        Call::DeclineInverse { .. }
    ));
    queue.update(exited(&tasks[0].id, 0)).calls();
    assert!(matches!(
        ask(&mut queue, "A1", 900),
        Call::AcceptInverse { .. }
    ));
    assert!(matches!(
        ask(&mut queue, "A1", 9),
        Call::DeclineInverse { .. }
    ));
}

#[test]
fn jobs_with_long_environments_start_in_several_calls() {
    let text = "x".repeat(100 * 1024);
    let template = JobSpec {
        environment: Some(JobVariables {
            items: vec![JobVariable {
                name: "DATA".to_owned(),
                value: text,
            }],
        }),
        ..spec()
    };
    let mut queue = TestQueue::new();
    queue.submit(template, 300).calls();
    let mut launched = 0;
    for _ in 0..40 {
        let calls_before = queue.calls();
        assert!(calls_before.is_empty(), "{}", calls_before.len());
        queue.step(QueueInput::Offers(vec![crate::common::offer(
            1,
            "A1",
            "cpus:300; mem:100000",
        )]));
        for call in queue.calls() {
            if let Call::Accept {
                tasks, refuse_for, ..
            } = call
            {
                assert!(tasks.len() <= 11, "{} tasks of 100 KiB", tasks.len());
                launched += tasks.len();
                let rest = Duration::from_secs(if launched < 300 { 0 } else { 5 });
                assert_eq!(refuse_for, Some(rest), "the rest is wanted at once");
            }
        }
        if launched == 300 {
            break;
        }
    }
    assert_eq!(launched, 300);
    assert!(
        !queue
            .effects
            .then
            .iter()
            .any(|effect| matches!(effect, QueueEffect::Call(_)))
    );
}

#[test]
fn oversized_arguments_and_environments_are_rejected_at_submission() {
    let with = |items: Vec<String>| JobSpec {
        arguments: Some(StringList { items }),
        ..spec()
    };
    let piece = "x".repeat(100 * 1024);
    for (template, part) in [
        (
            with(vec!["x".repeat(128 * 1024)]),
            "an argument is 131072 bytes",
        ),
        (with(vec![piece; 70]), "put them in files"),
    ] {
        let mut queue = TestQueue::new();
        queue.submit(template, 1);
        let QueueReply::Refused(refusal) = queue.answers().remove(0) else {
            panic!("it was taken");
        };
        assert!(refusal.to_string().contains(part), "{refusal}");
    }
}

#[test]
fn a_job_survives_an_outage_shorter_than_the_grace_period() {
    let mut queue = TestQueue::new();
    queue.submit(spec(), 1);
    let task = queue.offer("cpus:1; mem:128").remove(0);
    let state_after = |queue: &mut TestQueue, seconds: u64| {
        queue.now = queue.now + Duration::from_secs(seconds);
        queue.step(QueueInput::Tick).state(1, 0)
    };
    queue.update(update(&task.id, TaskState::TaskRunning));
    queue.update(update(&task.id, TaskState::TaskUnreachable));
    assert_eq!(state_after(&mut queue, 50), "running");
    queue.update(update(&task.id, TaskState::TaskRunning));
    assert_eq!(state_after(&mut queue, 50), "running");

    // A repeated report does not extend the period.
    queue.update(update(&task.id, TaskState::TaskUnreachable));
    let deadline = queue.now + settings().unreachable_grace;
    assert_eq!(state_after(&mut queue, 50), "running");
    queue.update(update(&task.id, TaskState::TaskUnreachable));
    assert!(queue.core.next_deadline().unwrap() <= deadline);
    assert_eq!(state_after(&mut queue, 10), "idle");
    assert_eq!(queue.offer("cpus:1; mem:128").len(), 1);
}

#[test]
fn a_restart_of_the_queue_does_not_become_the_start_of_a_running_job() {
    let (mut queue, directory) = (TestQueue::new(), tempfile::tempdir().unwrap());
    let without_log = JobSpec {
        log: None,
        ..spec()
    };
    queue.submit(without_log, 1);
    let task = queue.offer("cpus:1; mem:1024").remove(0).id;
    let launched = queue.now;
    queue.update(update(&task, TaskState::TaskRunning));
    queue.restart(directory.path(), settings());
    queue.now = launched + Duration::from_secs(3600);
    queue.update(update(&task, TaskState::TaskRunning));
    let started = queue.core.show(key(1, 0)).unwrap().started_at.unwrap();
    assert!((started - launched.as_secs_f64()).abs() < 0.5, "{started}");
}

#[test]
fn an_edit_can_give_a_cluster_its_first_throttle() {
    let mut throttled = JobSpec::default();
    allotment_batch::internal::job_options::of_mut(&mut throttled).array_throttle = Some(1);
    let limited = JobSpec {
        max_running: Some(1),
        ..JobSpec::default()
    };
    for changes in [throttled, limited] {
        let mut queue = TestQueue::new();
        queue.submit(spec(), 3).step(QueueInput::Edit {
            ticket: 1,
            selection: JobSelection {
                clusters: vec![1],
                ..Default::default()
            },
            changes: Box::new(changes),
        });
        assert_eq!(queue.offer("cpus:4; mem:4096").len(), 1);
    }
}
