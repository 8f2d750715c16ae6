//! The fence against the real master: only the process that took over last can write.

use std::time::Duration;

use allotment_framework_sdk::store::VALUE_LEN_MAX;
use allotment_framework_sdk::store::fence::{Fence, FenceError, LEADER};
use allotment_framework_sdk::{Store, StoreError, StoreOp};
use allotment_proto::MESSAGE_LEN_MAX;
use tokio::sync::Notify;

use crate::election::{master, store};

fn put(key: &str, value: &str) -> (String, Option<Vec<u8>>) {
    (key.to_owned(), Some(value.into()))
}

async fn open(store: &Store) -> Fence {
    Fence::open(store.clone(), |_| {}).await.unwrap().0
}

/// Takes over, and returns what a new leader reads, as `KEY=VALUE`.
async fn inherited(store: &Store) -> Vec<String> {
    let (_, records) = Fence::open(store.clone(), |_| {}).await.unwrap();
    let text = |(key, value)| format!("{key}={}", String::from_utf8(value).unwrap());
    records.into_iter().map(text).collect()
}

/// The fence's own record: the id of its process and the number of its commits.
async fn epoch(store: &Store) -> (String, u64) {
    let entry = store.list("epoch").await.unwrap().remove(0);
    let text = str::from_utf8(&entry.value).unwrap();
    let (process, count) = text.split_once(' ').unwrap();
    (process.to_owned(), count.parse().unwrap())
}

#[tokio::test]
async fn a_successor_reads_the_last_value_of_each_key_and_no_internal_keys() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let store = store(&master);
    store.commit(&[StoreOp::put(LEADER, "me")]).await.unwrap();
    assert_eq!(inherited(&store).await, [""; 0]);

    let first = vec![put("a", "1"), put("b", "1"), put("a", "2")];
    let fence = open(&store).await.write(first).await.unwrap();
    let second = vec![("b".to_owned(), None), put("epochs", "3")];
    fence.write(second).await.unwrap();
    assert_eq!(inherited(&store).await, ["a=2", "epochs=3"]);
}

#[tokio::test]
async fn a_replaced_process_writes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let store = store(&master);
    let old = open(&store).await.write(vec![put("a", "1")]).await.unwrap();
    let new = open(&store).await;

    let late = old
        .write(vec![("a".to_owned(), None), put("b", "old")])
        .await;
    assert!(matches!(late, Err(FenceError::Replaced)), "{late:?}");
    new.write(vec![put("c", "new")]).await.unwrap();
    assert_eq!(inherited(&store).await, ["a=1", "c=new"]);
}

#[tokio::test]
async fn of_processes_that_take_over_at_once_exactly_one_can_write() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let stores = [(); 4].map(|()| store(&master));
    let fences = futures_util::future::join_all(stores.iter().map(open)).await;
    let mut written = Vec::new();
    for (n, fence) in fences.into_iter().enumerate() {
        match fence.write(vec![put(&n.to_string(), "x")]).await {
            Ok(_) => written.push(format!("{n}=x")),
            Err(error) => assert!(matches!(error, FenceError::Replaced), "{error}"),
        }
    }
    assert_eq!(written.len(), 1, "{written:?}");
    assert_eq!(inherited(&stores[0]).await, written);
}

#[tokio::test]
async fn a_commit_whose_answer_was_lost_is_neither_repeated_nor_taken_for_a_takeover() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let store = store(&master);
    let fence = open(&store).await;
    // The store after a first attempt whose response the fence did not receive.
    let (process, count) = epoch(&store).await;
    let next = format!("{process} {}", count + 1);
    let attempt = [StoreOp::put("a", "1"), StoreOp::put("epoch", next)];
    let version = store.commit(&attempt).await.unwrap();

    let fence = fence.write(vec![put("a", "1")]).await.unwrap();
    assert_eq!(store.list("a").await.unwrap()[0].version, version);
    fence.write(vec![put("b", "2")]).await.unwrap();
    assert_eq!(inherited(&store).await, ["a=1", "b=2"]);
}

#[tokio::test]
async fn opening_and_writing_wait_for_a_master() {
    let directory = tempfile::tempdir().unwrap();
    let first = master(directory.path(), 0).await;
    let port = first.url().rsplit(':').next().unwrap().parse().unwrap();
    let store = store(&first);
    first.stop().await;

    let waits = Notify::new();
    let opening = Fence::open(store.clone(), |_| waits.notify_one());
    let (opened, second) = tokio::join!(opening, async {
        waits.notified().await;
        master(directory.path(), port).await
    });
    second.stop().await;

    let mut writing = Box::pin(opened.unwrap().0.write(vec![put("a", "1")]));
    let early = tokio::time::timeout(Duration::from_millis(200), &mut writing).await;
    assert!(early.is_err(), "it returned without a master: {early:?}");
    let _third = master(directory.path(), port).await;
    writing.await.unwrap();
    assert_eq!(inherited(&store).await, ["a=1"]);
}

#[tokio::test]
async fn a_write_that_exceeds_one_message_is_stored_completely() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let store = store(&master);
    let records: Vec<_> = (0..=MESSAGE_LEN_MAX / VALUE_LEN_MAX)
        .map(|n| (format!("{n:03}"), vec![b'x'; VALUE_LEN_MAX]))
        .collect();
    let puts = records
        .iter()
        .cloned()
        .map(|(key, value)| (key, Some(value)));
    open(&store).await.write(puts.collect()).await.unwrap();
    let (_, read) = Fence::open(store, |_| {}).await.unwrap();
    assert!(read == records, "{} of {}", read.len(), records.len());
}

#[tokio::test]
async fn a_value_that_the_store_never_takes_is_an_error_and_is_not_retried() {
    let directory = tempfile::tempdir().unwrap();
    let master = master(directory.path(), 0).await;
    let store = store(&master);
    let large = ("large".to_owned(), Some(vec![0; VALUE_LEN_MAX + 1]));
    let error = open(&store)
        .await
        .write(vec![put("a", "1"), large])
        .await
        .unwrap_err();
    assert!(
        matches!(error, FenceError::Store(StoreError::TooLarge(_))),
        "{error:?}"
    );
    assert_eq!(inherited(&store).await, [""; 0]);
}
