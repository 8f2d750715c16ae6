//! `allot volume move` and `rm`.
//!
//! A move seals the source, copies it, notifies the owner, and only then destroys the source.
//! Wherever it is interrupted, a complete copy exists, and tasks can start on at most one.

use std::collections::BTreeSet;

use allotment_framework_sdk::runtime::volumes::VolumeClaim;
use allotment_proto::allot::{VolumeRef, VolumeSeal};
use allotment_proto::internal::allot::AgentView;
use anyhow::{Context as _, bail};

use super::{VolumeSelector, report};
use crate::context::CliContext;
use crate::exit::usage;
use crate::inventory::node::AgentVolumeClient;
use crate::inventory::{ListedVolume, ListedVolumeKind, ListedVolumeState, VolumeInventory};
use crate::output;

fn ids<'a>(volumes: &[&'a ListedVolume]) -> Vec<&'a str> {
    volumes.iter().map(|it| it.id.as_str()).collect()
}

/// Moves a volume, or all volumes of an owner that has one instance.
pub(super) async fn move_to(
    ctx: &CliContext,
    selector: &VolumeSelector,
    to: &str,
    force: bool,
) -> anyhow::Result<()> {
    let all = VolumeInventory::gather(ctx, None, false).await?;
    let (mut found, target) = (all.select_all(selector)?, all.node(to).await?);
    if found.iter().any(|it| !it.claims.is_empty()) {
        found.retain(|it| !it.claims.is_empty());
    }
    // A framework lets persistent volumes follow named ones, and moves those of an instance together.
    found.sort_by_key(|it| {
        (
            it.kind == ListedVolumeKind::Persistent,
            it.claims.first().map(|it| &it.1.instance),
            &it.id,
        )
    });
    found.dedup_by(|one, other| {
        all.with_siblings(other)
            .iter()
            .any(|it| std::ptr::eq(*it, *one))
    });
    let n_persistent = found
        .iter()
        .filter(|it| it.kind == ListedVolumeKind::Persistent)
        .count();
    let names = BTreeSet::from_iter(found.iter().map(|it| it.id.rsplit('/').next()));
    if n_persistent > 1 || names.len() < found.len() {
        found = vec![all.select(selector)?];
    }
    if found.iter().any(|it| it.agent_id != target.agent.id) {
        found.retain(|it| it.agent_id != target.agent.id);
    }
    for volume in found {
        move_one(ctx, &all, volume, &target, force).await?;
    }
    Ok(())
}

async fn move_one(
    ctx: &CliContext,
    all: &VolumeInventory,
    volume: &ListedVolume,
    target: &AgentVolumeClient,
    force: bool,
) -> anyhow::Result<()> {
    let (volumes, host) = (all.with_siblings(volume), &target.agent.hostname);
    if volume.agent_id == target.agent.id {
        volume.files()?;
        for it in volumes
            .iter()
            .filter(|it| ![ListedVolumeState::InUse, ListedVolumeState::Unused].contains(&it.state))
        {
            target.seal(it.files()?, VolumeSeal::None).await?;
        }
        return report(ctx, "kept", &ids(&volumes), host);
    }
    check_owner_is_known(volume)?;
    volume.reassign(Some(&target.agent), true).await?;
    // A machine that left the cluster returns as a new agent, with its volumes.
    let has_returned = |it: &&ListedVolume| {
        let copy = all.copy_on(&target.agent, it);
        it.state == ListedVolumeState::Missing
            && copy.is_some_and(|copy| copy.state == ListedVolumeState::Unused)
    };
    if volumes.iter().all(has_returned) {
        let doubt = format!(
            "{} is missing, and the copy on {host} is current only if that is the same machine",
            volume.id
        );
        if volume.kind == ListedVolumeKind::Named && !force {
            return Err(usage(format!(
                "{doubt}; if so, pass --force, and otherwise restore a backup with `allot volume import --to`"
            )));
        }
        output::note(&doubt);
        volume.reassign(Some(&target.agent), false).await?;
        return report(ctx, "adopted", &ids(&volumes), host);
    }
    let originals = volumes
        .iter()
        .map(|it| it.files())
        .collect::<anyhow::Result<Vec<_>>>()?;
    for copy in volumes
        .iter()
        .filter_map(|it| all.copy_on(&target.agent, it))
    {
        if copy.state != ListedVolumeState::Incomplete {
            bail!(
                "node {host} already has a volume {0}; to replace its files, use `allot volume export` and `allot volume import --replace`, and if it is a stale copy that no app uses, `allot volume rm '{0}' --node {host}`",
                copy.id
            );
        }
        target.destroy(ctx, copy.files()?).await?;
    }
    let source = all.node(&volume.agent_id).await?;
    copy(ctx, &originals, &source, target).await?;
    let unfinished = || {
        format!(
            "the data is now on both {} and {host}; `allot volume list` shows the orphan, which you can remove",
            volume.node
        )
    };
    volume
        .reassign(Some(&target.agent), false)
        .await
        .with_context(unfinished)?;
    if volume.kind == ListedVolumeKind::Named && volume.claims.is_empty() {
        notify_apps(ctx, all, volume, &target.agent.id)
            .await
            .with_context(unfinished)?;
    }
    for original in originals {
        let destroyed = source.destroy(ctx, original).await;
        destroyed.with_context(|| {
            format!(
                "its owner now uses {} on {host}, but the old copy stays on {} as an orphan",
                volume.id, volume.node
            )
        })?;
    }
    let is_awaited = all
        .volumes
        .iter()
        .any(|it| it.id == volume.id && !it.claims.is_empty());
    if volume.kind == ListedVolumeKind::Persistent && !is_awaited {
        output::note(
            "no app uses this volume; to give its files to one, use `allot volume export`, and `allot volume import APP FILE --replace`",
        );
    }
    report(ctx, "moved", &ids(&volumes), host)
}

fn name_of(volume: &ListedVolume) -> &str {
    volume.id.rsplit('/').next().unwrap_or_default()
}

fn has_namesake(all: &VolumeInventory, volume: &ListedVolume) -> bool {
    let key = (volume.kind, &volume.agent_id, name_of(volume));
    (all.volumes.iter()).any(|it| (it.kind, &it.agent_id, name_of(it)) == key && it.id != volume.id)
}

/// Tells the apps that have had the named volume `id`, but do not claim it, that an agent has it again
/// (`to`) or no longer. They can do without that, so a failure is ignored.
pub(super) async fn notify_former_apps(
    ctx: &CliContext,
    id: &str,
    agent: &str,
    to: Option<&AgentView>,
) {
    let (mut volume, mut claim) = (ListedVolume::default(), VolumeClaim::default());
    claim.instance = format!(
        "named:{}@{agent}",
        id.rsplit('/').next().unwrap_or_default()
    );
    volume.claims.extend(
        ctx.services_url()
            .await
            .ok()
            .map(|it| (it.to_string(), claim)),
    );
    let _may_not_run = volume.reassign(to, false).await;
}

/// Lets deleted apps follow a named volume when they return. Their framework knows it only by its name.
pub(super) async fn notify_apps(
    ctx: &CliContext,
    all: &VolumeInventory,
    volume: &ListedVolume,
    to: &str,
) -> anyhow::Result<()> {
    let cause = match ctx.services_url().await {
        _ if has_namesake(all, volume) => "another host user has a volume of that name",
        Err(_) => "the services framework is not running",
        Ok(url) => return volume.reassign_named(&url, name_of(volume), to).await,
    };
    output::note(&format!(
        "no app follows the volume, because {cause}; give an app that mounts it the label ALLOT_DATA_ABANDON={}, and pin it to the new node",
        volume.node
    ));
    Ok(())
}

/// Fails if the owning framework is down, because it would keep looking for the volume on the old
/// node.
fn check_owner_is_known(volume: &ListedVolume) -> anyhow::Result<()> {
    if volume.kind == ListedVolumeKind::Persistent && volume.claims.is_empty() && !volume.is_orphan
    {
        bail!(
            "no running framework claims {}, so none would follow it; start its framework, or use `allot volume export` and `import`",
            volume.id
        );
    }
    Ok(())
}

/// Leaves the originals sealed. After an error, it undoes as much as it can.
async fn copy(
    ctx: &CliContext,
    originals: &[&VolumeRef],
    source: &AgentVolumeClient,
    target: &AgentVolumeClient,
) -> anyhow::Result<()> {
    let (mut sealed, mut copies) = (Vec::new(), Vec::new());
    let copied = async {
        for original in originals {
            source.seal(original, VolumeSeal::Leaving).await?;
            sealed.push(original);
            let copy = target.create(ctx, original).await?;
            copies.push(copy.clone());
            target
                .import(&copy, false, source.export(original).await?)
                .await?;
        }
        anyhow::Ok(())
    };
    let Err(error) = copied.await else {
        return Ok(());
    };
    let mut is_undone = true;
    for copy in &copies {
        is_undone &= target.destroy(ctx, copy).await.is_ok();
    }
    for original in sealed {
        is_undone &= source.seal(original, VolumeSeal::None).await.is_ok();
    }
    let host = &source.agent.hostname;
    Err(if is_undone {
        error
    } else {
        error.context(format!(
            "the data is intact on {host}; run the move again, or cancel it with `--to {host}`"
        ))
    })
}

pub(super) async fn remove(
    ctx: &CliContext,
    selector: &VolumeSelector,
    force: bool,
) -> anyhow::Result<()> {
    let all = VolumeInventory::gather(ctx, None, false).await?;
    if let Some(kept) = all.find_destroyed(selector) {
        all.node(&kept.agent_id)
            .await?
            .destroy(ctx, kept.files()?)
            .await?;
        return report(ctx, "deleted", &[&kept.id], &kept.node);
    }
    let volume = all.select(selector)?;
    let volumes = all.with_siblings(volume);
    // If the owner's own volume is unreachable, the orphan may be the last copy.
    let unavailable = all
        .volumes
        .iter()
        .find(|it| it.id == volume.id && it.data.is_none());
    let is_needed = match volume.kind {
        ListedVolumeKind::Named => !volume.claims.is_empty() && volume.id != selector.volume,
        kind => kind == ListedVolumeKind::Persistent && !volume.is_orphan,
    };
    if (is_needed || unavailable.is_some()) && !force {
        let owner = unavailable
            .unwrap_or(volume)
            .owner
            .as_deref()
            .unwrap_or("an unknown framework");
        return Err(usage(format!(
            "this destroys the data of {owner} in {}; pass --force to do that",
            ids(&volumes).join(", ")
        )));
    }
    let mut stored = Vec::new();
    for it in volumes
        .iter()
        .filter(|it| it.state != ListedVolumeState::Missing)
    {
        stored.push((it.files()?, it.state, all.node(&it.agent_id).await?));
    }
    volume.reassign(None, true).await?;
    for (data, _, node) in stored
        .iter()
        .filter(|(_, state, _)| *state != ListedVolumeState::Incomplete)
    {
        node.seal(data, VolumeSeal::Leaving).await?;
    }
    volume.reassign(None, false).await?;
    for (data, _, node) in &stored {
        node.destroy(ctx, data).await?;
    }
    if volume.kind == ListedVolumeKind::Named
        && volume.claims.is_empty()
        && !has_namesake(&all, volume)
    {
        notify_former_apps(ctx, &volume.id, &volume.agent_id, None).await;
    }
    let is_other_copy =
        |it: &&ListedVolume| it.id == volume.id && it.agent_id != volume.agent_id && it.is_orphan;
    for copy in all
        .volumes
        .iter()
        .filter(is_other_copy)
        .filter(|_| volume.kind == ListedVolumeKind::Named && !volume.is_orphan)
    {
        output::note(&format!(
            "{1} has an older copy, on which its apps may start; to start empty, run `allot volume rm {0} --node {1}`",
            copy.id, copy.node
        ));
    }
    if !stored.is_empty() {
        output::note(super::KEPT_NOTE);
    }
    report(ctx, "removed", &ids(&volumes), &volume.node)
}
