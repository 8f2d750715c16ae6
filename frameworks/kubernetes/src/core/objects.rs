//! Changes of the API server's objects, and the work that each causes.

use std::collections::BTreeMap;

use allotment_framework_sdk::Role;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::error::NamespaceRoleError;
use super::pod::{ContainerState, PodRunState, PodState, PodUid};
use super::{
    ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesObjectChange, KubernetesSyncWork,
    WatchedKind,
};
use crate::spec::{
    NamespacedName, PodDataSource, access, annotation, containers, in_namespace, sources, spec_of,
    support, text, volumes,
};

/// Inserts or removes an entry, and returns the previous value.
pub(super) fn store<K: Ord, V>(all: &mut BTreeMap<K, V>, key: K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => all.insert(key, value),
        None => all.remove(&key),
    }
}

impl KubernetesCore {
    pub(super) fn on_change(&mut self, key: NamespacedName, change: KubernetesObjectChange) {
        match change {
            KubernetesObjectChange::Pod(pod) => self.on_pod(key, pod),
            KubernetesObjectChange::Node(meta) => self.on_node(key.1, meta.as_deref()),
            KubernetesObjectChange::Namespace(meta) => self.on_namespace(key.1, meta.as_deref()),
            KubernetesObjectChange::ConfigMap(data) => {
                store(&mut self.objects.config_maps, key.clone(), data);
                self.on_data(PodDataSource::ConfigMap, &key);
            }
            KubernetesObjectChange::Secret(data) => {
                store(&mut self.objects.secrets, key.clone(), data);
                self.on_data(PodDataSource::Secret, &key);
                self.review_ingresses(&key.0);
            }
            KubernetesObjectChange::Service(service) => {
                let exists = service.is_some();
                let before = store(
                    &mut self.objects.services,
                    key.clone(),
                    service.map(|it| *it),
                );
                if exists && before.is_none() {
                    self.on_new_service(&key.0);
                }
                self.mark(KubernetesSyncWork::Service(key));
            }
            KubernetesObjectChange::Slice(slice) => self.on_slice(key, slice),
            KubernetesObjectChange::Claim(claim) => {
                store(&mut self.objects.claims, key.clone(), claim.map(|it| *it));
                self.retry_obstructed(&key.0);
                self.mark(KubernetesSyncWork::Claim(key));
            }
            KubernetesObjectChange::Volume(volume) => {
                // The volume of a moved claim is created again.
                let deleted = self
                    .objects
                    .volumes
                    .get(&key.1)
                    .filter(|_| volume.is_none());
                self.due.extend(
                    deleted
                        .and_then(super::volume_claims::claim_key)
                        .map(KubernetesSyncWork::Claim),
                );
                let claim = volume
                    .as_ref()
                    .and_then(|it| it.spec.as_ref()?.claim_ref.clone());
                store(
                    &mut self.objects.volumes,
                    key.1.clone(),
                    volume.map(|it| *it),
                );
                self.retry_obstructed(text(&claim.unwrap_or_default().namespace));
                self.mark(KubernetesSyncWork::Volume(key.1));
            }
            KubernetesObjectChange::Class(class) => self.on_class(key.1, class),
            KubernetesObjectChange::Budget(budget) => self.on_budget(key, budget),
            KubernetesObjectChange::Ingress(ingress) => {
                store(&mut self.ingresses, key.clone(), ingress);
                self.mark(KubernetesSyncWork::Ingress(key));
            }
            KubernetesObjectChange::Policy(policy) => self.on_policy(key, policy),
        }
    }

    pub(super) fn on_watching(&mut self, kind: WatchedKind, is_current: bool) {
        if !is_current {
            self.watched.remove(&kind);
            return;
        }
        if !self.watched.insert(kind) || !self.is_current() {
            return;
        }
        self.due
            .extend(self.pods.keys().cloned().map(KubernetesSyncWork::Pod));
        if !std::mem::replace(&mut self.has_listed, true) {
            self.mark(KubernetesSyncWork::BuiltIn);
            self.recover_pods();
            self.resume();
        }
    }

    /// A container may be failing for lack of the Service's variables.
    fn on_new_service(&mut self, namespace: &str) {
        let uids = in_namespace(&self.uids, namespace)
            .map(|(_, uid)| uid)
            .filter(|_| self.has_listed);
        let failing = uids.filter(|uid| {
            self.pods
                .get(*uid)
                .is_some_and(|it| it.containers.iter().any(ContainerState::has_exited))
        });
        self.due
            .extend(failing.cloned().map(KubernetesSyncWork::Files));
    }

    /// Whether every watch is up to date, so that a new pod gets the latest data.
    pub(super) fn is_current(&self) -> bool {
        self.watched.len() == WatchedKind::COUNT
    }

    fn on_pod(&mut self, key: NamespacedName, pod: Option<Box<Pod>>) {
        let uid: Option<PodUid> = pod.as_ref().map(|pod| text(&pod.metadata.uid).into());
        let before = store(&mut self.uids, key, uid.clone());
        if let Some(gone) = before.filter(|before| Some(before) != uid.as_ref()) {
            self.forget_pod(&gone);
        }
        let Some((uid, pod)) = uid.zip(pod) else {
            return;
        };
        let node = spec_of(&pod)
            .node_name
            .clone()
            .filter(|name| !name.is_empty());
        if let Some(state) = self.pods.get_mut(&uid) {
            let (old, new) = (&state.pod.metadata, &pod.metadata);
            if old.labels != new.labels || old.annotations != new.annotations {
                self.due.insert(KubernetesSyncWork::Files(uid.clone()));
            }
            let is_relabelled = old.labels != new.labels;
            let changed = support::changed_field(&state.pod, &pod);
            let changed = changed.filter(|_| matches!(state.run, PodRunState::Launched(_)));
            state.pod = pod;
            state.node = node.or_else(|| state.node.take());
            if is_relabelled {
                self.on_peers_changed();
            }
            if let Some(field) = changed {
                let message = format!(
                    "changing the {field} of a launched pod is not supported; replace the pod"
                );
                self.warn_pod(&uid, "Unsupported", &message);
            }
        } else {
            let mut state = PodState::new(pod);
            state.node = node;
            if state.is_finished() {
                state.run = PodRunState::Ended;
            }
            self.pods.insert(uid.clone(), state);
        }
        self.sync_ephemeral(&uid);
        self.mark(KubernetesSyncWork::Pod(uid));
    }

    fn on_namespace(&mut self, name: String, meta: Option<&ObjectMeta>) {
        let role = meta.map(|meta| {
            Role::parse(annotation(meta, access::ROLE).unwrap_or(&name)).map_err(|error| {
                NamespaceRoleError {
                    namespace: name.clone(),
                    error,
                }
            })
        });
        if let Some(Ok(role)) = &role
            && !access::is_system(&name)
            && self.roles.get(&name).and_then(|it| it.as_ref().ok()) != Some(role)
            && meta.is_some_and(|meta| meta.deletion_timestamp.is_none())
        {
            let (path, binding) = access::binding(&name, role);
            self.outbox
                .put_other("", ApiServerWrite::new(ApiWriteVerb::Apply, path, &binding));
        }
        self.retry_obstructed(&name);
        self.review_ingresses(&name);
        self.on_namespace_labels(
            name.clone(),
            meta.map(|it| it.labels.clone().unwrap_or_default()),
        );
        store(&mut self.roles, name, role);
    }

    fn on_data(&mut self, source: PodDataSource, (namespace, name): &NamespacedName) {
        if !self.has_listed {
            return;
        }
        for (_, uid) in in_namespace(&self.uids, namespace) {
            self.due.extend(
                self.ephemeral_uids(uid)
                    .into_iter()
                    .map(KubernetesSyncWork::Pod),
            );
            let reads = |pod: &Pod| {
                containers(pod)
                    .flat_map(|(_, it)| sources(pod, it))
                    .any(|it| it == (source, name.as_str()))
            };
            match self.pods.get(uid) {
                Some(state)
                    if matches!(state.run, PodRunState::Unlaunched(_)) && state.node.is_some() =>
                {
                    self.due.insert(KubernetesSyncWork::Pod(uid.clone()));
                }
                Some(state) if volumes::shows(&state.pod, source, name) || reads(&state.pod) => {
                    self.due.insert(KubernetesSyncWork::Files(uid.clone()));
                }
                _ => {}
            }
        }
    }

    /// Re-evaluates the pods of a namespace that wait for an object.
    fn retry_obstructed(&mut self, namespace: &str) {
        let is_obstructed =
            |uid: &&PodUid| self.pods.get(*uid).is_some_and(|it| it.obstacle.is_some());
        let uids = in_namespace(&self.uids, namespace).map(|(_, uid)| uid);
        self.due.extend(
            uids.filter(is_obstructed)
                .cloned()
                .map(KubernetesSyncWork::Pod),
        );
    }

    /// The role of a namespace, or `None` if there is no such namespace.
    pub(crate) fn role_of(&self, namespace: &str) -> Option<&Result<Role, NamespaceRoleError>> {
        self.roles.get(namespace)
    }
}
