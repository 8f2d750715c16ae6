//! Accounting groups as roles, so that a team's jobs share its weight and quota with its other work.

use std::collections::BTreeSet;

use allotment_framework_sdk::{Call, Wants};
use allotment_types::Role;

use super::Core;
use super::job::Size;

/// The most roles that the master lets a framework have. Further teams wait for a place.
const ROLES_MAX: usize = 1000;

/// The roles of the current subscription.
#[derive(Debug, Default)]
pub(super) struct Teams {
    pub(super) subscribed: BTreeSet<Role>,
    /// The roles that the last update added, and those that the master did not permit.
    added: BTreeSet<Role>,
    refused: BTreeSet<Role>,
}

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

impl Core {
    /// The team role of an account, if it has one.
    pub fn team_of(&self, account: &str) -> Option<Role> {
        team_of(account, &self.plan.configured_roles)
            .filter(|role| *role != self.settings.role && !self.teams.refused.contains(role))
    }

    /// The role in which such jobs run.
    pub(super) fn role_of(&self, size: Size) -> Role {
        self.team_of(self.autoclusters.accounts.name(size.account))
            .unwrap_or_else(|| self.settings.role.clone())
    }

    /// Subscribes to the roles in which jobs wait.
    pub(super) fn subscribe_roles<'a>(&mut self, needed: impl Iterator<Item = &'a Role>) {
        let mut roles: BTreeSet<Role> = needed.take(ROLES_MAX - 1).cloned().collect();
        roles.insert(self.settings.role.clone());
        if roles.is_subset(&self.teams.subscribed) {
            return;
        }
        self.teams.added = roles.difference(&self.teams.subscribed).cloned().collect();
        self.call(Call::Update {
            roles: roles.iter().cloned().collect(),
            wants: Wants::default(),
        });
        self.teams.subscribed = roles;
        self.asking.demands.reset();
    }

    /// The queue lacks the permission for a team's role; those jobs use the queue's own role.
    pub(super) fn on_roles_refused(&mut self) {
        self.teams.added.remove(&self.settings.role);
        if !self.teams.added.is_empty() {
            self.teams.refused.append(&mut self.teams.added);
            self.teams.subscribed.clear();
            self.asking.look_again();
        }
    }

    /// A new subscription may have missed an update, and permissions may have changed.
    pub(super) fn reset_teams(&mut self) {
        let has_teams = self.teams.subscribed.len() > 1;
        self.teams = Teams::default();
        self.teams
            .subscribed
            .extend((!has_teams).then(|| self.settings.role.clone()));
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
