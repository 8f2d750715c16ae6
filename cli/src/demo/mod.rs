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
//! It uses only public interfaces: `allot app add`, `allot job submit` and the public APIs.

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

use allotment_operator::host::make_folder;
use allotment_proto::allot::{AgentView, ListAgentsRequest};
use allotment_types::{Fixed, Name, Ranges, Resources};
use anyhow::Context as _;

use crate::components::Role;
use crate::components::cluster::{AgentSettings, Cluster, Settings, ports};
use crate::context::{Connection, Context};
use crate::output::Format;
use crate::{output, signals};
use screen::Screen;
use story::Story;

/// Arguments of `allot demo`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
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
pub(crate) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let mut ended = std::pin::pin!(signals::ended()?);
    let temporary = tempfile::Builder::new()
        .prefix("allot-demo-")
        .tempdir()
        .context("cannot create a temporary directory; choose one with --data")?;
    let folder = match &args.data {
        Some(folder) => {
            make_folder(folder)?;
            folder.canonicalize()?
        }
        None => temporary.path().to_owned(),
    };
    let screen = Screen::new(args.verbose);
    screen.section(&format!("Allotment {}", crate::cli::VERSION));
    screen.say(&format!(
        "a master, {} agents and two frameworks, in {}",
        AGENTS.len(),
        folder.display()
    ));
    let settings = settings(folder.join("cluster"))?;
    let mut missing = None;
    let on_ready = |role: &Role| {
        screen.detail(&format!("{:9} {}", role.name(), role.url()));
        missing = missing.take().or_else(|| role.missing_isolators());
        Ok(())
    };
    let mut cluster = tokio::select! {
        cluster = Cluster::start(&settings, on_ready) => cluster?,
        () = &mut ended => return Ok(ExitCode::SUCCESS),
    };
    if let Some(missing) = missing {
        screen.say(&missing);
    }
    let ctx = Context::new(Connection {
        master: Some(cluster.url("master").to_owned()),
        services: Some(cluster.url("services").to_owned()),
        batch: Some(cluster.url("batch").to_owned()),
        credentials: None,
        output: Format::Table,
    });
    let outcome = tokio::select! {
        outcome = show(&ctx, screen, &folder, args.exit) => outcome,
        error = cluster.died() => Err(error),
        () = &mut ended => {
            output::line("\nStopping: tasks first, then the cluster")?;
            Ok(ExitCode::SUCCESS)
        }
    };
    // Frameworks stop first; agents then kill every task, so nothing is left behind.
    cluster.stop().await;
    outcome
}

fn settings(folder: PathBuf) -> anyhow::Result<Settings> {
    let blocks = ports::free(AGENTS.len(), PORTS_EACH)?;
    let agents = AGENTS
        .iter()
        .zip(blocks)
        .map(|((cpus, mem), (begin, end))| {
            let ports = Ranges::new([(begin.into(), end.into())]);
            AgentSettings {
                port: 0,
                resources: Resources::cpus_mem(Fixed::units(*cpus), Fixed::units(*mem))
                    .with_scalar(Name::DISK, Fixed::units(1024))
                    .with_ranges(Name::PORTS, ports),
                oversubscription: None,
                attributes: allotment_agent::Attributes::default(),
                domain: None,
            }
        });
    Ok(Settings {
        allocator: crate::components::allocator::Choice::default(),
        domain: None,
        offer_timeout: None,
        network: allotment_master::NetworkConfig::default(),
        folder,
        master_port: 0,
        frameworks: crate::components::shipped::SHIPPED
            .iter()
            .filter(|shipped| ["services", "batch"].contains(&shipped.descriptor.name))
            .map(|shipped| (shipped, vec![0]))
            .collect(),
        services_role: None,
        file_system_domain: None,
        agents: agents.collect(),
    })
}

/// Runs the demo from agent registration to the summary. Without `exit` it then waits forever.
async fn show(
    ctx: &Context,
    screen: Screen,
    folder: &Path,
    exit: bool,
) -> anyhow::Result<ExitCode> {
    let files = folder.join("examples");
    files::write(&files)?;
    let mut story = Story::begin(ctx, screen, &files).await?;
    let agents = agents_register(&mut story).await?;
    offer::tell(&mut story, &agents).await;
    story.screen.section("Workloads");
    service::tell(&mut story).await;
    image::tell(&mut story).await;
    batch::tell(&mut story).await;
    full_cluster::tell(&mut story).await;
    let held = verdict(&mut story);
    if exit {
        return Ok(if held {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        });
    }
    invite(&story, ctx).await;
    std::future::pending().await
}

async fn agents_register(story: &mut Story) -> anyhow::Result<Vec<AgentView>> {
    let mut operator = story.ctx.operator().await?;
    let agents = story
        .until("three agents to register", async {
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
        story
            .screen
            .detail(&format!("{}  {resources}  [{attributes}]", agent.url));
    }
    story
        .screen
        .check(Ok(format!("{} agents are registered", agents.len())));
    Ok(agents)
}

/// Prints the summary of the checks, and returns whether all passed.
fn verdict(story: &mut Story) -> bool {
    let elapsed = story.screen.elapsed();
    let (held, failed) = story.screen.verdict();
    let (held, failed) = (held, failed.to_vec());
    if failed.is_empty() {
        story
            .screen
            .section(&format!("All {held} checks passed in {elapsed}"));
    } else {
        story.screen.section(&format!(
            "{} of {} checks failed in {elapsed}",
            failed.len(),
            held + failed.len()
        ));
        for failure in &failed {
            story.screen.say(&format!("✗ {failure}"));
        }
    }
    failed.is_empty()
}

async fn invite(story: &Story, ctx: &Context) {
    let screen = &story.screen;
    screen.say(&format!("web UI {}/ui/", ctx.master));
    if let Ok(services) = ctx.services_url().await {
        screen.say(&format!("apps   {services}/v2/apps"));
    }
    for url in &story.instances {
        screen.say(&format!("web    {url}"));
    }
    screen.say("The cluster stays up until Ctrl-C. In another terminal:");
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
