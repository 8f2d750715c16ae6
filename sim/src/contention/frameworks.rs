//! The three shipped frameworks: their cores, each behind an SDK session.

use allotment_batch::core as batch;
use allotment_framework_sdk::session::{self, Session, Step};
use allotment_framework_sdk::{Call, Config, Event, Extras};
use allotment_master::core::{ConnId, Input};
use allotment_services::core as services;
use allotment_spark::core as spark;
use allotment_types::{Role, TaskId, Timestamp};
use serde_json::Value;

const SERVICES: usize = 0;
const BATCH: usize = 1;
const SPARK: usize = 2;

pub(super) struct Frameworks {
    pub(super) now: Timestamp,
    pub(super) outbox: Vec<(ConnId, Input)>,
    sessions: [Session; 3],
    services: services::Core,
    pub(super) batch: batch::Core,
    spark: spark::Core,
    /// While this is set, output transfers wait here.
    pub(super) held_transfers: Option<Vec<TaskId>>,
}

impl Frameworks {
    pub(super) fn new(seed: u64) -> Self {
        let role = |name| Role::parse(name).unwrap();
        let session = |name| {
            Session::new(
                &Config {
                    roles: vec![role(name)],
                    suppressed: true,
                    ..Config::new("127.0.0.1:5050", name)
                },
                seed * 256 + u64::from(name.as_bytes()[1]),
            )
            .unwrap()
        };
        let config = allotment_services::Config {
            role: role("services"),
            // No load balancer follows the instances here.
            shutdown_delay: std::time::Duration::ZERO,
            ..Default::default()
        };
        Self {
            now: Timestamp::ZERO,
            outbox: Vec::new(),
            sessions: ["services", "batch", "spark"].map(session),
            services: services::Core::new((&config).into(), seed),
            batch: batch::Core::recover(
                crate::actors::batch::settings(&mut fastrand::Rng::with_seed(seed)),
                Default::default(),
                Timestamp::ZERO,
            ),
            spark: spark::Core::new(role("spark"), seed, Timestamp::ZERO),
            held_transfers: None,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        let cores = [
            self.services.next_deadline(),
            self.batch.next_deadline(),
            self.spark.next_deadline(),
        ];
        self.sessions
            .iter()
            .map(Session::next_deadline)
            .chain(cores)
            .flatten()
            .min()
    }

    pub(super) fn tick(&mut self) {
        let now = self.now;
        let is_due = |deadline: Option<Timestamp>| deadline.is_some_and(|at| at <= now);
        (0..3).for_each(|at| self.step_session(at, session::Input::Tick));
        if is_due(self.services.next_deadline()) {
            self.step_services(services::Input::Tick);
        }
        if is_due(self.batch.next_deadline()) {
            self.step_batch(batch::Input::Tick);
        }
        if is_due(self.spark.next_deadline()) {
            self.step_spark(spark::Input::Tick);
        }
    }

    pub(super) fn step_session(&mut self, at: usize, input: session::Input) {
        let step = self.sessions[at].step(self.now, input);
        self.perform(at, step);
    }

    fn call(&mut self, at: usize, call: Call, extras: &Extras) {
        let step = self.sessions[at].call_with(self.now, call, extras);
        self.perform(at, step);
    }

    fn perform(&mut self, at: usize, step: Step) {
        let conn = ConnId(at as u64);
        for effect in step.then {
            match effect {
                session::Effect::Connect { subscribe, .. } => self.outbox.extend(
                    [
                        Input::FrameworkOpened { conn },
                        Input::FrameworkCall {
                            conn,
                            call: *subscribe,
                        },
                    ]
                    .map(|input| (conn, input)),
                ),
                session::Effect::Send(call) => self
                    .outbox
                    .push((conn, Input::FrameworkCall { conn, call: *call })),
                session::Effect::Deliver(event)
                    if !matches!(event, Event::Rejected { .. } | Event::Error(_)) =>
                {
                    self.deliver(at, event)
                }
                other => panic!("framework {at}: {other:?}"),
            }
        }
    }

    fn deliver(&mut self, at: usize, event: Event) {
        let plan = self.sessions[at].plan();
        match at {
            SERVICES => {
                self.step_services(services::Input::Plan(plan));
                self.step_services(services::Input::Event(event));
            }
            SPARK => {
                self.step_spark(spark::Input::Plan(plan));
                self.step_spark(spark::Input::Event(event));
            }
            _ => {
                self.step_batch(batch::Input::Plan(plan));
                self.step_batch(match event {
                    Event::Subscribed { framework } => batch::Input::Subscribed(framework),
                    Event::Offers(offers) => batch::Input::Offers(offers),
                    Event::Rescinded(offer) => batch::Input::Rescinded(offer),
                    Event::Update(update) => batch::Input::Update(update),
                    Event::AgentLost(agent) => batch::Input::AgentLost(agent),
                    Event::InverseOffers(asked) => batch::Input::InverseOffers(asked),
                    Event::InverseRescinded(_) => return,
                    other => panic!("batch: {other:?}"),
                });
            }
        }
    }

    /// Steps the services core and returns the body of its response.
    pub(super) fn step_services(&mut self, input: services::Input) -> Value {
        let mut body = Value::Null;
        for effect in self.services.step(self.now, input).then {
            match effect {
                services::Effect::Call(call) => self.call(SERVICES, call, &Extras::default()),
                services::Effect::CallWith(call, extras) => self.call(SERVICES, call, &extras),
                services::Effect::Answer { answer, .. } => {
                    assert!(answer.status < 300, "{answer:?}");
                    body = answer.body.unwrap_or_default();
                }
                _ => {}
            }
        }
        body
    }

    /// Returns the number of a submitted cluster.
    pub(super) fn step_batch(&mut self, input: batch::Input) -> Option<u32> {
        let (mut cluster, mut transfers) = (None, Vec::new());
        for effect in self.batch.step(self.now, input).then {
            match effect {
                batch::Effect::Call(call) => self.call(BATCH, call, &Extras::default()),
                batch::Effect::CallWith(call, extras) => self.call(BATCH, call, &extras),
                batch::Effect::Reply(_, batch::Answer::Submitted(clusters)) => {
                    cluster = Some(clusters[0].cluster)
                }
                batch::Effect::Reply(_, answer) => panic!("{answer:?}"),
                batch::Effect::Transfer(transfer) => transfers.push(transfer.task),
                _ => {}
            }
        }
        if let Some(held) = &mut self.held_transfers {
            held.append(&mut transfers);
        }
        for task in transfers {
            self.step_batch(batch::Input::Transferred {
                task,
                outcome: Ok(()),
            });
        }
        cluster
    }

    /// Steps the Spark core and returns the body of its response.
    pub(super) fn step_spark(&mut self, input: spark::Input) -> Value {
        let mut body = Value::Null;
        for effect in self.spark.step(self.now, input).then {
            match effect {
                spark::Effect::Call(call) => self.call(SPARK, call, &Extras::default()),
                spark::Effect::CallWith(call, extras) => self.call(SPARK, call, &extras),
                spark::Effect::Answer(_, answer) => {
                    assert!(answer.status < 300, "{answer:?}");
                    body = answer.body;
                }
                _ => {}
            }
        }
        body
    }
}
