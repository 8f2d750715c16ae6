//! Converts Kubernetes objects to tasks and back. Every function is pure.
//!
//! - `support`: the fields that cannot be honoured. `resources`: what a pod needs.
//! - `group`: a pod as a task group, with `container`, `environment`, `options`, `probes` and
//!   `volumes`. `ephemeral`: an ephemeral container as a pod.
//! - `status`: a pod's status from its tasks. `service`: a Service as a declared service.
//! - `node`: an agent as a Node. `access`: roles and permissions in Kubernetes' terms.
//! - `policy`: NetworkPolicies as firewalls. `system`: the cluster's own Services.

pub(crate) mod access;
mod container;
mod environment;
pub(crate) mod ephemeral;
mod error;
pub(crate) mod group;
pub(crate) mod ingress;
pub(crate) mod node;
mod options;
pub(crate) mod policy;
#[cfg(test)]
mod policy_tests;
mod probes;
pub(crate) mod resources;
pub(crate) mod service;
pub(crate) mod status;
pub(crate) mod support;
pub(crate) mod system;
#[cfg(test)]
mod tests;
pub(crate) mod volumes;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use allotment_framework_sdk::Bytes;
use k8s_openapi::api::core::v1::{
    Container, PersistentVolume, PersistentVolumeClaim, Pod, PodSpec, Service,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(crate) use self::container::next_run;
pub(crate) use self::environment::sources;
pub(crate) use self::error::PodConversionError;

/// The DNS domain of Services.
pub(crate) const ZONE: &str = "cluster.local";

/// An object's namespace, which is empty for a cluster-wide object, and its name.
pub(crate) type NamespacedName = (String, String);
/// The content of a ConfigMap or Secret.
pub(crate) type Data = BTreeMap<String, Bytes>;

/// The objects that pods refer to.
#[derive(Debug, Default)]
pub(crate) struct ReferencedObjects {
    pub(crate) config_maps: BTreeMap<NamespacedName, Data>,
    pub(crate) secrets: BTreeMap<NamespacedName, Data>,
    pub(crate) services: BTreeMap<NamespacedName, Service>,
    pub(crate) claims: BTreeMap<NamespacedName, PersistentVolumeClaim>,
    pub(crate) volumes: BTreeMap<String, PersistentVolume>,
}

/// Which of the two kinds holds some [`Data`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodDataSource {
    ConfigMap,
    Secret,
}

impl ReferencedObjects {
    /// The content of an object. `None` if it is missing and optional.
    fn data(
        &self,
        source: PodDataSource,
        (namespace, name): (&str, &str),
        optional: Option<bool>,
    ) -> Result<Option<&Data>, PodConversionError> {
        let all = match source {
            PodDataSource::ConfigMap => &self.config_maps,
            PodDataSource::Secret => &self.secrets,
        };
        match all.get(&(namespace.to_owned(), name.to_owned())) {
            None if optional != Some(true) => Err(PodConversionError::ObjectNotFound {
                kind: source,
                namespace: namespace.to_owned(),
                name: name.to_owned(),
            }),
            found => Ok(found),
        }
    }
}

/// The entries of a map that are in one namespace.
pub(crate) fn in_namespace<'a, T>(
    all: &'a BTreeMap<NamespacedName, T>,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a NamespacedName, &'a T)> {
    all.range((namespace.to_owned(), String::new())..)
        .take_while(move |(key, _)| key.0 == namespace)
}

pub(crate) fn key_of(meta: &ObjectMeta) -> NamespacedName {
    (text(&meta.namespace).into(), text(&meta.name).into())
}

/// An optional field, in which absent and empty mean the same.
pub(crate) fn text(field: &Option<String>) -> &str {
    field.as_deref().unwrap_or_default()
}

/// An optional list, in which absent and empty mean the same.
pub(crate) fn list<T>(field: &Option<Vec<T>>) -> &[T] {
    field.as_deref().unwrap_or_default()
}

pub(crate) fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

pub(crate) fn spec_of(pod: &Pod) -> &PodSpec {
    static EMPTY: LazyLock<PodSpec> = LazyLock::new(PodSpec::default);
    pod.spec.as_ref().unwrap_or(&EMPTY)
}

/// The part that a container plays in its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContainerStage {
    Init,
    Sidecar,
    Main,
}

/// All containers, in the order in which they start.
pub(crate) fn containers(pod: &Pod) -> impl Iterator<Item = (ContainerStage, &Container)> {
    let spec = spec_of(pod);
    let early =
        list(&spec.init_containers)
            .iter()
            .map(|container| match text(&container.restart_policy) {
                "Always" => (ContainerStage::Sidecar, container),
                _ => (ContainerStage::Init, container),
            });
    early.chain(spec.containers.iter().map(|it| (ContainerStage::Main, it)))
}

/// A short hash that is the same in every process.
pub(crate) fn fingerprint(value: &impl std::hash::Hash) -> u64 {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
