//! Watches the API server's objects, and hands their changes to the core.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_framework_sdk::runtime::Handle;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Node, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tracing::{debug, warn};

use crate::core::{Change, Core, Notice, Watched};
use crate::spec::{Data, Key, key_of};

/// The API server is on this host, so retries are cheap.
const RETRY: Duration = Duration::from_millis(200);
/// Bounds the memory that a listing takes.
const PAGE_SIZE: u32 = 200;

type Changes = BoxStream<'static, watcher::Result<Event<(Key, Change)>>>;

struct Watches<'a> {
    client: &'a Client,
    handle: &'a Handle<Core>,
    tasks: &'a mut JoinSet<()>,
}

pub(super) fn start(client: &Client, handle: &Handle<Core>, tasks: &mut JoinSet<()>) {
    let mut all = Watches {
        client,
        handle,
        tasks,
    };
    all.add(Watched::Pods, Change::Pod);
    all.add(Watched::Services, Change::Service);
    all.add(Watched::Slices, Change::Slice);
    all.add(Watched::Claims, Change::Claim);
    all.add(Watched::Volumes, Change::Volume);
    all.add(Watched::Budgets, Change::Budget);
    all.add::<Node>(Watched::Nodes, |it| {
        Change::Node(it.map(|it| Box::new(it.metadata)))
    });
    all.add::<Namespace>(Watched::Namespaces, |it| {
        Change::Namespace(it.map(|it| Box::new(it.metadata)))
    });
    all.add::<NetworkPolicy>(Watched::Policies, |it| {
        Change::Policy(it.map(|it| Box::new(it.metadata)))
    });
    all.add::<StorageClass>(Watched::Classes, |it| {
        Change::Class(it.map(|it| (it.provisioner, it.reclaim_policy.unwrap_or_default())))
    });
    all.add::<Secret>(Watched::Secrets, |it| {
        Change::Secret(it.map(|it| binary(it.data).collect()))
    });
    all.add::<ConfigMap>(Watched::ConfigMaps, |it| {
        Change::ConfigMap(it.map(|it| {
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
    fn add<K>(&mut self, kind: Watched, change: fn(Option<Box<K>>) -> Change)
    where
        K: Resource<DynamicType = ()> + Clone + DeserializeOwned + std::fmt::Debug + Send + 'static,
    {
        let mut config = watcher::Config::default().page_size(PAGE_SIZE);
        if kind == Watched::Secrets {
            // Helm's records are large, and no pod mounts them.
            config = config.fields("type!=helm.sh/release.v1");
        }
        let present = move |mut object: K| {
            object.meta_mut().managed_fields = None;
            (key_of(object.meta()), change(Some(Box::new(object))))
        };
        let client = self.client.clone();
        let open = move || -> Changes {
            let events = watcher(Api::<K>::all(client.clone()), config.clone());
            let changes = events.map_ok(move |event| match event {
                Event::Apply(object) => Event::Apply(present(object)),
                Event::InitApply(object) => Event::InitApply(present(object)),
                Event::Delete(object) => Event::Delete((key_of(object.meta()), change(None))),
                Event::Init => Event::Init,
                Event::InitDone => Event::InitDone,
            });
            changes.boxed()
        };
        let deleted = Box::new(move || change(None));
        self.tasks
            .spawn(follow(kind, Box::new(open), deleted, self.handle.clone()));
    }
}

/// Lists again after every error, so that the end of a listing marks the watch as current.
async fn follow(
    kind: Watched,
    open: Box<dyn Fn() -> Changes + Send>,
    deleted: Box<dyn Fn() -> Change + Send>,
    handle: Handle<Core>,
) {
    let (mut known, mut unseen) = (BTreeSet::<Key>::new(), BTreeSet::new());
    let (mut changes, mut is_current) = (open(), false);
    loop {
        let notices = match changes.next().await {
            Some(Ok(Event::Init)) => {
                unseen.clone_from(&known);
                continue;
            }
            Some(Ok(Event::Apply((key, change)) | Event::InitApply((key, change)))) => {
                unseen.remove(&key);
                known.insert(key.clone());
                vec![Notice::Changed(key, change)]
            }
            Some(Ok(Event::Delete((key, change)))) => {
                known.remove(&key);
                vec![Notice::Changed(key, change)]
            }
            Some(Ok(Event::InitDone)) => {
                is_current = true;
                known.retain(|key| !unseen.contains(key));
                let gone = std::mem::take(&mut unseen).into_iter();
                let gone = gone.map(|key| Notice::Changed(key, deleted()));
                gone.chain([Notice::Watching(kind, true)]).collect()
            }
            failure => {
                let error = failure.and_then(Result::err).map(|error| error.to_string());
                if std::mem::take(&mut is_current) {
                    warn!(?kind, error, "a watch has failed; listing again");
                    handle.notify(vec![Notice::Watching(kind, false)]).await;
                } else {
                    debug!(?kind, error, "cannot list");
                }
                tokio::time::sleep(RETRY).await;
                changes = open();
                continue;
            }
        };
        handle.notify(notices).await;
    }
}
