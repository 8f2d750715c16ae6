//! The scheduler's side of a subscription as a pure state machine.
//!
//! [`Session`] turns [`Call`]s into wire messages and wire messages into [`Event`]s, keeps the
//! framework's id over reconnections, and decides when to connect where. It knows neither
//! sockets nor clocks: [`crate::driver`] gives it both, and so may a simulator.
//!
//! `connection`: when to connect where; `events`: what a master says; `calls`: what the framework
//! says; `acknowledged`: the updates that do not come twice; `readiness`: which tasks get traffic.
//!
//! What it promises a framework:
//! - The first master that answers SUBSCRIBED is kept until its stream breaks or goes silent;
//!   then the masters are tried in turn, forever, with growing pauses.
//! - A task that was passed to [`Call::Accept`] is heard of: a launch that could not be sent ends
//!   in TASK_DROPPED at once, one that was in flight when the stream broke is reconciled, again
//!   and again until the master answers.
//! - A status update that was acknowledged does not come twice.
//! - A malformed event is refused with a reason and changes nothing; a malformed offer is given
//!   back.

mod acknowledged;
mod calls;
mod connection;
mod events;
mod readiness;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use allotment_proto::{mesos, scheduler};
use allotment_types::{Effects, FaultDomain, FrameworkId, Random, Role, Timestamp};

use crate::api::{Call, Event};
use crate::config::{Config, ConfigError, master_url};
use crate::executor_data::ExecutorData;
use crate::extras::Extras;
use crate::launched::Launched;
use crate::offered::Offered;
use crate::plan::{Plan, SharedPlan};
use crate::wants::OfferRequirements;
use acknowledged::Acknowledged;
use connection::Link;

/// From opening a connection to SUBSCRIBED; a master that recovers its registry answers later,
/// and is then tried again.
pub const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// Missed heartbeats after which a stream counts as dead: Mesos' five.
pub const HEARTBEATS_MISSED_MAX: u32 = 5;
/// The agents with tasks of this framework that have stopped responding, but are not unreachable yet.
pub type SuspectAgents = std::sync::Arc<std::collections::BTreeSet<allotment_types::AgentId>>;

/// The first pause between two rounds over all masters.
pub const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest pause between two rounds.
pub const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// What a session is told.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// The clock moved; due at [`Session::next_deadline`].
    Tick,
    /// A message came over connection number `connection`.
    Received {
        /// From [`Effect::Connect`].
        connection: u64,
        /// The message.
        event: Box<scheduler::Event>,
    },
    /// The connection could not be opened, or ended.
    Closed {
        /// From [`Effect::Connect`].
        connection: u64,
        /// Why, in words; with the address and what to check when it could not be opened.
        reason: String,
        /// The master ended the stream in good order.
        clean: bool,
    },
    /// The framework says something.
    Call(Call),
}

/// What a session asks of whoever drives it.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Open a stream to `master` and send `subscribe` as its first message. Any earlier
    /// connection is closed by now.
    Connect {
        /// Names the connection in [`Input`]s; stale ones are ignored.
        connection: u64,
        /// `http://host:port`.
        master: String,
        /// The first message.
        subscribe: Box<scheduler::Call>,
    },
    /// Close the connection; nothing that still comes from it matters.
    Disconnect,
    /// Send over the current connection.
    Send(Box<scheduler::Call>),
    /// Hand to the framework.
    Deliver(Event),
    /// The master sent something malformed; log it.
    Refused(String),
    /// The session is over: after [`Event::Error`], or after a teardown went through.
    End,
}

/// What one step asks; a session keeps nothing durable.
pub type Step = Effects<Infallible, Effect>;

/// One framework's subscription.
#[derive(Debug)]
pub struct Session {
    info: mesos::FrameworkInfo,
    roles: Vec<Role>,
    masters: Vec<String>,
    framework: Option<FrameworkId>,
    link: Link,
    /// Which of `masters` is being used or tried.
    master: usize,
    /// Masters tried in a row without a subscription.
    failures: u32,
    /// Subscriptions that broke and are not forgiven yet.
    broken: u32,
    connections: u64,
    /// Names this session to masters.
    process: u64,
    jitter: Random,
    suppressed: bool,
    /// What the latest SUBSCRIBE said of it; the framework may change its mind before the answer.
    subscribed_suppressed: bool,
    /// The framework wants to be gone; kept until the master confirmed it.
    tearing_down: bool,
    /// What the framework wants to be offered.
    wants: OfferRequirements,
    offers: Offered,
    /// What the framework's author should know, until somebody asks for it.
    warning: Option<String>,
    data: ExecutorData,
    pub(crate) plan: SharedPlan,
    pub(crate) suspects: tokio::sync::watch::Sender<SuspectAgents>,
    master_domain: Option<FaultDomain>,
    acknowledged: Acknowledged,
    launched: Launched,
    readiness: readiness::Decisions,
    /// The reasons that the framework was told since it was last subscribed, so that it is not
    /// told the same every round.
    told: BTreeSet<String>,
}

impl Session {
    /// A session that connects at its first [`Input::Tick`]. `seed` is drawn at random for each
    /// session: it names it to masters, which tell by it a SUBSCRIBE that comes late from one of
    /// another process, and spreads reconnections of many frameworks over time.
    ///
    /// # Errors
    /// [`ConfigError`] from [`Config::validate`].
    pub fn new(config: &Config, seed: u64) -> Result<Self, ConfigError> {
        config.validate()?;
        let masters: Result<Vec<_>, _> = config.masters.iter().map(|m| master_url(m)).collect();
        Ok(Self {
            info: config.framework_info(),
            roles: config.roles.clone(),
            masters: masters?,
            framework: config.framework_id.clone(),
            link: Link::Waiting {
                until: Timestamp::ZERO,
            },
            master: 0,
            failures: 0,
            broken: 0,
            connections: 0,
            process: seed,
            jitter: Random::new(seed),
            suppressed: config.suppressed,
            subscribed_suppressed: config.suppressed,
            tearing_down: false,
            wants: config.wants.clone(),
            offers: Offered::default(),
            warning: None,
            data: ExecutorData::default(),
            plan: SharedPlan::default(),
            suspects: tokio::sync::watch::Sender::default(),
            master_domain: None,
            acknowledged: Acknowledged::default(),
            launched: Launched::default(),
            readiness: readiness::Decisions::new(),
            told: BTreeSet::new(),
        })
    }

    /// Sets the framework's labels, such as [`allotment_proto::network::DRAIN`]. Call this before
    /// the first step.
    #[must_use]
    pub fn with_labels(mut self, labels: &[(&str, &str)]) -> Self {
        let labels = labels.iter().map(|(key, value)| mesos::Label {
            key: (*key).to_owned(),
            value: Some((*value).to_owned()),
        });
        let labels: Vec<_> = labels.collect();
        self.info.labels = (!labels.is_empty()).then_some(mesos::Labels { labels });
        self
    }

    /// The framework's id, once a master gave it or when the configuration did.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Whether calls reach a master now.
    pub fn is_subscribed(&self) -> bool {
        matches!(self.link, Link::Subscribed { .. })
    }

    /// What the framework's author should know, such as an offer that was forgotten; each once.
    /// Heartbeats bring it up, so ask after every [`Input::Received`].
    pub fn take_warning(&mut self) -> Option<String> {
        self.warning.take()
    }

    /// What executors sent beside their updates; clones show the same.
    pub fn executor_data(&self) -> ExecutorData {
        self.data.clone()
    }

    /// The master's plan for this framework's demand.
    pub fn plan(&self) -> Plan {
        self.plan.lock().clone()
    }

    /// The agents with tasks of this framework that have stopped responding. A change makes a new
    /// `Arc`.
    pub fn suspect_agents(&self) -> SuspectAgents {
        self.suspects.borrow().clone()
    }

    /// As [`Self::step`] with [`Input::Call`], with extras.
    pub fn call_with(&mut self, now: Timestamp, call: Call, extras: &Extras) -> Step {
        let mut step = Step::none();
        if let Some(declaration) = extras.declaration() {
            self.send_declaration(declaration, &mut step.then);
            return step;
        }
        if !extras.readiness().is_empty() {
            self.on_readiness(extras.readiness(), &mut step.then);
            if matches!(&call, Call::Decline { offers, .. } if offers.is_empty()) {
                return step;
            }
        }
        self.on_call(now, call, &mut step.then);
        for effect in &mut step.then {
            if let Effect::Send(call) = effect {
                extras.add_to(call);
            }
        }
        step
    }

    /// Region and zone of the master that was last subscribed with, if it has any.
    pub fn master_domain(&self) -> Option<&FaultDomain> {
        self.master_domain.as_ref()
    }

    /// When [`Input::Tick`] is due next; `None` once the session has ended.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        match self.link {
            Link::Waiting { until } | Link::Subscribing { until, .. } => Some(until),
            Link::Subscribed { silent_at, .. } => {
                let again = self.launched.again_at();
                Some(again.map_or(silent_at, |again| again.min(silent_at)))
            }
            Link::Ended => None,
        }
    }

    /// Takes one input and says what follows.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Step {
        let mut out = Vec::new();
        match input {
            Input::Tick => self.on_tick(now, &mut out),
            Input::Received { connection, event } => {
                if self.is_current(connection) {
                    if let Some(forgotten) = self.offers.forgotten(now) {
                        self.warning = Some(forgotten);
                    }
                    self.on_event(now, connection, *event, &mut out);
                }
            }
            Input::Closed {
                connection,
                reason,
                clean,
            } => {
                if self.is_current(connection) {
                    self.on_closed(now, reason, clean, &mut out);
                }
            }
            Input::Call(call) => self.on_call(now, call, &mut out),
        }
        Effects {
            persist: Vec::new(),
            then: out,
        }
    }

    /// The master in use or being tried, `host:port`.
    pub fn master_name(&self) -> &str {
        let url = self.masters.get(self.master).map_or("", String::as_str);
        url.strip_prefix("http://").unwrap_or(url)
    }

    fn is_current(&self, number: u64) -> bool {
        match self.link {
            Link::Subscribing { connection, .. } | Link::Subscribed { connection, .. } => {
                connection == number
            }
            Link::Waiting { .. } | Link::Ended => false,
        }
    }
}
