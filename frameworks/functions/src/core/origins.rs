//! The port of each HTTP API, which gives its pages an origin of their own.
//!
//! The edge opens the ports. They are stored in the records of the APIs' functions, where earlier
//! versions ignore them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::definitions::routes;
use super::{FunctionsCore, FunctionsSharedState, StoredFunction};
use crate::trigger::Http;

/// The record `function/NAME`.
#[derive(Serialize, Deserialize)]
pub(super) struct FunctionRecord<F> {
    #[serde(flatten)]
    pub(super) function: F,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) ports: BTreeMap<String, u16>,
}

/// The state of an API's own port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ApiOrigin {
    /// The port, once it has one.
    pub port: Option<u16>,
    /// Why the leader does not listen there.
    pub problem: Option<String>,
}

impl FunctionsSharedState {
    pub(super) fn save(&mut self, function: &StoredFunction) {
        let port = |api: &str| Some((api.to_owned(), self.origins.get(api)?.port?));
        let ports = routes(function).filter_map(|(api, _)| port(api)).collect();
        let key = format!("function/{}", function.name);
        self.put(key, &FunctionRecord { function, ports });
    }

    /// The API's URL on its own port, or else on the framework's.
    pub(super) fn url_of(&self, api: &str, route: &Http) -> String {
        let base = self.settings.public_url();
        let origin = self.origins.get(api).filter(|it| it.problem.is_none());
        let Some(port) = origin.and_then(|it| it.port) else {
            return format!("{base}/http/{api}/");
        };
        let parts = base
            .rsplit_once(':')
            .filter(|(_, it)| it.parse::<u16>().is_ok());
        let host = parts.map_or(base.as_str(), |(host, _)| host);
        let stage = route.stage_name().map(|name| format!("{name}/"));
        format!("{host}:{port}/{}", stage.unwrap_or_default())
    }
}

impl FunctionsCore {
    /// Each API with its role and its port.
    pub(crate) fn origins(&self) -> BTreeMap<String, (String, ApiOrigin)> {
        let describe = |api: &String| {
            let origin = self.shared.origins.get(api).cloned().unwrap_or_default();
            Some((
                api.clone(),
                (self.members(api).next()?.role().to_owned(), origin),
            ))
        };
        self.apis.keys().filter_map(describe).collect()
    }

    pub(super) fn set_origins(&mut self, origins: BTreeMap<String, ApiOrigin>) {
        let mut changed = BTreeSet::new();
        for (api, origin) in origins {
            let Some(names) = self.apis.get(&api) else {
                continue;
            };
            let port = origin.port;
            if self
                .shared
                .origins
                .insert(api, origin)
                .and_then(|it| it.port)
                != port
            {
                changed.extend(names);
            }
        }
        for function in changed.into_iter().filter_map(|it| self.functions.get(it)) {
            self.shared.save(&function.stored);
        }
    }
}
