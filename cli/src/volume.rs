//! `allot volume`: the data on the agents' disks.
//!
//! - [`crate::inventory`]: the agents' volumes, joined with the frameworks' claims.
//! - `archive`: export and import. `relocate`: move and remove.

mod archive;
mod relocate;

use std::path::PathBuf;
use std::process::ExitCode;

use crate::context::Context;
use crate::inventory::{Inventory, Selector, State, Volume};
use crate::output::{self, Cell, Format, Row, Tone, Watch};

/// Arguments of `allot volume`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List volumes with their owners, sizes and nodes
    ///
    /// Example: `allot volume list --orphans`
    #[command(visible_alias = "ls")]
    List {
        /// List only the volumes of this node [default: all nodes]
        #[arg(long)]
        node: Option<String>,
        /// List only the volumes that their framework no longer needs
        #[arg(long)]
        orphans: bool,
        #[command(flatten)]
        watch: Watch,
    },
    /// Show a volume
    ///
    /// Example: `allot volume show /db`
    Show(Selector),
    /// Save the files of an unused volume as a tar archive
    ///
    /// Example: `allot volume export /db db.tar`
    Export {
        #[command(flatten)]
        selector: Selector,
        /// The file to write, or - for standard output
        file: PathBuf,
    },
    /// Fill an unused volume from a tar or tar.gz archive
    ///
    /// Example: `allot volume import /db db.tar --replace`
    Import {
        #[command(flatten)]
        selector: Selector,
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
        selector: Selector,
        /// The new node
        #[arg(long, value_name = "NODE")]
        to: String,
    },
    /// Destroy an unused volume, or abandon a missing one
    ///
    /// Its owner gets a new, empty volume. The other volumes of its instance are destroyed too.
    ///
    /// Example: `allot volume rm /db --force`
    #[command(visible_alias = "remove")]
    Rm {
        #[command(flatten)]
        selector: Selector,
        /// Also destroy a persistent volume that is not an orphan
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context, args: Args) -> anyhow::Result<ExitCode> {
    match args.command {
        Command::List {
            node,
            orphans,
            watch,
        } => {
            let node = match node {
                Some(name) => Some(allotment_operator::node::find(ctx, &name).await?.id),
                None => None,
            };
            let list = async || {
                let mut all = Inventory::gather(ctx, node.as_deref(), true).await?;
                all.gaps.iter().for_each(|gap| output::note(gap));
                all.volumes.retain(|it| !orphans || it.is_orphan);
                Ok(all.volumes)
            };
            output::listing(ctx.output, watch, list).await?;
        }
        Command::Show(selector) => show(
            ctx,
            Inventory::gather(ctx, None, true)
                .await?
                .select(&selector)?,
        )?,
        Command::Export { selector, file } => archive::export(ctx, &selector, &file).await?,
        Command::Import {
            selector,
            file,
            replace,
            to,
        } => {
            archive::import(ctx, &selector, &file, replace, to.as_deref()).await?;
        }
        Command::Move { selector, to } => relocate::move_to(ctx, &selector, &to).await?,
        Command::Rm { selector, force } => relocate::remove(ctx, &selector, force).await?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the result of a change.
fn report(ctx: &Context, result: &str, ids: &[&str], node: &str) -> anyhow::Result<()> {
    if ctx.output == Format::Table {
        let line = format!("{result} {} (node {node})", ids.join(", "));
        return output::line(&output::readable(&line));
    }
    let object = serde_json::json!({ "result": result, "volumes": ids, "node": node });
    output::one(ctx.output, &object, &[])
}

fn size(mib: Option<f64>) -> Cell {
    mib.map_or_else(|| "-".to_owned(), output::mib).into()
}

impl Row for Volume {
    const COLUMNS: &'static [&'static str] =
        &["VOLUME", "KIND", "OWNER", "STATE", ">SIZE", ">USED", "NODE"];

    fn cells(&self) -> Vec<Cell> {
        let owner = match &self.owner {
            Some(owner) => owner.as_str().into(),
            None if self.is_orphan => Cell::new("orphan", Tone::Busy),
            None => "-".into(),
        };
        let tone = match self.state {
            State::InUse => Tone::Good,
            State::Unused => Tone::Dim,
            State::Leaving | State::Incomplete => Tone::Busy,
            State::Unreachable | State::Missing => Tone::Bad,
        };
        let word = |value: serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        vec![
            self.id.as_str().into(),
            word(serde_json::json!(self.kind)).into(),
            owner,
            Cell::new(word(serde_json::json!(self.state)), tone),
            size(self.size_mib),
            size(self.used_mib),
            self.node.as_str().into(),
        ]
    }
}

fn show(ctx: &Context, volume: &Volume) -> anyhow::Result<()> {
    let names = ["id", "kind", "owner", "state", "size", "used", "node"];
    let mut fields: Vec<(&str, Cell)> = names.into_iter().zip(volume.cells()).collect();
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
