//! Offers between their arrival and their answer.

use std::cmp::Ordering;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::{features, gpus::FREE_ATTRIBUTE, policy};
use allotment_types::gpus::{FreeGpus, is_fraction};
use allotment_types::packing::{AgentScarcity, Packer, PackingCost, TaskSize};
use allotment_types::{Fixed, OfferId, ResourceName, Resources, TaskId, Timestamp};
use prost::Message as _;

use super::builder::TaskBuilder;
use super::calls::SchedulingCall;
use crate::api::{Command, Offer, Operation, Task};
use crate::carve;
use crate::demand::{RunTime, Shape, Waiting};
use crate::extras::Extras;

/// The limits on the tasks and bytes of one call, checked before each task is added. They keep
/// messages small. The rest of a full offer is offered again at once.
const LAUNCHES_MAX: usize = 512;
const CALL_LEN_MAX: usize = 1 << 20;

/// An offer that can still take tasks. It dereferences to the [`Offer`] as it arrived.
#[derive(Debug)]
pub struct OpenOffer {
    offer: Arc<Offer>,
    /// Other offers of the agent that are answered with it.
    merged: Vec<OfferId>,
    earmark: Option<String>,
    received: Timestamp,
    /// The time of the current placement.
    now: Timestamp,
    is_leaving: bool,
    free: Resources,
    gpus: FreeGpus,
    /// The packer of the current placement.
    packer: Arc<Packer>,
    scarcity: AgentScarcity,
    tasks: Vec<Task>,
    operations: Vec<Operation>,
    extras: Extras,
    len: usize,
    refuse_for: Option<Duration>,
    held_until: Option<Timestamp>,
}

impl Deref for OpenOffer {
    type Target = Offer;

    fn deref(&self) -> &Offer {
        &self.offer
    }
}

impl OpenOffer {
    pub(super) fn new(
        now: Timestamp,
        mut offer: Offer,
        earmark: Option<String>,
        packer: Arc<Packer>,
    ) -> Self {
        let listed = (offer.text_attribute(FREE_ATTRIBUTE)).and_then(|text| text.parse().ok());
        // It describes this offer, and must not look like a changed attribute of the agent.
        offer
            .attributes
            .retain(|attribute| attribute.name != FREE_ATTRIBUTE);
        Self {
            gpus: listed.unwrap_or_else(|| FreeGpus::new(gpus_of(&offer.resources).whole(), [])),
            packer,
            scarcity: AgentScarcity::default(),
            free: offer.resources.clone(),
            offer: Arc::new(offer),
            merged: Vec::new(),
            earmark,
            received: now,
            now,
            is_leaving: false,
            tasks: Vec::new(),
            operations: Vec::new(),
            extras: Extras::default(),
            len: 0,
            refuse_for: None,
            held_until: None,
        }
    }

    /// The offer as it arrived, for use while this value is changed.
    pub fn offer(&self) -> Arc<Offer> {
        Arc::clone(&self.offer)
    }

    /// When it arrived.
    pub const fn received(&self) -> Timestamp {
        self.received
    }

    /// The resources that no launch has taken.
    pub const fn free(&self) -> &Resources {
        &self.free
    }

    /// The key of the only demand entry that may use it.
    pub fn earmark(&self) -> Option<&str> {
        self.earmark.as_deref()
    }

    /// Whether its earmark lets the entry with this key use it.
    pub fn allows(&self, key: &str) -> bool {
        self.earmark().is_none_or(|earmark| earmark == key)
    }

    /// Whether its agent is within the [lead time](super::SchedulingOptions::leave_ahead) of a
    /// maintenance window, or of the end of its life.
    pub const fn is_leaving(&self) -> bool {
        self.is_leaving
    }

    /// Whether its agent stays long enough for such a task. The master plans by the same rule.
    pub fn stays_for(&self, run_time: RunTime) -> bool {
        match run_time {
            RunTime::Finite => true,
            RunTime::Unknown | RunTime::Unlimited => !self.is_leaving,
            RunTime::AtMost(time) => {
                !(self.unavailability).is_some_and(|window| overlaps(window, self.now, time))
            }
        }
    }

    /// The agent's free GPU devices. The offer's amount of `gpus` limits their use.
    pub const fn free_gpus(&self) -> &FreeGpus {
        &self.gpus
    }

    /// Whether one task can have this amount of `gpus`: whole devices, or a fraction of one.
    pub fn has_gpus(&self, amount: Fixed) -> bool {
        amount.is_zero()
            || (amount <= gpus_of(&self.free)
                && self.gpus.fits(amount)
                && (!is_fraction(amount) || self.has_feature(features::GPU_SHARES)))
    }

    /// The cost of launching a task with these resources here, given the framework's waiting and
    /// recent tasks. Choose the lowest among the offers that fit.
    pub fn packing_cost(&self, task: &Resources) -> PackingCost {
        (self.packer).cost_with_scarcity(&self.free, &self.gpus, TaskSize::of(task), self.scarcity)
    }

    /// Whether the free resources, reserved ones included, hold one task of this shape.
    pub fn has_room(&self, shape: &Shape) -> bool {
        if !self.has_gpus(gpus_of(&shape.resources)) {
            return false;
        }
        let mut pool = match shape.reserved {
            Some(wanted) => (self.free).filter(|_, lot| lot.reserved_for().is_some() == wanted),
            None => self.free.clone(),
        };
        if shape.any_ports == 0 && pool.contains(&shape.resources) {
            return true;
        }
        carve(&mut pool, &shape.resources).is_some()
            && pool.ports().count() >= shape.any_ports.into()
    }

    /// Whether the first task of an entry of the offer's role may start here, by earmark, delay,
    /// room, eligible agents and run time. The capacity of an agent group is not checked.
    pub fn fits(&self, entry: &Waiting) -> bool {
        let is_eligible = |shape: &Shape| {
            let groups = shape.eligible.as_deref();
            groups.is_none_or(|all| all.iter().any(|group| group.agents.contains(&self.agent)))
        };
        self.allows(&entry.key)
            && entry.not_before.is_none_or(|at| at <= self.now)
            && self.stays_for(entry.run_time)
            && (entry.tasks.first())
                .is_some_and(|first_shape| self.has_room(first_shape) && is_eligible(first_shape))
    }

    /// Whether it has launches or other operations.
    pub fn is_used(&self) -> bool {
        !self.tasks.is_empty() || !self.operations.is_empty()
    }

    /// Whether its call is as large as one should be. Launch nothing more on it.
    pub const fn is_full(&self) -> bool {
        self.tasks.len() + self.operations.len() >= LAUNCHES_MAX || self.len >= CALL_LEN_MAX
    }

    /// Whether [`Self::hold_until`] was called in this placement.
    pub const fn is_held(&self) -> bool {
        self.held_until.is_some()
    }

    /// The approximate size of its call, in bytes.
    pub const fn call_len(&self) -> usize {
        self.len
    }

    /// Counts bytes that your edge adds to the call later, such as secrets.
    pub const fn grow_call(&mut self, len: usize) {
        self.len += len;
    }

    /// Launches a task, and returns its id. Its plain amounts use reserved resources first. The
    /// master answers a task that does not fit with `TASK_ERROR`.
    pub fn launch(&mut self, task: TaskBuilder) -> TaskId {
        let id = || format!("{}.{}", self.offer.id, self.tasks.len());
        let mut task = task.complete(&self.free, id).build(&mut self.extras);
        if !is_plain(&self.free)
            && let Some(carved) = carve(&mut self.free, &task.resources)
        {
            task.resources = carved;
        } else {
            self.free.subtract(&task.resources);
        }
        self.gpus.take(gpus_of(&task.resources));
        self.len += task_len(&task);
        let id = task.id.clone();
        self.tasks.push(task);
        id
    }

    /// Sends a task ahead, and returns its id; `None` if nothing was launched on this offer. Call it
    /// after the offer's last launch, whose resources the task asks for.
    ///
    /// The master launches it when a task of this framework with those resources ends on the agent.
    /// It answers `TASK_DROPPED` after 250 ms, when another framework wants offers, or when this one
    /// revives, reconciles or kills. A master without this feature answers `TASK_ERROR`.
    pub fn send_ahead(&mut self, task: TaskBuilder) -> Option<TaskId> {
        let resources = self.tasks.last()?.resources.clone();
        let id = || format!("{}.{}", self.offer.id, self.tasks.len());
        let task = task.label(policy::AHEAD, "true").complete(&resources, id);
        let task = Task {
            resources,
            ..task.build(&mut self.extras)
        };
        self.len += task_len(&task);
        let id = task.id.clone();
        self.tasks.push(task);
        Some(id)
    }

    /// Adds an operation, which uses exactly the resources that it names. Operations precede the
    /// tasks of [`Self::launch`]. Build their tasks with [`Self::extras`].
    pub fn operate(&mut self, operation: Operation) {
        if let Operation::LaunchGroup { executor, .. } = &operation {
            self.free.subtract(&executor.resources);
            self.gpus.take(gpus_of(&executor.resources));
        }
        for task in tasks_of(&operation) {
            self.free.subtract(&task.resources);
            self.gpus.take(gpus_of(&task.resources));
            self.len += task_len(task);
        }
        match (self.operations.last_mut(), operation) {
            (Some(Operation::Launch(earlier)), Operation::Launch(tasks)) => earlier.extend(tasks),
            (_, operation) => self.operations.push(operation),
        }
    }

    /// The extras of its call.
    pub const fn extras(&mut self) -> &mut Extras {
        &mut self.extras
    }

    /// Sets how long the unused resources are not offered again.
    pub const fn refuse_for(&mut self, time: Duration) {
        self.refuse_for = Some(time);
    }

    /// Keeps an unused offer for the next placement, which then runs at this time at the latest.
    /// No other framework can use the resources meanwhile.
    pub const fn hold_until(&mut self, deadline: Timestamp) {
        self.held_until = Some(deadline);
    }

    pub(super) const fn held_until(&self) -> Option<Timestamp> {
        self.held_until
    }

    pub(super) fn begin_placement(
        &mut self,
        now: Timestamp,
        is_leaving: bool,
        packer: &Arc<Packer>,
        scarcity: AgentScarcity,
    ) {
        (self.packer, self.scarcity) = (Arc::clone(packer), scarcity);
        (self.now, self.is_leaving) = (now, is_leaving);
        (self.held_until, self.refuse_for) = (None, None);
    }

    pub(super) fn launched(&self) -> impl Iterator<Item = &Task> {
        self.operations.iter().flat_map(tasks_of).chain(&self.tasks)
    }

    /// The refusal filter for the unused resources. It is zero for a full offer and after a
    /// reservation or volume operation, whose resources are wanted again at once, and for an
    /// earmarked offer, after which the master backs off by itself.
    pub(super) fn refusal_filter(&self, default: Duration) -> Duration {
        let is_changed = self
            .operations
            .iter()
            .any(|operation| tasks_of(operation).is_empty());
        let is_wanted = self.is_full() || is_changed || self.earmark.is_some();
        (self.refuse_for).unwrap_or(if is_wanted { Duration::ZERO } else { default })
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &OfferId> {
        std::iter::once(&self.offer.id).chain(&self.merged)
    }

    pub(super) fn into_call(mut self, refuse_for: Duration) -> SchedulingCall {
        let (agent, offers) = (self.offer.agent.clone(), self.ids().cloned().collect());
        if self.operations.is_empty() {
            return SchedulingCall::Launch {
                agent,
                offers,
                tasks: self.tasks,
                extras: self.extras,
                refuse_for,
            };
        }
        if !self.tasks.is_empty() {
            self.operations.push(Operation::Launch(self.tasks));
        }
        SchedulingCall::Operate {
            agent,
            offers,
            operations: self.operations,
            extras: self.extras,
            refuse_for,
        }
    }
}

/// The offers of one placement, earmarked ones first. It dereferences to a slice.
#[derive(Debug, Default)]
pub struct OfferSet(pub(super) Vec<OpenOffer>);

impl Deref for OfferSet {
    type Target = [OpenOffer];

    fn deref(&self) -> &[OpenOffer] {
        &self.0
    }
}

impl DerefMut for OfferSet {
    fn deref_mut(&mut self) -> &mut [OpenOffer] {
        &mut self.0
    }
}

impl OfferSet {
    /// The offer with the lowest rank among those that fit and are not full. Earmarked offers come
    /// before all others, and the first of equal ones wins.
    pub fn best<Rank: Ord>(
        &mut self,
        mut fits: impl FnMut(&OpenOffer) -> bool,
        mut rank: impl FnMut(&OpenOffer) -> Rank,
    ) -> Option<&mut OpenOffer> {
        let fitting = self
            .0
            .iter_mut()
            .filter(|candidate| !candidate.is_full() && fits(candidate));
        fitting.min_by_key(|offer| (offer.earmark.is_none(), rank(offer)))
    }

    /// Sorts the offers for filling them one after the other. Earmarked ones stay first, and equal
    /// ones keep their order.
    pub fn rank_by(&mut self, mut compare: impl FnMut(&OpenOffer, &OpenOffer) -> Ordering) {
        self.0.sort_by(|a, b| {
            let by_earmark = a.earmark.is_none().cmp(&b.earmark.is_none());
            by_earmark.then_with(|| compare(a, b))
        });
    }

    /// Calls `launch_next` on each offer until it returns false or the offer is full.
    pub fn fill(&mut self, mut launch_next: impl FnMut(&mut OpenOffer) -> bool) {
        for offer in &mut self.0 {
            while !offer.is_full() && launch_next(offer) {}
        }
    }

    /// The offer with this id.
    pub fn find(&mut self, id: &OfferId) -> Option<&mut OpenOffer> {
        self.0.iter_mut().find(|offer| offer.id == *id)
    }

    /// Pools these offers into the first of them, for a task that needs them all. Offers that are
    /// used, or belong to another agent or role than the first, are left out. Use the result in
    /// this placement: it cannot be held.
    pub fn merge(&mut self, ids: &[OfferId]) -> Option<&mut OpenOffer> {
        let (first, others) = ids.split_first()?;
        let target = self.find(first)?.offer();
        let is_part = |candidate: &mut OpenOffer| {
            others.contains(&candidate.id)
                && !candidate.is_used()
                && (&candidate.agent, &candidate.role) == (&target.agent, &target.role)
                && candidate.id != target.id
        };
        let parts: Vec<OpenOffer> = self.0.extract_if(.., is_part).collect();
        let pool = self.find(first)?;
        for part in parts {
            pool.free.add(&part.free);
            let whole = pool.gpus.whole() + part.gpus.whole();
            pool.gpus = FreeGpus::new(whole, pool.gpus.shared().iter().copied());
            pool.merged.extend(part.ids().cloned());
        }
        Some(pool)
    }
}

/// Whether the window covers part of the next `time`.
pub(super) fn overlaps(window: crate::Unavailability, now: Timestamp, time: Duration) -> bool {
    window.start < now + time && (window.duration).is_none_or(|length| now < window.start + length)
}

fn gpus_of(resources: &Resources) -> Fixed {
    resources.scalar(&ResourceName::GPUS)
}

fn is_plain(resources: &Resources) -> bool {
    resources.iter().all(|(_, lot, _)| lot.is_plain())
}

fn tasks_of(operation: &Operation) -> &[Task] {
    match operation {
        Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } => tasks,
        Operation::Reserve(_)
        | Operation::Unreserve(_)
        | Operation::Create(_)
        | Operation::Destroy(_) => &[],
    }
}

/// The approximate size of a task on the wire.
fn task_len(task: &Task) -> usize {
    let pairs = task.env.iter().chain(&task.labels);
    let pairs: usize = pairs.map(|(key, value)| key.len() + value.len() + 8).sum();
    let uris: usize = task.uris.iter().map(|uri| uri.value.len() + 64).sum();
    let discovery = task.discovery.as_ref().map_or(0, |info| info.encoded_len());
    512 + pairs + uris + discovery + command_len(&task.command)
}

fn command_len(command: &Command) -> usize {
    let words = |words: &[String]| words.iter().map(|word| word.len() + 4).sum::<usize>();
    match command {
        Command::Shell(line) => line.len(),
        Command::Exec { program, arguments } => program.len() + words(arguments),
        Command::OfImage { arguments } => words(arguments),
        Command::InContainer { command, container } => {
            command_len(command) + container.encoded_len()
        }
        Command::InExecutor { executor, data } => {
            let env = executor
                .env
                .iter()
                .map(|(key, value)| key.len() + value.len());
            data.len() + env.sum::<usize>() + executor.command.as_ref().map_or(0, command_len)
        }
    }
}
