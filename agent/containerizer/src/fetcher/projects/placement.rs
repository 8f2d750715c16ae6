//! Decides whether a task has its project at the user's own path, and prepares the mount point.
//!
//! Programs build absolute paths, and pass them to their workers. Everything here blocks, and runs
//! with the permissions of the task's user.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use allotment_projects::internal::{
    MENTIONED_MAX, ProjectOrigin, ProjectPlace, collation_remark, is_in_tmp,
};
use nix::sys::statfs::{AUTOFS_SUPER_MAGIC, statfs};

use crate::protocol::messages::ProjectMount;
use crate::spec::image::SANDBOX;

/// The sandbox directory with the directories above the project.
const SURROUNDINGS: &str = ".allot.surroundings";
/// The sandbox directory for a task's temporary files, which may be its `/tmp`.
pub(crate) const TEMPORARY_DIRECTORY: &str = ".tmp";
/// Each entry of a replaced directory is a mount of its own.
const ENTRIES_MAX: usize = 1000;

/// The file system that a task sees.
#[derive(Debug, Clone)]
pub(crate) enum TaskRoot {
    /// The host's, without a mount namespace.
    Shared,
    Host {
        has_private_tmp: bool,
    },
    /// The directories of an image's layers.
    Image(Vec<PathBuf>),
}

/// What decides where a task can have its project.
#[derive(Debug, Clone)]
pub(crate) struct TaskFileSystem {
    pub(crate) root: TaskRoot,
    /// The absolute mount points of its volumes.
    pub(crate) volumes: Vec<PathBuf>,
    /// Its variables that choose a locale. A later one overrides an earlier one.
    pub(crate) locale: Vec<(String, String)>,
}

impl TaskFileSystem {
    /// Whether the task certainly lacks an absolute path. A volume may have anything.
    fn lacks(&self, path: &Path) -> bool {
        let is_in = |layer: &PathBuf| {
            let relative = path.strip_prefix("/").unwrap_or(path);
            layer.join(relative).symlink_metadata().is_ok()
        };
        let overlaps = |volume: &PathBuf| path.starts_with(volume) || volume.starts_with(path);
        !self.volumes.iter().any(overlaps)
            && match &self.root {
                TaskRoot::Image(layers) => !layers.iter().any(is_in),
                TaskRoot::Host {
                    has_private_tmp: true,
                } if path.starts_with("/tmp") => path != Path::new("/tmp"),
                TaskRoot::Host { .. } | TaskRoot::Shared => !path.exists(),
            }
    }
}

/// How a task gets its project at the user's path.
#[derive(Debug, Clone)]
pub(crate) struct ProjectPlacement {
    pub(crate) path: String,
    /// For a task without an image.
    pub(crate) mount: Option<ProjectMount>,
    /// For a task with one: a sandbox directory, and the missing directory that it becomes.
    pub(crate) surroundings: Option<(String, String)>,
}

/// Why the project stays in the sandbox.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    /// Absolute paths reach the user's own files, as the user intends.
    #[error("the task has that directory anyway")]
    NotNeeded,
    #[error("it is not root, or lacks an isolator such as linux/nnp")]
    NoNamespace,
    #[error("the system or the sandbox needs that path")]
    Reserved,
    #[error("that would hide its own directory of that name")]
    Occupied,
    #[error("that would hide its Python environment there")]
    HasEnvironment,
    #[error("{} is automounted, or has more than {ENTRIES_MAX} entries", .0.display())]
    Irreplaceable(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The sandbox: its real path, and one that its user can follow.
#[derive(Clone, Copy)]
pub(super) struct SandboxPaths<'a> {
    pub(super) real: &'a Path,
    pub(super) opened: &'a Path,
}

/// Prepares the sandbox, and notes in `place` what the task's user should be told.
pub(super) fn prepare(
    origin: Option<&ProjectOrigin>,
    task: &TaskFileSystem,
    sandbox: SandboxPaths<'_>,
    place: &mut ProjectPlace,
) -> Option<ProjectPlacement> {
    if let Some(origin) = origin {
        let variable = |name: &str| Some(task.locale.iter().rfind(|it| it.0 == name)?.1.clone());
        (place.remarks)
            .extend((origin.collation.iter()).filter_map(|it| collation_remark(it, variable)));
        let lacks = |path: &&String| {
            task.lacks(path.as_ref()) || is_in_tmp(path.as_ref()) && !origin.is_here()
        };
        place.add_missing(
            origin
                .mentioned
                .iter()
                .take(MENTIONED_MAX)
                .filter(lacks)
                .cloned(),
        );
        if !matches!(task.root, TaskRoot::Image(_)) {
            place.add_namesakes(origin.namesakes().filter(|it| !lacks(it)));
        }
    }
    match origin.map(|it| (it, try_prepare(it, task, sandbox, place))) {
        Some((origin, Ok(placement))) => {
            place.mounted_at = Some(origin.path().to_owned());
            return Some(placement);
        }
        None | Some((_, Err(Obstacle::NotNeeded))) => {}
        // The user of a shared directory such as `/tmp` expects each machine to have its own.
        Some((origin, Err(Obstacle::Reserved))) if !origin.is_whole => {}
        Some((origin, Err(obstacle))) => place.remarks.push(format!(
            "absolute paths below {} do not reach the project, because the agent cannot mount it there ({obstacle}); use relative ones",
            origin.path().display()
        )),
    }
    place.add_sandbox();
    None
}

fn try_prepare(
    origin: &ProjectOrigin,
    task: &TaskFileSystem,
    sandbox: SandboxPaths<'_>,
    place: &mut ProjectPlace,
) -> Result<ProjectPlacement, Obstacle> {
    let path = origin.path();
    let overlaps = |other: &Path| path.starts_with(other) || other.starts_with(path);
    if task.volumes.iter().any(|it| overlaps(it)) {
        return Err(Obstacle::NotNeeded);
    }
    if ["/dev", "/etc", "/proc", "/sys", SANDBOX]
        .iter()
        .any(|it| overlaps(it.as_ref()))
    {
        return Err(Obstacle::Reserved);
    }
    let mut placement = ProjectPlacement {
        path: text(path),
        mount: None,
        surroundings: None,
    };
    match &task.root {
        TaskRoot::Image(layers) => {
            let missing = first_missing(layers, path)
                .filter(|it| task.volumes.iter().all(|volume| !volume.starts_with(it)));
            if let Some(missing) = missing {
                create_levels(sandbox, SURROUNDINGS, missing, path, place)?;
                placement.surroundings = Some((SURROUNDINGS.to_owned(), text(missing)));
            }
        }
        TaskRoot::Host {
            has_private_tmp: true,
        } if path.starts_with("/tmp") => {
            if sandbox.real.starts_with(path) || path == Path::new("/tmp") {
                return Err(Obstacle::Reserved);
            }
            let below = create_levels(sandbox, TEMPORARY_DIRECTORY, "/tmp".as_ref(), path, place)?;
            placement.mount = Some(ProjectMount {
                ancestor: "/tmp".to_owned(),
                below,
                replacement: None,
            });
        }
        _ if origin.is_here() => return Err(Obstacle::NotNeeded),
        _ if !origin.is_whole && path.exists() => return Err(Obstacle::Occupied),
        TaskRoot::Shared => return Err(Obstacle::NoNamespace),
        TaskRoot::Host { .. } => placement.mount = Some(prepare_on_host(path, sandbox, place)?),
    }
    Ok(placement)
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The highest directory above `path` that no layer has.
fn first_missing<'a>(layers: &[PathBuf], path: &'a Path) -> Option<&'a Path> {
    for above in Vec::from_iter(path.ancestors().skip(1))
        .into_iter()
        .rev()
        .skip(1)
    {
        let relative = above.strip_prefix("/").ok()?;
        match layers
            .iter()
            .find_map(|it| it.join(relative).symlink_metadata().ok())
        {
            None => return Some(above),
            Some(found) if found.is_dir() => {}
            Some(_) => return None,
        }
    }
    None
}

/// Creates the directories from `ancestor` down to `path` in the sandbox directory `name`, and
/// returns that relative path.
fn create_levels(
    sandbox: SandboxPaths<'_>,
    name: &str,
    ancestor: &Path,
    path: &Path,
    place: &mut ProjectPlace,
) -> io::Result<String> {
    let below = path.strip_prefix(ancestor).map_err(io::Error::other)?;
    fs::create_dir_all(sandbox.opened.join(name).join(below))?;
    for level in below.ancestors().skip(1) {
        let shown = PathBuf::from_iter(ancestor.iter().chain(level));
        if shown != Path::new("/tmp") {
            place.add_outside(Path::new(name).iter().chain(level).collect(), shown);
        }
    }
    Ok(text(below))
}

fn prepare_on_host(
    path: &Path,
    sandbox: SandboxPaths<'_>,
    place: &mut ProjectPlace,
) -> Result<ProjectMount, Obstacle> {
    let mut entries = path
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .take(ENTRIES_MAX);
    if entries.any(|it| {
        ["pyvenv.cfg", "conda-meta"]
            .iter()
            .any(|name| it.path().join(name).exists())
    }) {
        return Err(Obstacle::HasEnvironment);
    }
    let ancestor = path.ancestors().skip(1).find(|it| it.join(".").is_dir());
    let ancestor = ancestor.ok_or(Obstacle::Reserved)?;
    let (real, first) = (
        ancestor.canonicalize()?,
        path.iter().nth(ancestor.iter().count()),
    );
    if first.is_none_or(|it| sandbox.real.starts_with(real.join(it))) {
        return Err(Obstacle::Reserved);
    }
    let entries: Vec<_> = real
        .read_dir()?
        .take(ENTRIES_MAX + 1)
        .collect::<io::Result<_>>()?;
    if entries.len() > ENTRIES_MAX
        || statfs(&real).is_ok_and(|it| it.filesystem_type() == AUTOFS_SUPER_MAGIC)
    {
        return Err(Obstacle::Irreplaceable(real));
    }
    let below = create_levels(sandbox, SURROUNDINGS, ancestor, path, place)?;
    for entry in entries.iter().filter(|it| Some(&*it.file_name()) != first) {
        let mount_point = sandbox.opened.join(SURROUNDINGS).join(entry.file_name());
        match (entry.file_type()?.is_dir(), entry.path().read_link()) {
            (true, _) => fs::create_dir(mount_point)?,
            (_, Ok(target)) => symlink(target, mount_point)?,
            _ => drop(File::create_new(mount_point)?),
        }
    }
    Ok(ProjectMount {
        ancestor: text(&real),
        below,
        replacement: Some(SURROUNDINGS.to_owned()),
    })
}
