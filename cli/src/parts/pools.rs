//! `allot pool add|list|show|rm`: pools of agents that grow with demand.

mod add;
mod component;
mod view;

use std::process::ExitCode;
use std::time::Duration;

use allotment_pools::core::view::PoolView;
use allotment_pools::core::{PoolMachinePhase, check_name};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde_json::json;

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode};
use crate::components::shipped::ShippedFramework;
use crate::context::CliContext;
use crate::conventions::WaitArgs;
use crate::discover;
use crate::exit::usage;
use crate::http::{self, RestResponse};
use crate::output::{self, WatchArgs};
use crate::rpc::PeerComponent;

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<PoolsCommands>()),
    framework: Some(ShippedFramework {
        descriptor: &allotment_pools::DESCRIPTOR,
        command: Some(component::COMMAND),
        start_local: Some(component::start_local),
    }),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum PoolsCommands {
    /// Manage pools of agents that grow with demand (autoscaling)
    Pool(PoolArgs),
}

impl PartCommand for PoolsCommands {
    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        let Self::Pool(args) = *self;
        Box::pin(run(ctx, args))
    }
}

/// The poll interval for a pool that is starting or being removed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `allot pool`.
#[derive(Debug, clap::Args)]
pub(crate) struct PoolArgs {
    #[command(subcommand)]
    command: PoolCommand,
}

#[derive(Debug, clap::Subcommand)]
enum PoolCommand {
    /// Add a pool, which starts agents for waiting work and stops them when idle
    ///
    /// Example: `allot pool add hpc --provider slurm --cpus 8 --mem 32g --max 20 --lifetime 8h`
    Add(Box<add::PoolAddArgs>),
    /// List pools
    ///
    /// Example: `allot pool list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a pool's settings, machines, decisions and latest actions
    ///
    /// Example: `allot pool show hpc`
    Show {
        /// Name of the pool
        pool: String,
    },
    /// Remove a pool, after its agents have finished their tasks
    ///
    /// Example: `allot pool rm hpc`
    Rm {
        /// Name of the pool
        pool: String,
        /// Stop its machines now, with their tasks and persistent volumes
        #[arg(long)]
        force: bool,
        /// Remove it without calling the provider; you must stop its machines yourself
        #[arg(long, conflicts_with = "force")]
        forget: bool,
        #[command(flatten)]
        wait: WaitArgs<true>,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: PoolArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        PoolCommand::Add(args) => add::run(ctx, *args).await?,
        PoolCommand::List { watch } => {
            let pools = async || {
                request(ctx, Method::GET, "", None)
                    .await?
                    .ok()?
                    .json::<Vec<PoolView>>()
            };
            output::listing(ctx.output, watch, pools).await?;
        }
        PoolCommand::Show { pool } => {
            let reply = request(ctx, Method::GET, &path(&pool)?, None).await?;
            view::show(ctx.output, &reply.ok()?.json()?)?;
        }
        PoolCommand::Rm {
            pool,
            force,
            forget,
            wait,
        } => {
            let mode = match (force, forget) {
                (true, _) => "force",
                (_, true) => "forget",
                _ => "graceful",
            };
            let path = format!("{}?mode={mode}", path(&pool)?);
            request(ctx, Method::DELETE, &path, None).await?.ok()?;
            let message = if wait.waits() {
                await_removal(ctx, &pool).await?;
                format!("pool {pool} removed")
            } else {
                format!("pool {pool} is being removed; see `allot pool show {pool}`")
            };
            output::done(
                ctx.output,
                json!({ "name": pool, "removed": wait.waits() }),
                &message,
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn path(pool: &str) -> anyhow::Result<String> {
    check_name("pool", pool).map_err(usage)?;
    Ok(format!("/{pool}"))
}

async fn request(
    ctx: &CliContext,
    method: Method,
    path: &str,
    body: Option<Bytes>,
) -> anyhow::Result<RestResponse> {
    let url =
        discover::framework(ctx, PeerComponent::Pools, "pools", allotment_pools::PORT).await?;
    http::request(
        PeerComponent::Pools,
        method,
        &format!("{url}/v1/pools{path}"),
        body,
    )
    .await
}

/// Waits until the pool is gone, and reports the cause of any delay on stderr.
async fn await_removal(ctx: &CliContext, name: &str) -> anyhow::Result<()> {
    const QUIET_POLLS: u64 = 10;
    let (mut last_note, mut n_polls) = (String::new(), 0);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let reply = request(ctx, Method::GET, &path(name)?, None).await?;
        if reply.status == StatusCode::NOT_FOUND {
            return Ok(());
        }
        let pool: PoolView = reply.ok()?.json()?;
        // An empty agent is also briefly in the retiring state.
        let is_slow = n_polls > QUIET_POLLS;
        n_polls += 1;
        let mut machines = pool.machines.iter();
        let busy =
            machines.find(|it| it.state == PoolMachinePhase::Retiring && (it.tasks > 0 || is_slow));
        let delay = match busy {
            _ if pool.state == "failing" => {
                format!("{}; it keeps trying, and --forget gives up", pool.summary)
            }
            Some(machine) => format!("{}: {}; --force stops it now", machine.name, machine.reason),
            None => continue,
        };
        if delay != last_note {
            output::note(&output::sanitize(&delay));
            last_note = delay;
        }
    }
}
