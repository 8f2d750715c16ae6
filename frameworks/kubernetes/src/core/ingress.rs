//! Gives the master the routes of each Ingress, and writes the nodes' addresses into its status.

use std::net::IpAddr;

use allotment_framework_sdk::Call;
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};
use k8s_openapi::api::networking::v1::Ingress;
use serde_json::json;

use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::ingress::{self, IngressContext};
use crate::spec::{NamespacedName, in_namespace, list, text};

/// How many nodes' addresses a status lists.
const ADDRESSES_MAX: usize = 16;

fn definition_key((namespace, name): &NamespacedName) -> String {
    format!("{namespace}/{name}")
}

impl KubernetesCore {
    pub(super) fn review_ingresses(&mut self, namespace: &str) {
        let keys = in_namespace(&self.ingresses, namespace).map(|(key, _)| key.clone());
        self.due.extend(keys.map(KubernetesSyncWork::Ingress));
    }

    /// Reviews those that lead to a Service.
    pub(super) fn review_ingresses_of(&mut self, (namespace, service): &NamespacedName) {
        let all = in_namespace(&self.ingresses, namespace);
        let users = all.filter(|(_, it)| ingress::services(it).any(|name| name == service));
        self.due
            .extend(users.map(|(key, _)| KubernetesSyncWork::Ingress(key.clone())));
    }

    pub(super) fn on_route_status(&mut self, data: &[u8]) {
        let changes = self.publisher.on_status(data);
        let named = changes.keys.iter().filter_map(|key| key.split_once('/'));
        let named = named.map(|(namespace, name)| (namespace.to_owned(), name.to_owned()));
        let all = self
            .ingresses
            .keys()
            .filter(|_| changes.has_new_addresses)
            .cloned();
        self.due
            .extend(named.chain(all).map(KubernetesSyncWork::Ingress));
    }

    pub(super) fn sync_ingress(&mut self, key: &NamespacedName) {
        let id = definition_key(key);
        let role = self.role_of(&key.0).and_then(|role| role.as_ref().ok());
        let (Some(object), Some(role)) = (self.ingresses.get(key), role) else {
            return self.publisher.set(&id, None);
        };
        let in_namespace = |name: &str| (key.0.clone(), name.to_owned());
        let context = IngressContext {
            namespace: &key.0,
            service: &|name| self.declared_service(&in_namespace(name)),
            is_h2c: &|name, port| {
                let spec = self
                    .objects
                    .services
                    .get(&in_namespace(name))
                    .and_then(|it| it.spec.as_ref());
                let mut ports = spec.iter().flat_map(|spec| list(&spec.ports));
                ports.any(|it| {
                    it.port.unsigned_abs() == port && text(&it.app_protocol) == "kubernetes.io/h2c"
                })
            },
            secret: &|name| self.objects.secrets.get(&in_namespace(name)),
        };
        let mut definition = ingress::definition(object, &context);
        (definition.key, definition.role) = (id.clone(), role.to_string());
        let problems = self.publisher.problems(&id).to_vec();
        let n_open = definition
            .routes
            .iter()
            .filter(|route| route.blocked.is_empty())
            .count();
        let status = self.status_write(object, n_open > problems.len());
        let (meta, warnings) = (object.metadata.clone(), definition.warnings.clone());
        self.publisher.set(&id, Some(definition));
        if let Some(write) = status {
            self.outbox.put_other("", write);
        }
        let tagged = warnings
            .iter()
            .map(|it| ("Unsupported", it))
            .chain(problems.iter().map(|it| ("Failed", it)));
        for (reason, message) in tagged {
            self.warn(("Ingress", &meta), reason, message);
        }
    }

    /// The change to its status. One whose group has no nodes may be another controller's, and is left
    /// alone.
    fn status_write(&self, object: &Ingress, is_published: bool) -> Option<ApiServerWrite> {
        let (nodes, group) = (self.publisher.addresses()?, ingress::group(object));
        let stored = object
            .status
            .as_ref()
            .and_then(|it| it.load_balancer.as_ref());
        let stored = stored.iter().flat_map(|it| list(&it.ingress));
        let stored =
            Vec::from_iter(stored.map(|it| it.ip.as_deref().unwrap_or_else(|| text(&it.hostname))));
        let wanted = Vec::from_iter(nodes.of_group(group).take(if is_published {
            ADDRESSES_MAX
        } else {
            0
        }));
        let is_foreign = nodes.of_group(group).next().is_none()
            && ingress::class(object).is_some_and(|class| class != "allotment");
        if stored == wanted || is_foreign {
            return None;
        }
        let entry = |address: &&str| match address.parse::<IpAddr>() {
            Ok(_) => json!({ "ip": address }),
            Err(_) => json!({ "hostname": address }),
        };
        let (namespace, name) = (
            text(&object.metadata.namespace),
            text(&object.metadata.name),
        );
        Some(ApiServerWrite::new(
            ApiWriteVerb::Patch,
            format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/ingresses/{name}/status"),
            &json!({ "status": { "loadBalancer": { "ingress": Vec::from_iter(wanted.iter().map(entry)) } } }),
        ))
    }

    pub(super) fn send_routes(&mut self) {
        for data in self.publisher.take_messages() {
            if let (Ok(agent), Ok(executor)) = (MASTER_AGENT_ID.parse(), ROUTES_EXECUTOR_ID.parse())
            {
                self.call(Call::Message {
                    agent,
                    executor,
                    data,
                });
            }
        }
    }
}
