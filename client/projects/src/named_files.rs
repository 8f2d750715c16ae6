//! The files that travel with one command of a map, because its words or inputs name them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::digest::CHUNK_LEN;
use crate::files::{self, SECOND_NS, as_path};
use crate::ignore_files::IgnoreFiles;
use crate::journals;
use crate::omission::{OmissionCause, has_private_key};
use crate::selection::Selection;

/// The size of an entry without its name and data.
pub const ENTRY_LEN: u64 = 32;

/// A file with its data, or a directory.
#[derive(Debug)]
pub struct NamedFile {
    pub path: Vec<u8>,
    /// Its type and permissions, as `stat` reports them.
    pub mode: u32,
    pub modified_secs: u64,
    pub data: Vec<u8>,
}

/// A path with everything below it, by the built-in rules of a project and without its patterns.
#[derive(Debug, Default)]
pub struct NamedFiles {
    /// Parents come first. The directories above the path are not among them.
    pub files: Vec<NamedFile>,
    pub omitted: BTreeMap<PathBuf, OmissionCause>,
    /// The links that are sent as the directories that they lead to.
    pub followed: BTreeSet<PathBuf>,
    /// What they add to a message.
    pub len: u64,
}

impl NamedFiles {
    /// Only the path, so a directory is empty.
    pub fn without_contents(root: &Path, named: &Path) -> Self {
        Self::from(select(root, named))
    }

    /// `None` if the files have more than `len_max` bytes or `entries_max` entries.
    pub fn read(root: &Path, named: &Path, len_max: u64, entries_max: usize) -> Option<Self> {
        let mut selection = select(root, named);
        let top = named.as_os_str().as_encoded_bytes();
        let mut pending = Vec::new();
        let mut len: u64 = selection
            .entries
            .iter()
            .map(|(path, it)| cost(path, it.stamp))
            .sum();
        if (selection.entries.get(top)).is_some_and(|it| it.stamp.kind().is_dir()) {
            pending.push(top.to_owned());
        }
        while let Some(directory) = pending.pop() {
            let parent = File::open(root.join(as_path(&directory)));
            let Some((parent, Ok(names))) = parent.as_ref().ok().map(|it| (it, files::list(it)))
            else {
                selection.omit(&directory, OmissionCause::Unreadable);
                continue;
            };
            for name in names {
                let Ok(path) = name.map(|it| files::join(&directory, &it)) else {
                    selection.omit(&directory, OmissionCause::Unreadable);
                    break;
                };
                match selection.add_entry(parent, &path) {
                    Ok(None) => {}
                    Ok(Some(stamp)) => {
                        len = len.saturating_add(cost(&path, stamp));
                        pending.extend(stamp.kind().is_dir().then_some(path));
                    }
                    Err(_) => selection.omit(&path, OmissionCause::Unreadable),
                }
                if len > len_max || selection.entries.len() > entries_max {
                    return None;
                }
            }
        }
        (len <= len_max).then(|| selection.into())
    }
}

fn select(root: &Path, named: &Path) -> Selection {
    let mut selection = Selection::empty(root);
    if selection.add_named(named).is_err() {
        (selection.omitted).insert(named.to_owned(), OmissionCause::Unreadable);
    }
    let is_named = |path: &[u8]| as_path(path) == named;
    (selection.entries)
        .retain(|it, _| is_named(it) || journals::database_of(it).is_some_and(is_named));
    selection
}

fn cost(path: &[u8], stamp: files::FileStamp) -> u64 {
    let len = if stamp.kind().is_file() { stamp.len } else { 0 };
    len.saturating_add(ENTRY_LEN + path.len() as u64)
}

impl From<Selection> for NamedFiles {
    fn from(selection: Selection) -> Self {
        let Selection {
            root,
            entries,
            omitted,
            followed,
            ..
        } = selection;
        let mut all = Self {
            omitted,
            followed,
            ..Self::default()
        };
        for (path, entry) in entries {
            let absolute = root.join(as_path(&path));
            let is_secret = |data: &[u8]| {
                has_private_key(&data[..data.len().min(CHUNK_LEN.try_into().unwrap_or_default())])
                    && !IgnoreFiles::forces(&root, &absolute, false)
            };
            let data = match entry.stamp.kind().is_file().then(|| fs::read(&absolute)) {
                Some(Ok(data)) if is_secret(&data) => Err(OmissionCause::Secret),
                Some(read) => read.map_err(|_| OmissionCause::Unreadable),
                None => Ok(Vec::new()),
            };
            match data {
                Ok(data) => {
                    all.len += cost(&path, entry.stamp);
                    all.files.push(NamedFile {
                        mode: entry.stamp.mode,
                        modified_secs: (entry.stamp.modified_ns / SECOND_NS)
                            .try_into()
                            .unwrap_or(0),
                        path,
                        data,
                    });
                }
                Err(cause) => drop(all.omitted.insert(as_path(&path).to_owned(), cause)),
            }
        }
        all
    }
}

/// The links that a selection sends as the directories that they lead to.
pub const fn followed_links(selection: &Selection) -> &BTreeSet<PathBuf> {
    &selection.followed
}
