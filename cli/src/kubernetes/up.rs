//! `allot kubernetes up`. Every step can be repeated, so it also resumes and updates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_kubernetes::NAME;
use allotment_kubernetes::plane::{
    self, GUARANTEE, Installation, Keys, N_PORTS, PROGRAMS, Plane, Programs,
};
use allotment_operator::host::hostname;
use allotment_operator::{access, secret};
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{AgentView, MakeToken, ScalarView, SetQuotaRequest};
use allotment_security::Credentials;
use ipnet::Ipv4Net;

use super::apps::Apps;
use super::{INSTALLATION, config, find_installation};
use crate::components::duration;
use crate::context::Context;
use crate::exit::usage;
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Run etcd, kube-apiserver, kube-controller-manager and kube-scheduler from this directory of
    /// the node [default: as before, or else upstream's images]
    #[arg(long, value_name = "DIR", conflicts_with = "image_repository")]
    binaries: Option<PathBuf>,
    /// Take upstream's pinned images from this repository [default: registry.k8s.io]
    #[arg(long, value_name = "REPOSITORY")]
    image_repository: Option<String>,
    /// Run the control plane on this node, given by id or host name [default: this host if it has
    /// an agent]
    #[arg(long)]
    node: Option<String>,
    /// Serve the API on this port, and use the next four too [default: 6443]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1024..=i64::from(u16::MAX - N_PORTS)))]
    port: Option<u16>,
    /// Assign cluster IPs from this range; it cannot change later [default: 10.215.0.0/16]
    #[arg(long, value_name = "CIDR", value_parser = service_range)]
    service_range: Option<Ipv4Net>,
    /// Assign node ports from this range, which agents must not offer [default: 30000-30999]
    #[arg(long, value_name = "FIRST-LAST", value_parser = port_range)]
    node_ports: Option<(u16, u16)>,
    /// Run the framework with the `allot` at this path of the node [default: this program's path]
    #[arg(long, value_name = "FILE")]
    allot: Option<PathBuf>,
    /// Give up waiting after this long; the apps keep trying
    #[arg(long, value_parser = duration, default_value = "5m", value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    target: config::Target,
}

fn service_range(text: &str) -> Result<Ipv4Net, String> {
    let range = text
        .parse::<Ipv4Net>()
        .ok()
        .filter(|it| (12..=28).contains(&it.prefix_len()) && *it == it.trunc());
    range.ok_or_else(|| "use an IPv4 network from /12 to /28, such as 10.215.0.0/16".to_owned())
}

fn port_range(text: &str) -> Result<(u16, u16), String> {
    let ends = text
        .split_once('-')
        .and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
    ends.filter(|(first, last)| 0 < *first && first <= last)
        .ok_or_else(|| "use FIRST-LAST, such as 30000-30999".to_owned())
}

pub(super) async fn run(ctx: &Context, args: Args) -> anyhow::Result<()> {
    let kubeconfig = args.target.open()?;
    let apps = Apps::find(ctx).await?;
    let before = find_installation(ctx).await?;
    let plane = settings(ctx, &args, before.as_ref().map(|it| &it.plane)).await?;
    let installation = Installation {
        plane,
        keys: before.map_or_else(Keys::generate, |it| Ok(it.keys))?,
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
    let written = kubeconfig.merge(&installation.admin_kubeconfig()?)?;
    output::line(&format!(
        "Kubernetes is ready at {}\n{written}",
        installation.plane.server()
    ))
}

fn absolute(path: &Path) -> anyhow::Result<String> {
    let path = std::path::absolute(path)?;
    let text = path
        .to_str()
        .ok_or_else(|| usage(format!("{} is not valid UTF-8", path.display())))?;
    Ok(text.trim_end_matches('/').to_owned())
}

async fn settings(ctx: &Context, args: &Args, before: Option<&Plane>) -> anyhow::Result<Plane> {
    let agent = choose_agent(ctx, args.node.as_deref(), before).await?;
    let programs = match (&args.binaries, &args.image_repository, before) {
        (Some(directory), ..) => Programs::Binaries(absolute(directory)?),
        (_, Some(repository), _) => Programs::Images(repository.trim_end_matches('/').to_owned()),
        (.., Some(before)) => before.programs.clone(),
        (None, None, None) => Programs::Images("registry.k8s.io".to_owned()),
    };
    let place = agent.url.trim_start_matches("http://");
    let host = place.rsplit_once(':').map_or(place, |(host, _)| host);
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
    if let Some((given, kept)) = args
        .service_range
        .zip(kept_range)
        .filter(|(given, kept)| given != kept)
    {
        return Err(usage(format!(
            "--service-range cannot change from {kept} to {given}; start again after `allot kubernetes down --delete-data`, which destroys all Kubernetes objects"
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
    ctx: &Context,
    named: Option<&str>,
    before: Option<&Plane>,
) -> anyhow::Result<AgentView> {
    let agents = allotment_operator::node::agents(ctx).await?;
    let is_named =
        |agent: &AgentView| named.is_none_or(|name| name == agent.id || name == agent.hostname);
    if let Some(kept) = agents
        .iter()
        .find(|agent| before.is_some_and(|it| it.agent == agent.id))
    {
        if !is_named(kept) {
            return Err(usage(format!(
                "the control plane is on node {}; to move it, run `allot kubernetes backup FILE`, `down --delete-data --keep-claims`, `up --node NODE` and `restore FILE`. That restarts all pods, destroys the objects that are newer than the backup, and keeps the data of claims",
                kept.hostname
            )));
        }
        return Ok(kept.clone());
    }
    for app in ["etcd", "framework"].map(|app| format!("/{NAME}/{app}")) {
        if let Some(before) = before
            && crate::volume::is_missing(ctx, &app).await?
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
    let own = hostname();
    usable.min_by_key(|agent| agent.hostname != own).ok_or_else(|| {
        let which = named.map_or_else(String::new, |name| format!(" named {name}"));
        usage(format!("the control plane needs a registered agent{which} that runs as root and is not ephemeral; see `allot node list`"))
    })
}

/// Keeps room for the control plane on a full cluster. A larger guarantee stays.
async fn guarantee(ctx: &Context) -> anyhow::Result<()> {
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
    warnings.iter().for_each(|warning| output::note(warning));
    Ok(())
}

/// The framework runs pods in every role, but only as the teams' accounts.
async fn join_token(ctx: &Context) -> anyhow::Result<String> {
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
