//! Where a task finds its project, and what it does that the user could miss: a write beside the
//! project, or a listing of a directory that is incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, Timespec, Timestamps, UTIME_OMIT};
use serde::{Deserialize, Serialize};

use crate::archive::ResultHeader;
use crate::files::{self, FileStamp, as_path};
use crate::manifest::{Manifest, ManifestEntry};
use crate::notes::enumerate;
use crate::omission::{self, OmissionCause};
use crate::origin::ProjectOrigin;
use crate::result_mark;
use crate::scripts::is_in_tmp;
use crate::task::PROJECT_DIRECTORY;
use crate::tracked::find_file;

/// The sandbox file that gives a worker its [`ProjectPlace`].
pub const PLACE_FILE: &str = ".allot.place";
/// Each costs every command a system call. The summary of the submission names the others.
const INCOMPLETE_MAX: usize = 16;
/// How many entries of a cache are searched for a file of the project.
const CACHE_ENTRIES_MAX: usize = 256;
/// A program that renames its own new file does so sooner after the last write.
const MOVED_AGE_NS: i64 = 50_000_000;
/// How many paths a remark names.
const NAMED_MAX: usize = 3;
/// The starts of the names that the agent, the queue and workers create in a running task's sandbox.
const SANDBOX_PREFIXES: [&str; 7] = [
    ".",
    "_condor_",
    "containers",
    "make-way",
    "stderr",
    "stdout",
    "work-",
];
/// Programs keep their caches and settings in these, and the project is often in a home directory.
const HOME_ENTRIES: [&[u8]; 12] = [
    b".cache",
    b".conda",
    b".config",
    b".cupy",
    b".ipython",
    b".java",
    b".keras",
    b".local",
    b".npm",
    b".nv",
    b".triton",
    b".wget-hsts",
];

/// A directory above the project that exists only for the task.
#[derive(Debug, Serialize, Deserialize)]
struct OutsideDirectory {
    in_sandbox: PathBuf,
    /// How the command spells it.
    shown: PathBuf,
    #[serde(skip)]
    known: BTreeSet<Vec<u8>>,
}

/// The surroundings of one copy of a project.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ProjectPlace {
    /// The user's own path, if the task has the copy there.
    pub mounted_at: Option<PathBuf>,
    /// What the user is told in any case.
    pub remarks: Vec<String>,
    outside: Vec<OutsideDirectory>,
    /// Directories, each with the path that would send what it lacks.
    incomplete: Vec<(String, String)>,
    /// The agent's own files at paths that the command mentions, with their times before it.
    #[serde(default)]
    namesakes: Vec<(String, Option<SystemTime>)>,
    /// A client of release 0.3.0 would report each hint as a file that does not come back.
    #[serde(default)]
    knows_hints: bool,
}

fn time_at(path: &str) -> Option<SystemTime> {
    Path::new(path).metadata().ok()?.modified().ok()
}

/// Where a snapshot comes from, unless its client is of an earlier release.
pub fn origin_of(manifest: &Manifest) -> Option<ProjectOrigin> {
    manifest.origin()
}

/// The target of the link at `path`. It becomes relative if it leads into a copy by the path of
/// its sandbox, which the user does not have.
pub(crate) fn portable_target(path: &[u8], target: &[u8]) -> Vec<u8> {
    let names = Vec::from_iter(files::names(target));
    let is_copy = |name: &[u8]| name == PROJECT_DIRECTORY.as_bytes() || name.starts_with(b"work-");
    let below = match names[..] {
        [b"", b"mnt", b"mesos", b"sandbox", copy, ..] => is_copy(copy).then_some(5),
        _ => (names.windows(5))
            .position(|it| matches!(it, [b"executors", _, b"runs", _, copy] if is_copy(copy)))
            .map(|at| at + 5),
    };
    let Some(below) = below.filter(|_| target.starts_with(b"/")) else {
        return target.to_owned();
    };
    let upwards = files::ancestors(path).map(|_| &b".."[..]);
    let relative = Vec::from_iter(upwards.chain(names[below..].iter().copied())).join(&b'/');
    if relative.is_empty() {
        b".".to_vec()
    } else {
        relative
    }
}

/// Notes which directories of a snapshot lack something that the user has.
pub(crate) fn mark_incomplete(
    root: &Path,
    entries: &mut [ManifestEntry],
    omitted: &BTreeMap<PathBuf, OmissionCause>,
) {
    use OmissionCause::{Ignored, OutsideLink};
    let position = |entries: &[ManifestEntry], path: &Path| {
        let path = path.as_os_str().as_encoded_bytes();
        entries.binary_search_by(|it| (*it.path).cmp(path)).ok()
    };
    let mut n_marked = 0;
    let mut omitted =
        Vec::from_iter((omitted.iter()).filter(|(_, it)| matches!(it, Ignored | OutsideLink)));
    omitted.sort_by_cached_key(|(path, _)| path.iter().count());
    for (path, _) in omitted {
        // Tools list their own caches, and Python lists the top of every project.
        let is_hidden = (path.iter().map(|it| it.as_encoded_bytes()))
            .any(|it| it.starts_with(b".") || omission::is_other_version(it));
        let own = position(entries, path);
        let Some(at) = own.or_else(|| position(entries, path.parent()?)) else {
            continue;
        };
        let is_empty = || {
            root.join(path)
                .read_dir()
                .is_ok_and(|mut it| it.next().is_none())
        };
        let entry = &mut entries[at];
        let is_new = entry.left_out.is_none();
        if is_hidden || is_new && n_marked == INCOMPLETE_MAX || own.is_some() && is_empty() {
            continue;
        }
        n_marked += usize::from(is_new);
        // The next checkpoint has another name.
        let is_single = is_new && own.is_none() && !result_mark::is_on(&root.join(path));
        entry.left_out = Some(match is_single {
            true => path.display().to_string(),
            false => format!("{}/", as_path(&entry.path).display()),
        });
    }
}

/// Even `relatime` records the first listing of a directory after this.
fn reset_listing(root: &File, path: &str) -> Option<()> {
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps {
        last_access: time(0),
        last_modification: time(UTIME_OMIT),
    };
    rustix::fs::futimens(files::open_directory(root, path.as_bytes()).ok()?, &times).ok()
}

fn is_listed(root: &File, path: &str) -> bool {
    rustix::fs::statat(root, path, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|it| it.st_atime != 0)
}

impl ProjectPlace {
    pub fn of(manifest: &Manifest) -> Self {
        let incomplete = manifest.entries.iter().filter_map(|entry| {
            let line = entry.left_out.clone()?;
            Some((String::from_utf8(entry.path.clone()).ok()?, line))
        });
        Self {
            incomplete: incomplete.take(INCOMPLETE_MAX).collect(),
            knows_hints: manifest.origin().is_some(),
            ..Self::default()
        }
    }

    /// Reads the [`PLACE_FILE`]. A worker without a project works directly below its sandbox.
    pub fn read(sandbox: &Path) -> Self {
        let stored = std::fs::read(sandbox.join(PLACE_FILE)).ok();
        (stored.and_then(|it| serde_json::from_slice(&it).ok())).unwrap_or_else(|| {
            let mut place = Self::default();
            place.add_sandbox();
            place
        })
    }

    /// Removes the changes that only a later client than the user's understands.
    pub fn drop_unknown_hints(&self, changes: &mut Vec<ResultHeader>) {
        changes.retain(|it| self.knows_hints || !it.is_hint());
    }

    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Reports the new entries of this directory of the sandbox, which the task has at `shown`.
    pub fn add_outside(&mut self, in_sandbox: PathBuf, shown: PathBuf) {
        self.outside.push(OutsideDirectory {
            in_sandbox,
            shown,
            known: BTreeSet::new(),
        });
    }

    /// Reports the new entries of the sandbox, for a copy that is used where it lies.
    pub fn add_sandbox(&mut self) {
        self.add_outside(PathBuf::new(), "..".into());
    }

    /// Tells the user that the task does not have the user's version of these paths.
    pub fn add_missing(&mut self, paths: impl Iterator<Item = String>) {
        let (in_tmp, others): (Vec<_>, Vec<_>) = paths.partition(|it| is_in_tmp(it.as_ref()));
        if !in_tmp.is_empty() {
            self.remarks.push(format!(
                "the command mentions {}, but its /tmp is not yours, so nothing there is sent or comes back",
                enumerate(&in_tmp, NAMED_MAX)
            ));
        }
        if !others.is_empty() {
            self.remarks.push(format!(
                "the command mentions {}, which its agent does not have; to read or write that, move it into the project, or send a larger one with --project",
                enumerate(&others, NAMED_MAX)
            ));
        }
    }

    /// Reports a write to these paths, at which the agent has something else than the user.
    pub fn add_namesakes<'a>(&mut self, paths: impl Iterator<Item = &'a String>) {
        self.namesakes
            .extend(paths.map(|it| (it.clone(), time_at(it))));
    }

    /// Takes the present state as the one before any command. `root` is the copy.
    pub fn begin(&mut self, sandbox: &File, root: &File) {
        for directory in &mut self.outside {
            directory.known = directory.list(sandbox).unwrap_or_default();
        }
        (self.incomplete).retain(|(path, _)| reset_listing(root, path).is_some());
    }

    /// Forgets the listings of the directories that a command got whole, as its input.
    pub fn forget_listings(&self, root: &File, is_whole: &dyn Fn(&Path) -> bool) {
        for (path, _) in &self.incomplete {
            if is_listed(root, path) && is_whole(path.as_ref()) {
                reset_listing(root, path);
            }
        }
    }

    /// What the user must be told about the commands so far. Nothing is told twice.
    /// Only if they `may_replace` a file does it matter whether they have moved it into a cache.
    pub fn take_remarks(&mut self, sandbox: &File, root: &File, may_replace: bool) -> Vec<String> {
        let mut remarks = std::mem::take(&mut self.remarks);
        let (listed, lines): (Vec<_>, Vec<_>) = (self.incomplete)
            .extract_if(.., |(path, _)| is_listed(root, path))
            .map(|(path, line)| (format!("{path}/"), format!("`!/{line}`")))
            .unzip();
        if !listed.is_empty() {
            remarks.push(format!(
                "the command listed {}, where files were left out; to send them, add {} to .allotignore, and delete any result that lacks them; it cannot delete them either",
                enumerate(&listed, NAMED_MAX),
                enumerate(&lines, NAMED_MAX)
            ));
        }
        let mut written = Vec::new();
        for directory in &mut self.outside {
            for name in directory.list(sandbox).unwrap_or_default() {
                if HOME_ENTRIES.contains(&&name[..])
                    && !(may_replace && directory.has_moved_file(sandbox, &name))
                {
                    continue;
                }
                let path = directory.shown.join(as_path(&name));
                written.extend(
                    directory
                        .known
                        .insert(name)
                        .then(|| path.display().to_string()),
                );
            }
        }
        if !written.is_empty() {
            remarks.push(format!(
                "{} does not come back, because it is outside the project; write below the project, or send a larger one with --project",
                enumerate(&written, NAMED_MAX)
            ));
        }
        let changed = self
            .namesakes
            .extract_if(.., |(path, time)| time_at(path) != *time);
        let changed = Vec::from_iter(changed.map(|it| it.0));
        if !changed.is_empty() {
            remarks.push(format!(
                "the command may have written to {}, which is its agent's own, so that does not come back; write below the project",
                enumerate(&changed, NAMED_MAX)
            ));
        }
        // An interrupted run may have had the same ones.
        let mut told = BTreeSet::new();
        remarks.retain(|it| told.insert(it.clone()));
        remarks
    }
}

impl OutsideDirectory {
    fn list(&self, sandbox: &File) -> io::Result<BTreeSet<Vec<u8>>> {
        let path = self.in_sandbox.as_os_str().as_encoded_bytes();
        let is_own = |name: &[u8]| {
            path.is_empty()
                && SANDBOX_PREFIXES
                    .iter()
                    .any(|it| name.starts_with(it.as_bytes()))
        };
        let directory = files::open_directory(sandbox, path)?;
        let names = files::list(&directory)?.flatten();
        Ok(names.filter(|it| !is_own(it)).collect())
    }

    /// Whether a new entry has a file that is older than its copy. A move keeps the time.
    fn has_moved_file(&self, sandbox: &File, name: &[u8]) -> bool {
        let path = files::join(self.in_sandbox.as_os_str().as_encoded_bytes(), name);
        let is_moved = |_: &[u8], it: FileStamp| it.modified_ns < it.changed_ns - MOVED_AGE_NS;
        !self.known.contains(name)
            && find_file(sandbox, &path, CACHE_ENTRIES_MAX, &|_| true, &is_moved).is_some()
    }
}
