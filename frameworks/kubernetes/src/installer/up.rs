//! `allot kubernetes add`. Every step can be repeated, so it also resumes and updates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_operator::ClusterClient;
use allotment_operator::failure::usage;
use allotment_operator::host::hostname;
use allotment_operator::{access, secret};
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{AgentView, MakeToken, ScalarView, SetQuotaRequest};
use allotment_security::Credentials;
use anyhow::Context as _;
use ipnet::Ipv4Net;

use super::apps::ControlPlaneApps;
use super::replicated::{self, PlaneRollout};
use super::{INSTALLATION, find_installation, nodes};
use crate::NAME;
use crate::plane::{
    self, ControlPlaneKeys, GUARANTEE, Installation, PROGRAMS, Plane, PlaneMember, Programs,
};

/// The default of earlier versions, which `up` widens.
const FORMER_NODE_PORTS: (u16, u16) = (30000, 30999);

/// The requested settings. `None` keeps the previous value, or selects the default.
#[derive(Debug)]
pub struct InstallOptions {
    pub binaries: Option<PathBuf>,
    pub image_repository: Option<String>,
    /// One node, or three separated by commas.
    pub node: Option<String>,
    pub port: Option<u16>,
    pub service_range: Option<Ipv4Net>,
    pub node_ports: Option<(u16, u16)>,
    pub allot: Option<PathBuf>,
    /// How long to wait for each step.
    pub timeout: Duration,
    /// Only check the settings, and return the installation that they would make.
    pub dry_run: bool,
}

/// Starts or updates the control plane, and waits until pods can run. `is_volume_missing` tells
/// whether an app has a volume whose data is gone.
pub async fn install(
    ctx: &ClusterClient,
    args: &InstallOptions,
    is_volume_missing: impl AsyncFn(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<Installation> {
    let apps = ControlPlaneApps::find(ctx).await?;
    let before = find_installation(ctx).await?;
    let previous = before.as_ref().map(|it| &it.plane);
    let agents = allotment_operator::node::agents(ctx).await?;
    let current = nodes::current(&agents, previous);
    if let Some(previous) = previous.filter(|_| current.is_empty()) {
        check_abandoned(previous, is_volume_missing).await?;
    }
    let last_number = previous.map_or(0, Plane::last_number);
    let chosen = nodes::choose(
        &agents,
        args.node.as_deref(),
        (&current, last_number),
        &hostname(),
    )
    .map_err(usage)?;
    let (is_changed, n_nodes) = (
        !current.is_empty() && chosen != current,
        chosen.len().try_into()?,
    );
    let installation = Installation {
        plane: settings(args, (&current, chosen), previous)?,
        keys: before
            .as_ref()
            .map_or_else(ControlPlaneKeys::generate, |it| Ok(it.keys.clone()))?,
    };
    if args.dry_run {
        return Ok(installation);
    }
    if let Some(before) = before.as_ref().filter(|_| is_changed) {
        replicated::check_change(ctx, &apps, (before, &installation), args.timeout).await?;
    }
    let files = plane::files(&installation)?;
    guarantee(ctx, n_nodes).await?;
    let is_secured = Credentials::of_process()?.are_there();
    let token = if is_secured {
        Some((plane::JOIN_SECRET, join_token(ctx, n_nodes).await?))
    } else {
        None
    };
    secret::set(
        ctx,
        INSTALLATION.to_owned(),
        serde_json::to_vec(&installation)?,
    )
    .await?;
    for (name, content) in files.into_iter().chain(token) {
        secret::set(ctx, format!("/{NAME}/{name}"), content.into_bytes()).await?;
    }
    if installation.plane.is_replicated() {
        let rollout = PlaneRollout {
            ctx,
            apps: &apps,
            installation: &installation,
            is_secured,
            timeout: args.timeout,
        };
        rollout.run().await?;
    } else {
        apps.put(&plane::group(&installation.plane, &ctx.master, is_secured))
            .await?;
    }
    apps.await_ready(&installation, args.timeout).await?;
    note_nodes(ctx, &agents, previous, &installation.plane);
    Ok(installation)
}

fn absolute(path: &Path) -> anyhow::Result<String> {
    let path = std::path::absolute(path)?;
    let text = path
        .to_str()
        .ok_or_else(|| usage(format!("{} is not valid UTF-8", path.display())))?;
    Ok(text.trim_end_matches('/').to_owned())
}

fn settings(
    args: &InstallOptions,
    (current, chosen): (&[PlaneMember], Vec<PlaneMember>),
    before: Option<&Plane>,
) -> anyhow::Result<Plane> {
    let programs = match (&args.binaries, &args.image_repository, before) {
        (Some(directory), ..) => Programs::Binaries(absolute(directory)?),
        (_, Some(repository), _) => Programs::Images(repository.trim_end_matches('/').to_owned()),
        (.., Some(before)) => before.programs.clone(),
        (None, None, None) => Programs::Images("registry.k8s.io".to_owned()),
    };
    let is_here = |node: &PlaneMember| node.hostname == hostname() || node.host == "127.0.0.1";
    if let Programs::Binaries(directory) = &programs
        && chosen.iter().any(is_here)
        && let Some(missing) = PROGRAMS
            .iter()
            .find(|name| !Path::new(directory).join(name).is_file())
    {
        return Err(usage(format!(
            "{directory} has no {missing}; --binaries needs {}",
            PROGRAMS.join(", ")
        )));
    }
    let kept_range = before.map(|it| it.service_range);
    if let Some((requested, stored)) = args
        .service_range
        .zip(kept_range)
        .filter(|(requested, stored)| requested != stored)
    {
        return Err(usage(format!(
            "--service-range cannot change from {stored} to {requested}; start again after `allot kubernetes rm --delete-data`, which destroys all Kubernetes objects"
        )));
    }
    let allot = match (&args.allot, before) {
        (Some(path), _) => absolute(path)?,
        (None, Some(before)) => before.allot.clone(),
        (None, None) => absolute(&std::env::current_exe()?)?,
    };
    let running = before.filter(|_| !current.is_empty());
    let is_replicated = chosen.len() > 1 || running.is_some_and(Plane::is_replicated);
    if let Some((requested, running)) = args.port.zip(running)
        && is_replicated
        && requested != running.port
    {
        return Err(usage(format!(
            "--port cannot change from {} to {requested}, because etcd's members find each other by it; change it before you add nodes, or run `allot kubernetes backup FILE`, `rm --delete-data --keep-claims`, `add` and `restore FILE`",
            running.port
        )));
    }
    let first = chosen.first().context("no node was chosen")?.clone();
    let members = if is_replicated { chosen } else { Vec::new() };
    Ok(Plane {
        host: first.host,
        agent: first.agent,
        hostname: first.hostname,
        last_member: before
            .filter(|it| it.is_replicated())
            .map(Plane::last_number),
        members,
        port: args
            .port
            .or_else(|| before.map(|it| it.port))
            .unwrap_or(6443),
        programs,
        allot,
        service_range: args
            .service_range
            .or(kept_range)
            .map_or_else(|| "10.215.0.0/16".parse(), Ok)?,
        node_ports: args
            .node_ports
            .or_else(|| {
                before
                    .map(|it| it.node_ports)
                    .filter(|it| *it != FORMER_NODE_PORTS)
            })
            .unwrap_or((30000, 32767)),
    })
}

/// The control plane starts empty on other nodes only after its data has been abandoned.
async fn check_abandoned(
    before: &Plane,
    is_volume_missing: impl AsyncFn(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    for node in before.nodes() {
        for app in ["etcd", "framework"].map(|program| node.app(program)) {
            if is_volume_missing(&app).await? {
                return Err(usage(format!(
                    "node {}, which has all Kubernetes objects, has left the cluster; if it is lost, abandon its data with `allot volume rm {app} --force`, and then run `allot kubernetes add` and `restore`",
                    node.hostname
                )));
            }
        }
    }
    Ok(())
}

/// Tells the operator what the nodes leave to do.
fn note_nodes(ctx: &ClusterClient, agents: &[AgentView], before: Option<&Plane>, plane: &Plane) {
    for node in plane
        .members
        .iter()
        .filter(|it| !nodes::is_up(agents, &it.agent))
    {
        ctx.note(&format!(
            "node {} is down, so the control plane tolerates no further failure; bring it back, or replace it with `allot kubernetes add --node A,B,C`",
            node.hostname
        ));
    }
    match (before.map(|it| it.nodes().len()), plane.nodes().len()) {
        (Some(1), 2..) => ctx.note(
            "existing kubeconfigs know only one node; users get all three with `allot kubernetes config`",
        ),
        (Some(2..), 1) => ctx.note(
            "the control plane now has one node, and tolerates no failure; add two with `allot kubernetes add --node A,B,C`",
        ),
        _ => {}
    }
}

/// Guarantees resources for the control plane on a full cluster. A larger existing guarantee is
/// kept.
async fn guarantee(ctx: &ClusterClient, n_nodes: u32) -> anyhow::Result<()> {
    let mut roles = allotment_operator::role::roles(ctx).await?.into_iter();
    let role = roles.find(|role| role.name == NAME).unwrap_or_default();
    let mut guarantees = role.guarantees;
    for (name, value) in [("cpus", GUARANTEE.0), ("mem", GUARANTEE.1)] {
        let value = value * f64::from(n_nodes);
        match guarantees.iter_mut().find(|it| it.name == name) {
            Some(known) => known.value = known.value.max(value),
            None => guarantees.push(ScalarView {
                name: name.to_owned(),
                value,
                lot: None,
            }),
        }
    }
    let request = SetQuotaRequest {
        role: NAME.to_owned(),
        guarantees,
        limits: role.limits,
        force: None,
    };
    let set = ctx.operator().await?.set_quota(request).await;
    let warnings = set
        .map_err(|status| ctx.refused(&status))?
        .into_inner()
        .warnings;
    warnings.iter().for_each(|warning| ctx.note(warning));
    Ok(())
}

/// The framework runs pods in every role, but only as the teams' accounts.
async fn join_token(ctx: &ClusterClient, n_nodes: u32) -> anyhow::Result<String> {
    let make = MakeToken {
        kind: "program".to_owned(),
        name: Some(NAME.to_owned()),
        rights: vec!["run".to_owned()],
        uses: Some(n_nodes),
        ..MakeToken::default()
    };
    Ok(access::change(ctx, Change::MakeToken(make))
        .await?
        .token()
        .to_owned())
}
