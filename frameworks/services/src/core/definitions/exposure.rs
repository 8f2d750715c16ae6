//! Network exposure of apps: conflicts of published ports, and closed groups.
//!
//! A *published* port is forwarded to the app by every agent. A *closed* group accepts no
//! connections from other teams' containers.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::security::{Object, Right};
use allotment_types::Ranges;
use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::group::GroupChanges;
use crate::core::id::{AppId, GroupId};
use crate::core::options::{AppPublishedPort, PUBLISH};
use crate::core::response::{ServicesResponse, Warning};
use crate::core::{ServicesCore, names};

impl ServicesCore {
    /// Rejects a newly published port that another app has, or that an agent offers to tasks. The
    /// master gives a port to one service on all addresses.
    pub(in crate::core) fn check_published(
        &self,
        changes: &[(AppId, AppTarget)],
    ) -> Result<(), ServicesResponse> {
        let new = changes.iter().filter_map(|(_, target)| match target {
            AppTarget::Defined { app, .. } => Some(&**app),
            AppTarget::Deleted => None,
        });
        let mut added = Vec::new();
        for app in new.clone() {
            let current_ports = self
                .apps
                .get(&app.id)
                .map(|state| state.spec.published_ports());
            let current_ports: Vec<AppPublishedPort> =
                current_ports.into_iter().flatten().collect();
            added.extend(
                app.published_ports()
                    .filter(|port| !current_ports.contains(port))
                    .map(|port| (&app.id, port)),
            );
        }
        if added.is_empty() {
            return Ok(());
        }
        let changed: BTreeSet<&AppId> = changes.iter().map(|(id, _)| id).collect();
        let unchanged = self
            .apps
            .values()
            .map(|state| &*state.spec)
            .filter(|app| !changed.contains(&app.id));
        let mut users: BTreeMap<u16, Vec<(&AppId, AppPublishedPort)>> = BTreeMap::new();
        for app in unchanged.chain(new) {
            for port in app.published_ports() {
                users.entry(port.port).or_default().push((&app.id, port));
            }
        }
        let offered: Vec<_> = self
            .scheduler
            .plan()
            .agents
            .values()
            .map(|agent| (&agent.hostname, agent.resources.ports()))
            .collect();
        for (app, port) in added {
            let mut users = users.get(&port.port).into_iter().flatten();
            let number = Ranges::new([(u64::from(port.port), u64::from(port.port))]);
            let problem = if let Some((other, _)) =
                users.find(|(other, used)| *other != app && used.protocol == port.protocol)
            {
                let is_visible = self
                    .caller
                    .as_ref()
                    .is_none_or(|caller| caller.can(Right::View, Object::App(other.as_str())));
                let other = if is_visible {
                    other.as_str()
                } else {
                    "another app"
                };
                format!("is already published by {other}")
            } else if let Some((host, ports)) =
                offered.iter().find(|(_, ports)| ports.contains(&number))
            {
                format!("is among the host ports that agent {host} offers to tasks ({ports})")
            } else {
                continue;
            };
            let message = format!(
                "port {}/{} {problem}; choose another port for {app}",
                port.port, port.protocol
            );
            return Err(ServicesResponse::invalid(
                &format!("/labels/{PUBLISH}"),
                message,
            ));
        }
        Ok(())
    }

    /// The innermost closed group around an app, once the groups are `changed`.
    fn closed_group(&self, app: &AppId, changed: &GroupChanges) -> Option<GroupId> {
        app.group().ancestors().find(|id| {
            let group = changed
                .get(id)
                .map_or_else(|| self.groups.get(id), Option::as_ref);
            group.is_some_and(|group| group.closed)
        })
    }

    /// Sets `closed` on each target from its groups, and adds the apps whose `closed` changes with
    /// `groups`. The flag is part of an app's definition, so a rolling update applies it.
    pub(in crate::core) fn with_closed(
        &self,
        mut targets: Vec<(AppId, AppTarget)>,
        groups: &GroupChanges,
    ) -> Vec<(AppId, AppTarget)> {
        let is_closed = |app: &AppDefinition| {
            app.has_own_network() && self.closed_group(&app.id, groups).is_some()
        };
        if !groups.is_empty() {
            let named: BTreeSet<AppId> = targets.iter().map(|(id, _)| id.clone()).collect();
            let others = self.apps.values().map(|state| &*state.spec);
            let outdated =
                others.filter(|app| !named.contains(&app.id) && app.closed != is_closed(app));
            targets.extend(outdated.map(|app| (app.id.clone(), AppTarget::defined(app.clone()))));
        }
        for (_, target) in &mut targets {
            if let AppTarget::Defined { app, .. } = target {
                app.closed = is_closed(app);
            }
        }
        targets
    }

    /// A warning if a closed group protects this app less than its owner may expect.
    pub(in crate::core) fn closed_warning(&self, app: &AppDefinition) -> Option<Warning> {
        let group = self.closed_group(&app.id, &GroupChanges::new())?;
        let message = if !app.has_own_network() {
            format!(
                "uses the host network, so the closed group {group} does not protect it; set \
                 \"networks\": [{{\"mode\": \"container/bridge\"}}]"
            )
        } else if self.own_role(app).is_none() && group != GroupId::root() {
            format!(
                "runs in the framework's role {}, so other apps of that role can connect to it although \
                 {group} is closed; set its role to the name of its top-level group",
                self.settings.role
            )
        } else {
            return None;
        };
        Some(Warning {
            path: app.id.to_string(),
            message,
        })
    }

    /// How an app is reached, for `/v2/apps/ID/why`.
    pub(in crate::core) fn network_view(&self, app: &AppDefinition) -> Value {
        json!({
            "names": app.names(&names::domain(&self.settings.name)),
            "published": app.published_ports().map(|port| port.to_string()).collect::<Value>(),
            "routes": self.routes_view(&app.id),
            "closed": app.closed,
        })
    }
}
