//! Finds the processes of each framework, and asks them for their `/health`.
//!
//! The masters know only a framework's last leader, and a replica group lists its members. Other
//! standbys are registered nowhere, so they are looked for where `allot setup` puts them: on the
//! masters' machines, at the leader's port.

use std::collections::{BTreeMap, BTreeSet};

use allotment_client::disk::DiskHealth;
use allotment_framework_sdk::runtime::replication::{GroupRegistry, ReplicaGroup};
use allotment_proto::allot::FrameworkView;
use futures_util::future::join_all;
use hyper::Method;
use serde::Deserialize;

use super::report::{address_of, host_of};
use super::{PROBE_TIMEOUT, ask_all, within};
use crate::rpc::PeerComponent;
use crate::{ClusterClient, base_url, http};

/// The shipped frameworks, in the order of the output.
const SHIPPED: [&str; 6] = [
    "services",
    "batch",
    "functions",
    "pools",
    "spark",
    super::kubernetes::NAME,
];
/// Those that keep their state in replicas.
const REPLICATED: [&str; 3] = ["batch", "functions", "pools"];

/// The body of a framework's `/health`. Older versions omit the last four fields.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct ProcessHealth {
    pub(super) healthy: bool,
    pub(super) message: Option<String>,
    pub(super) leader: Option<String>,
    pub(super) waiting: Option<String>,
    pub(super) version: Option<String>,
    pub(super) replica: Option<String>,
    pub(super) replicas: Option<ReplicaGroup>,
    pub(super) disk: Option<DiskHealth>,
}

impl ProcessHealth {
    pub(super) const fn leads(&self) -> bool {
        self.healthy && self.leader.is_none() && self.waiting.is_none()
    }
}

/// A process's entry in its replica group.
#[derive(Debug, Clone)]
pub(super) struct ProcessMembership {
    pub(super) id: String,
    pub(super) host: String,
    pub(super) in_sync: bool,
}

#[derive(Debug, Clone)]
pub(super) struct ProcessFacts {
    pub(super) url: String,
    pub(super) member: Option<ProcessMembership>,
    /// `None` if it does not respond.
    pub(super) health: Option<ProcessHealth>,
}

#[derive(Debug, Clone)]
pub(super) struct FrameworkFacts {
    pub(super) name: String,
    /// Whether it is subscribed to the leading master.
    pub(super) is_connected: bool,
    pub(super) processes: Vec<ProcessFacts>,
}

impl FrameworkFacts {
    pub(super) fn is_shipped(&self) -> bool {
        SHIPPED.contains(&self.name.as_str())
    }

    pub(super) fn n_members(&self) -> usize {
        let members = self.processes.iter().filter(|it| it.member.is_some());
        members.count()
    }

    pub(super) fn is_replicated(&self) -> bool {
        REPLICATED.contains(&self.name.as_str()) || self.n_members() > 0
    }

    pub(super) fn leader(&self) -> Option<&ProcessFacts> {
        let mut processes = self.processes.iter();
        processes.find(|it| it.health.as_ref().is_some_and(ProcessHealth::leads))
    }
}

/// Probes the shipped frameworks, and the other connected ones that have a URL.
pub(super) async fn frameworks(
    ctx: &ClusterClient,
    views: &[FrameworkView],
    masters: &[String],
) -> Vec<FrameworkFacts> {
    let rank = |name: &str| SHIPPED.iter().position(|it| *it == name);
    let is_connected = |view: &FrameworkView| view.state == "connected";
    let mut views: Vec<_> = views.iter().filter(|it| it.webui_url.is_some()).collect();
    views.retain(|view| is_connected(view) || rank(&view.name).is_some());
    // Of several with one name, the connected one counts, and otherwise the most recent.
    views.sort_by(|a, b| (is_connected(a).cmp(&is_connected(b))).then(a.since.total_cmp(&b.since)));
    let by_name = views.into_iter().map(|view| {
        let rank = rank(&view.name).unwrap_or(SHIPPED.len());
        ((rank, &view.name), view)
    });
    let by_name: BTreeMap<_, _> = by_name.collect();
    let probes = by_name.into_values().map(|view| {
        let masters = rank(&view.name).map_or(&[][..], |_| masters);
        framework(ctx, view, masters)
    });
    join_all(probes).await
}

async fn framework(
    ctx: &ClusterClient,
    view: &FrameworkView,
    masters: &[String],
) -> FrameworkFacts {
    let registered = base_url(address_of(view.webui_url()));
    let port = registered.rsplit(':').next().unwrap_or_default();
    let guesses = masters
        .iter()
        .map(|master| format!("http://{}:{port}", host_of(master)));
    let urls: BTreeSet<String> = guesses.chain([registered.clone()]).collect();
    let mut answers = ask_all(Vec::from_iter(urls), health).await;
    let mut group = latest_group(&answers);
    let is_silent = answers.iter().all(|(_, health)| health.is_none());
    if is_silent && REPLICATED.contains(&view.name.as_str()) {
        group = stored_group(ctx, &view.name).await;
    }
    let members = group.iter().flat_map(|group| group.members.values());
    let unasked = members.map(|member| base_url(&member.url));
    let unasked = unasked.filter(|url| answers.iter().all(|(asked, _)| asked != url));
    let unasked = unasked.collect();
    answers.extend(ask_all(unasked, health).await);
    let group = latest_group(&answers).or(group);
    FrameworkFacts {
        name: view.name.clone(),
        is_connected: view.state == "connected",
        processes: processes(&registered, group.as_ref(), &answers),
    }
}

async fn health(url: &str) -> Option<ProcessHealth> {
    let url = format!("{url}/health");
    let request = http::request(PeerComponent::Framework, Method::GET, &url, None);
    within(PROBE_TIMEOUT, request).await.ok()?.json().ok()
}

/// The record in the masters' store. It needs `administer`, and a denial goes to the audit log, so
/// it is only the last resort.
async fn stored_group(ctx: &ClusterClient, name: &str) -> Option<ReplicaGroup> {
    let registry = GroupRegistry::new(&ctx.masters, name).ok()?;
    let read = tokio::time::timeout(PROBE_TIMEOUT, registry.read());
    read.await.ok()?.ok()?
}

/// The group of the latest term, as its leader sees it if that responds.
fn latest_group(answers: &[(String, Option<ProcessHealth>)]) -> Option<ReplicaGroup> {
    let healths = answers.iter().filter_map(|(_, health)| health.as_ref());
    let groups = healths.filter_map(|health| Some((health.replicas.as_ref()?, health.leads())));
    let latest = groups.max_by_key(|(group, leads)| (group.term, *leads));
    latest.map(|(group, _)| group.clone())
}

/// The group's members, the registered leader, and the standbys among the other responses.
fn processes(
    registered: &str,
    group: Option<&ReplicaGroup>,
    answers: &[(String, Option<ProcessHealth>)],
) -> Vec<ProcessFacts> {
    let health_at = |url: &str| {
        let answer = answers.iter().find(|(asked, _)| asked == url);
        answer.and_then(|(_, health)| health.clone())
    };
    let members = group.iter().flat_map(|group| &group.members);
    let members = members.map(|(id, member)| ProcessFacts {
        url: base_url(&member.url),
        member: Some(ProcessMembership {
            id: id.clone(),
            host: member.host.clone(),
            in_sync: member.in_sync,
        }),
        health: health_at(&base_url(&member.url)),
    });
    let mut found: Vec<_> = members.collect();
    let n_members = found.len();
    let leader = health_at(registered).filter(ProcessHealth::leads);
    for (url, health) in answers {
        let is_new = match health {
            _ if found.iter().any(|it| it.url == *url) => false,
            None => n_members == 0 && url == registered,
            // A member under a second name.
            Some(ProcessHealth {
                replica: Some(id), ..
            }) if n_members > 1 && group.is_some_and(|it| it.members.contains_key(id)) => false,
            // A second leader is the same process under another name.
            Some(health) => url == registered || leader.is_none() || !health.leads(),
        };
        if is_new {
            found.push(ProcessFacts {
                url: url.clone(),
                member: None,
                health: health.clone(),
            });
        }
    }
    found.sort_by(|a, b| a.url.cmp(&b.url));
    found
}
