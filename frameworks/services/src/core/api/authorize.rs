//! Authorizes the secrets, network aliases, Unix users and role in a definition.
//!
//! These rules see the complete definition, so a partial update cannot reuse what it leaves out.
//! Permission for the app itself is checked in the HTTP layer.

use allotment_framework_sdk::security::{Caller, Denied, Object, Right, teams};

use crate::core::app::AppDefinition;
use crate::core::id::GroupId;
use crate::core::options::{DATA_ABANDON, DATA_ADOPT};
use crate::core::response::ServicesResponse;
use crate::core::{ServicesCore, names, secret};

pub(crate) fn denied_response(caller: &Caller, reason: &Denied) -> ServicesResponse {
    let status = if caller.name().is_some() { 403 } else { 401 };
    ServicesResponse::error(status, reason.to_string())
}

/// The user of each of an app's tasks, and whether that task has an image.
fn users(app: &AppDefinition) -> Vec<(Option<&str>, bool)> {
    let named = |user: &&str| !user.is_empty();
    let app_user = app.user.as_deref().filter(named);
    let Some(pod) = &app.pod else {
        return vec![(app_user, app.image().is_some())];
    };
    let containers = pod.containers.iter();
    containers
        .map(|c| {
            (
                c.user.as_deref().filter(named).or(app_user),
                c.image.is_some(),
            )
        })
        .collect()
}

fn check_secrets(caller: &Caller, app: &AppDefinition) -> Result<(), Denied> {
    let used = match &app.pod {
        Some(pod) => pod.secrets(&app.env),
        None => secret::used(app.container.as_ref(), &app.env).collect(),
    };
    let sources = used.into_iter().map(|(_, name)| app.source_of(name));
    sources
        .chain(app.certificate_secret())
        .try_for_each(|source| {
            let path = format!("/{}", source.trim_start_matches('/'));
            let permission = caller.may(Right::Run, Object::App(&path));
            permission.map_err(|error| {
                Denied::because(format!("the secret {path} cannot be used: {error}"))
            })
        })
}

/// An alias requires the permission to create an app with that name.
fn check_aliases(caller: &Caller, app: &AppDefinition) -> Result<(), Denied> {
    app.aliases().iter().try_for_each(|alias| {
        let permission = caller.may(
            Right::Run,
            Object::App(&names::path_of_alias(&app.id, alias)),
        );
        permission
            .map_err(|error| Denied::because(format!("the alias {alias} cannot be used: {error}")))
    })
}

/// Adopting an app's volume requires the permission to change that app. A host name for each slot
/// requires that for any name in the group.
fn check_neighbours(caller: &Caller, app: &AppDefinition) -> Result<(), Denied> {
    let group = app.slot_hostname().map(|_| app.id.group().to_string());
    let mut paths = app.adoptions().map(|it| it.app.to_string()).chain(group);
    paths.try_for_each(|path| caller.may(Right::Run, Object::App(&path)))
}

impl ServicesCore {
    /// Whether the caller must run this app in the role of its top-level group. This holds a team
    /// to its quota even if the group is deleted or does not enforce its role.
    pub(in crate::core) fn is_held_to_group_role(&self, app: &AppDefinition) -> bool {
        let (Some(caller), Some(group)) = (&self.caller, app.id.top_group()) else {
            return false;
        };
        caller.can(Right::Run, Object::Role(group.trim_start_matches('/')))
            && !caller.can(Right::Run, Object::Role(self.settings.role.as_str()))
    }

    /// Checks the secrets, aliases and users of a changed definition.
    ///
    /// If the caller may not run as a task's user, a user that the definition names for a task
    /// without an image is denied. In the other cases the app gets its team's Unix account.
    pub(in crate::core) fn authorize(
        &self,
        app: &mut AppDefinition,
        current: Option<&AppDefinition>,
        enforces_role: bool,
    ) -> Result<(), ServicesResponse> {
        app.host_user = current.and_then(|current| current.host_user.clone());
        // Scaling keeps a definition that was already authorized.
        let adopts_as =
            |it: &AppDefinition| it.labels.get(DATA_ADOPT) == app.labels.get(DATA_ADOPT);
        if current.is_some_and(|current| app.same_config(current) && adopts_as(current)) {
            return Ok(());
        }
        let Some(caller) = &self.caller else {
            return self.choose_host_user_of_volumes(app, enforces_role);
        };
        check_neighbours(caller, app).map_err(|error| denied_response(caller, &error))?;
        check_secrets(caller, app).map_err(|error| denied_response(caller, &error))?;
        check_aliases(caller, app).map_err(|error| denied_response(caller, &error))?;
        let keeps_users = current.is_some_and(|current| users(current) == users(app));
        let team = teams::account(app.id.as_str());
        let mut needs_team = keeps_users && app.host_user.as_ref() == Some(&team);
        for (user, has_image) in users(app) {
            match (caller.may_run_as(user.unwrap_or(&self.settings.user)), user) {
                (Ok(()), _) => {}
                (Err(error), Some(_)) if !has_image => return Err(denied_response(caller, &error)),
                (Err(_), _) => needs_team = true,
            }
        }
        app.host_user = needs_team.then_some(team);
        self.choose_host_user_of_volumes(app, enforces_role)
    }

    /// Agents store named volumes by host user. So an app with an image and a named volume keeps its
    /// host user, even if another caller updates it or its `user` changes.
    fn choose_host_user_of_volumes(
        &self,
        app: &mut AppDefinition,
        enforces_role: bool,
    ) -> Result<(), ServicesResponse> {
        if app.image().is_none() || app.all_sources().all(|it| it.volume_name().is_none()) {
            return Ok(());
        }
        let natural = self.host_user_under(app, enforces_role);
        let chosen = self
            .host_user_of_data(app)
            .unwrap_or_else(|| natural.clone());
        if let Some(caller) = self.caller.as_ref().filter(|_| chosen != natural) {
            caller.may_run_as(&chosen).map_err(|error| {
                let reason = format!(
                    "the named volumes of {} belong to the host user {chosen}, and {error}; ask someone who has it, \
                     or start with empty ones by listing their hosts in the label {DATA_ABANDON}",
                    app.id
                );
                denied_response(caller, &Denied::because(reason))
            })?;
        }
        app.host_user = Some(chosen);
        Ok(())
    }

    pub(in crate::core) fn host_account_policy(&self, enforces_role: bool) -> HostAccountPolicy {
        match self.settings.is_secured {
            true if enforces_role => HostAccountPolicy::Team,
            false if self.settings.user == "root" => HostAccountPolicy::Root,
            true | false => HostAccountPolicy::Named,
        }
    }

    /// The host user of an app's first task.
    pub(in crate::core) fn host_user_of(&self, app: &AppDefinition) -> String {
        self.host_user_under(app, self.enforces_role(&app.id))
    }

    /// The request that adds an app may also make its group enforce its role.
    fn host_user_under(&self, app: &AppDefinition, enforces_role: bool) -> String {
        let policy = self.host_account_policy(enforces_role);
        let user = users(app).into_iter().next().unwrap_or_default();
        let account = host_user(app, user, policy);
        account.unwrap_or_else(|| user.0.unwrap_or(&self.settings.user).to_owned())
    }

    /// The host user of a new app in this group that names no user.
    pub(in crate::core) fn host_user_for(
        &self,
        group: &GroupId,
        caller: Option<&Caller>,
    ) -> String {
        let is_enforced = group
            .ancestors()
            .filter_map(|it| self.groups.get(&it))
            .any(|it| it.enforce_role);
        let is_denied = caller.is_some_and(|it| it.may_run_as(&self.settings.user).is_err());
        match is_denied || self.host_account_policy(is_enforced) == HostAccountPolicy::Team {
            true => teams::account(group.as_str()),
            false => self.settings.user.clone(),
        }
    }
}

/// The rule that, together with the app, decides the host account of its tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::core) enum HostAccountPolicy {
    /// The task's user, or else the framework's.
    Named,
    /// The cluster is secured, and the app's group enforces its role.
    Team,
    /// The cluster is not secured and the framework's user is root. As with Docker, an image's
    /// users keep their ids on the host.
    Root,
}

/// The host account of a task of `app`, if it is not the task's user or the framework's.
fn host_user(
    app: &AppDefinition,
    (user, has_image): (Option<&str>, bool),
    accounts: HostAccountPolicy,
) -> Option<String> {
    let is_named = user.is_some_and(|user| !user.is_empty());
    match (&app.host_user, accounts) {
        (Some(account), _) => (has_image || !is_named).then(|| account.clone()),
        (None, HostAccountPolicy::Named) => None,
        (None, HostAccountPolicy::Team) => (!is_named).then(|| teams::account(app.id.as_str())),
        (None, HostAccountPolicy::Root) => (has_image && is_named).then(|| "root".to_owned()),
    }
}

/// [`host_user`] for each of an app's tasks.
pub(in crate::core) fn host_users(
    app: &AppDefinition,
    accounts: HostAccountPolicy,
) -> Vec<Option<String>> {
    let users = users(app).into_iter();
    users.map(|user| host_user(app, user, accounts)).collect()
}
