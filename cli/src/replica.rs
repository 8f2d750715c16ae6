//! `allot replica`: the replicas of batch, functions and pools.

use std::process::ExitCode;

use allotment_operator::replica::{self, NamedReplica};
use allotment_operator::status::{ReplicaState, ReplicaStatus, replicated_frameworks};
use serde::Serialize;

use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};

/// Arguments of `allot replica`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReplicaArgs {
    #[command(subcommand)]
    command: ReplicaCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ReplicaCommand {
    /// List replicas, and show which are in sync
    ///
    /// Example: `allot replica list batch`
    List {
        /// Framework name [default: all that have replicas]
        framework: Option<String>,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Remove a replica whose machine will not return; a running one joins again
    ///
    /// Example: `allot replica rm batch three`
    #[command(name = "rm")]
    Remove(ReplicaTarget),
    /// Make a replica the leader, and wait until it serves
    ///
    /// Example: `allot replica lead batch two`
    Lead(ReplicaTarget),
}

#[derive(Debug, clap::Args)]
struct ReplicaTarget {
    /// Framework name
    framework: String,
    /// Replica id, id prefix, host or URL
    replica: String,
}

#[derive(Serialize)]
struct ReplicaRow {
    framework: String,
    #[serde(flatten)]
    replica: ReplicaStatus,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: ReplicaArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        ReplicaCommand::List { framework, watch } => {
            let fetch = async || rows(ctx, framework.as_deref()).await;
            output::listing(ctx.output, watch, fetch).await?;
        }
        ReplicaCommand::Remove(target) => {
            let removed = replica::remove(ctx, &target.framework, &target.replica).await?;
            report(ctx, &removed, "is removed from")?;
        }
        ReplicaCommand::Lead(target) => {
            let leader = replica::lead(ctx, &target.framework, &target.replica).await?;
            report(ctx, &leader, "leads")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn rows(ctx: &CliContext, framework: Option<&str>) -> anyhow::Result<Vec<ReplicaRow>> {
    let mut rows = Vec::new();
    for component in replicated_frameworks(ctx, framework).await? {
        rows.extend(component.replicas.into_iter().map(|replica| ReplicaRow {
            framework: component.name.clone(),
            replica,
        }));
    }
    Ok(rows)
}

fn report(ctx: &CliContext, replica: &NamedReplica, outcome: &str) -> anyhow::Result<()> {
    match ctx.output {
        OutputFormat::Table => output::line(&output::sanitize(&format!(
            "the replica at {} {outcome} {}",
            replica.address, replica.framework
        ))),
        format => output::one(format, replica, &[]),
    }
}

impl TableRow for ReplicaRow {
    const COLUMNS: &'static [&'static str] = &[
        "FRAMEWORK",
        "ID",
        "MACHINE",
        "ADDRESS",
        "STATE",
        "IN SYNC",
        "VERSION",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let replica = &self.replica;
        let tone = match replica.state {
            ReplicaState::Leader => CellTone::Good,
            ReplicaState::Unhealthy | ReplicaState::Unreachable => CellTone::Bad,
            ReplicaState::CatchingUp | ReplicaState::Waiting => CellTone::Busy,
            _ => CellTone::Plain,
        };
        let id = replica.id.as_deref().unwrap_or("-");
        let in_sync = replica.in_sync.map(|it| if it { "yes" } else { "no" });
        vec![
            self.framework.as_str().into(),
            id.get(..8).unwrap_or(id).into(),
            replica.machine.as_str().into(),
            replica.address.as_str().into(),
            TableCell::new(replica.state.name(), tone),
            in_sync.unwrap_or("-").into(),
            replica.version.as_deref().unwrap_or("-").into(),
        ]
    }
}
