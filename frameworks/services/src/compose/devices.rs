//! The `driver_opts` of a volume: a bind mount, or an NFS export.

use std::collections::BTreeMap;

use allotment_images::internal::NfsVolume;
use serde_json::{Map, json};

use super::GroupStorage;
use super::error::ComposeError;
use super::fields::ComposeMapping;
use super::mounts::VolumeMount;
use super::service::ComposeService;

/// What a volume mounts instead of a directory of its own.
pub(super) enum VolumeDevice {
    Bind(String),
    /// The options of an external volume.
    Nfs(BTreeMap<String, String>),
}

/// Earlier releases ignored the options, so the volume `name` may have data of its own, which it
/// then keeps.
pub(super) fn read(
    mut options: ComposeMapping<'_>,
    (name, has_data): (&str, bool),
    present: &GroupStorage,
) -> Result<Option<VolumeDevice>, ComposeError> {
    let (kind, flags, device) = (
        options.text("type")?,
        options.text("o")?,
        options.text("device")?,
    );
    let items = flags.iter().flat_map(|it| it.split(',')).map(str::trim);
    let items = items.filter(|it| !it.is_empty());
    let mut all = BTreeMap::from_iter(items.map(|it| {
        let (key, value) = it.split_once('=').unwrap_or((it, ""));
        (key.to_owned(), value.to_owned())
    }));
    let is_bind = all.contains_key("bind") || all.contains_key("rbind");
    // Docker keeps the options with which it has created a volume.
    let earlier = present.apps.values().find_map(|it| it.nfs.get(name));
    let earlier = earlier.filter(|_| !present.is_forced);
    let message = match (kind, device) {
        (Some(kind), Some(device)) if kind != "tmpfs" && !is_bind && !has_data => {
            all.extend([("type".to_owned(), kind), ("device".to_owned(), device)]);
            check_nfs(&options, &all, present, earlier)?;
            return Ok(Some(VolumeDevice::Nfs(all)));
        }
        (_, device) if earlier.is_some() => {
            let (now, earlier) = (device.unwrap_or_default(), earlier.map_or("", |it| it));
            return Err(leaves_export(&options, &now, earlier));
        }
        (None, None) if flags.is_none() => return Ok(None),
        (_, Some(_)) if has_data => {
            "is ignored, because the volume already has data of its own; to use the device, give the volume another key"
        }
        (_, Some(path)) if is_bind && path.starts_with('/') => {
            options.note(
                "",
                "makes it a bind mount, which is not filled from the image",
            );
            return Ok(Some(VolumeDevice::Bind(path)));
        }
        (_, Some(path)) if is_bind => {
            return Err(options.invalid("device", &path.into(), "an absolute path"));
        }
        _ => "is ignored; the volume is a directory on the agent's disk",
    };
    options.note("", message);
    Ok(None)
}

fn leaves_export(options: &ComposeMapping<'_>, now: &str, earlier: &str) -> ComposeError {
    let expected = format!(
        "the NFS export {earlier}, which has the volume's data, or --force to leave that behind"
    );
    options.invalid("device", &now.into(), &expected)
}

fn check_nfs(
    options: &ComposeMapping<'_>,
    all: &BTreeMap<String, String>,
    present: &GroupStorage,
    earlier: Option<&String>,
) -> Result<(), ComposeError> {
    let volume = NfsVolume::parse("local", all)
        .transpose()
        .map_err(|error| {
            options.invalid("", &json!(all), &format!("other options, because {error}"))
        })?;
    let volume = volume.unwrap_or_default();
    let export = volume.to_string();
    if let Some(earlier) = earlier.filter(|it| **it != export) {
        return Err(leaves_export(options, &export, earlier));
    }
    let allowed = present.nfs_exports.as_ref().filter(|_| !present.is_forced);
    if allowed.is_some_and(|it| !volume.is_allowed_by(it)) {
        let expected = format!(
            "an export that an agent allows, as with `allot agent --nfs-volumes {export}`, or --force to wait for one"
        );
        return Err(options.invalid("device", &export.into(), &expected));
    }
    options.note("", &format!("mounts {volume} on any agent that allows it; a service whose agent is cut off may still write there when its replacement starts"));
    Ok(())
}

impl ComposeService {
    pub(super) fn mount_nfs(
        &mut self,
        name: &str,
        options: &BTreeMap<String, String>,
        mount: &VolumeMount,
    ) {
        let options = options.iter().map(|(key, value)| (&**key, &**value));
        let options = options
            .chain([("driver", "local")])
            .chain(mount.no_copy.then_some(("nocopy", "")));
        let options =
            Map::from_iter(options.map(|(key, value)| (format!("dvdi/{key}"), value.into())));
        self.volumes.push(json!({
            "containerPath": mount.target,
            "mode": if mount.is_read_only { "RO" } else { "RW" },
            "external": { "name": name, "provider": "dvdi", "shared": true, "options": options },
        }));
    }

    /// Whether it writes to a named volume, a host path or an NFS export.
    pub(super) fn writes_data(&self) -> bool {
        let mut volumes = self.volumes.iter();
        self.written_sources().next().is_some()
            || volumes.any(|it| it["external"].is_object() && it["mode"] == "RW")
    }
}
