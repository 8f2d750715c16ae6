//! Database tests other than crashes: formats of earlier versions, and event logs that cannot be
//! written.

use std::fs;
use std::io::Read as _;
use std::path::Path;

use crate::common::{framework, key, settings};
use allotment_batch::internal::core::{JobAction, QueueCore, QueueInput, QueueRecord};
use allotment_batch::internal::store::QueueStore;
use allotment_proto::internal::allot::{JobContainer, JobSelection, JobSpec};
use allotment_types::Timestamp;
use redb::ReadableDatabase as _;

const META: redb::TableDefinition<'_, &str, &[u8]> = redb::TableDefinition::new("meta");

/// `format_1/queue.redb.gz` was left by `kill -9` of version 1: cluster 1 has ended, one job of it
/// with a retry; of cluster 2 one job is held, two run, one waits for more memory than there is, and
/// one was removed; 3.0 has ended.
#[test]
fn a_queue_of_format_1_is_fully_recovered() {
    let directory = tempfile::tempdir().unwrap();
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/format_1/queue.redb.gz");
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(fs::File::open(packed).unwrap())
        .read_to_end(&mut bytes)
        .unwrap();
    fs::write(directory.path().join("queue.redb"), bytes).unwrap();
    assert_eq!(
        stored_format(directory.path()),
        None,
        "it is from before there was one"
    );

    let (mut store, durable) = QueueStore::open(directory.path(), 1000).unwrap();
    assert_eq!((durable.next_cluster, durable.clusters.len()), (4, 1));
    let (past, more) = store.reader().history(&Default::default(), 100).unwrap();
    let past: Vec<String> = past
        .iter()
        .map(|past| format!("{} {} {}", past.key, past.end.success, past.end.starts))
        .collect();
    assert_eq!(
        past,
        ["2.4 false 0", "3.0 true 1", "1.1 false 2", "1.0 true 1"]
    );
    assert!(!more);
    assert!(
        store.has_unwritten_logs(),
        "its event log lay in a folder that is not here"
    );

    let now = Timestamp::from_secs(1_800_000_000);
    let mut core = QueueCore::recover(settings(), durable, now);
    let states: Vec<(String, u64, i32)> = (0..4)
        .map(|proc| core.show(key(2, proc)).unwrap())
        .map(|job| (job.state, job.memory_mib, job.priority))
        .collect();
    let state = |word: &str, memory, priority| (word.to_owned(), memory, priority);
    assert_eq!(
        states,
        [
            state("held", 16, 3),
            state("running", 16, 3),
            state("running", 16, 3),
            state("idle", 102_400, -1)
        ]
    );
    let shown = core.show(key(2, 1)).unwrap();
    assert_eq!(shown.attributes[0].value, "\"fixture\"");
    // It then keeps working as a current queue.
    let _subscribed = core.step(now, QueueInput::Subscribed(framework()));
    let released = core.step(
        now,
        QueueInput::Act {
            ticket: 0,
            action: JobAction::Release,
            selection: JobSelection {
                all: Some(true),
                ..JobSelection::default()
            },
            reason: None,
        },
    );
    store.commit(released.persist).unwrap();
    drop(store);
    assert_eq!(stored_format(directory.path()), Some(1));
    let (_, durable) = QueueStore::open(directory.path(), 1000).unwrap();
    assert_eq!(QueueCore::recover(settings(), durable, now).idle(), 2);
}

/// The format version that is stored in the queue in `directory`.
fn stored_format(directory: &Path) -> Option<u32> {
    let db = redb::Database::open(directory.join("queue.redb")).unwrap();
    let meta = db.begin_read().unwrap().open_table(META).unwrap();
    let format = meta.get("format").unwrap()?;
    Some(u32::from_be_bytes(format.value().try_into().unwrap()))
}

#[test]
fn a_queue_of_a_later_format_is_refused_and_left_as_it_is() {
    let directory = tempfile::tempdir().unwrap();
    drop(QueueStore::open(directory.path(), 5).unwrap());
    assert_eq!(stored_format(directory.path()), Some(1));
    let db = redb::Database::open(directory.path().join("queue.redb")).unwrap();
    let later = db.begin_write().unwrap();
    let later_one = 11_u32.to_be_bytes();
    later
        .open_table(META)
        .unwrap()
        .insert("format", later_one.as_slice())
        .unwrap();
    later.commit().unwrap();
    drop(db);

    let refused = QueueStore::open(directory.path(), 5)
        .unwrap_err()
        .to_string();
    for part in ["has format 11", "up to format 10", "start the version that"] {
        assert!(refused.contains(part), "{refused}");
    }
    assert_eq!(stored_format(directory.path()), Some(11));
}

#[test]
fn a_fraction_of_a_gpu_raises_the_format_version_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let (mut queue, mut spec) = (crate::common::TestQueue::new(), crate::common::spec());
    let half = allotment_types::Fixed::from_thousandths(500);
    allotment_batch::internal::submit::spec::set_gpus(&mut spec, half);
    queue
        .submit(spec, 1)
        .restart(directory.path(), crate::common::settings());
    assert_eq!(stored_format(directory.path()), Some(7));
    assert!(queue.offer("cpus:1; mem:4096").is_empty());
    let stored = queue.core.job(crate::common::key(1, 0)).unwrap();
    assert_eq!(stored.size.gpus_milli, 500);
}

#[test]
fn a_container_job_raises_the_format_version() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, _) = QueueStore::open(directory.path(), 5).unwrap();
    let mut queue = crate::common::TestQueue::new();
    queue.submit(crate::common::spec(), 1);
    store
        .commit(std::mem::take(&mut queue.effects.persist))
        .unwrap();
    drop(store);
    assert_eq!(stored_format(directory.path()), Some(1));
    let container = JobContainer {
        image: "debian".to_owned(),
        ..Default::default()
    };
    let spec = JobSpec {
        container: Some(container),
        ..crate::common::spec()
    };
    queue.submit(spec.clone(), 1);
    let (mut store, _) = QueueStore::open(directory.path(), 5).unwrap();
    store
        .commit(std::mem::take(&mut queue.effects.persist))
        .unwrap();
    drop(store);
    assert_eq!(stored_format(directory.path()), Some(2));
    let (store, durable) = QueueStore::open(directory.path(), 5).unwrap();
    drop(store);
    assert_eq!(durable.clusters[1].1.template.as_ref(), Some(&spec));
    assert_eq!(
        stored_format(directory.path()),
        Some(2),
        "opening changes nothing"
    );
}

fn text(log: &Path, text: &str) -> QueueRecord {
    QueueRecord::Log {
        user: None,
        machine: None,
        path: log.to_string_lossy().into_owned(),
        text: format!("{text}\n...\n"),
    }
}

#[test]
fn failed_log_writes_are_retried() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("l");
    let data = directory.path().join("data");
    let (mut store, _) = QueueStore::open(&data, 5).unwrap();
    // Simulate a full disk.
    std::os::unix::fs::symlink("/dev/full", &log).unwrap();
    store.commit(vec![text(&log, "one")]).unwrap();
    store.commit(vec![text(&log, "two")]).unwrap();
    store.retry_unwritten_logs().unwrap();
    assert!(store.has_unwritten_logs());
    drop(store);
    let (mut store, _) = QueueStore::open(&data, 5).unwrap();
    assert!(
        store.has_unwritten_logs(),
        "another process knows of them, too"
    );
    store.commit(vec![text(&log, "three")]).unwrap();
    fs::remove_file(&log).unwrap();
    fs::write(&log, "").unwrap();
    store.commit(vec![text(&log, "four")]).unwrap();
    assert_eq!(fs::read_to_string(&log).unwrap(), "", "the order is kept");
    store.retry_unwritten_logs().unwrap();
    assert!(!store.has_unwritten_logs());
    store.commit(vec![text(&log, "five")]).unwrap();
    let lines = fs::read_to_string(&log).unwrap().replace("...\n", "");
    assert_eq!(lines, "one\ntwo\nthree\nfour\nfive\n");
}

#[test]
fn a_recreated_log_gets_the_next_events() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("l");
    let (mut store, _) = QueueStore::open(&directory.path().join("data"), 5).unwrap();
    store.commit(vec![text(&log, "one")]).unwrap();
    fs::remove_file(&log).unwrap();
    // As a submission does.
    fs::write(&log, "").unwrap();
    store.commit(vec![text(&log, "two")]).unwrap();
    assert_eq!(fs::read_to_string(&log).unwrap(), "two\n...\n");
}

#[test]
fn a_job_that_is_left_in_the_queue_outlasts_the_history() {
    use allotment_batch::internal::core::{job::JobKey, record::StoredEnd};
    let directory = tempfile::tempdir().unwrap();
    let (mut store, _) = QueueStore::open(directory.path(), 1).unwrap();
    let key = |cluster| JobKey { cluster, proc: 0 };
    let end = |n: u32| {
        QueueRecord::Ended(
            key(n),
            Box::new(StoredEnd {
                sequence: n.into(),
                left: n == 1,
                ..StoredEnd::default()
            }),
        )
    };
    store.commit((1..=3).map(end).collect()).unwrap();
    let known =
        |store: &QueueStore| [1, 2, 3].map(|n| store.reader().show(key(n)).unwrap().is_some());
    assert_eq!(known(&store), [true, false, true]);
    store
        .commit(vec![QueueRecord::Dismissed(key(1), 1)])
        .unwrap();
    assert_eq!(known(&store), [false, false, true]);
}
