//! A pod's lifecycle after its launch: updates, kills and evictions.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::groups::Progress;
use allotment_framework_sdk::{AgentId, FrameworkId, TaskId, TaskState, Timestamp, Update};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use serde_json::json;

use super::outbox::ApiWriteSlot;
use super::pod::{Disruption, PodRunState, PodState, PodUid};
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::{ContainerStage, group, list, spec_of, status, text};

#[derive(Debug, Default)]
pub(super) struct PendingPodUpdates {
    /// The progress that belongs to the next update.
    pub(super) progress: Option<(TaskId, Box<Progress>)>,
    /// The latest update of each task that arrived before the pods were listed.
    early: BTreeMap<TaskId, (Update, Option<Box<Progress>>)>,
}

/// How long a pod tolerates an unreachable node, or `None` for ever.
fn unreachable_toleration(pod: &Pod) -> Option<Duration> {
    let matching = list(&spec_of(pod).tolerations).iter().filter(|it| {
        ["", "node.kubernetes.io/unreachable"].contains(&text(&it.key))
            && ["", "NoExecute"].contains(&text(&it.effect))
    });
    let seconds: Vec<Option<i64>> = matching.map(|it| it.toleration_seconds).collect();
    let shortest = if seconds.is_empty() {
        Some(0)
    } else {
        seconds.into_iter().flatten().min()
    };
    shortest.map(|seconds| Duration::from_secs(seconds.clamp(0, u32::MAX.into()).unsigned_abs()))
}

impl KubernetesCore {
    /// Assumes that every bound pod has tasks, until the master reports otherwise.
    pub(super) fn recover_pods(&mut self) {
        for (uid, state) in &mut self.pods {
            let agent = state
                .node
                .as_deref()
                .and_then(|node| self.nodes.agent(node));
            state.role = self
                .roles
                .get(state.namespace())
                .and_then(|it| it.clone().ok());
            if let Some(agent) = agent.filter(|_| state.run != PodRunState::Ended) {
                state.run = PodRunState::Launched(agent.clone());
                self.due.insert(KubernetesSyncWork::Files(uid.clone()));
                self.due
                    .insert(KubernetesSyncWork::Budgets(state.namespace().to_owned()));
            }
        }
        for uid in self.pods.keys().cloned().collect::<Vec<_>>() {
            self.on_replica_launched(&uid);
        }
        for (update, progress) in std::mem::take(&mut self.updates.early).into_values() {
            self.apply_update(&update, progress);
        }
    }

    pub(super) fn on_update(&mut self, update: Update) {
        let progress = self
            .updates
            .progress
            .take()
            .filter(|(task, _)| *task == update.task);
        let progress = progress.map(|(_, progress)| progress);
        if self.has_listed {
            return self.apply_update(&update, progress);
        }
        if let Some(call) = update.acknowledgement().filter(|_| !update.is_terminal()) {
            self.call(call);
        }
        self.updates
            .early
            .insert(update.task.clone(), (update, progress));
    }

    fn apply_update(&mut self, update: &Update, progress: Option<Box<Progress>>) {
        let uid = group::uid_of(&update.task).to_owned();
        let is_over = update.is_terminal() || update.state == TaskState::TaskUnknown;
        let mut acknowledgement = update.acknowledgement();
        match self.pods.get_mut(&uid) {
            Some(state) if matches!(state.run, PodRunState::Launched(_)) => {
                let index = state
                    .containers
                    .iter()
                    .position(|it| it.task == update.task);
                let before = index.map(|at| (at, state.containers[at].status.clone()));
                let address = state.address;
                record(
                    state,
                    update,
                    progress.as_deref().zip(self.framework.as_ref()),
                    self.now,
                );
                if let Some(call) = acknowledgement.take_if(|_| is_over) {
                    state.unacknowledged.insert(update.task.clone(), call);
                }
                if state.address != address {
                    self.on_peers_changed();
                }
                if let Some(((index, before), progress)) = before.zip(progress) {
                    self.on_progress(&uid, (index, &before), &progress);
                }
                self.mark(KubernetesSyncWork::Pod(uid));
            }
            Some(state) if is_over && state.run == PodRunState::Ended => {
                state.unacknowledged.extend(
                    acknowledgement
                        .take()
                        .map(|call| (update.task.clone(), call)),
                );
                self.mark(KubernetesSyncWork::Pod(uid));
            }
            _ => return self.scheduler.discard_orphan(update, None),
        }
        if let Some(call) = acknowledgement {
            self.call(call);
        }
    }

    /// Reports what an update has changed in the container with this index.
    fn on_progress(
        &mut self,
        uid: &PodUid,
        (index, before): (usize, &ContainerStatus),
        progress: &Progress,
    ) {
        let container = self
            .pods
            .get_mut(uid)
            .and_then(|it| it.containers.get_mut(index));
        let Some(container) = container.filter(|it| it.sequence == progress.status.sequence) else {
            return;
        };
        let (after, failure) = (container.status.clone(), &progress.status.probe_failure);
        let is_failing = !after.ready && status::running_since(&after).is_some();
        container.probe_failure = failure.clone().filter(|_| is_failing);
        let is_new =
            std::mem::replace(&mut container.reported_failure, failure.clone()) != *failure;
        self.report_progress(uid, before, &after);
        if let Some(failure) = failure.as_ref().filter(|_| is_new) {
            self.report_probe_failure(uid, &after.name, failure);
        }
        let is_new_exit = before.last_state != after.last_state;
        let last = after
            .last_state
            .as_ref()
            .and_then(|it| it.terminated.as_ref());
        if is_new_exit && failure.is_some() && last.is_some_and(|it| it.message == *failure) {
            self.report_kill(
                uid,
                &after.name,
                &format!("Container {} failed a probe, and is restarted", after.name),
            );
        }
        if is_new_exit {
            self.mark(KubernetesSyncWork::Files(uid.clone()));
        }
    }

    pub(super) fn sync_launched(&mut self, uid: &PodUid, agent: &AgentId) {
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        if state.live_tasks().next().is_none() {
            let may_repeat = |it: &Disruption| match state.has_run() {
                true => it.is_loss && state.restarts_in_place(),
                false => it.reason != "DeadlineExceeded",
            };
            if !state.is_deleted()
                && !state.is_finished()
                && state.disruption.as_ref().is_some_and(may_repeat)
            {
                return self.relaunch_later(uid);
            }
            let message = state.disruption.as_ref().map(|it| it.message.clone());
            return self.end_pod(
                uid,
                message.as_deref().unwrap_or("the container did not run"),
            );
        }
        let allowed = spec_of(&state.pod).active_deadline_seconds;
        let deadline = state
            .started
            .zip(allowed)
            .map(|(at, seconds)| at + Duration::from_secs(seconds.unsigned_abs()));
        if deadline.is_some_and(|at| at <= self.now) {
            state.disruption.get_or_insert_with(|| Disruption {
                reason: "DeadlineExceeded",
                message: "the pod was active for longer than activeDeadlineSeconds".to_owned(),
                is_loss: false,
            });
        }
        let evict_at = state
            .unreachable_since
            .zip(unreachable_toleration(&state.pod))
            .map(|(since, wait)| since + wait);
        if evict_at.is_some_and(|at| at <= self.now) && !state.is_deleted() {
            let options = json!({ "preconditions": { "uid": uid } });
            self.outbox.put_other(
                "evict",
                ApiServerWrite::new(ApiWriteVerb::Delete, state.path(), &options),
            );
        }
        self.report_problems(uid);
        for at in deadline.into_iter().chain(evict_at) {
            self.schedule(at, KubernetesSyncWork::Pod(uid.clone()));
        }
        if self
            .pods
            .get(uid)
            .is_some_and(|it| it.is_deleted() || it.is_finished() || it.disruption.is_some())
        {
            self.kill_pod(uid, agent);
        }
    }

    fn kill_pod(&mut self, uid: &PodUid, agent: &AgentId) {
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        let grace = group::grace(&state.pod);
        for task in state.live_tasks() {
            self.scheduler.kill(task, Some(agent), Some(grace));
        }
        if !std::mem::replace(&mut state.is_being_killed, true) {
            let running = state
                .containers
                .iter()
                .filter(|it| status::running_since(&it.status).is_some());
            for name in running.map(|it| it.status.name.clone()).collect::<Vec<_>>() {
                self.report_kill(uid, &name, &format!("Stopping container {name}"));
            }
        }
    }

    /// The pod has no tasks, and will get none.
    pub(super) fn end_pod(&mut self, uid: &PodUid, message: &str) {
        self.on_replica_ended(uid, None);
        let Some(state) = self.pods.get_mut(uid) else {
            return;
        };
        state.run = PodRunState::Ended;
        state.files = super::files::PodVolumeFiles::default();
        state.obstacle = None;
        for container in &mut state.containers {
            status::abandon(&mut container.status, message, self.now);
        }
        let (namespace, disruption) = (state.namespace().to_owned(), state.disruption.clone());
        if let Some(disruption) = disruption {
            self.warn_pod(uid, disruption.reason, &disruption.message);
        }
        self.on_budget_use(namespace);
        self.on_peers_changed();
    }

    /// The API server no longer has the pod.
    pub(super) fn forget_pod(&mut self, uid: &PodUid) {
        self.ephemeral_uids(uid)
            .iter()
            .for_each(|it| self.forget_pod(it));
        self.on_peers_changed();
        self.dequeue(uid);
        self.on_replica_ended(uid, None);
        if let Some(PodRunState::Launched(agent)) = self.pods.get(uid).map(|it| it.run.clone()) {
            self.kill_pod(uid, &agent);
        }
        for work in [
            KubernetesSyncWork::Pod(uid.clone()),
            KubernetesSyncWork::Files(uid.clone()),
        ] {
            if let Some(at) = self.scheduled.remove(&work) {
                self.timers.remove(&(at, work));
            }
        }
        if let Some(state) = self.pods.remove(uid) {
            self.on_budget_use(state.namespace().to_owned());
            state
                .unacknowledged
                .into_values()
                .for_each(|call| self.call(call));
        }
    }

    /// Evicts the pods of an agent, within their budgets.
    pub(super) fn evict_from(&mut self, agent: &AgentId) {
        let run = PodRunState::Launched(agent.clone());
        let pods_of_run = self.pods.values().filter(|it| it.run == run);
        for state in pods_of_run.filter(|it| !it.is_deleted()) {
            if state.controller().is_some_and(|it| it.kind != "DaemonSet") {
                let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": state.name() } });
                let write = ApiServerWrite::new(
                    ApiWriteVerb::Create,
                    state.path() + "/eviction",
                    &eviction,
                );
                self.outbox
                    .put(ApiWriteSlot::Eviction(write.path.clone()), write);
            }
        }
    }
}

/// Applies an update to its container, and notices when the cluster has ended the pod.
fn record(
    state: &mut PodState,
    update: &Update,
    progress: Option<(&Progress, &FrameworkId)>,
    now: Timestamp,
) {
    let is_unreachable = update.state == TaskState::TaskUnreachable;
    state.unreachable_since = is_unreachable.then(|| state.unreachable_since.unwrap_or(now));
    let has_failed_init = state.containers.iter().any(|it| {
        it.stage == ContainerStage::Init
            && status::terminated(&it.status).is_some_and(|end| end.exit_code != 0)
    });
    let is_ending = state.is_deleted() || has_failed_init;
    let Some(container) = state
        .containers
        .iter_mut()
        .find(|it| it.task == update.task && !it.has_ended)
    else {
        return;
    };
    if let Some((progress, framework)) =
        progress.filter(|(it, _)| it.status.sequence >= container.sequence)
    {
        container.sequence = progress.status.sequence;
        status::apply(
            &state.pod,
            (container.stage, framework, &container.task),
            &progress.status,
            &mut container.status,
        );
        state.address = progress.address.or(state.address);
    }
    if !update.is_terminal() && update.state != TaskState::TaskUnknown {
        return;
    }
    container.has_ended = true;
    let has_exited = matches!(
        update.state,
        TaskState::TaskFinished | TaskState::TaskFailed
    ) && status::terminated(&container.status).is_some();
    // The agent stops sidecars when the others have ended.
    let is_expected = container.stage == ContainerStage::Sidecar
        && update.state == TaskState::TaskKilled
        && status::has_run(&container.status);
    let message = update
        .message
        .clone()
        .unwrap_or_else(|| format!("the task is {}", update.state.as_str_name()));
    if status::has_run(&container.status) {
        status::abandon(&mut container.status, &message, now);
    }
    if container.stage == ContainerStage::Init
        && has_exited
        && update.state == TaskState::TaskFailed
    {
        // The agent kills the rest, and their updates can overtake this one.
        state.disruption = None;
    } else if !has_exited && !is_expected && !is_ending {
        state.disruption.get_or_insert(Disruption {
            reason: "Evicted",
            message,
            is_loss: matches!(
                update.state,
                TaskState::TaskGone | TaskState::TaskLost | TaskState::TaskUnknown
            ),
        });
    }
}
