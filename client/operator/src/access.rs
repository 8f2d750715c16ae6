//! Reads and changes principals, permissions and teams.

use allotment_proto::allot::access_client::AccessClient;
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{
    AccessView, CallerView, ChangeAccessRequest, ChangeAccessResponse, ListAccessRequest,
    WhoAmIRequest,
};
use allotment_security::teams;
use allotment_security::{Caller, Object, PrincipalKind, Right};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

use crate::ClusterClient;
use crate::leader::LeaderChannel;
use crate::rpc::PeerComponent;

/// A client of the leader's access control API.
pub async fn client(ctx: &ClusterClient) -> anyhow::Result<AccessClient<LeaderChannel>> {
    Ok(AccessClient::new(ctx.leader().await?))
}

pub async fn list(ctx: &ClusterClient) -> anyhow::Result<AccessView> {
    let answer = client(ctx).await?.list(ListAccessRequest {}).await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}

/// The caller's identity and permissions, as the masters see them.
pub async fn who_am_i(ctx: &ClusterClient) -> anyhow::Result<CallerView> {
    let answer = client(ctx).await?.who_am_i(WhoAmIRequest {}).await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}

/// The caller that the masters describe. The servers enforce its permissions.
pub fn caller_of(view: &CallerView) -> Caller {
    let rights = view.rights.iter();
    let grants = rights.filter_map(|right| right.parse().ok()).collect();
    match &view.name {
        _ if view.unlimited() => Caller::anybody(),
        Some(name) if view.kind() == PrincipalKind::Program.as_str() => {
            Caller::new(PrincipalKind::Program, name, grants)
        }
        Some(name) => Caller::new(PrincipalKind::User, name, grants),
        None => Caller::anonymous(grants),
    }
}

pub async fn change(ctx: &ClusterClient, change: Change) -> anyhow::Result<ChangeAccessResponse> {
    let change = Some(change);
    let answer = client(ctx)
        .await?
        .change(ChangeAccessRequest { change })
        .await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}

#[derive(Debug, Serialize)]
pub struct TeamRow {
    pub name: String,
    pub unix_user: String,
    pub members: Vec<String>,
}

/// The teams. A member is a principal that has all of a team's permissions.
pub fn teams_of(access: &AccessView) -> Vec<TeamRow> {
    let team = |name: &String| {
        let rights = teams::grants(name).map(|grant| grant.to_string());
        let principals = access.principals.iter();
        let members = principals.filter(|p| rights.iter().all(|right| p.rights.contains(right)));
        TeamRow {
            name: name.clone(),
            unix_user: teams::account(name),
            members: members.map(|member| member.name.clone()).collect(),
        }
    };
    access.teams.iter().map(team).collect()
}

/// Creates a team's app group, with `enforceRole` set. The request has neither `apps` nor `groups`,
/// so the contents of an existing group stay unchanged.
pub async fn create_group(ctx: &ClusterClient, team: &str) -> anyhow::Result<()> {
    let url = format!("{}/v2/groups/{team}", ctx.services_url().await?);
    let body = json!({"id": format!("/{team}"), "enforceRole": true}).to_string();
    let reply = crate::http::request(
        PeerComponent::Services,
        Method::PUT,
        &url,
        Some(body.into()),
    )
    .await?;
    reply.ok().map(drop)
}

/// The top-level paths on which the caller has the `run` permission, except `batch` and `pools`.
pub fn stack_teams(caller: &Caller) -> std::collections::BTreeSet<String> {
    let grants = caller.grants().iter();
    let paths = grants.filter_map(|grant| Some(grant.to_string().split_once(":/")?.1.to_owned()));
    paths
        .filter(|path| !path.contains('/') && !["batch", "pools"].contains(&path.as_str()))
        .filter(|team| caller.can(Right::Run, Object::App(&format!("/{team}"))))
        .collect()
}
