//! `generated` combines writes, crashes and damage. `drafts`, `spares` and `v0_3` have single cases.

mod drafts;
mod generated;
mod spares;
mod v0_3;

use std::cell::RefCell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::internal::{SpareError, Verdict, repair_from_spare};

/// The name, contents and modification time of each file in a directory.
type DirectoryImage = Vec<(String, Vec<u8>, SystemTime)>;

thread_local! {
    /// The directory that this thread watches, and its image after each step so far.
    static CRASHES: RefCell<Option<(PathBuf, Vec<DirectoryImage>)>> = const { RefCell::new(None) };
}

/// Records what a crash at this point would leave behind.
pub(crate) fn crash_point() {
    CRASHES.with_borrow_mut(|crashes| {
        if let Some((directory, images)) = crashes {
            images.push(image_of(directory));
        }
    });
}

/// Runs `work`, and returns what a crash after each of its steps would have left.
fn crashes_of(directory: &Path, work: impl FnOnce()) -> Vec<DirectoryImage> {
    CRASHES.set(Some((directory.to_owned(), Vec::new())));
    work();
    CRASHES.take().unwrap().1
}

fn image_of(directory: &Path) -> DirectoryImage {
    let read = |name: String| {
        let path = directory.join(&name);
        (name, fs::read(&path).unwrap(), time_of(&path))
    };
    names_in(directory).into_iter().map(read).collect()
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

fn time_of(path: &Path) -> SystemTime {
    fs::metadata(path).unwrap().modified().unwrap()
}

fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

/// Writes a file as an operator does, at a given time.
fn put(path: &Path, contents: impl AsRef<[u8]>, time: SystemTime) {
    fs::write(path, contents).unwrap();
    File::open(path).unwrap().set_modified(time).unwrap();
}

/// Changes a file as a disk does, which leaves its time.
fn damage(path: &Path, contents: impl AsRef<[u8]>) {
    put(path, contents, time_of(path));
}

/// Repairs a file whose verification is as weak as a secret's: any printable text passes.
fn repair(path: &Path) -> Result<bool, SpareError> {
    repair_from_spare(path, |found, _| {
        let text = found.trim_ascii_end();
        match !text.is_empty() && text.iter().all(u8::is_ascii_graphic) {
            true => Verdict::Plausible,
            false => Verdict::Invalid,
        }
    })
}
