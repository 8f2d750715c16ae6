//! The core in a test cluster, with simulated workers and clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::cluster::{BlockedWork, Share};
use allotment_framework_sdk::runtime::RequestId;
use allotment_framework_sdk::{Config, Resources, TaskId, Timestamp};
use allotment_test_cluster::{
    FrameworkHandle, KeyValueStore, TestAgentSpec, TestCluster, TestEdge, TestEdgeContext,
};
use bytes::Bytes;
use ring::hmac;

use super::secs;
use crate::core::{
    FunctionAction, FunctionChange, FunctionsCore, FunctionsEffect, FunctionsNotice,
    FunctionsRequest, FunctionsSettings, FunctionsSurvey, LinkPeer, StoredFunction,
    WorkerPathSigner, function_of,
};
use crate::definition::{Code, Definition};
use crate::link::{CallItem, CallOutcome, LinkFrame};
use crate::runtimes::Runtimes;

/// How long every call takes.
const CALL_TIME: Duration = secs(2);
const IDLE_TIMEOUT: Duration = secs(20);
/// How often workers connect and report.
const POLL: Duration = Duration::from_millis(100);

/// The links to the workers. Unlike real ones, these workers do not exit when their link closes,
/// so a task that the core forgets to kill is noticed.
#[derive(Default)]
pub(super) struct Workers {
    /// Each worker's batch, and when it is done.
    links: BTreeMap<TaskId, Option<(Timestamp, Vec<CallItem>)>>,
    /// The payload of every call that has run to its end.
    pub(super) done: Vec<Bytes>,
}

impl TestEdge for Workers {
    type Framework = FunctionsCore;

    fn start(&mut self, _: &mut TestEdgeContext<'_, FunctionsCore>) -> FunctionsSettings {
        self.links.clear();
        FunctionsSettings {
            url: "http://localhost:1".into(),
            authorities: None,
            signer: WorkerPathSigner(hmac::Key::new(hmac::HMAC_SHA256, b"key")),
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
            FunctionsEffect::Survey => {
                let survey = survey(context).unwrap_or_default();
                context.notify(FunctionsNotice::Surveyed(survey));
            }
            FunctionsEffect::Forget(_) => {}
            other => panic!("these tests have no maps and no scans: {other:?}"),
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
            let is_same = |item: &CallItem| item.request_id == running.request_id;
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

fn survey(context: &mut TestEdgeContext<'_, FunctionsCore>) -> Option<FunctionsSurvey> {
    let blocked = context.demand()?.waiting.into_iter().filter_map(|view| {
        Some(BlockedWork {
            framework: view.framework_id,
            role: view.role,
            kind: view.state?,
        })
    });
    let shares = context.roles()?.into_iter().map(|view| Share {
        role: view.name,
        weight: view.weight,
        dominant: view.dominant_share,
        consumed: Resources::EMPTY,
        guarantees: Resources::EMPTY,
        limits: Vec::new(),
    });
    Some(FunctionsSurvey {
        blocked: blocked.collect(),
        shares: shares.collect(),
    })
}

pub(super) struct FunctionsTestCluster {
    pub(super) cluster: TestCluster,
    pub(super) functions: FrameworkHandle<Workers>,
    /// The workers that have tried to connect.
    seen: BTreeSet<TaskId>,
    n_items: u32,
    /// The payloads of the events that were acknowledged.
    pub(super) accepted: Vec<Bytes>,
}

impl FunctionsTestCluster {
    /// Agents `a1`, `a2`, … with two cores each.
    pub(super) fn new(seed: u64, n_agents: usize) -> Self {
        let mut cluster = TestCluster::new(seed);
        for n in 1..=n_agents {
            cluster.add_agent(TestAgentSpec::new(
                &format!("a{n}"),
                "cpus:2;mem:4096;disk:9000",
            ));
        }
        let config = Config {
            name: "functions".to_owned(),
            roles: vec!["functions".parse().unwrap()],
            failover_timeout: secs(3600),
            suppressed: true,
            ..Config::default()
        };
        let storage = KeyValueStore::local();
        Self {
            functions: cluster.add_framework_with(config, Workers::default(), storage),
            cluster,
            seen: BTreeSet::new(),
            n_items: 0,
            accepted: Vec::new(),
        }
    }

    /// Creates a function whose workers take one core.
    pub(super) fn define(&mut self, name: &str, role: &str, change: impl FnOnce(&mut Definition)) {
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
        let response = self.cluster.request(self.functions, request);
        response.unwrap().unwrap();
    }

    fn on(&self, name: &str, action: FunctionAction) -> Option<FunctionsRequest> {
        let function = self.cluster.core(self.functions)?.get(name)?;
        Some(FunctionsRequest::On(function, action))
    }

    /// Returns whether the request was acknowledged.
    pub(super) fn request(&mut self, name: &str, action: FunctionAction) -> bool {
        let request = self.on(name, action);
        request.is_some_and(|it| matches!(self.cluster.request(self.functions, it), Ok(Ok(_))))
    }

    fn item(&mut self) -> CallItem {
        self.n_items += 1;
        CallItem {
            payload: self.n_items.to_string().into(),
            request_id: self.n_items.to_string(),
            ..CallItem::default()
        }
    }

    pub(super) fn enqueue(&mut self, name: &str, n_events: usize) {
        for _ in 0..n_events {
            let item = self.item();
            if self.request(name, FunctionAction::Enqueue(item.clone())) {
                self.accepted.push(item.payload);
            }
        }
    }

    /// Starts a synchronous call.
    pub(super) fn call(&mut self, name: &str) -> RequestId {
        let item = self.item();
        let request = self.on(name, FunctionAction::Call(item)).unwrap();
        self.cluster.send(self.functions, request)
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.cluster.now() + duration;
        self.run_until(duration + secs(60), |site| site.cluster.now() >= end);
    }

    #[track_caller]
    pub(super) fn run_until(&mut self, limit: Duration, mut holds: impl FnMut(&Self) -> bool) {
        let end = self.cluster.now() + limit;
        while !holds(self) {
            assert!(self.cluster.now() < end, "not within {limit:?}");
            self.cluster.run_for(POLL);
            self.play_workers();
        }
    }

    fn play_workers(&mut self) {
        if !self.cluster.is_serving(self.functions) {
            return;
        }
        let tasks = self.cluster.running_tasks_of(self.functions);
        let running: BTreeSet<_> = tasks.iter().map(|it| it.id.clone()).collect();
        assert_eq!(running.len(), tasks.len(), "a worker runs twice");
        let report = |workers: &mut Workers, context: &mut TestEdgeContext<'_, FunctionsCore>| {
            workers.report(&running, context);
        };
        self.cluster.with_edge(self.functions, report);
        for task in running {
            let peer = LinkPeer::Worker(task.clone());
            if self.seen.insert(task.clone())
                && self.request(function_of(&task), FunctionAction::Connect(peer.clone()))
            {
                let ready = LinkFrame {
                    is_ready: true,
                    ..LinkFrame::default()
                };
                self.cluster.with_edge(self.functions, |workers, context| {
                    workers.links.insert(task, None);
                    context.notify(FunctionsNotice::Received(peer, ready));
                });
            }
        }
    }

    /// The host of each running worker.
    pub(super) fn hosts(&self) -> Vec<&str> {
        let tasks = self.cluster.running_tasks_of(self.functions).into_iter();
        tasks.map(|it| it.hostname.as_str()).collect()
    }

    pub(super) fn n_workers_in(&self, role: &str) -> usize {
        let tasks = self.cluster.running_tasks_of(self.functions).into_iter();
        tasks.filter(|it| it.role() == role).count()
    }

    pub(super) fn done(&self) -> &[Bytes] {
        &self.cluster.edge(self.functions).done
    }

    /// Every accepted event runs, and then nothing is left: no event, task, offer or update.
    #[track_caller]
    pub(super) fn assert_converges(&mut self, limit: Duration) {
        self.run_until(limit, |site| {
            let done: BTreeSet<_> = site.done().iter().collect();
            site.accepted.iter().all(|payload| done.contains(payload))
        });
        // A task on an agent that has returned is found by the next reconciliation.
        self.run_until(IDLE_TIMEOUT + secs(90), |site| site.hosts().is_empty());
        self.run_for(secs(30));
        let view = self.cluster.framework_view(self.functions);
        assert_eq!((view.tasks_live, view.offers_outstanding), (0, 0));
        assert_eq!(self.cluster.n_unacknowledged(), 0);
        let stored = self.cluster.stored(self.functions).into_iter();
        let events = stored
            .map(|(key, _)| key)
            .filter(|it| it.contains("/event/"));
        assert_eq!(events.collect::<Vec<_>>(), [""; 0]);
    }
}
