//! The caller's identity, and the resolution of stack names for that caller.

use std::collections::BTreeSet;

use allotment_operator::ClusterClient;
use allotment_operator::failure::CliError;
use allotment_proto::allot::WhoAmIRequest;
use allotment_proto::allot::access_client::AccessClient;
use allotment_security::{Caller, Object, PrincipalKind, Right};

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
        let answer = AccessClient::new(ctx.leader().await?)
            .who_am_i(WhoAmIRequest {})
            .await;
        let view = answer.map_err(|status| ctx.refused(&status))?.into_inner();
        let grants = view
            .rights
            .iter()
            .filter_map(|right| right.parse().ok())
            .collect();
        let caller = match &view.name {
            _ if view.unlimited() => Caller::anybody(),
            Some(name) if view.kind() == PrincipalKind::Program.as_str() => {
                Caller::new(PrincipalKind::Program, name, grants)
            }
            Some(name) => Caller::new(PrincipalKind::User, name, grants),
            None => Caller::anonymous(grants),
        };
        Ok(Self {
            is_secured: !view.unlimited() || view.name.is_some(),
            caller,
        })
    }

    pub fn is_administrator(&self) -> bool {
        self.caller.can(Right::Administer, Object::Cluster)
    }

    /// The teams whose stacks the caller may change.
    pub fn teams(&self) -> BTreeSet<String> {
        allotment_operator::access::stack_teams(&self.caller)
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
