//! Seeded histories of one file. Each step of each write is crashed, and each copy is then damaged
//! in each way. The oracle is a ledger of the last acknowledged value and the one being written.

use std::fs;
use std::ops::Range;
use std::path::Path;

use fastrand::Rng;

use super::{DirectoryImage, at, crashes_of, damage, image_of, names_in, put, repair};
use crate::internal::{SpareError, replace_with_spare};

const FILE: &str = "secret";
const SPARE: &str = "secret.spare";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    FlippedBits,
    /// Other printable bytes, which the file's own verification cannot notice.
    OtherText,
    ZeroedRange,
    Truncated,
    Removed,
}

impl Damage {
    const ALL: [Self; 5] = [
        Self::FlippedBits,
        Self::OtherText,
        Self::ZeroedRange,
        Self::Truncated,
        Self::Removed,
    ];

    fn apply(self, path: &Path, random: &mut Rng) {
        let Ok(mut bytes) = fs::read(path) else {
            return;
        };
        let start = random.usize(..bytes.len());
        let len = if random.bool() { 1 } else { bytes.len() };
        let end = bytes.len().min(start + random.usize(1..=len));
        let range = &mut bytes[start..end];
        match self {
            Self::FlippedBits => range.iter_mut().for_each(|it| *it ^= 1 << random.u8(..8)),
            Self::OtherText => range.fill_with(|| random.u8(b'!'..=b'~')),
            Self::ZeroedRange => range.fill(0),
            Self::Truncated => bytes.truncate(start),
            Self::Removed => return fs::remove_file(path).unwrap(),
        }
        damage(path, bytes);
    }
}

/// The values that a reader may get. `None` is a missing file.
type Ledger = Vec<Option<Vec<u8>>>;

/// A new value, which is often the last one with a single byte changed.
fn next_value(last: Option<&Vec<u8>>, random: &mut Rng) -> Vec<u8> {
    let Some(mut value) = last.filter(|_| random.bool()).cloned() else {
        let len = random.usize(1..300);
        return (0..len).map(|_| random.u8(b'!'..=b'~')).collect();
    };
    let at = random.usize(..value.len());
    value[at] = if value[at] == b'a' { b'b' } else { b'a' };
    value
}

fn restore(image: &DirectoryImage) -> tempfile::TempDir {
    let directory = scratch();
    for (name, contents, time) in image {
        put(&directory.path().join(name), contents, *time);
    }
    directory
}

/// The images stand for the disk, so real syncs would only cost time.
fn scratch() -> tempfile::TempDir {
    (tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())).unwrap()
}

/// Starts a reader on a directory, and returns the crashes of its repair.
fn check_reader(directory: &Path, ledger: &Ledger, case: &str) -> Vec<DirectoryImage> {
    let path = directory.join(FILE);
    let crashes = crashes_of(directory, || {
        repair(&path).unwrap_or_else(|error| panic!("{case}: {error}"));
    });
    let value = fs::read(&path).ok();
    assert!(ledger.contains(&value), "{case}: read {value:?}");
    if value.is_some() {
        // One repair must leave two good copies again.
        damage(&path, "other");
        assert!(repair(&path).unwrap(), "{case}");
        assert_eq!(fs::read(&path).ok(), value, "{case}");
        let mut names = names_in(directory);
        names.retain(|name| !name.starts_with(&format!("{FILE}.old.")));
        assert_eq!(names, [FILE, SPARE], "{case}");
    } else {
        assert!(!directory.join(SPARE).exists(), "{case}");
    }
    crashes
}

/// Damages each copy of an image in each way, and then both.
fn check_damage(image: &DirectoryImage, ledger: &Ledger, case: &str, random: &mut Rng) {
    check_reader(restore(image).path(), ledger, case);
    for kind in Damage::ALL {
        for name in [FILE, SPARE] {
            let (directory, case) = (restore(image), format!("{case}, {name} {kind:?}"));
            kind.apply(&directory.path().join(name), random);
            // A missing file is an operator's decision.
            let is_deleted = (name, kind) == (FILE, Damage::Removed);
            let ledger = if is_deleted { &vec![None] } else { ledger };
            for crash in check_reader(directory.path(), ledger, &case) {
                check_reader(restore(&crash).path(), ledger, &format!("{case}, again"));
            }
        }
    }
    let directory = restore(image);
    let path = directory.path().join(FILE);
    if path.exists() {
        Damage::ZeroedRange.apply(&path, random);
        Damage::Truncated.apply(&directory.path().join(SPARE), random);
        let error = repair(&path).unwrap_err();
        assert!(matches!(error, SpareError::NoIntactCopy { .. }), "{case}");
        assert!(error.to_string().contains(path.to_str().unwrap()));
    }
}

#[test]
fn a_reader_gets_the_acknowledged_value_or_the_one_being_written() {
    check_histories(0..4);
}

#[test]
#[ignore = "slow"]
fn a_reader_gets_those_values_in_further_histories() {
    check_histories(4..24);
}

fn check_histories(seeds: Range<u64>) {
    let mut n_crashes = 0;
    for seed in seeds {
        let (mut random, directory) = (Rng::with_seed(seed), scratch());
        let (directory, mut acknowledged) = (directory.path(), None);
        let path = directory.join(FILE);
        for step in 0..5 {
            let case = format!("seed {seed}, step {step}");
            let value = next_value(acknowledged.as_ref(), &mut random);
            let ledger = vec![acknowledged, Some(value.clone())];
            acknowledged = match random.u8(..5) {
                0 => {
                    put(&path, &value, at(step));
                    check_reader(directory, &vec![Some(value.clone())], &case);
                    Some(value)
                }
                1 if path.exists() => {
                    fs::remove_file(&path).unwrap();
                    check_reader(directory, &vec![None], &case);
                    None
                }
                _ => {
                    let write = || replace_with_spare(&path, &value).unwrap();
                    for (n, crash) in crashes_of(directory, write).iter().enumerate() {
                        check_damage(crash, &ledger, &format!("{case}, crash {n}"), &mut random);
                        n_crashes += 1;
                    }
                    Some(value)
                }
            };
            let ledger = vec![acknowledged.clone()];
            check_damage(&image_of(directory), &ledger, &case, &mut random);
        }
    }
    assert!(n_crashes > 50, "only {n_crashes} crashes");
}
