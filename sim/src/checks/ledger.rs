//! Independent resource accounting, derived only from the messages that the master receives and
//! sends.
//!
//! The master and the allocator each keep their own accounts. The ledger records every offer and
//! launch on the master's streams, and all three must agree after every step.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_allocator::Allocator;
use allotment_master::internal::core::MasterInput;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::{agent_message, master_message};
use allotment_proto::{convert, mesos, scheduler};
use allotment_types::{AgentId, Fixed, FrameworkId, Resources, TaskId, Timestamp};

use crate::actors::agent::SimTaskKey;
use crate::error::{BrokenInvariant, broken};

#[derive(Debug)]
struct LedgerOffer {
    framework: FrameworkId,
    role: String,
    resources: Resources,
    since: Timestamp,
}

/// Resources of an offer that a framework left unanswered.
#[derive(Debug)]
struct ExpiredOfferFilter {
    resources: Resources,
    until: Timestamp,
}

#[derive(Debug)]
struct LedgerTask {
    role: String,
    resources: Resources,
}

#[derive(Debug, Default)]
struct AgentLedgerAccount {
    total: Resources,
    offers: BTreeMap<String, LedgerOffer>,
    tasks: BTreeMap<SimTaskKey, LedgerTask>,
}

/// The part of a master input that the ledger needs. Most inputs are pings and ticks, and cloning
/// each would cost more than the accounting.
#[derive(Debug)]
pub(crate) enum LedgerInput {
    /// A framework accepts or declines.
    Answer { stream: u64, offers: Vec<String> },
    /// A framework revives offers.
    Revive { stream: u64 },
    /// An agent registers with its resources and tasks.
    Register {
        stream: u64,
        register: Box<allot::Register>,
    },
    /// A task on an agent reached a terminal state. The task is `None` if its IDs are invalid.
    Ended {
        stream: u64,
        task: Option<SimTaskKey>,
    },
    /// An agent leaves permanently.
    Unregister { stream: u64 },
    /// A framework's stream closed.
    FrameworkGone { stream: u64 },
    /// An agent's stream closed.
    AgentGone { stream: u64 },
}

impl LedgerInput {
    /// Returns `None` for inputs that change no account.
    pub(crate) fn of(input: &MasterInput) -> Option<Self> {
        match input {
            MasterInput::FrameworkCall { conn, call } => {
                if call.r#type() == scheduler::call::Type::Revive {
                    return Some(Self::Revive { stream: conn.0 });
                }
                let named = call.accept.as_ref().map(|a| &a.offer_ids);
                let named = named.or_else(|| call.decline.as_ref().map(|d| &d.offer_ids))?;
                Some(Self::Answer {
                    stream: conn.0,
                    offers: named.iter().map(|id| id.value.clone()).collect(),
                })
            }
            MasterInput::AgentMessage { conn, message } => Self::of_message(conn.0, message),
            MasterInput::FrameworkClosed { conn } => Some(Self::FrameworkGone { stream: conn.0 }),
            MasterInput::AgentClosed { conn } => Some(Self::AgentGone { stream: conn.0 }),
            MasterInput::Tick
            | MasterInput::FrameworkOpened { .. }
            | MasterInput::AgentOpened { .. }
            | MasterInput::Masters { .. }
            | MasterInput::Request { .. } => None,
        }
    }

    fn of_message(stream: u64, message: &allot::AgentMessage) -> Option<Self> {
        match message.message.as_ref()? {
            agent_message::Message::Register(register) => Some(Self::Register {
                stream,
                register: Box::new(register.clone()),
            }),
            agent_message::Message::Update(update) => convert::is_terminal(update.latest_state())
                .then(|| Self::Ended {
                    stream,
                    task: key(&update.framework_id, &update.status.task_id),
                }),
            agent_message::Message::Unregister(_) => Some(Self::Unregister { stream }),
            agent_message::Message::Pong(_)
            | agent_message::Message::Usage(_)
            | agent_message::Message::ExecutorEnded(_)
            | agent_message::Message::RevocableEstimate(_)
            | agent_message::Message::Host(_)
            | agent_message::Message::Network(_)
            | agent_message::Message::NetworkApplied(_)
            | agent_message::Message::NetworkInterest(_)
            | agent_message::Message::LatestStatus(_)
            | agent_message::Message::ExecutorMessage(_) => None,
        }
    }
}

/// Offers and tasks per agent, as seen on the master's streams.
#[derive(Debug, Default)]
pub(crate) struct ResourceLedger {
    accounts: BTreeMap<AgentId, AgentLedgerAccount>,
    agents: BTreeMap<u64, AgentId>,
    frameworks: BTreeMap<u64, FrameworkId>,
    /// Registrations that the master has not answered yet.
    registering: BTreeMap<u64, allot::Register>,
    /// Agents whose accounts changed since they were compared.
    touched: BTreeSet<AgentId>,
    /// The maximum number of cores of each role.
    pub(crate) limits: BTreeMap<String, u64>,
    /// The lifetime of an offer, and the resources withheld from frameworks that let an offer
    /// expire.
    offer_timeout: Duration,
    withheld: BTreeMap<(FrameworkId, AgentId), ExpiredOfferFilter>,
}

impl ResourceLedger {
    /// An empty ledger for a cluster with these role limits and this offer timeout.
    pub(crate) fn new(limits: BTreeMap<String, u64>, offer_timeout: Duration) -> Self {
        Self {
            limits,
            offer_timeout,
            ..Self::default()
        }
    }

    /// Records an input that the master received.
    pub(crate) fn on_input(&mut self, input: LedgerInput) {
        match input {
            LedgerInput::Answer { stream, offers } => {
                let Some(framework) = self.frameworks.get(&stream).cloned() else {
                    return;
                };
                for id in offers {
                    self.take_offers(|name, offer| *name == id && offer.framework == framework);
                }
            }
            LedgerInput::Revive { stream } => {
                if let Some(framework) = self.frameworks.get(&stream) {
                    self.withheld.retain(|(to, _), _| to != framework);
                }
            }
            LedgerInput::Register { stream, register } => {
                self.registering.insert(stream, *register);
            }
            LedgerInput::Ended { stream, task } => {
                if let Some(account) = self.account_of(stream)
                    && let Some(key) = task
                {
                    account.tasks.remove(&key);
                }
            }
            LedgerInput::Unregister { stream } => {
                if let Some(agent) = self.agents.remove(&stream) {
                    self.accounts.remove(&agent);
                    self.touched.insert(agent);
                }
            }
            LedgerInput::FrameworkGone { stream } => self.on_framework_gone(stream),
            LedgerInput::AgentGone { stream } => self.on_agent_gone(stream),
        }
    }

    /// Records an event that the master sends to a framework. `now` is on the master's clock,
    /// because only that distinguishes an expiry from a rescind shortly before it.
    ///
    /// # Errors
    /// Fails if an offer exceeds what is left on its agent, or repeats an expired offer too soon.
    pub(crate) fn on_event(
        &mut self,
        now: Timestamp,
        stream: u64,
        event: &scheduler::Event,
    ) -> Result<(), BrokenInvariant> {
        if let Some(subscribed) = &event.subscribed
            && let Ok(id) = FrameworkId::try_from(&subscribed.framework_id)
        {
            self.withheld.retain(|(to, _), _| *to != id);
            self.frameworks.insert(stream, id);
        }
        if let Some(rescind) = &event.rescind {
            self.record_expiry(now, &rescind.offer_id.value);
            self.take_offers(|name, _| *name == rescind.offer_id.value);
        }
        for offer in event.offers.iter().flat_map(|o| &o.offers) {
            self.on_offer(now, stream, offer)?;
        }
        Ok(())
    }

    /// Records whether a rescinded offer had timed out.
    fn record_expiry(&mut self, now: Timestamp, offer: &str) {
        let mut accounts = self.accounts.iter();
        let found = accounts.find_map(|(agent, a)| Some((agent, a.offers.get(offer)?)));
        if let Some((agent, offered)) = found
            && now.since(offered.since) >= self.offer_timeout
        {
            let withheld = ExpiredOfferFilter {
                resources: offered.resources.clone(),
                // The filter may have started shortly before the event was sent.
                until: now + self.offer_timeout.mul_f64(0.98),
            };
            let key = (offered.framework.clone(), agent.clone());
            self.withheld.insert(key, withheld);
        }
    }

    fn on_offer(
        &mut self,
        now: Timestamp,
        stream: u64,
        offer: &mesos::Offer,
    ) -> Result<(), BrokenInvariant> {
        let id = &offer.id.value;
        let to = self.frameworks.get(&stream).ok_or_else(|| {
            broken!("offer {id} was sent on a stream with no subscribed framework")
        })?;
        if offer.framework_id.value != to.as_str() {
            return Err(broken!(
                "a framework sees only its own offers and tasks: offer {id} of framework {} was \
                 sent to {to}",
                offer.framework_id.value
            ));
        }
        let framework = to.clone();
        let agent = AgentId::try_from(&offer.agent_id).map_err(|error| broken!("{error}"))?;
        let resources =
            convert::resources_from_wire(&offer.resources).map_err(|error| broken!("{error}"))?;
        let key = (framework, agent);
        if let Some(withheld) = self.withheld.get(&key)
            && now < withheld.until
            && withheld.resources.contains(&resources)
        {
            return Err(broken!(
                "an expired offer is not repeated at once: framework {} let an offer of {} on \
                 agent {} expire, and is offered {resources} there again",
                key.0,
                withheld.resources,
                key.1
            ));
        }
        let (framework, agent) = key;
        let account = self
            .accounts
            .get_mut(&agent)
            .ok_or_else(|| broken!("offer {id} is for agent {agent}, which is not registered"))?;
        let left = account.remaining()?;
        if !left.contains(&resources) {
            return Err(broken!(
                "offered + allocated + free = total: offer {id} holds {resources} of agent \
                 {agent}, but only {left} of {} is neither offered nor in use",
                account.total
            ));
        }
        let role = role_of(&offer.resources);
        let has_cpus = resources.cpus() > Fixed::ZERO;
        let offered = LedgerOffer {
            framework,
            role: role.clone(),
            resources,
            since: now,
        };
        account.offers.insert(id.clone(), offered);
        self.touched.insert(agent);
        if has_cpus {
            self.check_limit(&role, id)
        } else {
            Ok(())
        }
    }

    /// Checks that no offer takes a role beyond its limit.
    ///
    /// Usage alone may exceed the limit, if it predates the limit or returned with an agent.
    /// Resources on disconnected agents are not counted here, although the master may count them.
    fn check_limit(&self, role: &str, offer: &str) -> Result<(), BrokenInvariant> {
        let Some(limit) = self.limits.get(role) else {
            return Ok(());
        };
        let here = self.agents.values().filter_map(|id| self.accounts.get(id));
        let mut sum = Resources::EMPTY;
        for account in here {
            let offers = account.offers.values().filter(|o| o.role == role);
            let tasks = account.tasks.values().filter(|t| t.role == role);
            let resources = offers.map(|o| &o.resources);
            for resources in resources.chain(tasks.map(|t| &t.resources)) {
                sum.add(resources);
            }
        }
        if sum.cpus() > Fixed::units(*limit) {
            return Err(broken!(
                "no role exceeds its limit: with offer {offer}, role {role} has {sum}, but its \
                 limit is {limit} cpus"
            ));
        }
        Ok(())
    }

    /// Records a message that the master sends to an agent.
    ///
    /// # Errors
    /// Fails if the message changes the agent's total amounts.
    pub(crate) fn on_agent_bound_message(
        &mut self,
        stream: u64,
        message: &allot::MasterMessage,
    ) -> Result<(), BrokenInvariant> {
        match &message.message {
            Some(master_message::Message::Registered(registered)) => {
                if let Some(register) = self.registering.remove(&stream)
                    && let Ok(id) = AgentId::try_from(&registered.agent_id)
                {
                    self.admit(stream, id, &register);
                }
            }
            Some(master_message::Message::Launch(launch)) => {
                let Some(Ok(framework)) = launch.framework.id.as_ref().map(FrameworkId::try_from)
                else {
                    return Ok(());
                };
                let Some(account) = self.account_of(stream) else {
                    return Ok(());
                };
                for task in &launch.tasks {
                    if let Ok(id) = TaskId::try_from(&task.task_id) {
                        let key = (framework.clone(), id);
                        account.tasks.insert(key, LedgerTask::of(task));
                    }
                }
            }
            Some(master_message::Message::ApplyResources(apply)) => {
                let total = convert::resources_from_wire(&apply.total);
                let total = total.map_err(|error| broken!("{error}"))?;
                if let Some(account) = self.account_of(stream) {
                    if total.declared() != account.total.declared() {
                        return Err(broken!(
                            "reservations do not change totals: an agent with {} was sent a \
                             total of {total}",
                            account.total
                        ));
                    }
                    account.total = total;
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    fn admit(&mut self, stream: u64, id: AgentId, register: &allot::Register) {
        self.agents.retain(|_, agent| *agent != id);
        self.agents.insert(stream, id.clone());
        self.touched.insert(id.clone());
        self.withheld.retain(|(_, of), _| *of != id);
        let account = self.accounts.entry(id).or_default();
        account.offers.clear();
        account.total = convert::resources_from_wire(&register.agent.resources).unwrap_or_default();
        account.tasks = register
            .tasks
            .iter()
            .filter(|record| !convert::is_terminal(record.state()))
            .filter_map(|record| {
                let key = key(&record.framework_id, &record.task.task_id)?;
                Some((key, LedgerTask::of(&record.task)))
            })
            .collect();
    }

    /// Drops a framework's offers when its stream closes.
    pub(crate) fn on_framework_gone(&mut self, stream: u64) {
        if let Some(framework) = self.frameworks.remove(&stream)
            && !self.frameworks.values().any(|f| *f == framework)
        {
            self.take_offers(|_, offer| offer.framework == framework);
        }
    }

    /// Drops an agent's offers when its stream closes. Its tasks remain.
    pub(crate) fn on_agent_gone(&mut self, stream: u64) {
        self.registering.remove(&stream);
        if let Some(agent) = self.agents.remove(&stream)
            && let Some(account) = self.accounts.get_mut(&agent)
        {
            account.offers.clear();
            self.touched.insert(agent);
        }
    }

    /// Checks that the allocator agrees with the ledger: on each agent, free plus held equals the
    /// total, and held equals offered plus launched.
    ///
    /// # Errors
    /// Fails with the amounts on both sides.
    pub(crate) fn compare(&self, allocator: &dyn Allocator) -> Result<(), BrokenInvariant> {
        let mut accounts = self.accounts.iter();
        accounts.try_for_each(|(agent, account)| account.compare(agent, allocator))
    }

    /// Compares the ledger with the allocator for these agents only.
    ///
    /// # Errors
    /// Fails with the amounts on both sides.
    pub(crate) fn compare_some(
        &self,
        agents: &BTreeSet<AgentId>,
        allocator: &dyn Allocator,
    ) -> Result<(), BrokenInvariant> {
        let mut accounts = agents
            .iter()
            .filter_map(|agent| Some((agent, self.accounts.get(agent)?)));
        accounts.try_for_each(|(agent, account)| account.compare(agent, allocator))
    }

    /// Takes the agents whose accounts changed since the last call.
    pub(crate) fn take_touched(&mut self) -> BTreeSet<AgentId> {
        std::mem::take(&mut self.touched)
    }

    /// Tasks that should be alive on an agent.
    pub(crate) fn tasks(&self, agent: &AgentId) -> Vec<SimTaskKey> {
        let account = self.accounts.get(agent);
        account
            .map(|a| a.tasks.keys().cloned().collect())
            .unwrap_or_default()
    }

    fn account_of(&mut self, stream: u64) -> Option<&mut AgentLedgerAccount> {
        let agent = self.agents.get(&stream)?;
        if !self.touched.contains(agent) {
            self.touched.insert(agent.clone());
        }
        self.accounts.get_mut(agent)
    }

    fn take_offers(&mut self, gone: impl Fn(&String, &LedgerOffer) -> bool) {
        for (agent, account) in &mut self.accounts {
            let before = account.offers.len();
            account.offers.retain(|name, offer| !gone(name, offer));
            if account.offers.len() != before {
                self.touched.insert(agent.clone());
            }
        }
    }
}

impl AgentLedgerAccount {
    fn compare(&self, agent: &AgentId, allocator: &dyn Allocator) -> Result<(), BrokenInvariant> {
        let free = allocator.free(agent);
        let mut held = Resources::EMPTY;
        for grant in allocator.held(agent) {
            held.add(&grant.resources.unshared());
        }
        if free.is_empty() && held.is_empty() {
            // The agent was removed as unreachable, so the allocator does not know it.
            return Ok(());
        }
        if free.plus(&held) != self.total {
            return Err(broken!(
                "free + held = total: on agent {agent} {free} is free and {held} is held of {}",
                self.total
            ));
        }
        let left = self.remaining()?;
        if left != free {
            return Err(broken!(
                "offered + allocated + free = total: on agent {agent} the allocator has {free} \
                 free, but what was offered and launched there leaves {left} of {}",
                self.total
            ));
        }
        Ok(())
    }

    /// The resources that are neither offered nor in use.
    fn remaining(&self) -> Result<Resources, BrokenInvariant> {
        let mut left = self.total.clone();
        let offered = self.offers.values().map(|o| &o.resources);
        for resources in offered.chain(self.tasks.values().map(|task| &task.resources)) {
            if !left.contains(resources) {
                return Err(broken!(
                    "nothing is allocated twice: offers and tasks hold {resources} where only \
                     {left} of {} is left",
                    self.total
                ));
            }
            // Any number of offers and tasks may hold a copy of a shared volume.
            left.subtract(&resources.unshared());
        }
        Ok(left)
    }
}

impl LedgerTask {
    fn of(task: &mesos::TaskInfo) -> Self {
        Self {
            role: role_of(&task.resources),
            resources: convert::resources_from_wire(&task.resources).unwrap_or_default(),
        }
    }
}

/// The role to which the resources were allocated.
fn role_of(resources: &[mesos::Resource]) -> String {
    let mut roles = resources.iter().filter_map(|resource| {
        let info = resource.allocation_info.as_ref()?;
        info.role.clone()
    });
    roles.next().unwrap_or_default()
}

fn key(framework: &mesos::FrameworkId, task: &mesos::TaskId) -> Option<SimTaskKey> {
    Some((
        FrameworkId::try_from(framework).ok()?,
        TaskId::try_from(task).ok()?,
    ))
}
