//! Creates, changes and deletes functions, and finds them by name and by route.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::Role;
use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::tasks::AgentFilter;
use http::StatusCode;

use super::function::{FunctionState, StoredFunction};
use super::{FunctionsCore, FunctionsEffect, WatchedListing};
use crate::gateway::RouteMatch;
use crate::internal::definition::{Definition, STACK_TAG, arn, qualified_name, short_name};
use crate::trigger::{Http, Trigger};

const FUNCTIONS_PER_ROLE_MAX: usize = 1000;
/// The master allows a framework 1,000 roles, and one is the framework's own.
const ROLES_MAX: usize = 999;

/// A validated definition.
#[derive(Debug)]
pub struct FunctionChange {
    /// The core sets its id, revision and time.
    pub function: StoredFunction,
    /// The version that the caller read. The change fails if that is no longer current.
    pub previous: Option<Arc<StoredFunction>>,
    /// The contents of each newly watched directory and bucket, by `watch_key`.
    pub baselines: BTreeMap<String, WatchedListing>,
}

pub(crate) fn not_found(name: &str) -> Failure {
    let message = format!(
        "Function not found: {}; see `allot function list`",
        arn(name)
    );
    Failure::new(StatusCode::NOT_FOUND, message)
}

fn conflict(message: String) -> Failure {
    Failure::new(StatusCode::CONFLICT, message)
}

/// Each HTTP trigger, with the name of its API.
pub(super) fn routes(function: &StoredFunction) -> impl Iterator<Item = (&str, &Http)> {
    function
        .definition
        .triggers
        .iter()
        .filter_map(|trigger| match trigger {
            Trigger::Http(route) => Some((route.api.as_deref().unwrap_or(&function.name), route)),
            _ => None,
        })
}

fn buckets(function: &StoredFunction) -> impl Iterator<Item = &str> {
    function
        .definition
        .triggers
        .iter()
        .filter_map(|trigger| match trigger {
            Trigger::S3 { bucket, .. } => Some(bucket.as_str()),
            _ => None,
        })
}

/// Whether workers that were started for `a` can serve `b`. An image's tag may have moved.
fn has_same_workers(a: &StoredFunction, b: &StoredFunction) -> bool {
    let program = |it: &Definition| (it.code.clone(), it.runtime.clone(), it.handler.clone());
    let limits = |it: &Definition| (it.memory_mib, it.cpus, it.timeout_secs, it.needs_host_tmp());
    let (old, new) = (&a.definition, &b.definition);
    !b.is_image()
        && a.host_user == b.host_user
        && old.environment == new.environment
        && old.worker_options == new.worker_options
        && old.tags.get(STACK_TAG) == new.tags.get(STACK_TAG)
        && (program(old), limits(old)) == (program(new), limits(new))
}

type FunctionNameIndex = BTreeMap<String, BTreeSet<String>>;

fn unlist(index: &mut FunctionNameIndex, key: &str, name: &str) {
    if index
        .get_mut(key)
        .is_some_and(|names| names.remove(name) && names.is_empty())
    {
        index.remove(key);
    }
}

impl FunctionsCore {
    pub fn get(&self, name: &str) -> Option<Arc<StoredFunction>> {
        self.functions
            .get(name)
            .map(|function| Arc::clone(&function.stored))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<StoredFunction>> {
        self.functions.values().map(|function| &function.stored)
    }

    pub(super) fn members(&self, api: &str) -> impl Iterator<Item = &Arc<StoredFunction>> {
        let names = self.apis.get(api).into_iter().flatten();
        names.filter_map(|name| Some(&self.functions.get(name)?.stored))
    }

    /// The best route of an API for which `matches` holds, and its function. `API@ROLE` names an
    /// API only in that role.
    pub(crate) fn route(
        &self,
        api: &str,
        matches: impl Fn(&Http) -> Option<RouteMatch>,
    ) -> Option<(Arc<StoredFunction>, RouteMatch)> {
        let key = if self.apis.contains_key(api) {
            api
        } else {
            short_name(api)
        };
        let members = self.members(key);
        let members = members.filter(|it| key == api || qualified_name(key, it.role()) == api);
        let found = members.flat_map(|function| {
            let api_routes = routes(function).filter(move |(name, _)| *name == key);
            api_routes.filter_map(|(_, route)| Some((Arc::clone(function), matches(route)?)))
        });
        found.max_by(|(_, a), (_, b)| a.rank.cmp(&b.rank))
    }

    pub(super) fn define(&mut self, change: FunctionChange) -> Result<(), Failure> {
        let FunctionChange {
            mut function,
            previous,
            baselines,
        } = change;
        let name = function.name.clone();
        let version = |it: &Arc<StoredFunction>| (it.id, it.revision);
        let namesakes = self.candidates(&qualified_name(&name, function.role()));
        if self.get(&name).as_ref().map(version) != previous.as_ref().map(version)
            || previous.is_none() && !namesakes.is_empty()
        {
            return Err(conflict(format!(
                "another request has just changed function {name}; try again"
            )));
        }
        self.check_routes(&function)?;
        match &previous {
            Some(previous)
                if previous.definition == function.definition
                    && has_same_workers(previous, &function) =>
            {
                return Ok(());
            }
            Some(previous) => {
                (function.id, function.revision) = (previous.id, previous.revision + 1)
            }
            None => {
                self.check_room(&function)?;
                (function.id, function.revision) = (self.shared.random.u64(..), 1);
            }
        }
        function.modified_millis = self.shared.now.as_millis();
        self.shared.save(&function);
        self.install(function, baselines).map_err(Failure::invalid)
    }

    fn check_room(&self, function: &StoredFunction) -> Result<(), Failure> {
        let role = Role::parse(function.role()).map_err(Failure::invalid)?;
        match self.roles.get(&role) {
            Some(n) if *n >= FUNCTIONS_PER_ROLE_MAX => Err(Failure::invalid(format!(
                "role {role} has {n} functions, which is the limit; delete some"
            ))),
            None if self.roles.len() >= ROLES_MAX => Err(Failure::invalid(format!(
                "{ROLES_MAX} roles have functions, which is the limit; use one of them"
            ))),
            _ => Ok(()),
        }
    }

    fn check_routes(&self, function: &StoredFunction) -> Result<(), Failure> {
        let method_and_path = |it: &Http| {
            (
                it.method.clone().unwrap_or_else(|| "ANY".into()),
                it.path.clone(),
            )
        };
        for (at, (api, route)) in routes(function).enumerate() {
            let is_same = |(name, other): (&str, &Http)| {
                name == api && method_and_path(other) == method_and_path(route)
            };
            let trigger = Trigger::Http(route.clone());
            if routes(function).take(at).any(is_same) {
                return Err(Failure::invalid(format!(
                    "the route `{trigger}` is given twice; remove one"
                )));
            }
            for other in self
                .members(api)
                .filter(|other| other.name != function.name)
            {
                if other.role() != function.role() {
                    return Err(conflict(format!(
                        "the API {api} belongs to another role; choose another name"
                    )));
                }
                if routes(other).any(is_same) {
                    return Err(conflict(format!(
                        "function {} already has the route `{trigger}` in the API {api}; remove it there",
                        other.name
                    )));
                }
            }
        }
        Ok(())
    }

    /// Makes a new, changed or restored definition current.
    pub(super) fn install(
        &mut self,
        stored: StoredFunction,
        baselines: BTreeMap<String, WatchedListing>,
    ) -> anyhow::Result<()> {
        let (role, stored) = (Role::parse(stored.role())?, Arc::new(stored));
        let name = &stored.name;
        match self.get(name) {
            Some(previous) => self.unindex(&previous),
            None => {
                *self.roles.entry(role.clone()).or_default() += 1;
                self.shared.scheduler.add_role(&role);
                let function = FunctionState::new(Arc::clone(&stored), role, self.shared.now);
                self.functions.insert(name.clone(), function);
            }
        }
        for (api, _) in routes(&stored) {
            self.apis_to_publish.insert(api.to_owned());
            self.apis
                .entry(api.to_owned())
                .or_default()
                .insert(name.clone());
        }
        for bucket in buckets(&stored) {
            self.buckets
                .entry(bucket.to_owned())
                .or_default()
                .insert(name.clone());
        }
        if let Some((function, shared)) = self.touch(name) {
            let previous = std::mem::replace(&mut function.stored, Arc::clone(&stored));
            function.filter = AgentFilter::new(&function.options().constraints)?;
            if !has_same_workers(&previous, &stored) {
                function.replace_workers();
            }
            function.set_triggers(baselines, shared);
        }
        Ok(())
    }

    fn unindex(&mut self, function: &StoredFunction) {
        self.apis_to_publish
            .extend(routes(function).map(|(api, _)| api.to_owned()));
        routes(function).for_each(|(api, _)| unlist(&mut self.apis, api, &function.name));
        buckets(function).for_each(|bucket| unlist(&mut self.buckets, bucket, &function.name));
    }

    pub(super) fn remove(&mut self, name: &str) {
        let Some(mut function) = self.functions.remove(name) else {
            return;
        };
        self.unindex(&function.stored);
        if let Some(at) = function.deadline {
            self.deadlines.remove(&(at, name.to_owned()));
        }
        let wanted = std::mem::take(&mut function.scaling.wanted);
        self.shared.on_wanted(&function, wanted);
        match self.roles.get_mut(&function.role) {
            Some(n) if *n > 1 => *n -= 1,
            _ => drop(self.roles.remove(&function.role)),
        }
        let shared = &mut self.shared;
        for task in function.workers.keys().cloned().collect::<Vec<_>>() {
            function.stop(&task, shared);
        }
        function.reject_calls(|_| true, &not_found(name), shared);
        function.close_maps(&format!("function {name} was deleted"), shared);
        function.delete_events(shared);
        function.delete_triggers(|_| true, shared);
        shared.delete(format!("function/{name}"));
        shared
            .effects
            .push(FunctionsEffect::Forget(function.stored.id));
    }
}
