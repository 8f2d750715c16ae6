//! Gathers the volumes of agents and frameworks, and selects among them.

mod backups;
pub(crate) mod node;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use allotment_framework_sdk::runtime::volumes::{PATH, VolumeClaim, VolumeClaims};
use allotment_operator::volume;
pub(crate) use allotment_operator::volume::{ListedVolume, ListedVolumeKind, ListedVolumeState};
use allotment_proto::internal::allot::{AgentView, ListVolumesResponse};
use anyhow::Context as _;
use futures_util::{StreamExt as _, stream};
use hyper::Method;
use tokio::time::timeout;

pub(crate) use self::backups::{
    needs_backup, note_volumes_of_apps, problems, unexported_data, warn_of_unreachable_writers,
};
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
    pub(crate) destroyed: Vec<DestroyedVolume>,
    /// In Unix time, by agent and path.
    backups: BTreeMap<(String, String), u64>,
    agents: Vec<AgentView>,
}

/// The files that an agent keeps of a destroyed volume.
#[derive(Debug, Clone, serde::Serialize)]
pub(crate) struct DestroyedVolume {
    #[serde(flatten)]
    pub(crate) volume: ListedVolume,
    pub(crate) destroyed_at: u64,
    pub(crate) expires_at: u64,
}

/// The claims of each framework, after its name and URL.
type FrameworkClaims = Vec<(String, String, ClaimsReply)>;

#[derive(serde::Deserialize)]
struct ClaimsReply {
    #[serde(flatten)]
    all: VolumeClaims,
    /// The host names of their agents, which *services* remembers after those have left.
    #[serde(default)]
    hosts: BTreeMap<String, String>,
    /// Each host and app whose data is in a host path there.
    #[serde(default)]
    host_paths: Vec<(String, String)>,
}

async fn claims(
    ctx: &CliContext,
    limit: Duration,
    is_wanted: impl Fn(&VolumeClaim) -> bool,
) -> anyhow::Result<FrameworkClaims> {
    let connected = explanations::list(ctx)
        .await?
        .into_iter()
        .filter(|it| it.is_connected);
    let responses = stream::iter(connected).map(|it| claims_of(it, limit));
    let responses: Vec<_> = responses.buffered(REQUESTS_AT_ONCE).collect().await;
    let all = responses
        .into_iter()
        .flatten()
        .map(|(framework, mut response)| {
            response.all.claims.retain(&is_wanted);
            (framework.name, framework.url, response)
        });
    Ok(all.collect())
}

async fn claims_of(
    framework: FrameworkEndpoint,
    limit: Duration,
) -> Option<(FrameworkEndpoint, ClaimsReply)> {
    let url = format!("{}{PATH}", framework.url);
    let request = http::request(PeerComponent::Framework, Method::GET, &url, None);
    let reply = timeout(limit, request).await.ok()?;
    let claims = reply.and_then(|reply| reply.ok()?.json()).ok()?;
    Some((framework, claims))
}

async fn listings(
    agents: &[AgentView],
    measure: bool,
    limit: Duration,
) -> Vec<anyhow::Result<ListVolumesResponse>> {
    ask_agents(agents, limit, async |node| node.list(measure).await).await
}

/// Each agent's answer to the same call.
pub(crate) async fn ask_agents<T>(
    agents: &[AgentView],
    limit: Duration,
    call: impl AsyncFn(AgentVolumeClient) -> anyhow::Result<T>,
) -> Vec<anyhow::Result<T>> {
    let answers = stream::iter(agents).map(async |agent| {
        anyhow::ensure!(agent.state == "registered", "it is {}", agent.state);
        let answer = async { call(AgentVolumeClient::connect(agent).await?).await };
        timeout(limit, answer)
            .await
            .context("it does not respond")?
    });
    answers.buffered(REQUESTS_AT_ONCE).collect().await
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
        let listings = listings(&agents, measure, limit).await;
        let claims = claims(ctx, FRAMEWORK_TIMEOUT, |it| is_wanted(&it.agent)).await?;
        Ok(Self::join(agents, listings, claims))
    }

    /// Asks the agents that have these claims, and the others of a small cluster. Its
    /// orphans mean nothing unless all claims are wanted.
    async fn gather_claimed(
        ctx: &CliContext,
        limit: Duration,
        is_wanted: impl Fn(&VolumeClaim) -> bool,
    ) -> anyhow::Result<Self> {
        let claims = timeout(2 * limit, claims(ctx, limit, is_wanted)).await??;
        let claimed = BTreeSet::from_iter(
            claims
                .iter()
                .flat_map(|it| &it.2.all.claims)
                .map(|it| &it.agent),
        );
        let mut agents = Vec::new();
        if !claimed.is_empty() {
            agents = allotment_operator::node::agents(ctx).await?;
            let is_small = agents.len() <= SMALL_CLUSTER_MAX;
            agents.retain(|it| is_small || claimed.contains(&it.id));
        }
        let listings = listings(&agents, false, limit).await;
        Ok(Self::join(agents, listings, claims))
    }

    fn join(
        agents: Vec<AgentView>,
        listings: Vec<anyhow::Result<ListVolumesResponse>>,
        claims: FrameworkClaims,
    ) -> Self {
        let (mut backups, mut destroyed) = (BTreeMap::new(), Vec::new());
        for (agent, listing) in agents
            .iter()
            .zip(&listings)
            .filter_map(|(agent, it)| Some((agent, it.as_ref().ok()?)))
        {
            backups.extend(
                listing
                    .backups
                    .iter()
                    .map(|it| ((agent.id.clone(), it.path.clone()), it.finished_at)),
            );
            for kept in &listing.destroyed {
                let listed = vec![anyhow::Ok(vec![kept.status.clone()])];
                let (volumes, _) = volume::join(std::slice::from_ref(agent), listed, []);
                let (destroyed_at, expires_at) = (kept.destroyed_at, kept.expires_at);
                destroyed.extend(volumes.into_iter().map(|mut volume| {
                    if !volume.id.contains('/') {
                        volume.kind = ListedVolumeKind::Persistent;
                    }
                    DestroyedVolume {
                        volume,
                        destroyed_at,
                        expires_at,
                    }
                }));
            }
        }
        let listings = listings
            .into_iter()
            .map(|it| Ok::<_, anyhow::Error>(it?.volumes));
        let mut hosts = BTreeMap::from_iter(claims.iter().flat_map(|it| it.2.hosts.clone()));
        // A machine that has returned as a new agent must be told from its earlier one.
        let present = BTreeSet::from_iter(agents.iter().flat_map(|it| [&it.id, &it.hostname]));
        hosts.retain(|id, host| !present.contains(id) && !present.contains(&*host));
        let claims = claims
            .into_iter()
            .map(|(name, url, reply)| (name, url, reply.all));
        let (mut volumes, warnings) = volume::join(&agents, listings.collect(), claims);
        for volume in &mut volumes {
            if let Some(host) = hosts.get(&volume.agent_id) {
                volume.node.clone_from(host);
            }
        }
        Self {
            volumes,
            warnings,
            destroyed,
            backups,
            agents,
        }
    }

    /// In Unix time.
    pub(crate) fn last_backup(&self, volume: &ListedVolume) -> Option<u64> {
        self.backups
            .get(&(volume.agent_id.clone(), volume.path.clone()?))
            .copied()
    }

    pub(crate) fn find_destroyed(&self, selector: &VolumeSelector) -> Option<&ListedVolume> {
        let mut all = self.destroyed.iter().map(|it| &it.volume);
        all.find(|it| it.id == selector.volume && selector.allows_node_of(it))
    }

    pub(crate) fn select_with_destroyed(
        &self,
        selector: &VolumeSelector,
    ) -> Result<&ListedVolume, CliError> {
        self.find_destroyed(selector)
            .map_or_else(|| self.select(selector), Ok)
    }

    /// All volumes that a selector names, which are at least one.
    pub(crate) fn select_all(
        &self,
        selector: &VolumeSelector,
    ) -> Result<Vec<&ListedVolume>, CliError> {
        let requested = selector.volume.as_str();
        let on_node = self.volumes.iter().filter(|it| selector.allows_node_of(it));
        let is_owner =
            |owner: &str| owner == requested || owner.strip_prefix('/') == Some(requested);
        let is_named = |it: &&ListedVolume| {
            it.id == requested || it.owner.iter().flat_map(|it| it.split(", ")).any(is_owner)
        };
        let mut found: Vec<&ListedVolume> = on_node.clone().filter(is_named).collect();
        if found.is_empty() {
            let has_name =
                |it: &&ListedVolume| it.id.split_once('/').is_some_and(|it| it.1 == requested);
            found.extend(on_node.clone().filter(has_name));
        }
        // Match substrings only for long names: a short one, such as `db`, may occur in a random
        // ID. A part of a named volume's name may be the name of another one.
        if found.is_empty() && requested.len() >= 8 {
            found.extend(
                on_node
                    .filter(|it| it.kind != ListedVolumeKind::Named && it.id.contains(requested)),
            );
        }
        if found.is_empty() {
            let silent = self.warnings.first().map(|it| format!("; {it}"));
            return Err(CliError::NotFound(format!(
                "volume {requested:?} not found; see `allot volume list`{}",
                silent.unwrap_or_default()
            )));
        }
        Ok(found)
    }

    pub(crate) fn select(&self, selector: &VolumeSelector) -> Result<&ListedVolume, CliError> {
        let (requested, found) = (&selector.volume, self.select_all(selector)?);
        match found[..] {
            [one] if one.claims.len() > 1 => Err(CliError::Usage(format!(
                "the frameworks at {} and {} both claim the volume {}; remove the wrong one",
                one.claims[0].0, one.claims[1].0, one.id
            ))),
            [a, b, ..] if found.iter().all(|it| it.id == a.id) => Err(CliError::Usage(format!(
                "{} has copies on {} and {}; add --node",
                a.id, a.node, b.node
            ))),
            [a, b, ..] => Err(CliError::Usage(format!(
                "{requested:?} matches {} volumes, such as {} on {} and {} on {}; use the id",
                found.len(),
                a.id,
                a.node,
                b.id,
                b.node
            ))),
            _ => Ok(found[0]),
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
        stored.find(|it| {
            it.agent_id == agent.id
                && it.id == of.id
                && (it.role == of.role || it.kind == ListedVolumeKind::Named)
        })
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
    /// Volume id or name, eight or more characters of a persistent one's id, or its owner, such as /db or default/data-db-0
    pub(crate) volume: String,
    /// Look for the volume only on this node (id or host name) [default: all nodes]
    #[arg(long)]
    pub(crate) node: Option<String>,
}

impl VolumeSelector {
    fn allows_node_of(&self, volume: &ListedVolume) -> bool {
        self.node
            .as_ref()
            .is_none_or(|node| [&volume.node, &volume.agent_id].contains(&node))
    }
}

/// The maximum number of volumes that a warning names.
const NAMED_MAX: usize = 10;
/// A restored cluster knows nothing of later moves.
pub(crate) const RESTORED_NOTE: &str = "apps return to the hosts that had their data at the time of the backup; if you have moved or restored a volume or a host path since, check that its app has the current copy";
/// Up to this many agents are all asked for their volumes by `allot status`.
const SMALL_CLUSTER_MAX: usize = 100;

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

/// The first names, and the number of the others.
fn abridged(mut names: Vec<String>) -> String {
    if names.len() > NAMED_MAX {
        let n_more = names.drain(NAMED_MAX..).count();
        names.push(format!("and {n_more} more"));
    }
    names.join(", ")
}

/// Warns that apps have their data in host paths of a node which is drained or removed.
pub(crate) async fn warn_of_host_paths(ctx: &CliContext, agent: &AgentView) {
    let replies = claims(ctx, WARNING_TIMEOUT, |_| false)
        .await
        .unwrap_or_default();
    let pairs = replies.into_iter().flat_map(|it| it.2.host_paths);
    let apps = Vec::from_iter(pairs.filter(|it| it.0 == agent.hostname).map(|it| it.1));
    if !apps.is_empty() {
        output::note(&format!(
            "node {} has host paths with the data of {}. Those apps wait for it, and `allot why APP` says how to move one",
            agent.hostname,
            abridged(apps)
        ));
    }
}

/// Warns that a node which is drained or removed has data.
pub(crate) async fn warn_of_data(ctx: &CliContext, agent: &AgentView) {
    let (names, ()) = tokio::join!(owners_of_data(ctx, agent), warn_of_host_paths(ctx, agent));
    let names = names.unwrap_or_default();
    let n_volumes = names.len();
    if n_volumes == 0 {
        return;
    }
    let owners = BTreeSet::from_iter(
        names
            .iter()
            .flat_map(|it| it.split(", "))
            .map(str::to_owned),
    );
    let fix = match agent.state == "registered" {
        true => "Before you decommission the node, run `allot volume move VOLUME --to NODE`",
        false => {
            "If the node is lost, remove it and run `allot volume import VOLUME FILE --to NODE`"
        }
    };
    output::note(&format!(
        "node {} has volumes ({}): {}. Their data stays there, and their owners wait for it. {fix}, or \
         abandon the data with `allot volume rm`",
        agent.hostname,
        n_volumes,
        abridged(owners.into_iter().collect())
    ));
}
