//! A directory of archives: `VOLUME@NODE/TIME.tar`.

use std::fs::{self, DirBuilder};
use std::num::NonZeroUsize;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use jiff::Timestamp;
use jiff::civil::DateTime;

use crate::inventory::{ListedVolume, ListedVolumeKind};

/// UTC, so that the names sort by time.
const NAME_FORMAT: &str = "%Y-%m-%dT%H%M%SZ.tar";
/// Three parts of this length fit in a file name.
const PART_LEN_MAX: usize = 80;

/// The end of `text` as a part of a file name. The end of a persistent volume's id is unique.
fn part(text: &str) -> String {
    let plain = |it: u8| {
        if it.is_ascii_alphanumeric() || b"-._".contains(&it) {
            char::from(it)
        } else {
            '_'
        }
    };
    let text = text.trim_start_matches(['/', '.']);
    text.bytes()
        .skip(text.len().saturating_sub(PART_LEN_MAX))
        .map(plain)
        .collect()
}

/// The file for an archive of this time. Its directory is created.
pub(super) fn next_file(
    top: &Path,
    volume: &ListedVolume,
    now: Timestamp,
) -> anyhow::Result<PathBuf> {
    // The id of a persistent volume does not say whose it is.
    let owner = volume
        .owner
        .as_deref()
        .filter(|_| volume.kind == ListedVolumeKind::Persistent);
    let owner = owner.map(|it| part(it) + "_").unwrap_or_default();
    let directory = top.join(format!(
        "{owner}{}@{}",
        part(&volume.id),
        part(&volume.node)
    ));
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&directory);
    created.with_context(|| format!("cannot create {}", directory.display()))?;
    let times = (0..).map_while(|seconds| {
        now.checked_add(jiff::SignedDuration::from_secs(seconds))
            .ok()
    });
    let mut files = times.map(|time| directory.join(time.strftime(NAME_FORMAT).to_string()));
    files
        .find(|it| !it.exists())
        .context("the clock is out of range")
}

/// The other archives in the directory of `file`, oldest first.
fn archives_beside(file: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let is_archive = |name: &str| DateTime::strptime(NAME_FORMAT, name).is_ok();
    let entries = fs::read_dir(file.with_file_name(""))?.flatten();
    let archives = entries.filter(|it| it.file_name().to_str().is_some_and(is_archive));
    let mut others = Vec::from_iter(archives.map(|it| it.path()).filter(|it| it != file));
    others.sort();
    Ok(others)
}

/// Takes the last archive out of the series before a volume's first export. It is of an earlier volume
/// with the same name, and may be the only copy of that one's data.
pub(super) fn protect_predecessor(next: &Path) -> anyhow::Result<()> {
    if let Some(last) = archives_beside(next)?.pop() {
        let kept = last.with_extension("earlier.tar");
        fs::rename(&last, &kept).with_context(|| format!("cannot rename {}", last.display()))?;
        crate::output::note(&format!(
            "the volume was created again or restored since its last export, so {} stays until you delete it",
            kept.display()
        ));
    }
    Ok(())
}

/// Deletes the oldest archives beside `written`, which stays even if the clock was set back.
pub(super) fn delete_expired(written: &Path, keep: NonZeroUsize) -> anyhow::Result<Vec<PathBuf>> {
    let mut expired = archives_beside(written)?;
    expired.truncate(expired.len().saturating_sub(keep.get() - 1));
    for file in &expired {
        fs::remove_file(file).with_context(|| format!("cannot delete {}", file.display()))?;
    }
    Ok(expired)
}
