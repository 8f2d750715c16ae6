//! Owners, groups and ACLs do not travel. A result gets those of the file that has its name, and the
//! user is warned where a copy could open a file to other users.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Gid, XattrFlags};

use crate::files::as_path;
use crate::notes::enumerate;
use crate::result_mark;
use crate::selection::Selection;

const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// Each costs a submission three system calls.
const ENTRIES_MAX: usize = 5000;
/// How many protected files a note names.
const NAMED_MAX: usize = 10;
/// The tags of an ACL's entries for a named user, the owning group and a named group.
const MASKED_TAGS: [u8; 3] = [2, 4, 8];
const READ: u8 = 4;

/// Why a result may be readable by more users than after a local run.
#[derive(Debug, thiserror::Error)]
pub enum AccessNote {
    #[error(
        "the command mentions {0}, but owners, groups, ACLs and extended attributes do not travel; set them here afterwards"
    )]
    Program(&'static str),
    #[error("a group or an ACL protects {}, but does not travel; if the command copies, moves or compresses such a file, protect the result again", enumerate(.0, NAMED_MAX))]
    Protected(Vec<String>),
}

/// Gives a draft the group, the ACL and the attributes that a write into `file` would have kept, as
/// far as that is permitted.
pub fn inherit_access(draft: &File, file: &File) {
    let group = file.metadata().ok().map(|it| Gid::from_raw(it.gid()));
    let _not_a_member = rustix::fs::fchown(draft, None, group);
    // The directory's default ACL may admit users whom the file has not admitted.
    let _has_none = rustix::fs::fremovexattr(draft, ACL_ATTRIBUTE);
    let (mut names, mut value) = ([0; 1024], [0; 4096]);
    let len = rustix::fs::flistxattr(file, &mut names[..]).unwrap_or(0);
    for name in names[..len].split(|it| *it == 0) {
        let is_users = name.starts_with(b"user.") && name != result_mark::ATTRIBUTE.as_bytes();
        if (is_users || name == ACL_ATTRIBUTE.as_bytes())
            && let Ok(len) = rustix::fs::fgetxattr(file, name, &mut value[..])
        {
            let _not_permitted =
                rustix::fs::fsetxattr(draft, name, &value[..len], XattrFlags::empty());
        }
    }
}

/// Whether an ACL, as the kernel stores it, keeps a user or a group from reading.
fn denies_reading(acl: &[u8]) -> bool {
    let mut entries = acl.get(4..).unwrap_or_default().chunks_exact(8);
    entries.any(|it| MASKED_TAGS.contains(&it[0]) && it[2] & READ == 0)
}

/// Whether a new file with the same mode would admit further users.
fn is_protected(path: &Path, mode: u32) -> bool {
    let (mut acl, group_of) = ([0; 1024], |it: &Path| it.metadata().ok().map(|it| it.gid()));
    let len = rustix::fs::getxattr(path, ACL_ATTRIBUTE, &mut acl[..]).unwrap_or(0);
    denies_reading(&acl[..len])
        || mode & 0o044 == 0o040 && group_of(path) != path.parent().and_then(group_of)
}

/// Whether several users work in a directory, as a setgid bit or an ACL shows.
pub fn is_shared_directory(path: &Path) -> bool {
    let has_acl = |name| rustix::fs::getxattr(path, name, &mut [0; 0][..]).is_ok();
    path.metadata().is_ok_and(|it| it.mode() & 0o2000 != 0)
        || [ACL_ATTRIBUTE, "system.posix_acl_default"]
            .into_iter()
            .any(has_acl)
}

impl AccessNote {
    /// The note for a selection. Its files are examined only in a shared directory.
    pub fn of(selection: &Selection) -> Option<Self> {
        let root = &selection.root;
        let n_examined = if is_shared_directory(root) {
            ENTRIES_MAX
        } else {
            0
        };
        let entries = selection.entries.iter().take(n_examined);
        let protected =
            entries.filter(|(path, it)| is_protected(&root.join(as_path(path)), it.stamp.mode));
        let paths = Vec::from_iter(protected.map(|(path, _)| as_path(path).display().to_string()));
        match paths.is_empty() {
            true => selection.access_program.map(Self::Program),
            false => Some(Self::Protected(paths)),
        }
    }

    /// The note for one file below `root` that is sent later, such as an input of a map.
    pub fn of_file(root: &Path, path: &Path) -> Option<Self> {
        let mode = root.join(path).metadata().ok()?.mode();
        is_protected(&root.join(path), mode)
            .then(|| Self::Protected(vec![path.display().to_string()]))
    }
}
