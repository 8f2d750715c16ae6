//! Watches the API server's objects, and hands their changes to the core.
//!
//! All kinds share one untyped watcher. A typed one would compile kube's state machine for every
//! kind, and each kind's deserializer three times.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::runtime::Handle;
use futures_util::StreamExt as _;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{ApiResource, DynamicObject, ObjectMeta};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tracing::{debug, warn};

use crate::core::{
    KubernetesCore, KubernetesNotice, KubernetesObjectChange, StorageClassSettings, WatchedKind,
};
use crate::spec::{Data, NamespacedName, key_of};

/// The API server is on this host, so retries are cheap.
const RETRY: Duration = Duration::from_millis(200);
/// Bounds the memory that a listing takes.
const PAGE_SIZE: u32 = 200;

/// Converts an object into its change. `None` stands for a deleted one.
type Convert =
    Box<dyn Fn(Option<DynamicObject>) -> serde_json::Result<KubernetesObjectChange> + Send + Sync>;

struct Watches<'a> {
    client: &'a Client,
    handle: &'a Handle<KubernetesCore>,
    tasks: &'a mut JoinSet<()>,
}

pub(super) fn start(client: &Client, handle: &Handle<KubernetesCore>, tasks: &mut JoinSet<()>) {
    let mut all = Watches {
        client,
        handle,
        tasks,
    };
    all.add(WatchedKind::Pods, KubernetesObjectChange::Pod);
    all.add(WatchedKind::Services, KubernetesObjectChange::Service);
    all.add(WatchedKind::Slices, KubernetesObjectChange::Slice);
    all.add(WatchedKind::Claims, KubernetesObjectChange::Claim);
    all.add(WatchedKind::Volumes, KubernetesObjectChange::Volume);
    all.add(WatchedKind::Budgets, KubernetesObjectChange::Budget);
    all.add(WatchedKind::Ingresses, KubernetesObjectChange::Ingress);
    all.add_metadata::<Node>(WatchedKind::Nodes, KubernetesObjectChange::Node);
    all.add_metadata::<Namespace>(WatchedKind::Namespaces, KubernetesObjectChange::Namespace);
    all.add(WatchedKind::Policies, KubernetesObjectChange::Policy);
    all.add::<StorageClass>(WatchedKind::Classes, |it| {
        KubernetesObjectChange::Class(it.map(|it| StorageClassSettings {
            provisioner: it.provisioner,
            reclaim_policy: it.reclaim_policy.unwrap_or_default(),
        }))
    });
    all.add::<Secret>(WatchedKind::Secrets, |it| {
        KubernetesObjectChange::Secret(it.map(|it| binary(it.data).collect()))
    });
    all.add::<ConfigMap>(WatchedKind::ConfigMaps, |it| {
        KubernetesObjectChange::ConfigMap(it.map(|it| {
            let texts = it
                .data
                .into_iter()
                .flatten()
                .map(|(key, text)| (key, text.into()));
            binary(it.binary_data).chain(texts).collect::<Data>()
        }))
    });
}

fn binary(
    data: Option<std::collections::BTreeMap<String, ByteString>>,
) -> impl Iterator<Item = (String, allotment_framework_sdk::Bytes)> {
    data.into_iter()
        .flatten()
        .map(|(key, bytes)| (key, bytes.0.into()))
}

impl Watches<'_> {
    fn add<K>(&mut self, kind: WatchedKind, change: fn(Option<Box<K>>) -> KubernetesObjectChange)
    where
        K: Resource<DynamicType = ()> + DeserializeOwned + 'static,
    {
        let convert: Convert = Box::new(move |it| it.map(typed).transpose().map(change));
        self.spawn(kind, &ApiResource::erase::<K>(&()), convert);
    }

    fn add_metadata<K>(
        &mut self,
        kind: WatchedKind,
        change: fn(Option<Box<ObjectMeta>>) -> KubernetesObjectChange,
    ) where
        K: Resource<DynamicType = ()>,
    {
        let convert: Convert = Box::new(move |it| Ok(change(it.map(|it| Box::new(it.metadata)))));
        self.spawn(kind, &ApiResource::erase::<K>(&()), convert);
    }

    fn spawn(&mut self, kind: WatchedKind, resource: &ApiResource, convert: Convert) {
        let api = Api::all_with(self.client.clone(), resource);
        let watch = KindWatch::new(kind, convert);
        self.tasks.spawn(watch.follow(api, self.handle.clone()));
    }
}

fn typed<K: Resource + DeserializeOwned>(object: DynamicObject) -> serde_json::Result<Box<K>> {
    let mut typed: K = serde_json::from_value(object.data)?;
    *typed.meta_mut() = object.metadata;
    Ok(Box::new(typed))
}

/// The watch of one kind of object.
struct KindWatch {
    kind: WatchedKind,
    convert: Convert,
    known: BTreeSet<NamespacedName>,
    /// The known objects that the current listing has not returned yet.
    unseen: BTreeSet<NamespacedName>,
    is_current: bool,
}

impl KindWatch {
    fn new(kind: WatchedKind, convert: Convert) -> Self {
        Self {
            kind,
            convert,
            known: BTreeSet::new(),
            unseen: BTreeSet::new(),
            is_current: false,
        }
    }

    /// Lists again after every error, so that the end of a listing marks the watch as current.
    async fn follow(mut self, api: Api<DynamicObject>, handle: Handle<KubernetesCore>) {
        let kind = self.kind;
        loop {
            let error = self.forward(api.clone(), &handle).await.err();
            let error = error.map(|error| error.to_string());
            if std::mem::take(&mut self.is_current) {
                warn!(?kind, error, "a watch has failed; listing again");
                handle
                    .notify(vec![KubernetesNotice::Watching(kind, false)])
                    .await;
            } else {
                debug!(?kind, error, "cannot list");
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn forward(
        &mut self,
        api: Api<DynamicObject>,
        handle: &Handle<KubernetesCore>,
    ) -> anyhow::Result<()> {
        let mut config = watcher::Config::default().page_size(PAGE_SIZE);
        if self.kind == WatchedKind::Secrets {
            // Helm's records are large, and no pod mounts them.
            config = config.fields("type!=helm.sh/release.v1");
        }
        let mut events = watcher(api, config).boxed();
        while let Some(event) = events.next().await {
            let notices = self.on_event(event?)?;
            if !notices.is_empty() {
                handle.notify(notices).await;
            }
        }
        Ok(())
    }

    fn on_event(
        &mut self,
        event: Event<DynamicObject>,
    ) -> serde_json::Result<Vec<KubernetesNotice>> {
        match event {
            Event::Init => {
                self.unseen.clone_from(&self.known);
                Ok(Vec::new())
            }
            Event::Apply(mut object) | Event::InitApply(mut object) => {
                object.metadata.managed_fields = None;
                let key = key_of(&object.metadata);
                let change = (self.convert)(Some(object))?;
                self.unseen.remove(&key);
                self.known.insert(key.clone());
                Ok(vec![KubernetesNotice::Changed(key, change)])
            }
            Event::Delete(object) => Ok(vec![self.forget(key_of(&object.metadata))?]),
            Event::InitDone => {
                self.is_current = true;
                let listed = KubernetesNotice::Watching(self.kind, true);
                let gone = std::mem::take(&mut self.unseen).into_iter();
                gone.map(|key| self.forget(key))
                    .chain([Ok(listed)])
                    .collect()
            }
        }
    }

    fn forget(&mut self, key: NamespacedName) -> serde_json::Result<KubernetesNotice> {
        self.known.remove(&key);
        Ok(KubernetesNotice::Changed(key, (self.convert)(None)?))
    }
}
