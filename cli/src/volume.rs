//! `allot volume`: the data on the agents' disks.
//!
//! - [`crate::inventory`]: the agents' volumes, joined with the frameworks' claims.
//! - `archive`: export and import. `relocate`: move and remove.

mod archive;
mod relocate;

use std::path::PathBuf;
use std::process::ExitCode;

use crate::context::CliContext;
use crate::inventory::{ListedVolume, ListedVolumeState, VolumeInventory, VolumeSelector};
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow, WatchArgs};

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
        /// List only the volumes that their framework no longer needs
        #[arg(long)]
        orphans: bool,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a volume
    ///
    /// Example: `allot volume show /db`
    Show(VolumeSelector),
    /// Save the files of an unused volume as a tar archive
    ///
    /// Example: `allot volume export /db db.tar`
    Export {
        #[command(flatten)]
        selector: VolumeSelector,
        /// The file to write, or - for standard output
        file: PathBuf,
    },
    /// Fill an unused volume from a tar or tar.gz archive
    ///
    /// Example: `allot volume import /db db.tar --replace`
    Import {
        #[command(flatten)]
        selector: VolumeSelector,
        /// The file to read, or - for standard input
        file: PathBuf,
        /// Delete the files that the volume has now
        #[arg(long)]
        replace: bool,
        /// Create a missing volume on this node [default: none]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Move an unused volume, and the others of its instance, to another node
    ///
    /// Example: `allot volume move /db --to node2`
    Move {
        #[command(flatten)]
        selector: VolumeSelector,
        /// The new node
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Destroy an unused volume, or abandon a missing one
    ///
    /// Its owner gets a new, empty volume. The other volumes of its instance are destroyed too.
    ///
    /// Example: `allot volume rm /db --force`
    Rm {
        #[command(flatten)]
        selector: VolumeSelector,
        /// Also destroy a persistent volume that is not an orphan
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: VolumeArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        VolumeCommand::List {
            node,
            orphans,
            watch,
        } => {
            let node = match node {
                Some(name) => Some(allotment_operator::node::find(ctx, &name).await?.id),
                None => None,
            };
            let list = async || {
                let mut all = VolumeInventory::gather(ctx, node.as_deref(), true).await?;
                all.warnings.iter().for_each(|gap| output::note(gap));
                all.volumes.retain(|it| !orphans || it.is_orphan);
                Ok(all.volumes)
            };
            output::listing(ctx.output, watch, list).await?;
        }
        VolumeCommand::Show(selector) => show(
            ctx,
            VolumeInventory::gather(ctx, None, true)
                .await?
                .select(&selector)?,
        )?,
        VolumeCommand::Export { selector, file } => archive::export(ctx, &selector, &file).await?,
        VolumeCommand::Import {
            selector,
            file,
            replace,
            to,
        } => {
            archive::import(ctx, &selector, &file, replace, to.as_deref()).await?;
        }
        VolumeCommand::Move { selector, to } => relocate::move_to(ctx, &selector, &to).await?,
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

impl TableRow for ListedVolume {
    const COLUMNS: &'static [&'static str] =
        &["VOLUME", "KIND", "OWNER", "STATE", ">SIZE", ">USED", "NODE"];

    fn cells(&self) -> Vec<TableCell> {
        let owner = match &self.owner {
            Some(owner) => owner.as_str().into(),
            None if self.is_orphan => TableCell::new("orphan", CellTone::Busy),
            None => "-".into(),
        };
        let tone = match self.state {
            ListedVolumeState::InUse => CellTone::Good,
            ListedVolumeState::Unused => CellTone::Dim,
            ListedVolumeState::Leaving | ListedVolumeState::Incomplete => CellTone::Busy,
            ListedVolumeState::Unreachable | ListedVolumeState::Missing => CellTone::Bad,
        };
        let word = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        vec![
            self.id.as_str().into(),
            word(serde_json::json!(self.kind)).into(),
            owner,
            TableCell::new(word(serde_json::json!(self.state)), tone),
            size(self.size_mib),
            size(self.used_mib),
            self.node.as_str().into(),
        ]
    }
}

fn show(ctx: &CliContext, volume: &ListedVolume) -> anyhow::Result<()> {
    let names = ["id", "kind", "owner", "state", "size", "used", "node"];
    let mut fields: Vec<(&str, TableCell)> = names.into_iter().zip(volume.cells()).collect();
    let tasks = Some(volume.tasks.join(", ")).filter(|it| !it.is_empty());
    for (name, value) in [
        ("framework", &volume.framework),
        ("role", &volume.role),
        ("path", &volume.path),
        ("tasks", &tasks),
    ] {
        fields.push((name, value.as_deref().unwrap_or("-").into()));
    }
    output::one(ctx.output, volume, &fields)
}
