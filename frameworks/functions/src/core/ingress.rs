//! Gives each HTTP API its host names in the ingress.
//!
//! The ingress forwards to this process, and puts a signed prefix before each path. Only requests
//! with that prefix are believed to have the API's own origin, and a true `X-Forwarded-For`.

use std::collections::BTreeSet;

use allotment_framework_sdk::Call;
use allotment_routes::internal::wire::{Route, ServiceDefinition};
use allotment_routes::route::parse_host;
use allotment_routes::{MASTER_AGENT_ID, ROUTES_EXECUTOR_ID};

use super::FunctionsCore;
use super::definitions::routes;

impl FunctionsCore {
    pub(super) fn on_route_status(&mut self, data: &[u8]) {
        if self.publisher.on_status(data).has_new_addresses {
            self.apis_to_publish.extend(self.apis.keys().cloned());
        }
    }

    pub(super) fn publish_routes(&mut self) {
        for api in std::mem::take(&mut self.apis_to_publish) {
            self.publisher.set(&api, self.api_definition(&api));
            if !self.apis.contains_key(&api) {
                self.shared.origins.remove(&api);
            }
        }
        for data in self.publisher.take_messages() {
            if let (Ok(agent), Ok(executor)) = (MASTER_AGENT_ID.parse(), ROUTES_EXECUTOR_ID.parse())
            {
                self.shared.scheduler.send(Call::Message {
                    agent,
                    executor,
                    data,
                });
            }
        }
    }

    /// `None` if the API has no host.
    fn api_definition(&self, api: &str) -> Option<ServiceDefinition> {
        let role = self.members(api).next()?.role().to_owned();
        let triggers = self.members(api).flat_map(|function| routes(function));
        let named = triggers
            .filter(|(name, _)| *name == api)
            .filter_map(|(_, route)| route.host.clone());
        let domain = self.publisher.addresses().map(|it| &it.functions_domain);
        let automatic = domain
            .filter(|it| !it.is_empty())
            .map(|domain| format!("{}.{domain}", api.replace('@', "--")));
        let hosts = BTreeSet::from_iter(
            named
                .chain(automatic)
                .filter_map(|host| parse_host(&host).ok()),
        );
        let settings = &self.shared.settings;
        let route = |host| Route {
            framework_address: settings
                .url
                .rsplit("://")
                .next()
                .unwrap_or_default()
                .trim_end_matches('/')
                .to_owned(),
            add_prefix: settings.signer.sign(&format!("/ingress/{api}")),
            ..Route::for_host(host)
        };
        (!hosts.is_empty()).then(|| ServiceDefinition {
            key: api.to_owned(),
            kind: "function API".to_owned(),
            role,
            routes: hosts.into_iter().map(route).collect(),
            ..ServiceDefinition::default()
        })
    }
}
