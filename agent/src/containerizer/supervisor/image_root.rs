//! The directories, the user and the record of a container with an image.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use allotment_images::process::{Asked, Identity, Process, group_id, identity};
use allotment_images::run_options::mount_point;
use allotment_images::store::{Pin, Root, Store};
use nix::unistd::{Gid, Uid, chown};
use serde::{Deserialize, Serialize};

use super::super::protocol::id_map::{IdMap, Mapping};
use super::super::protocol::messages;
use super::etc_files::Files;
use super::id_ranges::IdRanges;
use super::rootless::is_rootless;
use super::user::User;
use crate::core::confinement::Volume;
use crate::core::docker::anonymous;
use crate::core::image::{Image, SANDBOX};
use crate::core::{ContainerId, Launch};
use crate::fetcher::Switch;

/// A container's image.
#[derive(Debug)]
pub(super) struct Provisioned {
    pub(super) root: Root,
    pub(super) record: Record,
    _pin: Pin,
}

/// What is kept of a container's image beside it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    image: String,
    pub(super) process: Process,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    home: String,
    pub(super) working_dir: String,
    /// Absent if its host user is root, and in records of older versions.
    #[serde(default)]
    id_map: Option<IdMap>,
    /// Absent in records of older versions.
    #[serde(default)]
    hostname: Option<String>,
}

impl Record {
    pub(super) fn user(&self) -> User {
        let ids = (self.uid, self.gid, self.groups.clone());
        User::in_image(self.home.clone(), ids, self.id_map.clone())
    }

    /// The variables of a program in this image that is given `set`.
    pub(super) fn environment(
        &self,
        set: &[(String, String)],
        has_terminal: bool,
    ) -> BTreeMap<String, String> {
        let set: BTreeMap<String, String> = set.iter().cloned().collect();
        let mut env = self.process.environment(&self.home, &set);
        let defaults = [
            ("HOSTNAME", self.hostname.as_deref()),
            ("TERM", has_terminal.then_some("xterm")),
        ];
        for (name, value) in defaults {
            if let Some(value) = value {
                env.entry(name.to_owned())
                    .or_insert_with(|| value.to_owned());
            }
        }
        env
    }
}

/// Makes the folders of a container with an image, and gives it its sandbox. Blocks.
pub(super) fn make(
    (store, id_ranges): (&Arc<Store>, &IdRanges),
    (image, asked): (&allotment_images::Image, &Image),
    host_user: Option<Switch>,
    (folder, sandbox): (&Path, &Path),
    files: &Files,
) -> Result<Provisioned, String> {
    let (root, pin) = store
        .pin(&image.id)
        .ok_or_else(|| format!("{} was deleted just now; start the task again", asked.name))?;
    let user = asked.user.as_deref().unwrap_or(&image.process.user);
    let Identity {
        uid,
        gid,
        groups,
        home,
    } = identity_in(&root, user, &asked.groups).map_err(|why| format!("{}: {why}", asked.name))?;
    let mut process = image.process.clone();
    if let Some(entrypoint) = &asked.entrypoint {
        process.entrypoint.clone_from(entrypoint);
        process.cmd.clear();
    }
    let of_image = (!process.working_dir.is_empty()).then_some(&process.working_dir);
    let otherwise = if asked.in_sandbox { SANDBOX } else { "/" };
    let working_dir = asked.working_dir.as_ref().or(of_image);
    let working_dir = working_dir.map_or(otherwise, String::as_str).to_owned();
    let id_map = match host_user {
        Some((host_uid, host_gid, host_groups)) => {
            let base = id_ranges.base_of(host_uid)?;
            Some(IdMap {
                uids: Mapping {
                    main: uid,
                    host: host_uid,
                    base,
                },
                gids: Mapping {
                    main: gid,
                    host: host_gid,
                    base,
                },
                host_groups,
            })
        }
        None => None,
    };
    let record = Record {
        id_map,
        hostname: Some(files.hostname.clone()),
        image: image.id.clone(),
        process,
        uid,
        gid,
        groups,
        home,
        working_dir,
    };
    let written = (|| -> io::Result<()> {
        for part in ["upper", "work", "root", "etc"] {
            fs::create_dir_all(folder.join(part))?;
        }
        for (name, text) in &files.texts {
            fs::write(folder.join("etc").join(name), text)?;
        }
        let give = |path: &Path, (uid, gid)| {
            chown(path, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))
        };
        if let Some(id_map) = &record.id_map {
            give(&folder.join("upper"), id_map.root())?;
            for (name, _) in &files.texts {
                give(&folder.join("etc").join(name), id_map.root())?;
            }
        } else if !is_rootless() {
            give(sandbox, (uid, gid))?;
        }
        fs::write(folder.join("record"), serde_json::to_vec(&record)?)
    })();
    written.map_err(|error| format!("cannot make the container's folders: {error}"))?;
    Ok(Provisioned {
        root,
        record,
        _pin: pin,
    })
}

/// A user of the image, with further `groups`. Blocks.
fn identity_in(root: &Root, user: &str, groups: &[String]) -> Result<Identity, String> {
    let known = root.text("etc/group");
    let mut found = identity(user, &root.text("etc/passwd"), &known)?;
    // Otherwise a set-group-id program could drop the primary group (CVE-2022-36109).
    found.groups.push(found.gid);
    for group in groups {
        found.groups.push(group_id(group, &known)?);
    }
    found.groups.sort_unstable();
    found.groups.dedup();
    Ok(found)
}

impl Provisioned {
    /// That of a container of an earlier run, from its directory. Blocks.
    pub(super) fn recover(store: &Arc<Store>, folder: &Path) -> Option<Self> {
        let record: Record = serde_json::from_slice(&fs::read(folder.join("record")).ok()?).ok()?;
        let (root, pin) = store.pin(&record.image)?;
        Some(Self {
            root,
            record,
            _pin: pin,
        })
    }

    /// The paths that the image declares with `VOLUME`.
    fn volumes(&self) -> impl Iterator<Item = String> {
        let declared = self.record.process.volumes.iter();
        declared.filter_map(|path| mount_point(path).ok())
    }

    /// Keeps the image's `VOLUME`s writable on a read-only root. On a writable one they are plain
    /// directories, which saves the copy.
    pub(super) fn add_volumes(&self, launch: &mut Launch) {
        let Some(image) = launch.image.as_ref().filter(|image| image.read_only) else {
            return;
        };
        let volumes = &mut launch.confinement.volumes;
        for path in self.volumes() {
            let mounted = volumes.iter().map(|volume| &volume.container_path);
            let mut mounted = mounted.chain(image.tmpfs.iter().map(|tmpfs| &tmpfs.path));
            if !mounted.any(|other| Path::new(other) == Path::new(&path)) {
                volumes.push(Volume {
                    source: Some(anonymous(&path)),
                    container_path: path,
                    read_only: false,
                    populate: true,
                });
            }
        }
    }

    /// Who runs in it: whom the container was made for, or another one that it knows.
    ///
    /// # Errors
    /// It knows no such user.
    pub(super) fn user(&self, asked: Option<&Image>) -> Result<User, String> {
        let Some((user, asked)) = asked.and_then(|image| Some((image.user.as_ref()?, image)))
        else {
            return Ok(self.record.user());
        };
        let identity = identity_in(&self.root, user, &asked.groups)?;
        let ids = (identity.uid, identity.gid, identity.groups);
        Ok(User::in_image(
            identity.home,
            ids,
            self.record.id_map.clone(),
        ))
    }

    /// What the launcher makes a container's root of.
    pub(super) fn to_wire(&self, container: &ContainerId, asked: &Image) -> messages::Root {
        messages::Root {
            layers_dir: self.root.layers_dir.as_os_str().as_encoded_bytes().to_vec(),
            layers: self.root.layers.clone(),
            // Both lie in the work folder.
            folder: format!("../../roots/{container}"),
            read_only: asked.read_only,
            tmpfs: asked.tmpfs.clone(),
            sysctls: asked.sysctls.clone(),
            directories: self.volumes().collect(),
            hooks: Vec::new(),
        }
    }

    /// The program and its arguments, where the task leaves them to the image.
    ///
    /// # Errors
    /// The image names none.
    pub(super) fn command(
        &self,
        image: &Image,
        arguments: &[String],
    ) -> Result<Vec<String>, String> {
        // Only containers of type MESOS start in their sandbox, and only they follow Mesos' rules.
        let asked = if image.in_sandbox {
            Asked::Arguments(arguments)
        } else {
            Asked::Words(arguments)
        };
        self.record.process.command(asked)
    }
}
