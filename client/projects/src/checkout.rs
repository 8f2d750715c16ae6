//! A snapshot as a directory on an agent. One checkout serves many tasks in turn.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;

use crate::collect;
use crate::digest::Digest;
use crate::manifest::Manifest;
use crate::tracked::{FileVersion, TrackedTree};

/// What is known about a directory's contents.
#[derive(Debug)]
pub struct Checkout {
    manifest: Arc<Manifest>,
    /// It is made when it is first needed, because most tasks take another checkout instead.
    tree: Option<TrackedTree>,
}

impl Checkout {
    /// A directory whose files are not known: a new one, or one from before a restart.
    pub fn new(manifest: Arc<Manifest>) -> Self {
        Self {
            manifest,
            tree: None,
        }
    }

    /// Makes the next update list the directory, because something else may have changed it.
    pub const fn expire(&mut self) {
        if let Some(tree) = &mut self.tree {
            tree.expire();
        }
    }

    pub const fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    pub(crate) fn tree(&mut self) -> &mut TrackedTree {
        self.tree.get_or_insert_with(|| {
            let mut tree = TrackedTree::default();
            tree.expect_manifest(&self.manifest);
            tree
        })
    }

    /// Makes `root` equal to a snapshot, and returns the number of entries that it had to write.
    ///
    /// # Errors
    /// A chunk is unavailable, or the directory cannot be changed.
    pub fn update(
        &mut self,
        root: &File,
        manifest: &Arc<Manifest>,
        read: &dyn Fn(Digest) -> io::Result<Vec<u8>>,
    ) -> io::Result<usize> {
        if manifest.id() != self.manifest.id() {
            self.manifest = Arc::clone(manifest);
            self.tree().expect_manifest(manifest);
        }
        let restored = self
            .tree()
            .restore(root, &mut |_, version: &FileVersion, file| {
                let digests = version.contents.as_deref().unwrap_or_default();
                Digest::split(digests).try_for_each(|it| file.write_all(&read(it)?))
            });
        self.expire();
        restored
    }

    /// Removes everything that is not exactly as the snapshot has it.
    ///
    /// # Errors
    /// The directory cannot be changed.
    pub fn clean(&mut self, root: &File) -> io::Result<()> {
        self.tree().clean(root)
    }

    /// Writes what differs from the snapshot to the [`RESULTS_FILE`](crate::task::RESULTS_FILE) in `sandbox`, durably. Returns
    /// false, and writes no file, if nothing does.
    ///
    /// # Errors
    /// The directory cannot be read, or the archive cannot be written.
    pub fn write_results(&mut self, root: &File, sandbox: &File) -> io::Result<bool> {
        collect::write_results(self, root, sandbox, Vec::new())
    }
}
