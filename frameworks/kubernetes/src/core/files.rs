//! Keeps launched pods current with ConfigMaps, Secrets, the downward API and tokens: the files in
//! their volumes at once, and their containers' variables from the next start on.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::groups::labels::NEXT_RUN_PREFIX;
use allotment_framework_sdk::groups::{self, GroupRequest, ReplaceFiles, VolumeFiles};
use allotment_framework_sdk::{ExecutorId, Timestamp};
use serde_json::{Value, json};

use super::error::ServiceAccountTokenError;
use super::outbox::ApiWriteSlot;
use super::pod::{PodRunState, PodState, PodUid};
use super::{ApiServerWrite, ApiWriteFailure, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::group::{PlacedPod, PodTaskGroup, run_hash};
use crate::spec::volumes::{self, TokenKind};
use crate::spec::{containers, fingerprint, list, next_run, sources, spec_of, text};

/// The wait before a token request or a message to an agent is repeated.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct PodVolumeFiles {
    pub(super) tokens: BTreeMap<TokenKind, String>,
    /// When each token is requested next.
    renew_at: BTreeMap<TokenKind, Timestamp>,
    token_error: Option<ServiceAccountTokenError>,
    /// By volume or task, a hash of what the agent has.
    present: BTreeMap<String, u64>,
    /// By volume or task, the hash and time of the message that is not answered yet.
    sent: BTreeMap<String, (u64, Timestamp)>,
}

fn hash(files: &VolumeFiles) -> u64 {
    let parts: Vec<_> = files
        .files
        .iter()
        .map(|it| (&it.path, &it.content, it.mode))
        .collect();
    fingerprint(&parts)
}

impl PodState {
    pub(super) fn on_launch(&mut self, group: &PodTaskGroup) {
        let volumes = group
            .files()
            .map(|(name, files)| (name.clone(), hash(files)));
        self.files.present = volumes.collect();
        self.files.sent.clear();
        for (container, (id, error)) in self.containers.iter_mut().zip(&group.runs) {
            self.files
                .present
                .insert(format!("{NEXT_RUN_PREFIX}{}", container.task), *id);
            container.config_error.clone_from(error);
        }
    }
}

/// Whether a message with this hash must be sent now. If so, it counts as sent.
fn take_due(
    sent: &mut BTreeMap<String, (u64, Timestamp)>,
    present: &BTreeMap<String, u64>,
    (subject, id): (&str, u64),
    now: Timestamp,
) -> bool {
    let is_due = match sent.get(subject) {
        Some((sent, at)) => *sent != id || *at + RETRY <= now,
        None => present.get(subject) != Some(&id),
    };
    if is_due {
        sent.insert(subject.to_owned(), (id, now));
    }
    is_due
}

impl KubernetesCore {
    /// Requests the tokens that are missing or old. Returns whether the pod has all of them.
    pub(super) fn request_tokens(
        &mut self,
        uid: &PodUid,
    ) -> Result<bool, ServiceAccountTokenError> {
        let Some(state) = self.pods.get(uid) else {
            return Ok(false);
        };
        let (files, mut has_all, mut renewals) = (&state.files, true, Vec::new());
        for kind in volumes::token_kinds(&state.pod) {
            has_all &= files.tokens.contains_key(&kind);
            let slot = ApiWriteSlot::Token(uid.clone(), kind.clone());
            if let Some(at) = files.renew_at.get(&kind).filter(|at| self.now < **at) {
                renewals.push(*at);
            } else if self.outbox.is_idle(&slot) {
                let request = json!({ "spec": {
                    "audiences": Vec::from_iter(Some(&kind.0).filter(|it| !it.is_empty())),
                    "expirationSeconds": kind.1,
                    "boundObjectRef": { "apiVersion": "v1", "kind": "Pod", "name": state.name(), "uid": uid },
                }});
                let account = text(&spec_of(&state.pod).service_account_name);
                let path = format!(
                    "/api/v1/namespaces/{}/serviceaccounts/{account}/token",
                    state.namespace()
                );
                self.outbox.put(
                    slot,
                    ApiServerWrite::new(ApiWriteVerb::Create, path, &request),
                );
            }
        }
        let error = files.token_error.clone().filter(|_| !has_all);
        let work = match state.run {
            PodRunState::Unlaunched(_) => KubernetesSyncWork::Pod(uid.clone()),
            PodRunState::Launched(_) | PodRunState::Ended => KubernetesSyncWork::Files(uid.clone()),
        };
        if let Some(at) = renewals.into_iter().min() {
            self.schedule(at, work);
        }
        error.map_or(Ok(has_all), Err)
    }

    pub(super) fn on_token(
        &mut self,
        uid: &PodUid,
        kind: TokenKind,
        result: Result<String, ApiWriteFailure>,
    ) {
        let Some(files) = self
            .pods
            .get_mut(uid)
            .filter(|it| it.run != PodRunState::Ended)
            .map(|it| &mut it.files)
        else {
            return;
        };
        let body = result.map_err(|failed| ServiceAccountTokenError::RequestFailed {
            message: failed.message,
        });
        let token = body.and_then(|body| {
            let response: Value = serde_json::from_str(&body).unwrap_or_default();
            let token = response["status"]["token"].as_str().map(str::to_owned);
            token.ok_or(ServiceAccountTokenError::MissingToken)
        });
        // Like the kubelet: after 80 % of its life, and at least daily.
        let renew_after = Duration::from_secs((kind.1.unsigned_abs() / 5 * 4).min(86_400));
        files.renew_at.insert(
            kind.clone(),
            self.now + if token.is_ok() { renew_after } else { RETRY },
        );
        files.token_error = token.as_ref().err().cloned();
        files.tokens.extend(token.ok().map(|token| (kind, token)));
        self.mark(KubernetesSyncWork::Pod(uid.clone()));
        self.mark(KubernetesSyncWork::Files(uid.clone()));
    }

    /// Sends a running pod's agent the volumes and variables that have changed.
    pub(super) fn sync_files(&mut self, uid: &PodUid) {
        let Some(PodRunState::Launched(agent)) = self.pods.get(uid).map(|it| it.run.clone()) else {
            return;
        };
        if let Err(error) = self.request_tokens(uid) {
            self.warn_pod(uid, "FailedMount", &error.to_string());
        }
        let state = self.pods.get_mut(uid).filter(|it| !it.is_ephemeral());
        let (Some(state), Ok(executor)) = (state, ExecutorId::parse(uid)) else {
            return;
        };
        let Some(node) = self.nodes.facts(&agent) else {
            return self.schedule(
                self.now + Duration::from_secs(1),
                KubernetesSyncWork::Files(uid.clone()),
            );
        };
        let placed = PlacedPod {
            pod: &state.pod,
            node,
            objects: &self.objects,
            tokens: &state.files.tokens,
        };
        let mut calls = Vec::new();
        for volume in list(&spec_of(&state.pod).volumes) {
            // A volume whose source was deleted keeps its files, as under the kubelet.
            let files = volumes::files(&placed, volume).ok().flatten();
            let Some((id, files)) = files.map(|files| (hash(&files), files)) else {
                state.files.sent.remove(&volume.name);
                continue;
            };
            if take_due(
                &mut state.files.sent,
                &state.files.present,
                (&volume.name, id),
                self.now,
            ) {
                let volume = volume.name.clone();
                let request = ReplaceFiles { volume, files, id };
                calls.push(groups::replace_files(
                    agent.clone(),
                    executor.clone(),
                    &request,
                ));
            }
        }
        for (container, (_, spec)) in state.containers.iter_mut().zip(containers(&state.pod)) {
            let subject = format!("{NEXT_RUN_PREFIX}{}", container.task);
            let may_change = container.has_exited() || sources(&state.pod, spec).next().is_some();
            if container.has_ended || !may_change || !node.is_controlled {
                state.files.sent.remove(&subject);
                continue;
            }
            let (next, error) = next_run(&placed, spec);
            let error = error.map(|it| it.to_string());
            if std::mem::replace(&mut container.config_error, error) != container.config_error {
                self.due.insert(KubernetesSyncWork::Pod(uid.clone()));
            }
            let mut request = GroupRequest::default();
            (request.id, request.next_run) = (run_hash(&next), Some(next));
            if take_due(
                &mut state.files.sent,
                &state.files.present,
                (&subject, request.id),
                self.now,
            ) {
                calls.push(groups::request(agent.clone(), executor.clone(), &request));
            }
        }
        if let Some(oldest) = state.files.sent.values().map(|(_, at)| *at).min() {
            self.schedule(oldest + RETRY, KubernetesSyncWork::Files(uid.clone()));
        }
        calls.into_iter().for_each(|call| self.call(call));
    }

    pub(super) fn on_files_replaced(&mut self, uid: &str, data: &[u8]) {
        let (Some(state), Some(answer)) = (self.pods.get_mut(uid), groups::files_replaced(data))
        else {
            return;
        };
        if state
            .files
            .sent
            .get(&answer.volume)
            .is_none_or(|(id, _)| *id != answer.id)
        {
            return;
        }
        match answer.error {
            // The task has ended, and its update is on the way.
            Some(_) if answer.volume.starts_with(NEXT_RUN_PREFIX) => {}
            Some(error) => self.warn_pod(
                uid,
                "FailedMount",
                &format!("cannot update the volume {}: {error}", answer.volume),
            ),
            None => {
                state.files.sent.remove(&answer.volume);
                state.files.present.insert(answer.volume, answer.id);
            }
        }
    }
}
