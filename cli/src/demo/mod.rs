//! `allot demo`: runs example workloads on a local cluster and shows what happens.
//!
//! - [`screen`]: terminal output.
//! - [`story`]: prints the cluster's events while the demo waits.
//! - [`offer`]: the four steps of one resource offer.
//! - [`service`] and [`batch`]: the two main workloads, each with its checks; [`image`]: the
//!   service again, from a container image.
//! - [`full_cluster`]: a service starts although jobs fill the cluster.
//! - [`files`]: the examples that are submitted, shipped inside the binary.
//!
//! It uses only public interfaces: `allot app add`, `allot job add` and the public APIs.

mod batch;
mod files;
mod full_cluster;
mod image;
mod offer;
mod screen;
mod service;
mod story;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use allotment_operator::host::create_directory;
use allotment_proto::allot::{AgentView, ListAgentsRequest};
use allotment_types::{Fixed, Ranges, ResourceName, Resources};
use anyhow::Context as _;

use crate::components::RunningComponent;
use crate::components::cluster::{AgentSettings, LocalCluster, LocalClusterSettings, ports};
use crate::context::{CliContext, ConnectionArgs};
use crate::output::OutputFormat;
use crate::{output, signals};
use screen::DemoScreen;
use story::DemoRun;

/// Arguments of `allot demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct DemoArgs {
    /// Exit when the demo ends, with code 0 only if all checks passed
    #[arg(long)]
    exit: bool,
    /// Work in this directory and keep it afterwards [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Also show every command, cluster event and check
    #[arg(short, long)]
    verbose: bool,
}

/// Cores and MiB of memory of the three agents. They differ, so that allocation decisions matter,
/// and are small, so that any machine can run the demo's small tasks.
const AGENTS: [(u64, u64); 3] = [(1, 1024), (2, 1536), (2, 2048)];

/// Ports that each agent offers.
const PORTS_EACH: u16 = 10;

/// Runs the demo.
pub(crate) async fn run(args: DemoArgs) -> anyhow::Result<ExitCode> {
    let mut ended = std::pin::pin!(signals::shutdown_requested()?);
    let temporary = tempfile::Builder::new()
        .prefix("allot-demo-")
        .tempdir()
        .context("cannot create a temporary directory; choose one with --data")?;
    let directory = match &args.data {
        Some(directory) => {
            create_directory(directory)?;
            directory.canonicalize()?
        }
        None => temporary.path().to_owned(),
    };
    let screen = DemoScreen::new(args.verbose);
    screen.section(&format!("Allotment {}", crate::cli::VERSION));
    screen.print(&format!(
        "a master, {} agents and two frameworks, in {}",
        AGENTS.len(),
        directory.display()
    ));
    let settings = settings(directory.join("cluster"))?;
    let mut missing = None;
    let on_ready = |role: &RunningComponent| {
        screen.detail(&format!("{:9} {}", role.name(), role.url()));
        missing = missing.take().or_else(|| role.missing_isolators());
        Ok(())
    };
    let mut cluster = tokio::select! {
        cluster = LocalCluster::start(&settings, on_ready) => cluster?,
        () = &mut ended => return Ok(ExitCode::SUCCESS),
    };
    if let Some(missing) = missing {
        screen.print(&missing);
    }
    let ctx = CliContext::new(ConnectionArgs {
        master: Some(cluster.url("master").to_owned()),
        services: Some(cluster.url("services").to_owned()),
        batch: Some(cluster.url("batch").to_owned()),
        credentials: None,
        output: OutputFormat::Table,
    });
    let outcome = tokio::select! {
        outcome = show(&ctx, screen, &directory, args.exit) => outcome,
        error = cluster.wait_for_failure() => Err(error),
        () = &mut ended => {
            output::line("\nStopping: tasks first, then the cluster")?;
            Ok(ExitCode::SUCCESS)
        }
    };
    // Frameworks stop first; agents then kill every task, so nothing is left behind.
    cluster.stop().await;
    outcome
}

fn settings(directory: PathBuf) -> anyhow::Result<LocalClusterSettings> {
    let blocks = ports::free(AGENTS.len(), PORTS_EACH)?;
    let agents = AGENTS
        .iter()
        .zip(blocks)
        .map(|((cpus, mem), (begin, end))| {
            let ports = Ranges::new([(begin.into(), end.into())]);
            AgentSettings {
                port: 0,
                resources: Resources::cpus_mem(Fixed::units(*cpus), Fixed::units(*mem))
                    .with_scalar(ResourceName::DISK, Fixed::units(1024))
                    .with_ranges(ResourceName::PORTS, ports),
                oversubscription: None,
                attributes: allotment_agent::Attributes::default(),
                domain: None,
            }
        });
    Ok(LocalClusterSettings {
        allocator: crate::components::allocator::AllocatorChoice::default(),
        domain: None,
        offer_timeout: None,
        network: allotment_master::NetworkConfig::default(),
        directory,
        master_port: 0,
        frameworks: crate::components::shipped::SHIPPED
            .iter()
            .filter(|shipped| ["services", "batch"].contains(&shipped.descriptor.name))
            .map(|shipped| (*shipped, vec![0]))
            .collect(),
        services_role: None,
        file_system_domain: None,
        agents: agents.collect(),
    })
}

/// Runs the demo from agent registration to the summary. Without `exit` it then waits forever.
async fn show(
    ctx: &CliContext,
    screen: DemoScreen,
    directory: &Path,
    exit: bool,
) -> anyhow::Result<ExitCode> {
    let files = directory.join("examples");
    files::write(&files)?;
    let mut demo = DemoRun::start(ctx, screen, &files).await?;
    let agents = wait_for_agents(&mut demo).await?;
    offer::demonstrate(&mut demo, &agents).await;
    demo.screen.section("Workloads");
    service::demonstrate(&mut demo).await;
    image::demonstrate(&mut demo).await;
    batch::demonstrate(&mut demo).await;
    full_cluster::demonstrate(&mut demo).await;
    let passed = print_summary(&mut demo);
    if exit {
        return Ok(if passed {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        });
    }
    print_next_steps(&demo, ctx).await;
    std::future::pending().await
}

async fn wait_for_agents(demo: &mut DemoRun) -> anyhow::Result<Vec<AgentView>> {
    let mut operator = demo.ctx.operator().await?;
    let agents = demo
        .wait_for("three agents to register", async {
            loop {
                let listed = operator.list_agents(ListAgentsRequest {}).await?;
                let agents = listed.into_inner().agents;
                if agents.iter().filter(|a| a.state == "registered").count() == AGENTS.len() {
                    return Ok(agents);
                }
                story::pause().await;
            }
        })
        .await?;
    for agent in &agents {
        let attributes = agent.attributes.join(", ");
        let resources = crate::view::resources(&agent.total);
        demo.screen
            .detail(&format!("{}  {resources}  [{attributes}]", agent.url));
    }
    demo.screen
        .check(Ok(format!("{} agents are registered", agents.len())));
    Ok(agents)
}

/// Prints the summary of the checks, and returns whether all passed.
fn print_summary(demo: &mut DemoRun) -> bool {
    let elapsed = demo.screen.elapsed();
    let (passed, failed) = demo.screen.results();
    let (passed, failed) = (passed, failed.to_vec());
    if failed.is_empty() {
        demo.screen
            .section(&format!("All {passed} checks passed in {elapsed}"));
    } else {
        demo.screen.section(&format!(
            "{} of {} checks failed in {elapsed}",
            failed.len(),
            passed + failed.len()
        ));
        for failure in &failed {
            demo.screen.print(&format!("✗ {failure}"));
        }
    }
    failed.is_empty()
}

async fn print_next_steps(demo: &DemoRun, ctx: &CliContext) {
    let screen = &demo.screen;
    screen.print(&format!("web UI {}/ui/", ctx.master));
    if let Ok(services) = ctx.services_url().await {
        screen.print(&format!("apps   {services}/v2/apps"));
    }
    for url in &demo.instances {
        screen.print(&format!("web    {url}"));
    }
    screen.print("The cluster stays up until Ctrl-C. In another terminal:");
    if let Ok(program) = std::env::current_exe() {
        screen.command(&format!("alias allot={}", program.display()));
    }
    screen.command(&format!("export ALLOT_MASTER={}", ctx.master));
    // These variables would direct the commands below to another cluster.
    for name in ["ALLOT_SERVICES", "ALLOT_BATCH"] {
        if std::env::var_os(name).is_some() {
            screen.command(&format!("unset {name}"));
        }
    }
    for command in [
        "allot node list",
        "allot task list --all",
        "allot app scale /web 5",
        "allot why /web",
        "allot events --follow",
        "allot run --cpus 0.5 --mem 64 -- echo hello",
    ] {
        screen.command(command);
    }
}
