//! The framework's state and decisions, without sockets or clocks.
//!
//! The API server holds all durable state except the framework's id. Inputs mark what has changed,
//! and each turn ends by bringing that up to date.
//!
//! - `io`: inputs and effects. `objects`: changes from the watches. `outbox`: writes.
//!   `built_in`: the first ones.
//! - `pod`: a pod's state. `admit`: up to its launch. `lifecycle`: after its launch. `report`: its
//!   status.
//! - `queue`: waiting pods as demand. `extender`: the scheduler's calls. `offers`: held offers.
//!   `replicas`: room for replacements. `workload`: the connection to the SDK's scheduler.
//! - `nodes`, `services`, `claims`, `files`, `budgets`, `firewalls`, `events`, `ephemeral`: one kind
//!   of object each. `why`: explanations. `summaries`: the list of pods.
//!   `targets`: where containers are.

mod admit;
mod budgets;
mod built_in;
mod claims;
mod ephemeral;
mod error;
mod events;
mod extender;
mod files;
mod firewalls;
mod ingress;
mod io;
mod lifecycle;
mod nodes;
mod objects;
mod offers;
mod outbox;
mod pod;
mod queue;
mod replicas;
mod report;
mod services;
mod summaries;
mod targets;
#[cfg(test)]
mod tests;
mod volume_claims;
mod why;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::runtime::{
    Entries, Explanation, Framework, Input, InputOf, KeyValue, Query, Start, StepOf,
};
use allotment_framework_sdk::scheduling::{OfferScheduler, SchedulingOptions, Workload as _};
use allotment_framework_sdk::{AgentId, Call, FrameworkId, Role, Timestamp};
use allotment_routes::internal::publisher::RoutePublisher;
use k8s_openapi::api::networking::v1::Ingress;

pub(crate) use self::error::AgentAddressError;
use self::error::NamespaceRoleError;
pub use self::io::{
    ApiServerWrite, ApiWriteFailure, ApiWriteVerb, ExtenderRequest, ExtenderResponse,
    KubernetesEffect, KubernetesNotice, KubernetesObjectChange, KubernetesSettings,
    StorageClassSettings, WatchedKind,
};
use self::outbox::ApiWriteOutbox;
use self::pod::{PodState, PodUid};
pub use self::summaries::{ContainerSummary, PodSummary};
pub(crate) use self::targets::{MeasuredObject, PodContainerTarget};
pub use crate::spec::group::uid_of;
use crate::spec::{NamespacedName, ReferencedObjects};

/// The key of the framework's id in the masters' store.
const ID: &str = "id";

/// Something that is brought up to date at the end of a turn, or at a later time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum KubernetesSyncWork {
    Nodes,
    Pod(PodUid),
    /// The files in a pod's volumes.
    Files(PodUid),
    Claim(NamespacedName),
    Volume(String),
    /// The disruption budgets of a namespace.
    Budgets(String),
    Service(NamespacedName),
    Ingress(NamespacedName),
    BuiltIn,
    Leases,
    Vacancies,
    Firewalls,
    Offers,
}

#[derive(Debug)]
pub struct KubernetesCore {
    settings: KubernetesSettings,
    now: Timestamp,
    framework: Option<FrameworkId>,
    scheduler: OfferScheduler,
    /// The watches that are up to date.
    watched: BTreeSet<WatchedKind>,
    /// Every kind has been listed once. Nothing is decided before that.
    has_listed: bool,
    objects: ReferencedObjects,
    /// The role of each namespace, or why it has none.
    roles: BTreeMap<String, Result<Role, NamespaceRoleError>>,
    pods: BTreeMap<PodUid, PodState>,
    uids: BTreeMap<NamespacedName, PodUid>,
    updates: lifecycle::PendingPodUpdates,
    nodes: nodes::Nodes,
    queue: queue::PodQueue,
    replicas: replicas::Replicas,
    early_filters: BTreeMap<PodUid, extender::EarlyFilter>,
    offers: offers::PodOffers,
    services: services::DeclaredKubernetesServices,
    ingresses: BTreeMap<NamespacedName, Box<Ingress>>,
    publisher: RoutePublisher,
    claims: claims::VolumeClaimState,
    budgets: budgets::Budgets,
    firewalls: firewalls::Firewalls,
    events: events::Events,
    n_built_in_rounds: u32,
    due: BTreeSet<KubernetesSyncWork>,
    /// Each work's earliest time, and the same ordered by time.
    scheduled: BTreeMap<KubernetesSyncWork, Timestamp>,
    timers: BTreeSet<(Timestamp, KubernetesSyncWork)>,
    outbox: ApiWriteOutbox,
    out: StepOf<Self>,
}

impl Framework for KubernetesCore {
    type Settings = KubernetesSettings;
    type Stored = Entries;
    type Request = ExtenderRequest;
    type Response = ExtenderResponse;
    type Notice = KubernetesNotice;
    type Record = KeyValue;
    type Effect = KubernetesEffect;

    fn load(settings: KubernetesSettings, start: Start, stored: Entries) -> anyhow::Result<Self> {
        let id = stored.into_iter().find(|(key, _)| key == ID);
        let id = id.map(|(_, id)| FrameworkId::parse(&String::from_utf8_lossy(&id)));
        Ok(Self {
            settings,
            now: start.now,
            framework: id.transpose()?,
            scheduler: OfferScheduler::new(SchedulingOptions::new(start.role)),
            watched: BTreeSet::new(),
            has_listed: false,
            objects: ReferencedObjects::default(),
            roles: BTreeMap::new(),
            pods: BTreeMap::new(),
            uids: BTreeMap::new(),
            updates: lifecycle::PendingPodUpdates::default(),
            nodes: nodes::Nodes::default(),
            queue: queue::PodQueue::default(),
            replicas: replicas::Replicas::default(),
            early_filters: BTreeMap::new(),
            offers: offers::PodOffers::default(),
            services: services::DeclaredKubernetesServices::default(),
            ingresses: BTreeMap::new(),
            publisher: RoutePublisher::default(),
            claims: claims::VolumeClaimState::default(),
            budgets: budgets::Budgets::default(),
            firewalls: firewalls::Firewalls::default(),
            events: events::Events::default(),
            n_built_in_rounds: 0,
            due: BTreeSet::new(),
            scheduled: BTreeMap::new(),
            timers: BTreeSet::new(),
            outbox: ApiWriteOutbox::default(),
            out: StepOf::<Self>::none(),
        })
    }

    fn id(&self) -> Option<&FrameworkId> {
        self.framework.as_ref()
    }

    fn step(&mut self, now: Timestamp, input: InputOf<Self>) -> StepOf<Self> {
        self.step_all(now, vec![input]).pop().unwrap_or_default()
    }

    fn step_all(&mut self, now: Timestamp, inputs: Vec<InputOf<Self>>) -> Vec<StepOf<Self>> {
        self.now = now;
        for input in inputs {
            match input {
                Input::Event(event) => self.receive(now, event),
                Input::Plan(plan) => self.receive_plan(plan),
                Input::Request(id, request) => self.on_request(id, request),
                Input::Notice(notice) => self.on_notice(notice),
                Input::Removed(_) => self.set_framework(None),
                _ => {}
            }
        }
        self.settle();
        vec![std::mem::take(&mut self.out)]
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let timer = self.timers.first().map(|(at, _)| *at);
        let scheduler = self.scheduler.next_deadline().filter(|_| self.has_listed);
        let deadlines = [timer, scheduler, self.outbox.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    fn explain(&mut self, _now: Timestamp, query: &Query) -> Vec<Explanation> {
        self.explanations(query)
    }
}

impl KubernetesCore {
    fn on_notice(&mut self, notice: KubernetesNotice) {
        match notice {
            KubernetesNotice::Changed(key, change) => self.on_change(key, change),
            KubernetesNotice::Watching(kind, is_current) => self.on_watching(kind, is_current),
            KubernetesNotice::Progress(task, progress) => {
                self.updates.progress = Some((task, progress))
            }
            KubernetesNotice::Written(slot, result) => self.on_written(slot, result),
            KubernetesNotice::Resolved { agent, address } => self.on_resolved(agent, address),
            KubernetesNotice::ApiServer { agent, is_ready } => self.on_api_server(agent, is_ready),
            KubernetesNotice::Agents(agents) => self.on_agents(agents),
        }
    }

    fn set_framework(&mut self, id: Option<FrameworkId>) {
        if self.framework != id {
            let value = id.as_ref().map(|id| id.to_string().into_bytes());
            self.out.persist.push((ID.to_owned(), value));
            self.framework = id;
        }
    }

    /// Whether both the master and the API server's objects are known.
    const fn is_active(&self) -> bool {
        self.scheduler.is_connected() && self.has_listed
    }

    /// Resends the state that a new connection to the master needs.
    fn resume(&mut self) {
        if self.is_active() {
            self.mark(KubernetesSyncWork::Nodes);
            self.declare_all();
            self.mark(KubernetesSyncWork::Firewalls);
            self.publisher.on_subscribed();
            self.wake_refused();
        }
    }

    fn settle(&mut self) {
        while self.timers.first().is_some_and(|(at, _)| *at <= self.now) {
            if let Some((_, work)) = self.timers.pop_first() {
                self.scheduled.remove(&work);
                self.due.insert(work);
            }
        }
        if self.scheduler.has_offers_to_place(self.now) {
            self.mark(KubernetesSyncWork::Offers);
        }
        while let Some(work) = self.has_listed.then(|| self.due.pop_first()).flatten() {
            match work {
                KubernetesSyncWork::Nodes => self.sync_nodes(),
                KubernetesSyncWork::Pod(uid) => self.sync_pod(&uid),
                KubernetesSyncWork::Files(uid) => self.sync_files(&uid),
                KubernetesSyncWork::Claim(key) => self.sync_claim(&key),
                KubernetesSyncWork::Volume(name) => self.sync_volume(&name),
                KubernetesSyncWork::Budgets(namespace) => self.sync_budgets(&namespace),
                KubernetesSyncWork::Service(key) => self.sync_service(&key),
                KubernetesSyncWork::Ingress(key) => self.sync_ingress(&key),
                KubernetesSyncWork::BuiltIn => self.write_built_in(),
                KubernetesSyncWork::Leases => self.renew_leases(),
                KubernetesSyncWork::Firewalls => self.sync_firewalls(),
                KubernetesSyncWork::Vacancies => self.sync_vacancies(),
                KubernetesSyncWork::Offers => self.match_offers(),
            }
        }
        if self.is_active() {
            self.send_declarations();
            self.send_routes();
        }
        // Without the pods, every task would be an orphan. The scheduler waits for them.
        let calls = match self.has_listed {
            true => self.finish_turn(self.now),
            false => self.scheduler.take_calls(),
        };
        for (call, extras) in calls.into_iter().map(|call| call.into_parts()) {
            self.out.then.push(KubernetesEffect::Call(call, extras));
        }
        let writes = self.outbox.take(self.now);
        let writes = writes
            .into_iter()
            .map(|(slot, write)| KubernetesEffect::Write(slot, write));
        self.out.then.extend(writes);
    }

    fn mark(&mut self, work: KubernetesSyncWork) {
        self.due.insert(work);
    }

    /// Does the work at this future time, unless it is scheduled earlier. Work that runs early
    /// schedules itself again.
    fn schedule(&mut self, at: Timestamp, work: KubernetesSyncWork) {
        if at <= self.now || self.scheduled.get(&work).is_some_and(|known| *known <= at) {
            return;
        }
        if let Some(later) = self.scheduled.insert(work.clone(), at) {
            self.timers.remove(&(later, work.clone()));
        }
        self.timers.insert((at, work));
    }

    fn call(&mut self, call: Call) {
        if self.scheduler.is_connected() {
            self.scheduler.send(call);
        }
    }

    /// The agent of a pod's node.
    fn agent_of(&self, pod: &PodState) -> Option<AgentId> {
        self.nodes.agent(pod.node.as_deref()?).cloned()
    }
}
