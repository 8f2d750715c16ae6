//! A model of the API server: pods, nodes and namespaces, their watches, and the core's writes.
//! The simulator uses this file too.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::proto::allot::Ipv4Range;
use allotment_framework_sdk::runtime::{Input, InputOf};
use allotment_framework_sdk::{Event, ExecutorData};
use allotment_test_cluster::{TestEdge, TestEdgeContext};
use serde_json::{Value, json};

use allotment_kubernetes::core::{
    ApiServerWrite, ApiWriteFailure, ApiWriteVerb, KubernetesCore, KubernetesEffect,
    KubernetesNotice, KubernetesObjectChange, KubernetesSettings, WatchedKind,
};

/// The same for every change, so that a watch keeps their order. A response takes up to twice as
/// long, so it can arrive before or after the change that it made.
const WATCH_DELAY: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct ApiServer {
    /// With their annotations.
    pub(super) namespaces: BTreeMap<String, Value>,
    /// By name, which is also the uid.
    pub(super) pods: BTreeMap<String, Value>,
    pub(super) nodes: BTreeMap<String, Value>,
    /// Events, leases, role bindings and built-in objects, by path.
    pub(super) others: BTreeMap<String, Value>,
    /// The pods that the scheduler tries again only after a change.
    pub(super) unschedulable: Vec<String>,
    /// Writes fail with 503.
    pub(super) is_down: bool,
    /// Responses take up to this many milliseconds longer.
    pub(super) lag_millis: u64,
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn is_finished(pod: &Value) -> bool {
    matches!(text(&pod["status"]["phase"]), "Succeeded" | "Failed")
}

pub(super) fn is_deleted(pod: &Value) -> bool {
    !pod["metadata"]["deletionTimestamp"].is_null()
}

fn typed<T: serde::de::DeserializeOwned>(value: &Value) -> T {
    serde_json::from_value(value.clone()).unwrap()
}

fn show(
    key: (&str, &str),
    change: KubernetesObjectChange,
    context: &mut TestEdgeContext<'_, KubernetesCore>,
) {
    let key = (key.0.to_owned(), key.1.to_owned());
    context.notify_after(WATCH_DELAY, KubernetesNotice::Changed(key, change));
}

impl TestEdge for ApiServer {
    type Framework = KubernetesCore;

    fn start(&mut self, context: &mut TestEdgeContext<'_, KubernetesCore>) -> KubernetesSettings {
        use WatchedKind::*;
        for name in self.namespaces.keys() {
            self.show_namespace(name, context);
        }
        for name in self.nodes.keys() {
            self.show_node(name, context);
        }
        for name in self.pods.keys() {
            self.show_pod(name, context);
        }
        for kind in [
            Pods, Nodes, Namespaces, ConfigMaps, Secrets, Services, Slices, Claims, Volumes,
            Classes, Budgets, Ingresses, Policies,
        ] {
            // Listing can end before or after the subscription.
            let delay = WATCH_DELAY + Duration::from_millis(context.random_below(20));
            context.notify_after(delay, KubernetesNotice::Watching(kind, true));
        }
        KubernetesSettings {
            api_servers: (vec!["control-plane".parse().unwrap()], 6443),
            node_port: 6446,
            service_range: Ipv4Range::default(),
            is_secured: false,
            metrics_authority: None,
        }
    }

    fn perform(
        &mut self,
        effect: KubernetesEffect,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) {
        match effect {
            KubernetesEffect::Call(call, extras) => context.call_with(call, extras),
            KubernetesEffect::Respond(id, response) => context.respond(id, response),
            KubernetesEffect::Write(slot, write) => {
                let token = (write.path.ends_with("/token"))
                    .then(|| json!({ "status": { "token": "t" } }).to_string());
                let result = self
                    .write(&write, context)
                    .map(|()| token.unwrap_or_default());
                let message = format!("cannot write {}", write.path);
                let result = result.map_err(|code| ApiWriteFailure { code, message });
                let delay = Duration::from_millis(context.random_below(20 + self.lag_millis));
                context.notify_after(delay, KubernetesNotice::Written(slot, result));
            }
            KubernetesEffect::Resolve { agent, host } => {
                let address = format!("10.0.0.{}", &host[1..]).parse().unwrap();
                context.notify(KubernetesNotice::Resolved {
                    agent,
                    address: Ok(address),
                });
            }
            KubernetesEffect::ListAgents => {
                let agents = context.agents();
                let ids = agents.map(|all| all.into_iter().map(|it| it.id).collect());
                context.notify(KubernetesNotice::Agents(ids));
            }
        }
    }

    fn annotate(input: &InputOf<KubernetesCore>, data: &ExecutorData) -> Vec<KubernetesNotice> {
        let Input::Event(Event::Update(update)) = input else {
            return Vec::new();
        };
        let progress = data.progress(&update.task).map(Box::new);
        Vec::from_iter(progress.map(|it| KubernetesNotice::Progress(update.task.clone(), it)))
    }
}

impl ApiServer {
    pub(super) fn show_namespace(
        &self,
        name: &str,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) {
        let meta = json!({ "name": name, "annotations": self.namespaces[name] });
        show(
            ("", name),
            KubernetesObjectChange::Namespace(typed(&meta)),
            context,
        );
    }

    fn show_node(&self, name: &str, context: &mut TestEdgeContext<'_, KubernetesCore>) {
        let meta = self.nodes.get(name).map(|node| typed(&node["metadata"]));
        show(("", name), KubernetesObjectChange::Node(meta), context);
    }

    pub(super) fn show_pod(&self, name: &str, context: &mut TestEdgeContext<'_, KubernetesCore>) {
        let pod = &self.pods[name];
        let namespace = text(&pod["metadata"]["namespace"]);
        show(
            (namespace, name),
            KubernetesObjectChange::Pod(typed(pod)),
            context,
        );
    }

    /// A pod that may have containers stays until it is deleted without a grace period.
    pub(super) fn delete(
        &mut self,
        name: &str,
        is_final: bool,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) {
        let Some(pod) = self.pods.get_mut(name) else {
            return;
        };
        if is_final || pod["spec"]["nodeName"].is_null() || is_finished(pod) {
            let namespace = text(&pod["metadata"]["namespace"]);
            show(
                (namespace, name),
                KubernetesObjectChange::Pod(None),
                context,
            );
            self.pods.remove(name);
        } else if !is_deleted(pod) {
            pod["metadata"]["deletionTimestamp"] = json!(context.now().utc());
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(30);
            self.show_pod(name, context);
        }
    }

    /// The error is the HTTP status.
    fn write(
        &mut self,
        write: &ApiServerWrite,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) -> Result<(), u16> {
        if self.is_down {
            return Err(503);
        }
        let body: Value = serde_json::from_str(&write.body).unwrap();
        match write.path.split('/').skip(3).collect::<Vec<_>>()[..] {
            ["nodes", name, ..] => self.write_node(name, write.verb, body, context),
            ["namespaces", _, "pods", name, ref rest @ ..] => {
                let action = (write.verb, rest.first().copied());
                self.write_pod(name, action, &body, context)
            }
            _ => {
                let path = match write.verb {
                    ApiWriteVerb::Create => {
                        format!("{}/{}", write.path, text(&body["metadata"]["name"]))
                    }
                    _ => write.path.clone(),
                };
                self.others.insert(path, body);
                Ok(())
            }
        }
    }

    fn write_node(
        &mut self,
        name: &str,
        verb: ApiWriteVerb,
        mut body: Value,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) -> Result<(), u16> {
        match verb {
            ApiWriteVerb::Apply | ApiWriteVerb::Create => {
                body["metadata"]["uid"] = json!(name);
                self.nodes.entry(name.to_owned()).or_default()["metadata"] =
                    body["metadata"].take();
            }
            ApiWriteVerb::Patch => {
                self.nodes.get_mut(name).ok_or(404_u16)?["status"] = body["status"].take()
            }
            ApiWriteVerb::Delete => drop(self.nodes.remove(name).ok_or(404_u16)?),
        }
        self.unschedulable.clear();
        self.show_node(name, context);
        Ok(())
    }

    fn write_pod(
        &mut self,
        name: &str,
        action: (ApiWriteVerb, Option<&str>),
        body: &Value,
        context: &mut TestEdgeContext<'_, KubernetesCore>,
    ) -> Result<(), u16> {
        let pod = self.pods.get_mut(name).ok_or(404_u16)?;
        match action {
            (ApiWriteVerb::Delete, None) | (ApiWriteVerb::Create, Some("eviction")) => {
                self.delete(name, body["gracePeriodSeconds"] == 0, context);
                return Ok(());
            }
            (ApiWriteVerb::Create, Some("binding")) if !pod["spec"]["nodeName"].is_null() => {
                return Err(409);
            }
            (ApiWriteVerb::Create, Some("binding")) => {
                pod["spec"]["nodeName"] = body["target"]["name"].clone();
                pod["status"]["conditions"] = json!([]);
            }
            (ApiWriteVerb::Patch, None) => {
                pod["metadata"]["annotations"] = body["metadata"]["annotations"].clone();
                self.unschedulable.retain(|it| it != name);
            }
            (ApiWriteVerb::Patch, Some("status")) => {
                let (old, new) = (&pod["status"]["phase"], &body["status"]["phase"]);
                assert!(
                    !is_finished(pod) || old == new,
                    "{name}: {old} became {new}"
                );
                for (field, value) in body["status"].as_object().unwrap() {
                    pod["status"][field] = value.clone();
                    if let Some(items) = pod["status"][field].as_array_mut() {
                        items.retain(|item| item["$patch"].is_null());
                    }
                }
            }
            other => panic!("the model lacks {other:?} for pods"),
        }
        self.show_pod(name, context);
        Ok(())
    }
}
