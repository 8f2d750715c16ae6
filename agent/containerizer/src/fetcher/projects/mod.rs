//! Gives tasks their projects, and collects their results.
//!
//! A checkout moves into a sandbox with one rename, and back into the [`cache`] when the task has
//! ended. [`download`] fetches what the cache lacks, and [`placement`] decides where the task has it.

mod cache;
mod download;
mod placement;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read as _, Write};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use allotment_images::remove::remove_all;
use allotment_projects::checkout::Checkout;
use allotment_projects::internal::{
    self as results, LEFTOVERS_FILE, LEFTOVERS_REMARK, PLACE_FILE, ProjectPlace, RESUMED_FILE,
    origin_of, resume,
};
use allotment_projects::manifest::{MANIFEST_LEN_MAX, Manifest};
use allotment_projects::task::{MANIFEST_FILE, PROJECT_DIRECTORY, ProjectGrant, RESULTS_FILE};
use tokio::task::spawn_blocking;

use self::cache::{CacheKey, OwnerCache, ProjectCache};
pub(crate) use self::download::ProjectFetchError;
use self::placement::SandboxPaths;
pub(crate) use self::placement::{ProjectPlacement, TEMPORARY_DIRECTORY, TaskFileSystem, TaskRoot};
use super::{FetchUser, Fetcher, as_user};

/// One attempt may meet a checkout that cannot be reused, and the next a damaged chunk.
const ATTEMPTS: u32 = 3;

/// What a task's project changes in its launch.
#[derive(Debug, Default)]
pub(crate) struct StagedProject {
    /// Set if the task has it at the user's own path.
    pub(crate) placement: Option<ProjectPlacement>,
    /// That of its user.
    pub(crate) umask: Option<u32>,
}

/// The checkout of a running task.
#[derive(Debug)]
struct LentCheckout {
    key: CacheKey,
    user: Option<FetchUser>,
    checkout: Checkout,
    has_results: bool,
    place: ProjectPlace,
}

/// The projects of one agent.
#[derive(Debug)]
pub(crate) struct Projects {
    cache: ProjectCache,
    /// The keys are the paths of sandboxes.
    lent: Mutex<BTreeMap<PathBuf, LentCheckout>>,
}

/// Opens a file that a task could have replaced with a link or a pipe.
fn open_in(sandbox: &Path, name: &str, flags: i32) -> io::Result<File> {
    let flags = flags | libc::O_NOFOLLOW | libc::O_NONBLOCK;
    (File::options().read(true).custom_flags(flags)).open(sandbox.join(name))
}

impl Fetcher {
    /// Puts a snapshot into a sandbox, owned by `user`.
    pub(crate) async fn fetch_project(
        &self,
        grant: &ProjectGrant,
        sandbox: &Path,
        user: Option<FetchUser>,
        task: &TaskFileSystem,
    ) -> Result<StagedProject, ProjectFetchError> {
        let key = (
            user.as_ref().map(|(uid, gid, _)| (*uid, *gid)),
            grant.cache_key.clone(),
        );
        let (owner, mut attempt) = (self.projects.cache.owner(&key)?, 1);
        loop {
            let manifest = download::fetch(self, grant, &owner).await?;
            let mut lent = LentCheckout {
                key: key.clone(),
                user: user.clone(),
                checkout: Checkout::new(manifest),
                has_results: grant.has_results,
                place: ProjectPlace::default(),
            };
            let (projects, source, path) = (
                Arc::clone(&self.projects),
                Arc::clone(&owner),
                sandbox.to_owned(),
            );
            let task = task.clone();
            let check_out = move || {
                let done = projects.check_out(&mut lent, &source, &path, attempt == 1);
                let done = done.and_then(|root| lent.place_in(&path, &root, &task));
                if done.is_err() {
                    remove_all(&path.join(PROJECT_DIRECTORY))?;
                }
                done.map(|staged| (lent, staged))
            };
            match spawn_blocking(check_out).await.map_err(io::Error::from)? {
                Ok((lent, staged)) => {
                    self.projects.lent().insert(sandbox.to_owned(), lent);
                    return Ok(staged);
                }
                Err(error) if attempt == ATTEMPTS => return Err(error.into()),
                Err(error) => tracing::info!(%error, "cannot check out a project; trying again"),
            }
            owner.forget_manifests();
            attempt += 1;
        }
    }
}

impl Projects {
    /// Starts with an empty cache of at most `size_max` bytes in `directory`.
    pub(super) fn new(directory: PathBuf, size_max: u64) -> io::Result<Self> {
        Ok(Self {
            cache: ProjectCache::new(directory, size_max)?,
            lent: Mutex::default(),
        })
    }

    fn lent(&self) -> MutexGuard<'_, BTreeMap<PathBuf, LentCheckout>> {
        self.lent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_out(
        &self,
        lent: &mut LentCheckout,
        owner: &OwnerCache,
        sandbox: &Path,
        may_reuse: bool,
    ) -> io::Result<File> {
        let (manifest, path) = (
            Arc::clone(lent.checkout.manifest()),
            sandbox.join(PROJECT_DIRECTORY),
        );
        let idle = may_reuse.then(|| self.cache.take(&lent.key, &manifest, &path));
        let mut needs_check = false;
        match idle.flatten() {
            Some(taken) => (lent.checkout, needs_check) = taken,
            None => fs::create_dir(&path)?,
        }
        let root = open_in(sandbox, PROJECT_DIRECTORY, libc::O_DIRECTORY)?;
        if let Some((uid, gid, _)) = lent.user {
            fchown(&root, Some(uid), Some(gid))?;
        }
        if needs_check
            && let n_files @ 1.. = as_user(lent.user.as_ref(), || {
                results::verify(&mut lent.checkout, &root)
            })?
        {
            tracing::warn!(
                n_files,
                "the disk has damaged a cached project; writing those files again"
            );
        }
        // Only root acts as another user, and only the agent may open its packs.
        let agent = lent.user.as_ref().map(|_| (0, 0, Vec::new()));
        let open = |pack: &Path| as_user(agent.as_ref(), || File::open(pack));
        let read = |digest| {
            owner
                .packs
                .read_with(digest, &open)
                .map_err(io::Error::other)
        };
        as_user(lent.user.as_ref(), || {
            lent.checkout.update(&root, &manifest, &read)
        })?;
        match open_in(sandbox, RESUMED_FILE, 0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            archive => {
                let (mut archive, directory) = (BufReader::new(archive?), File::open(sandbox)?);
                lent.place.remarks = as_user(lent.user.as_ref(), || {
                    resume(&mut lent.checkout, &root, &directory, &mut archive)
                })?;
                fs::remove_file(sandbox.join(RESUMED_FILE))?;
            }
        }
        if lent.has_results {
            // After a restart, the agent finds the results by comparing the files with this.
            let path = sandbox.join(MANIFEST_FILE);
            let _from_an_earlier_attempt = fs::remove_file(&path);
            File::create_new(path)?.write_all(manifest.encoded())?;
        }
        Ok(root)
    }

    /// Whether a sandbox needs [`Self::collect`]. Blocks.
    pub(crate) fn is_in(&self, sandbox: &Path) -> bool {
        let is_lent = self.lent().contains_key(sandbox);
        is_lent || sandbox.is_absolute() && sandbox.join(MANIFEST_FILE).symlink_metadata().is_ok()
    }

    /// Leaves the checkout in the sandbox of a task whose processes may still use it.
    pub(crate) fn abandon(&self, sandbox: &Path) {
        self.lent().remove(sandbox);
    }

    /// Writes the results of a task that has ended, and takes back its checkout. After an error the
    /// files and the manifest stay in the sandbox. Blocks.
    pub(crate) fn collect(&self, sandbox: &Path, remark: Option<&str>) -> io::Result<()> {
        let lent = self.lent().remove(sandbox);
        let (root, directory) = (
            open_in(sandbox, PROJECT_DIRECTORY, libc::O_DIRECTORY)?,
            File::open(sandbox)?,
        );
        let (key, user, mut checkout, has_results, mut place) = match lent {
            Some(it) => (Some(it.key), it.user, it.checkout, it.has_results, it.place),
            None => (
                None,
                owner_of(&directory)?,
                recover(sandbox)?,
                true,
                ProjectPlace::default(),
            ),
        };
        if has_results {
            let has_leftovers = sandbox.join(LEFTOVERS_FILE).symlink_metadata().is_ok();
            let remark = remark.or_else(|| has_leftovers.then_some(LEFTOVERS_REMARK));
            place.remarks.extend(remark.map(str::to_owned));
            as_user(user.as_ref(), || {
                let remarks = place.take_remarks(&directory, &root, true);
                results::write_results(&mut checkout, &root, &directory, remarks)
            })?;
        }
        let _removed_by_the_task = fs::remove_file(sandbox.join(MANIFEST_FILE));
        let path = sandbox.join(PROJECT_DIRECTORY);
        let is_clean = as_user(user.as_ref(), || checkout.clean(&root)).is_ok();
        if (key.filter(|_| is_clean))
            .is_none_or(|key| self.cache.put(key, checkout, &path).is_err())
        {
            let _deleted_with_the_sandbox = remove_all(&path);
        }
        self.cache.trim();
        Ok(())
    }
}

impl Fetcher {
    /// Deletes everything that no task uses and that can be fetched again. Blocks.
    pub(crate) fn clear_caches(&self) {
        self.projects.cache.trim_to(0);
        self.cache.clear();
    }
}

impl LentCheckout {
    fn place_in(
        &mut self,
        path: &Path,
        root: &File,
        task: &TaskFileSystem,
    ) -> io::Result<StagedProject> {
        let (sandbox, manifest) = (File::open(path)?, self.checkout.manifest());
        // The user may have no permission for the directories above the sandbox.
        let opened = PathBuf::from(format!("/proc/self/fd/{}", sandbox.as_raw_fd()));
        let paths = SandboxPaths {
            real: &path.canonicalize()?,
            opened: &opened,
        };
        let resumed = std::mem::replace(&mut self.place, ProjectPlace::of(manifest));
        self.place.remarks = resumed.remarks;
        as_user(self.user.as_ref(), || {
            let origin = origin_of(manifest);
            let placement = placement::prepare(origin.as_ref(), task, paths, &mut self.place);
            if self.has_results {
                if placement.is_none() {
                    let _only_tidier = fs::create_dir(opened.join(TEMPORARY_DIRECTORY));
                }
                self.place.begin(&sandbox, root);
            } else {
                File::create_new(opened.join(PLACE_FILE))?.write_all(&self.place.encode())?;
            }
            Ok(StagedProject {
                placement,
                umask: origin.and_then(|it| it.umask),
            })
        })
    }
}

/// Whether a sandbox has results that are not in its [`RESULTS_FILE`], because its task is running or
/// the disk was full. Blocks.
pub fn has_unpacked_results(sandbox: &Path) -> bool {
    let has = |name| sandbox.join(name).symlink_metadata().is_ok();
    !has(RESULTS_FILE) && has(MANIFEST_FILE)
}

/// Writes the archive of such results to `out`. Blocks.
///
/// # Errors
/// The files cannot be read or shrink meanwhile, the task ends, or `out` fails.
pub fn stream_results(sandbox: &Path, out: &mut dyn Write) -> io::Result<()> {
    const BUFFER_LEN: usize = 256 << 10;
    let root = open_in(sandbox, PROJECT_DIRECTORY, libc::O_DIRECTORY)?;
    let (directory, mut checkout) = (File::open(sandbox)?, recover(sandbox)?);
    let user = owner_of(&directory)?;
    let mut out = BufWriter::with_capacity(BUFFER_LEN, WhileLent(&directory, out));
    as_user(user.as_ref(), || {
        results::stream_results(&mut checkout, &root, &directory, &mut out)
    })
}

/// Fails once a sandbox has lost its manifest, after which another task may get its checkout.
struct WhileLent<'a>(&'a File, &'a mut dyn Write);

impl Write for WhileLent<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match rustix::fs::statat(self.0, MANIFEST_FILE, rustix::fs::AtFlags::SYMLINK_NOFOLLOW) {
            Ok(_) => self.1.write(data),
            Err(_) => Err(io::Error::other("the task has ended meanwhile")),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.1.flush()
    }
}

/// The host user of a sandbox, unless that is the agent's own.
fn owner_of(sandbox: &File) -> io::Result<Option<FetchUser>> {
    let metadata = sandbox.metadata()?;
    let is_other = metadata.uid() != nix::unistd::geteuid().as_raw();
    Ok(is_other.then(|| (metadata.uid(), metadata.gid(), Vec::new())))
}

/// The checkout of a task that an earlier process of the agent has started.
fn recover(sandbox: &Path) -> io::Result<Checkout> {
    let (file, mut bytes) = (open_in(sandbox, MANIFEST_FILE, 0)?, Vec::new());
    file.take(MANIFEST_LEN_MAX as u64).read_to_end(&mut bytes)?;
    let manifest = Manifest::decode(bytes).map_err(io::Error::other)?;
    Ok(Checkout::new(Arc::new(manifest)))
}
