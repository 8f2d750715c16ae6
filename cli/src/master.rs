//! `allot master list` and related commands: the masters of a cluster, and their registry.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_files::internal::{FileMode, replace};
use allotment_operator::internal::master::{STATUS_TIMEOUT, check, disks_of, masters, statuses};
use allotment_proto::allot::change_masters_request::Change;
use allotment_proto::allot::{AddMaster, BackupRequest, ChangeMastersRequest, MasterView};
use allotment_security::private;
use anyhow::Context as _;
use serde_json::json;

use crate::context::CliContext;
use crate::output::{self, CellTone, TableCell, TableRow, WatchArgs};

/// Commands about masters.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum MasterCommand {
    /// List masters
    ///
    /// Example: `allot master list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Register a master that will join, initially as a learner (non-voting member)
    ///
    /// Example: `allot master add master2:5050`
    Add {
        /// Address of the new master, as host:port
        address: String,
        /// Keep it a learner until you promote it
        #[arg(long)]
        learner: bool,
    },
    /// Remove a master permanently; its data directory cannot be used again
    ///
    /// Example: `allot master rm master2:5050`
    #[command(name = "rm")]
    Remove {
        /// Master address or id
        // The argument's id cannot be `master`, which is the flag that selects the cluster.
        #[arg(id = "member", value_name = "MASTER")]
        master: String,
    },
    /// Promote a learner to a voting member
    ///
    /// Example: `allot master promote master2:5050`
    Promote {
        /// Master address or id
        #[arg(id = "member", value_name = "MASTER")]
        master: String,
    },
    /// Check quorum health and show how many masters can fail; exit with 1 if unhealthy
    Check,
    /// Back up the registry to a file
    ///
    /// Example: `allot master backup registry.backup`
    Backup {
        /// Write to this file; `-` writes to stdout
        file: PathBuf,
        /// Read the data directory of a stopped master, when the others have lost theirs [default:
        /// ask the leader]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// Restore the registry from a backup, for the first master of a new cluster
    ///
    /// Example: `allot master restore registry.backup --data /var/lib/allot/master`
    Restore {
        /// Read this backup file
        file: PathBuf,
        /// Create the registry in this directory [default: allot/master in $XDG_STATE_HOME, or in
        /// ~/.local/state]
        #[arg(long, value_name = "DIR")]
        data: Option<PathBuf>,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, command: MasterCommand) -> anyhow::Result<ExitCode> {
    match command {
        MasterCommand::List { watch } => {
            output::listing(ctx.output, watch, async || masters(ctx).await).await?;
        }
        MasterCommand::Add { address, learner } => {
            let add = AddMaster {
                address,
                keep_learner: learner,
            };
            change(ctx, Change::Add(add)).await?;
        }
        MasterCommand::Remove { master } => change(ctx, Change::Remove(bare(&master))).await?,
        MasterCommand::Promote { master } => change(ctx, Change::Promote(bare(&master))).await?,
        MasterCommand::Check => return check(ctx).await,
        MasterCommand::Backup { file, data } => backup(ctx, file, data).await?,
        MasterCommand::Restore { file, data } => restore(ctx, file, data).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Normalizes an address to the form that listings print.
fn bare(master: &str) -> String {
    let master = master.trim_end_matches('/');
    master.strip_prefix("http://").unwrap_or(master).to_owned()
}

async fn change(ctx: &CliContext, change: Change) -> anyhow::Result<()> {
    let mut client = ctx.leading_master().await?;
    let request = ChangeMastersRequest {
        change: Some(change),
    };
    let answer = client.change(request).await;
    let answer = answer.map_err(|status| match status.code() {
        // Here `Unavailable` does not mean unreachable: the message explains why the master
        // rejected the change.
        tonic::Code::Unavailable => anyhow::anyhow!(status.message().to_owned()),
        _ => ctx.refused(&status),
    })?;
    output::done(ctx.output, json!({}), &answer.into_inner().message)
}

async fn check(ctx: &CliContext) -> anyhow::Result<ExitCode> {
    let (first, answers) = statuses(ctx).await?;
    let verdict = check::assess_with_disks(&first, &answers, &disks_of(&answers).await);
    if verdict.has_quorum {
        // Like every command, this learns the masters and renews the user's certificate.
        let _ = tokio::time::timeout(STATUS_TIMEOUT, ctx.leader()).await;
    }
    let result = json!({ "healthy": verdict.healthy, "has_quorum": verdict.has_quorum });
    output::done(ctx.output, result, &verdict.lines.join("\n"))?;
    Ok(if verdict.healthy {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

async fn download_registry(ctx: &CliContext) -> anyhow::Result<Vec<u8>> {
    let mut client = ctx.leading_master().await?;
    let answer = client.backup(BackupRequest {}).await;
    let mut chunks = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks
        .message()
        .await
        .map_err(|status| ctx.refused(&status))?
    {
        bytes.extend_from_slice(&chunk.data);
    }
    Ok(bytes)
}

async fn backup(ctx: &CliContext, file: PathBuf, data: Option<PathBuf>) -> anyhow::Result<()> {
    let bytes = match data {
        Some(directory) => allotment_master::edge::back_up_directory(&directory)?,
        None => download_registry(ctx).await?,
    };
    if file.as_os_str() == "-" {
        private::restrict_stdout();
        return output::bytes(&bytes);
    }
    let written = replace(&file, &bytes, FileMode::Private);
    written.with_context(|| format!("cannot write {}", file.display()))?;
    let message = format!("wrote {} bytes to {}", bytes.len(), file.display());
    output::done(
        ctx.output,
        json!({ "file": file.to_string_lossy(), "bytes": bytes.len() }),
        &message,
    )
}

async fn restore(ctx: &CliContext, file: PathBuf, data: Option<PathBuf>) -> anyhow::Result<()> {
    let data = data.map_or_else(|| allotment_operator::host::state_directory("master"), Ok)?;
    let bytes = std::fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
    let directory = data.clone();
    let restored = tokio::task::spawn_blocking(move || {
        // The address is a placeholder. The master records its real address as soon as it starts.
        allotment_master::restore(&directory, bytes, "127.0.0.1:5050")
    });
    restored.await??;
    output::note(crate::inventory::RESTORED_NOTE);
    output::done(
        ctx.output,
        json!({ "data": data.to_string_lossy() }),
        &format!(
            "restored the registry to {}; start the master with `allot master --bootstrap --data \
         {} --secret-file FILE`, where FILE is the old masters' `secret` if they had one, then \
         join the other masters with empty data directories",
            data.display(),
            data.display()
        ),
    )
}

impl TableRow for MasterView {
    const COLUMNS: &'static [&'static str] = &["ID", "ADDRESS", "ROLE", "STATE", ">ENTRY"];

    fn cells(&self) -> Vec<TableCell> {
        let state = match (self.leader, self.active) {
            (true, _) => TableCell::new("leader", CellTone::Good),
            (false, Some(true)) => TableCell::new("follower", CellTone::Plain),
            (false, Some(false)) => TableCell::new("unreachable", CellTone::Bad),
            (false, None) => TableCell::new("-", CellTone::Plain),
        };
        let entry = self
            .matched
            .map_or_else(|| "-".to_owned(), |n| n.to_string());
        vec![
            format!("{:x}", self.id).into(),
            self.address.as_str().into(),
            self.role.as_str().into(),
            state,
            entry.into(),
        ]
    }
}
