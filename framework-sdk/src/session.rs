//! The scheduler's side of a subscription as a pure state machine.
//!
//! [`Session`] turns [`Call`]s into wire messages and wire messages into [`Event`]s, keeps the
//! framework's id across reconnections, and decides when and where to connect. It uses neither
//! sockets nor clocks: [`crate::driver`] provides both, and so may a simulator.
//!
//! `connection` decides when and where to connect. `events` handles the master's events, and
//! `calls` the framework's calls. `acknowledged` filters duplicate updates. `readiness` tracks
//! which tasks receive traffic.
//!
//! It guarantees the following to a framework:
//! - The first master that responds with SUBSCRIBED is used until its stream breaks or becomes
//!   silent. Then the masters are tried in turn, forever, with backoff.
//! - Every task passed to [`Call::Accept`] gets a status update. A launch that could not be sent
//!   ends in `TASK_DROPPED` at once. One that was in flight when the stream broke is reconciled
//!   repeatedly until the master responds.
//! - An acknowledged status update is not delivered twice.
//! - A malformed event is rejected with a reason and changes nothing. A malformed offer is
//!   declined.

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
use crate::offered::OutstandingOffers;
use crate::plan::{Plan, SharedPlan};
use crate::unconfirmed::UnconfirmedTasks;
use crate::wants::OfferRequirements;
use acknowledged::Acknowledged;
use connection::SessionLink;

/// The time allowed from opening a connection to SUBSCRIBED. A master that is recovering its
/// registry takes longer, and is then tried again.
pub const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of missed heartbeats after which a stream counts as dead: five, as in Mesos.
pub const HEARTBEATS_MISSED_MAX: u32 = 5;
/// The agents with tasks of this framework that have stopped responding, but are not unreachable yet.
pub type SuspectAgents = std::sync::Arc<std::collections::BTreeSet<allotment_types::AgentId>>;

/// The first pause between two rounds over all masters.
pub const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// The longest pause between two rounds.
pub const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// An input of a session.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Time has passed. Due at [`Session::next_deadline`].
    Tick,
    /// A message arrived on connection number `connection`.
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
        /// A human-readable reason. If the connection could not be opened, it includes the address
        /// and what to check.
        reason: String,
        /// The master ended the stream cleanly.
        clean: bool,
    },
    /// The framework makes a call.
    Call(Call),
}

/// An action for the session's driver to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Open a stream to `master` and send `subscribe` as its first message. Any earlier
    /// connection is closed by now.
    Connect {
        /// Identifies the connection in [`Input`]s. Inputs of stale connections are ignored.
        connection: u64,
        /// `http://host:port`.
        master: String,
        /// The first message.
        subscribe: Box<scheduler::Call>,
    },
    /// Close the connection, and ignore anything that still arrives on it.
    Disconnect,
    /// Send a call on the current connection.
    Send(Box<scheduler::Call>),
    /// Deliver an event to the framework.
    Deliver(Event),
    /// The master sent a malformed message. Log the reason.
    Refused(String),
    /// The session has ended, after [`Event::Error`] or a completed teardown.
    End,
}

/// The effects of one step. A session persists nothing.
pub type Step = Effects<Infallible, Effect>;

/// One framework's subscription.
#[derive(Debug)]
pub struct Session {
    info: mesos::FrameworkInfo,
    roles: Vec<Role>,
    masters: Vec<String>,
    framework: Option<FrameworkId>,
    link: SessionLink,
    /// The index in `masters` of the master that is in use or being tried.
    master: usize,
    /// The number of consecutive masters tried without a subscription.
    failures: u32,
    /// The number of broken subscriptions that still count towards the backoff.
    broken_subscriptions: u32,
    connections: u64,
    /// Identifies this session to masters.
    process: u64,
    jitter: Random,
    suppressed: bool,
    /// The suppression state in the latest SUBSCRIBE. The framework may change it before the
    /// response.
    subscribed_suppressed: bool,
    /// The framework requested a teardown, which the master has not confirmed yet.
    tearing_down: bool,
    /// The framework's requirements for offers.
    wants: OfferRequirements,
    offers: OutstandingOffers,
    /// A warning for the framework's author, until it is taken.
    warning: Option<String>,
    data: ExecutorData,
    pub(crate) plan: SharedPlan,
    pub(crate) suspects: tokio::sync::watch::Sender<SuspectAgents>,
    master_domain: Option<FaultDomain>,
    acknowledged: Acknowledged,
    unconfirmed: UnconfirmedTasks,
    readiness: readiness::ReadinessDecisions,
    /// The disconnection reasons reported since the last subscription, so that the same one is not
    /// reported every round.
    reported_reasons: BTreeSet<String>,
}

impl Session {
    /// Creates a session that connects at its first [`Input::Tick`].
    ///
    /// Draw `seed` at random for each session. It identifies the session to masters, which use it
    /// to distinguish a late SUBSCRIBE from that of another process. It also spreads the
    /// reconnections of many frameworks over time.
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
            link: SessionLink::Waiting {
                until: Timestamp::ZERO,
            },
            master: 0,
            failures: 0,
            broken_subscriptions: 0,
            connections: 0,
            process: seed,
            jitter: Random::new(seed),
            suppressed: config.suppressed,
            subscribed_suppressed: config.suppressed,
            tearing_down: false,
            wants: config.wants.clone(),
            offers: OutstandingOffers::default(),
            warning: None,
            data: ExecutorData::default(),
            plan: SharedPlan::default(),
            suspects: tokio::sync::watch::Sender::default(),
            master_domain: None,
            acknowledged: Acknowledged::default(),
            unconfirmed: UnconfirmedTasks::default(),
            readiness: readiness::ReadinessDecisions::new(),
            reported_reasons: BTreeSet::new(),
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

    /// The framework's id, once a master has assigned it or if the configuration has one.
    pub fn framework(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    /// Whether calls reach a master now.
    pub fn is_subscribed(&self) -> bool {
        matches!(self.link, SessionLink::Subscribed { .. })
    }

    /// Takes the pending warning for the framework's author, such as a forgotten offer. Each is
    /// returned once. Heartbeats trigger warnings, so call this after every [`Input::Received`].
    pub fn take_warning(&mut self) -> Option<String> {
        self.warning.take()
    }

    /// The data that executors attached to their updates. Clones share it.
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
                extras.add_in_version(call, self.plan.lock().version);
            }
        }
        step
    }

    /// The region and zone of the master of the latest subscription, if it has any.
    pub fn master_domain(&self) -> Option<&FaultDomain> {
        self.master_domain.as_ref()
    }

    /// When [`Input::Tick`] is due next; `None` once the session has ended.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        match self.link {
            SessionLink::Waiting { until } | SessionLink::Subscribing { until, .. } => Some(until),
            SessionLink::Subscribed { silent_at, .. } => {
                let retry_at = self.unconfirmed.retry_at();
                Some(retry_at.map_or(silent_at, |retry_at| retry_at.min(silent_at)))
            }
            SessionLink::Ended => None,
        }
    }

    /// Processes one input and returns its effects.
    pub fn step(&mut self, now: Timestamp, input: Input) -> Step {
        let mut out = Vec::new();
        match input {
            Input::Tick => self.on_tick(now, &mut out),
            Input::Received { connection, event } => {
                if self.is_current(connection) {
                    if let Some(forgotten) = self.offers.take_forgotten_warning(now) {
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
            SessionLink::Subscribing { connection, .. }
            | SessionLink::Subscribed { connection, .. } => connection == number,
            SessionLink::Waiting { .. } | SessionLink::Ended => false,
        }
    }
}
