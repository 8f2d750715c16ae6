//! Named and anonymous volumes.
//!
//! A volume with a name is a named volume. Releases up to 0.3.0 made a persistent volume of one that
//! had a single service, and the named volume adopts its data. An anonymous volume ends with its
//! service, so it is a persistent one.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::defaults::Dialect;
use super::error::ComposeError;
use super::fields::ComposeWarnings;
use super::mounts::{self, ComposeVolume, VolumeMount};
use super::service::ComposeService;
use super::{Project, label};
use crate::core::data::{ANONYMOUS_PREFIX, EXCLUSIVE, LocalSource, repository};
use crate::core::options::{DATA, UPDATE_PREFIX};
use crate::core::storage::{AppStorage, ImageLookup};

/// The size of a persistent volume, for which Compose has no key.
const VOLUME_MIB: u64 = 1024;

impl ComposeService {
    fn add_persistent(&mut self, directory: &str) {
        let persistent = json!({ "size": VOLUME_MIB });
        self.volumes
            .push(json!({ "containerPath": directory, "mode": "RW", "persistent": persistent }));
    }

    pub(super) fn mount_named(&mut self, name: &str, mount: &VolumeMount) {
        *self.named_volumes.entry(name.to_owned()).or_default() |= !mount.is_read_only;
        self.mount_volume(name, mount);
    }

    /// The parameter mounts the persistent volume of that name, if there is one.
    fn mount_volume(&mut self, name: &str, mount: &VolumeMount) {
        let options = match (mount.is_read_only, mount.no_copy) {
            (false, false) => "",
            (true, false) => ":ro",
            (false, true) => ":nocopy",
            (true, true) => ":ro,nocopy",
        };
        self.parameter("volume", &format!("{name}:{}{options}", mount.target));
    }

    /// Whether each of its tasks gets empty anonymous volumes, as under Swarm.
    fn starts_empty(&self, project: &Project<'_>) -> bool {
        let mut labels = self.app["labels"]
            .as_object()
            .into_iter()
            .flat_map(|it| it.keys());
        project.dialect == Dialect::Swarm
            || self.is_global()
            || self.asks_for_overlap()
            || self.is_step()
            || labels.any(|it| it.starts_with(UPDATE_PREFIX))
    }

    fn uses(&self, key: &str) -> bool {
        self.volume_mounts
            .iter()
            .any(|it| it.volume.as_deref() == Some(key))
    }

    fn take_mounts(&mut self, key: Option<&str>) -> Vec<VolumeMount> {
        self.volume_mounts
            .extract_if(.., |it| it.volume.as_deref() == key)
            .collect()
    }
}

/// Gives the services their volumes.
pub(super) fn attach(
    services: &mut [ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ComposeError> {
    for service in services.iter_mut() {
        add_those_of_image(service, project, notes);
    }
    for (key, volume) in &project.storage.volumes {
        let users = Vec::from_iter(services.iter_mut().filter(|it| it.uses(key)));
        if !users.is_empty() {
            attach_named((key, volume), users, project, notes);
        }
    }
    for service in services {
        for mount in service
            .take_mounts(None)
            .iter()
            .filter(|it| !it.is_read_only)
        {
            keep_anonymous(service, mount, project, notes)?;
        }
    }
    Ok(())
}

/// Whether a container's volumes or Docker parameters mount something at such a path.
pub fn has_mount(
    volumes: &[Value],
    parameters: &[Value],
    is_wanted: impl Fn(&str) -> bool,
) -> bool {
    let mounts = (parameters.iter()).filter(|it| {
        ["mount", "tmpfs", "volume"]
            .iter()
            .any(|key| it["key"] == *key)
    });
    let parts = mounts.flat_map(|it| {
        it["value"]
            .as_str()
            .unwrap_or_default()
            .split([':', ',', '='])
    });
    let paths = volumes.iter().filter_map(|it| it["containerPath"].as_str());
    paths.chain(parts).any(is_wanted)
}

/// Makes the image's `VOLUME`s anonymous ones, unless something else is mounted there. An image that
/// cannot be read now is taken to have those that its app has.
fn add_those_of_image(
    service: &mut ComposeService,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let present = project.present.apps.get(&label(&service.name));
    let mounts = present.into_iter().flat_map(|it| &it.mounts);
    let kept = mounts.filter(|(path, name)| **name == Some(anonymous_name(path)));
    let kept = Vec::from_iter(kept.map(|(path, _)| path.clone()));
    let declared = match project.present.images.get(service.image()) {
        Some(ImageLookup::Found { volumes, .. }) => Vec::from_iter(volumes.iter().cloned()),
        _ => kept.clone(),
    };
    for target in declared {
        let is_target = |it: &str| it.trim_end_matches('/') == target;
        if service.volume_mounts.iter().all(|it| it.target != target)
            && !has_mount(&service.volumes, &service.parameters, is_target)
        {
            // An edit of another service may make it a file for Swarm, which must not detach this one's data.
            if service.starts_empty(project) && !kept.contains(&target) {
                if !service.is_step() && service.label(DATA) != Some("disposable") {
                    notes.add(format!(
                        "services.{}: the image's VOLUME at {target} is empty after each restart; mount a named volume there to keep its data",
                        service.name
                    ));
                }
                continue;
            }
            service.volume_mounts.push(VolumeMount {
                volume: None,
                target,
                is_read_only: false,
                no_copy: false,
            });
        }
    }
}

fn anonymous_name(target: &str) -> String {
    format!("{ANONYMOUS_PREFIX}{}", label(target))
}

fn attach_named(
    (key, volume): (&str, &ComposeVolume),
    mut users: Vec<&mut ComposeService>,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let (directory, present) = (label(key), project.present);
    // An external volume has its own data, unless it is the one that Compose would have made.
    let is_own = !volume.is_external || volume.name == format!("{}_{key}", project.name);
    let has_it = |app: &AppStorage| {
        app.persistent.contains(&directory)
            && app
                .adopted
                .get(&directory)
                .is_none_or(|it| *it == volume.name)
    };
    let holders = present.apps.iter().filter(|(_, it)| is_own && has_it(it));
    let is_user = |app: &str| users.iter().any(|it| label(&it.name) == app);
    let holder = holders.min_by_key(|(app, _)| !is_user(app));
    let was_named = present
        .used
        .contains(&LocalSource::NamedVolume(volume.name.clone()));
    if let ([user], Some((app, storage))) = (&mut users[..], holder)
        && label(&user.name) == *app
        && storage.duplicated.contains(&directory)
        && !was_named
    {
        notes.add(format!(
            "volumes.{key} stays a persistent volume for each instance, which `allot app rm` destroys, because \
             two of them have their own data on one agent; move one with `allot volume move`"
        ));
        user.add_persistent(&directory);
        return (user.take_mounts(Some(key)).iter())
            .for_each(|it| user.mount_volume(&directory, it));
    }
    if let [user] = &mut users[..] {
        spread_under_swarm(user, project);
    }
    let hosts = BTreeSet::from_iter(users.iter().map(|it| &it.host));
    // The framework keeps services together unless something else places them.
    let is_placed =
        |it: &&mut ComposeService| it.asks_for_overlap() || it.app["constraints"].is_array();
    let has_replicas = |it: &&mut ComposeService| it.app["instances"].as_u64() > Some(1);
    let are_several = users.len() > 1 || users.iter().any(has_replicas);
    let may_be_apart = users
        .iter()
        .any(|it| it.is_global() || (are_several && is_placed(it)));
    if may_be_apart && (hosts.len() > 1 || hosts.contains(&None)) {
        notes.add(format!(
            "volumes.{key} is a separate directory on each agent, which the instances there share; to give \
             all the same data, add the same `node.hostname == NAME` to their deploy.placement.constraints"
        ));
    }
    let user_of = |service: &ComposeService| {
        let user = service.parameters.iter().find(|it| it["key"] == "user")?;
        user["value"].as_str().map(str::to_owned)
    };
    let is_mapped = present.host_user.as_ref().is_some_and(|it| it != "root");
    if is_mapped && users.iter().any(|it| user_of(it) != user_of(users[0])) {
        notes.add(format!(
            "volumes.{key} is shared by services with different `user` keys, which see different owners of its \
             files; if one must read the other's private files, give both the same `user`"
        ));
    }
    let holder = holder.map(|(app, _)| (app, format!("{}/{app}", project.group)));
    if let Some((_, app)) = holder.as_ref().filter(|_| !was_named) {
        notes.add(format!(
            "volumes.{key} becomes the named volume {}, with the data that {app} has in it",
            volume.name
        ));
    }
    for user in users {
        if let Some((name, app)) = &holder {
            user.adoptions
                .push(format!("{}={app}:{directory}", volume.name));
            if **name == label(&user.name) && user.asks_for_overlap() && user.label(DATA).is_none()
            {
                notes.add(format!(
                    "services.{} still stops before its replacement starts, because volumes.{key} has had \
                     one writer so far; if it allows two, add the label {DATA}=concurrent",
                    user.name
                ));
                user.default_label(DATA, EXCLUSIVE);
            }
        }
        for mount in user.take_mounts(Some(key)) {
            user.mount_named(&volume.name, &mount);
        }
    }
}

/// Compose runs all replicas beside one volume, and Swarm spreads them. Any constraint says so.
fn spread_under_swarm(service: &mut ComposeService, project: &Project<'_>) {
    if project.dialect == Dialect::Swarm
        && service.app["instances"].as_u64() > Some(1)
        && !service.app["constraints"].is_array()
    {
        service.app["constraints"] = json!([["hostname", "LIKE", ".+"]]);
    }
}

/// Makes an anonymous volume persistent, because Compose gives its data to the next container.
fn keep_anonymous(
    service: &mut ComposeService,
    mount: &VolumeMount,
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ComposeError> {
    if service.label(DATA) == Some("disposable") {
        return Ok(());
    }
    let subject = format!(
        "services.{}.volumes: the anonymous volume at {}",
        service.name, mount.target
    );
    let directory = anonymous_name(&mount.target);
    let present = project.present.apps.get(&label(&service.name));
    let is_kept =
        present.is_some_and(|it| it.persistent.contains(&directory)) && !service.is_global();
    let is_unique = service
        .volumes
        .iter()
        .all(|it| it["containerPath"] != directory);
    if !is_unique || (!is_kept && (service.starts_empty(project) || !project.present.has_role)) {
        let cause = match is_unique {
            true => String::new(),
            false => format!(", because another one already has the name {directory}"),
        };
        notes.add(format!(
            "{subject} is empty after each restart{cause}; give it a name to keep its data"
        ));
        return Ok(());
    }
    // An earlier import of the same image has left the files at this path in the task's sandbox.
    let is_of_image = matches!(
        project.present.images.get(service.image()),
        Some(ImageLookup::Found { volumes, .. }) if volumes.contains(&mount.target)
    );
    let is_in_use = |it: &AppStorage| {
        it.anonymous.contains(&mount.target)
            || is_of_image
                && !it.mounts.contains_key(&mount.target)
                && repository(&it.image) == repository(service.image())
    };
    if !project.present.is_forced && present.is_some_and(|it| it.has_tasks && is_in_use(it)) {
        let (name, path) = (&service.name, &mount.target);
        return Err(ComposeError::InvalidValue {
            key: format!(
                "services.{name} gets a new volume, which hides any files that its container now has there; the volume's path"
            ),
            value: Box::new(path.as_str().into()),
            expected: format!(
                "`allot task exec {}/{} -- tar c -C {path} .` to save its files, and then --force to restart the service on that volume, which is empty unless it has had it before",
                project.group,
                label(name)
            ),
        });
    }
    notes.add(match service.starts_empty(project) {
        true => format!("{subject} still keeps its data, because an earlier import has made it persistent"),
        false => format!(
            "{subject} becomes a persistent volume of {VOLUME_MIB} MiB; for a cache, add the label {DATA}=disposable"
        ),
    });
    let anonymous = mounts::anonymous_mount(&mount.target, false, mount.no_copy);
    service.parameters.retain(|it| it["value"] != anonymous);
    service.add_persistent(&directory);
    service.mount_volume(&directory, mount);
    Ok(())
}

/// Rejects a new service while the app of its earlier name still writes the same data, and says that
/// it does not get that app's anonymous volumes.
pub(super) fn check_renamed(
    services: &[ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ComposeError> {
    let names = BTreeSet::from_iter(services.iter().map(|it| label(&it.name)));
    let orphans = (project.present.apps.iter()).filter(|(name, _)| !names.contains(*name));
    for (name, orphan) in orphans {
        let app = format!("{}/{name}", project.group);
        let mut renamed = services.iter().filter(|it| {
            !project.present.apps.contains_key(&label(&it.name))
                && repository(it.image()) == repository(&orphan.image)
        });
        let mut mounts = orphan.mounts.iter();
        if let Some(service) = renamed.clone().next()
            && let Some((path, _)) = mounts.find(|(path, it)| **it == Some(anonymous_name(path)))
        {
            notes.add(format!(
                "services.{} does not get the files that {app} has at {path}, because an anonymous volume \
                 stays with its service; copy them with `allot volume export {app}` and `allot volume import`",
                service.name
            ));
        }
        let is_successor = |it: &&ComposeService| {
            let adopts = it.named_volumes.values().any(|is_written| *is_written)
                && it
                    .adoptions
                    .iter()
                    .any(|it| it.contains(&format!("={app}:")));
            adopts
                || it
                    .written_sources()
                    .any(|it| orphan.written.iter().any(|other| it.overlaps(other)))
        };
        if let Some(service) = renamed.find(is_successor).filter(|_| orphan.has_tasks) {
            return Err(ComposeError::SecondWriter {
                service: service.name.clone(),
                app,
            });
        }
    }
    Ok(())
}
