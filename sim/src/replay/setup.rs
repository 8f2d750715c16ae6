//! The cluster and the settings of one replay.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_batch::internal::core::JobOrder;
use allotment_proto::allot::{AccountView, AgentView, RoleView, ScalarView, SetAccountRequest};
use allotment_proto::{pools, single_user};
use allotment_types::Role;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::error::TraceError;
use super::formats::{self, alibaba};
use super::trace::{ReplaySize, WorkloadTrace, round_up};

/// The attribute that names the model of an agent's GPUs.
pub(super) const GPU_MODEL: &str = "GpuModel";

/// One agent.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayAgent {
    pub name: String,
    pub size: ReplaySize,
    pub attributes: BTreeMap<String, String>,
}

impl ReplayAgent {
    pub(super) fn has_model(&self, models: &[String]) -> bool {
        models.is_empty() || (self.attributes.get(GPU_MODEL)).is_some_and(|it| models.contains(it))
    }
}

/// The run time that jobs declare to the queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DeclaredRunTimes {
    /// What the user requested, if anything.
    #[default]
    Requested,
    /// The true run time.
    Known,
    None,
}

/// Who submits the jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ReplayUsers {
    #[default]
    Recorded,
    One,
    /// Each user has a role, so that the master's share policy orders them.
    Roles,
}

/// The role of a user under [`ReplayUsers::Roles`]. Other characters than letters and digits become
/// their codes, so that no two users get the same role.
pub(super) fn role_of_user(user: &str) -> String {
    let part = |c: char| match c.is_ascii_alphanumeric() {
        true => c.to_string(),
        false => format!("_{:x}_", u32::from(c)),
    };
    user.chars().map(part).collect()
}

/// The weight and quota of a role.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RoleSetup {
    pub(super) weight: f64,
    pub(super) guarantees: Vec<ScalarView>,
    pub(super) limits: Vec<ScalarView>,
}

impl Default for RoleSetup {
    fn default() -> Self {
        Self {
            weight: 1.0,
            guarantees: Vec::new(),
            limits: Vec::new(),
        }
    }
}

/// Everything that a replay needs besides its jobs. The default has no agents, and the settings of
/// a new cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ReplaySetup {
    pub agents: Vec<ReplayAgent>,
    /// `None`: preemption is off.
    pub preempt_after: Option<Duration>,
    pub(super) roles: BTreeMap<Role, RoleSetup>,
    pub(super) accounts: Vec<SetAccountRequest>,
    pub(super) order: JobOrder,
    /// `None`: the default module.
    pub(super) allocator: Option<String>,
    pub(super) allocator_options: serde_json::Map<String, serde_json::Value>,
    /// The offered load to which arrivals are scaled.
    pub(super) load: Option<f64>,
    pub(super) run_times: DeclaredRunTimes,
    pub(super) teams_share_gpus: bool,
    pub(super) users: ReplayUsers,
    pub(super) runs_every_timer: bool,
    /// What was left out of the agents.
    pub(super) notes: Vec<String>,
}

/// The fields that are read from `allot node list -o json`.
#[derive(Debug, Deserialize)]
struct ListedAgent {
    hostname: String,
    state: Option<String>,
    activity: Option<String>,
    total: ListedResources,
    #[serde(default)]
    attributes: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct ListedResources {
    scalars: Vec<ListedAmount>,
}

#[derive(Debug, Deserialize)]
struct ListedAmount {
    name: String,
    value: f64,
    lot: Option<String>,
}

/// The fields that are read from `allot role list -o json`.
#[derive(Debug, Deserialize)]
struct ListedRole {
    name: String,
    weight: f64,
    #[serde(default)]
    guarantees: Vec<ListedAmount>,
    #[serde(default)]
    limits: Vec<ListedAmount>,
}

const AGENTS_COMMAND: &str = "allot node list -o json";
const ROLES_COMMAND: &str = "allot role list -o json";

fn listed<T: DeserializeOwned>(command: &'static str, text: &str) -> Result<Vec<T>, TraceError> {
    serde_json::from_str(text).map_err(|reason| TraceError::Json { command, reason })
}

/// Views as their command prints them, so that a file and a live cluster are read alike.
fn printed(command: &'static str, views: &impl serde::Serialize) -> Result<Vec<u8>, TraceError> {
    serde_json::to_vec(views).map_err(|reason| TraceError::Json { command, reason })
}

impl ReplaySetup {
    /// The machine that a trace describes, if it does: one agent with all its processors, and with
    /// enough memory for any jobs that have their processors.
    pub fn of_trace(trace: &WorkloadTrace) -> Self {
        let sizes = trace.jobs.iter().map(|job| job.size);
        let mib_each = sizes.map(|size| (size.memory_mib * 1000).div_ceil(size.cpus_milli));
        let mib_each = mib_each.fold(1024, u64::max);
        let agent = trace.processors.map(|processors| ReplayAgent {
            name: "machine".to_owned(),
            size: ReplaySize {
                cpus_milli: processors.saturating_mul(1000),
                memory_mib: processors.saturating_mul(mib_each),
                gpus_milli: 0,
            },
            attributes: BTreeMap::new(),
        });
        Self {
            agents: agent.into_iter().collect(),
            ..Self::default()
        }
    }

    /// Replaces the agents with those of Alibaba's node list, or of `allot node list -o json`.
    ///
    /// # Errors
    /// The file is neither, or has no usable agent.
    pub fn read_agents(&mut self, bytes: &[u8]) -> Result<(), TraceError> {
        let text = formats::decode(bytes)?;
        self.notes.clear();
        self.agents = if text.trim_start().starts_with(['[', '{']) {
            self.usable_agents(listed(AGENTS_COMMAND, &text)?)?
        } else {
            alibaba::read_nodes(&text)?
        };
        if self.agents.is_empty() {
            return Err(TraceError::NoAgents);
        }
        Ok(())
    }

    fn usable_agents(&mut self, listed: Vec<ListedAgent>) -> Result<Vec<ReplayAgent>, TraceError> {
        let (usable, others): (Vec<_>, Vec<_>) = listed.into_iter().partition(|agent| {
            agent.state.as_deref() != Some("unreachable")
                && agent.activity.as_deref().is_none_or(|it| it == "active")
        });
        let is_partial = |agent: &&ListedAgent| {
            let mut amounts = agent.total.scalars.iter();
            amounts.any(|amount| amount.lot.is_some() && amount.name != "disk")
        };
        for (count, what) in [
            (others.len(), "agents that are unreachable or deactivated"),
            (
                usable.iter().filter(is_partial).count(),
                "the reserved or revocable resources of agents",
            ),
        ] {
            (self.notes).extend((count > 0).then(|| format!("Left out: {what} ({count}).")));
        }
        usable.into_iter().map(ListedAgent::into_agent).collect()
    }

    /// Replaces the weights and quotas with those of `allot role list -o json`.
    ///
    /// # Errors
    /// The file is something else.
    pub fn read_roles(&mut self, bytes: &[u8]) -> Result<(), TraceError> {
        let amounts = |listed: Vec<ListedAmount>| {
            let view = |ListedAmount { name, value, lot }| ScalarView { name, value, lot };
            listed.into_iter().map(view).collect()
        };
        self.roles.clear();
        for role in listed::<ListedRole>(ROLES_COMMAND, &formats::decode(bytes)?)? {
            let setup = RoleSetup {
                weight: role.weight,
                guarantees: amounts(role.guarantees),
                limits: amounts(role.limits),
            };
            let name = Role::parse(&role.name)?;
            if name != Role::star() || setup != RoleSetup::default() {
                self.roles.insert(name, setup);
            }
        }
        Ok(())
    }

    /// As [`Self::read_agents`], from a running cluster.
    ///
    /// # Errors
    /// It has no usable agent.
    pub fn set_agents(&mut self, agents: &[AgentView]) -> Result<(), TraceError> {
        self.read_agents(&printed(AGENTS_COMMAND, &agents)?)
    }

    /// As [`Self::read_roles`], from a running cluster.
    ///
    /// # Errors
    /// A role's name is invalid.
    pub fn set_roles(&mut self, roles: &[RoleView]) -> Result<(), TraceError> {
        self.read_roles(&printed(ROLES_COMMAND, &roles)?)
    }

    /// Takes the priority factors and quotas of the queue's accounts, but not their usage.
    pub fn set_accounts(&mut self, accounts: &[AccountView]) {
        let request = |account: &AccountView| SetAccountRequest {
            name: account.name.clone(),
            factor: Some(account.factor),
            quota: account.quota,
            surplus: Some(account.surplus),
        };
        self.accounts = accounts.iter().map(request).collect();
    }

    pub(super) fn capacity(&self) -> ReplaySize {
        self.agents.iter().map(|agent| agent.size).sum()
    }
}

impl ListedAgent {
    fn into_agent(self) -> Result<ReplayAgent, TraceError> {
        let amount = |field: &'static str, scale: f64| {
            let amounts = self.total.scalars.iter();
            let plain = amounts.filter(|it| it.name == field && it.lot.is_none());
            let value: f64 = plain.map(|it| it.value).sum();
            if (0.0..=1e9).contains(&value) && (field != "gpus" || value.fract() == 0.0) {
                return Ok(round_up(value * scale));
            }
            Err(TraceError::InvalidAgent {
                agent: self.hostname.clone(),
                field,
                value: value.to_string(),
            })
        };
        let attributes = self.attributes.iter().filter_map(|it| it.split_once(':'));
        // A replayed agent stays for the whole trace, and takes every user's jobs.
        let temporary = [pools::EPHEMERAL, pools::ENDS_AT, single_user::ATTRIBUTE];
        let attributes = attributes.filter(|(name, _)| !temporary.contains(name));
        Ok(ReplayAgent {
            name: self.hostname.clone(),
            size: ReplaySize {
                cpus_milli: amount("cpus", 1000.0)?,
                memory_mib: amount("mem", 1.0)?,
                gpus_milli: amount("gpus", 1000.0)?,
            },
            attributes: (attributes.map(|(name, value)| (name.into(), value.into()))).collect(),
        })
    }
}
