//! Finds programs in `PATH`, where both Allotment's commands and a site's own Slurm may be.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use anyhow::anyhow;

/// The executable files with this name in a search path.
pub(crate) fn find_all<'a>(name: &'a OsStr, path: &'a OsStr) -> impl Iterator<Item = PathBuf> + 'a {
    let candidates = std::env::split_paths(path).map(move |directory| directory.join(name));
    candidates.filter(|it| {
        it.metadata()
            .is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0)
    })
}

/// Whether a program is `allot`, of this or another version.
pub(crate) fn is_allot(program: &Path) -> bool {
    let identity = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
    identity(program) == identity("/proc/self/exe".as_ref())
        || (program.canonicalize()).is_ok_and(|it| it.file_name() == Some("allot".as_ref()))
}

/// Replaces this process with the site's command of this name. Returns only if that fails.
pub(crate) fn exec_sites_own(tool: &str, arguments: &[OsString]) -> anyhow::Error {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // One before ours is a wrapper that has just called this.
    let mut later = find_all(tool.as_ref(), &path).skip_while(|it| !is_allot(it));
    match later.find(|it| !is_allot(it)) {
        Some(program) => std::process::Command::new(program)
            .args(arguments)
            .exec()
            .into(),
        None => anyhow!("PATH has only Allotment's {tool}; add the directory of the site's Slurm"),
    }
}
