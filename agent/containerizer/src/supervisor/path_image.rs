//! Images that a task names by a path: SIF files and unpacked directories, as under Apptainer.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use allotment_images::PinnedImage;
use allotment_images::apptainer::{self, ENVIRONMENT, SHELLS};
use allotment_images::import::Importer;
use allotment_security::accounts;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::{getegid, geteuid};
use tokio::task::spawn_blocking;

use super::super::sys;
use super::error::{ImageProvisionError, PathImageError};
use super::user::ContainerUser;
use crate::fetcher::FetchUser;
use crate::spec::image::SANDBOX;

/// The most that is read of an image's `passwd` and `group`.
const ACCOUNTS_LEN_MAX: u64 = 4 << 20;

/// The files of an image.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one per launch")]
pub(super) enum ImageContents {
    /// In the store.
    Stored(PinnedImage),
    /// In a directory of the host, which the host user opened.
    Directory(File),
}

/// Opens the image at `path` as the host user, and unpacks it if it is a file.
///
/// # Errors
/// The path cannot be opened, is of an unsupported type, or cannot be unpacked.
pub(super) async fn open(
    importer: &Importer,
    (path, sandbox): (&str, &Path),
    user: Option<FetchUser>,
) -> Result<ImageContents, ImageProvisionError> {
    let failed = |cause| ImageProvisionError::Path {
        path: path.to_owned(),
        cause: Box::new(cause),
    };
    let uid = user.as_ref().map_or(0, |(uid, ..)| *uid);
    let (name, sandbox) = (path.to_owned(), sandbox.to_owned());
    let opened = spawn_blocking(move || {
        let sandbox = File::open(sandbox)?;
        let file = sys::open_image(sandbox, &name, user.as_ref())
            .map_err(|errno| PathImageError::Open { errno })?;
        let kind = file.metadata()?.file_type();
        Ok((file, kind))
    });
    let opened = opened
        .await
        .unwrap_or_else(|error| Err(PathImageError::Join(error)));
    let (file, kind) = opened.map_err(failed)?;
    if kind.is_file() {
        let imported = importer.import(file, uid, apptainer::name(path)).await;
        imported
            .map(ImageContents::Stored)
            .map_err(|error| failed(error.into()))
    } else if kind.is_dir() && path.starts_with('/') {
        Ok(ImageContents::Directory(file))
    } else {
        Err(failed(PathImageError::UnsupportedFileType))
    }
}

pub(super) fn open_error_advice(errno: Errno) -> String {
    let fix = match errno {
        Errno::ENOENT => "mount or copy it on this agent, or transfer it as a SIF file",
        Errno::EACCES => "give the task's host user permission to read it",
        _ => "name a SIF file or a directory outside /proc",
    };
    format!("{}; {fix}", errno.desc())
}

/// The properties that a container needs of an image that is named by a path.
#[derive(Debug)]
pub(super) struct InspectedImage {
    /// The shell that loads the image's variables; `None` if it has none, or no shell.
    pub(super) shell: Option<String>,
    /// The host user, who is also the user in the container.
    pub(super) ids: FetchUser,
    /// The image's `passwd` and `group`, with that user.
    pub(super) accounts: [(&'static str, String); 2],
}

/// Reads the image below `root` with the permissions of `user`. Blocks.
///
/// # Errors
/// The agent cannot act as that user.
pub(super) fn inspect(
    root: &File,
    user: &ContainerUser,
) -> Result<InspectedImage, ImageProvisionError> {
    let open = |path: &str, flags| {
        let open_how = OpenHow::new()
            .flags(flags | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_XDEV);
        // A rename anywhere on the host interrupts a lookup with `..`.
        let mut attempts = std::iter::repeat_with(|| openat2(root, path, open_how)).take(100);
        attempts
            .find(|opened| !matches!(opened, Err(Errno::EAGAIN)))?
            .ok()
            .map(File::from)
    };
    let exists = |path: &str| open(path, OFlag::O_PATH).is_some();
    let text = |path: &str| {
        let mut text = String::new();
        let file = open(path, OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY);
        let _ = file.map(|file| file.take(ACCOUNTS_LEN_MAX).read_to_string(&mut text));
        text
    };
    let (shell, passwd, group) = sys::with_fs_user(user.switch_to.as_ref(), || {
        let shell = SHELLS.into_iter().find(|shell| exists(shell));
        (
            shell.filter(|_| exists(ENVIRONMENT)),
            text("/etc/passwd"),
            text("/etc/group"),
        )
    })
    .map_err(|errno| ImageProvisionError::ActAsUser { errno })?;
    Ok(with_host_user(shell, (&passwd, group), user))
}

/// The properties of an image with these accounts, whose programs run as the host user.
pub(super) fn with_host_user(
    shell: Option<&str>,
    (passwd, group): (&str, String),
    user: &ContainerUser,
) -> InspectedImage {
    let agent_ids = (geteuid().as_raw(), getegid().as_raw());
    let (uid, gid) = user
        .switch_to
        .as_ref()
        .map_or(agent_ids, |(uid, gid, _)| (*uid, *gid));
    let name = accounts::user_name(uid).unwrap_or_else(|| user.name.clone());
    let has_group = group
        .lines()
        .any(|line| line.split(':').nth(2) == Some(&gid.to_string()));
    let entry = format!("{name}:x:{uid}:{gid}::{SANDBOX}:/bin/sh");
    let group = if has_group {
        group
    } else {
        apptainer::with_entry(&group, &format!("{name}:x:{gid}:"))
    };
    InspectedImage {
        shell: shell.map(str::to_owned),
        ids: (uid, gid, vec![gid]),
        accounts: [
            ("passwd", apptainer::with_entry(passwd, &entry)),
            ("group", group),
        ],
    }
}
