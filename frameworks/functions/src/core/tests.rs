//! The core on virtual time, with the test as the master, the workers and the disk.

mod executors;

use allotment_framework_sdk::proto::features;
use allotment_framework_sdk::types::Attribute;
use allotment_framework_sdk::{AttributeValue, Event, Offer};

use super::*;
use crate::internal::definition::{Code, Definition};
use crate::trigger::Trigger;

struct FunctionsCoreHarness {
    core: FunctionsCore,
    now: Timestamp,
    disk: BTreeMap<String, Vec<u8>>,
    /// Each live worker's batch.
    workers: BTreeMap<TaskId, Vec<CallItem>>,
    responses: Vec<FunctionsResponse>,
    scans: Vec<ListingRequest>,
    /// The frames for maps, and those that reach an executor's worker during a call.
    messages: Vec<LinkFrame>,
}

fn load(now: Timestamp, disk: &BTreeMap<String, Vec<u8>>) -> FunctionsCore {
    let settings = FunctionsSettings {
        url: "http://localhost:1".into(),
        authorities: None,
        signer: WorkerPathSigner::from_secret(b"key"),
        runtimes: Runtimes::default(),
        idle_timeout: Duration::from_secs(60),
    };
    let start = Start {
        role: Role::star(),
        seed: now.as_millis(),
        now,
    };
    FunctionsCore::load(settings, start, disk.clone().into_iter().collect()).unwrap()
}

impl FunctionsCoreHarness {
    /// With the function `f` in the role `a`.
    fn new(triggers: Vec<Trigger>) -> Self {
        let (now, disk) = (Timestamp::from_secs(1_000_000), BTreeMap::new());
        let mut site = Self {
            core: load(now, &disk),
            now,
            disk,
            workers: BTreeMap::new(),
            responses: Vec::new(),
            scans: Vec::new(),
            messages: Vec::new(),
        };
        site.crash();
        site.define("f", triggers);
        site
    }

    fn define(&mut self, name: &str, triggers: Vec<Trigger>) {
        let definition = Definition {
            role: Some("a".into()),
            code: Code::Zip("0".repeat(64)),
            runtime: "provided".into(),
            cpus: Some(1.0),
            timeout_secs: 900,
            triggers,
            ..Definition::default()
        };
        self.install(name, definition);
    }

    fn install(&mut self, name: &str, definition: Definition) {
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
        let change = FunctionChange {
            function,
            previous: None,
            baselines: BTreeMap::new(),
        };
        self.step(Input::Request(
            0,
            FunctionsRequest::Define(Box::new(change)),
        ));
        self.responses.pop().unwrap().unwrap();
    }

    fn crash(&mut self) {
        self.core = load(self.now, &self.disk);
        self.workers.clear();
        self.step(Input::Event(Event::Subscribed {
            framework: "own".parse().unwrap(),
        }));
    }

    fn step(&mut self, input: InputOf<FunctionsCore>) {
        let step = self.core.step(self.now, input);
        for (key, value) in step.persist {
            self.disk.remove(&key);
            self.disk.extend(value.map(|value| (key, value)));
        }
        let mut launched = Vec::new();
        for effect in step.then {
            match effect {
                FunctionsEffect::Call(Call::Accept { tasks, .. }, _) => launched.extend(tasks),
                FunctionsEffect::Call(Call::Kill { task, .. }, _) => {
                    drop(self.workers.remove(&task))
                }
                FunctionsEffect::Send(LinkPeer::Worker(task), frame)
                    if frame
                        .items
                        .iter()
                        .any(|it| it.request_id != crate::executor::REPLY_ID) =>
                {
                    assert_eq!(self.workers.insert(task, frame.items), Some(Vec::new()));
                }
                FunctionsEffect::Send(_, frame) => self.messages.push(frame),
                FunctionsEffect::Respond(_, response) => self.responses.push(response),
                FunctionsEffect::Scan(scan) => self.scans.push(scan),
                _ => {}
            }
        }
        for task in launched {
            self.workers.insert(task.id.clone(), Vec::new());
            self.report(
                task.id,
                LinkFrame {
                    is_ready: true,
                    ..LinkFrame::default()
                },
            );
        }
    }

    fn report(&mut self, task: TaskId, frame: LinkFrame) {
        self.step(Input::Notice(FunctionsNotice::Received(
            LinkPeer::Worker(task),
            frame,
        )));
    }

    fn wait(&mut self, secs: u64) {
        let end = self.now + Duration::from_secs(secs);
        while let Some(due) = self.core.next_deadline().filter(|due| *due <= end) {
            assert!(due > self.now, "the core would spin");
            self.now = due;
            self.step(Input::Tick);
        }
        self.now = end;
    }

    fn request(&mut self, name: &str, action: FunctionAction) {
        self.step(Input::Request(
            0,
            FunctionsRequest::On(self.core.get(name).unwrap(), action),
        ));
    }

    fn enqueue(&mut self, numbers: std::ops::Range<u32>) {
        for n in numbers {
            self.request(
                "f",
                FunctionAction::Enqueue(CallItem {
                    payload: n.to_string().into(),
                    ..CallItem::default()
                }),
            );
        }
    }

    /// Offers what the workers leave of four cores.
    fn offer(&mut self) {
        let value = AttributeValue::Text(features::WRAPPER.into());
        self.step(Input::Event(Event::Offers(vec![Offer {
            id: "offer".parse().unwrap(),
            agent: "agent".parse().unwrap(),
            hostname: "host".into(),
            agent_url: String::new(),
            role: "a".parse().unwrap(),
            resources: format!("cpus:{};mem:4096", 4 - self.workers.len())
                .parse()
                .unwrap(),
            attributes: vec![
                Attribute {
                    name: features::ATTRIBUTE.into(),
                    value,
                },
                Attribute {
                    name: "allot.platform".into(),
                    value: AttributeValue::Text("caches=1".into()),
                },
            ],
            domain: None,
            unavailability: None,
        }])));
    }

    /// Each busy worker finishes its batch. Returns the payloads.
    fn finish(&mut self, is_error: bool) -> Vec<bytes::Bytes> {
        let mut done = Vec::new();
        for (task, batch) in self
            .workers
            .clone()
            .into_iter()
            .filter(|(_, batch)| !batch.is_empty())
        {
            self.workers.insert(task.clone(), Vec::new());
            let outcomes = vec![
                CallOutcome {
                    is_error,
                    ..CallOutcome::default()
                };
                batch.len()
            ];
            self.report(
                task,
                LinkFrame {
                    outcomes,
                    micros: 1_000_000,
                    ..LinkFrame::default()
                },
            );
            done.extend(batch.into_iter().map(|item| item.payload));
        }
        done
    }

    fn full() -> Self {
        let mut site = Self::new(Vec::new());
        site.enqueue(0..40);
        site.wait(1);
        site.offer();
        assert_eq!(site.workers.len(), 4);
        site
    }
}

#[test]
fn workers_grow_with_the_backlog_and_shrink_to_zero() {
    let mut site = FunctionsCoreHarness::full();
    while !site.finish(false).is_empty() {}
    for n in 0..7 {
        site.wait(10);
        site.enqueue(n..n + 1);
        assert_eq!(site.finish(false).len(), 1);
    }
    assert_eq!(site.workers.len(), 1);
    site.wait(60);
    site.offer();
    assert!(site.workers.is_empty());
}

#[test]
fn no_accepted_event_is_lost_across_crashes_and_lost_workers() {
    for seed in 0..20 {
        let (mut site, mut random) = (
            FunctionsCoreHarness::new(Vec::new()),
            fastrand::Rng::with_seed(seed),
        );
        let mut done = Vec::new();
        for n in 0..300 {
            site.enqueue(n..(n + 1).min(60));
            site.offer();
            match random.u8(..8) {
                0 => site.crash(),
                1 => {
                    if let Some((task, _)) = site.workers.pop_first() {
                        site.step(Input::Notice(FunctionsNotice::Closed(LinkPeer::Worker(
                            task,
                        ))));
                    }
                }
                2 => site.wait(1),
                _ => done.extend(site.finish(false)),
            }
        }
        assert_eq!(
            (done.len(), BTreeSet::from_iter(&done).len()),
            (60, 60),
            "seed {seed}"
        );
        assert!(site.disk.keys().eq(["framework", "function/f"]));
    }
}

#[test]
fn a_failing_event_is_retried_after_one_and_two_minutes_and_then_kept() {
    let mut site = FunctionsCoreHarness::new(Vec::new());
    site.enqueue(7..8);
    let mut attempts = Vec::new();
    for second in (0..600).step_by(10) {
        site.crash();
        site.offer();
        attempts.extend(site.finish(true).iter().map(|_| second));
        site.wait(10);
    }
    assert_eq!(attempts, [0, 60, 180]);
    let failed = &site.core.failed_events("f", 0)[0];
    assert_eq!((failed.attempts, failed.payload.as_str()), (3, "7"));
    site.request("f", FunctionAction::RetryFailed);
    site.offer();
    assert_eq!(site.finish(false), ["7"]);
}

#[test]
fn a_call_without_a_worker_is_throttled_with_the_reason() {
    let mut site = FunctionsCoreHarness::new(Vec::new());
    site.request("f", FunctionAction::Call(CallItem::default()));
    site.wait(29);
    assert!(site.responses.is_empty());
    site.wait(1);
    let failure = site.responses.pop().unwrap().unwrap_err();
    assert_eq!(failure.status, 429);
    assert!(failure.message.contains("in role a"), "{failure:?}");
}

#[test]
fn a_busy_function_makes_room_for_another_of_its_role() {
    let mut site = FunctionsCoreHarness::full();
    site.define("g", Vec::new());
    site.request(
        "g",
        FunctionAction::Call(CallItem {
            payload: "call".into(),
            ..CallItem::default()
        }),
    );
    site.wait(1);
    site.finish(false);
    site.offer();
    assert!(site.finish(false).contains(&"call".into()));
}

#[test]
fn a_schedule_fires_once_for_an_outage_and_never_twice() {
    let mut site = FunctionsCoreHarness::new(vec![Trigger::Schedule {
        expression: "rate(1 minute)".into(),
        input: None,
    }]);
    site.wait(60);
    site.crash();
    assert_eq!(site.core.stats().waiting, 1);
    site.now = site.now + Duration::from_secs(600);
    site.crash();
    site.crash();
    assert_eq!(site.core.stats().waiting, 2);
}

#[test]
fn a_file_fires_once_it_is_stable_and_removal_leaves_no_records() {
    let mut site = FunctionsCoreHarness::new(vec![Trigger::Directory {
        path: "/in".into(),
        suffix: String::new(),
    }]);
    let list = |site: &mut FunctionsCoreHarness, size| {
        let entry = WatchedObjectVersion {
            size,
            modified: String::new(),
            etag: String::new(),
        };
        let scan = site.scans.pop().unwrap();
        site.step(Input::Notice(FunctionsNotice::Scanned {
            scan,
            result: Ok([("a".to_owned(), entry)].into()),
        }));
        site.wait(2);
        site.core.stats().waiting
    };
    assert_eq!([1, 2, 2, 2].map(|size| list(&mut site, size)), [0, 0, 1, 1]);
    site.crash();
    assert_eq!([2, 2, 3, 3].map(|size| list(&mut site, size)), [1, 1, 1, 2]);
    site.request("f", FunctionAction::Remove);
    assert!(site.disk.keys().eq(["framework"]));
}
