//! The core in a test cluster, with simulated workers and clients. The simulator uses this file too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{Config, TaskId, Timestamp};
use allotment_functions::internal::core::{
    FunctionAction, FunctionChange, FunctionsCore, FunctionsEffect, FunctionsNotice,
    FunctionsRequest, FunctionsSettings, LinkPeer, StoredFunction, WorkerPathSigner, function_of,
};
use allotment_functions::internal::definition::{Code, Definition};
use allotment_functions::link::{CallItem, CallOutcome, LinkFrame};
use allotment_functions::runtimes::Runtimes;
use allotment_test_cluster::{
    FrameworkHandle, KeyValueStore, TestCluster, TestEdge, TestEdgeContext,
};
use bytes::Bytes;

/// How long every call takes.
const CALL_TIME: Duration = Duration::from_secs(2);
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The links to the workers. Unlike real ones, these workers do not exit when their link closes,
/// so a task that the core forgets to kill is noticed.
#[derive(Default)]
pub(super) struct Workers {
    /// Each worker's batch, and when it is done.
    links: BTreeMap<TaskId, Option<(Timestamp, Vec<CallItem>)>>,
    /// The payload of every call that has run to its end.
    pub(super) done: Vec<Bytes>,
    /// The indexes of the results that the client of the map has received.
    pub(super) mapped: BTreeSet<u64>,
}

impl TestEdge for Workers {
    type Framework = FunctionsCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, FunctionsCore>) -> FunctionsSettings {
        self.links.clear();
        FunctionsSettings {
            url: "http://localhost:1".into(),
            authorities: None,
            signer: WorkerPathSigner::from_secret(b"key"),
            runtimes: Runtimes::default(),
            idle_timeout: IDLE_TIMEOUT,
        }
    }

    fn perform(
        &mut self,
        effect: FunctionsEffect,
        context: &mut TestEdgeContext<'_, FunctionsCore>,
    ) {
        match effect {
            FunctionsEffect::Call(call, extras) => context.call_with(call, extras),
            FunctionsEffect::Respond(id, response) => context.respond(id, response),
            FunctionsEffect::Send(LinkPeer::Worker(task), frame) => {
                self.on_batch(&task, frame.items, context)
            }
            FunctionsEffect::Close(LinkPeer::Worker(task)) => drop(self.links.remove(&task)),
            FunctionsEffect::Send(peer @ LinkPeer::Map { .. }, frame) => {
                assert_eq!(frame.error, None);
                for outcome in frame.outcomes {
                    assert!(!outcome.is_error, "{outcome:?}");
                    assert!(self.mapped.insert(outcome.index), "{outcome:?} came twice");
                    context.notify(FunctionsNotice::Delivered(
                        peer.clone(),
                        outcome.payload.len(),
                    ));
                }
            }
            FunctionsEffect::Forget(_) => {}
            other => panic!("these tests close no maps and have no scans: {other:?}"),
        }
    }
}

impl Workers {
    fn on_batch(
        &mut self,
        task: &TaskId,
        items: Vec<CallItem>,
        context: &TestEdgeContext<'_, FunctionsCore>,
    ) {
        for running in self.links.values().flatten().flat_map(|(_, batch)| batch) {
            let is_same = |item: &CallItem| item.payload == running.payload;
            assert!(!items.iter().any(is_same), "{running:?} runs twice at once");
        }
        if let Some(link) = self.links.get_mut(task) {
            let done_at = context.now() + CALL_TIME * u32::try_from(items.len()).unwrap();
            assert!(link.replace((done_at, items)).is_none(), "{task} is busy");
        }
    }

    fn report(
        &mut self,
        running: &BTreeSet<TaskId>,
        context: &mut TestEdgeContext<'_, FunctionsCore>,
    ) {
        self.links.retain(|task, link| {
            let peer = LinkPeer::Worker(task.clone());
            if !running.contains(task) {
                context.notify(FunctionsNotice::Closed(peer));
                return false;
            }
            if let Some((_, batch)) = link.take_if(|(at, _)| *at <= context.now()) {
                let echo = |item: &CallItem| CallOutcome {
                    payload: item.payload.clone(),
                    ..CallOutcome::default()
                };
                let frame = LinkFrame {
                    outcomes: batch.iter().map(echo).collect(),
                    micros: CALL_TIME.as_secs() * 1_000_000 * batch.len() as u64,
                    ..LinkFrame::default()
                };
                self.done.extend(batch.into_iter().map(|item| item.payload));
                context.notify(FunctionsNotice::Received(peer, frame));
            }
            true
        });
    }
}

/// The framework's users, and the processes of its workers.
pub(super) struct FunctionsModel {
    pub(super) functions: FrameworkHandle<Workers>,
    /// The workers that have tried to connect.
    seen: BTreeSet<TaskId>,
    n_items: u32,
    /// The payloads of the events that were acknowledged.
    pub(super) accepted: Vec<Bytes>,
}

impl FunctionsModel {
    pub(super) fn new(cluster: &mut TestCluster) -> Self {
        let config = Config {
            name: "functions".to_owned(),
            roles: vec!["functions".parse().unwrap()],
            failover_timeout: Duration::from_secs(3600),
            suppressed: true,
            ..Config::default()
        };
        let storage = KeyValueStore::local();
        Self {
            functions: cluster.add_framework_with(config, Workers::default(), storage),
            seen: BTreeSet::new(),
            n_items: 0,
            accepted: Vec::new(),
        }
    }

    /// Starts the one map that a test may have.
    pub(super) fn map(&mut self, cluster: &mut TestCluster, name: &str, n_items: u64) {
        let function = name.to_owned();
        let peer = LinkPeer::Map { function, id: 1 };
        assert!(self.request(cluster, name, FunctionAction::Connect(peer.clone())));
        let items = (0..n_items).map(|index| CallItem {
            index,
            ..self.item()
        });
        let frame = LinkFrame {
            items: items.collect(),
            ..LinkFrame::default()
        };
        cluster.notify(self.functions, FunctionsNotice::Received(peer, frame));
    }

    /// Creates a function whose workers take one core.
    pub(super) fn define(
        &mut self,
        cluster: &mut TestCluster,
        name: &str,
        role: &str,
        change: impl FnOnce(&mut Definition),
    ) {
        let mut definition = Definition {
            role: Some(role.into()),
            code: Code::Zip("0".repeat(64)),
            runtime: "provided".into(),
            cpus: Some(1.0),
            timeout_secs: 60,
            ..Definition::default()
        };
        change(&mut definition);
        let function = StoredFunction {
            name: name.into(),
            id: 0,
            revision: 0,
            definition,
            owner: None,
            host_user: None,
            modified_millis: 0,
            code_len: 0,
        };
        let request = FunctionsRequest::Define(Box::new(FunctionChange {
            function,
            previous: None,
            baselines: BTreeMap::new(),
        }));
        let response = cluster.request(self.functions, request);
        response.unwrap().unwrap();
    }

    fn on(
        &self,
        cluster: &TestCluster,
        name: &str,
        action: FunctionAction,
    ) -> Option<FunctionsRequest> {
        let function = cluster.core(self.functions)?.get(name)?;
        Some(FunctionsRequest::On(function, action))
    }

    /// Returns whether the request was acknowledged.
    pub(super) fn request(
        &mut self,
        cluster: &mut TestCluster,
        name: &str,
        action: FunctionAction,
    ) -> bool {
        let request = self.on(cluster, name, action);
        request.is_some_and(|it| matches!(cluster.request(self.functions, it), Ok(Ok(_))))
    }

    fn item(&mut self) -> CallItem {
        self.n_items += 1;
        CallItem {
            payload: self.n_items.to_string().into(),
            request_id: self.n_items.to_string(),
            ..CallItem::default()
        }
    }

    pub(super) fn enqueue(&mut self, cluster: &mut TestCluster, name: &str, n_events: usize) {
        for _ in 0..n_events {
            let item = self.item();
            if self.request(cluster, name, FunctionAction::Enqueue(item.clone())) {
                self.accepted.push(item.payload);
            }
        }
    }

    /// Starts a synchronous call.
    pub(super) fn call(&mut self, cluster: &mut TestCluster, name: &str) -> RequestId {
        let item = self.item();
        let request = self.on(cluster, name, FunctionAction::Call(item)).unwrap();
        cluster.send(self.functions, request)
    }

    /// Connects the new workers, and reports the batches that are done.
    pub(super) fn play_workers(&mut self, cluster: &mut TestCluster) {
        if !cluster.is_serving(self.functions) {
            return;
        }
        let tasks = cluster.running_tasks_of(self.functions);
        let running: BTreeSet<_> = tasks.iter().map(|it| it.id.clone()).collect();
        assert_eq!(running.len(), tasks.len(), "a worker runs twice");
        let report = |workers: &mut Workers, context: &mut TestEdgeContext<'_, FunctionsCore>| {
            workers.report(&running, context);
        };
        cluster.with_edge(self.functions, report);
        for task in running {
            let peer = LinkPeer::Worker(task.clone());
            if self.seen.insert(task.clone())
                && self.request(
                    cluster,
                    function_of(&task),
                    FunctionAction::Connect(peer.clone()),
                )
            {
                let ready = LinkFrame {
                    is_ready: true,
                    ..LinkFrame::default()
                };
                cluster.with_edge(self.functions, |workers, context| {
                    workers.links.insert(task, None);
                    context.notify(FunctionsNotice::Received(peer, ready));
                });
            }
        }
    }
}
