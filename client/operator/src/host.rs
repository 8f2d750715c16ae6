//! The user, name and directories of the local machine.

use std::path::PathBuf;

use anyhow::Context as _;

use crate::failure::usage;

/// The directory for a component's persistent state (XDG base directory specification).
pub fn state_directory(role: &str) -> anyhow::Result<PathBuf> {
    let absolute = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let state = absolute("XDG_STATE_HOME")
        .or_else(|| Some(absolute("HOME")?.join(".local/state")))
        .ok_or_else(|| usage("HOME is not set; choose a directory with --data"))?;
    Ok(state.join("allot").join(role))
}

/// The name of the user who runs this process; the number when there is no name.
pub fn user() -> String {
    allotment_security::accounts::current_user()
}

/// The name of this machine.
pub fn hostname() -> String {
    let name = nix::unistd::gethostname().ok();
    name.and_then(|name| name.into_string().ok())
        .unwrap_or_else(|| "localhost".to_owned())
}

/// Creates a directory and its parents.
pub fn create_directory(directory: &std::path::Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory).with_context(|| {
        format!(
            "cannot create the directory {}; choose a writable one",
            directory.display()
        )
    })
}
