//! Warnings about data that is unavailable, or has no backup.

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_operator::apps::AppsRequest;
use allotment_operator::status::{ProblemSeverity, StatusProblem};
use allotment_services::internal::{REMOVED_OWNER, may_hold_data};
use hyper::Method;
use serde_json::Value;

use super::{ListedVolume, ListedVolumeKind, ListedVolumeState, NAMED_MAX, VolumeInventory};
use crate::context::CliContext;
use crate::rpc::PeerComponent;
use crate::{http, output};

const BACKUP_AGE_MAX_SECONDS: i64 = 2 * 86_400;
/// The commands have their answer without the volumes.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Whether only a deleted app has had it, on a node that has left.
fn is_lost_unowned(volume: &ListedVolume) -> bool {
    volume.data.is_none() && (volume.owner.as_ref()).is_some_and(|it| it.ends_with(REMOVED_OWNER))
}

/// A plugin has the data of an external volume, and `allot backup` that of Kubernetes' control plane.
pub(crate) fn needs_backup(volume: &ListedVolume) -> bool {
    volume.kind != ListedVolumeKind::External
        && volume.state != ListedVolumeState::Incomplete
        && !is_lost_unowned(volume)
        && !volume
            .owner
            .as_ref()
            .is_some_and(|it| it.starts_with("/kubernetes/"))
}

/// Warnings about the volumes that have an owner, and are unusable, have a second copy or no recent backup.
pub(crate) async fn problems(ctx: &CliContext) -> Vec<StatusProblem> {
    use ListedVolumeState::{Incomplete, Leaving, Missing};
    let Ok(all) = VolumeInventory::gather_claimed(ctx, TIMEOUT, |_| true).await else {
        return Vec::new();
    };
    let oldest = (jiff::Timestamp::now().as_second() - BACKUP_AGE_MAX_SECONDS).unsigned_abs();
    let known = all
        .volumes
        .iter()
        .filter(|it| needs_backup(it) && it.data.is_some());
    let late = known.filter(|it| all.last_backup(it).is_none_or(|at| at < oldest));
    let unusable = all
        .volumes
        .iter()
        .filter(|it| [Missing, Leaving, Incomplete].contains(&it.state) && !is_lost_unowned(it));
    let orphans = BTreeSet::from_iter(
        all.volumes
            .iter()
            .filter(|it| it.is_orphan)
            .map(|it| &it.id),
    );
    let warnings = [
        warning(
            all.volumes.iter().filter(|it| orphans.contains(&it.id)),
            "have another copy that no app uses, which may be newer",
            "see `allot volume list`; remove a stale copy with `allot volume rm --node`, or export a current one and import it with --replace",
        ),
        warning(
            unusable,
            "are missing or partly moved",
            "see `allot volume list`, and `allot why` for their owners",
        ),
        warning(
            late,
            "have no backup from the last two days",
            "run `allot volume export --all DIR`, and schedule it",
        ),
    ];
    warnings.into_iter().flatten().collect()
}

fn warning<'a>(
    volumes: impl Iterator<Item = &'a ListedVolume>,
    fault: &str,
    fix: &str,
) -> Option<StatusProblem> {
    let name = |it: &ListedVolume| Some(format!("{} of {}", it.id, it.claims.first()?.1.owner));
    let mut names = Vec::from_iter(BTreeSet::from_iter(volumes.filter_map(name)));
    if names.len() > NAMED_MAX {
        let n_more = names.drain(NAMED_MAX..).count();
        names.push(format!("and {n_more} more"));
    }
    (!names.is_empty()).then(|| StatusProblem {
        severity: ProblemSeverity::Warning,
        component: "volumes".to_owned(),
        message: format!("these {fault}: {}", names.join("; ")),
        fix: fix.to_owned(),
    })
}

/// A deployment does not wait for an unreachable instance with a persistent volume.
pub(crate) async fn warn_of_unreachable_writers(ctx: &CliContext, app: &str) {
    let Ok(all) = VolumeInventory::gather_claimed(ctx, TIMEOUT, |it| it.owner == app).await else {
        return;
    };
    let unreachable = all
        .volumes
        .iter()
        .filter(|it| it.state == ListedVolumeState::Unreachable);
    for node in BTreeSet::from_iter(unreachable.map(|it| &it.node)) {
        output::note(&format!(
            "node {node} has a volume of {app} and does not respond, so a task may still run there; see `allot status`"
        ));
    }
}

/// A task that may run anywhere gets these named volumes from whichever agent it starts on.
pub(crate) async fn note_volumes_of_apps(ctx: &CliContext, names: &[String]) {
    let is_named = |id: &str| {
        id.split_once('/')
            .is_some_and(|it| names.iter().any(|name| name == it.1))
    };
    let Ok(all) = VolumeInventory::gather_claimed(ctx, TIMEOUT, |it| is_named(&it.id)).await else {
        return;
    };
    for volume in all.volumes.iter().filter(|_| all.agents.len() > 1) {
        if let Some((_, claim)) = volume.claims.first() {
            output::note(&format!(
                "{} of {} is on {2}, and any other node has a separate copy; to use that one, pass `--constraint hostname={2}`",
                volume.id, claim.owner, volume.node
            ));
        }
    }
}

/// Each host path and external volume to which an app with the label `ALLOT_DATA=exclusive` writes,
/// with that app.
pub(crate) async fn unexported_data(ctx: &CliContext) -> anyhow::Result<Vec<String>> {
    let url = format!(
        "{}{}",
        ctx.services_url().await?,
        AppsRequest::list().target()
    );
    let listed: Value = http::request(PeerComponent::Services, Method::GET, &url, None)
        .await?
        .ok()?
        .json()?;
    let (apps, mut found) = (listed["apps"].as_array().into_iter().flatten(), Vec::new());
    for app in apps.filter(|it| it["labels"]["ALLOT_DATA"] == "exclusive") {
        let volumes = app["container"]["volumes"].as_array().into_iter().flatten();
        let names = volumes
            .filter(|it| it["mode"] == "RW")
            .filter_map(|volume| {
                let path = volume["hostPath"].as_str();
                match path.filter(|it| it.starts_with('/') && may_hold_data(it.as_ref())) {
                    Some(path) => Some(format!("the host path {path}")),
                    None => Some(format!(
                        "the external volume {}",
                        volume["external"]["name"].as_str()?
                    )),
                }
            });
        let id = app["id"].as_str().unwrap_or_default();
        found.extend(names.map(|name| format!("{name} of {id}")));
    }
    Ok(found)
}
