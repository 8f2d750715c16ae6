//! A user's directory, a store and an agent in one temporary directory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use allotment_projects::checkout::Checkout;
use allotment_projects::delivery::ResultOrigin;
use allotment_projects::internal::{ResultDirectory, ResultReport};
use allotment_projects::manifest::Manifest;
use allotment_projects::packs::{Durability, PackStore};
use allotment_projects::selection::Selection;
use allotment_projects::snapshot::Snapshot;
use allotment_projects::task::RESULTS_FILE;

pub(crate) fn shell(directory: &Path, script: &str) -> Output {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", script])
        .current_dir(directory)
        .output()
        .unwrap()
}

/// Writes a file and its directories, unless something is in their way.
pub(crate) fn write(path: &Path, contents: impl AsRef<[u8]>) -> bool {
    fs::create_dir_all(path.parent().unwrap()).is_ok() && fs::write(path, contents).is_ok()
}

/// The type, the owner's permissions and the contents of everything below a directory.
pub(crate) fn tree(root: &Path) -> BTreeMap<PathBuf, (u32, String)> {
    let entries = walkdir::WalkDir::new(root).min_depth(1).into_iter();
    BTreeMap::from_iter(entries.map(|entry| {
        let path = entry.unwrap().into_path();
        let link = path.read_link().map(|it| it.display().to_string());
        let contents = link
            .or_else(|_| fs::read_to_string(&path))
            .unwrap_or_default();
        let mode = path.symlink_metadata().unwrap().mode() & 0o170_700;
        (
            path.strip_prefix(root).unwrap().to_owned(),
            (mode, contents),
        )
    }))
}

pub(crate) struct TestSite {
    pub(crate) base: tempfile::TempDir,
    pub(crate) user: PathBuf,
    pub(crate) agent: PathBuf,
    pub(crate) packs: PackStore,
    pub(crate) checkout: Checkout,
}

impl TestSite {
    pub(crate) fn new() -> Self {
        let base = tempfile::tempdir().unwrap();
        let [user, agent, packs] = ["user", "agent", "packs"].map(|name| {
            fs::create_dir(base.path().join(name)).unwrap();
            base.path().join(name).canonicalize().unwrap()
        });
        let packs = PackStore::open(packs, Durability::Cached).unwrap();
        let checkout = Checkout::new(Arc::new(Manifest::decode(Vec::new()).unwrap()));
        Self {
            base,
            user,
            agent,
            packs,
            checkout,
        }
    }

    pub(crate) fn snapshot(&self) -> Snapshot {
        let selection = Selection::all(&self.user, &BTreeSet::new()).unwrap();
        Snapshot::take(selection, Some(&self.base.path().join("cache"))).unwrap()
    }

    /// Stores a snapshot, and returns it with the bytes that had to be sent.
    pub(crate) fn submit(&self) -> (Arc<Manifest>, u64) {
        let snapshot = self.snapshot();
        let manifest = Manifest::decode(snapshot.manifest.encoded().to_owned()).unwrap();
        let missing = self.packs.missing(&manifest);
        let mut wanted = BTreeSet::from_iter(missing.keys().copied());
        while !wanted.is_empty() {
            let batch = snapshot.read_batch(&mut wanted).unwrap();
            self.packs
                .add(&Vec::from_iter(batch.iter().map(Vec::as_slice)))
                .unwrap();
        }
        (Arc::new(manifest), missing.values().sum())
    }

    /// Returns the number of entries that had to be written.
    pub(crate) fn check_out(&mut self, manifest: &Arc<Manifest>) -> usize {
        let read = |digest| Ok(self.packs.read(digest).unwrap());
        (self
            .checkout
            .update(&File::open(&self.agent).unwrap(), manifest, &read))
        .unwrap()
    }

    /// Runs a script in the checkout, and returns the archive of its results.
    pub(crate) fn run(&mut self, script: &str) -> Vec<u8> {
        shell(&self.agent, script);
        let [root, sandbox] = [&self.agent, self.base.path()].map(|it| File::open(it).unwrap());
        match self.checkout.write_results(&root, &sandbox).unwrap() {
            true => fs::read(self.base.path().join(RESULTS_FILE)).unwrap(),
            false => Vec::new(),
        }
    }

    pub(crate) fn deliver(
        &self,
        mut archive: &[u8],
        label: &str,
        submitted_ns: u64,
    ) -> ResultReport {
        let origin = ResultOrigin::new(label.to_owned(), submitted_ns);
        let directory = ResultDirectory::new(&File::open(&self.user).unwrap());
        directory.unwrap().unpack(&mut archive, &origin).unwrap()
    }
}
