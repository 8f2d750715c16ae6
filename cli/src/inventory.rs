//! The agents' volumes, joined with the frameworks' claims.

pub(crate) mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::runtime::volumes::{PATH, VolumeClaim, VolumeClaims, VolumeRequest};
use allotment_proto::allot::{AgentView, VolumeRef, VolumeSeal, VolumeStatus};
use allotment_types::Fixed;
use anyhow::{Context as _, bail};
use futures_util::{StreamExt as _, stream};
use hyper::Method;
use serde::Serialize;
use tokio::time::timeout;

use self::node::AgentVolumeClient;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::exit::usage;
use crate::explanations::{self, FrameworkEndpoint};
use crate::rpc::PeerComponent;
use crate::{http, output};

const REQUESTS_AT_ONCE: usize = 64;
const FRAMEWORK_TIMEOUT: Duration = Duration::from_secs(5);
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ListedVolumeKind {
    #[default]
    Persistent,
    Named,
    External,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ListedVolumeState {
    InUse,
    Unused,
    Leaving,
    Incomplete,
    /// Its agent does not respond.
    Unreachable,
    /// Its agent has left the cluster, or does not have it.
    #[default]
    Missing,
}

/// A volume on one agent.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct ListedVolume {
    pub(crate) id: String,
    pub(crate) kind: ListedVolumeKind,
    pub(crate) state: ListedVolumeState,
    pub(crate) owner: Option<String>,
    pub(crate) framework: Option<String>,
    /// The framework that created it has responded, and does not claim it.
    pub(crate) is_orphan: bool,
    pub(crate) role: Option<String>,
    pub(crate) size_mib: Option<f64>,
    pub(crate) used_mib: Option<f64>,
    /// The agent's host name, or its id if it has left.
    pub(crate) node: String,
    pub(crate) agent_id: String,
    pub(crate) path: Option<String>,
    pub(crate) tasks: Vec<String>,
    #[serde(skip)]
    pub(crate) data: Option<VolumeRef>,
    /// The claims on the volume, each with the URL of its framework.
    #[serde(skip)]
    pub(crate) claims: Vec<(String, VolumeClaim)>,
}

impl ListedVolume {
    fn on(agent: &AgentView, status: VolumeStatus) -> Self {
        let (data, resources) = (&status.volume, status.volume.resources());
        let role = resources.volumes().find_map(|(lot, _)| lot.reserved_for());
        let mib = |bytes: u64| Fixed::from_thousandths(bytes / 1024 * 1000 / 1024).as_f64();
        Self {
            id: data.id().to_owned(),
            kind: match (&data.persistent, &data.named) {
                (Some(_), _) => ListedVolumeKind::Persistent,
                (_, Some(_)) => ListedVolumeKind::Named,
                _ => ListedVolumeKind::External,
            },
            state: match status.seal() {
                VolumeSeal::None if status.holders.is_empty() => ListedVolumeState::Unused,
                VolumeSeal::None => ListedVolumeState::InUse,
                VolumeSeal::Leaving => ListedVolumeState::Leaving,
                _ => ListedVolumeState::Incomplete,
            },
            owner: (data.named().split_once('/')).map(|(uid, _)| format!("uid {uid}")),
            role: role.map(ToString::to_string),
            size_mib: role.map(|_| resources.disk().as_f64()),
            used_mib: status.used_bytes.map(mib),
            node: agent.hostname.clone(),
            agent_id: agent.id.clone(),
            path: status.path,
            tasks: status.holders,
            data: Some(status.volume),
            ..Self::default()
        }
    }

    /// The volume's reference on its agent. Fails with the reason if its files are unreachable.
    pub(crate) fn files(&self) -> anyhow::Result<&VolumeRef> {
        let (id, node) = (&self.id, &self.node);
        match (&self.data, self.state) {
            _ if self.kind == ListedVolumeKind::External => Err(usage(format!(
                "{id} is an external volume, which follows its task; use its plugin's tools to copy or delete it"
            ))),
            (Some(data), _) => Ok(data),
            (None, ListedVolumeState::Unreachable) => bail!(
                "node {node}, which has the volume {id}, does not respond; bring it back, or run `allot node remove {node}` if it is lost"
            ),
            (None, _) => bail!(
                "the volume {id} is missing from node {node}; start that node's agent, restore the data with `allot volume import --to NODE`, or abandon it with `allot volume rm --force`"
            ),
        }
    }

    /// Notifies the volume's framework, if any, that the data is on `agent`, or abandoned.
    pub(crate) async fn reassign(
        &self,
        agent: Option<&AgentView>,
        dry_run: bool,
    ) -> anyhow::Result<()> {
        for (url, claim) in &self.claims {
            let request = VolumeRequest::new(
                claim.instance.clone(),
                agent.map(|it| it.id.clone()),
                dry_run,
            );
            let (url, body) = (format!("{url}{PATH}"), serde_json::to_vec(&request)?.into());
            http::request(PeerComponent::Framework, Method::POST, &url, Some(body))
                .await?
                .ok()?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct VolumeInventory {
    pub(crate) volumes: Vec<ListedVolume>,
    /// A warning for each agent that did not respond.
    pub(crate) warnings: Vec<String>,
    agents: Vec<AgentView>,
}

async fn claims_of(framework: FrameworkEndpoint) -> Option<(FrameworkEndpoint, VolumeClaims)> {
    let url = format!("{}{PATH}", framework.url);
    let request = http::request(PeerComponent::Framework, Method::GET, &url, None);
    let reply = timeout(FRAMEWORK_TIMEOUT, request).await.ok()?;
    let claims = reply.and_then(|reply| reply.ok()?.json()).ok()?;
    Some((framework, claims))
}

async fn volumes_of(agent: &AgentView, measure: bool) -> anyhow::Result<Vec<VolumeStatus>> {
    anyhow::ensure!(agent.state == "registered", "it is {}", agent.state);
    let listed = async { AgentVolumeClient::connect(agent).await?.list(measure).await };
    Ok(timeout(AGENT_TIMEOUT, listed)
        .await
        .context("it does not respond")??
        .volumes)
}

impl VolumeInventory {
    /// Lists the volumes of all agents, or of the agent `only`.
    pub(crate) async fn gather(
        ctx: &CliContext,
        only: Option<&str>,
        measure: bool,
    ) -> anyhow::Result<Self> {
        let is_wanted = |agent: &str| only.is_none_or(|only| only == agent);
        let mut agents = allotment_operator::node::agents(ctx).await?;
        agents.retain(|agent| is_wanted(&agent.id));
        // Query the agents first: a framework stores its claim before it creates a volume, so a new
        // volume never looks like an orphan.
        let listings = stream::iter(&agents).map(|agent| volumes_of(agent, measure));
        let listings: Vec<_> = listings.buffered(REQUESTS_AT_ONCE).collect().await;
        let (mut volumes, mut warnings, mut unresponsive) =
            (BTreeMap::new(), Vec::new(), BTreeSet::new());
        for (agent, listing) in agents.iter().zip(listings) {
            let listed = listing.unwrap_or_else(|error| {
                warnings.push(format!(
                    "cannot list the volumes of node {}: {error}",
                    agent.hostname
                ));
                unresponsive.insert(&agent.id);
                Vec::new()
            });
            for volume in listed
                .into_iter()
                .map(|status| ListedVolume::on(agent, status))
            {
                // Ids are unique only within a role.
                let key = (volume.id.clone(), agent.id.clone());
                volumes.entry(key).or_insert_with(Vec::new).push(volume);
            }
        }
        let hostnames: BTreeMap<_, _> = agents.iter().map(|it| (&it.id, &it.hostname)).collect();
        let connected = explanations::list(ctx)
            .await?
            .into_iter()
            .filter(|it| it.is_connected);
        let responses: Vec<_> = stream::iter(connected)
            .map(claims_of)
            .buffered(REQUESTS_AT_ONCE)
            .collect()
            .await;
        let mut prefixes = Vec::new();
        for (framework, response) in responses.into_iter().flatten() {
            for claim in response
                .claims
                .into_iter()
                .filter(|it| is_wanted(&it.agent))
            {
                let absent = || {
                    vec![ListedVolume {
                        id: claim.id.clone(),
                        state: if unresponsive.contains(&claim.agent) {
                            ListedVolumeState::Unreachable
                        } else {
                            ListedVolumeState::Missing
                        },
                        role: Some(claim.role.clone()),
                        size_mib: Some(claim.size_mib),
                        node: hostnames
                            .get(&claim.agent)
                            .copied()
                            .unwrap_or(&claim.agent)
                            .clone(),
                        agent_id: claim.agent.clone(),
                        ..ListedVolume::default()
                    }]
                };
                for volume in volumes
                    .entry((claim.id.clone(), claim.agent.clone()))
                    .or_insert_with(absent)
                {
                    (volume.owner, volume.framework) =
                        (Some(claim.owner.clone()), Some(framework.name.clone()));
                    volume.claims.push((framework.url.clone(), claim.clone()));
                }
            }
            prefixes.push(response.id_prefix);
        }
        let mut volumes: Vec<ListedVolume> = volumes.into_values().flatten().collect();
        for volume in volumes
            .iter_mut()
            .filter(|it| it.kind == ListedVolumeKind::Persistent)
        {
            volume.is_orphan =
                volume.claims.is_empty() && prefixes.iter().any(|it| volume.id.starts_with(it));
        }
        volumes.sort_by(|a, b| a.owner.cmp(&b.owner));
        Ok(Self {
            volumes,
            warnings,
            agents,
        })
    }

    pub(crate) fn select(&self, selector: &VolumeSelector) -> Result<&ListedVolume, CliError> {
        let (requested, node) = (&selector.volume, selector.node.as_ref());
        let on_node = self
            .volumes
            .iter()
            .filter(|it| node.is_none_or(|node| [&it.node, &it.agent_id].contains(&node)));
        let is_owner =
            |owner: &String| owner == requested || owner.strip_prefix('/') == Some(requested);
        let is_named =
            |it: &&ListedVolume| it.id == *requested || it.owner.as_ref().is_some_and(is_owner);
        let mut found: Vec<&ListedVolume> = on_node.clone().filter(is_named).collect();
        // Match substrings only for long names: a short one, such as `db`, may occur in a random
        // ID.
        if found.is_empty() && requested.len() >= 8 {
            found.extend(on_node.filter(|it| it.id.contains(requested)));
        }
        match found[..] {
            [] => Err(CliError::NotFound(format!(
                "volume {requested:?} not found; see `allot volume list`"
            ))),
            [one] if one.claims.len() > 1 => Err(CliError::Usage(format!(
                "the frameworks at {} and {} both claim the volume {}; remove the wrong one",
                one.claims[0].0, one.claims[1].0, one.id
            ))),
            [one] => Ok(one),
            [a, b, ..] => Err(CliError::Usage(format!(
                "{requested:?} matches {} volumes, such as {} on {} and {} on {}; use the id, or add --node",
                found.len(),
                a.id,
                a.node,
                b.id,
                b.node
            ))),
        }
    }

    /// All volumes of the instance that `volume` belongs to.
    pub(crate) fn with_siblings<'a>(&'a self, volume: &'a ListedVolume) -> Vec<&'a ListedVolume> {
        let instance = |it: &'a ListedVolume| match &it.claims[..] {
            [(url, claim)] => Some((url, &claim.instance, &claim.agent)),
            _ => None,
        };
        match instance(volume) {
            None => vec![volume],
            own => self
                .volumes
                .iter()
                .filter(|it| instance(it) == own)
                .collect(),
        }
    }

    /// The volume with the same id and role on another agent.
    pub(crate) fn copy_on(&self, agent: &AgentView, of: &ListedVolume) -> Option<&ListedVolume> {
        let mut stored = self.volumes.iter().filter(|it| it.data.is_some());
        stored.find(|it| it.agent_id == agent.id && it.id == of.id && it.role == of.role)
    }

    /// Connects to a node, given by id or host name.
    pub(crate) async fn node(&self, name: &str) -> anyhow::Result<AgentVolumeClient> {
        AgentVolumeClient::connect(crate::view::pick("node", name, &self.agents, |it| {
            (&it.id, &it.hostname)
        })?)
        .await
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct VolumeSelector {
    /// Volume id, eight or more of its characters, or its owner, such as /db or default/data-db-0
    pub(crate) volume: String,
    /// Look for the volume only on this node (id or host name) [default: all nodes]
    #[arg(long)]
    pub(crate) node: Option<String>,
}

/// The maximum number of volumes that a warning names.
const NAMED_MAX: usize = 10;

/// Whether `owner` has a volume whose data is gone.
pub(crate) async fn is_missing(ctx: &CliContext, owner: &str) -> anyhow::Result<bool> {
    let mut all = VolumeInventory::gather(ctx, None, false)
        .await?
        .volumes
        .into_iter();
    Ok(all.any(|it| it.owner.as_deref() == Some(owner) && it.state == ListedVolumeState::Missing))
}

/// Warns that a node which is drained or removed has data.
pub(crate) async fn warn_of_data(ctx: &CliContext, agent: &AgentView) {
    let Ok(mut all) = VolumeInventory::gather(ctx, Some(&agent.id), false).await else {
        return;
    };
    all.volumes
        .retain(|it| it.kind != ListedVolumeKind::External);
    if all.volumes.is_empty() {
        return;
    }
    let names = all.volumes.iter().take(NAMED_MAX);
    let names: Vec<&str> = names
        .map(|it| it.owner.as_deref().unwrap_or(&it.id))
        .collect();
    output::note(&format!(
        "node {} has volumes ({}): {}. Their data stays there, and their owners wait for it. Before you \
         decommission the node, run `allot volume move VOLUME --to NODE`, or abandon the data with `allot volume rm`",
        agent.hostname,
        all.volumes.len(),
        names.join(", ")
    ));
}
