//! Relative bind mounts that no agent allows. Small files become configs, and a new directory becomes
//! a named volume.
//!
//! A path that an agent allows, or that a task has used, stays a bind mount. So does one with data
//! that cannot be sent, because an empty volume would hide that data.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::error::ComposeError;
use super::fields::ComposeWarnings;
use super::mounts::{self, BindMount, VALUE_MAX, VolumeMount};
use super::service::ComposeService;
use super::{Project, label};
use crate::core::data::LocalSource;

/// A container has at most 64 mounts.
const FILES_MAX: usize = 32;
/// The files with which a repository keeps an empty directory.
const PLACEHOLDERS: [&str; 3] = [".gitkeep", ".gitignore", ".keep"];

/// What is at a bind mount's source on this machine.
enum Contents {
    Nothing,
    /// The source itself, or the files below it.
    Files(Vec<(PathBuf, Vec<u8>)>),
}

/// Why a source cannot be sent.
#[derive(Debug, thiserror::Error)]
enum UnsentSource {
    #[error("it cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    #[error("{} is not a file of 1 to {VALUE_MAX} bytes", .0.display())]
    Size(PathBuf),
    #[error("it has more than {FILES_MAX} entries")]
    TooMany,
    #[error("it has files and is writable; if they are only read, add `:ro`")]
    Writable,
    #[error(
        "it is a writable SQLite database; put it in a volume, or add `:ro` if it is only read"
    )]
    Database,
}

fn read_file(path: &Path) -> Result<(PathBuf, Vec<u8>), UnsentSource> {
    let found = fs::metadata(path)?;
    match found.is_file() && (1..=VALUE_MAX as u64).contains(&found.len()) {
        true => Ok((path.to_owned(), fs::read(path)?)),
        false => Err(UnsentSource::Size(path.to_owned())),
    }
}

fn inspect(bind: &BindMount) -> Result<Contents, UnsentSource> {
    // A link without a target may lead to a disk that is not mounted.
    match fs::symlink_metadata(&bind.path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Contents::Nothing),
        _ if !bind.path.is_dir() => {
            let file = read_file(&bind.path)?;
            return match !bind.is_read_only && file.1.starts_with(b"SQLite format 3\0") {
                true => Err(UnsentSource::Database),
                false => Ok(Contents::Files(vec![file])),
            };
        }
        _ => {}
    }
    let (mut files, mut directories, mut n_entries) = (Vec::new(), vec![bind.path.clone()], 0);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            n_entries += 1;
            if PLACEHOLDERS.iter().any(|it| path.ends_with(it)) {
                continue;
            } else if !bind.is_read_only {
                return Err(UnsentSource::Writable);
            } else if n_entries > FILES_MAX {
                return Err(UnsentSource::TooMany);
            }
            match path.is_dir() {
                true => directories.push(path),
                false => files.push(read_file(&path)?),
            }
        }
    }
    files.sort();
    Ok(if files.is_empty() {
        Contents::Nothing
    } else {
        Contents::Files(files)
    })
}

/// A path as one word. It is relative to the project, so that it survives a move of the directory.
fn word(path: &Path, project: &Project<'_>) -> String {
    let base = mounts::host_path(".", project).unwrap_or_default();
    let (n_up, rest) = (base.ancestors().enumerate())
        .find_map(|(n_up, ancestor)| Some((n_up, path.strip_prefix(ancestor).ok()?)))
        .unwrap_or((0, path));
    format!("{}{}", "_up".repeat(n_up), escape(rest))
}

fn escape(path: &Path) -> String {
    let escaped = path
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .map(|byte| match char::from(*byte) {
            '/' => "__".to_owned(),
            c if c.is_ascii_alphanumeric() || "-.".contains(c) => c.to_string(),
            _ => format!("_{byte:02x}"),
        });
    escaped.collect()
}

fn volume_name(word: &str, project: &Project<'_>) -> String {
    format!("{}_dir.{word}", project.name)
}

/// The end of the note on a new volume. Under Compose, another project may have the same directory.
fn rename_advice(bind: &BindMount, project: &Project<'_>) -> String {
    let (present, word) = (project.present, word(&bind.path, project));
    let own = volume_name(&word, project);
    let ending_with = |suffix: &str| {
        let known = present
            .needed_copies
            .keys()
            .chain(present.last_copies.keys());
        let others = BTreeSet::from_iter(known.filter(|it| it.ends_with(suffix) && **it != own));
        Some(Vec::from_iter(others.into_iter().take(3).cloned()).join(" or "))
            .filter(|it| !it.is_empty())
    };
    // A project has the name of its directory by default.
    let of_owner = bind.path.ancestors().skip(1).find_map(|directory| {
        let below = escape(bind.path.strip_prefix(directory).ok()?);
        ending_with(&format!(
            "{}_dir.{below}",
            directory.file_name()?.to_str()?.to_lowercase()
        ))
    });
    match (of_owner, ending_with(&format!("_dir.{word}"))) {
        (Some(others), _) => {
            format!("it lacks the files that another project has for that path in {others}; mount that volume as `external` instead")
        }
        (None, Some(others)) => format!(
            "another project keeps a path of that name in {others}; only if you have renamed that project to this one, mount its volume as `external` instead"
        ),
        (None, None) => {
            "a project of another name gets another volume for that path, unless it mounts this one as `external`"
                .to_owned()
        }
    }
}

/// Names the volumes that stand for other directories of the project, and whose files a mount may
/// have under Compose: those above or below it, and for a new one those that the file lacks.
fn note_earlier_volumes(
    services: &[ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) {
    let (used, prefix) = (&project.present.used, volume_name("", project));
    let earlier = BTreeSet::from_iter(
        used.iter()
            .filter_map(|it| it.volume_name()?.strip_prefix(&prefix)),
    );
    let binds = || {
        services
            .iter()
            .flat_map(|service| service.binds.iter().map(move |it| (service, it)))
    };
    let mounted = BTreeSet::from_iter(binds().map(|(_, it)| word(&it.path, project)));
    let contains = |outer: &str, inner: &str| {
        inner
            .strip_prefix(outer)
            .is_some_and(|it| outer.is_empty() || it.starts_with("__"))
    };
    for (service, bind) in binds() {
        let own = word(&bind.path, project);
        let is_new = !bind.is_read_only
            && !bind.path.is_file()
            && !earlier.contains(&*own)
            && !used.contains(&LocalSource::HostPath(bind.path.clone()));
        let is_related = |other: &&&str| {
            **other != own
                && (contains(&own, other)
                    || contains(other, &own)
                    || is_new && !mounted.contains(**other))
        };
        if let Some(other) = earlier.iter().find(is_related) {
            notes.add(format!(
                "services.{}.volumes: {} does not have the files of the named volume {}, which an earlier import \
                 has made; if it needs them, mount that volume as `external`",
                service.name,
                bind.path.display(),
                volume_name(other, project)
            ));
        }
    }
}

pub(super) fn attach(
    services: &mut [ComposeService],
    project: &Project<'_>,
    notes: &ComposeWarnings,
) -> Result<(), ComposeError> {
    let (present, mut replaced) = (project.present, BTreeSet::new());
    let writable = services
        .iter()
        .flat_map(|it| &it.binds)
        .filter(|it| !it.is_read_only);
    let written = BTreeSet::from_iter(writable.map(|it| it.path.clone()));
    note_earlier_volumes(services, project, notes);
    for service in services {
        for bind in std::mem::take(&mut service.binds) {
            let name = volume_name(&word(&bind.path, project), project);
            let subject = format!(
                "services.{}.volumes: no agent allows {}",
                service.name,
                bind.path.display()
            );
            let was_volume = present
                .used
                .contains(&LocalSource::NamedVolume(name.clone()));
            let mut files = present
                .apps
                .get(&label(&service.name))
                .into_iter()
                .flat_map(|it| &it.secrets);
            let own = format!("files.{}", word(&bind.path, project));
            let was_sent = files.any(|it| {
                it.strip_prefix(&own)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with("__"))
            });
            let source = LocalSource::HostPath(bind.path.clone());
            let is_refused = present
                .allowed_paths
                .as_ref()
                .is_some_and(|all| !all.iter().any(|it| bind.path.starts_with(it)));
            // `docker compose config` makes every path absolute, and a mount keeps its form.
            let is_unusable = bind.is_relative
                && is_refused
                && !present.used.iter().any(|it| it.overlaps(&source));
            if !was_volume && !is_unusable && !was_sent {
                continue;
            }
            let found = inspect(&bind);
            let unsent = match found {
                Ok(Contents::Nothing) => "",
                _ => {
                    ", and the files that it has on this machine are not sent; `allot volume import` copies them"
                }
            };
            let contents = match found {
                // A volume that no service writes has only stood in for these files.
                Ok(files @ Contents::Files(_)) if !written.contains(&bind.path) => files,
                _ if was_volume => Contents::Nothing,
                Ok(contents) => contents,
                Err(cause) => {
                    notes.add(format!("{subject}, and it is not sent, because {cause}"));
                    continue;
                }
            };
            service
                .volumes
                .retain(|it| it["containerPath"] != bind.target || !it["hostPath"].is_string());
            match contents {
                Contents::Files(files) => notes.add(format!(
                    "{subject}, so it is sent as {}",
                    send(service, &bind, files, project)
                )),
                Contents::Nothing => {
                    notes.add(match was_volume {
                        true => format!(
                            "services.{}.volumes: the data of {} stays in the named volume {name}{unsent}",
                            service.name,
                            bind.path.display()
                        ),
                        false => format!(
                            "{subject}, and it has no data on this machine, so it becomes the named volume {name}; {}",
                            rename_advice(&bind, project)
                        ),
                    });
                    let BindMount {
                        path,
                        target,
                        is_read_only,
                        ..
                    } = bind;
                    service.mount_named(
                        &name,
                        &VolumeMount {
                            volume: None,
                            target,
                            is_read_only,
                            no_copy: true,
                        },
                    );
                    replaced.insert(path);
                }
            }
        }
    }
    // A directory sorts directly before those below it.
    let mut pairs = replaced.iter().zip(replaced.iter().skip(1));
    match pairs.find(|(outer, inner)| inner.starts_with(outer)) {
        Some((outer, inner)) => Err(ComposeError::NestedBinds {
            outer: outer.clone(),
            inner: inner.clone(),
        }),
        None => Ok(()),
    }
}

/// Mounts the files as configs, and returns the end of the note about that.
fn send(
    service: &mut ComposeService,
    bind: &BindMount,
    files: Vec<(PathBuf, Vec<u8>)>,
    project: &Project<'_>,
) -> String {
    let is_executable =
        |path: &Path| fs::metadata(path).is_ok_and(|it| it.permissions().mode() & 0o111 != 0);
    let caveat = match files.iter().any(|(path, _)| is_executable(path)) {
        true => "; a config is not executable, so start a script with its interpreter",
        false => "",
    };
    let loss = match bind.is_read_only {
        true => "",
        false => {
            "; a write to it fails or is lost at the next start, so keep data in a volume, and add `:ro` otherwise"
        }
    };
    let is_directory = bind.path.is_dir();
    if is_directory {
        // This hides the image's files, as the bind mount would.
        service.parameter("mount", &mounts::anonymous_mount(&bind.target, false, true));
    }
    for (path, value) in files {
        let (word, below) = (
            word(&path, project),
            path.strip_prefix(&bind.path).unwrap_or(&path),
        );
        let (source, target) = (
            format!("{}/files/{word}", project.group),
            format!("{}/{}", bind.target, below.display()),
        );
        service.mount_secret(
            format!("files.{word}"),
            &source,
            target.trim_end_matches('/'),
        );
        service.secrets.insert(source, value);
    }
    format!(
        "{}{caveat}{loss}",
        if is_directory {
            "read-only configs"
        } else {
            "a read-only config"
        }
    )
}
