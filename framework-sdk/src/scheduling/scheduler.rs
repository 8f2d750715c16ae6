//! The scheduler's state, and the methods that a framework calls on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::pools;
use allotment_types::packing::Packer;
use allotment_types::{AgentId, OfferId, Role, TaskId, Timestamp};

use super::calls::SchedulingCall;
use super::maintenance::{self, OpenVacateRequests, VacateRequest};
use super::mix::TaskMix;
use super::offers::{OfferSet, OpenOffer};
use super::reconciliation::{self, Reconciler};
use super::roles::SubscribedRoles;
use super::statements::Statements;
use crate::api::{Offer, Unavailability, Update};
use crate::plan::{Plan, WaitReason};

/// The default lead time. The master, too, plans no long-running task on an agent this close to its
/// maintenance window.
const LEAVE_AHEAD: Duration = Duration::from_secs(180);

/// The settings of an [`OfferScheduler`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SchedulingOptions {
    /// The role that the framework subscribes with. Others are added when work waits in them,
    /// which replaces the other roles and the offer constraints of [`crate::Config`].
    pub role: Role,
    /// How long unused resources are not offered again. New demand ends that. Default: 2 s.
    pub refuse_for: Duration,
    /// How long before a maintenance window tasks leave its agent. Default: 3 minutes, which is
    /// also the most for an agent whose lifetime ends.
    pub leave_ahead: Duration,
    /// How long a launch may stay without an update before the master is asked. Default: 30 s.
    pub launch_silence: Duration,
    /// How often all tasks are reconciled, while there are any. Default: 1 minute. It is at least
    /// 10 ms for each task.
    pub reconcile_interval: Duration,
    /// Whether [`Plan::agents`] is filled. Default: true.
    pub watch_agents: bool,
    /// Whether tasks without a priority or run time are never preempted. Default: false.
    pub protect_unlabelled: bool,
}

impl SchedulingOptions {
    /// The defaults for a framework that subscribes with this role.
    pub const fn new(role: Role) -> Self {
        Self {
            role,
            refuse_for: Duration::from_secs(2),
            leave_ahead: LEAVE_AHEAD,
            launch_silence: Duration::from_secs(30),
            reconcile_interval: Duration::from_secs(60),
            watch_agents: true,
            protect_unlabelled: false,
        }
    }
}

/// Whether the master sends offers, according to the scheduler's latest call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferFlow {
    /// Neither REVIVE nor SUPPRESS was sent on this connection.
    Unknown,
    Revived,
    Suppressed,
}

/// Owns a framework's demand, offers, maintenance requests and reconciliation. It is pure, and is
/// driven through [`Workload`](super::Workload).
#[derive(Debug)]
pub struct OfferScheduler {
    pub(super) options: SchedulingOptions,
    /// The time of the latest input.
    pub(super) now: Timestamp,
    pub(super) is_connected: bool,
    pub(super) plan: Plan,
    pub(super) roles: SubscribedRoles,
    /// The roles must be chosen again, although none was added.
    pub(super) are_roles_stale: bool,
    pub(super) statements: Statements,
    pub(super) offer_flow: OfferFlow,
    /// A refusal filter was set since the last revive.
    pub(super) is_filtered: bool,
    /// Filtered resources may have become useful, so the filters should be cleared with a revive.
    pub(super) should_clear_filters: bool,
    pub(super) offers: OfferSet,
    pub(super) mix: TaskMix,
    /// The packer of the latest placement that had a choice of offers.
    packer: Arc<Packer>,
    /// When the offers must be placed next.
    pub(super) place_at: Option<Timestamp>,
    /// The offers to decline, by refusal time. They are declined after the demand is stated, or the
    /// master would offer them again for outdated demand.
    pub(super) declined: BTreeMap<Duration, Vec<OfferId>>,
    pub(super) maintenance: OpenVacateRequests,
    pub(super) reconciler: Reconciler,
    pub(super) calls: Vec<SchedulingCall>,
}

impl OfferScheduler {
    /// A scheduler that is not connected yet.
    pub fn new(options: SchedulingOptions) -> Self {
        let mut statements = Statements::default();
        statements.demands.watch_agents = options.watch_agents;
        statements.demands.protect_unlabelled = options.protect_unlabelled;
        Self {
            roles: SubscribedRoles::new(options.role.clone()),
            options,
            now: Timestamp::ZERO,
            is_connected: false,
            plan: Plan::default(),
            are_roles_stale: false,
            statements,
            offer_flow: OfferFlow::Unknown,
            is_filtered: false,
            should_clear_filters: false,
            offers: OfferSet::default(),
            mix: TaskMix::default(),
            packer: Arc::default(),
            place_at: None,
            declined: BTreeMap::new(),
            maintenance: OpenVacateRequests::default(),
            reconciler: Reconciler::default(),
            calls: Vec::new(),
        }
    }

    /// The role that the framework subscribes with.
    pub const fn role(&self) -> &Role {
        &self.options.role
    }

    /// Whether calls reach a master.
    pub const fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Whether offers were wanted at the end of the last turn.
    pub fn wants_offers(&self) -> bool {
        self.offer_flow == OfferFlow::Revived
    }

    /// The master's latest plan.
    pub const fn plan(&self) -> &Plan {
        &self.plan
    }

    /// When [`Workload::finish_turn`](super::Workload::finish_turn) must be called next.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let connected_deadlines = [
            self.place_at,
            self.roles.next_deadline(),
            self.statements.next_deadline(),
            self.reconciler.next_deadline(),
        ];
        let connected_deadlines = connected_deadlines
            .into_iter()
            .flatten()
            .filter(|_| self.is_connected);
        connected_deadlines
            .chain(self.maintenance.next_deadline())
            .min()
    }

    /// Takes the calls so far, without finishing the turn.
    pub fn take_calls(&mut self) -> Vec<SchedulingCall> {
        std::mem::take(&mut self.calls)
    }

    /// Sends any call, in order with the scheduler's own.
    pub fn send(&mut self, call: impl Into<SchedulingCall>) {
        self.calls.push(call.into());
    }
}

/// Demand.
impl OfferScheduler {
    /// Notes that less work waits in a role, or that its order has changed. Launches imply this.
    pub fn demand_changed(&mut self, role: &Role) {
        if !self.statements.stale.contains(role) {
            self.statements.stale.insert(role.clone());
        }
    }

    /// Notes new work in a role, which may fit resources that were refused before.
    pub fn demand_added(&mut self, role: &Role) {
        self.demand_changed(role);
        self.wake();
    }

    /// Notes that the work of every role that has some may have changed.
    pub fn all_demand_changed(&mut self) {
        self.statements.mark_waiting_roles_stale();
        self.demand_changed(&self.options.role.clone());
    }

    /// Asks for refused resources again at the end of the turn.
    pub const fn wake(&mut self) {
        self.should_clear_filters = true;
    }

    /// How many entries of a role [`Workload::waiting`](super::Workload::waiting) must return at
    /// least, if it has that many.
    pub fn entries_needed(&self) -> usize {
        self.statements.entries_needed()
    }

    /// The reason why the entry with this key cannot start now.
    pub fn wait_reason(&self, key: &str) -> Option<&WaitReason> {
        (self.plan.reason(key)).or_else(|| self.statements.remembered_reason(key))
    }

    /// Sets how many tasks of a disruption budget must keep running. `None` means all of them.
    pub fn set_budget(&mut self, name: &str, minimum: Option<u32>) {
        self.statements.demands.set_budget(name, minimum);
        self.demand_changed(&self.options.role.clone());
    }

    /// Subscribes to a role of [`Workload::roles`](super::Workload::roles) before work waits in it,
    /// or tries a refused one again.
    pub fn add_role(&mut self, role: &Role) {
        self.roles.retry(role);
        self.are_roles_stale |= self.roles.is_missing(role);
    }

    /// The master's message, if it does not permit this role.
    pub fn role_refusal(&self, role: &Role) -> Option<&str> {
        self.roles.refusal(role)
    }
}

/// Offers.
impl OfferScheduler {
    /// Whether new offers have arrived, or a hold has expired.
    pub fn has_offers_to_place(&self, now: Timestamp) -> bool {
        self.place_at.is_some_and(|at| at <= now)
    }

    /// Launches what was placed, declines what is not held, and keeps the rest.
    pub(super) fn answer_offers(&mut self, offers: OfferSet) {
        let now = self.now;
        for offer in offers.0 {
            if !offer.is_used()
                && offer.ids().nth(1).is_none()
                && let Some(until) = offer.held_until()
            {
                self.place_at = Some(self.place_at.map_or(until, |at| at.min(until)));
                self.offers.0.push(offer);
                continue;
            }
            let refuse_for = offer.refusal_filter(self.options.refuse_for);
            self.is_filtered |= !refuse_for.is_zero();
            if !offer.is_used() {
                let declined = self.declined.entry(refuse_for).or_default();
                declined.extend(offer.ids().cloned());
                continue;
            }
            for task in offer.launched() {
                let ask_at = now + self.options.launch_silence;
                self.reconciler.on_launch(&task.id, &offer.agent, ask_at);
                self.mix.add_launch(&task.resources);
            }
            (self.reconciler).start_period(now, self.options.reconcile_interval);
            self.statements.demands.on_launch(&offer.role);
            self.demand_changed(&offer.role);
            self.calls.push(offer.into_call(refuse_for));
        }
    }

    pub(super) fn take_offers(&mut self) -> OfferSet {
        let mut offers = std::mem::take(&mut self.offers);
        self.place_at = None;
        if offers.len() > 1 {
            self.packer = Arc::new(self.mix.packer());
        }
        let mut scarcities = self.mix.scarcities(&self.packer, &offers).into_iter();
        for offer in offers.iter_mut() {
            let is_leaving = self.is_leaving(self.now, offer);
            let scarcity = scarcities.next().unwrap_or_default();
            offer.begin_placement(self.now, is_leaving, &self.packer, scarcity);
        }
        offers.rank_by(|_, _| std::cmp::Ordering::Equal);
        offers
    }

    pub(super) fn add_offers(&mut self, offers: Vec<Offer>) {
        for offer in offers {
            let earmark = self.plan.earmark(&offer.id).map(str::to_owned);
            self.offers.0.push(OpenOffer::new(
                self.now,
                offer,
                earmark,
                Arc::clone(&self.packer),
            ));
            self.place_at = Some(self.now);
        }
    }

    /// Sends the declines, and revives or suppresses offers.
    pub(super) fn update_offer_flow(&mut self) {
        for (refuse_for, offers) in std::mem::take(&mut self.declined) {
            (self.calls).push(SchedulingCall::Decline { offers, refuse_for });
        }
        let should_clear_filters =
            std::mem::take(&mut self.should_clear_filters) && self.is_filtered;
        let is_wanted = !self.statements.active.is_empty();
        let previous = self.offer_flow;
        self.offer_flow = if is_wanted {
            OfferFlow::Revived
        } else {
            OfferFlow::Suppressed
        };
        if is_wanted && (previous != OfferFlow::Revived || should_clear_filters) {
            self.is_filtered = false;
            let was_suppressed = previous != OfferFlow::Revived;
            self.calls.push(SchedulingCall::Revive { was_suppressed });
        } else if !is_wanted && previous != OfferFlow::Suppressed {
            self.calls.push(SchedulingCall::Suppress);
        }
    }
}

/// Tasks.
impl OfferScheduler {
    /// Acknowledges an update. The runtime sends it after the step's records are durable.
    pub fn acknowledge(&mut self, update: &Update) {
        self.calls
            .extend(update.acknowledgement().map(SchedulingCall::Session));
    }

    /// Acknowledges the update of a task that the framework does not know, and kills the task if
    /// it is alive.
    pub fn discard_orphan(&mut self, update: &Update, grace: Option<Duration>) {
        self.acknowledge(update);
        if reconciliation::is_alive(update) {
            self.kill(&update.task, update.agent.as_ref(), grace);
        }
    }

    /// Kills a task, and repeats that until the task has ended or is unreachable. Calling it again
    /// has no effect, unless the grace period is shorter. `None` is the task's own.
    pub fn kill(&mut self, task: &TaskId, agent: Option<&AgentId>, grace: Option<Duration>) {
        if self.reconciler.kill(task, agent.cloned(), grace) && self.is_connected {
            let (task, agent) = (task.clone(), agent.cloned());
            self.calls.push(SchedulingCall::Kill { task, agent, grace });
        }
    }

    /// The master's request to end a [movable](super::TaskBuilder::movable) task, while it stands.
    pub fn yield_request(&self, task: &TaskId) -> Option<&WaitReason> {
        self.plan.yield_requests.get(task)
    }

    /// Changes [`SchedulingOptions::reconcile_interval`].
    pub const fn set_reconcile_interval(&mut self, interval: Duration) {
        self.options.reconcile_interval = interval;
    }

    /// Reconciles a task again soon, because its latest update was inconclusive.
    pub fn ask_again(&mut self, task: &TaskId, agent: &AgentId) {
        let ask_at = self.reconciler.next_retry(self.now);
        self.reconciler
            .expect_update(task.clone(), agent.clone(), ask_at);
    }

    /// Reconciles all tasks at the end of the turn. Each subscription does that by itself.
    pub fn reconcile(&mut self) {
        self.reconciler.reconcile_by(self.now);
    }
}

/// Maintenance.
impl OfferScheduler {
    /// Whether the agent of an offer, or of [`Plan::agents`], is within its lead time.
    pub fn is_leaving(&self, now: Timestamp, agent: &Offer) -> bool {
        let is_near = |window: Unavailability| {
            self.due_at(&agent.agent, window) <= now
                && (window.duration).is_none_or(|length| now < window.start + length)
        };
        agent.unavailability.is_some_and(is_near) || self.vacating(&agent.agent).is_some()
    }

    /// The window of an agent whose request is due and was answered with
    /// [`VacateReply::Later`](super::VacateReply::Later).
    pub fn vacating(&self, agent: &AgentId) -> Option<Unavailability> {
        self.maintenance.due_window(agent)
    }

    /// Whether [`Self::vacating`] holds for any agent.
    pub fn is_vacating_any(&self) -> bool {
        self.maintenance.has_due()
    }

    /// Restores a stored result of [`Self::vacating`]. It lapses unless the master repeats its
    /// request after the subscription.
    pub fn resume_vacating(&mut self, agent: AgentId, window: Unavailability) {
        let request = VacateRequest {
            agent,
            window,
            is_due: true,
        };
        self.maintenance.keep_open(request, None, Timestamp::ZERO);
    }

    /// Whether the master waits for [`Self::confirm_vacated`].
    pub fn has_vacate_requests(&self) -> bool {
        self.is_connected && self.maintenance.has_open()
    }

    /// Accepts the open requests for the agents that are vacated, and returns those agents.
    pub fn confirm_vacated(&mut self, is_vacated: impl Fn(&AgentId) -> bool) -> Vec<AgentId> {
        let mut agents = Vec::new();
        for (agent, offer, due_at) in self.maintenance.close(is_vacated) {
            self.answer_vacate(offer, true, due_at);
            agents.push(agent);
        }
        agents
    }

    pub(super) fn answer_vacate(&mut self, offer: OfferId, is_accepted: bool, due_at: Timestamp) {
        self.calls.push(SchedulingCall::AnswerVacate {
            offer,
            is_accepted,
            ask_again: maintenance::ask_again(self.now, due_at),
        });
    }

    /// When the lead time begins. A long one would waste much of an agent's short lifetime.
    pub(super) fn due_at(&self, agent: &AgentId, window: Unavailability) -> Timestamp {
        let has_lifetime = |it: &Offer| it.attributes.iter().any(|it| it.name == pools::ENDS_AT);
        let expires = window.duration.is_none()
            && (pools::is_model(agent.as_str())
                || (self.plan.agents.get(agent)).is_some_and(|it| has_lifetime(it)));
        let lead = self.options.leave_ahead;
        window.start - if expires { lead.min(LEAVE_AHEAD) } else { lead }
    }
}
