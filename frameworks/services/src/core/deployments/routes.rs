//! Tells the master each app's names and routes, from its definition on.

use std::collections::BTreeMap;

use allotment_framework_sdk::Call;
use allotment_routes::wire::{Canary, Route, ServiceDefinition};
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};
use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::definitions::routes::AppRoute;
use crate::core::id::AppId;
use crate::core::{ServicesCore, names};

impl ServicesCore {
    /// Sends the definitions of the apps that may have changed in this step.
    pub(in crate::core) fn publish_routes(&mut self) {
        for app in std::mem::take(&mut self.apps_to_publish) {
            let definition = self
                .apps
                .get(&app)
                .map(|state| self.service_definition(&state.spec));
            self.publisher.set(app.as_str(), definition);
        }
        for data in self.publisher.take_messages() {
            if let (Ok(agent), Ok(executor)) = (MASTER_AGENT_ID.parse(), ROUTES_EXECUTOR_ID.parse())
            {
                self.call(Call::Message {
                    agent,
                    executor,
                    data,
                });
            }
        }
    }

    pub(in crate::core) fn on_route_status(&mut self, data: &[u8]) {
        for counts in self.publisher.on_status(data).traffic {
            self.on_traffic(&counts);
        }
    }

    fn service_definition(&self, app: &AppDefinition) -> ServiceDefinition {
        let mut all_names = app.names(&names::domain(&self.settings.name)).into_iter();
        let mut definition = ServiceDefinition {
            key: app.id.to_string(),
            kind: app.kind().to_owned(),
            role: self.role_of(app).to_string(),
            name: all_names.next().unwrap_or_default(),
            aliases: all_names.collect(),
            ..ServiceDefinition::default()
        };
        let own = app.routes();
        definition.warnings = own
            .warnings
            .iter()
            .chain(&own.errors)
            .map(|(label, message)| format!("{label} {message}"))
            .collect();
        if own.routes.is_empty() {
            return definition;
        }
        for AppRoute { route, target } in &own.routes {
            let port = target.common_port(app).unwrap_or(0).into();
            definition.routes.push(Route {
                service: definition.name.clone(),
                port,
                ..route.clone()
            });
        }
        self.add_task_ports(app, &own.routes, &mut definition.routes);
        definition.wants_traffic = app
            .labels
            .contains_key(crate::core::options::AUTOSCALE_REQUESTS);
        if let Some((watch, trial)) = self.trial(&app.id) {
            let tasks = self
                .canaries(&app.id, watch)
                .filter_map(|it| it.task.as_ref())
                .flat_map(|task| task.live());
            definition.wants_traffic = true;
            definition.canary = Some(Canary {
                id: watch.config.0,
                tasks: tasks.map(|(task, _)| task.to_string()).collect(),
                percent: trial.plan.traffic_percent,
            });
        }
        definition
    }

    /// Lists the tasks that listen on another port than a route's: those of a version with another
    /// port, and those whose port follows from their host port.
    fn add_task_ports(&self, app: &AppDefinition, own: &[AppRoute], routes: &mut [Route]) {
        let config = app.version_info.last_config_change_at;
        let mut by_config = BTreeMap::new();
        let has_fixed_ports = routes.iter().all(|route| route.port != 0);
        for instance in self
            .instances_of(&app.id)
            .filter(|it| !has_fixed_ports || it.config() != config)
        {
            let Some(task) = &instance.task else { continue };
            let earlier = by_config
                .entry(instance.config())
                .or_insert_with(|| instance.app.routes().routes);
            for (current, route) in own.iter().zip(&mut *routes) {
                let same = earlier.iter().find(|it| it.route.name() == route.name());
                let port = same
                    .unwrap_or(current)
                    .target
                    .port(&instance.app, &task.ports)
                    .unwrap_or(0)
                    .into();
                if port != route.port {
                    route
                        .task_ports
                        .extend(task.live().map(|(id, _)| (id.to_string(), port)));
                }
            }
        }
    }

    fn published_routes(&self, app: &AppId) -> &[Route] {
        self.publisher
            .get(app.as_str())
            .map_or(&[], |definition| &definition.routes)
    }

    /// An app's routes, for `/v2/apps/ID/why`.
    pub(in crate::core) fn routes_view(&self, app: &AppId) -> Value {
        json!(Vec::from_iter(
            self.published_routes(app).iter().map(Route::name)
        ))
    }

    /// The lines in `allot why` about routes that get no requests.
    pub(in crate::core) fn explain_routes(&self, app: &AppId) -> Vec<String> {
        let mut lines = self.publisher.problems(app.as_str()).to_vec();
        for route in self.published_routes(app) {
            let (name, group) = (route.name(), &route.group);
            if !route.blocked.is_empty() {
                lines.push(format!(
                    "the route {name} is not published: {}",
                    route.blocked
                ));
            } else if self
                .publisher
                .addresses()
                .is_some_and(|it| it.of_group(group).next().is_none())
            {
                lines.push(format!(
                    "no agent serves the ingress group {group}; see `allot ingress enable --help`"
                ));
            }
        }
        lines.dedup();
        lines
    }
}
