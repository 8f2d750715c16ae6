//! Roles and regions: which offers an app may use at all.
//!
//! As in Marathon, an app runs in the framework's role or in that of its top-level group, which may
//! enforce it. The framework subscribes to such roles as they are needed.

use allotment_types::Role;

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::constraint::ConstraintFields;
use crate::core::id::AppId;
use crate::core::response::ServicesResponse;

impl ServicesCore {
    /// Subscribes to a role, or retries if the master has rejected it.
    pub(in crate::core) fn subscribe_to_role(&mut self, role: Role) {
        self.scheduler.add_role(&role);
        self.roles.insert(role);
    }

    /// The role that an app runs in.
    pub(in crate::core) fn role_of(&self, app: &AppDefinition) -> Role {
        self.own_role(app)
            .unwrap_or_else(|| self.settings.role.clone())
    }

    /// The app's role, unless it is the framework's.
    pub(in crate::core) fn own_role(&self, app: &AppDefinition) -> Option<Role> {
        Role::parse(app.role.as_ref()?)
            .ok()
            .filter(|role| *role != self.settings.role)
    }

    /// Whether the top-level group around an app enforces its role.
    pub(in crate::core) fn enforces_role(&self, app: &AppId) -> bool {
        let group = app.top_group().and_then(|top| self.groups.get(top));
        group.is_some_and(|group| group.enforce_role)
    }

    /// Gives an app the enforced role, or rejects the role that it names. An app that existed
    /// before the role was enforced may keep its role.
    pub(in crate::core) fn resolve_role(
        &self,
        app: &mut AppDefinition,
        current: Option<&AppDefinition>,
        is_enforced: bool,
    ) -> Result<(), ServicesResponse> {
        if let Some(group) = app.id.top_group().filter(|_| is_enforced) {
            let name = group.trim_start_matches('/');
            if app.role.is_none() {
                app.role =
                    current.map_or_else(|| Some(name.to_owned()), |current| current.role.clone());
            }
            let role = self.role_of(app);
            if role.as_str() != name && current.is_none_or(|current| self.role_of(current) != role)
            {
                return Err(ServicesResponse::invalid(
                    "/role",
                    format!("got {role}, but the group {group} enforces {name}; omit the role"),
                ));
            }
        }
        let role = self.role_of(app);
        if let Some(before) = current
            .filter(|app| app.is_resident() || !self.volume_holders(&app.id).is_empty())
            .map(|app| self.role_of(app))
            && before != role
        {
            return Err(ServicesResponse::invalid(
                "/role",
                format!(
                    "its persistent volumes are reserved for {before}, so the role cannot be \
                     changed"
                ),
            ));
        }
        let mut accepted = app.accepted_resource_roles.iter().flatten();
        match accepted.find(|other| *other != "*" && *other != role.as_str()) {
            Some(other) => Err(ServicesResponse::invalid(
                "/acceptedResourceRoles",
                format!("contains {other}, but the app runs in {role}; use that role or \"*\""),
            )),
            None => Ok(()),
        }
    }

    /// Whether an agent is in another region than the master, and the app has no constraint on
    /// regions.
    pub(in crate::core) fn is_in_remote_region(
        &self,
        app: &AppDefinition,
        agent_fields: &ConstraintFields,
    ) -> bool {
        let differs = self
            .region
            .as_deref()
            .zip(agent_fields.get("@region"))
            .is_some_and(|(home_region, agent_region)| home_region != agent_region);
        differs && !app.constraints.iter().any(|c| c.field == "@region")
    }
}
