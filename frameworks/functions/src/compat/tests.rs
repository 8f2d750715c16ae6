//! The released types, as a program that was written for 0.3.0 uses them.

#![allow(deprecated, reason = "these are tests of the released API")]

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::runtime::{Entries, Framework as _, Input, Start};
use allotment_framework_sdk::scheduling::Workload as _;
use allotment_framework_sdk::{Role, Timestamp};
use serde_json::json;

use crate::core::{
    FunctionAction, FunctionChange, FunctionsCore, FunctionsRequest, FunctionsSettings,
    StoredFunction, WorkerPathSigner,
};
use crate::definition::{Code, Definition, FunctionView, OPTIONS_TAG, WorkerOptions};
use crate::runtimes::Runtimes;

const NOW: Timestamp = Timestamp::from_secs(1000);

fn definition(options: &WorkerOptions) -> Definition {
    let mut definition = Definition {
        role: Some("a".into()),
        code: Code::Zip("0".repeat(64)),
        runtime: "provided".into(),
        ..Definition::default()
    };
    options.apply(&mut definition);
    definition
}

fn with_gpu() -> WorkerOptions {
    WorkerOptions {
        gpus: 1.0,
        ..WorkerOptions::default()
    }
}

fn load(records: Entries) -> FunctionsCore {
    let settings = FunctionsSettings {
        url: "http://localhost:1".into(),
        authorities: None,
        signer: WorkerPathSigner::from_secret(b"key"),
        runtimes: Runtimes::default(),
        idle_timeout: Duration::from_secs(60),
    };
    let start = Start {
        role: Role::star(),
        seed: 1,
        now: NOW,
    };
    FunctionsCore::load(settings, start, records).unwrap()
}

#[test]
fn worker_options_are_a_tag() {
    let mut plain = definition(&WorkerOptions::default());
    assert!(plain.tags.is_empty() && plain.validate().is_ok() && !plain.is_executor());
    assert_eq!((plain.memory_mib, plain.worker_cpus()), (128, 0.25));
    let tagged = definition(&with_gpu());
    assert_eq!(
        tagged.tags[OPTIONS_TAG],
        r#"{"gpus":1.0,"image":null,"constraints":[],"host_user":null,"idle_millis":null,"is_untimed":false}"#
    );
    assert_eq!(WorkerOptions::of(&tagged).unwrap(), with_gpu());
    plain.runtime = "allot.python".into();
    WorkerOptions::default().apply(&mut plain);
    assert!(plain.is_executor() && plain.tags.contains_key(OPTIONS_TAG));
    assert!(serde_json::from_value::<Definition>(json!({"worker_options": {}})).is_err());
}

#[test]
fn detection_leaves_even_an_invalid_tag_alone() {
    let mut definition = Definition::default();
    definition.tags.insert(OPTIONS_TAG.into(), "text".into());
    assert!(WorkerOptions::of(&definition).is_err());
    let code = "def handler(event, context):\n    pass\n";
    let files = BTreeMap::from([("app.py".to_owned(), code.to_owned())]);
    crate::detect::complete(&files, &mut definition, None, None).unwrap();
    assert_eq!(definition.handler, "app.handler");
    assert_eq!(definition.tags[OPTIONS_TAG], "text");
}

#[test]
fn a_view_keeps_the_tag() {
    let definition = definition(&with_gpu());
    let view: FunctionView = serde_json::from_value(json!({
        "name": "f", "unique_name": "f", "definition": definition, "revision": 1, "modified": 1.5,
        "code_len": 2, "workers": 0, "waiting": 0, "failed_events": 0, "problem": null, "urls": {},
    }))
    .unwrap();
    assert_eq!(view.reference(), "f@a");
    assert_eq!(view.definition, definition);
}

#[test]
fn the_core_defines_stores_and_removes_a_function() {
    let function = StoredFunction {
        name: "f".into(),
        id: 0,
        revision: 0,
        definition: definition(&with_gpu()),
        owner: None,
        host_user: None,
        modified_millis: 0,
        code_len: 0,
    };
    let define = FunctionsRequest::Define(Box::new(FunctionChange {
        function,
        previous: None,
        baselines: BTreeMap::new(),
    }));
    let step = load(Entries::new()).step(NOW, Input::Request(1, define));
    let records = step.persist.into_iter();
    let records: Entries = records.map(|(key, it)| (key, it.unwrap())).collect();
    // This is how a replica of 0.3.0 reads the record.
    let stored: StoredFunction = serde_json::from_slice(&records[0].1).unwrap();
    assert_eq!(stored.definition, definition(&with_gpu()));

    let mut core = load(records);
    let found = core.get("f").unwrap();
    assert_eq!(*found, stored);
    assert_eq!(core.roles(), [Role::parse("a").unwrap()].into());
    let remove = FunctionsRequest::On(found, FunctionAction::Remove);
    let _steps = core.step_all(NOW, vec![Input::Request(2, remove)]);
    assert_eq!(core.get("f"), None);
}
