//! Teams: a name that is a role, an app group, an accounting group and a secret path at once.
//!
//! Membership is not stored separately. A member is a principal with the team's permissions.

use allotment_proto::allot::{ChangeRights, TeamMembers};
use allotment_security::{accounts, teams};
use allotment_types::Timestamp;

use super::AccessChangeError;
use super::AccessControl;
use super::change::AccessChangeOutcome;

const TEAMS_MAX: usize = 1000;
/// With its prefix, a team's Unix account fits into 32 characters.
const NAME_MAX: usize = 21;
/// The default roles and paths of the built-in frameworks, which all teams share.
const RESERVED: [&str; 3] = ["batch", "services", "spark"];
/// Lets a member use the default batch queue.
const QUEUE: &str = "run:/batch";

fn check_name(team: &str) -> Result<(), AccessChangeError> {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let is_valid = team.starts_with(|c: char| c.is_ascii_lowercase())
        && team.chars().all(is_plain)
        && !team.ends_with('-')
        && team.len() <= NAME_MAX;
    if !is_valid {
        return Err(AccessChangeError::InvalidTeamName {
            team: team.to_owned(),
            limit: NAME_MAX,
        });
    }
    if RESERVED.contains(&team) {
        return Err(AccessChangeError::ReservedTeamName {
            team: team.to_owned(),
        });
    }
    Ok(())
}

fn rights_of(team: &str) -> Vec<String> {
    teams::grants(team).map(|grant| grant.to_string()).to_vec()
}

impl AccessControl {
    /// The names of all teams.
    pub fn teams(&self) -> &[String] {
        &self.table.teams
    }

    pub(super) fn add_team(
        &mut self,
        requested: TeamMembers,
        now: Timestamp,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let TeamMembers { team, members } = requested;
        check_name(&team)?;
        if let Err(at) = self.table.teams.binary_search(&team) {
            if self.table.teams.len() >= TEAMS_MAX {
                return Err(AccessChangeError::TooManyTeams { limit: TEAMS_MAX });
            }
            let id = |team: &str| accounts::dynamic_id(&teams::account(team));
            if let Some(other) = self.table.teams.iter().find(|other| id(other) == id(&team)) {
                return Err(AccessChangeError::TeamUserIdConflict {
                    team: team.clone(),
                    other: other.clone(),
                });
            }
            self.table.teams.insert(at, team.clone());
        }
        for name in members {
            let mut rights = rights_of(&team);
            rights.push(QUEUE.to_owned());
            self.grant(&ChangeRights { name, rights }, now)?;
        }
        Ok(AccessChangeOutcome::new(format!(
            "team {team}: role and accounting group {team}, apps and secrets below /{team}, Unix \
             user {}",
            teams::account(&team)
        )))
    }

    pub(super) fn remove_team(
        &mut self,
        requested: &TeamMembers,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let TeamMembers { team, members } = requested;
        if !self.table.teams.contains(team) {
            return Err(AccessChangeError::TeamNotFound { team: team.clone() });
        }
        let rights = rights_of(team);
        let is_member = |name: &str| {
            let principal = self.principal(name);
            principal.is_some_and(|p| p.rights.iter().any(|right| rights.contains(right)))
        };
        if let Some(other) = members.iter().find(|name| !is_member(name)) {
            return Err(AccessChangeError::NotTeamMember {
                name: other.clone(),
                team: team.clone(),
            });
        }
        if members.is_empty() {
            self.table.teams.retain(|known| known != team);
        }
        let all = self.table.teams.iter().map(|team| rights_of(team));
        let of_any_team: std::collections::BTreeSet<String> = all.flatten().collect();
        for principal in &mut self.table.principals {
            let before = principal.rights.len();
            if members.is_empty() || members.contains(&principal.name) {
                principal.rights.retain(|right| !rights.contains(right));
            }
            // Otherwise a former member could submit jobs outside every team's quota.
            let in_a_team = principal.rights.iter().any(|r| of_any_team.contains(r));
            if principal.rights.len() < before && !in_a_team {
                principal.rights.retain(|right| right != QUEUE);
            }
        }
        Ok(AccessChangeOutcome::new(if members.is_empty() {
            format!("team {team} is removed; its apps, jobs, secrets and quota remain")
        } else {
            format!("removed from team {team}: {}", members.join(", "))
        }))
    }
}
