//! `allot volume export` and `import`.

use std::io::{IsTerminal as _, Read, Write as _};
use std::path::Path;

use allotment_framework_sdk::runtime::volumes::VolumeClaim;
use allotment_proto::allot::VolumeRef;
use allotment_types::{Fixed, ResourceName, Resources};
use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio_stream::wrappers::ReceiverStream;

use super::{VolumeSelector, report};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::exit::usage;
use crate::inventory::node::{AgentVolumeClient, ArchiveChunks};
use crate::inventory::{ListedVolumeState, VolumeInventory};
use crate::{files, output};

const CHUNK_LEN: u64 = 256 << 10;

pub(super) async fn export(
    ctx: &CliContext,
    selector: &VolumeSelector,
    file: &Path,
) -> anyhow::Result<()> {
    let is_stdout = file == Path::new("-");
    if is_stdout && std::io::stdout().is_terminal() {
        return Err(usage(
            "standard output is a terminal; name a file, or use a pipe",
        ));
    }
    if file.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(usage(format!(
            "{} is not a regular file; name one, or - for standard output",
            file.display()
        )));
    }
    let all = VolumeInventory::gather(ctx, None, false).await?;
    let volume = all.select(selector)?;
    let (data, node) = (volume.files()?, all.node(&volume.agent_id).await?);
    let mut chunks = node.export(data).await?;
    if is_stdout {
        while let Some(chunk) = chunks.try_next().await? {
            output::bytes(&chunk)?;
        }
        return Ok(());
    }
    // A failed export must not replace an earlier archive.
    let mut draft = files::private_draft(file)?;
    let unwritable = || format!("cannot write {}", file.display());
    while let Some(chunk) = chunks.try_next().await? {
        draft.write_all(&chunk).with_context(unwritable)?;
    }
    draft.commit().with_context(unwritable)?;
    report(ctx, "exported", &[&volume.id], &volume.node)
}

/// Reads on a thread, so that a slow pipe does not stall the connection.
fn read(file: &Path) -> anyhow::Result<ArchiveChunks<'_>> {
    let unreadable =
        |error: std::io::Error| usage(format!("cannot read {}: {error}", file.display()));
    let mut input: Box<dyn Read + Send> = if file == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(file).map_err(unreadable)?)
    };
    let (chunks, queue) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        loop {
            let mut chunk = Vec::new();
            let read = input.by_ref().take(CHUNK_LEN).read_to_end(&mut chunk);
            if matches!(read, Ok(0)) || chunks.blocking_send(read.map(|_| chunk.into())).is_err() {
                break;
            }
        }
    });
    Ok(ReceiverStream::new(queue).map_err(unreadable).boxed_local())
}

pub(super) async fn import(
    ctx: &CliContext,
    selector: &VolumeSelector,
    file: &Path,
    replace: bool,
    to: Option<&str>,
) -> anyhow::Result<()> {
    let chunks = read(file)?;
    let all = VolumeInventory::gather(ctx, None, false).await?;
    let Some(to) = to else {
        let volume = all.select(selector)?;
        let (data, node) = (volume.files()?, all.node(&volume.agent_id).await?);
        node.import(data, replace, chunks).await?;
        return report(ctx, "imported", &[&volume.id], &volume.node);
    };
    let node = all.node(to).await?;
    let is_named =
        (selector.volume.split_once('/')).is_some_and(|(uid, _)| uid.parse::<u32>().is_ok());
    let data = if is_named {
        let data = VolumeRef::of_named(selector.volume.clone());
        node.import(&data, replace, chunks).await?;
        data
    } else {
        restore(ctx, (&all, selector), &node, replace, chunks).await?
    };
    report(ctx, "imported", &[data.id()], &node.agent.hostname)
}

/// Creates a missing persistent volume again, and points its owner to it.
async fn restore(
    ctx: &CliContext,
    (all, selector): (&VolumeInventory, &VolumeSelector),
    node: &AgentVolumeClient,
    replace: bool,
    chunks: ArchiveChunks<'_>,
) -> anyhow::Result<VolumeRef> {
    let volume = all.select(selector)?;
    let is_lost = |it: &&super::ListedVolume| {
        it.state == ListedVolumeState::Missing || it.agent_id == node.agent.id
    };
    if let Some(surviving) = all
        .with_siblings(volume)
        .into_iter()
        .find(|it| !is_lost(it))
    {
        surviving.files()?;
        return Err(CliError::Usage(format!(
            "{} exists on node {}; leave out --to, or run `allot volume move`",
            surviving.id, surviving.node
        ))
        .into());
    }
    volume.reassign(Some(&node.agent), true).await?;
    let existing = all.copy_on(&node.agent, volume);
    let data = match (existing, volume.claims.first()) {
        (None, Some((_, claim))) => node.create(ctx, &claimed(claim)?).await?,
        _ => existing.unwrap_or(volume).files()?.clone(),
    };
    if let Err(error) = node.import(&data, replace, chunks).await {
        if existing.is_none() {
            let _best_effort = node.destroy(ctx, &data).await;
        }
        return Err(error);
    }
    if volume.agent_id != node.agent.id {
        volume.reassign(Some(&node.agent), false).await?;
    }
    Ok(data)
}

fn claimed(claim: &VolumeClaim) -> anyhow::Result<VolumeRef> {
    let disk = Resources::EMPTY.with_scalar(ResourceName::DISK, Fixed::from_f64(claim.size_mib)?);
    let volume =
        disk.reserved(&claim.role.parse()?, None)
            .as_volume(&claim.id, &claim.container_path, None);
    Ok(VolumeRef::of_persistent(&volume.relotted(|lot| {
        lot.with(|info| info.shared = claim.is_shared)
    })))
}
