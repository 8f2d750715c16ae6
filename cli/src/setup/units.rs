//! Writes the systemd units that no package has installed. Existing files are never changed.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

/// The unit that starts, stops and restarts all components of a machine.
pub(super) const TARGET: &str = "allot.target";
pub(super) const TARGET_TEXT: &str = include_str!("../../../packaging/systemd/allot.target");

/// Where systemd looks for units. Setup writes to the first.
const DIRECTORIES: [&str; 3] = [
    "/etc/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
];
/// Attaches a unit that an earlier version or the operator wrote to the target.
const TARGET_DROP_IN: &str =
    "[Unit]\nPartOf=allot.target\nAfter=allot.target\n\n[Install]\nWantedBy=allot.target\n";

/// Makes sure that the unit exists, and that a service is part of the target. Returns whether
/// systemd must reload.
pub(super) fn install(name: &str, text: &str) -> anyhow::Result<bool> {
    let text = text.replace(
        "/usr/bin/allot",
        &std::env::current_exe()?.to_string_lossy(),
    );
    let Some((file, text)) = missing_file(&DIRECTORIES.map(Path::new), name, &text) else {
        return Ok(false);
    };
    let directory = file.parent().unwrap_or(&file);
    std::fs::create_dir_all(directory)
        .and_then(|()| std::fs::write(&file, text))
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(true)
}

/// The unit or drop-in that is still to be written, and its text.
fn missing_file<'a>(
    directories: &[&Path],
    name: &str,
    text: &'a str,
) -> Option<(PathBuf, &'a str)> {
    let own = directories.first()?;
    let mut candidates = directories.iter().map(|directory| directory.join(name));
    let Some(existing) = candidates.find(|file| file.exists()) else {
        return Some((own.join(name), text));
    };
    let drop_in = own.join(format!("{name}.d/target.conf"));
    let existing = std::fs::read_to_string(existing).unwrap_or_default();
    let is_attached = name == TARGET || existing.contains(TARGET) || drop_in.exists();
    (!is_attached).then_some((drop_in, TARGET_DROP_IN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_unit_gets_a_drop_in_and_a_current_one_nothing() {
        let (own, package) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let missing = || missing_file(&[own.path(), package.path()], "a.service", "new");
        assert_eq!(missing(), Some((own.path().join("a.service"), "new")));
        std::fs::write(package.path().join("a.service"), "PartOf=allot.target").unwrap();
        assert_eq!(missing(), None);
        std::fs::write(own.path().join("a.service"), "[Service]").unwrap();
        let drop_in = own.path().join("a.service.d/target.conf");
        assert_eq!(missing(), Some((drop_in, TARGET_DROP_IN)));
    }
}
