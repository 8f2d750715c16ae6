//! `allot volume import` and `restore`.

use std::cell::OnceCell;
use std::io::Read;
use std::path::Path;

use allotment_framework_sdk::runtime::volumes::VolumeClaim;
use allotment_proto::allot::VolumeRef;
use allotment_security::{accounts, teams};
use allotment_types::{Fixed, ResourceName, Resources};
use anyhow::Context as _;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio_stream::wrappers::ReceiverStream;

use super::relocate::{notify_apps, notify_former_apps};
use super::{VolumeSelector, label, report};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::exit::usage;
use crate::inventory::node::{AgentVolumeClient, ArchiveChunks};
use crate::inventory::{ListedVolume, ListedVolumeKind, ListedVolumeState, VolumeInventory};
use crate::output;

const CHUNK_LEN: u64 = 256 << 10;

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
    let start = OnceCell::new();
    let chunks = read(file)?.inspect_ok(|it| _ = start.get_or_init(|| label::unpacked_start(it)));
    let chunks = chunks.boxed_local();
    let note_source = |id: &str| {
        let start = start.get().map_or(&[][..], Vec::as_slice);
        match (label::volume_of(start), label::top_directory(start)) {
            (Some(source), _) if source != id => output::note(&format!(
                "the archive was exported from another volume, {source}"
            )),
            (None, Some(top)) => output::note(&format!(
                "the archive starts with {top}, which is now a directory in the volume; if it stands for the volume itself, import one made with `tar c -C DIRECTORY .`"
            )),
            _ => {}
        }
    };
    let all = VolumeInventory::gather(ctx, None, false).await?;
    let Some(to) = to else {
        let volume = all.select(selector)?;
        let (data, node) = (volume.files()?, all.node(&volume.agent_id).await?);
        let imported = node.import(data, replace, chunks).await;
        imported.with_context(|| format!("cannot import {} on {}", volume.id, volume.node))?;
        note_source(&volume.id);
        note_replaced(replace);
        if replace && volume.kind == ListedVolumeKind::Named && !volume.claims.is_empty() {
            output::note(
                "if a migration must run on these files, import the Compose file again instead of scaling up",
            );
        }
        return report(ctx, "imported", &[&volume.id], &volume.node);
    };
    let node = all.node(to).await?;
    let is_named =
        (selector.volume.split_once('/')).is_some_and(|(uid, _)| uid.parse::<u32>().is_ok());
    let is_missing =
        |it: &ListedVolume| it.id == selector.volume && it.state == ListedVolumeState::Missing;
    let data = if is_named && !all.volumes.iter().any(is_missing) {
        let data = VolumeRef::of_named(selector.volume.clone());
        node.import(&data, replace, chunks).await?;
        note_other_copies(ctx, &all, &selector.volume, &node).await?;
        note_other_team(ctx, &selector.volume).await;
        data
    } else {
        if let (Err(CliError::NotFound(message)), false) =
            (all.select_all(selector), selector.volume.contains('/'))
        {
            let (name, uid) = (
                &selector.volume,
                team_of(ctx, &selector.volume).await.map_or(0, |it| it.1),
            );
            let advice =
                format!("to create it, put the uid of its host user first, as in {uid}/{name}");
            return Err(CliError::NotFound(format!("{message}; {advice}")).into());
        }
        recreate(ctx, (&all, selector), &node, replace, chunks).await?
    };
    note_source(data.id());
    note_replaced(replace);
    note_split(&all, data.id(), &node.agent.id);
    report(ctx, "imported", &[data.id()], &node.agent.hostname)
}

/// Deleted apps follow the restored copy of a named volume. Others stay with theirs.
async fn note_other_copies(
    ctx: &CliContext,
    all: &VolumeInventory,
    id: &str,
    to: &AgentVolumeClient,
) -> anyhow::Result<()> {
    notify_former_apps(ctx, id, &to.agent.id, Some(&to.agent)).await;
    let copies = Vec::from_iter(all.volumes.iter().filter(|it| it.id == id));
    if copies
        .iter()
        .any(|it| it.agent_id == to.agent.id && !it.claims.is_empty())
    {
        return Ok(());
    }
    for copy in copies.iter().filter(|it| it.agent_id != to.agent.id) {
        let host = &copy.node;
        output::note(
            &match copy.owner.as_ref().filter(|_| !copy.claims.is_empty()) {
                Some(owner) => format!(
                    "{owner} keeps the copy on {host}, and does not get these files; to replace that copy, scale it to 0 and pass `--to {host} --replace`"
                ),
                None => {
                    notify_apps(ctx, all, copy, &to.agent.id).await?;
                    format!(
                        "{host} has another copy; remove it with `allot volume rm {id} --node {host}`"
                    )
                }
            },
        );
    }
    Ok(())
}

/// Says that the owner of a restored volume has another one on a different node.
fn note_split(all: &VolumeInventory, id: &str, agent: &str) {
    let owners = |it: &ListedVolume| {
        Vec::from_iter(
            it.owner
                .iter()
                .flat_map(|it| it.split(", "))
                .map(str::to_owned),
        )
    };
    let own = Vec::from_iter(
        (all.volumes.iter())
            .filter(|it| it.id == id && !it.claims.is_empty())
            .flat_map(owners),
    );
    let has_copy_here = |other: &ListedVolume| {
        all.volumes
            .iter()
            .any(|it| it.id == other.id && it.agent_id == agent && !it.claims.is_empty())
    };
    let elsewhere = all.volumes.iter().find(|it| {
        it.id != id
            && it.kind == ListedVolumeKind::Named
            && it.data.is_some()
            && !has_copy_here(it)
            && owners(it).iter().any(|it| own.contains(it))
    });
    if let Some(other) = elsewhere {
        output::note(&format!(
            "its app also needs {}, which is on {}; bring both to one node with `allot volume move`",
            other.id, other.node
        ));
    }
}

/// The team with which the name of a Compose volume starts, and its uid.
async fn team_of(ctx: &CliContext, name: &str) -> Option<(String, u32)> {
    let access = allotment_operator::access::list(ctx).await.ok()?;
    let is_of = |team: &&String| {
        name.strip_prefix(*team)
            .is_some_and(|it| it.starts_with(['-', '_']))
    };
    let team = access
        .teams
        .iter()
        .filter(is_of)
        .max_by_key(|it| it.len())?;
    let account = accounts::by_name(&teams::account(team)).ok()??;
    Some((team.clone(), account.uid))
}

/// Only a volume's uid decides who gets it.
async fn note_other_team(ctx: &CliContext, id: &str) {
    let (uid, name) = id.split_once('/').unwrap_or_default();
    if let Some((team, own)) = team_of(ctx, name)
        .await
        .filter(|it| it.1.to_string() != uid)
    {
        output::note(&format!(
            "the apps of team {team} do not get {id}; for them, import it as {own}/{name}"
        ));
    }
}

fn note_replaced(replace: bool) {
    if replace {
        output::note(super::KEPT_NOTE);
    }
}

/// Copies the kept files of a destroyed volume into the volume `into`, or else to their old name.
pub(super) async fn restore_destroyed(
    ctx: &CliContext,
    selector: &VolumeSelector,
    into: Option<String>,
    replace: bool,
) -> anyhow::Result<()> {
    let (all, id) = (
        VolumeInventory::gather(ctx, None, false).await?,
        &selector.volume,
    );
    let kept = all.find_destroyed(selector).ok_or_else(|| {
        CliError::NotFound(format!(
            "no agent keeps a destroyed volume {id:?}; use a whole id from `allot volume list --destroyed`, with its `@`"
        ))
    })?;
    let (data, agent) = match (into, id.rsplit_once('@')) {
        (Some(volume), _) => {
            let on = |node| {
                all.select(&VolumeSelector {
                    volume: volume.clone(),
                    node,
                })
            };
            let target = on(None).or_else(|_| on(selector.node.clone()))?;
            (target.files()?.clone(), &target.agent_id)
        }
        (None, Some((name, _))) if kept.kind == ListedVolumeKind::Named => {
            // Its apps may have started on another node since.
            let mut used = (all.volumes.iter())
                .filter(|it| it.id == name && it.data.is_some() && !it.claims.is_empty());
            let used = used
                .clone()
                .find(|it| it.agent_id == kept.agent_id)
                .or_else(|| used.next());
            (
                VolumeRef::of_named(name.to_owned()),
                &used.unwrap_or(kept).agent_id,
            )
        }
        (None, _) => {
            return Err(usage(
                "a persistent volume needs an owner; add its app again, scale that to 0 once it has started, and pass --into APP --replace",
            ));
        }
    };
    let (source, target) = (all.node(&kept.agent_id).await?, all.node(agent).await?);
    target
        .import(&data, replace, source.export(kept.files()?).await?)
        .await
        .with_context(|| format!("cannot restore {} on {}", data.id(), target.agent.hostname))?;
    if data.id().contains('/') {
        note_other_copies(ctx, &all, data.id(), &target).await?;
    }
    note_replaced(replace);
    report(ctx, "restored", &[data.id()], &target.agent.hostname)
}

/// Creates a missing volume again, and points its owner to it.
async fn recreate(
    ctx: &CliContext,
    (all, selector): (&VolumeInventory, &VolumeSelector),
    node: &AgentVolumeClient,
    replace: bool,
    chunks: ArchiveChunks<'_>,
) -> anyhow::Result<VolumeRef> {
    // A named volume may have copies that nobody needs.
    let missing = all
        .select_all(selector)?
        .into_iter()
        .filter(|it| it.state == ListedVolumeState::Missing);
    let volume = match Vec::from_iter(missing)[..] {
        [only]
            if only.id == selector.volume
                || only.id.rsplit('/').next() == Some(&selector.volume) =>
        {
            only
        }
        _ => all.select(selector)?,
    };
    let is_lost =
        |it: &&ListedVolume| it.state == ListedVolumeState::Missing || it.agent_id == node.agent.id;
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
        return Err(error.context(format!(
            "cannot import {} on {}",
            data.id(),
            node.agent.hostname
        )));
    }
    if volume.agent_id != node.agent.id {
        volume.reassign(Some(&node.agent), false).await?;
    }
    Ok(data)
}

fn claimed(claim: &VolumeClaim) -> anyhow::Result<VolumeRef> {
    if claim.id.contains('/') {
        return Ok(VolumeRef::of_named(claim.id.clone()));
    }
    let disk = Resources::EMPTY.with_scalar(ResourceName::DISK, Fixed::from_f64(claim.size_mib)?);
    let volume =
        disk.reserved(&claim.role.parse()?, None)
            .as_volume(&claim.id, &claim.container_path, None);
    Ok(VolumeRef::of_persistent(&volume.relotted(|lot| {
        lot.with(|info| info.shared = claim.is_shared)
    })))
}
