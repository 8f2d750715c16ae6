//! Chooses the interpreter and the directory of an executor's worker.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

use allotment_projects::cache::{CACHE_VARIABLE, ENVIRONMENT_VARIABLE, TEMPORARY_PREFIX};
use allotment_projects::internal::boot_id;
use nix::unistd::{AccessFlags, access};
use tokio::process::Command;

use crate::executor::origin::{CallerOrigin, ORIGIN_VARIABLE};
use crate::worker::workspace::Workspace;
use crate::worker::{MAP_PROJECT_START, WorkerProgram};

/// The script in the archive that serves the calls.
const SCRIPT: &str = "allotment/_start.py";

/// The file whose existence tells a running call that its worker must make way.
pub(in crate::worker) fn notice_file(program: &WorkerProgram) -> PathBuf {
    program
        .root
        .clone()
        .unwrap_or_default()
        .with_file_name("make-way")
}

fn is_runnable(program: &Path) -> bool {
    access(program, AccessFlags::X_OK).is_ok()
}

/// The command that starts Python, and whether that is the caller's own environment.
fn interpreter(program: &WorkerProgram, origin: &CallerOrigin) -> (Command, bool) {
    let own = origin
        .interpreter
        .as_ref()
        .filter(|(path, _)| is_runnable(path));
    if let Some((path, _)) = own.filter(|(_, environment)| environment.0.is_here()) {
        let mut command = Command::new(path);
        command.envs(origin.variables.clone());
        return (command, true);
    }
    if let Some((first, rest)) = program.argv.split_first()
        && env::var_os(ENVIRONMENT_VARIABLE).is_some()
    {
        let mut command = Command::new(first);
        command.args(rest);
        return (command, false);
    }
    // A site without a shared file system often installs the same environment on each machine.
    let beside_own = own.and_then(|(path, _)| path.parent()).map(Path::to_owned);
    let search_path = env::var_os("PATH").unwrap_or_default();
    let found = (beside_own.into_iter().chain(env::split_paths(&search_path)))
        .map(|directory| directory.join(format!("python{}", origin.version)))
        .find(|it| is_runnable(it));
    (
        Command::new(found.unwrap_or_else(|| "python3".into())),
        false,
    )
}

/// The worker's command, and its copy of the caller's files unless it shares them.
pub(super) fn command(program: &WorkerProgram) -> io::Result<(Command, Option<Workspace>)> {
    let origin: CallerOrigin =
        serde_json::from_str(&env::var(ORIGIN_VARIABLE).unwrap_or_default())?;
    let code = program.root.clone().unwrap_or_default();
    let (mut command, has_own_packages) = interpreter(program, &origin);
    let start = env::var_os(MAP_PROJECT_START);
    let shared = origin.directory.map(|it| it.0).filter(|it| {
        it.is_here() && (start.is_none() || access(&it.path, AccessFlags::W_OK).is_ok())
    });
    let copy = Workspace::in_place(code.clone());
    let (directory, copy) = match shared {
        Some(shared) => (shared.path, None),
        None => (
            copy.top()
                .join(start.unwrap_or_default())
                .components()
                .collect(),
            Some(copy),
        ),
    };
    std::fs::create_dir_all(&directory)?;
    // The objects are not synced, so none may be used after a power failure.
    let objects = format!(
        "{TEMPORARY_PREFIX}{}-{}",
        program.settings.function,
        boot_id()
    );
    let cache = env::var_os(CACHE_VARIABLE).ok_or(io::ErrorKind::Unsupported)?;
    let settings = serde_json::json!({
        "version": origin.version,
        "has_own_packages": has_own_packages,
        "copy": copy.as_ref().map(Workspace::top),
        "exchanges_files": copy.is_some(),
        "objects": Path::new(&cache).join(objects),
    });
    command
        .arg(code.join(SCRIPT))
        .arg(settings.to_string())
        .current_dir(&directory)
        .env("PWD", &directory)
        .env("ALLOT_MAKE_WAY_FILE", notice_file(program))
        .env_remove(ORIGIN_VARIABLE);
    Ok((command, copy))
}
