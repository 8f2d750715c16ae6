//! The directory of a container with an image, and the spare ones that wait for a successor.
//!
//! A directory is spare while an idle init has its overlay mounted. The next container of the same
//! kind gets it under its own name, and the launcher hands that container to the init.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use allotment_images::remove::remove_all;

use super::image_root::ProvisionedImage;

/// The files of a container's directory, as the agent wrote them.
#[derive(Debug, Default)]
pub(super) struct RootDirectory {
    files: Vec<WrittenFile>,
}

#[derive(Debug)]
struct WrittenFile {
    name: PathBuf,
    contents: Vec<u8>,
    attributes: [i128; 6],
}

/// A file to write: its path in the directory, and its contents.
pub(super) type RootFile = (PathBuf, Vec<u8>);

/// The attributes that a task can change through its mount of the file.
fn attributes(path: &Path) -> io::Result<[i128; 6]> {
    let file = fs::symlink_metadata(path)?;
    let (changed, nanos) = (file.ctime().into(), file.ctime_nsec().into());
    Ok([
        file.mode().into(),
        file.uid().into(),
        file.gid().into(),
        file.size().into(),
        changed,
        nanos,
    ])
}

impl RootDirectory {
    /// Creates the directory. `owner` gets the writable layer and the first `n_owned` files. Blocks.
    pub(super) fn create(
        directory: &Path,
        (files, n_owned): (Vec<RootFile>, usize),
        owner: Option<(u32, u32)>,
    ) -> io::Result<Self> {
        for part in ["upper", "work", "root", "etc"] {
            fs::create_dir_all(directory.join(part))?;
        }
        let set_owner =
            |path: &Path| owner.map_or(Ok(()), |(uid, gid)| chown(path, Some(uid), Some(gid)));
        set_owner(&directory.join("upper"))?;
        let mut created = Self::default();
        for (name, contents) in files {
            let path = directory.join(&name);
            fs::write(&path, &contents)?;
            if created.files.len() < n_owned {
                set_owner(&path)?;
            }
            let attributes = attributes(&path)?;
            created.files.push(WrittenFile {
                name,
                contents,
                attributes,
            });
        }
        Ok(created)
    }

    /// Whether the files are still as they were written. Blocks.
    fn is_unchanged(&self, directory: &Path) -> bool {
        self.files.iter().all(|file| {
            let path = directory.join(&file.name);
            // The change time can be as coarse as the kernel's tick, so the contents are compared too.
            attributes(&path).is_ok_and(|found| found == file.attributes)
                && fs::read(&path).is_ok_and(|found| found == file.contents)
        })
    }

    /// Renames the directory for another container, which has the same files with these contents.
    /// Returns `None` and deletes it if its last container changed a file. Blocks.
    pub(super) fn take_over(
        mut self,
        (from, to): (&Path, &Path),
        files: &[RootFile],
    ) -> io::Result<Option<Self>> {
        if !self.is_unchanged(from) || fs::rename(from, to).is_err() {
            remove_all(from)?;
            return Ok(None);
        }
        for (file, (_, contents)) in self.files.iter_mut().zip(files) {
            if file.contents != *contents {
                let path = to.join(&file.name);
                // In place, because the file is mounted. After truncating to 0, ext4 would flush it.
                let opened = OpenOptions::new().write(true).open(&path)?;
                opened.write_all_at(contents, 0)?;
                opened.set_len(contents.len() as u64)?;
                file.contents.clone_from(contents);
                file.attributes = attributes(&path)?;
            }
        }
        Ok(Some(self))
    }
}

/// The images of ended containers whose roots are still mounted, newest last, by container name.
#[derive(Debug, Default)]
pub(super) struct SpareRoots(Mutex<Vec<(String, ProvisionedImage)>>);

impl SpareRoots {
    pub(super) fn keep(&self, container: &str, image: ProvisionedImage) {
        self.lock().push((container.to_owned(), image));
    }

    /// Takes the newest root that `fits`.
    pub(super) fn take(
        &self,
        fits: impl Fn(&str, &ProvisionedImage) -> bool,
    ) -> Option<(String, ProvisionedImage)> {
        let mut spares = self.lock();
        let found = spares
            .iter()
            .rposition(|(container, image)| fits(container, image))?;
        Some(spares.remove(found))
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(String, ProvisionedImage)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
