//! The leader's copy of the ingress' stored values, and what it derives for the nodes.

use std::collections::BTreeMap;

use allotment_proto::allot::SecretRecord;
use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::service_definitions::Keys;
use allotment_routes::internal::wire::{
    AccessLogRequest, CertificateSource, DefinitionTraffic, IngressSettings, LogQuery, NodeReport,
    NodeSettings, NodeUpdate, PublishedRoutes,
};
use allotment_routes::team_of;
use allotment_security::sealed::Seal;
use allotment_security::{Caller, Object, Right};
use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::{oneshot, watch};
use tonic::Status;

use super::super::access::sealed_secret_name;
use super::super::outbox::PeerOutbox;
use super::admission::INLINE_SEAL_NAME;
use super::certificates::{CertificateChooser, CertificateWish, SuppliedId};
use super::feed::{self, NodeFeed};
use super::pem::{CertificateError, HeldCertificate};
use super::traffic::TrafficTotals;
use super::view::can_view;
use crate::internal::core::network::StoredNetworkValue as _;
use crate::internal::core::network::ingress::stored::{
    NODE_PREFIX, ROUTES_PREFIX, SETTINGS_KEY, StoredNode, StoredRoutes,
};

#[derive(Debug)]
pub(super) struct IngressHub {
    pub(super) settings: IngressSettings,
    /// By agent id.
    pub(super) nodes: BTreeMap<String, StoredNode>,
    /// By their key in the store, which is also that of their entry.
    pub(super) routes: BTreeMap<String, StoredRoutes>,
    /// All secrets as they are stored. The values share their memory with the store.
    secrets: BTreeMap<String, Bytes>,
    pub(super) cluster_roots: Vec<Bytes>,
    pub(super) certificates: CertificateChooser,
    pub(super) feed: NodeFeed,
    pub(super) traffic: TrafficTotals,
    pub(super) are_nodes_outdated: bool,
    log_queries: BTreeMap<u64, oneshot::Sender<Vec<String>>>,
    next_query: u64,
    /// Signals a change of the stored values or of a node's state.
    pub(super) changed: watch::Sender<()>,
}

impl IngressHub {
    pub(super) fn new() -> Self {
        Self {
            settings: IngressSettings::initial(),
            nodes: BTreeMap::new(),
            routes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            cluster_roots: Vec::new(),
            certificates: CertificateChooser::default(),
            feed: NodeFeed::default(),
            traffic: TrafficTotals::default(),
            are_nodes_outdated: false,
            log_queries: BTreeMap::new(),
            next_query: 0,
            changed: watch::Sender::new(()),
        }
    }

    /// Applies a change below the watched prefix.
    pub(super) fn on_stored(&mut self, key: &str, value: Option<Bytes>, seal: Option<&Seal>) {
        if key == SETTINGS_KEY {
            let settings = value.and_then(|value| IngressSettings::decode(value).ok());
            self.settings = settings.unwrap_or_else(IngressSettings::initial);
            for path in self.settings.certificates.clone() {
                self.supply_secret(&path, seal);
            }
            self.certificates.review_all();
            self.are_nodes_outdated = true;
        } else if let Some(agent) = key.strip_prefix(NODE_PREFIX) {
            match value.and_then(|value| StoredNode::decode(value).ok()) {
                Some(node) => self.nodes.insert(agent.to_owned(), node),
                None => self.nodes.remove(agent),
            };
            self.are_nodes_outdated = true;
        } else if key.starts_with(ROUTES_PREFIX) {
            self.set_routes(
                key,
                value.and_then(|value| StoredRoutes::from_stored(&value)),
                seal,
            );
        }
    }

    pub(super) fn on_secret(&mut self, path: &str, value: Option<Bytes>, seal: Option<&Seal>) {
        match value {
            Some(value) => self.secrets.insert(path.to_owned(), value),
            None => self.secrets.remove(path),
        };
        if self
            .certificates
            .needs(&SuppliedId::Secret(path.to_owned()))
        {
            self.supply_secret(path, seal);
        }
        if path == allotment_routes::ACME_BINDING_SECRET
            || self.settings.certificates.iter().any(|known| known == path)
        {
            self.certificates.review_all();
        }
    }

    fn supply_secret(&mut self, path: &str, seal: Option<&Seal>) {
        let record = self
            .secrets
            .get(path)
            .and_then(|value| SecretRecord::decode(value.clone()).ok());
        let missing = || {
            CertificateError::Unavailable("it does not exist; see `allot secret list`".to_owned())
        };
        let read = record
            .ok_or_else(missing)
            .and_then(|it| open(seal, &sealed_secret_name(path), &it.sealed));
        self.certificates
            .supply(SuppliedId::Secret(path.to_owned()), read);
    }

    fn set_routes(&mut self, key: &str, stored: Option<StoredRoutes>, seal: Option<&Seal>) {
        let inline_id = |name: &str| SuppliedId::Inline {
            owner: key.to_owned(),
            name: name.to_owned(),
        };
        let previous = self.routes.remove(key).unwrap_or_default();
        for (host, wish) in wishes(key, &previous) {
            self.certificates
                .set_wish(host, (wish, key.to_owned()), false);
        }
        let current = stored
            .iter()
            .flat_map(|stored| &stored.definition.certificates);
        for old in &previous.definition.certificates {
            if !current.clone().any(|it| it.name == old.name) {
                self.certificates.withdraw(&inline_id(&old.name));
            }
        }
        for inline in current.filter(|it| !previous.definition.certificates.contains(it)) {
            self.certificates.supply(
                inline_id(&inline.name),
                open(seal, INLINE_SEAL_NAME, &inline.pem),
            );
        }
        self.traffic.retain(key, stored.as_ref());
        self.feed
            .set(key, stored.as_ref().and_then(published).map(Value::Routes));
        let Some(stored) = stored else { return };
        for (host, wish) in wishes(key, &stored) {
            if let CertificateWish::Supplied(id @ SuppliedId::Secret(path)) = &wish
                && !self.certificates.needs(id)
            {
                self.supply_secret(path, seal);
            }
            self.certificates
                .set_wish(host, (wish, key.to_owned()), true);
        }
        self.routes.insert(key.to_owned(), stored);
    }

    /// Derives the certificates, and sends the nodes everything that has changed.
    pub(super) fn publish(&mut self, now: Timestamp) {
        self.certificates
            .update(now, &self.settings, &mut self.feed);
        self.feed.flush();
        if std::mem::take(&mut self.are_nodes_outdated) {
            let (nodes, settings, roots) = (&self.nodes, &self.settings, &self.cluster_roots);
            self.feed
                .configure(|agent| Some(node_settings(nodes.get(agent)?, settings, roots)));
        }
        self.changed.send_replace(());
    }

    /// Starts an agent's stream, or dismisses the agent.
    pub(super) fn open_stream(
        &mut self,
        agent: String,
        certificate: Option<&str>,
        outbox: PeerOutbox<NodeUpdate>,
    ) -> Result<Option<u64>, Status> {
        let Some(node) = self.nodes.get(&agent) else {
            feed::dismiss(&outbox);
            return Ok(None);
        };
        if node.certificate.as_deref() != certificate {
            return Err(Status::permission_denied(format!(
                "agent {agent} is registered with another certificate; use that one"
            )));
        }
        let settings = node_settings(node, &self.settings, &self.cluster_roots);
        Ok(Some(self.feed.open(agent, settings, outbox)))
    }

    /// Returns the counts that frameworks have asked for, by the id of their definition.
    pub(super) fn on_report(
        &mut self,
        now: Timestamp,
        stream: u64,
        mut report: NodeReport,
    ) -> Vec<DefinitionTraffic> {
        if let Some(reply) = report.log_reply {
            if let Some(waiting) = self.log_queries.remove(&reply.id) {
                let _ = waiting.send(reply.lines);
            }
            return Vec::new();
        }
        self.traffic.n_unrouted += report.unrouted_requests;
        self.traffic.n_dropped_log_lines += report.dropped_log_lines;
        let mut wanted = Vec::new();
        for counts in std::mem::take(&mut report.traffic) {
            let Some(stored) = self.routes.get(&counts.entry) else {
                continue;
            };
            if stored.definition.wants_traffic {
                wanted.push(DefinitionTraffic {
                    key: counts
                        .entry
                        .strip_prefix(ROUTES_PREFIX)
                        .unwrap_or_default()
                        .to_owned(),
                    requests: counts.responses.iter().sum(),
                    canary_id: counts.canary_id,
                    canary_requests: counts.canary_requests,
                    canary_errors: counts.canary_errors,
                });
            }
            if stored
                .definition
                .routes
                .iter()
                .any(|route| route.name() == counts.route)
            {
                self.traffic.add(now, counts);
            }
        }
        if let Some(stream) = self.feed.streams.get_mut(&stream) {
            stream.report = report;
        }
        self.changed.send_replace(());
        wanted
    }

    /// Asks every node for its log. Returns each node's name with its reply.
    pub(super) fn query_logs(
        &mut self,
        request: &AccessLogRequest,
        caller: &Caller,
    ) -> Vec<(String, oneshot::Receiver<Vec<String>>)> {
        let visible = self
            .routes
            .iter()
            .filter(|(_, stored)| can_view(caller, &stored.definition));
        let only = (!caller.can(Right::View, Object::Cluster)).then(|| Keys {
            keys: visible.map(|(key, _)| key.clone()).collect(),
        });
        self.log_queries.retain(|_, waiting| !waiting.is_closed());
        let mut replies = Vec::new();
        for (agent, node) in &self.nodes {
            let (waiting, reply) = oneshot::channel();
            if let Some(stream) = self
                .feed
                .streams
                .values()
                .find(|stream| stream.agent == *agent)
            {
                self.next_query += 1;
                self.log_queries.insert(self.next_query, waiting);
                let query = LogQuery {
                    id: self.next_query,
                    request: Some(request.clone()),
                    only: only.clone(),
                };
                stream.send(NodeUpdate {
                    log_query: Some(query),
                    ..NodeUpdate::default()
                });
            }
            replies.push((node.hostname.clone(), reply));
        }
        replies
    }
}

fn node_settings(node: &StoredNode, settings: &IngressSettings, roots: &[Bytes]) -> NodeSettings {
    NodeSettings {
        ingress: Some(settings.clone()),
        groups: node.groups.clone(),
        cluster_roots: roots.to_vec(),
    }
}

pub(super) fn open(
    seal: Option<&Seal>,
    name: &str,
    sealed: &[u8],
) -> Result<HeldCertificate, CertificateError> {
    let text = seal
        .and_then(|seal| seal.open(name, sealed))
        .ok_or_else(|| {
            CertificateError::Unavailable(
                "the masters' `secret` file cannot decrypt it; store it again".to_owned(),
            )
        })?;
    HeldCertificate::read(text.into())
}

fn published(stored: &StoredRoutes) -> Option<PublishedRoutes> {
    let accepted = stored.routes().filter(|(_, problem)| problem.is_none());
    let routes = Vec::from_iter(accepted.map(|(route, _)| route.clone()));
    let definition = &stored.definition;
    (!routes.is_empty()).then(|| PublishedRoutes {
        name: definition.key.clone(),
        team: team_of(&definition.role).to_owned(),
        routes,
        canary: definition.canary.clone(),
    })
}

/// The certificates that a definition's published HTTPS routes ask for, by host.
fn wishes<'a>(
    key: &'a str,
    stored: &'a StoredRoutes,
) -> impl Iterator<Item = (&'a str, CertificateWish)> {
    let accepted = stored
        .routes()
        .filter(|(_, problem)| problem.is_none())
        .map(|(route, _)| route);
    let served = accepted
        .filter(|route| route.serves_https && route.listen_port == 0 && route.blocked.is_empty());
    served.map(move |route| {
        let name = route.certificate.clone();
        let wish = match route.certificate_source() {
            CertificateSource::Automatic => CertificateWish::Automatic,
            CertificateSource::Acme => CertificateWish::Acme,
            CertificateSource::Cluster => CertificateWish::Cluster,
            CertificateSource::Secret => CertificateWish::Supplied(SuppliedId::Secret(name)),
            CertificateSource::Inline => CertificateWish::Supplied(SuppliedId::Inline {
                owner: key.to_owned(),
                name,
            }),
        };
        (route.host.as_str(), wish)
    })
}

#[cfg(test)]
mod tests {
    use super::super::super::outbox::{OutboxLimits, outbox};
    use super::*;

    #[test]
    fn only_a_nodes_own_certificate_opens_its_stream() {
        let mut hub = IngressHub::new();
        let node = StoredNode {
            certificate: Some("agent:edge".into()),
            ..StoredNode::default()
        };
        hub.nodes.insert("A1".into(), node);
        let mut open = |agent: &str, certificate| {
            let opened = hub.open_stream(agent.into(), certificate, outbox(OutboxLimits::PEER).0);
            opened
                .map(|stream| stream.is_some())
                .map_err(|status| status.code())
        };
        assert_eq!(open("A1", Some("agent:edge")), Ok(true));
        for other in [Some("agent:worker"), None] {
            assert_eq!(open("A1", other), Err(tonic::Code::PermissionDenied));
            assert_eq!(open("A2", other), Ok(false));
        }
    }
}
