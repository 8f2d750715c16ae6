//! `allot local`: the whole cluster in one process and one directory.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use allotment_agent::{Attributes, DeclaredResources};
use allotment_backup::OldAgents;
use allotment_batch::internal::core::sharing::FILE_SYSTEM_DOMAIN;
use allotment_operator::ClusterClient;
use allotment_operator::failure::left_out;
use allotment_operator::host::create_directory;
use allotment_operator::ingress;
use allotment_routes::internal::wire::IngressGroup;
use allotment_routes::route::DEFAULT_GROUP;
use allotment_types::{FaultDomain, Resources};
use anyhow::Context as _;

use crate::components::cluster::{
    AgentSettings, LocalCluster, LocalClusterSettings, keys, machine, plan,
};
use crate::components::restore::RestoreFlags;
use crate::components::shipped;
use crate::components::{self, RunningComponent};
use crate::{output, parts, signals};

/// Arguments of `allot local`.
#[derive(Debug, clap::Args)]
pub(crate) struct LocalArgs {
    /// Start this many agents; with 0, only pools provide them
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=100))]
    agents: u16,
    /// Store persistent data in this directory [default: allot/local in $XDG_STATE_HOME, or in
    /// ~/.local/state if that is unset]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Serve the master on this port and the agents on the following ones; 0 picks a free port for
    /// every component
    #[arg(long, default_value_t = 5050)]
    port: u16,
    #[command(flatten)]
    ports: shipped::FrameworkPortArgs,
    /// Run the services framework in this role, whose reservations its apps may use
    /// [default: services; `*` if the framework already ran in `*`]
    #[arg(long, value_name = "ROLE")]
    services_role: Option<allotment_types::Role>,
    /// Set the `FileSystemDomain` of the queue and the agents. Jobs with transfer lists then run in
    /// their initial directory too, as in a personal HTCondor [default: none]
    #[arg(long, value_name = "NAME")]
    file_system_domain: Option<String>,
    /// Set an agent's resources, such as `cpus:2;mem:2048;ports:[31000-31099]`; pass it once for
    /// all agents or once per agent [default for each omitted resource: an equal share of this
    /// machine]
    #[arg(long, value_name = "RESOURCES", value_parser = |text: &str| allotment_agent::resources(&crate::amount::resource_list(text)))]
    resources: Vec<DeclaredResources>,
    #[command(flatten)]
    oversubscription: components::oversubscription::OversubscriptionFlags,
    /// Set the fault domain; pass it once for all agents or once per agent. The master uses the
    /// first one [default: none]
    #[arg(long, value_name = "REGION/ZONE")]
    domain: Vec<FaultDomain>,
    /// Rescind an offer that a framework has not answered within this time [default: 5m]
    #[arg(long, value_parser = components::duration, value_name = "DURATION")]
    offer_timeout: Option<Duration>,
    /// Serve the ingress' routes in plain HTTP on this port of 127.0.0.1; 0 selects a free one
    #[arg(long, value_name = "PORT")]
    ingress_port: Option<u16>,
    #[command(flatten)]
    network: components::network::MasterFlags,
    #[command(flatten)]
    allocator: components::allocator::AllocatorFlags,
    #[command(flatten)]
    backup: RestoreFlags,
}

/// Runs the cluster until SIGINT, SIGTERM or the failure of a component.
pub(crate) async fn run(args: LocalArgs) -> anyhow::Result<ExitCode> {
    let mut ended = std::pin::pin!(signals::shutdown_requested()?);
    let (backup, ingress_port) = (args.backup.clone(), args.ingress_port);
    let settings = settings(args)?;
    let kubernetes = restore(&backup, &settings)?;
    for name in parts::absent_frameworks().filter(|name| settings.directory.join(name).exists()) {
        let what = format!("the {name} framework, whose data is kept but not used,");
        output::note(&left_out(&what, name).to_string());
    }
    // All agents share the machine, so the note is printed only for the first.
    let mut noted = false;
    let mut is_past_batch = false;
    let on_ready = |role: &RunningComponent| {
        if role.name() == "agent" && !std::mem::replace(&mut noted, true) {
            components::note_missing_isolators(role);
        }
        // A script may have read up to the batch framework's line and then closed the pipe.
        let announced = role
            .announce()
            .or_else(|error| if is_past_batch { Ok(()) } else { Err(error) });
        is_past_batch |= role.name() == "batch";
        announced
    };
    let mut cluster = tokio::select! {
        cluster = LocalCluster::start(&settings, on_ready) => cluster?,
        () = &mut ended => return Ok(ExitCode::SUCCESS),
    };
    let ctx = ClusterClient::of_master(cluster.url("master"), output::note);
    if let Some(port) = ingress_port
        && let Err(error) = enable_ingress(&ctx, port).await
    {
        cluster.stop().await;
        return Err(error);
    }
    let finishing_restore = async {
        if let Some(file) = &kubernetes {
            match allotment_backup::restore_kubernetes(&ctx, file).await {
                Ok(()) => output::note("restored Kubernetes"),
                Err(error) => output::print_error(&format!("{error:#}")),
            }
        }
        std::future::pending().await
    };
    let died = tokio::select! {
        never = finishing_restore => never,
        error = cluster.wait_for_failure() => Some(error),
        () = &mut ended => None,
    };
    cluster.stop().await;
    died.map_or(Ok(ExitCode::SUCCESS), Err)
}

/// Enables the ingress as `allot ingress enable` would, and prints its `ready` line.
async fn enable_ingress(ctx: &ClusterClient, port: u16) -> anyhow::Result<()> {
    let ip = std::net::Ipv4Addr::LOCALHOST;
    let port = match port {
        0 => std::net::TcpListener::bind((ip, 0))?.local_addr()?.port(),
        port => port,
    };
    let view = ingress::configure(ctx, Vec::new(), |settings| {
        // The default port needs root, and a restored cluster's names do not lead here.
        if settings.https_port == 443 {
            (settings.https_port, settings.acme) = (0, None);
        }
        (settings.http_port, settings.listen_address) = (port.into(), ip.to_string());
        settings.groups.retain(|group| group.name != DEFAULT_GROUP);
        let name = DEFAULT_GROUP.to_owned();
        settings.groups.push(IngressGroup {
            name,
            has_all_agents: true,
            ..IngressGroup::default()
        });
        Ok(())
    });
    let view = view.await?;
    let is_serving = view.nodes.iter().any(|node| node.state == "serving");
    anyhow::ensure!(
        is_serving,
        "the ingress cannot start: {}",
        ingress::node_problems(&view).join("; ")
    );
    // A script may have closed the pipe after an earlier line.
    let _ = output::line(&format!("ready ingress http://{ip}:{port}"));
    Ok(())
}

/// Fills the cluster's directory from a backup, if one is given. Returns the file with its
/// Kubernetes objects.
fn restore(
    backup: &RestoreFlags,
    settings: &LocalClusterSettings,
) -> anyhow::Result<Option<PathBuf>> {
    if !backup.is_given() {
        return Ok(None);
    }
    let directory = &settings.directory;
    let mut entries = std::fs::read_dir(directory)?.flatten();
    if entries.any(|entry| entry.file_name() != "lost+found") {
        return Err(crate::exit::usage(format!(
            "{} is not empty, and a restore overwrites nothing; choose a new directory with \
             --data, or omit --restore to start the cluster in it",
            directory.display()
        )));
    }
    let master = format!("127.0.0.1:{}", settings.master_port);
    let principal_of = |_| keys::FRAMEWORKS_PRINCIPAL;
    let Some(restored) = backup.restore(directory, &master, OldAgents::Gone, principal_of)? else {
        return Ok(None);
    };
    if restored.manifest.secured {
        keys::enable(directory)?;
        output::note(&format!(
            "the cluster is secured: users keep their credentials and add --master, and the \
             administrator's are in {}",
            directory.join(keys::ADMIN_FILE).display()
        ));
    }
    Ok(restored.kubernetes)
}

fn settings(args: LocalArgs) -> anyhow::Result<LocalClusterSettings> {
    let directory = match args.data {
        Some(directory) => directory,
        None => allotment_operator::host::state_directory("local")?,
    };
    create_directory(&directory)?;
    let directory = directory
        .canonicalize()
        .with_context(|| format!("cannot find the directory {}", directory.display()))?;
    let frameworks = shipped::SHIPPED.iter().copied();
    let frameworks =
        frameworks.map(|shipped| (shipped, args.ports.of(shipped.descriptor, args.port)));
    let n_agents = usize::from(args.agents);
    let shares = plan::share(machine::measure(&directory), args.agents.into());
    let nothing = DeclaredResources::default();
    let agent_resources: Vec<&DeclaredResources> = match args.resources.as_slice() {
        [] => vec![&nothing; n_agents],
        [same] if n_agents > 1 && !same.completed(&Resources::EMPTY).ports().is_empty() => {
            return Err(crate::exit::usage(format!(
                "--resources would offer the same ports on {n_agents} agents of one machine; \
                 omit the ports, or pass --resources once per agent"
            )));
        }
        [same] => vec![same; n_agents],
        each if each.len() == n_agents => each.iter().collect(),
        each => {
            return Err(crate::exit::usage(format!(
                "--resources is given {} times for {n_agents} agents; pass it once for all, or \
                 once per agent",
                each.len()
            )));
        }
    };
    let shares = shares
        .iter()
        .zip(agent_resources)
        .map(|(share, agent_resources)| agent_resources.completed(share));
    let domains = domains(args.domain, n_agents)?;
    let master_domain = domains.first().cloned().flatten();
    let declared = args.file_system_domain.iter();
    let declared = declared.map(|name| format!("{FILE_SYSTEM_DOMAIN}:{name}"));
    let attributes: Attributes = declared
        .collect::<String>()
        .parse()
        .map_err(crate::exit::usage)?;
    let agents = shares
        .zip(1..)
        .zip(domains)
        .map(|((resources, i), domain)| {
            let port = if args.port == 0 {
                Some(0)
            } else {
                args.port.checked_add(i)
            };
            Ok(AgentSettings {
            port: port.ok_or_else(|| {
                crate::exit::usage(format!(
                    "--port {} leaves no room for the ports of {n_agents} agents after it; choose \
                     a lower one, or 0",
                    args.port
                ))
            })?,
            resources,
            oversubscription: args.oversubscription.settings(),
            attributes: attributes.clone(),
            domain,
        })
        });
    Ok(LocalClusterSettings {
        directory,
        allocator: args.allocator.choice_in(master_domain.as_ref())?,
        domain: master_domain,
        offer_timeout: args.offer_timeout,
        network: args.network.config(),
        master_port: args.port,
        frameworks: frameworks.collect(),
        services_role: args.services_role,
        file_system_domain: args.file_system_domain.clone(),
        agents: agents.collect::<anyhow::Result<_>>()?,
    })
}

/// The fault domain of each agent.
fn domains(
    requested: Vec<FaultDomain>,
    n_agents: usize,
) -> anyhow::Result<Vec<Option<FaultDomain>>> {
    match requested.len() {
        0 => Ok(vec![None; n_agents]),
        1 => Ok(vec![requested.into_iter().next(); n_agents]),
        n if n == n_agents => Ok(requested.into_iter().map(Some).collect()),
        n => Err(crate::exit::usage(format!(
            "--domain is given {n} times for {n_agents} agents; pass it once for all, or once \
             per agent"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_is_given_once_for_all_agents_or_once_per_agent() {
        let domain = |text: &str| -> FaultDomain { text.parse().unwrap() };
        let (a, b) = (domain("eu/a"), domain("us/b"));
        assert_eq!(domains(Vec::new(), 2).unwrap(), [None, None]);
        let same = domains(vec![a.clone()], 2).unwrap();
        assert_eq!(same, [Some(a.clone()), Some(a.clone())]);
        let each = domains(vec![a.clone(), b.clone()], 2).unwrap();
        assert_eq!(each, [Some(a.clone()), Some(b.clone())]);
        let refused = domains(vec![a, b], 3).unwrap_err().to_string();
        assert!(refused.contains("2 times for 3 agents"), "{refused}");
    }
}
