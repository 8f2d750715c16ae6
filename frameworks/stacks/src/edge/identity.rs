//! The caller's identity, and the resolution of stack names for that caller.

use std::collections::BTreeSet;

use allotment_operator::failure::CliError;
use allotment_operator::{ClusterClient, access};
use allotment_security::{Caller, Object, Right};

use crate::StackName;

#[derive(Debug)]
pub struct StackCallerIdentity {
    /// The caller, with the permissions that the masters report. The servers enforce them.
    pub caller: Caller,
    /// The cluster has users and teams.
    pub is_secured: bool,
}

impl StackCallerIdentity {
    pub async fn find(ctx: &ClusterClient) -> anyhow::Result<Self> {
        let view = access::who_am_i(ctx).await?;
        Ok(Self {
            is_secured: !view.unlimited() || view.name.is_some(),
            caller: access::caller_of(&view),
        })
    }

    pub fn is_administrator(&self) -> bool {
        self.caller.can(Right::Administer, Object::Cluster)
    }

    /// The teams whose stacks the caller may change.
    pub fn teams(&self) -> BTreeSet<String> {
        access::stack_teams(&self.caller)
    }

    /// Qualifies a stack name with a team. A member of exactly one team may omit it.
    pub fn qualify(&self, name: &StackName) -> anyhow::Result<StackName> {
        if let Some(team) = name.team() {
            self.caller
                .may(Right::Run, Object::App(&format!("/{team}")))?;
            return Ok(name.clone());
        }
        let teams: Vec<String> = self.teams().into_iter().collect();
        let fix = match &teams[..] {
            _ if self.is_administrator() => return Ok(name.clone()),
            [team] => return Ok(format!("{team}/{name}").parse().map_err(CliError::Usage)?),
            [] if self.caller.can(Right::Run, Object::Cluster) => format!("name it TEAM/{name}"),
            [] if self.caller.name().is_none() => "log in with `allot login TOKEN`".to_owned(),
            [] => "ask one to add you to a team with `allot team add`".to_owned(),
            _ => format!("name it TEAM/{name}, with one of {}", teams.join(", ")),
        };
        Err(CliError::Usage(format!(
            "the stack {name} has no team, so it needs an administrator; {fix}"
        ))
        .into())
    }
}
