//! `allot volume`: the data on the agents' disks.
//!
//! - [`crate::inventory`]: the agents' volumes, joined with the frameworks' claims.
//! - `export`, with its `hooks`, `series` for directories and `offline` for an agent that does not run.
//! - `archive`: import and restore. `label`: which volume an archive has. `relocate`: move and remove.

mod archive;
mod export;
mod hooks;
mod label;
mod offline;
mod relocate;
mod series;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use crate::context::CliContext;
use crate::inventory::{
    DestroyedVolume, ListedVolume, ListedVolumeState, VolumeInventory, VolumeSelector,
};
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};

const KEPT_NOTE: &str = "`allot volume list --destroyed` shows how long you can restore the earlier files; a MOUNT disk keeps none";

/// Arguments of `allot volume`.
#[derive(Debug, clap::Args)]
pub(crate) struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Debug, clap::Subcommand)]
enum VolumeCommand {
    /// List volumes with their owners, sizes and nodes
    ///
    /// Example: `allot volume list --orphans`
    List {
        /// List only the volumes of this node [default: all nodes]
        #[arg(long)]
        node: Option<String>,
        /// List only the volumes that no app or other owner needs
        #[arg(long)]
        orphans: bool,
        /// List the destroyed volumes that can still be restored
        #[arg(long, conflicts_with = "orphans")]
        destroyed: bool,
        /// List those in an agent's work directory on this machine, without a cluster [default: ask the agents]
        #[arg(long, value_name = "DIR", conflicts_with_all = ["node", "orphans", "destroyed"])]
        work_dir: Option<PathBuf>,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a volume
    ///
    /// Example: `allot volume show /db`
    Show(VolumeSelector),
    /// Save the files of a volume as a tar archive, also while it is in use
    ///
    /// The tasks of a volume are frozen while the files that they are writing are copied.
    ///
    /// Example: `allot volume export /db db.tar`
    Export(Box<export::VolumeExportArgs>),
    /// Fill an unused volume from a tar or tar.gz archive
    ///
    /// Example: `allot volume import /db db.tar --replace`
    Import {
        #[command(flatten)]
        selector: VolumeSelector,
        /// The file to read, or - for standard input
        file: PathBuf,
        /// Destroy the files that the volume has now
        #[arg(long)]
        replace: bool,
        /// Create a missing volume on this node [default: none]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Bring back the files of a destroyed volume
    ///
    /// Example: `allot volume restore 0/shop_data@1799500000`
    Restore {
        /// An id from `allot volume list --destroyed`
        volume: String,
        /// Look for it only on this node (id or host name) [default: all nodes]
        #[arg(long)]
        node: Option<String>,
        /// The unused volume that gets the files, or its owner [default: a named volume's old name]
        #[arg(long, value_name = "VOLUME")]
        into: Option<String>,
        /// Destroy the files that this volume has now
        #[arg(long)]
        replace: bool,
    },
    /// Move an unused volume, or those of an owner, to another node
    ///
    /// Example: `allot volume move /db --to node2`
    Move {
        #[command(flatten)]
        selector: VolumeSelector,
        /// The new node
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Accept that node's copy of a missing named volume, which may be stale
        #[arg(long)]
        force: bool,
    },
    /// Destroy an unused volume, or abandon a missing one
    ///
    /// Its owner gets a new, empty volume. The other persistent volumes of its instance are destroyed too.
    /// The agent keeps the files for a while. With the id of a destroyed volume, this deletes them for good.
    ///
    /// Example: `allot volume rm /db --force`
    Rm {
        #[command(flatten)]
        selector: VolumeSelector,
        /// Also destroy a volume that its owner still needs
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: VolumeArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        VolumeCommand::List {
            work_dir: Some(work_dir),
            watch,
            ..
        } => {
            output::listing(ctx.output, watch, async || offline::list(&work_dir)).await?;
        }
        VolumeCommand::List {
            node,
            orphans,
            destroyed,
            watch,
            ..
        } => {
            let node = match node {
                Some(name) => Some(allotment_operator::node::find(ctx, &name).await?.id),
                None => None,
            };
            let gather = async || {
                let all = VolumeInventory::gather(ctx, node.as_deref(), true).await?;
                all.warnings.iter().for_each(|gap| output::note(gap));
                anyhow::Ok(all)
            };
            let list = async || {
                let all = gather().await?;
                let shown = all.volumes.iter().filter(|it| !orphans || it.is_orphan);
                Ok(shown.map(|it| VolumeRow::of(&all, it)).collect())
            };
            match destroyed {
                true => {
                    output::listing(ctx.output, watch, async || Ok(gather().await?.destroyed))
                        .await?
                }
                false => output::listing(ctx.output, watch, list).await?,
            }
        }
        VolumeCommand::Show(selector) => {
            let all = VolumeInventory::gather(ctx, None, true).await?;
            show(
                ctx,
                &VolumeRow::of(&all, all.select_with_destroyed(&selector)?),
            )?;
        }
        VolumeCommand::Export(args) => export::run(ctx, &args).await?,
        VolumeCommand::Restore {
            volume,
            node,
            into,
            replace,
        } => {
            archive::restore_destroyed(ctx, &VolumeSelector { volume, node }, into, replace)
                .await?;
        }
        VolumeCommand::Import {
            selector,
            file,
            replace,
            to,
        } => {
            archive::import(ctx, &selector, &file, replace, to.as_deref()).await?;
        }
        VolumeCommand::Move {
            selector,
            to,
            force,
        } => relocate::move_to(ctx, &selector, &to, force).await?,
        VolumeCommand::Rm { selector, force } => relocate::remove(ctx, &selector, force).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the result of a change.
fn report(ctx: &CliContext, result: &str, ids: &[&str], node: &str) -> anyhow::Result<()> {
    if ctx.output == OutputFormat::Table {
        let line = format!("{result} {} (node {node})", ids.join(", "));
        return output::line(&output::sanitize(&line));
    }
    let object = serde_json::json!({ "result": result, "volumes": ids, "node": node });
    output::one(ctx.output, &object, &[])
}

fn size(mib: Option<f64>) -> TableCell {
    mib.map_or_else(|| "-".to_owned(), output::mib).into()
}

#[derive(Debug, serde::Serialize)]
struct VolumeRow {
    #[serde(flatten)]
    volume: ListedVolume,
    /// In Unix time.
    backed_up_at: Option<u64>,
}

impl VolumeRow {
    fn of(all: &VolumeInventory, volume: &ListedVolume) -> Self {
        let (backed_up_at, volume) = (all.last_backup(volume), volume.clone());
        Self {
            volume,
            backed_up_at,
        }
    }
}

fn ago(unix_seconds: u64) -> String {
    format!("{} ago", output::age(unix_seconds as f64))
}

impl TableRow for VolumeRow {
    const COLUMNS: &'static [&'static str] = &[
        "VOLUME", "KIND", "OWNER", "STATE", ">SIZE", ">USED", "NODE", "BACKUP",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let volume = &self.volume;
        let owner = match &volume.owner {
            _ if volume.is_orphan => TableCell::new("orphan", CellTone::Busy),
            Some(owner) => owner.as_str().into(),
            None => "-".into(),
        };
        let tone = match volume.state {
            ListedVolumeState::InUse => CellTone::Good,
            ListedVolumeState::Unused => CellTone::Dim,
            ListedVolumeState::Leaving | ListedVolumeState::Incomplete => CellTone::Busy,
            ListedVolumeState::Unreachable | ListedVolumeState::Missing => CellTone::Bad,
        };
        let word = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        vec![
            volume.id.as_str().into(),
            word(serde_json::json!(volume.kind)).into(),
            owner,
            TableCell::new(word(serde_json::json!(volume.state)), tone),
            size(volume.size_mib),
            size(volume.used_mib),
            volume.node.as_str().into(),
            match self.backed_up_at {
                Some(at) => ago(at).into(),
                // Only its agent knows.
                None if volume.data.is_none() => "unknown".into(),
                None => "-".into(),
            },
        ]
    }
}

impl TableRow for DestroyedVolume {
    const COLUMNS: &'static [&'static str] = &["VOLUME", ">USED", "NODE", "DESTROYED", "KEPT FOR"];

    fn cells(&self) -> Vec<TableCell> {
        let now = jiff::Timestamp::now().as_second().unsigned_abs();
        vec![
            self.volume.id.as_str().into(),
            size(self.volume.used_mib),
            self.volume.node.as_str().into(),
            ago(self.destroyed_at).into(),
            output::duration(Duration::from_secs(self.expires_at.saturating_sub(now))).into(),
        ]
    }
}

fn show(ctx: &CliContext, row: &VolumeRow) -> anyhow::Result<()> {
    let (names, volume) = (
        [
            "id", "kind", "owner", "state", "size", "used", "node", "backup",
        ],
        &row.volume,
    );
    let mut fields: Vec<(&str, TableCell)> = names.into_iter().zip(row.cells()).collect();
    let tasks = Some(volume.tasks.join(", ")).filter(|it| !it.is_empty());
    for (name, value) in [
        ("framework", &volume.framework),
        ("role", &volume.role),
        ("path", &volume.path),
        ("tasks", &tasks),
    ] {
        fields.push((name, value.as_deref().unwrap_or("-").into()));
    }
    output::one(ctx.output, row, &fields)
}
