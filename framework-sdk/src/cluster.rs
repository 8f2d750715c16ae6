//! The cluster's agents, with their total and free resources.
//!
//! Use this to explain to users why work is waiting. Only offers determine where tasks may be
//! launched.

use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot::operator_client::OperatorClient;
use allotment_proto::{ANSWER_LEN_MAX, allot};
use allotment_types::{
    AgentId, FaultDomain, Fixed, Lot, ResourceName, ResourceValue, Resources, Role,
};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::channel;
use crate::cluster_binding::ClusterBinding;
use crate::config::{ConfigError, master_url};
use crate::leader;

/// The timeout of a call: longer than a master needs, but short enough not to stall a query about
/// why work is waiting.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Agent {
    /// Its id.
    pub id: String,
    /// Its host name.
    pub hostname: String,
    /// It is connected and takes part in allocation.
    pub active: bool,
    /// `name:value`, as declared.
    pub attributes: Vec<String>,
    /// Its total resources.
    pub total: Resources,
    /// The resources that no task uses: free or offered.
    pub unused: Resources,
}

/// An agent with its fault domain and reservations.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct AgentDetails {
    /// The agent, with the resources that are available to every role.
    pub agent: Agent,
    /// Its region and zone.
    pub domain: Option<FaultDomain>,
    /// Its additional resources that are reserved for specific roles, excluding volumes.
    pub reserved: Resources,
    /// The reserved resources that no task uses.
    pub reserved_unused: Resources,
}

/// A role's share of the cluster, and its quota.
#[derive(Debug, Clone, PartialEq)]
pub struct Share {
    /// The role's name.
    pub role: String,
    /// Its weight.
    pub weight: f64,
    /// Its dominant share, from 0 to 1.
    pub dominant: f64,
    /// The resources that count against its quota, including those of its subroles.
    pub consumed: Resources,
    /// Its quota guarantees.
    pub guarantees: Resources,
    /// Its quota limits. A resource that is not listed has no limit.
    pub limits: Vec<(ResourceName, Fixed)>,
}

/// Work of any framework that cannot start now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockedWork {
    /// The id of its framework.
    pub framework: String,
    /// Its role.
    pub role: String,
    /// The kind of obstacle, as in [`allot::WaitReason`].
    pub kind: String,
}

/// The former name of [`BlockedWork`].
pub use self::BlockedWork as Blocked;

/// A view of the cluster; cheap to clone.
#[derive(Debug, Clone)]
pub struct Cluster {
    masters: Arc<Vec<String>>,
    binding: ClusterBinding,
    channel: Arc<Mutex<Option<Channel>>>,
}

impl Cluster {
    /// Creates a view of the cluster of these masters. It connects on first use.
    ///
    /// # Errors
    /// [`ConfigError`] if no master is given or an address is malformed.
    pub fn new(masters: &[String]) -> Result<Self, ConfigError> {
        if masters.is_empty() {
            return Err(ConfigError::NoMaster);
        }
        let masters: Result<Vec<_>, _> = masters.iter().map(|m| master_url(m)).collect();
        Ok(Self {
            masters: Arc::new(masters?),
            binding: ClusterBinding::default(),
            channel: Arc::default(),
        })
    }

    /// The agents, ordered by id.
    ///
    /// # Errors
    /// No master responds within two seconds.
    pub fn agents(&self) -> BoxFuture<'_, Result<Vec<Agent>, String>> {
        Box::pin(async move {
            Ok(self
                .details()
                .await?
                .into_iter()
                .map(|details| details.agent)
                .collect())
        })
    }

    /// The agents with their regions and reservations.
    ///
    /// # Errors
    /// No master responds.
    pub fn details(&self) -> BoxFuture<'_, Result<Vec<AgentDetails>, String>> {
        Box::pin(async move {
            let listed = self.call_operator(|mut leader| async move {
                let answer = leader.list_agents(allot::ListAgentsRequest {}).await?;
                Ok(answer.into_inner().agents)
            });
            let mut agents: Vec<_> = listed
                .await
                .map_err(|error| error.to_string())?
                .into_iter()
                .map(details)
                .collect();
            agents.sort_by(|a, b| a.agent.id.cmp(&b.agent.id));
            Ok(agents)
        })
    }

    /// The roles with their shares and quotas.
    ///
    /// # Errors
    /// No master responds within two seconds.
    pub fn shares(&self) -> BoxFuture<'_, Result<Vec<Share>, String>> {
        Box::pin(async move {
            let listed = self.call_operator(|mut leader| async move {
                let answer = leader.list_roles(allot::ListRolesRequest {}).await?;
                Ok(answer.into_inner().roles)
            });
            Ok(listed
                .await
                .map_err(|error| error.to_string())?
                .into_iter()
                .map(share)
                .collect())
        })
    }

    /// The waiting work that this process may see, excluding work that is about to start.
    ///
    /// # Errors
    /// No master responds within two seconds.
    pub fn blocked(&self) -> BoxFuture<'_, Result<Vec<BlockedWork>, String>> {
        Box::pin(async move {
            let listed = self.call_operator(|mut leader| async move {
                let answer = leader.get_demand(allot::GetDemandRequest {}).await?;
                Ok(answer.into_inner().waiting)
            });
            let blocked = |view: allot::WaitingView| {
                Some(BlockedWork {
                    framework: view.framework_id,
                    role: view.role,
                    kind: view.state?,
                })
            };
            Ok(listed
                .await
                .map_err(|error| error.to_string())?
                .into_iter()
                .filter_map(blocked)
                .collect())
        })
    }

    /// An agent's address according to the leading master, or `None` if the agent has left
    /// permanently.
    ///
    /// # Errors
    /// No master responds within two seconds.
    pub(crate) fn locate_agent<'a>(
        &'a self,
        agent: &'a AgentId,
    ) -> BoxFuture<'a, Result<Option<AgentLocation>, MasterCallError>> {
        Box::pin(async move {
            let agent_view = self.call_operator(|mut leader| {
                let agent_id = agent.to_string();
                async move {
                    let query = allot::GetAgentRequest {
                        agent_id: agent_id.clone(),
                    };
                    match leader.get_agent(query).await {
                        Ok(answer) => Ok(Some(answer.into_inner())),
                        Err(status) if status.code() == Code::NotFound => Ok(None),
                        // A master of an earlier version can only list all agents.
                        Err(status) if status.code() == Code::Unimplemented => {
                            let answer = leader.list_agents(allot::ListAgentsRequest {}).await?;
                            let mut agents = answer.into_inner().agents.into_iter();
                            Ok(agents.find(|agent| agent.id == agent_id))
                        }
                        Err(status) => Err(status),
                    }
                }
            });
            Ok(agent_view.await?.map(|view| AgentLocation {
                is_registered: view.state == "registered",
                url: view.url,
                state: view.state,
            }))
        })
    }

    /// Calls the last known leader, and if that fails, the current one.
    // Not `AsyncFn`: the compiler could not prove that its future is `Send`.
    async fn call_operator<T, F>(
        &self,
        request: impl Fn(OperatorClient<Channel>) -> F,
    ) -> Result<T, MasterCallError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let client =
            |channel| OperatorClient::new(channel).max_decoding_message_size(ANSWER_LEN_MAX);
        self.call(CALL_TIMEOUT, |channel| request(client(channel)))
            .await
    }

    /// Like `call_operator`, for any service of the leader. The call may be repeated.
    pub(crate) async fn call<T, F>(
        &self,
        timeout: Duration,
        request: impl Fn(Channel) -> F,
    ) -> Result<T, MasterCallError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut reason = MasterCallError::NoMasters;
        let cached = self.channel.lock().await.clone();
        if let Some(channel) = cached {
            match with_timeout(timeout, request(channel)).await {
                Ok(answer) => return Ok(answer),
                Err(error) => reason = error,
            }
            *self.channel.lock().await = None;
        }
        for master in self.masters.iter() {
            let search_result = leader::connect_in_cluster(master, &self.masters, &self.binding);
            let search_result = tokio::time::timeout(CALL_TIMEOUT, search_result).await;
            let search_result =
                search_result.map(|search_result| search_result.map_err(MasterCallError::Search));
            let search_result = search_result.unwrap_or_else(|_| {
                let address = master.strip_prefix("http://").unwrap_or(master);
                Err(MasterCallError::SearchTimeout {
                    address: address.to_owned(),
                })
            });
            match search_result {
                Ok((leader, _)) => {
                    match with_timeout(timeout, request(leader.channel.clone())).await {
                        Ok(answer) => {
                            *self.channel.lock().await = Some(leader.channel);
                            return Ok(answer);
                        }
                        Err(error) => reason = error,
                    }
                }
                Err(error) => reason = error,
            }
        }
        Err(reason)
    }
}

/// Why a call to the leader failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MasterCallError {
    /// The list of masters is empty.
    #[error("")]
    NoMasters,
    #[error(transparent)]
    Search(leader::LeaderSearchError),
    #[error("master {address} did not report a leader")]
    SearchTimeout { address: String },
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{0}")]
    Rejected(String),
}

/// An agent's last known address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentLocation {
    /// `http://host:port`.
    pub(crate) url: String,
    /// The agent is connected to the master, so the address is current.
    pub(crate) is_registered: bool,
    /// The agent's state as the master reports it, such as "disconnected".
    pub(crate) state: String,
}

async fn with_timeout<T>(
    timeout: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, MasterCallError> {
    tokio::time::timeout(timeout, answer)
        .await
        .map_err(|_| MasterCallError::Timeout(timeout))?
        .map_err(|status| MasterCallError::Rejected(channel::status_text(&status)))
}

fn share(view: allot::RoleView) -> Share {
    let amount = |scalar: &allot::ScalarView| {
        Some((
            ResourceName::from(scalar.name.as_str()),
            Fixed::from_f64(scalar.value).ok()?,
        ))
    };
    let sum = |scalars: &[allot::ScalarView]| {
        let amounts = scalars.iter().filter_map(amount);
        amounts.fold(Resources::EMPTY, |sum, (name, n)| sum.with_scalar(name, n))
    };
    Share {
        weight: view.weight,
        dominant: view.dominant_share,
        consumed: sum(&view.consumed),
        guarantees: sum(&view.guarantees),
        limits: view.limits.iter().filter_map(amount).collect(),
        role: view.name,
    }
}

fn agent(view: allot::AgentView) -> Agent {
    Agent {
        // A master that does not support activities reports none.
        active: view.state == "registered"
            && view
                .host
                .as_ref()
                .is_none_or(|host| host.disk_full.is_none())
            && view
                .activity
                .as_deref()
                .is_none_or(|activity| activity == "active"),
        total: resources(&view.total),
        unused: resources(&view.free).plus(&resources(&view.offered)),
        id: view.id,
        hostname: view.hostname,
        attributes: view.attributes,
    }
}

/// Parses a human-readable view back into resources. Reservations, volumes and unparsable entries
/// are omitted, because they are not available to every role.
fn resources(view: &allot::ResourcesView) -> Resources {
    parse_resources(view, |lot| lot.is_none().then_some(Lot::PLAIN))
}

/// The resources that are reserved and have no other qualifier: their lot is written `(role)`.
fn reserved(view: &allot::ResourcesView) -> Resources {
    parse_resources(view, |lot| {
        let role = lot?.strip_prefix('(')?.strip_suffix(')')?;
        Role::parse(role).ok().map(Lot::reserved_statically)
    })
}

fn parse_resources(
    view: &allot::ResourcesView,
    lot_of: impl Fn(Option<&str>) -> Option<Lot>,
) -> Resources {
    let mut resources = Resources::EMPTY;
    for scalar in &view.scalars {
        if let (Ok(amount), Some(lot)) =
            (Fixed::from_f64(scalar.value), lot_of(scalar.lot.as_deref()))
        {
            let name = ResourceName::from(scalar.name.as_str());
            resources.add(&Resources::EMPTY.with(name, lot, ResourceValue::Scalar(amount)));
        }
    }
    for ranges in &view.ranges {
        let Some(lot) = lot_of(ranges.lot.as_deref()) else {
            continue;
        };
        let text = ranges.value.trim();
        let text = match text.chars().next() {
            Some('[' | '{') => format!("x:{text}"),
            _ => format!("x:[{text}]"),
        };
        let parsed = text.parse::<Resources>().ok();
        let value: Option<ResourceValue> =
            parsed.and_then(|parsed| parsed.get(&ResourceName::from("x"), &Lot::PLAIN).cloned());
        if let Some(value) = value {
            resources.add(&Resources::EMPTY.with(
                ResourceName::from(ranges.name.as_str()),
                lot,
                value,
            ));
        }
    }
    resources
}

fn details(view: allot::AgentView) -> AgentDetails {
    AgentDetails {
        domain: view.domain.as_ref().and_then(|text| text.parse().ok()),
        reserved: reserved(&view.total),
        reserved_unused: reserved(&view.free).plus(&reserved(&view.offered)),
        agent: agent(view),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_reads_back_as_the_resources_it_shows() {
        let all: Resources = "cpus:1.5; mem:64; ports:[1-2, 9-9]; tags:{a,b}"
            .parse()
            .unwrap();
        assert_eq!(
            resources(&allotment_proto::convert::resources_view(&all)),
            all
        );
    }
}
