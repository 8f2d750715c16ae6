//! The agents' volumes, joined with the frameworks' claims.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::Fixed;
use allotment_framework_sdk::runtime::volumes::{PATH, VolumeClaim, VolumeClaims, VolumeRequest};
use allotment_proto::allot::{AgentView, VolumeRef, VolumeSeal, VolumeStatus};
use anyhow::bail;
use hyper::Method;
use serde::Serialize;

use crate::failure::usage;
use crate::http;
use crate::rpc::PeerComponent;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ListedVolumeKind {
    #[default]
    Persistent,
    Named,
    External,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum ListedVolumeState {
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
pub struct ListedVolume {
    pub id: String,
    pub kind: ListedVolumeKind,
    pub state: ListedVolumeState,
    pub owner: Option<String>,
    pub framework: Option<String>,
    /// The framework that created it has responded, and does not claim it. No app or task uses a named one.
    pub is_orphan: bool,
    pub role: Option<String>,
    pub size_mib: Option<f64>,
    pub used_mib: Option<f64>,
    /// The agent's host name, or its id if it has left.
    pub node: String,
    pub agent_id: String,
    pub path: Option<String>,
    pub tasks: Vec<String>,
    #[serde(skip)]
    pub data: Option<VolumeRef>,
    /// The claims on the volume, each with the URL of its framework.
    #[serde(skip)]
    pub claims: Vec<(String, VolumeClaim)>,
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
    pub fn files(&self) -> anyhow::Result<&VolumeRef> {
        let (id, node) = (&self.id, &self.node);
        match (&self.data, self.state) {
            _ if self.kind == ListedVolumeKind::External => Err(usage(format!(
                "{id} is an external volume, which follows its task; use its plugin's tools to copy or delete it"
            ))),
            (Some(data), _) => Ok(data),
            (None, ListedVolumeState::Unreachable) => bail!(
                "node {node}, which has the volume {id}, does not respond; bring it back, export there with `allot volume export --work-dir`, or run `allot node rm {node}` if it is lost"
            ),
            (None, _) => bail!(
                "the volume {id} is missing from node {node}; start that node's agent, restore the data with `allot volume import --to NODE`, or abandon it with `allot volume rm --force`"
            ),
        }
    }

    /// Notifies the volume's framework, if any, that the data is on `agent`, or abandoned.
    pub async fn reassign(&self, agent: Option<&AgentView>, dry_run: bool) -> anyhow::Result<()> {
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

    /// Notifies the services framework at `url` that this named volume is now on the agent `to`.
    pub async fn reassign_named(&self, url: &str, name: &str, to: &str) -> anyhow::Result<()> {
        let request = VolumeRequest::new(
            format!("named:{name}@{}", self.agent_id),
            Some(to.to_owned()),
            false,
        );
        let (url, body) = (format!("{url}{PATH}"), serde_json::to_vec(&request)?.into());
        let reply = http::request(PeerComponent::Services, Method::POST, &url, Some(body)).await?;
        // A framework of release 0.2.0 ties no app to a named volume.
        if reply.status != hyper::StatusCode::NOT_FOUND {
            reply.ok()?;
        }
        Ok(())
    }
}

/// The name in the id of a named volume.
fn name_of(id: &str) -> Option<&str> {
    Some(id.split_once('/')?.1)
}

/// Joins each agent's listing with the claims, each after its framework's name and URL. Returns
/// the volumes, and a warning for each agent that did not respond.
///
/// Query the agents first: a framework stores its claim before it creates a volume, so a new volume
/// then never looks like an orphan.
pub fn join<E: std::fmt::Display>(
    agents: &[AgentView],
    listings: Vec<Result<Vec<VolumeStatus>, E>>,
    responses: impl IntoIterator<Item = (String, String, VolumeClaims)>,
) -> (Vec<ListedVolume>, Vec<String>) {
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
        // A persistent volume that has become a named one is only a link to it.
        let is_link = |it: &VolumeStatus| {
            it.volume.persistent.is_some() && it.path().rsplit('/').nth(2) == Some("named-volumes")
        };
        let stored = listed.into_iter().filter(|it| !is_link(it));
        for volume in stored.map(|status| ListedVolume::on(agent, status)) {
            // Ids are unique only within a role.
            let key = (volume.id.clone(), agent.id.clone());
            volumes.entry(key).or_insert_with(Vec::new).push(volume);
        }
    }
    let hostnames: BTreeMap<_, _> = agents.iter().map(|it| (&it.id, &it.hostname)).collect();
    let (mut prefixes, mut names) = (Vec::new(), BTreeSet::new());
    for (name, url, response) in responses {
        for claim in response.claims {
            let volume_name = name_of(&claim.id).filter(|_| claim.instance.starts_with("named:"));
            if let Some(volume_name) = volume_name {
                names.insert((volume_name.to_owned(), claim.agent.clone()));
                // An agent creates a named volume when a task needs it, unless its claim has a path.
                let has_answered =
                    hostnames.contains_key(&claim.agent) && !unresponsive.contains(&claim.agent);
                if has_answered
                    && claim.container_path.is_empty()
                    && !volumes.contains_key(&(claim.id.clone(), claim.agent.clone()))
                {
                    continue;
                }
            }
            let absent = || {
                vec![ListedVolume {
                    id: claim.id.clone(),
                    kind: volume_name
                        .map_or(ListedVolumeKind::Persistent, |_| ListedVolumeKind::Named),
                    state: if unresponsive.contains(&claim.agent) {
                        ListedVolumeState::Unreachable
                    } else {
                        ListedVolumeState::Missing
                    },
                    role: Some(claim.role.clone()),
                    size_mib: volume_name.is_none().then_some(claim.size_mib),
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
                (volume.owner, volume.framework) = (Some(claim.owner.clone()), Some(name.clone()));
                volume.claims.push((url.clone(), claim.clone()));
            }
        }
        prefixes.push(response.id_prefix);
    }
    let mut volumes: Vec<ListedVolume> = volumes.into_values().flatten().collect();
    for volume in &mut volumes {
        volume.is_orphan = volume.claims.is_empty()
            && match (volume.kind, name_of(&volume.id)) {
                (ListedVolumeKind::Persistent, _) => {
                    prefixes.iter().any(|it| volume.id.starts_with(it))
                }
                (ListedVolumeKind::Named, Some(name)) => {
                    let is_claimed = names.contains(&(name.to_owned(), volume.agent_id.clone()));
                    !prefixes.is_empty() && !is_claimed && volume.tasks.is_empty()
                }
                _ => false,
            };
    }
    volumes.sort_by(|a, b| a.owner.cmp(&b.owner));
    (volumes, warnings)
}
