//! `allot store` on a secured cluster.

use std::path::Path;

use allotment_client::enroll::leader_known_to;
use allotment_proto::allot::store_client::StoreClient;
use allotment_proto::allot::{StoreCommitRequest, StoreOperation};
use allotment_security::Credentials;
use serde_json::json;

use crate::common::{eventually, text};
use crate::secured::SecuredTestCluster;

pub(crate) fn put(credentials: &Path, namespace: &str, records: &[(&str, &[u8])]) {
    let operations = records.iter().map(|(key, value)| StoreOperation {
        key: (*key).to_owned(),
        value: Some(value.to_vec().into()),
        ..StoreOperation::default()
    });
    let request = StoreCommitRequest {
        namespace: namespace.to_owned(),
        operations: operations.collect(),
    };
    let admin = Credentials::read(credentials).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut store = StoreClient::new(leader_known_to(&admin).await.unwrap());
        store.commit(request).await.unwrap();
    });
}

#[test]
fn administrators_list_read_and_delete_records() {
    let cluster = SecuredTestCluster::start();
    let member = cluster.add_user("member", &["run:eng"]);
    let records: [(&str, &[u8]); 4] = [
        ("a/text", b"hello"),
        ("a/\x1b[2J", b"\xff\0"),
        ("b", b""),
        ("secret", b"hunter2"),
    ];
    put(&cluster.admin(), "notes", &records);
    let token = cluster.token(&["token", "add", "program", "notes"]);
    cluster
        .by(&cluster.path("notes.pem"), &["login", &token])
        .ok();
    let store = |args: &[&str]| cluster.by_admin(&[&["store"], args].concat());

    assert_eq!(
        store(&["list", "-o", "json"]).json(),
        json!([{ "namespace": "notes", "keys": 4, "bytes": 33 }])
    );
    let keys = store(&["list", "notes", "a/"]).ok();
    assert!(
        keys.lines().count() == 3 && keys.contains("a/\\u{1b}[2J"),
        "{keys}"
    );
    assert_eq!(store(&["get", "notes", "a/text"]).ok(), "hello");
    let binary = store(&["get", "notes", "a/\x1b[2J", "-o", "json"]).json();
    assert_eq!(
        (&binary["encoding"], &binary["value"]),
        (&json!("base64"), &json!("/wA="))
    );

    for (args, code, message) in [
        (&["get", "notes", "secret"][..], 1, "confidential"),
        (
            &["list", "allotment/secrets"],
            1,
            "reserved for the masters",
        ),
        (
            &["rm", "allotment/access", "table"],
            1,
            "reserved for the masters",
        ),
        (&["list", "nothing"], 3, "not found"),
        (&["get", "notes", "a/"], 3, "not found"),
        (&["rm", "notes", "b", "absent"], 3, "\"absent\" not found"),
        (&["get", "", "notes"], 2, "it is empty"),
    ] {
        let ended = store(args);
        let is_expected = ended.code == code && ended.stderr.contains(message);
        assert!(
            is_expected && ended.stdout.is_empty(),
            "{args:?}: {ended:?}"
        );
    }
    for args in [&["list"][..], &["get", "notes", "b"], &["rm", "notes", "b"]] {
        let denied = cluster.by(&member, &[&["store"], args].concat());
        assert!(
            denied.code == 1 && denied.stdout.is_empty(),
            "{args:?}: {denied:?}"
        );
    }

    assert_eq!(
        store(&["rm", "notes", "b", "a/text", "b", "-o", "json"]).json(),
        json!({ "namespace": "notes", "deleted": ["a/text", "b"] })
    );
    assert_eq!(store(&["list", "-o", "json"]).json()[0]["keys"], 2);
    eventually("reads and deletions are in the audit log", || {
        let audit = cluster.by_admin(&["audit", "-o", "json"]).json();
        let has = |call: &str, object: &str| {
            let mut all = audit.as_array().unwrap().iter();
            all.any(|it| it["call"] == call && it["object"] == object && it["outcome"] == "ok")
        };
        let deletion = has(
            "Store/Commit",
            "namespace notes, deleting \"a/text\", \"b\"",
        );
        (deletion && has("Store/List", "namespace notes")).then_some(())
    });
}

#[test]
fn a_running_framework_loads_its_state_again_after_a_deletion() {
    let mut cluster = SecuredTestCluster::start();
    let token = cluster.token(&["token", "add", "program", "services"]);
    cluster.start_component("services", &["--join", &token, "--leader-lease=2s"]);
    let file = cluster.path("app.json");
    std::fs::write(&file, r#"{"id": "/web", "cmd": "true", "instances": 0}"#).unwrap();
    eventually("the app is created", || {
        (cluster.by_admin(&["app", "add", text(&file)]).code == 0).then_some(())
    });
    cluster
        .by_admin(&["store", "rm", "services", "app/web"])
        .ok();
    eventually("the framework has forgotten the app", || {
        let listed = cluster.by_admin(&["app", "list", "-o", "json"]);
        (listed.code == 0 && listed.json() == json!([])).then_some(())
    });
}
