//! A model of the API server: pods, nodes and namespaces, their watches, and the core's writes.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_framework_sdk::proto::allot::Ipv4Range;
use allotment_framework_sdk::runtime::{Input, InputOf};
use allotment_framework_sdk::{Event, ExecutorData};
use allotment_test_cluster::{Context, Edge};
use serde_json::{Value, json};

use crate::core::{Change, Core, Effect, Failed, Notice, Settings, Verb, Watched, Write};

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
    /// The pods that the scheduler tries again only after a change.
    pub(super) unschedulable: Vec<String>,
    /// Writes fail with 503.
    pub(super) is_down: bool,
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

fn show(key: (&str, &str), change: Change, context: &mut Context<'_, Core>) {
    let key = (key.0.to_owned(), key.1.to_owned());
    context.notify_after(WATCH_DELAY, Notice::Changed(key, change));
}

impl Edge for ApiServer {
    type Framework = Core;

    fn start(&mut self, context: &mut Context<'_, Core>) -> Settings {
        use Watched::*;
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
            Classes, Budgets, Policies,
        ] {
            // Listing can end before or after the subscription.
            let delay = WATCH_DELAY + Duration::from_millis(context.random_below(20));
            context.notify_after(delay, Notice::Watching(kind, true));
        }
        Settings {
            api_server: ("control-plane".parse().unwrap(), 6443),
            node_port: 6446,
            service_range: Ipv4Range::default(),
            is_secured: false,
        }
    }

    fn perform(&mut self, effect: Effect, context: &mut Context<'_, Core>) {
        match effect {
            Effect::Call(call, extras) => context.call_with(call, extras),
            Effect::Respond(id, response) => context.respond(id, response),
            Effect::Write(slot, write) => {
                let result = self.write(&write, context).map(|()| String::new());
                let message = format!("cannot write {}", write.path);
                let result = result.map_err(|code| Failed { code, message });
                let delay = Duration::from_millis(context.random_below(20));
                context.notify_after(delay, Notice::Written(slot, result));
            }
            Effect::Resolve { agent, host } => {
                let address = format!("10.0.0.{}", &host[1..]).parse().unwrap();
                context.notify(Notice::Resolved {
                    agent,
                    address: Ok(address),
                });
            }
            Effect::ListAgents => {
                let agents = context.agents();
                let ids = agents.map(|all| all.into_iter().map(|it| it.id).collect());
                context.notify(Notice::Agents(ids));
            }
        }
    }

    fn annotate(input: &InputOf<Core>, data: &ExecutorData) -> Vec<Notice> {
        let Input::Event(Event::Update(update)) = input else {
            return Vec::new();
        };
        let progress = data.progress(&update.task).map(Box::new);
        Vec::from_iter(progress.map(|it| Notice::Progress(update.task.clone(), it)))
    }
}

impl ApiServer {
    pub(super) fn show_namespace(&self, name: &str, context: &mut Context<'_, Core>) {
        let meta = json!({ "name": name, "annotations": self.namespaces[name] });
        show(("", name), Change::Namespace(typed(&meta)), context);
    }

    fn show_node(&self, name: &str, context: &mut Context<'_, Core>) {
        let meta = self.nodes.get(name).map(|node| typed(&node["metadata"]));
        show(("", name), Change::Node(meta), context);
    }

    pub(super) fn show_pod(&self, name: &str, context: &mut Context<'_, Core>) {
        let pod = &self.pods[name];
        let namespace = text(&pod["metadata"]["namespace"]);
        show((namespace, name), Change::Pod(typed(pod)), context);
    }

    /// A pod that may have containers stays until it is deleted without a grace period.
    pub(super) fn delete(&mut self, name: &str, is_final: bool, context: &mut Context<'_, Core>) {
        let Some(pod) = self.pods.get_mut(name) else {
            return;
        };
        if is_final || pod["spec"]["nodeName"].is_null() || is_finished(pod) {
            let namespace = text(&pod["metadata"]["namespace"]);
            show((namespace, name), Change::Pod(None), context);
            self.pods.remove(name);
        } else if !is_deleted(pod) {
            pod["metadata"]["deletionTimestamp"] = json!(context.now().utc());
            pod["metadata"]["deletionGracePeriodSeconds"] = json!(30);
            self.show_pod(name, context);
        }
    }

    /// The error is the HTTP status.
    fn write(&mut self, write: &Write, context: &mut Context<'_, Core>) -> Result<(), u16> {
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
            // Events, role bindings and built-in objects.
            _ => Ok(()),
        }
    }

    fn write_node(
        &mut self,
        name: &str,
        verb: Verb,
        mut body: Value,
        context: &mut Context<'_, Core>,
    ) -> Result<(), u16> {
        match verb {
            Verb::Apply | Verb::Create => {
                self.nodes.entry(name.to_owned()).or_default()["metadata"] =
                    body["metadata"].take();
            }
            Verb::Patch => {
                self.nodes.get_mut(name).ok_or(404_u16)?["status"] = body["status"].take()
            }
            Verb::Delete => drop(self.nodes.remove(name).ok_or(404_u16)?),
        }
        self.unschedulable.clear();
        self.show_node(name, context);
        Ok(())
    }

    fn write_pod(
        &mut self,
        name: &str,
        action: (Verb, Option<&str>),
        body: &Value,
        context: &mut Context<'_, Core>,
    ) -> Result<(), u16> {
        let pod = self.pods.get_mut(name).ok_or(404_u16)?;
        match action {
            (Verb::Delete, None) | (Verb::Create, Some("eviction")) => {
                self.delete(name, body["gracePeriodSeconds"] == 0, context);
                return Ok(());
            }
            (Verb::Create, Some("binding")) if !pod["spec"]["nodeName"].is_null() => {
                return Err(409);
            }
            (Verb::Create, Some("binding")) => {
                pod["spec"]["nodeName"] = body["target"]["name"].clone();
                pod["status"]["conditions"] = json!([]);
            }
            (Verb::Patch, None) => {
                pod["metadata"]["annotations"] = body["metadata"]["annotations"].clone();
                self.unschedulable.retain(|it| it != name);
            }
            (Verb::Patch, Some("status")) => {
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
