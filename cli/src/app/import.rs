//! `allot app import`: creates or updates the group of a Compose file, and stores its secrets.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_operator::apps::AppsRequest;
use allotment_operator::{access, secret};
use allotment_proto::internal::allot::FindDataRequest;
use allotment_security::rights::Scope;
use allotment_security::{Grant, Object, Right, teams};
use allotment_services::compose::{self, GroupStorage, Imported};
use allotment_services::core::id::resolve;
use allotment_services::internal::import_for_cluster;
use anyhow::Context as _;
use hyper::Method;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::api::{ServicesApiClient, checked_id, group_path};
use super::{AppChangeFlags, bytes_of};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::inventory::ask_agents;
use crate::output::{self, OutputFormat};

const FIND_TIMEOUT: Duration = Duration::from_secs(10);

/// The group below the caller's team, if they may not run apps in this one or below it.
async fn group_of_team(ctx: &CliContext, group: &str) -> Option<String> {
    let caller = access::caller_of(&access::who_am_i(ctx).await.ok()?);
    let is_member = |team: &str| {
        teams::grants(team)
            .iter()
            .all(|it| caller.grants().contains(it))
    };
    let own = caller.grants().iter().find_map(|grant| match grant {
        Grant::Do(Right::Run, Scope::Role(role)) if role != "batch" && is_member(role) => {
            Some(role)
        }
        _ => None,
    });
    let is_below = |it: &Grant| matches!(it, Grant::Do(_, Scope::App(path)) if path.starts_with(&format!("{group}/")));
    let is_denied =
        !caller.can(Right::Run, Object::App(group)) && !caller.grants().iter().any(is_below);
    is_denied.then_some(format!("{}{group}", own?))
}

/// Converts a file and prints the notes. With a cluster, its group's data decides the volumes.
pub(super) async fn read(
    cluster: Option<(&CliContext, &ServicesApiClient, AppChangeFlags)>,
    file: &str,
    name: Option<&str>,
) -> anyhow::Result<Imported> {
    let bytes = bytes_of(file)?;
    let here = std::env::current_dir().context("cannot read the current directory")?;
    let path = here.join(if file == "-" { "stdin" } else { file });
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let around = compose::ComposeContext {
        directory: path.parent().unwrap_or(&here),
        variables: variables.collect(),
        name,
    };
    let mut imported =
        compose::import(&bytes, &around).map_err(|reason| rejected(file, &reason))?;
    let group = imported.group["id"].as_str().unwrap_or_default();
    if let Some((ctx, ..)) = cluster.filter(|_| name.is_none())
        && let Some(own) = group_of_team(ctx, group).await
    {
        let message = format!(
            "you may not run apps in {group}; to import {file} for your team, pass `--name {own}`"
        );
        return Err(CliError::Denied(message).into());
    }
    // A framework of release 0.2.0 does not have this route.
    if let Some((ctx, api, change)) = cluster
        && let Some(mut present) = api
            .find(&format!("/v1/storage/{}", checked_id(group)?))
            .await?
    {
        // Nor does one of release 0.3.0 have the other.
        if present["images"].is_object() {
            let apps = imported.group["apps"].as_array().map_or(&[][..], |it| it);
            present["images"] = super::image_volumes::declarations(api, group, apps).await?;
        }
        present["isForced"] = change.force.into();
        let convert = |present: &Value| -> anyhow::Result<Imported> {
            let present =
                GroupStorage::deserialize(present).context("cannot read the group's storage")?;
            Ok(import_for_cluster(&bytes, &around, &present)
                .map_err(|reason| rejected(file, &reason))?)
        };
        imported = convert(&present)?;
        let sources = sources_of(&imported.group);
        if let Some(host_user) = present["hostUser"].as_str().filter(|_| !sources.is_empty()) {
            let host_user = Some(host_user.to_owned());
            present["agents"] = find_data(ctx, &FindDataRequest { host_user, sources })
                .await?
                .into();
            imported = convert(&present)?;
        }
    }
    for note in &imported.notes {
        output::note(note);
    }
    Ok(imported)
}

/// The host paths and the names of the volumes that a group's apps mount.
fn sources_of(group: &Value) -> Vec<String> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let mut sources = BTreeSet::new();
    for container in items(&group["apps"]).iter().map(|it| &it["container"]) {
        let paths = items(&container["volumes"]);
        sources.extend(
            paths
                .iter()
                .filter_map(|it| it["hostPath"].as_str())
                .map(str::to_owned),
        );
        let mounts = items(&container["docker"]["parameters"]);
        let mounts = mounts.iter().filter(|it| it["key"] == "volume");
        sources.extend(
            mounts
                .filter_map(|it| it["value"].as_str()?.split(':').next())
                .map(str::to_owned),
        );
    }
    sources.into_iter().collect()
}

/// Each agent's answer. There is none if the agents cannot be asked from here.
async fn find_data(ctx: &CliContext, request: &FindDataRequest) -> anyhow::Result<Vec<Value>> {
    let agents = allotment_operator::node::agents(ctx).await?;
    let answers = ask_agents(&agents, FIND_TIMEOUT, async |node| {
        node.find(request.clone()).await
    })
    .await;
    let cause = match answers.first() {
        _ if answers.iter().any(|it| matches!(it, Ok(None))) => {
            Some("some are of an earlier release".to_owned())
        }
        Some(Err(error)) if answers.iter().all(Result::is_err) => Some(format!("{error:#}")),
        _ => None,
    };
    if let Some(cause) = cause {
        output::note(&format!(
            "cannot ask the agents where the data is ({cause}), so a new service may get an empty directory; pin one whose data exists with a `node.hostname` constraint"
        ));
        return Ok(Vec::new());
    }
    let all = agents.iter().zip(answers).map(|(agent, answer)| {
        let (is_silent, found) = (answer.is_err(), answer.ok().flatten().unwrap_or_default());
        json!({
            "id": agent.id, "host": agent.hostname, "attributes": agent.attributes,
            "isSilent": is_silent, "withData": found.with_data, "empty": found.empty,
        })
    });
    Ok(all.collect())
}

fn rejected(file: &str, reason: &dyn std::fmt::Display) -> CliError {
    CliError::Usage(format!("{file} cannot be imported: {reason}"))
}

/// Prints the group. This needs no cluster.
pub(super) fn print(ctx: &CliContext, imported: &Imported) -> anyhow::Result<()> {
    for path in imported.secrets.keys() {
        output::note(&format!(
            "--print stores no secrets; run `allot secret set {path}`"
        ));
    }
    let format = match ctx.output {
        OutputFormat::Table => OutputFormat::Json,
        format => format,
    };
    output::one(format, &imported.group, &[])
}

/// Creates the group or replaces the definitions of its apps.
pub(super) async fn apply(
    ctx: &CliContext,
    api: &ServicesApiClient,
    file: &str,
    imported: Imported,
    change: AppChangeFlags,
) -> anyhow::Result<()> {
    let Imported { group, secrets, .. } = imported;
    compose::check_len(&group).map_err(|reason| rejected(file, &reason))?;
    let id = group["id"].as_str().unwrap_or_default().to_owned();
    let (method, target, body, summary) = match api.find(&group_path(&id, false)?).await? {
        None => {
            let target = format!("/v2/groups?force={}", change.force);
            (Method::POST, target, group, "added")
        }
        // A PUT of the group would delete the apps that are not in the file, with their data.
        Some(present) => {
            let apps = updates(&id, &group, &present);
            let request = AppsRequest::put_all().replace().force(change.force);
            let (method, target) = request.into_parts();
            (method, target, apps, "updated")
        }
    };
    let summary = format!("group {id} {summary}");
    if change.dry_run {
        for path in secrets.keys() {
            output::note(&format!("secret {path} would be set"));
        }
        return change
            .apply(ctx, api, (method, target), Some(body), &summary)
            .await;
    }
    if !secrets.is_empty() {
        // An invalid file must not overwrite the secrets of running apps.
        let dry_run = format!("{target}&dryRun=true");
        api.request(method.clone(), &dry_run, Some(body.clone()))
            .await?;
    }
    for (path, value) in secrets {
        let path = secret::set(ctx, path, value).await?;
        output::note(&format!("secret {path} set"));
    }
    let apps = Vec::from_iter(
        body.as_array()
            .into_iter()
            .flatten()
            .map(|it| it["id"].clone()),
    );
    change
        .apply(ctx, api, (method, target), Some(body), &summary)
        .await?;
    if change.wait.waits() {
        api.require_running(&apps).await?;
    }
    Ok(())
}

/// The group's apps with absolute ids. Prints a note for each `present` app that is not in the
/// file.
fn updates(id: &str, group: &Value, present: &Value) -> Value {
    let mut apps = group["apps"].as_array().cloned().unwrap_or_default();
    for app in &mut apps {
        app["id"] = json!(resolve(id, app["id"].as_str().unwrap_or_default()));
    }
    let present = present["apps"].as_array().into_iter().flatten();
    for other in present.filter_map(|app| app["id"].as_str()) {
        if !apps.iter().any(|app| app["id"] == other) {
            output::note(&format!(
                "{other} is not in the file and is left unchanged; delete it with `allot app rm {other}`, whose --dry-run says what happens to its data"
            ));
        }
    }
    apps.into()
}
