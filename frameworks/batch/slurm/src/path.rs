//! Finds programs in `PATH`, where both Allotment's commands and a site's own Slurm may be.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::anyhow;

use crate::starter::host;
pub(crate) use crate::starter::host::find_all;

fn is_allot(program: &Path) -> bool {
    host::is_allot(program, "/proc/self/exe")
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
