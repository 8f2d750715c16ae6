//! Tells the master each app's names and routes, from its definition on.

use std::collections::BTreeMap;

use allotment_framework_sdk::Call;
use allotment_routes::internal::wire::{Canary, Route, ServiceDefinition};
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};
use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::definitions::routes::AppRoute;
use crate::core::id::AppId;
use crate::core::response::Warning;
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

    pub(super) fn service_definition(&self, app: &AppDefinition) -> ServiceDefinition {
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

    fn unserved_group(&self, group: &str) -> Option<String> {
        let is_unserved = self.publisher.addresses()?.of_group(group).next().is_none();
        is_unserved.then(|| {
            format!("no agent serves the ingress group {group}; see `allot ingress enable --help`")
        })
    }

    /// For a dry run: the routes that no agent would serve, and those that two of these apps have.
    pub(super) fn route_warnings<'a>(
        &self,
        apps: impl Iterator<Item = &'a AppDefinition>,
    ) -> Vec<Warning> {
        let (mut warnings, mut holders) = (Vec::new(), BTreeMap::new());
        for app in apps {
            for route in app
                .routes()
                .routes
                .into_iter()
                .map(|it| it.route)
                .filter(|it| it.blocked.is_empty())
            {
                let schemes = [("http", route.serves_http), ("https", route.serves_https)]
                    .into_iter()
                    .filter(|it| it.1);
                let keys = schemes.map(|(scheme, _)| {
                    (scheme, route.group.clone(), route.name(), route.path_match)
                });
                let other = keys
                    .map(|key| *holders.entry(key).or_insert(&app.id))
                    .filter(|it| **it != app.id)
                    .last();
                let duplicate = other.map(|it| {
                    format!(
                        "{it} also has the route {}, so only one is published",
                        route.name()
                    )
                });
                let messages = duplicate
                    .into_iter()
                    .chain(self.unserved_group(&route.group));
                warnings.extend(messages.map(|message| Warning {
                    path: app.id.to_string(),
                    message,
                }));
            }
        }
        warnings.dedup();
        warnings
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
            } else {
                lines.extend(self.unserved_group(group));
            }
        }
        lines.dedup();
        lines
    }
}
