//! Finds a file that the user has edited between a command's submission and its results. `make`, or a
//! script that compares times, would take those as up to date, although the command has read the
//! version before.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::{Mutex, PoisonError};

use rustix::fs::{OFlags, fstat};

use crate::files::{self, FileStamp, SECOND_NS};
use crate::scripts::{BUILD_FILES, SCRIPT_LEN_MAX};
use crate::tracked::{WHOLE, find_file};
use crate::{omission, result_mark};

/// The output of other commands is no input.
const LOG_ENDINGS: [&[u8]; 3] = [b".err", b".out", b"log"];
const SCRIPT_ENDINGS: [&[u8]; 7] = [b".R", b".bash", b".jl", b".pl", b".py", b".rb", b".sh"];
/// A script with one of these skips work by the times of files.
const TIME_IDIOMS: [&str; 6] = [" -nt ", " -ot ", " -newer ", "mtime", "stat -c %Y", "cp -u"];
const ENTRIES_MAX: usize = 2000;
const SUBMISSIONS_MAX: usize = 256;

/// For the latest submissions, the time after which a result causes another search. An array or a
/// map has many results in each second.
static NEXT_SEARCHES: Mutex<VecDeque<(i64, i64)>> = Mutex::new(VecDeque::new());

/// Postpones the submission's next search until `next_ns`, if a result of `written_ns` is due for one.
fn take_turn(submitted_ns: i64, written_ns: i64, next_ns: i64) -> bool {
    let mut all = NEXT_SEARCHES.lock().unwrap_or_else(PoisonError::into_inner);
    match all.iter_mut().find(|it| it.0 == submitted_ns) {
        Some((_, due_ns)) if written_ns <= *due_ns => return false,
        Some((_, due_ns)) => *due_ns = next_ns,
        None => {
            all.truncate(SUBMISSIONS_MAX);
            all.push_front((submitted_ns, next_ns));
        }
    }
    true
}

fn enters(name: &[u8]) -> bool {
    !name.starts_with(b".")
        && !omission::is_internal(name)
        && !omission::is_other_version(name)
        && !LOG_ENDINGS.iter().any(|it| name.ends_with(it))
}

/// Whether the project has a build file, or a script that compares the times of files.
fn compares_times(root: &File) -> bool {
    let read = |path: &[u8]| -> io::Result<Vec<u8>> {
        let ((parent, name), mut text) = (files::split(path), Vec::new());
        let file = files::open_entry(&files::open_directory(root, parent)?, name, OFlags::RDONLY)?;
        file.take(SCRIPT_LEN_MAX).read_to_end(&mut text)?;
        Ok(text)
    };
    let has_idiom = |text: Vec<u8>| {
        (TIME_IDIOMS.iter()).any(|it| memchr::memmem::find(&text, it.as_bytes()).is_some())
    };
    let is_rule = |path: &[u8], stamp: FileStamp| {
        let is_script =
            stamp.mode & 0o100 != 0 || SCRIPT_ENDINGS.iter().any(|it| path.ends_with(it));
        BUILD_FILES.contains(&files::split(path).1)
            || is_script && stamp.len <= SCRIPT_LEN_MAX && read(path).is_ok_and(has_idiom)
    };
    let has = |name: &&[u8]| FileStamp::at(root, name).is_ok_and(|it| it.is_some());
    BUILD_FILES.iter().any(has) || find_file(root, WHOLE, ENTRIES_MAX, &enters, &is_rule).is_some()
}

/// A file whose time lies between these two, if the project compares times. A submission has at most one.
pub(super) fn hidden_edit(root: &File, submitted_ns: i64, written_ns: i64) -> Option<Vec<u8>> {
    let next_ns = written_ns.saturating_add(SECOND_NS);
    if submitted_ns <= 0 || written_ns <= 0 || !take_turn(submitted_ns, written_ns, next_ns) {
        return None;
    }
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
    let edited = find_file(root, WHOLE, ENTRIES_MAX, &enters, &is_edit)?;
    (take_turn(submitted_ns, i64::MAX, i64::MAX) && compares_times(root)).then_some(edited)
}

/// Whether Git has left the branch of the submission. A commit on a branch does not write `HEAD`.
pub(super) fn has_switched(root: &File, submitted_ns: i64) -> bool {
    let head = FileStamp::at(root, b".git/HEAD").ok().flatten();
    submitted_ns > 0 && head.is_some_and(|it| it.modified_ns > submitted_ns)
}
