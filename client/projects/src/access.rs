//! Warns that owners, groups and ACLs do not travel, where that could open a file to other users.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::files::as_path;
use crate::selection::Selection;

pub(crate) const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// Each costs a submission three system calls.
const ENTRIES_MAX: usize = 5000;
/// The tags of an ACL's entries for a named user and a named group.
const NAMED_TAGS: [u8; 2] = [2, 8];
const READ: u8 = 4;

/// Why a result may be readable by more users than after a local run.
#[derive(Debug, thiserror::Error)]
pub enum AccessNote {
    #[error(
        "the command mentions {0}, but owners, groups and ACLs do not come back; set them here afterwards"
    )]
    Program(&'static str),
    #[error("{} is protected by its group or its ACL, which do not travel; if the command copies or moves such a file, protect the result again", .0.display())]
    Protected(PathBuf),
}

/// Whether an ACL, as the kernel stores it, keeps a user or a group from reading.
fn denies_reading(acl: &[u8]) -> bool {
    let mut entries = acl.get(4..).unwrap_or_default().chunks_exact(8);
    entries.any(|it| NAMED_TAGS.contains(&it[0]) && it[2] & READ == 0)
}

/// Whether a new file with the same mode would admit further users.
fn is_protected(path: &Path, mode: u32) -> bool {
    let (mut acl, group_of) = ([0; 1024], |it: &Path| {
        it.symlink_metadata().ok().map(|it| it.gid())
    });
    let len = rustix::fs::lgetxattr(path, ACL_ATTRIBUTE, &mut acl[..]).unwrap_or(0);
    denies_reading(&acl[..len])
        || mode & 0o044 == 0o040 && group_of(path) != path.parent().and_then(group_of)
}

/// The note for a selection. Its files are examined only if its directory is shared, by a setgid bit
/// or an ACL.
pub fn access_note(selection: &Selection) -> Option<AccessNote> {
    if let Some(program) = selection.access_program {
        return Some(AccessNote::Program(program));
    }
    let root = &selection.root;
    let has_acl = |name| rustix::fs::getxattr(root, name, &mut [0; 0][..]).is_ok();
    if root.metadata().ok()?.mode() & 0o2000 == 0
        && ![ACL_ATTRIBUTE, "system.posix_acl_default"]
            .into_iter()
            .any(has_acl)
    {
        return None;
    }
    let mut entries = selection.entries.iter().take(ENTRIES_MAX);
    let (path, _) =
        entries.find(|(path, it)| is_protected(&root.join(as_path(path)), it.stamp.mode))?;
    Some(AccessNote::Protected(as_path(path).to_owned()))
}
