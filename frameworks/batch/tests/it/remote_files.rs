//! Jobs whose files are on a machine that the leader does not see.

use std::path::Path;
use std::sync::Arc;

use allotment_batch::internal::core::handover::HandoverCandidate;
use allotment_batch::internal::core::remote_files::FileLocation;
use allotment_batch::internal::core::submit_machine::SubmitMachine;
use allotment_batch::internal::core::{
    JobAction, OutputRoute, QueueEffect, QueueInput, QueueRecord, StoredQueue,
};
use allotment_batch::internal::store::QueueStore;
use allotment_batch::local_files::LocalFiles;
use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::{Call, LaunchStep, Update};
use allotment_proto::internal::allot::{FileTransfer, JobParallel, JobSelection, JobSpec, ProcRun};
use allotment_types::Timestamp;

use crate::common::{TestQueue, cluster, exited, framework, key, settings, spec, update};

const ROOM: &str = "cpus:4;mem:1024";

fn machine(host: &str) -> SubmitMachine {
    SubmitMachine {
        host: host.to_owned(),
        replica: format!("replica of {host}"),
        ..SubmitMachine::default()
    }
}

fn location(host: &str, is_remote: bool) -> FileLocation {
    let machine = Some(machine(host));
    FileLocation { machine, is_remote }
}

fn submitted(template: JobSpec, count: u32, is_remote: bool) -> TestQueue {
    let mut queue = TestQueue::new();
    queue.step(QueueInput::SubmitFrom {
        failures: Vec::new(),
        ticket: 0,
        request: cluster(template, count),
        locations: vec![location("far", is_remote)],
    });
    queue
}

fn with_output() -> JobSpec {
    JobSpec {
        output: Some("/home/out".to_owned()),
        log: Some("/home/log".to_owned()),
        ..spec()
    }
}

/// Stores the queue's records and starts another leader, which may not see the files.
fn take_over(queue: &mut TestQueue, directory: &Path, is_remote: bool) {
    let (mut store, _) = QueueStore::open(directory, 100).unwrap();
    let mut records = std::mem::take(&mut queue.effects.persist);
    records.push(QueueRecord::Framework(Some(framework())));
    store.commit(records).unwrap();
    drop(store);
    let stored = StoredQueue {
        remote: is_remote.then_some(1).into_iter().collect(),
        ..QueueStore::open(directory, 100).unwrap().1
    };
    *queue = TestQueue::with(settings(), stored);
}

/// Whether jobs, and whether deliveries, wait for the machine `far`.
fn awaited(queue: &TestQueue) -> (bool, bool) {
    let mut candidates = [HandoverCandidate {
        host: "far".to_owned(),
        ..HandoverCandidate::default()
    }];
    queue.core.mark_awaited(queue.now, &mut candidates);
    (candidates[0].has_jobs, candidates[0].has_deliveries)
}

fn is_acknowledged(queue: &mut TestQueue) -> bool {
    let calls = queue.calls();
    calls
        .iter()
        .any(|it| matches!(it, Call::Acknowledge { .. }))
}

#[test]
fn a_job_waits_for_its_files_without_demand_and_starts_when_they_are_found() {
    let mut queue = submitted(with_output(), 3, true);
    assert!(!queue.calls().iter().any(|it| matches!(it, Call::Revive)));
    assert!(queue.offer(ROOM).is_empty());
    let view = queue.core.show(key(1, 0)).unwrap();
    assert_eq!(
        (&*view.state, view.reason()),
        ("idle", "its files are on machine far")
    );
    assert_eq!((queue.core.idle(), queue.core.n_parked()), (3, 3));
    assert_eq!(awaited(&queue), (true, false));
    queue.act(JobAction::Hold, &[1]);
    assert_eq!((queue.core.idle(), awaited(&queue)), (0, (false, false)));
    queue.act(JobAction::Release, &[1]);
    // A check of the machine that the cluster had before a relocation changes nothing.
    queue.step(QueueInput::FilesFound(vec![(1, Arc::new(machine("old")))]));
    assert!(queue.offer(ROOM).is_empty());
    queue.step(QueueInput::FilesFound(vec![(1, Arc::new(machine("far")))]));
    assert!(queue.calls().iter().any(|it| matches!(it, Call::Revive)));
    assert_eq!(queue.offer(ROOM).len(), 3);
}

#[test]
fn a_job_without_files_starts_anywhere_but_not_in_the_leaders_directory() {
    let template = JobSpec {
        transfer_executable: Some(false),
        file_transfer: Some(FileTransfer::IfNeeded.into()),
        user: Some(Default::default()),
        ..spec()
    };
    for is_remote in [false, true] {
        let mut queue = submitted(template.clone(), 2, is_remote);
        assert_eq!(queue.offer("cpus:1;mem:128").len(), 1);
        let running = queue.core.job(key(1, 0)).unwrap().running().unwrap();
        assert_eq!(running.run.direct.directory, !is_remote);
        queue.step(QueueInput::Edit {
            ticket: 2,
            selection: JobSelection {
                clusters: vec![1],
                ..JobSelection::default()
            },
            changes: Box::new(JobSpec {
                input: Some("/home/in".to_owned()),
                ..JobSpec::default()
            }),
        });
        assert_eq!(queue.offer(ROOM).is_empty(), is_remote);
    }
}

#[test]
fn output_is_kept_through_takeovers_and_the_job_completes_once_when_it_is_delivered() {
    let directory = tempfile::tempdir().unwrap();
    let mut queue = submitted(with_output(), 1, false);
    let task = queue.offer(ROOM).remove(0).id;
    take_over(&mut queue, directory.path(), true);
    let transfer = queue.update(exited(&task, 3)).transfers().remove(0);
    let kept = format!("/kept/1/kept/{task}");
    assert_eq!(transfer.route, OutputRoute::Keep(format!("{kept}/{task}")));
    assert!(!is_acknowledged(&mut queue));
    queue.step(QueueInput::OutputKept(task.clone()));
    assert!(is_acknowledged(&mut queue) && queue.transfers().is_empty());
    assert_eq!(queue.core.accounts()[0].cores, 0.0);

    for _ in 0..2 {
        queue.step(QueueInput::AgentLost("A1".parse().unwrap()));
        queue
            .act(JobAction::Hold, &[1])
            .act(JobAction::Vacate, &[1]);
        let view = queue.core.show(key(1, 0)).unwrap();
        assert_eq!(view.reason(), "its output waits for machine far");
        assert_eq!(awaited(&queue), (false, true));
        assert!(queue.offer(ROOM).is_empty() && queue.ended().is_empty());
        take_over(&mut queue, directory.path(), true);
    }

    take_over(&mut queue, directory.path(), false);
    assert_eq!(
        queue.transfers()[0].route,
        OutputRoute::Deliver(kept.clone())
    );
    for _ in 0..2 {
        let (task, outcome) = (task.clone(), Ok(()));
        queue.step(QueueInput::Transferred { task, outcome });
    }
    let ended = queue.ended();
    assert_eq!((ended.len(), ended[0].exit_code), (1, Some(3)));
    assert_eq!((&*queue.events(), queue.core.running()), ("005", 0));
    assert!(queue.effects.then.contains(&QueueEffect::Discard(kept)));
}

#[test]
fn a_parallel_job_is_delivered_after_its_last_node_even_if_only_one_node_was_kept() {
    let template = JobSpec {
        parallel: Some(JobParallel {
            nodes: vec![ProcRun {
                count: 2,
                changes: None,
            }],
            wait_for_all: Some(true),
        }),
        ..with_output()
    };
    let (directory, mut queue) = (tempfile::tempdir().unwrap(), submitted(template, 1, false));
    let mut tasks: Vec<_> = queue.offer(ROOM).into_iter().map(|task| task.id).collect();
    tasks.sort_by_key(|task| task.as_str().ends_with("node1"));
    take_over(&mut queue, directory.path(), true);
    queue.update(exited(&tasks[1], 0));
    queue.step(QueueInput::OutputKept(tasks[1].clone()));
    take_over(&mut queue, directory.path(), false);
    let mut routes = Vec::new();
    queue.update(exited(&tasks[0], 0));
    while let Some(transfer) = queue.transfers().pop() {
        assert!(queue.ended().is_empty());
        routes.push(transfer.route);
        let (task, outcome) = (transfer.task, Ok(()));
        queue.step(QueueInput::Transferred { task, outcome });
    }
    let delivery = OutputRoute::Deliver(format!("/kept/1/kept/{}", tasks[0]));
    assert_eq!(routes, [OutputRoute::Direct, delivery]);
    assert_eq!(queue.ended().len(), 1);
}

#[test]
fn a_relocation_is_durable() {
    let (directory, mut queue) = (tempfile::tempdir().unwrap(), submitted(spec(), 1, true));
    let moves = vec![(1, location("here", false))];
    queue.step(QueueInput::Relocate { ticket: 1, moves });
    assert_eq!(queue.core.n_parked(), 0);
    take_over(&mut queue, directory.path(), false);
    assert_eq!(
        queue
            .core
            .cluster(1)
            .unwrap()
            .machine
            .as_ref()
            .unwrap()
            .host,
        "here"
    );
    assert_eq!(queue.offer(ROOM).len(), 1);
}

fn connect(queue: &mut TestQueue, hosts: &[&str]) {
    let machines = hosts.iter().copied().map(machine).collect();
    queue.core.set_connected_machines(machines);
    queue.step(QueueInput::Tick);
}

#[test]
fn jobs_start_while_their_machine_is_connected_and_its_loss_holds_none() {
    let mut queue = submitted(with_output(), 2, true);
    connect(&mut queue, &["other"]);
    assert!(queue.offer(ROOM).is_empty());
    connect(&mut queue, &["other", "far"]);
    let tasks = queue.offer(ROOM);
    let (fetching, ended) = (&tasks[0].id, &tasks[1].id);

    connect(&mut queue, &[]);
    queue.core.on_input_interrupted(fetching);
    queue.step(QueueInput::FailedStep(fetching.clone(), LaunchStep::Fetch));
    queue.update(Update {
        reason: Some(Reason::ContainerLaunchFailed),
        ..update(fetching, TaskState::TaskFailed)
    });
    assert_eq!(queue.update(exited(ended, 0)).transfers().len(), 1);
    queue.step(QueueInput::OutputKept(ended.clone()));
    assert!(queue.transfers().is_empty() && queue.offer(ROOM).is_empty());
    assert_eq!(awaited(&queue), (true, true));

    connect(&mut queue, &["far"]);
    assert!(matches!(
        queue.transfers()[0].route,
        OutputRoute::Deliver(_)
    ));
    assert_eq!(
        (awaited(&queue), queue.offer(ROOM).len()),
        ((false, false), 1)
    );
}

#[test]
fn the_leaders_agent_shares_the_files_of_a_job_only_once_they_are_found() {
    for requirements in [
        "SharesFiles",
        "target.sharesfiles",
        "TARGET.FileSystemDomain == MY.FileSystemDomain",
    ] {
        let template = JobSpec {
            requirements: Some(requirements.to_owned()),
            ..spec()
        };
        let mut queue = submitted(template, 1, true);
        connect(&mut queue, &["far"]);
        assert!(queue.offer(ROOM).is_empty(), "{requirements}");
        queue.step(QueueInput::FilesFound(vec![(1, Arc::new(machine("far")))]));
        assert_eq!(queue.offer(ROOM).len(), 1, "{requirements}");
    }
}

#[test]
fn a_fetch_from_the_earlier_leader_is_retried_even_if_its_clock_was_ahead() {
    let (directory, mut queue) = (tempfile::tempdir().unwrap(), submitted(spec(), 1, false));
    queue.now = Timestamp::from_secs(1_000_000_600);
    let task = queue.offer(ROOM).remove(0).id;
    take_over(&mut queue, directory.path(), false);
    queue.step(QueueInput::FailedStep(task.clone(), LaunchStep::Fetch));
    queue.update(Update {
        reason: Some(Reason::ContainerLaunchFailed),
        ..update(&task, TaskState::TaskFailed)
    });
    assert_eq!(queue.offer(ROOM).len(), 1);
}

#[test]
fn events_are_written_once_and_only_on_their_own_machine() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let lead_on = |host: &str, records: &[(&str, &str)]| {
        let (mut store, _) = QueueStore::open(&directory.path().join("data"), 5).unwrap();
        store.attach(Arc::new(LocalFiles::new(host, host))).unwrap();
        for (host, text) in records {
            let record = QueueRecord::Log {
                path: log.display().to_string(),
                text: (*text).to_owned(),
                user: None,
                machine: Some(Arc::new(machine(host))),
            };
            store.commit(vec![record]).unwrap();
        }
        store.retry_unwritten_logs().unwrap();
        std::fs::read_to_string(&log).ok()
    };
    // Each machine has its own file under the one path.
    let elsewhere = directory.path().join("log on a");
    assert_eq!(lead_on("a", &[("a", "1;")]).unwrap(), "1;");
    std::fs::rename(&log, &elsewhere).unwrap();
    assert_eq!(lead_on("b", &[("a", "2;"), ("a", "3;")]), None);
    assert_eq!(lead_on("b", &[("a", "4;"), ("b", "x;")]).unwrap(), "x;");
    std::fs::rename(&elsewhere, &log).unwrap();
    assert_eq!(lead_on("a", &[("a", "5;")]).unwrap(), "1;2;3;4;5;");
    assert_eq!(lead_on("a", &[]).unwrap(), "1;2;3;4;5;");
}
