//! The operations common to all APIs: finding a function, storing code, and defining a function.
//!
//! `view` in a function's role shows it without its environment. Everything else needs `run` there.
//! The function of a map or an executor belongs to its user.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use allotment_framework_sdk::Role;
use allotment_framework_sdk::runtime::Failure;
use allotment_framework_sdk::security::{
    AuthContext, Caller, Object, Peer, PeerCertificate, Right, teams,
};
use axum::extract::{ConnectInfo, FromRequestParts};
use bytes::Bytes;
use http::StatusCode;
use http::request::Parts;

use super::lambda::LambdaApiError;
use super::{FunctionsLeader, FunctionsProcess, scan};
use crate::internal::core::{
    FunctionAction, FunctionChange, FunctionsRequest, ListingRequest, StoredFunction, choose,
    not_found, watch_key,
};
use crate::internal::definition::{
    Code, DEFINITION_LEN_MAX, Definition, DefinitionFormat, FunctionView, parse_reference,
    qualified_name, short_name,
};
use crate::link::CallOutcome;
use crate::trigger::Trigger;
use crate::worker::MAP_DIRECTORY;

/// An authenticated request on the leader.
pub(super) struct FunctionsApiCall {
    pub(super) process: Arc<FunctionsProcess>,
    pub(super) leader: FunctionsLeader,
    pub(super) caller: Caller,
    pub(super) auth: AuthContext,
    peer: Peer,
}

impl FromRequestParts<Arc<FunctionsProcess>> for FunctionsApiCall {
    type Rejection = LambdaApiError;

    async fn from_request_parts(
        request: &mut Parts,
        process: &Arc<FunctionsProcess>,
    ) -> Result<Self, LambdaApiError> {
        let known = &mut request.extensions;
        let leader = known.remove().or_else(|| process.leading());
        match (leader, known.remove(), known.remove(), known.remove()) {
            (Some(leader), Some(caller), Some(auth), Some(ConnectInfo(peer))) => Ok(Self {
                process: Arc::clone(process),
                leader,
                caller,
                auth,
                peer,
            }),
            _ => {
                Err(Failure::unavailable("this process is no longer the leader; try again").into())
            }
        }
    }
}

impl FunctionsApiCall {
    fn may(&self, right: Right, role: &str) -> Result<(), Failure> {
        let allowed = self.caller.may(right, Object::Role(role));
        allowed.map_err(|reason| Failure::denied(&self.caller, &reason))
    }

    /// The functions of all roles that `NAME` or `NAME@ROLE` may mean.
    pub(super) async fn candidates(&self, name: &str) -> Result<Vec<Arc<StoredFunction>>, Failure> {
        let name = parse_reference(name).map_err(Failure::invalid)?;
        self.auth.about(format!("function {name}"));
        self.leader
            .handle
            .peek(move |core| core.candidates(&name))
            .await
    }

    pub(super) async fn find(
        &self,
        name: &str,
        right: Right,
    ) -> Result<Arc<StoredFunction>, Failure> {
        let function = self.find_in_role(name, right).await?;
        if right != Right::View {
            self.check_owner(&function)?;
        }
        Ok(function)
    }

    /// Like [`Self::find`] for `run`, but an operator also gets another user's map or executor.
    pub(super) async fn find_to_operate(&self, name: &str) -> Result<Arc<StoredFunction>, Failure> {
        let function = self.find_in_role(name, Right::Run).await?;
        if self.may(Right::Operate, function.role()).is_err() {
            self.check_owner(&function)?;
        }
        Ok(function)
    }

    fn check_owner(&self, function: &StoredFunction) -> Result<(), Failure> {
        if !function.is_closed_to(&self.caller) {
            return Ok(());
        }
        let reason = format!(
            "function {} is another user's map or Python executor; you can only view it, and an operator can delete it",
            function.name
        );
        Err(Failure::new(StatusCode::FORBIDDEN, reason))
    }

    async fn find_in_role(&self, name: &str, right: Right) -> Result<Arc<StoredFunction>, Failure> {
        let candidates = self.candidates(name).await?;
        if let Some(function) = choose(&candidates, &self.caller, right)? {
            return Ok(function);
        }
        // Clients read a name to learn whether it is free, and in the caller's own team it is.
        let is_free =
            right == Right::View && !name.contains('@') && self.caller.roles().next().is_some();
        if let Some(other) = candidates.first().filter(|_| !is_free) {
            self.may(right, other.role())?;
        }
        Err(not_found(name))
    }

    pub(super) async fn act(
        &self,
        name: &str,
        action: FunctionAction,
    ) -> Result<CallOutcome, Failure> {
        let function = match action {
            FunctionAction::Remove => self.find_to_operate(name).await?,
            _ => self.find(name, Right::Run).await?,
        };
        self.leader
            .handle
            .ask(FunctionsRequest::On(function, action))
            .await?
    }

    pub(super) async fn views(&self, name: Option<String>) -> Result<Vec<FunctionView>, Failure> {
        let caller = self.caller.clone();
        self.leader
            .handle
            .inspect(move |core| core.views(name.as_deref(), &caller))
            .await
    }

    pub(super) async fn view(&self, name: &str) -> Result<FunctionView, Failure> {
        let function = self.find(name, Right::View).await?;
        self.views(Some(function.reference()))
            .await?
            .pop()
            .ok_or_else(|| not_found(name))
    }

    /// The role that was named, else the caller's only team, else the framework's own.
    pub(super) fn role(&self, named: Option<&str>) -> Result<String, Failure> {
        let (teams, default_role) = (
            BTreeSet::from_iter(self.caller.roles()),
            self.process.role().as_str(),
        );
        let role = match (named, teams.first()) {
            (Some(role), _) => role,
            (None, Some(only)) if teams.len() == 1 => only,
            (None, Some(_)) if self.may(Right::Run, default_role).is_err() => {
                return Err(Failure::invalid(format!(
                    "you can use several roles ({}): choose one with --role, or with the tag allot:role",
                    Vec::from_iter(teams).join(", ")
                )));
            }
            (None, _) => default_role,
        };
        Role::parse(role).map_err(Failure::invalid)?;
        self.may(Right::Run, role)?;
        Ok(role.to_owned())
    }

    /// Stores an archive for a role that the caller may use, and returns its hash.
    pub(super) async fn upload(&self, role: &str, archive: Bytes) -> Result<String, Failure> {
        let (role, archives) = (role.to_owned(), Arc::clone(&self.leader.state.archives));
        let wanted = role.clone();
        let used = self.leader.handle.peek(move |core| {
            let role_functions = core.all().filter(|function| function.role() == wanted);
            role_functions
                .filter_map(|function| match &function.definition.code {
                    Code::Zip(hash) => Some(hash.clone()),
                    Code::Image { .. } => None,
                })
                .collect()
        });
        let used = used.await?;
        let directory = archives.directory(&role);
        let added = tokio::task::spawn_blocking(move || archives.add(&role, &archive, &used)).await;
        let hash = added
            .map_err(|_| Failure::invalid("Could not unzip uploaded file; check the archive"))??;
        // The whole directory, because old archives may have been deleted.
        let mirrored = self.process.service.directory.mirror(&directory).await;
        mirrored.map_err(|error| Failure::unavailable(error.to_string()))?;
        Ok(hash)
    }

    /// Creates a function, or replaces `previous`. The definition may be in either format.
    pub(super) async fn define(
        &self,
        name: &str,
        mut definition: Definition,
        previous: Option<Arc<StoredFunction>>,
    ) -> Result<FunctionView, Failure> {
        previous.iter().try_for_each(|it| self.check_owner(it))?;
        let previous_role = previous
            .as_ref()
            .map(|previous| self.role(Some(previous.role())))
            .transpose()?;
        let role = self.role(definition.role.as_deref().or(previous_role.as_deref()))?;
        let reference = qualified_name(name, &role);
        if name.contains('@') && parse_reference(name).ok().as_ref() != Some(&reference) {
            return Err(Failure::invalid(format!(
                "the name {name} is not one of the role {role}; omit the part after @, or set that role"
            )));
        }
        if let Some(previous_role) = previous_role.filter(|previous_role| *previous_role != role) {
            return Err(Failure::invalid(format!(
                "function {name} is in role {previous_role}; to move it to {role}, delete it and create it again, or name a second one {reference}"
            )));
        }
        definition.role = Some(role.clone());
        definition.validate().map_err(Failure::invalid)?;
        if serde_json::to_vec(&definition).is_ok_and(|json| json.len() > DEFINITION_LEN_MAX) {
            return Err(Failure::invalid(format!(
                "the definition is larger than {DEFINITION_LEN_MAX} bytes; shorten it"
            )));
        }
        DefinitionFormat::accept(&mut definition).map_err(Failure::invalid)?;
        let host_user = definition.worker_options.host_user.clone();
        if let Some(account) = &host_user {
            let allowed = self.caller.may_run_as(account);
            allowed.map_err(|reason| Failure::denied(&self.caller, &reason))?;
        }
        self.check_framework(&role).await?;
        let config = &self.process.service.config;
        let mut code_len = 0;
        if let Code::Zip(hash) = &definition.code {
            config
                .runtimes
                .get(&definition.runtime)
                .map_err(Failure::invalid)?;
            code_len = self
                .leader
                .state
                .archives
                .touch(&role, hash)
                .map_err(|error| {
                    Failure::invalid(format!(
                        "role {role} has no archive {hash} ({error}); upload the code again"
                    ))
                })?;
        }
        // With the team's account, a teammate's task could change the files of a map's workers.
        let has_own_files =
            definition.is_private() && !definition.environment.contains_key(MAP_DIRECTORY);
        let own = self
            .caller
            .name()
            .filter(|it| has_own_files && self.caller.may_run_as(it).is_ok());
        let team = || teams::account(if role == "*" { "functions" } else { &role });
        let account = own.map_or_else(team, str::to_owned);
        // An operator who changes a team's function must not lend its code the framework's user.
        let is_trusted = self.caller.may_run_as(&config.launch.user).is_ok()
            && previous.as_ref().is_none_or(|it| it.host_user.is_none());
        let unique_name = match &previous {
            Some(previous) => previous.name.clone(),
            None => {
                let namesakes = self.candidates(short_name(name)).await?;
                if namesakes.iter().any(|it| it.role() == role) {
                    return Err(exists(name));
                }
                let is_first = namesakes.is_empty();
                if is_first {
                    short_name(name)
                } else {
                    &reference
                }
                .to_owned()
            }
        };
        let has_routes = (definition.triggers.iter()).any(|it| matches!(it, Trigger::Http(_)));
        let function = Arc::new(StoredFunction {
            name: unique_name,
            id: 0,
            revision: 0,
            definition,
            owner: self.caller.name().map(str::to_owned),
            host_user: host_user.or_else(|| (!is_trusted).then_some(account)),
            modified_millis: 0,
            code_len,
        });
        let baselines = self.baselines(&function, previous.as_deref()).await?;
        let change = FunctionChange {
            function: Arc::unwrap_or_clone(function),
            previous,
            baselines,
        };
        self.leader
            .handle
            .ask(FunctionsRequest::Define(Box::new(change)))
            .await??;
        if has_routes {
            self.process.service.origin_updates.wait().await;
        }
        self.view(&reference).await
    }

    /// Lists what new triggers watch, so that exactly the changes after this request fire.
    async fn baselines(
        &self,
        function: &Arc<StoredFunction>,
        previous: Option<&StoredFunction>,
    ) -> Result<BTreeMap<String, crate::internal::core::WatchedListing>, Failure> {
        let known = previous.into_iter().flat_map(|it| {
            it.definition
                .triggers
                .iter()
                .map(move |trigger| watch_key(it, trigger))
        });
        let (known, mut baselines) = (BTreeSet::from_iter(known.flatten()), BTreeMap::new());
        for trigger in &function.definition.triggers {
            if let Some(key) = watch_key(function, trigger).filter(|key| !known.contains(key)) {
                let scan = ListingRequest {
                    function: Arc::clone(function),
                    trigger: trigger.clone(),
                    only: None,
                };
                let entries = scan::list(&scan, &self.process.service.config.launch.user).await;
                baselines.insert(key, entries.map_err(Failure::invalid)?);
            }
        }
        Ok(baselines)
    }

    /// If the framework may not use one of its roles, the master rejects all of them.
    async fn check_framework(&self, role: &str) -> Result<(), Failure> {
        let Some(local_identity) = self
            .process
            .config
            .credentials
            .material()
            .and_then(|it| it.identity())
        else {
            return Ok(());
        };
        let peer = Peer {
            certified: PeerCertificate::Somebody(Arc::new(local_identity)),
            ..self.peer.clone()
        };
        let local_identity = self.process.guard.door(Some(&peer), None).caller().await?;
        local_identity
            .may(Right::Run, Object::Role(role))
            .map_err(|reason| Failure::new(StatusCode::FORBIDDEN, reason.to_string()))
    }
}

pub(super) fn exists(name: &str) -> Failure {
    let message = format!("Function already exist: {name}; update it, or choose another name");
    Failure::new(StatusCode::CONFLICT, message)
}
