//! The three shipped frameworks: their cores, each behind an SDK session.

use allotment_batch::core as batch;
use allotment_framework_sdk::session::{self, Session, Step};
use allotment_framework_sdk::{Call, Config, Event, Extras};
use allotment_master::core::{ConnId, MasterInput};
use allotment_services::core as services;
use allotment_spark::core as spark;
use allotment_types::{Role, TaskId, Timestamp};
use serde_json::Value;

const SERVICES: usize = 0;
const BATCH: usize = 1;
const SPARK: usize = 2;

pub(super) struct ContentionFrameworks {
    pub(super) now: Timestamp,
    pub(super) outbox: Vec<(ConnId, MasterInput)>,
    sessions: [Session; 3],
    services: services::ServicesCore,
    pub(super) batch: batch::QueueCore,
    spark: spark::SparkCore,
    /// While this is set, output transfers wait here.
    pub(super) held_transfers: Option<Vec<TaskId>>,
}

impl ContentionFrameworks {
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
        let config = allotment_services::ServicesConfig {
            role: role("services"),
            // No load balancer follows the instances here.
            shutdown_delay: std::time::Duration::ZERO,
            ..Default::default()
        };
        Self {
            now: Timestamp::ZERO,
            outbox: Vec::new(),
            sessions: ["services", "batch", "spark"].map(session),
            services: services::ServicesCore::new((&config).into(), seed),
            batch: batch::QueueCore::recover(
                crate::actors::batch::settings(&mut fastrand::Rng::with_seed(seed)),
                Default::default(),
                Timestamp::ZERO,
            ),
            spark: spark::SparkCore::new(role("spark"), seed, Timestamp::ZERO),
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
            self.step_services(services::ServicesInput::Tick);
        }
        if is_due(self.batch.next_deadline()) {
            self.step_batch(batch::QueueInput::Tick);
        }
        if is_due(self.spark.next_deadline()) {
            self.step_spark(spark::SparkInput::Tick);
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
                        MasterInput::FrameworkOpened { conn },
                        MasterInput::FrameworkCall {
                            conn,
                            call: *subscribe,
                        },
                    ]
                    .map(|input| (conn, input)),
                ),
                session::Effect::Send(call) => self
                    .outbox
                    .push((conn, MasterInput::FrameworkCall { conn, call: *call })),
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
                self.step_services(services::ServicesInput::Plan(plan));
                self.step_services(services::ServicesInput::Event(event));
            }
            SPARK => {
                self.step_spark(spark::SparkInput::Plan(plan));
                self.step_spark(spark::SparkInput::Event(event));
            }
            _ => {
                self.step_batch(batch::QueueInput::Plan(plan));
                self.step_batch(match event {
                    Event::Subscribed { framework } => batch::QueueInput::Subscribed(framework),
                    Event::Offers(offers) => batch::QueueInput::Offers(offers),
                    Event::Rescinded(offer) => batch::QueueInput::Rescinded(offer),
                    Event::Update(update) => batch::QueueInput::Update(update),
                    Event::AgentLost(agent) => batch::QueueInput::AgentLost(agent),
                    Event::InverseOffers(inverse_offers) => {
                        batch::QueueInput::InverseOffers(inverse_offers)
                    }
                    Event::InverseRescinded(_) => return,
                    other => panic!("batch: {other:?}"),
                });
            }
        }
    }

    /// Steps the services core and returns the body of its response.
    pub(super) fn step_services(&mut self, input: services::ServicesInput) -> Value {
        let mut body = Value::Null;
        for effect in self.services.step(self.now, input).then {
            match effect {
                services::ServicesEffect::Call(call) => {
                    self.call(SERVICES, call, &Extras::default())
                }
                services::ServicesEffect::CallWith(call, extras) => {
                    self.call(SERVICES, call, &extras)
                }
                services::ServicesEffect::Respond { answer, .. } => {
                    assert!(answer.status < 300, "{answer:?}");
                    body = answer.body.unwrap_or_default();
                }
                _ => {}
            }
        }
        body
    }

    /// Returns the number of a submitted cluster.
    pub(super) fn step_batch(&mut self, input: batch::QueueInput) -> Option<u32> {
        let (mut cluster, mut transfers) = (None, Vec::new());
        for effect in self.batch.step(self.now, input).then {
            match effect {
                batch::QueueEffect::Call(call) => self.call(BATCH, call, &Extras::default()),
                batch::QueueEffect::CallWith(call, extras) => self.call(BATCH, call, &extras),
                batch::QueueEffect::Reply(_, batch::QueueReply::Submitted(clusters)) => {
                    cluster = Some(clusters[0].cluster)
                }
                batch::QueueEffect::Reply(_, answer) => panic!("{answer:?}"),
                batch::QueueEffect::Transfer(transfer) => transfers.push(transfer.task),
                _ => {}
            }
        }
        if let Some(held) = &mut self.held_transfers {
            held.append(&mut transfers);
        }
        for task in transfers {
            self.step_batch(batch::QueueInput::Transferred {
                task,
                outcome: Ok(()),
            });
        }
        cluster
    }

    /// Steps the Spark core and returns the body of its response.
    pub(super) fn step_spark(&mut self, input: spark::SparkInput) -> Value {
        let mut body = Value::Null;
        for effect in self.spark.step(self.now, input).then {
            match effect {
                spark::SparkEffect::Call(call) => self.call(SPARK, call, &Extras::default()),
                spark::SparkEffect::CallWith(call, extras) => self.call(SPARK, call, &extras),
                spark::SparkEffect::Answer(_, answer) => {
                    assert!(answer.status < 300, "{answer:?}");
                    body = answer.body;
                }
                _ => {}
            }
        }
        body
    }
}
