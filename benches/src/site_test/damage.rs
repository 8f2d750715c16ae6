//! Damages the files of a data directory, in the ways that disks and file systems do.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, io};

const PAGE_LEN: usize = 4096;

/// What happens to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DamageKind {
    /// One bit changes.
    FlippedBit,
    /// One page becomes zeros.
    ZeroedPage,
    /// One page gets bytes that were meant for another place.
    MisdirectedWrite,
    /// Its end is lost.
    Truncated,
    /// Its directory entry is lost.
    Deleted,
}

impl DamageKind {
    /// Every kind. The last one is [`Self::Deleted`].
    pub const ALL: [Self; 5] = [
        Self::FlippedBit,
        Self::ZeroedPage,
        Self::MisdirectedWrite,
        Self::Truncated,
        Self::Deleted,
    ];

    /// Damages a file at each of these offsets, and leaves its time as a disk would.
    pub fn apply(
        self,
        path: &Path,
        offsets: &[usize],
        random: &mut fastrand::Rng,
    ) -> io::Result<()> {
        let (bytes, file) = (fs::read(path)?, File::options().write(true).open(path)?);
        let modified = file.metadata()?.modified()?;
        for &at in offsets.iter().filter(|at| **at < bytes.len()) {
            let start = at / PAGE_LEN * PAGE_LEN;
            let mut page = vec![0; (bytes.len() - start).min(PAGE_LEN)];
            match self {
                Self::FlippedBit => {
                    file.write_all_at(&[bytes[at] ^ (1 << random.u8(..8))], at as u64)?
                }
                Self::ZeroedPage => file.write_all_at(&page, start as u64)?,
                Self::MisdirectedWrite => {
                    random.fill(&mut page);
                    file.write_all_at(&page, start as u64)?;
                }
                Self::Truncated => file.set_len(at as u64)?,
                Self::Deleted => return fs::remove_file(path),
            }
        }
        file.set_modified(modified)
    }
}

/// A file that was damaged.
pub(super) struct DamagedFile {
    /// Its path below a host's home.
    path: PathBuf,
    kind: DamageKind,
    /// Its contents afterwards.
    contents: Option<Vec<u8>>,
}

impl DamagedFile {
    /// Whether a host has the damaged contents.
    pub(super) fn is_in(&self, home: &Path) -> bool {
        self.contents.is_some() && fs::read(home.join(&self.path)).ok() == self.contents
    }
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.path.display(), self.kind)
    }
}

/// Damages about half of the kinds of files in a component's directory. Most of a database is
/// unused, so it aims at the places that contain `marker` too.
pub(super) fn damage_directory(
    home: &Path,
    component: &str,
    marker: &str,
    random: &mut fastrand::Rng,
) -> Vec<DamagedFile> {
    let (hits_spares, mut damaged) = (random.u8(..4) == 0, Vec::new());
    for (name, paths) in files_by_name(&home.join(component)) {
        let has_spare = name.ends_with(".pem") || matches!(&*name, "secret" | "member.json");
        let is_main = name.ends_with(".redb") || name == "log";
        // What only one machine has cannot survive the loss of all its copies.
        let is_spared = if hits_spares {
            has_spare
        } else {
            name.contains("spare")
        };
        if is_spared || name == "audit.log" || random.u8(..if is_main { 4 } else { 2 }) == 0 {
            continue;
        }
        // An operator may delete those on purpose, and a provider may delete its files.
        let may_vanish = !has_spare && name != "id" && component != "pools";
        let kind = DamageKind::ALL[random.usize(..4 + usize::from(may_vanish))];
        for path in paths {
            let offsets = choose_offsets(&fs::read(&path).unwrap_or_default(), marker, random);
            // The component may have deleted it meanwhile.
            if !offsets.is_empty() && kind.apply(&path, &offsets, random).is_ok() {
                damaged.push(DamagedFile {
                    contents: fs::read(&path).ok(),
                    path: path.strip_prefix(home).unwrap_or(&path).to_owned(),
                    kind,
                });
            }
        }
    }
    damaged
}

fn choose_offsets(bytes: &[u8], marker: &str, random: &mut fastrand::Rng) -> Vec<usize> {
    let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
    let is_marked = |at: &&usize| bytes[**at..].starts_with(marker.as_bytes());
    (used
        .iter()
        .filter(is_marked)
        .chain(random.choice(&used))
        .copied())
    .collect()
}

/// Groups the files by their names without numbers, and keeps the three newest of each group.
fn files_by_name(root: &Path) -> BTreeMap<String, Vec<PathBuf>> {
    let (mut files, mut pending) = (BTreeMap::<_, Vec<_>>::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // Nothing reads a replaced log, a draft, or the log of a pool's agent.
        if matches!(&*name, "raft.damaged" | "log") || name.starts_with('.') {
            continue;
        }
        if let Ok(entries) = fs::read_dir(&path) {
            pending.extend(entries.flatten().map(|it| it.path()));
            continue;
        }
        let words = name.split('-').filter(|it| !it.contains(char::is_numeric));
        files
            .entry(String::from_iter(words))
            .or_default()
            .push(path);
    }
    for paths in files.values_mut() {
        paths.sort_by_cached_key(|it| {
            std::cmp::Reverse(fs::metadata(it).and_then(|it| it.modified()).ok())
        });
        paths.truncate(3);
    }
    files
}
