//! `allot kubernetes up`. Every step can be repeated, so it also resumes and updates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_operator::ClusterClient;
use allotment_operator::failure::usage;
use allotment_operator::host::hostname;
use allotment_operator::{access, secret};
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{AgentView, MakeToken, ScalarView, SetQuotaRequest};
use allotment_security::Credentials;
use ipnet::Ipv4Net;

use super::apps::ControlPlaneApps;
use super::{INSTALLATION, find_installation};
use crate::NAME;
use crate::plane::{self, ControlPlaneKeys, GUARANTEE, Installation, PROGRAMS, Plane, Programs};

/// The requested settings. `None` keeps the previous value, or selects the default.
#[derive(Debug)]
pub struct InstallOptions {
    pub binaries: Option<PathBuf>,
    pub image_repository: Option<String>,
    pub node: Option<String>,
    pub port: Option<u16>,
    pub service_range: Option<Ipv4Net>,
    pub node_ports: Option<(u16, u16)>,
    pub allot: Option<PathBuf>,
    /// How long to wait for the control plane.
    pub timeout: Duration,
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
    let agent = choose_agent(ctx, args.node.as_deref(), previous, is_volume_missing).await?;
    let plane = settings(args, agent, previous)?;
    let installation = Installation {
        plane,
        keys: before.map_or_else(ControlPlaneKeys::generate, |it| Ok(it.keys))?,
    };
    let files = plane::files(&installation)?;
    guarantee(ctx).await?;
    let is_secured = Credentials::of_process()?.are_there();
    let token = if is_secured {
        Some((plane::JOIN_SECRET, join_token(ctx).await?))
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
    apps.put(&plane::group(&installation.plane, &ctx.master, is_secured))
        .await?;
    apps.await_ready(&installation, args.timeout).await?;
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
    agent: AgentView,
    before: Option<&Plane>,
) -> anyhow::Result<Plane> {
    let programs = match (&args.binaries, &args.image_repository, before) {
        (Some(directory), ..) => Programs::Binaries(absolute(directory)?),
        (_, Some(repository), _) => Programs::Images(repository.trim_end_matches('/').to_owned()),
        (.., Some(before)) => before.programs.clone(),
        (None, None, None) => Programs::Images("registry.k8s.io".to_owned()),
    };
    let address = agent.url.trim_start_matches("http://");
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    if let Programs::Binaries(directory) = &programs
        && (agent.hostname == hostname() || host == "127.0.0.1")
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
            "--service-range cannot change from {stored} to {requested}; start again after `allot kubernetes down --delete-data`, which destroys all Kubernetes objects"
        )));
    }
    let allot = match (&args.allot, before) {
        (Some(path), _) => absolute(path)?,
        (None, Some(before)) => before.allot.clone(),
        (None, None) => absolute(&std::env::current_exe()?)?,
    };
    Ok(Plane {
        host: host.to_owned(),
        agent: agent.id,
        hostname: agent.hostname,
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
            .or_else(|| before.map(|it| it.node_ports))
            .unwrap_or((30000, 30999)),
    })
}

/// The control plane stays on its node for as long as that has etcd's data.
async fn choose_agent(
    ctx: &ClusterClient,
    named: Option<&str>,
    before: Option<&Plane>,
    is_volume_missing: impl AsyncFn(&str) -> anyhow::Result<bool>,
) -> anyhow::Result<AgentView> {
    let agents = allotment_operator::node::agents(ctx).await?;
    let is_named =
        |agent: &AgentView| named.is_none_or(|name| name == agent.id || name == agent.hostname);
    if let Some(previous_agent) = agents
        .iter()
        .find(|agent| before.is_some_and(|it| it.agent == agent.id))
    {
        if !is_named(previous_agent) {
            return Err(usage(format!(
                "the control plane is on node {}; to move it, run `allot kubernetes backup FILE`, `down --delete-data --keep-claims`, `up --node NODE` and `restore FILE`. That restarts all pods, destroys the objects that are newer than the backup, and keeps the data of claims",
                previous_agent.hostname
            )));
        }
        return Ok(previous_agent.clone());
    }
    for app in ["etcd", "framework"].map(|app| format!("/{NAME}/{app}")) {
        if let Some(before) = before
            && is_volume_missing(&app).await?
        {
            return Err(usage(format!(
                "node {}, which has all Kubernetes objects, has left the cluster; if it is lost, abandon its data with `allot volume rm {app} --force`, and then run `up` and `restore`",
                before.hostname
            )));
        }
    }
    let is_suited = |agent: &AgentView| {
        let value = |name: &str| {
            let mut attributes = agent.attributes.iter();
            attributes.find_map(|it| it.strip_prefix(name)?.strip_prefix(':'))
        };
        value("isolation").is_some_and(plane::has_root)
            && value(allotment_proto::pools::EPHEMERAL).is_none()
    };
    let usable = agents
        .into_iter()
        .filter(|it| it.state == "registered" && is_named(it) && is_suited(it));
    let local_hostname = hostname();
    usable.min_by_key(|agent| agent.hostname != local_hostname).ok_or_else(|| {
        let which = named.map_or_else(String::new, |name| format!(" named {name}"));
        usage(format!("the control plane needs a registered agent{which} that runs as root and is not ephemeral; see `allot node list`"))
    })
}

/// Guarantees resources for the control plane on a full cluster. A larger existing guarantee is
/// kept.
async fn guarantee(ctx: &ClusterClient) -> anyhow::Result<()> {
    let mut roles = allotment_operator::role::roles(ctx).await?.into_iter();
    let role = roles.find(|role| role.name == NAME).unwrap_or_default();
    let mut guarantees = role.guarantees;
    for (name, value) in [("cpus", GUARANTEE.0), ("mem", GUARANTEE.1)] {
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
async fn join_token(ctx: &ClusterClient) -> anyhow::Result<String> {
    let make = MakeToken {
        kind: "program".to_owned(),
        name: Some(NAME.to_owned()),
        rights: vec!["run".to_owned()],
        ..MakeToken::default()
    };
    Ok(access::change(ctx, Change::MakeToken(make))
        .await?
        .token()
        .to_owned())
}
