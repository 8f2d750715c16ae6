//! The directories, the user and the record of a container with an image.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::chown;
use std::path::Path;
use std::sync::Arc;

use allotment_images::apptainer;
use allotment_images::process::{
    ImageProcess, ImageProcessError, ImageUser, RequestedCommand, group_id, identity,
};
use allotment_images::run_options::mount_point;
use allotment_images::store::{ImagePin, ImageRootLayers, ImageStore};
use allotment_types::FrameworkId;
use serde::{Deserialize, Serialize};

use super::super::protocol::id_map::{IdMap, IdMapping, RANGE_LEN};
use super::super::protocol::messages;
use super::error::ImageProvisionError;
use super::etc_files::EtcFiles;
use super::id_ranges::IdRanges;
use super::path_image::{self, ImageContents, InspectedImage};
use super::root_directory::{RootDirectory, RootFile, SpareRoots};
use super::rootless::is_rootless;
use super::user::ContainerUser;
use crate::spec::confinement::ContainerVolume;
use crate::spec::docker::anonymous_volume_source;
use crate::spec::image::{ContainerImageSpec, ImageName, SANDBOX};
use crate::spec::{ContainerId, ContainerLaunch};

/// A container's image.
#[derive(Debug)]
pub(super) struct ProvisionedImage {
    pub(super) root: ImageRootLayers,
    pub(super) record: ContainerImageRecord,
    /// `None` for a directory.
    _pin: Option<ImagePin>,
    /// `None` if no other container can take the directory over.
    directory: Option<(RootUser, RootDirectory)>,
    /// The container whose directory it took over.
    previous_container: Option<String>,
    /// Whether it has its own `passwd` and `group`, with the host user.
    has_accounts: bool,
}

/// The properties of a container, besides its record, that its successor in a root must share. The
/// launcher compares the rest, and builds a new root if they differ.
#[derive(Debug, PartialEq)]
pub(super) struct RootUser {
    framework: FrameworkId,
    has_network: bool,
    is_enclosed: bool,
    mount_points: Vec<String>,
}

impl RootUser {
    pub(super) fn for_launch(launch: &ContainerLaunch) -> Self {
        let volumes = launch.confinement.volumes.iter();
        Self {
            framework: launch.sandbox.framework.clone(),
            has_network: launch.network.kind.is_some(),
            is_enclosed: launch.sandbox.enclosing().is_some(),
            mount_points: volumes
                .map(|volume| volume.container_path.clone())
                .collect(),
        }
    }
}

/// The persisted description of a container's image.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct ContainerImageRecord {
    image: String,
    pub(super) process: ImageProcess,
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
    /// The host's directory that is the image. Then `image` is empty.
    #[serde(default)]
    directory: Option<String>,
    /// The shell that loads the variables of an Apptainer image.
    #[serde(default)]
    shell: Option<String>,
}

impl ContainerImageRecord {
    fn has_same_root(&self, other: &Self) -> bool {
        (
            &self.image,
            self.uid,
            self.gid,
            &self.id_map,
            &self.working_dir,
        ) == (
            &other.image,
            other.uid,
            other.gid,
            &other.id_map,
            &other.working_dir,
        )
    }

    pub(super) fn user(&self) -> ContainerUser {
        let ids = (self.uid, self.gid, self.groups.clone());
        ContainerUser::in_image(self.home.clone(), ids, self.id_map.clone())
    }

    /// The program and argv that start a command with the image's variables.
    pub(super) fn wrap_in_shell(
        &self,
        (program, argv): (String, Vec<String>),
        task_variables: &[(String, String)],
    ) -> (String, Vec<String>) {
        let Some(shell) = &self.shell else {
            return (program, argv);
        };
        let arguments = argv.get(1..).unwrap_or_default();
        (
            shell.clone(),
            apptainer::command(shell, task_variables, &program, arguments),
        )
    }

    /// The environment of a program in this image, given the task's variables `task_variables`.
    pub(super) fn environment(
        &self,
        task_variables: &[(String, String)],
        has_terminal: bool,
    ) -> BTreeMap<String, String> {
        let task_variables: BTreeMap<String, String> = task_variables.iter().cloned().collect();
        let mut env = self.process.environment(&self.home, &task_variables);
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

/// Creates the directory of a container with an image or takes a spare one, and sets the owner of
/// its sandbox. Blocks.
pub(super) fn provision_image(
    (store, id_ranges, spares): (&Arc<ImageStore>, &IdRanges, &SpareRoots),
    (contents, requested): (&ImageContents, &ContainerImageSpec),
    (host_user, root_user): (&ContainerUser, RootUser),
    (directory, sandbox): (&Path, &Path),
    files: &EtcFiles,
) -> Result<ProvisionedImage, ImageProvisionError> {
    let (root, pin, image) = match contents {
        ImageContents::Stored(image) => {
            let gone = || ImageProvisionError::Deleted {
                image: requested.name.to_string(),
            };
            let (root, pin) = store.pin(&image.id).ok_or_else(gone)?;
            (root, Some(pin), Some(image))
        }
        ImageContents::Directory(_) => (store.bare_root().map_err(directory_error)?, None, None),
    };
    let mut process = image.map(|image| image.process.clone()).unwrap_or_default();
    let inspected = match &requested.name {
        // An enclosed container runs as its host user unless it names another, in any image.
        _ if root_user.is_enclosed && requested.user.is_some() => None,
        ImageName::Registry(_) => root_user.is_enclosed.then(|| {
            let accounts = (&*root.text("etc/passwd"), root.text("etc/group"));
            path_image::with_host_user(None, accounts, host_user)
        }),
        ImageName::Path(path) => {
            process.env = apptainer::variables(path);
            Some(inspect(contents, &root, host_user)?)
        }
    };
    let ImageUser {
        uid,
        gid,
        groups,
        home,
    } = match &inspected {
        Some(InspectedImage {
            ids: (uid, gid, groups),
            ..
        }) => ImageUser {
            uid: *uid,
            gid: *gid,
            groups: groups.clone(),
            home: SANDBOX.to_owned(),
        },
        None => {
            let user = requested.user.as_deref().unwrap_or(&process.user);
            resolve_image_user(&root, (user, &process.user), &requested.groups).map_err(
                |cause| ImageProvisionError::Identity {
                    image: requested.name.to_string(),
                    cause,
                },
            )?
        }
    };
    if let Some(entrypoint) = &requested.entrypoint {
        process.entrypoint.clone_from(entrypoint);
        process.cmd.clear();
    }
    let image_working_dir = (!process.working_dir.is_empty()).then_some(&process.working_dir);
    let default_working_dir = if requested.in_sandbox { SANDBOX } else { "/" };
    let working_dir = requested.working_dir.as_ref().or(image_working_dir);
    let working_dir = working_dir
        .map_or(default_working_dir, String::as_str)
        .to_owned();
    let id_map = match host_user.switch_to.clone() {
        Some((host_uid, host_gid, host_groups)) => {
            let base = id_ranges.range_start(host_uid)?;
            let (uid, gid) = ids_mapped_to_host_user(requested, (uid, gid));
            Some(IdMap {
                uids: IdMapping {
                    main: uid,
                    host: host_uid,
                    base,
                },
                gids: IdMapping {
                    main: gid,
                    host: host_gid,
                    base,
                },
                host_groups,
            })
        }
        None => None,
    };
    let record = ContainerImageRecord {
        id_map,
        hostname: Some(files.hostname.clone()),
        image: image.map(|image| image.id.clone()).unwrap_or_default(),
        directory: image.is_none().then(|| requested.name.to_string()),
        shell: inspected
            .as_ref()
            .and_then(|inspection| inspection.shell.clone()),
        process,
        uid,
        gid,
        groups,
        home,
        working_dir,
    };
    let accounts = inspected.iter().flat_map(|inspection| &inspection.accounts);
    let in_etc = files.texts.iter().chain(accounts);
    let mut root_files: Vec<RootFile> = in_etc
        .map(|(name, text)| (Path::new("etc").join(name), text.clone().into()))
        .collect();
    let encoded = serde_json::to_vec(&record).map_err(|error| directory_error(error.into()))?;
    root_files.push(("record".into(), encoded));
    let spare = spares.take(|_, spare| {
        inspected.is_none()
            && spare.record.has_same_root(&record)
            && spare
                .directory
                .as_ref()
                .is_some_and(|(user, _)| *user == root_user)
    });
    let mut taken = None;
    if let Some((
        container,
        ProvisionedImage {
            directory: Some((_, spare)),
            ..
        },
    )) = spare
    {
        let from = directory.with_file_name(&container);
        let renamed = spare.take_over((&from, directory), &root_files);
        taken = renamed.map_err(directory_error)?.zip(Some(container));
    }
    let (written, previous_container) = match taken {
        Some((written, container)) => (written, Some(container)),
        None => {
            let owner = record.id_map.as_ref().map(IdMap::root);
            let created = RootDirectory::create(directory, (root_files, files.texts.len()), owner);
            (created.map_err(directory_error)?, None)
        }
    };
    let sandbox_owner = match &record.id_map {
        Some(_) if !requested.maps_root => None,
        Some(id_map) => id_map.uids.host_id(uid).zip(id_map.gids.host_id(gid)),
        None => (!is_rootless()).then_some((uid, gid)),
    };
    if let Some((uid, gid)) = sandbox_owner {
        chown(sandbox, Some(uid), Some(gid)).map_err(directory_error)?;
    }
    Ok(ProvisionedImage {
        root,
        record,
        _pin: pin,
        // An image at a path has two more files, which the same image from a registry lacks.
        directory: inspected.is_none().then_some((root_user, written)),
        previous_container,
        has_accounts: inspected.is_some(),
    })
}

/// The uid and gid in a container that map to its host user. An id outside the range cannot be
/// mapped in any other way, so it is chosen even if the image `maps_root`.
fn ids_mapped_to_host_user(requested: &ContainerImageSpec, (uid, gid): (u32, u32)) -> (u32, u32) {
    if !requested.maps_root {
        return (uid, gid);
    }
    let large = |id: u32| (id >= RANGE_LEN).then_some(id);
    let gid = large(gid).or_else(|| large(requested.fs_group?));
    (large(uid).unwrap_or(0), gid.unwrap_or(0))
}

fn directory_error(error: io::Error) -> ImageProvisionError {
    ImageProvisionError::CreateDirectories { error }
}

/// Reads an image that was specified by its path, and has at most one layer. Blocks.
fn inspect(
    contents: &ImageContents,
    root: &ImageRootLayers,
    user: &ContainerUser,
) -> Result<InspectedImage, ImageProvisionError> {
    match contents {
        ImageContents::Directory(directory) => path_image::inspect(directory, user),
        ImageContents::Stored(_) => {
            let layer = root.layers.first().map_or("", String::as_str);
            let layer = File::open(root.layers_dir.join(layer)).map_err(directory_error)?;
            path_image::inspect(&layer, user)
        }
    }
}

/// Resolves a user of the image, with additional `groups`. `:GROUP` is the image's `default` user
/// with another group. Blocks.
fn resolve_image_user(
    root: &ImageRootLayers,
    (user, default): (&str, &str),
    groups: &[String],
) -> Result<ImageUser, ImageProcessError> {
    let group_file = root.text("etc/group");
    let default = default.split(':').next().filter(|_| user.starts_with(':'));
    let user = format!("{}{user}", default.unwrap_or_default());
    let mut image_user = identity(&user, &root.text("etc/passwd"), &group_file)?;
    // Otherwise a set-group-id program could drop the primary group (CVE-2022-36109).
    image_user.groups.push(image_user.gid);
    for group in groups {
        image_user.groups.push(group_id(group, &group_file)?);
    }
    image_user.groups.sort_unstable();
    image_user.groups.dedup();
    Ok(image_user)
}

impl ProvisionedImage {
    /// Recovers the image of an earlier run's container from its directory. Blocks.
    pub(super) fn recover(store: &Arc<ImageStore>, directory: &Path) -> Option<Self> {
        let record: ContainerImageRecord =
            serde_json::from_slice(&fs::read(directory.join("record")).ok()?).ok()?;
        let (root, pin) = match record.directory {
            Some(_) => (store.bare_root().ok()?, None),
            None => store
                .pin(&record.image)
                .map(|(root, pin)| (root, Some(pin)))?,
        };
        Some(Self {
            root,
            record,
            _pin: pin,
            directory: None,
            previous_container: None,
            has_accounts: false,
        })
    }

    /// The paths that the image declares with `VOLUME`.
    fn volumes(&self) -> impl Iterator<Item = String> {
        let declared = self.record.process.volumes.iter();
        declared.filter_map(|path| mount_point(path).ok())
    }

    /// Keeps the image's `VOLUME`s writable on a read-only root. On a writable one they are plain
    /// directories, which saves the copy.
    pub(super) fn add_volumes(&self, launch: &mut ContainerLaunch) {
        let Some(image) = launch.image.as_ref().filter(|image| image.read_only) else {
            return;
        };
        let volumes = &mut launch.confinement.volumes;
        if self.record.directory.is_some() {
            // Root would copy files that the host user may not read.
            volumes
                .iter_mut()
                .for_each(|volume| volume.populate = false);
        }
        for path in self.volumes() {
            let mounted = volumes.iter().map(|volume| &volume.container_path);
            let mut mounted = mounted.chain(image.tmpfs.iter().map(|tmpfs| &tmpfs.path));
            if !mounted.any(|other| Path::new(other) == Path::new(&path)) {
                volumes.push(ContainerVolume {
                    source: Some(anonymous_volume_source(&path)),
                    container_path: path,
                    read_only: false,
                    populate: true,
                });
            }
        }
    }

    /// The user for a program in this image: the container's own, or another that the image
    /// defines.
    ///
    /// # Errors
    /// The image has no such user.
    pub(super) fn user(
        &self,
        requested: Option<&ContainerImageSpec>,
    ) -> Result<ContainerUser, ImageProcessError> {
        let requested = requested.filter(|image| matches!(image.name, ImageName::Registry(_)));
        let Some((user, requested)) =
            requested.and_then(|image| Some((image.user.as_ref()?, image)))
        else {
            return Ok(self.record.user());
        };
        let identity = resolve_image_user(
            &self.root,
            (user, &self.record.process.user),
            &requested.groups,
        )?;
        let ids = (identity.uid, identity.gid, identity.groups);
        Ok(ContainerUser::in_image(
            identity.home,
            ids,
            self.record.id_map.clone(),
        ))
    }

    /// The root file system description for the launcher.
    pub(super) fn to_wire(
        &self,
        container: &ContainerId,
        requested: &ContainerImageSpec,
    ) -> messages::RootFsSpec {
        messages::RootFsSpec {
            layers_dir: self.root.layers_dir.as_os_str().as_encoded_bytes().to_vec(),
            layers: self.root.layers.clone(),
            // Both directories are in the work directory.
            overlay_dir: format!("../../roots/{container}"),
            read_only: requested.read_only,
            tmpfs: requested.tmpfs.clone(),
            sysctls: requested.sysctls.clone(),
            directories: self.volumes().collect(),
            hooks: Vec::new(),
            directory: self.record.directory.clone(),
            has_accounts: self.has_accounts,
            previous_container: self.previous_container.clone(),
        }
    }

    /// The program and its arguments, for a task that leaves them to the image.
    ///
    /// # Errors
    /// The image specifies no program.
    pub(super) fn command(
        &self,
        image: &ContainerImageSpec,
        arguments: &[String],
    ) -> Result<Vec<String>, ImageProcessError> {
        // Only containers of type MESOS start in their sandbox, and only they follow Mesos' rules.
        let requested = if image.in_sandbox {
            RequestedCommand::Arguments(arguments)
        } else {
            RequestedCommand::Words(arguments)
        };
        self.record.process.command(requested)
    }
}
