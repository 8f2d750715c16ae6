//! A pod up to its launch: checks, its place in the queue, and its tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::types::ExponentialBackoff;
use allotment_framework_sdk::{AgentId, Timestamp};

use super::error::PodAdmissionError;
use super::events::REPEAT_AFTER;
use super::pod::{PodRunState, PodUid};
use super::queue::PodSchedulingStep;
use super::{ExtenderResponse, KubernetesCore, KubernetesSyncWork};
use crate::spec::group::{self, PlacedPod};
use crate::spec::{spec_of, support, text};

/// The wait after a launch that failed before any container ran. It doubles up to the maximum.
const RELAUNCH: ExponentialBackoff =
    ExponentialBackoff::new(Duration::from_millis(250), Duration::from_secs(300));

impl KubernetesCore {
    pub(super) fn sync_pod(&mut self, uid: &PodUid) {
        match self.pods.get(uid).map(|state| state.run.clone()) {
            Some(PodRunState::Unlaunched(from)) => self.sync_unlaunched(uid, from),
            Some(PodRunState::Launched(agent)) => self.sync_launched(uid, &agent),
            Some(PodRunState::Ended) | None => {}
        }
        self.filter(uid);
        self.sync_ephemeral(uid);
        self.sync_status(uid);
    }

    fn sync_unlaunched(&mut self, uid: &PodUid, from: Timestamp) {
        let Some(state) = self.pods.get(uid) else {
            return;
        };
        if state.is_deleted() || state.is_finished() {
            self.dequeue(uid);
            return self.end_pod(uid, "the pod was deleted before it started");
        }
        let is_bound = state.node.is_some();
        let result = match self.check(uid) {
            Ok(true) if is_bound => self.prepare(uid, from),
            Ok(true) => {
                self.await_scheduler(uid);
                Ok(())
            }
            other => other.map(drop),
        };
        let obstacle = result.err().map(|error| error.to_string());
        if let Some(obstacle) = &obstacle {
            self.dequeue(uid);
            self.warn_pod(uid, "Failed", obstacle);
            self.schedule(
                self.now + REPEAT_AFTER,
                KubernetesSyncWork::Pod(uid.clone()),
            );
        }
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        let before = std::mem::replace(&mut state.obstacle, obstacle);
        if !is_bound && before.is_some() && state.obstacle.is_none() {
            self.wake(uid);
        }
    }

    /// Checks the pod's fields and finds its role. `false` until its namespace is known.
    fn check(&mut self, uid: &PodUid) -> Result<bool, PodAdmissionError> {
        let Some(state) = self.pods.get_mut(uid) else {
            return Ok(false);
        };
        let Some(role) = self.roles.get(state.namespace()) else {
            self.schedule(
                self.now + RELAUNCH.first,
                KubernetesSyncWork::Pod(uid.clone()),
            );
            return Ok(false);
        };
        state.role = Some(role.clone()?);
        let findings = support::check(&state.pod);
        for finding in findings.errors.iter().chain(&findings.warnings) {
            self.warn_pod(uid, "Unsupported", finding);
        }
        let first = findings.errors.into_iter().next();
        first.map_or(Ok(true), |finding| {
            Err(PodAdmissionError::Unsupported { finding })
        })
    }

    fn await_scheduler(&mut self, uid: &PodUid) {
        self.expire_step(uid);
        let Some(state) = self.pods.get(uid).filter(|it| it.ticket.is_none()) else {
            return;
        };
        let spec = spec_of(&state.pod);
        let is_ours = text(&spec.scheduler_name) == "default-scheduler";
        if !is_ours
            || spec
                .scheduling_gates
                .as_ref()
                .is_some_and(|it| !it.is_empty())
        {
            return;
        }
        if state.scheduler_refusal().is_none() {
            self.queue
                .expected
                .extend(state.role.clone().map(|role| (uid.clone(), role)));
            return;
        }
        self.queue.expected.remove(uid);
        // No node passes the scheduler's own filters, but the new agents of a pool might.
        let models = self.models_for(state);
        if !models.is_empty() {
            self.enqueue(uid, models, PodSchedulingStep::Parked(0));
        }
    }

    /// Queues a bound pod on its agent, and builds its tasks once its tokens are issued.
    fn prepare(&mut self, uid: &PodUid, from: Timestamp) -> Result<(), PodAdmissionError> {
        let Some(state) = self.pods.get(uid) else {
            return Ok(());
        };
        if self.now < from {
            let error = state.launch_error.clone();
            self.schedule(from, KubernetesSyncWork::Pod(uid.clone()));
            return error.map_or(Ok(()), |message| {
                Err(PodAdmissionError::LaunchFailed { message })
            });
        }
        let node = state.node.clone().unwrap_or_default();

        let agent = self
            .agent_of(state)
            .filter(|it| self.nodes.facts(it).is_some())
            .ok_or(PodAdmissionError::NoAgent { node })?;
        self.check_joinable(state)?;
        self.check_volume_agents(&state.pod, &agent)?;
        self.queue_on(uid, agent.clone());
        let has_tokens = self.request_tokens(uid)?;
        let is_current = self.is_current();
        let (Some(state), Some(facts)) = (self.pods.get_mut(uid), self.nodes.facts(&agent)) else {
            return Ok(());
        };
        state.started.get_or_insert(self.now);
        if has_tokens && is_current {
            let placed = PlacedPod {
                pod: &state.pod,
                node: facts,
                objects: &self.objects,
                tokens: &state.files.tokens,
            };
            state.prepared = Some(Box::new(group::build(&placed, &state.policy())?));
            self.mark(KubernetesSyncWork::Offers);
        }
        Ok(())
    }

    /// Keeps the pod's share if it has one, and otherwise asks for room on its agent alone.
    fn queue_on(&mut self, uid: &PodUid, agent: AgentId) {
        let mut has_share = false;
        if let Some(ticket) = self.ticket(uid) {
            has_share = ticket.offer.is_some();
            if let PodSchedulingStep::Binding { request: id, .. } = ticket.step {
                ticket.step = PodSchedulingStep::Bound;
                self.respond(id, ExtenderResponse::Bound);
            }
        }
        let only = BTreeSet::from([agent]);
        let ticket = self.pods.get(uid).and_then(|it| it.ticket.as_ref());
        let entry = ticket
            .filter(|it| it.step == PodSchedulingStep::Bound)
            .and_then(|it| self.queue.entries.get(&it.key));
        if entry.is_none_or(|entry| !has_share && entry.eligible != only) {
            self.enqueue(uid, only, PodSchedulingStep::Bound);
        }
    }

    pub(super) fn on_launched(&mut self, uid: &PodUid, agent: AgentId) {
        self.dequeue(uid);
        if self.nodes.is_outdated(&agent)
            && self
                .pods
                .get(uid)
                .is_some_and(|it| support::needs_current_agent(&it.pod))
        {
            self.warn_pod(uid, "Unsupported", &format!("stdin and termination messages have no effect on agent {agent}; upgrade it and the masters"));
        }
        self.due.extend(
            self.ephemeral_uids(uid)
                .into_iter()
                .map(KubernetesSyncWork::Pod),
        );
        if let Some(state) = self.pods.get_mut(uid) {
            state.run = PodRunState::Launched(agent);
            let namespace = state.namespace().to_owned();
            self.on_budget_use(namespace);
            self.on_replica_launched(uid);
            self.mark(KubernetesSyncWork::Pod(uid.clone()));
            self.mark(KubernetesSyncWork::Files(uid.clone()));
        }
    }

    /// Launches a pod again whose tasks all ended before any container ran, or were lost in a
    /// reboot. Failing the former would make its controller create pods in a tight loop.
    pub(super) fn relaunch_later(&mut self, uid: &PodUid) {
        if let Some(state) = self.pods.get_mut(uid).filter(|it| it.has_run()) {
            state.failed_launches = 0;
        }
        self.on_peers_changed();
        let delay = RELAUNCH.delay(self.pods.get(uid).map_or(0, |it| it.failed_launches));
        self.on_replica_ended(uid, Some(self.now + delay));
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        state.failed_launches += 1;
        state.run = PodRunState::Unlaunched(self.now + delay);
        state.launch_error = state
            .disruption
            .take()
            .map(|it| it.message)
            .filter(|_| state.failed_launches > 1);
        (state.address, state.unreachable_since) = (None, None);
        state.is_being_killed = false;
        for (container, (_, container_spec)) in state
            .containers
            .iter_mut()
            .zip(crate::spec::containers(&state.pod))
        {
            container.status =
                crate::spec::status::relaunched(&state.pod, container_spec, &container.status);
            (container.sequence, container.has_ended) = (0, false);
        }
        for call in std::mem::take(&mut state.unacknowledged).into_values() {
            self.call(call);
        }
        self.mark(KubernetesSyncWork::Pod(uid.clone()));
    }
}
