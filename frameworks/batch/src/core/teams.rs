//! Accounting groups as roles, so that a team's jobs share its weight and quota with its other work.

use std::collections::{BTreeMap, BTreeSet};

use allotment_types::Role;

use super::QueueCore;
use super::job::JobSize;

/// The deepest configured role that an account's group names: `physics.cms.USER` and
/// `group_physics.cms.USER` name `physics/cms` and `physics`.
fn team_of(account: &str, configured: &BTreeSet<Role>) -> Option<Role> {
    if configured.is_empty() {
        return None;
    }
    let (group, _user) = account
        .strip_prefix("nice-user.")
        .unwrap_or(account)
        .rsplit_once('.')?;
    // HTCondor ignores the case of group names.
    let spellings = [
        group.replace('.', "/"),
        group.to_ascii_lowercase().replace('.', "/"),
    ];
    let mut names = spellings
        .iter()
        .flat_map(|name| [Some(name.as_str()), name.strip_prefix("group_")])
        .flatten();
    names.find_map(|name| {
        Role::parse(name)
            .ok()?
            .path()
            .filter(|role| configured.contains(role))
            .max()
    })
}

/// The result of [`team_of`] for the first accounts, by number. Parsing a name costs more than
/// placing a job.
#[derive(Debug, Default)]
pub(super) struct AccountTeams(Vec<Option<Role>>);

impl QueueCore {
    /// The team role of an account, if it has one.
    pub fn team_of(&self, account: &str) -> Option<Role> {
        team_of(account, &self.scheduler.plan().configured_roles).filter(|it| self.is_team(it))
    }

    fn is_team(&self, role: &Role) -> bool {
        *role != self.settings.role && self.scheduler.role_refusal(role).is_none()
    }

    /// Stores the teams of new accounts.
    pub(super) fn learn_teams(&mut self) {
        let names = self
            .autoclusters
            .accounts
            .names()
            .skip(self.account_teams.0.len());
        let configured = &self.scheduler.plan().configured_roles;
        (self.account_teams.0).extend(names.map(|name| team_of(name, configured)));
    }

    /// The role in which an account's jobs run.
    pub(super) fn role_of_account(&self, account: u32) -> Role {
        let team = match self.account_teams.0.get(account as usize) {
            Some(team) => team.as_ref().filter(|it| self.is_team(it)).cloned(),
            None => self.team_of(self.autoclusters.accounts.name(account)),
        };
        team.unwrap_or_else(|| self.settings.role.clone())
    }

    /// The sizes of the lines in the selected roles, by role.
    pub(super) fn lines_by_role(
        &self,
        selects: impl Fn(&Role) -> bool,
    ) -> BTreeMap<Role, Vec<JobSize>> {
        let mut lines: BTreeMap<Role, Vec<JobSize>> = BTreeMap::new();
        for (account, sizes) in self.idle.accounts() {
            let role = self.role_of_account(account);
            if selects(&role) {
                lines.entry(role).or_default().extend(sizes);
            }
        }
        lines
    }

    /// The role of a job's team, if it has one.
    pub(crate) fn team_of_job(&self, job: super::job::JobKey) -> Option<String> {
        let account = self.clusters.get(&job.cluster)?.account(job.proc);
        self.team_of(account).map(|role| role.to_string())
    }

    /// The role in which jobs of this size run.
    pub(super) fn role_of(&self, size: JobSize) -> Role {
        self.role_of_account(size.account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_maps_to_the_deepest_configured_role() {
        let configured = ["physics", "physics/cms"]
            .map(|name| Role::parse(name).unwrap())
            .into();
        for (account, role) in [
            ("physics.u", Some("physics")),
            ("group_Physics.cms.u", Some("physics/cms")),
            ("nice-user.physics.atlas.u", Some("physics")),
            ("chemistry.u", None),
            ("physics", None),
        ] {
            assert_eq!(
                team_of(account, &configured).as_ref().map(Role::as_str),
                role,
                "{account}"
            );
        }
    }
}
