//! The runtime against the real master's store: limits, and records named like the runtime's keys.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::runtime::axum::{Json, routing::post};
use allotment_framework_sdk::runtime::{
    self, Access, Action, Api, Basic, Entries, Explanation, Framework, Input, InputOf, KeyValue,
    Leader, Query, Routes, Running, Start, StepOf,
};
use allotment_framework_sdk::store::fence::{Fence, FenceError, reload_ops};
use allotment_framework_sdk::store::limits::GROUP_LEN_MAX;
use allotment_framework_sdk::store::{Singleton, VALUE_LEN_MAX};
use allotment_framework_sdk::{Config, Event, FrameworkId, Store, StoreOp, Timestamp};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::election::{master, store};

const ID: Singleton<FrameworkId> = Singleton::new("id");
/// While this record exists, every subscription makes an oversized one.
const POISON: &str = "poison";

/// Writes values of the given lengths, and responds with the lengths of all that it has.
struct NotesFramework {
    id: Option<FrameworkId>,
    lens: BTreeMap<String, usize>,
    /// A record that was made outside of a step.
    unsaved: Option<KeyValue>,
}

impl Framework for NotesFramework {
    type Settings = ();
    type Stored = Entries;
    type Request = Vec<(String, Option<usize>)>;
    type Response = BTreeMap<String, usize>;
    type Notice = ();
    type Record = KeyValue;
    type Effect = Action<Self::Response>;

    fn load((): (), _: Start, stored: Entries) -> anyhow::Result<Self> {
        let id = ID.read(&stored)?;
        let notes = stored.into_iter().filter(|(key, _)| key != "id");
        let lens = notes.map(|(key, value)| (key, value.len())).collect();
        let unsaved = None;
        Ok(Self { id, lens, unsaved })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.id.as_ref()
    }

    fn step(&mut self, _: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        let mut step = StepOf::<Self>::none();
        match input {
            Input::Event(Event::Subscribed { framework }) => {
                step.persist.push(ID.put(&framework).unwrap());
                self.id = Some(framework);
                if self.lens.contains_key(POISON) {
                    let oversized = vec![0; VALUE_LEN_MAX + 1];
                    step.persist.push(("confidential".into(), Some(oversized)));
                }
            }
            Input::Request(id, changes) => {
                for (key, len) in changes {
                    self.lens.remove(&key);
                    self.lens.extend(len.map(|len| (key.clone(), len)));
                    step.persist.push((key, len.map(|len| vec![b'x'; len])));
                }
                step.then.push(Action::Respond(id, self.lens.clone()));
            }
            Input::Tick => step.persist.extend(self.unsaved.take()),
            _ => {}
        }
        step
    }

    fn explain(&mut self, _: Timestamp, _: &Query) -> Vec<Explanation> {
        Vec::new()
    }
}

impl Api for NotesFramework {
    const NAME: &'static str = "tested";

    fn routes(routes: Routes<Basic<Self>>) -> Routes<Basic<Self>> {
        let change = async |leader: Leader<Basic<Self>>, Json(changes)| {
            leader.handle.ask(changes).await.map(Json)
        };
        let update = async |leader: Leader<Basic<Self>>, Json(len): Json<usize>| {
            let record = ("updated".to_owned(), Some(vec![0; len]));
            leader
                .handle
                .update(|notes| notes.unsaved = Some(record))
                .await
        };
        routes.call("/notes", Access::Public, post(change)).call(
            "/update",
            Access::Public,
            post(update),
        )
    }
}

struct StorageTestSite {
    master: allotment_master::RunningMaster,
    store: Store,
    _directory: tempfile::TempDir,
}

impl StorageTestSite {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let master = master(directory.path(), 0).await;
        Self {
            store: store(&master),
            master,
            _directory: directory,
        }
    }

    async fn start(&self) -> Running {
        let subscription = Config::new(self.master.url(), NotesFramework::NAME);
        let mut config = runtime::Config::new(subscription, ([127, 0, 0, 1], 0).into());
        config.role_if_new = "notes".parse().ok();
        config.response_timeout = None;
        let service = Basic::<NotesFramework>::default();
        runtime::serve(service, (), config).await.unwrap()
    }

    /// As `allot store rm` does.
    async fn remove(&self, key: &str) {
        let mut ops = reload_ops(&self.store.list("epoch").await.unwrap());
        ops.push(StoreOp::delete(key));
        self.store.commit(&ops).await.unwrap();
    }
}

async fn http(process: &Running, request: &str, body: &str) -> (u16, String) {
    let host = process.url().trim_start_matches("http://");
    let mut stream = tokio::net::TcpStream::connect(host).await.unwrap();
    let text = format!(
        "{request} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(text.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head[9..12].parse().unwrap(), body.to_owned())
}

/// Repeats a request until its status is one that is `wanted`.
async fn until(process: &Running, request: (&str, &str), wanted: fn(u16) -> bool) -> (u16, String) {
    for _ in 0..3000 {
        let response = http(process, request.0, request.1).await;
        if wanted(response.0) {
            return response;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{} never got the wanted status", request.0);
}

/// As a client that retries after 503.
async fn change(process: &Running, changes: Value) -> (u16, String) {
    until(process, ("POST /notes", &changes.to_string()), |it| {
        it != 503
    })
    .await
}

async fn notes(process: &Running) -> Value {
    serde_json::from_str(&change(process, json!([])).await.1).unwrap()
}

async fn metric(process: &Running, name: &str) -> u64 {
    let (_, text) = http(process, "GET /metrics", "").await;
    let line = text
        .lines()
        .find(|it| !it.starts_with('#') && it.contains(name));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

fn values(prefix: &str, n: usize, len: usize) -> Value {
    (0..n)
        .map(|i| json!([format!("{prefix}{i}"), len]))
        .collect()
}

#[tokio::test]
async fn a_request_beyond_a_limit_fails_and_leaves_nothing() {
    let site = StorageTestSite::new().await;
    let leader = site.start().await;
    assert_eq!(change(&leader, json!([["kept", 1]])).await.0, 200);
    let standby = site.start().await;
    for (changes, status, text) in [
        (
            json!([["kept", 2], ["big", 1_100_000]]),
            413,
            "big\\\" has 1100000 bytes",
        ),
        (json!([["k".repeat(1025), 1]]), 413, "the limit is 1024"),
        (json!([["", 1]]), 400, "is empty"),
        (values("group", 16, VALUE_LEN_MAX), 413, "the 16 records"),
    ] {
        for process in [&leader, &standby] {
            let response = change(process, changes.clone()).await;
            assert!(
                response.0 == status && response.1.contains(text),
                "{response:?}"
            );
            assert_eq!(notes(&leader).await, json!({ "kept": 1 }));
        }
    }
    assert_eq!(metric(&leader, "store_rejections").await, 8);
    assert_eq!(metric(&leader, "leading").await, 1);
    assert_eq!(http(&leader, "GET /health", "").await.0, 200);
}

#[tokio::test]
async fn a_direct_update_beyond_a_limit_fails_too() {
    let site = StorageTestSite::new().await;
    let process = site.start().await;
    for (len, status) in [("1", 200), ("1100000", 413)] {
        let response = until(&process, ("POST /update", len), |it| it != 503).await;
        assert_eq!(response.0, status, "{response:?}");
    }
    let stored = site.store.list("updated").await.unwrap();
    assert_eq!(stored[0].value.len(), 1);
}

#[tokio::test]
async fn concurrent_requests_are_stored_exactly_if_they_succeed() {
    let site = StorageTestSite::new().await;
    let process = site.start().await;
    let mut expected = BTreeMap::new();
    for round in 0..5 {
        notes(&process).await;
        let send = async |n: usize| {
            let len = if n == 3 * round { VALUE_LEN_MAX + 1 } else { 1 };
            let key = format!("{round}.{n}");
            let body = json!([[key, len]]).to_string();
            (key, len, http(&process, "POST /notes", &body).await)
        };
        for (key, len, response) in futures_util::future::join_all((0..16).map(send)).await {
            match (len, response.0) {
                (1, 200) => drop(expected.insert(key, len)),
                (1, 503) | (2.., 413) => {}
                _ => panic!("{key}: {response:?}"),
            }
        }
    }
    assert!(!expected.is_empty());
    assert_eq!(notes(&process).await, json!(expected));
}

#[tokio::test]
async fn a_full_namespace_rejects_growth_and_accepts_deletions() {
    let site = StorageTestSite::new().await;
    let process = site.start().await;
    // Each request is the largest group that is allowed, less its keys and overhead.
    for prefix in ["a", "b", "c"] {
        let largest = values(prefix, 16, GROUP_LEN_MAX / 16 - 35);
        assert_eq!(change(&process, largest).await.0, 200);
    }
    assert_eq!(
        change(&process, values("d", 14, VALUE_LEN_MAX)).await.0,
        200
    );
    let one_more = json!([["more", VALUE_LEN_MAX]]);
    let (status, text) = change(&process, one_more.clone()).await;
    assert!(status == 507 && text.contains("more"), "{text}");
    assert_eq!(change(&process, json!([["d0", null]])).await.0, 200);
    assert_eq!(change(&process, one_more).await.0, 200);

    // Another writer fills the namespace beyond what the leader knows.
    let fill = |n| StoreOp::put(format!("x{n}"), vec![0; VALUE_LEN_MAX]);
    let mut ops = Vec::from_iter((0..2).map(fill));
    ops.push(StoreOp::put("x2", vec![0; 30_000]));
    site.store.commit(&ops).await.unwrap();
    assert_eq!(change(&process, json!([["small", 30_000]])).await.0, 507);
    assert_eq!(change(&process, json!([["x0", null]])).await.0, 200);
}

#[tokio::test]
async fn a_step_that_never_fits_is_reported_and_retried_until_an_operator_acts() {
    let site = StorageTestSite::new().await;
    site.store
        .commit(&[StoreOp::put(POISON, "")])
        .await
        .unwrap();
    let process = site.start().await;
    let (_, health) = until(&process, ("GET /health", ""), |it| it == 503).await;
    assert!(health.contains("allot store list tested"), "{health}");
    assert!(!health.contains("confidential"), "{health}");
    site.remove(POISON).await;
    until(&process, ("GET /health", ""), |it| it == 200).await;
    assert_eq!(notes(&process).await, json!({}));
}

#[tokio::test]
async fn records_may_have_the_names_of_the_runtimes_keys() {
    let site = StorageTestSite::new().await;
    let first = site.start().await;
    let all = json!({ "leader": 1, "epoch": 2, "default-role": 3, "allot.record/leader": 4 });
    let changes = all.as_object().unwrap().iter().map(|it| json!(it));
    assert_eq!(change(&first, changes.collect()).await.0, 200);
    first.stop().await;

    let second = site.start().await;
    assert_eq!(notes(&second).await, all);
    let role = site.store.list("default-role").await.unwrap();
    assert_eq!(role[0].value, "notes");
    assert_eq!(change(&second, json!([["epoch", null]])).await.0, 200);
    assert_eq!(site.store.list("epoch").await.unwrap().len(), 1);
}

#[tokio::test]
async fn the_state_of_an_earlier_version_opens_and_its_process_is_fenced() {
    let site = StorageTestSite::new().await;
    let (old, _) = Fence::open(site.store.clone(), |_| {}).await.unwrap();
    let record = |key: &str| vec![(key.to_owned(), Some(b"1".to_vec()))];
    let old = old.write(record("early")).await.unwrap();
    let process = site.start().await;
    assert_eq!(notes(&process).await, json!({ "early": 1 }));
    let late = old.write(record("late")).await;
    assert!(matches!(late, Err(FenceError::Replaced)), "{late:?}");
}

#[tokio::test]
async fn health_fails_while_the_leader_key_holds_something_else() {
    for value in ["{\"command\": \"true\"}", ""] {
        let site = StorageTestSite::new().await;
        site.store
            .commit(&[StoreOp::put("leader", value)])
            .await
            .unwrap();
        let process = site.start().await;
        let (_, health) = until(&process, ("GET /health", ""), |it| it == 503).await;
        assert!(health.contains("allot store rm tested leader"), "{health}");
        site.remove("leader").await;
        assert_eq!(notes(&process).await, json!({}));
        assert_eq!(http(&process, "GET /health", "").await.0, 200);
    }
}
