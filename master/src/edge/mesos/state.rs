//! Reads the state from the core page by page, filters it by the caller's permissions, and encodes
//! it on another thread.

use std::collections::BTreeSet;
use std::sync::Arc;

use allotment_client::mesos::Failure;
use allotment_proto::allot::RoleView;
use allotment_security::{Caller, Object, Right};
use http::StatusCode;
use tonic::Status;

use super::super::access::gate::AuthenticatedCall;
use super::super::grpc::reply_mismatch;
use super::{MesosApi, failure, set_mesos_version, unavailable};
use crate::internal::core::state::{
    MasterFrameworkRow, MasterStateCursor, MasterStatePage, MasterStateParts, MasterTaskRow,
    StateQuery,
};
use crate::internal::core::{MasterReply, MasterRequest};

pub(super) fn can_view_role(caller: &Caller, role: &str) -> bool {
    caller.can(Right::View, Object::Role(role))
}

pub(super) fn can_view_task(caller: &Caller, task: &MasterTaskRow) -> bool {
    let owner = task.owner.as_deref();
    caller.can_access_task(Right::View, task.id.as_str(), task.role.as_str(), owner)
}

pub(super) fn can_view_framework(caller: &Caller, framework: &MasterFrameworkRow) -> bool {
    let mut roles = framework.roles.iter();
    caller.can(Right::View, Object::Cluster)
        || roles.any(|role| can_view_role(caller, role.as_str()))
}

/// Removes other teams' data from a visible framework.
pub(super) fn restrict_framework(caller: &Caller, framework: &mut MasterFrameworkRow) {
    framework
        .held
        .retain(|(role, ..)| can_view_role(caller, role.as_str()));
    if !framework
        .roles
        .iter()
        .all(|role| can_view_role(caller, role.as_str()))
    {
        framework.offer_constraints = None;
    }
}

/// Removes everything that the caller may not view.
///
/// Agents are visible to everyone who may view anything, as in the native API. A shared framework
/// is visible to those who have tasks in it.
fn restrict(caller: &Caller, state: &mut MasterStatePage) {
    if caller.can(Right::View, Object::Cluster) {
        return;
    }
    state.tasks.retain(|task| can_view_task(caller, task));
    state
        .offers
        .retain(|offer| can_view_role(caller, offer.role.as_str()));
    state
        .executors
        .retain(|executor| can_view_role(caller, executor.role.as_str()));
    let with_tasks: BTreeSet<_> = state.tasks.iter().map(|task| &task.framework).collect();
    state
        .frameworks
        .retain(|f| with_tasks.contains(&f.id) || can_view_framework(caller, f));
    for framework in &mut state.frameworks {
        restrict_framework(caller, framework);
    }
    let is_own = |f: &&MasterFrameworkRow| {
        !f.roles.is_empty()
            && f.roles
                .iter()
                .all(|role| can_view_role(caller, role.as_str()))
    };
    let own_frameworks = state.frameworks.iter().filter(is_own);
    let own_frameworks: BTreeSet<&str> = own_frameworks
        .map(|framework| framework.id.as_str())
        .collect();
    state.operations.retain(|operation| {
        operation
            .framework_id
            .as_ref()
            .is_some_and(|id| own_frameworks.contains(id.value.as_str()))
    });
}

fn add_ancestors(roles: &mut Vec<RoleView>) {
    let listed: BTreeSet<&str> = roles.iter().map(|role| role.name.as_str()).collect();
    let ancestors = listed
        .iter()
        .flat_map(|name| name.match_indices('/').map(|(at, _)| &name[..at]));
    let missing: BTreeSet<&str> = ancestors.filter(|name| !listed.contains(name)).collect();
    let implicit = missing.into_iter().map(|name| RoleView {
        name: name.to_owned(),
        weight: 1.0,
        ..Default::default()
    });
    roles.extend(Vec::from_iter(implicit));
    roles.sort_by(|a, b| a.name.cmp(&b.name));
}

fn expect_state_page(reply: Result<MasterReply, Status>) -> Result<MasterStatePage, Failure> {
    match reply.map_err(failure)? {
        MasterReply::State(page) => Ok(*page),
        _ => Err(reply_mismatch().into()),
    }
}

impl MesosApi {
    /// Reads parts of the state, and calls `encode` with what the caller may see.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        call: &Arc<AuthenticatedCall>,
        parts: MasterStateParts,
        encode: impl FnOnce(MasterStatePage) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let first = |query| self.core().request(MasterRequest::State(query));
        self.read_with(call, parts, first, encode).await
    }

    /// Like [`Self::read`], with another request for the first page.
    pub(super) async fn read_with<
        T: Send + 'static,
        F: Future<Output = Result<MasterReply, Status>>,
    >(
        &self,
        call: &Arc<AuthenticatedCall>,
        parts: MasterStateParts,
        first: impl FnOnce(StateQuery) -> F,
        encode: impl FnOnce(MasterStatePage) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let permit = Arc::clone(&self.readers).acquire_owned().await;
        let cursor = MasterStateCursor::Start;
        let mut state = expect_state_page(first(StateQuery { parts, cursor }).await)?;
        while let Some(cursor) = state.next.take() {
            let next = MasterRequest::State(StateQuery { parts, cursor });
            let page = expect_state_page(self.core().request(next).await)?;
            if page.master.id != state.master.id {
                return Err(unavailable(
                    "the leader changed during the request; try again",
                ));
            }
            state.append(page);
        }
        set_mesos_version(&mut state.master);
        let call = Arc::clone(call);
        let encoded = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            restrict(&call.caller, &mut state);
            encode(state)
        });
        let to_failure = |error: tokio::task::JoinError| {
            Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
        };
        encoded.await.map_err(to_failure)
    }

    /// The roles that the caller may see, including the ancestors of those in use.
    pub(super) async fn roles(&self, call: &AuthenticatedCall) -> Result<Vec<RoleView>, Failure> {
        let MasterReply::Roles(mut roles) = self
            .core()
            .request(MasterRequest::ListRoles)
            .await
            .map_err(failure)?
        else {
            return Err(reply_mismatch().into());
        };
        add_ancestors(&mut roles);
        roles.retain(|role| can_view_role(&call.caller, &role.name));
        Ok(roles)
    }
}
