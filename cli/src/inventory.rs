//! Gathers the volumes of agents and frameworks, and selects among them.

pub(crate) mod node;

use std::time::Duration;

use allotment_framework_sdk::runtime::volumes::{PATH, VolumeClaims};
use allotment_operator::volume;
pub(crate) use allotment_operator::volume::{ListedVolume, ListedVolumeKind, ListedVolumeState};
use allotment_proto::allot::{AgentView, VolumeStatus};
use anyhow::Context as _;
use futures_util::{StreamExt as _, stream};
use hyper::Method;
use tokio::time::timeout;

use self::node::AgentVolumeClient;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::explanations::{self, FrameworkEndpoint};
use crate::rpc::PeerComponent;
use crate::{http, output};

const REQUESTS_AT_ONCE: usize = 64;
const FRAMEWORK_TIMEOUT: Duration = Duration::from_secs(5);
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A node that is drained or removed often hangs, and the command waits for its warning.
const WARNING_TIMEOUT: Duration = Duration::from_secs(5);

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

async fn volumes_of(
    agent: &AgentView,
    measure: bool,
    limit: Duration,
) -> anyhow::Result<Vec<VolumeStatus>> {
    anyhow::ensure!(agent.state == "registered", "it is {}", agent.state);
    let listed = async { AgentVolumeClient::connect(agent).await?.list(measure).await };
    Ok(timeout(limit, listed)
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
        Self::gather_within(ctx, only, measure, AGENT_TIMEOUT).await
    }

    async fn gather_within(
        ctx: &CliContext,
        only: Option<&str>,
        measure: bool,
        limit: Duration,
    ) -> anyhow::Result<Self> {
        let is_wanted = |agent: &str| only.is_none_or(|only| only == agent);
        let mut agents = allotment_operator::node::agents(ctx).await?;
        agents.retain(|agent| is_wanted(&agent.id));
        let listings = stream::iter(&agents).map(|agent| volumes_of(agent, measure, limit));
        let listings: Vec<_> = listings.buffered(REQUESTS_AT_ONCE).collect().await;
        let connected = explanations::list(ctx)
            .await?
            .into_iter()
            .filter(|it| it.is_connected);
        let responses: Vec<_> = stream::iter(connected)
            .map(claims_of)
            .buffered(REQUESTS_AT_ONCE)
            .collect()
            .await;
        let responses = responses
            .into_iter()
            .flatten()
            .map(|(framework, mut response)| {
                response.claims.retain(|it| is_wanted(&it.agent));
                (framework.name, framework.url, response)
            });
        let (volumes, warnings) = volume::join(&agents, listings, responses);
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

/// The owner, or else the id, of each volume whose data is on a node.
pub(crate) async fn owners_of_data(
    ctx: &CliContext,
    agent: &AgentView,
) -> anyhow::Result<Vec<String>> {
    let gathered = VolumeInventory::gather_within(ctx, Some(&agent.id), false, WARNING_TIMEOUT);
    let local =
        (gathered.await?.volumes.into_iter()).filter(|it| it.kind != ListedVolumeKind::External);
    Ok(local.map(|it| it.owner.unwrap_or(it.id)).collect())
}

/// Warns that a node which is drained or removed has data.
pub(crate) async fn warn_of_data(ctx: &CliContext, agent: &AgentView) {
    let mut names = owners_of_data(ctx, agent).await.unwrap_or_default();
    let n_volumes = names.len();
    if n_volumes == 0 {
        return;
    }
    names.truncate(NAMED_MAX);
    output::note(&format!(
        "node {} has volumes ({}): {}. Their data stays there, and their owners wait for it. Before you \
         decommission the node, run `allot volume move VOLUME --to NODE`, or abandon the data with `allot volume rm`",
        agent.hostname,
        n_volumes,
        names.join(", ")
    ));
}
