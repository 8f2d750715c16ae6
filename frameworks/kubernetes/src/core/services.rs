//! Declares Services to the master, which gives them DNS names, virtual IPs and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use allotment_framework_sdk::plan::Problem;
use allotment_framework_sdk::proto::allot::service_declaration::Keys;
use allotment_framework_sdk::proto::allot::{
    DeclaredEndpoint, DeclaredService, ServiceDeclaration,
};
use allotment_framework_sdk::proto::network::NAME_SERVER;
use allotment_framework_sdk::scheduling::SchedulingCall;
use allotment_framework_sdk::{AgentId, TaskId};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;

use super::objects::store;
use super::pod::PodRunState;
use super::{ApiServerWrite, ApiWriteVerb, KubernetesCore, KubernetesSyncWork};
use crate::spec::{ContainerStage, NamespacedName, ZONE, fingerprint, list, service, system, text};

/// Keeps one call below 1 MiB.
const ROWS_PER_CALL: usize = 2000;
/// How many nodes' addresses a LoadBalancer lists. All nodes accept its ports.
const INGRESS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct DeclaredKubernetesServices {
    /// By Service, its slices by name.
    slices: BTreeMap<NamespacedName, BTreeMap<String, Box<EndpointSlice>>>,
    /// The Service of each slice.
    owners: BTreeMap<NamespacedName, NamespacedName>,
    declared: BTreeMap<String, DeclaredService>,
    /// The declarations not yet sent to the master. `None` removes the service.
    unsent: BTreeMap<String, Option<DeclaredService>>,
    /// The next call also removes all services that are not declared.
    is_complete_due: bool,
    /// The agents whose API servers have passed their checks.
    ready_api_servers: BTreeSet<AgentId>,
    /// A hash of the endpoints that were written for the Service `kubernetes`.
    written_api_servers: Option<u64>,
}

fn api_key() -> NamespacedName {
    ("default".to_owned(), "kubernetes".to_owned())
}

impl KubernetesCore {
    pub(super) fn on_slice(&mut self, key: NamespacedName, slice: Option<Box<EndpointSlice>>) {
        let name = slice.as_ref().and_then(|it| {
            it.metadata
                .labels
                .as_ref()?
                .get("kubernetes.io/service-name")
        });
        let owner = name.map(|name| (key.0.clone(), name.clone()));
        if let Some(before) = store(&mut self.services.owners, key.clone(), owner.clone()) {
            if let Some(slices) = self.services.slices.get_mut(&before) {
                slices.remove(&key.1);
                if slices.is_empty() {
                    self.services.slices.remove(&before);
                }
            }
            self.mark(KubernetesSyncWork::Service(before));
        }
        if let Some((owner, slice)) = owner.zip(slice) {
            self.services
                .slices
                .entry(owner.clone())
                .or_default()
                .insert(key.1, slice);
            self.mark(KubernetesSyncWork::Service(owner));
        }
    }

    pub(super) fn on_api_server(&mut self, agent: AgentId, is_ready: bool) {
        match is_ready {
            true => self.services.ready_api_servers.insert(agent),
            false => self.services.ready_api_servers.remove(&agent),
        };
        self.mark(KubernetesSyncWork::Service(api_key()));
    }

    pub(crate) fn n_ready_api_servers(&self) -> usize {
        self.services.ready_api_servers.len()
    }

    /// The endpoints of the Service `kubernetes`. While no API server is known to be ready, all get
    /// connections.
    fn api_server_endpoints(&self, n_ports: usize) -> Vec<DeclaredEndpoint> {
        let (agents, port) = &self.settings.api_servers;
        let ready = &self.services.ready_api_servers;
        let endpoint = |agent: &AgentId| DeclaredEndpoint {
            agent_id: agent.to_string(),
            ready: Some(ready.is_empty() || ready.contains(agent)),
            target_ports: vec![(*port).into(); n_ports],
            ..Default::default()
        };
        agents.iter().map(endpoint).collect()
    }

    /// Lists the API servers for programs that read endpoints. A loopback address is not valid
    /// there, so the Service's own takes its place.
    fn write_api_server_endpoints(&mut self, declared: &DeclaredService) {
        let ready = declared.endpoints.iter().filter(|it| it.ready());
        let facts = ready.filter_map(|it| self.nodes.facts(&AgentId::parse(&it.agent_id).ok()?));
        let (mut addresses, mut port): (Vec<IpAddr>, _) = (
            facts.map(|it| it.address).collect(),
            self.settings.api_servers.1,
        );
        if addresses.iter().any(IpAddr::is_loopback) {
            (addresses, port) = (
                Vec::from_iter(declared.vip.map(|it| Ipv4Addr::from_bits(it).into())),
                443,
            );
        }
        let hash = Some(fingerprint(&(&addresses, port)));
        if !addresses.is_empty()
            && std::mem::replace(&mut self.services.written_api_servers, hash) != hash
        {
            for (path, object) in system::api_server_endpoints(&addresses, port) {
                self.outbox
                    .put_other("", ApiServerWrite::new(ApiWriteVerb::Apply, path, &object));
            }
        }
    }

    /// A task that has the pod's address.
    fn endpoint_task(&self, uid: &str) -> Option<(AgentId, TaskId)> {
        let state = self.pods.get(uid)?;
        let PodRunState::Launched(agent) = &state.run else {
            return None;
        };
        let main = state
            .containers
            .iter()
            .find(|it| it.stage == ContainerStage::Main && !it.has_ended)?;
        Some((agent.clone(), main.task.clone()))
    }

    /// A Service as the master has it.
    pub(super) fn declared_service(&self, key: &NamespacedName) -> Option<&DeclaredService> {
        self.services.declared.get(&service::dns_name(key))
    }

    pub(super) fn sync_service(&mut self, key: &NamespacedName) {
        self.review_ingresses_of(key);
        let Some(service) = self.objects.services.get(key) else {
            let name = service::dns_name(key);
            if self.services.declared.remove(&name).is_some() {
                self.services.unsent.insert(name, None);
            }
            return;
        };
        let slices = self
            .services
            .slices
            .get(key)
            .into_iter()
            .flat_map(|all| all.values());
        let task_of = |uid: &str| self.endpoint_task(uid);
        let (mut declared, mut warnings) =
            service::declare(key, service, slices.map(|it| &**it), task_of);
        let is_api = *key == api_key();
        if is_api {
            declared.endpoints = self.api_server_endpoints(declared.ports.len());
            warnings.clear();
        } else if system::is_dns_service(service) {
            declared.endpoints = vec![DeclaredEndpoint {
                agent_id: NAME_SERVER.to_string(),
                ready: Some(true),
                target_ports: vec![53; declared.ports.len()],
                ..Default::default()
            }];
        }
        let problems = self
            .scheduler
            .plan()
            .service_problems
            .iter()
            .filter(|it| it.key == declared.key || it.key.is_empty());
        let problems: Vec<String> = problems.map(|it| it.message.clone()).collect();
        let ingress = self.ingress_write(service, problems.is_empty());
        let meta = service.metadata.clone();
        if let Some(write) = ingress {
            self.outbox.put_other("", write);
        }
        let tagged = warnings
            .iter()
            .map(|it| ("Unsupported", it))
            .chain(problems.iter().map(|it| ("Failed", it)));
        for (reason, message) in tagged {
            self.warn(("Service", &meta), reason, message);
        }
        if is_api {
            self.write_api_server_endpoints(&declared);
        }
        if self.services.declared.get(&declared.key) != Some(&declared) {
            self.services
                .unsent
                .insert(declared.key.clone(), Some(declared.clone()));
            self.services
                .declared
                .insert(declared.key.clone(), declared);
        }
    }

    /// The change to a LoadBalancer's status. It has no address while one of its ports is taken.
    fn ingress_write(&self, service: &Service, is_published: bool) -> Option<ApiServerWrite> {
        service
            .spec
            .as_ref()
            .filter(|spec| service::is_balanced(spec))?;
        let addresses = self.nodes.addresses();
        if addresses.is_empty() {
            return None;
        }
        let wanted = addresses
            .iter()
            .take(if is_published { INGRESS_MAX } else { 0 });
        let wanted: Vec<String> = wanted.map(ToString::to_string).collect();
        let stored = service
            .status
            .as_ref()
            .and_then(|it| it.load_balancer.as_ref());
        if stored
            .iter()
            .flat_map(|it| list(&it.ingress))
            .map(|it| text(&it.ip))
            .eq(&wanted)
        {
            return None;
        }
        let ingress: Vec<_> = wanted.iter().map(|ip| json!({ "ip": ip })).collect();
        let meta = &service.metadata;
        let path = format!(
            "/api/v1/namespaces/{}/services/{}/status",
            text(&meta.namespace),
            text(&meta.name)
        );
        Some(ApiServerWrite::new(
            ApiWriteVerb::Patch,
            path,
            &json!({ "status": { "loadBalancer": { "ingress": ingress } } }),
        ))
    }

    pub(super) fn on_addresses_changed(&mut self) {
        self.mark(KubernetesSyncWork::Service(api_key()));
        let services = self.objects.services.iter();
        let balanced =
            services.filter(|(_, it)| it.spec.as_ref().is_some_and(service::is_balanced));
        self.due
            .extend(balanced.map(|(key, _)| KubernetesSyncWork::Service(key.clone())));
    }

    pub(super) fn on_service_problems(&mut self, before: &[Problem]) {
        for problem in before
            .iter()
            .chain(self.scheduler.plan().service_problems.iter())
        {
            match service::key_of_name(&problem.key) {
                Some(key) => drop(self.due.insert(KubernetesSyncWork::Service(key))),
                None => self.due.extend(
                    self.objects
                        .services
                        .keys()
                        .cloned()
                        .map(KubernetesSyncWork::Service),
                ),
            }
        }
    }

    pub(super) fn declare_all(&mut self) {
        self.services.declared.clear();
        self.services.is_complete_due = true;
        self.due.extend(
            self.objects
                .services
                .keys()
                .cloned()
                .map(KubernetesSyncWork::Service),
        );
    }

    pub(super) fn send_declarations(&mut self) {
        let services = &mut self.services;
        while !services.unsent.is_empty() || services.is_complete_due {
            let mut call = ServiceDeclaration {
                zone: ZONE.to_owned(),
                vip_range: self.settings.service_range,
                ..Default::default()
            };
            let mut n_rows = 0;
            while n_rows < ROWS_PER_CALL
                && let Some((key, service)) = services.unsent.pop_first()
            {
                n_rows += 1 + service
                    .as_ref()
                    .map_or(0, |it| it.endpoints.len() + it.ports.len());
                match service {
                    Some(service) => call.services.push(service),
                    None => call.removed.push(key),
                }
            }
            if services.unsent.is_empty() && std::mem::take(&mut services.is_complete_due) {
                let keys = services.declared.keys().cloned().collect();
                call.only = Some(Keys { keys });
            }
            self.scheduler.send(SchedulingCall::Declare(Box::new(call)));
        }
    }
}
