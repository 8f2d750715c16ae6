//! The test is also the client of a Python executor.

use super::*;
use crate::executor::REPLY_ID;
use crate::internal::definition::{DefinitionFormat, PYTHON_RUNTIME};

fn peer(id: u64) -> LinkPeer {
    LinkPeer::Map {
        function: "p".into(),
        id,
    }
}

fn definition(runtime: &str, options: &str) -> Definition {
    Definition {
        role: Some("a".into()),
        runtime: runtime.into(),
        cpus: Some(1.0),
        worker_options: serde_json::from_str(options).unwrap(),
        ..Definition::default()
    }
}

impl FunctionsCoreHarness {
    /// With one worker, and a client that holds back `backlog` calls.
    fn with_executor(backlog: u64) -> Self {
        let mut site = Self::new(Vec::new());
        site.install("p", definition(PYTHON_RUNTIME, r#"{"is_untimed": true}"#));
        site.request("p", FunctionAction::Connect(peer(1)));
        site.send(&[], backlog);
        site.offer();
        assert_eq!(site.messages.pop().unwrap().status.unwrap().workers, 1);
        site
    }

    fn send(&mut self, request_ids: &[&str], backlog: u64) {
        let items = request_ids.iter().map(|id| CallItem {
            request_id: (*id).into(),
            ..CallItem::default()
        });
        let frame = LinkFrame {
            items: items.collect(),
            returned: backlog,
            ..LinkFrame::default()
        };
        self.step(Input::Notice(FunctionsNotice::Received(peer(1), frame)));
    }
}

#[test]
fn a_backlog_at_the_client_brings_workers_unless_the_client_is_suspended() {
    for (sent, n_workers) in [(&[""][..], 3), (&[], 1)] {
        let mut site = FunctionsCoreHarness::with_executor(3);
        site.send(sent, 2);
        site.wait(2);
        site.offer();
        assert_eq!(site.workers.len(), n_workers);
    }
}

#[test]
fn a_long_call_is_told_once_to_make_way_and_ends_with_its_link() {
    let mut site = FunctionsCoreHarness::with_executor(1);
    site.send(&[""], 0);
    site.core.leave(|_| true);
    site.step(Input::Tick);
    site.wait(4000);
    assert_eq!(site.messages.iter().filter(|it| it.is_leaving).count(), 1);
    assert_eq!(site.workers.len(), 1);
    site.request("p", FunctionAction::Connect(peer(2)));
    assert_eq!(site.workers.len(), 0);
}

#[test]
fn a_client_cannot_flood_a_worker_with_replies() {
    let mut site = FunctionsCoreHarness::with_executor(1);
    site.send(&[""], 0);
    site.send(&[REPLY_ID; 50], 0);
    let outcomes = vec![CallOutcome {
        has_more: true,
        ..CallOutcome::default()
    }];
    let task = site.workers.keys().next().unwrap().clone();
    site.report(
        task,
        LinkFrame {
            outcomes,
            ..LinkFrame::default()
        },
    );
    site.send(&[REPLY_ID; 50], 0);
    assert_eq!(site.messages.iter().flat_map(|it| &it.items).count(), 2);
    assert_eq!(site.core.stats().waiting, 0);
}

#[test]
fn options_that_would_have_no_effect_or_lend_an_account_are_rejected() {
    for options in [
        r#"{"host_user": "a"}"#,
        r#"{"image": "a"}"#,
        r#"{"gpus": 1.5}"#,
    ] {
        assert!(
            DefinitionFormat::accept(&mut definition("provided", options)).is_err(),
            "{options}"
        );
    }
    assert!(serde_json::from_str::<Definition>(r#"{"worker_options": {"gpu": 1}}"#).is_err());
}
