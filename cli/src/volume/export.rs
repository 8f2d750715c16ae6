//! `allot volume export`: to a file, or to a directory with a series of archives for each volume.

use std::io::{IsTerminal as _, Write};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::Draft;
use anyhow::{Context as _, bail, ensure};
use futures_util::TryStreamExt as _;
use serde_json::json;

use super::hooks::ExportHooks;
use super::{VolumeSelector, label, offline, series};
use crate::context::CliContext;
use crate::exit::{CliError, usage};
use crate::inventory::node::AgentVolumeClient;
use crate::inventory::{ListedVolume, ListedVolumeKind, ListedVolumeState, VolumeInventory};
use crate::{components, files, output, repetition, signals};

#[derive(Debug, clap::Args)]
pub(super) struct VolumeExportArgs {
    /// Volume id or name, or its owner, such as /db or default/data-db-0
    #[arg(required_unless_present = "all")]
    pub(super) volume: Option<String>,
    /// The file to write, - for standard output, or a directory for files named after the time
    #[arg(value_name = "FILE|DIR", required_unless_present = "all")]
    path: Option<PathBuf>,
    /// Look for the volume only on this node (id or host name) [default: all nodes]
    #[arg(long)]
    node: Option<String>,
    /// Export every volume to this directory [default: one volume]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["volume", "before", "after"])]
    all: Option<PathBuf>,
    /// Keep running, and export to the directory at this interval [default: once]
    #[arg(long, value_name = "DURATION", value_parser = repetition::interval)]
    every: Option<Duration>,
    /// Delete all but the newest N archives of each volume in the directory [default: keep all]
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    /// Fail rather than freeze the volume's tasks for longer
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = components::duration)]
    freeze: Duration,
    /// Do not freeze the tasks, because the command of --before makes the files consistent
    #[arg(long, requires = "before", conflicts_with = "freeze")]
    no_freeze: bool,
    /// Run this shell command in the volume's task first [default: none]
    #[arg(long, value_name = "COMMAND")]
    pub(super) before: Option<String>,
    /// Run this shell command there once the files are copied, also after a failure [default: none]
    #[arg(long, value_name = "COMMAND")]
    pub(super) after: Option<String>,
    /// Read the volume from an agent's work directory on this machine, without a cluster [default: ask the agent]
    #[arg(long, value_name = "DIR", conflicts_with_all = ["node", "all", "every", "keep", "freeze", "before", "after"])]
    work_dir: Option<PathBuf>,
}

/// Where one archive goes. A failed export must not replace an earlier file.
enum ArchiveOutput {
    Stdout,
    File(Draft, PathBuf),
}

impl ArchiveOutput {
    fn open(file: &Path) -> anyhow::Result<Self> {
        if file == Path::new("-") {
            return match std::io::stdout().is_terminal() {
                true => Err(usage(
                    "standard output is a terminal; name a file, or use a pipe",
                )),
                false => Ok(Self::Stdout),
            };
        }
        if file.metadata().is_ok_and(|found| !found.is_file()) {
            return Err(usage(format!(
                "{} is not a regular file; name one, or - for standard output",
                file.display()
            )));
        }
        let endings = ["bz2", "gz", "tgz", "xz", "zst"];
        if (file.extension()).is_some_and(|it| endings.iter().any(|ending| it == *ending)) {
            output::note(&format!(
                "{} is not compressed, despite its name; for that, export to `-` and pipe it through gzip",
                file.display()
            ));
        }
        Ok(Self::File(files::private_draft(file)?, file.to_owned()))
    }

    /// Returns the file, once it is durable.
    fn commit(self) -> anyhow::Result<Option<PathBuf>> {
        let Self::File(draft, file) = self else {
            return Ok(std::io::stdout().flush().map(|()| None)?);
        };
        draft
            .commit()
            .with_context(|| format!("cannot write {}", file.display()))?;
        Ok(Some(file))
    }

    fn append(&mut self, data: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::Stdout => output::bytes(data),
            Self::File(draft, file) => {
                (draft.write_all(data)).with_context(|| format!("cannot write {}", file.display()))
            }
        }
    }
}

pub(super) async fn run(ctx: &CliContext, args: &VolumeExportArgs) -> anyhow::Result<()> {
    let path = args
        .all
        .as_ref()
        .or(args.path.as_ref())
        .context("name a file")?;
    let selector = args.volume.clone().map(|volume| VolumeSelector {
        volume,
        node: args.node.clone(),
    });
    if let (Some(work_dir), Some(selector)) = (&args.work_dir, &selector) {
        let mut out = ArchiveOutput::open(path)?;
        let id = match &mut out {
            ArchiveOutput::Stdout => {
                offline::export(work_dir, &selector.volume, &mut std::io::stdout())?
            }
            ArchiveOutput::File(draft, _) => offline::export(work_dir, &selector.volume, draft)?,
        };
        return match out.commit()? {
            Some(_) => super::report(ctx, "exported", &[&id], "localhost"),
            None => Ok(()),
        };
    }
    let is_series = args.all.is_some() || args.every.is_some() || args.keep.is_some();
    if is_series && (path.is_file() || path == Path::new("-")) {
        return Err(usage(format!(
            "--all, --every and --keep need a directory, and {} is none",
            path.display()
        )));
    }
    let is_directory =
        is_series || path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/");
    let hooks = &ExportHooks::new(ctx, args);
    let round = async || match &selector {
        Some(selector) if !is_directory => to_file(ctx, hooks, selector, path).await,
        _ => to_directory(ctx, hooks, selector.as_ref(), path).await,
    };
    let rounds = async {
        match args.every {
            Some(period) => repetition::repeat(period, round).await,
            None => round().await,
        }
    };
    // Dropping an unfinished export removes its temporary file.
    let stopped = signals::shutdown_requested()?;
    tokio::select! {
        ended = rounds => return ended,
        () = stopped => {}
    }
    let stopped_again = signals::shutdown_requested()?;
    tokio::select! {
        ended = hooks.after() => ended?,
        () = stopped_again => bail!("the command of --after was interrupted by a signal"),
    }
    ensure!(
        args.every.is_some(),
        "the export was interrupted by a signal"
    );
    Ok(())
}

async fn to_file(
    ctx: &CliContext,
    hooks: &ExportHooks<'_>,
    selector: &VolumeSelector,
    file: &Path,
) -> anyhow::Result<()> {
    let out = ArchiveOutput::open(file)?;
    let all = VolumeInventory::gather(ctx, None, false).await?;
    let volume = all
        .select_with_destroyed(selector)
        .map_err(|error| match error {
            CliError::Usage(text) if text.ends_with("use the id") => CliError::Usage(format!(
                "{text}, or a directory with a slash at its end, which gets them all"
            )),
            other => other,
        })?;
    if let Some(other) = all
        .volumes
        .iter()
        .find(|it| it.id != volume.id && have_common_task(it, volume))
    {
        output::note(&format!(
            "its task also uses {}; to get both as they are at one moment, export their owner to a directory",
            other.id
        ));
    }
    volume.files()?;
    if let Some(other) = label::volume_in(file).filter(|it| *it != volume.id) {
        output::note(&format!(
            "this replaces {}, which is an archive of another volume, {other}",
            file.display()
        ));
    }
    let node = all.node(&volume.agent_id).await?;
    save(
        ctx,
        hooks,
        &node,
        vec![(volume, out)],
        !volume.tasks.is_empty(),
    )
    .await
}

fn have_common_task(one: &ListedVolume, other: &ListedVolume) -> bool {
    one.agent_id == other.agent_id
        && other.kind != ListedVolumeKind::External
        && one.tasks.iter().any(|it| other.tasks.contains(it))
}

/// Goes on after a volume has failed.
async fn to_directory(
    ctx: &CliContext,
    hooks: &ExportHooks<'_>,
    selector: Option<&VolumeSelector>,
    directory: &Path,
) -> anyhow::Result<()> {
    let args = hooks.args;
    let node = match &args.node {
        Some(name) => Some(allotment_operator::node::find(ctx, name).await?.id),
        None => None,
    };
    let all = VolumeInventory::gather(ctx, node.as_deref(), false).await?;
    let (mut pending, mut n_failures) = match selector {
        Some(selector) => (all.select_all(selector)?, 0),
        None => (
            all.volumes
                .iter()
                .filter(|it| crate::inventory::needs_backup(it))
                .collect(),
            all.warnings.len(),
        ),
    };
    all.warnings
        .iter()
        .take(n_failures)
        .for_each(|it| output::print_error(it));
    if selector.is_none() {
        for lost in all.volumes.iter().filter(|it| {
            it.state == ListedVolumeState::Missing && !crate::inventory::needs_backup(it)
        }) {
            output::note(&format!(
                "the last used copy of {} is not exported, because its node {} has left",
                lost.id, lost.node
            ));
        }
        for name in crate::inventory::unexported_data(ctx)
            .await
            .unwrap_or_default()
        {
            output::note(&format!(
                "{name} is not exported; back it up where it is stored"
            ));
        }
    }
    // It would push the history of the live volume out of its series, and look newer.
    let is_stale = |it: &mut &ListedVolume| {
        it.is_orphan
            && (all.volumes.iter())
                .any(|other| other.id == it.id && !other.claims.is_empty() && other.data.is_some())
    };
    if selector.is_none() {
        for stale in pending.extract_if(.., is_stale) {
            output::note(&format!(
                "the copy of {0} on {1} is not exported, because its owner uses another; if you need it, run `allot volume export {0} FILE --node {1}`",
                stale.id, stale.node
            ));
        }
    }
    let mut n_copies = std::collections::BTreeMap::<_, usize>::new();
    for volume in &all.volumes {
        *n_copies.entry(&volume.id).or_default() += 1;
    }
    for copy in pending
        .iter()
        .filter(|it| it.is_orphan && n_copies[&it.id] > 1)
    {
        output::note(&format!(
            "the copy of {} on {} may be stale, although its archive gets the present time; no app uses it, and another node has had one too",
            copy.id, copy.node
        ));
    }
    if pending.is_empty() {
        output::note("there are no volumes");
    }
    while let Some(first) = pending.pop() {
        // The volumes of one task are copied during one freeze.
        let (mut together, mut next) = (vec![first], 0);
        while let Some(volume) = together.get(next).copied() {
            together.extend(pending.extract_if(.., |it| have_common_task(volume, it)));
            next += 1;
        }
        let saved = async {
            let (now, mut outputs) = (jiff::Timestamp::now(), Vec::new());
            for volume in together.iter().copied() {
                volume.files()?;
                let file = series::next_file(directory, volume, now)?;
                if args.keep.is_some() && all.last_backup(volume).is_none() {
                    series::protect_predecessor(&file)?;
                }
                outputs.push((volume, ArchiveOutput::open(&file)?));
            }
            // A plain export would keep an owner that is between two tasks from starting.
            let needs_snapshot = !first.tasks.is_empty() || !first.claims.is_empty();
            save(
                ctx,
                hooks,
                &all.node(&first.agent_id).await?,
                outputs,
                needs_snapshot,
            )
            .await
        };
        if let Err(error) = saved.await {
            output::print_error(&format!(
                "cannot export {} (node {}): {error:#}",
                first.id, first.node
            ));
            n_failures += 1;
        }
    }
    ensure!(
        n_failures == 0,
        "some volumes were not exported; the earlier archives of those stay"
    );
    Ok(())
}

/// Exports volumes of one node, and records that.
async fn save(
    ctx: &CliContext,
    hooks: &ExportHooks<'_>,
    node: &AgentVolumeClient,
    mut outputs: Vec<(&ListedVolume, ArchiveOutput)>,
    needs_snapshot: bool,
) -> anyhow::Result<()> {
    let (args, mut frozen_for) = (hooks.args, None);
    if needs_snapshot {
        let volumes = outputs.iter().map(|(it, _)| it.files().cloned());
        let (volumes, first) = (volumes.collect::<anyhow::Result<_>>()?, outputs[0].0);
        let taken = async {
            hooks.before(first).await?;
            node.snapshot(volumes, (!args.no_freeze).then_some(args.freeze))
                .await
        };
        let (taken, after) = (taken.await, hooks.after().await);
        if let (Err(_), Err(error)) = (&taken, &after) {
            output::print_error(&format!("{error:#}"));
        }
        let mut chunks = taken?;
        after?;
        for (volume, out) in &mut outputs {
            out.append(&label::of_volume(&volume.id)?)?;
        }
        while let Some(chunk) = chunks.try_next().await? {
            let (_, out) = outputs
                .get_mut(chunk.index as usize)
                .context("the agent sent an unknown volume")?;
            out.append(&chunk.data)?;
            frozen_for = chunk.frozen_seconds.filter(|it| *it > 0.0);
        }
    }
    for (volume, mut out) in outputs {
        if !needs_snapshot {
            let mut chunks = node.export(volume.files()?).await?;
            out.append(&label::of_volume(&volume.id)?)?;
            while let Some(chunk) = chunks.try_next().await? {
                out.append(&chunk)?;
            }
        }
        let file = out.commit()?;
        node.record_backup(volume.files()?).await;
        let Some(file) = file else {
            continue;
        };
        let deleted = args
            .keep
            .map(|keep| series::delete_expired(&file, keep))
            .transpose()?;
        let frozen = frozen_for.map(|it| format!("; its tasks were frozen for {it:.2} s"));
        let (id, host) = (&volume.id, &volume.node);
        let line = format!(
            "exported {id} (node {host}) to {}{}",
            file.display(),
            frozen.unwrap_or_default()
        );
        let deletions = deleted
            .iter()
            .flatten()
            .map(|it| format!("\ndeleted {}", it.display()));
        let result = json!({
            "result": "exported", "volumes": [id], "node": host, "file": file.to_string_lossy(),
            "frozen_seconds": frozen_for, "deleted": Vec::from_iter(deleted.iter().flatten().map(|it| it.to_string_lossy())),
        });
        output::done(ctx.output, result, &(line + &String::from_iter(deletions)))?;
    }
    Ok(())
}
