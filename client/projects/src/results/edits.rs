//! Finds a file that the user has edited between a command's submission and its results. `make`
//! would take those as up to date, although the command has read the version before.

use std::fs::File;
use std::io;

use rustix::fs::fstat;

use crate::files::{self, FileStamp};
use crate::scripts::BUILD_FILES;
use crate::tracked::{WHOLE, find_file};
use crate::{omission, result_mark};

/// The output of other commands is no input.
const LOG_ENDINGS: [&[u8]; 3] = [b".err", b".out", b"log"];
/// Each job of an array pays for the search.
const ENTRIES_MAX: usize = 2000;

/// A file whose time lies between these two, if the project has rules that compare times.
pub(super) fn hidden_edit(root: &File, submitted_ns: i64, written_ns: i64) -> Option<Vec<u8>> {
    let has = |name: &&[u8]| FileStamp::at(root, name).is_ok_and(|it| it.is_some());
    BUILD_FILES.iter().find(|it| has(it))?;
    let enters = |name: &[u8]| {
        !name.starts_with(b".")
            && !omission::is_internal(name)
            && !omission::is_other_version(name)
            && !LOG_ENDINGS.iter().any(|it| name.ends_with(it))
    };
    let streams = [fstat(io::stdout()), fstat(io::stderr())];
    let is_edit = |path: &[u8], stamp: FileStamp| {
        let (parent, name) = files::split(path);
        (submitted_ns..written_ns).contains(&stamp.modified_ns)
            // A delivery gives an equal file of the user's the time of its result.
            && stamp.changed_ns < written_ns
            && !streams.iter().flatten().any(|it| it.st_ino == stamp.inode)
            && files::open_directory(root, parent)
                .is_ok_and(|it| !result_mark::is_at(&it, name, stamp.kind()))
    };
    find_file(root, WHOLE, ENTRIES_MAX, &enters, &is_edit)
}
