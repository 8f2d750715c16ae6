//! The fetcher: puts the files that a task names into its sandbox before the task starts.
//!
//! - [`destination`]: destination paths. [`local`]: local files.
//! - [`download`]: `http(s)`, over the connections of [`client`], which image pulls use too.
//!   [`trust`] verifies servers.
//! - [`cache`]: one download for many tasks. [`extract`]: archives.
//! - [`projects`]: the snapshots of users' directories.
//!
//! A failed fetch fails the launch with the URI and the reason, and leaves no partial file.

mod cache;
mod client;
mod destination;
mod download;
mod error;
mod extract;
mod local;
mod projects;
mod trust;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allotment_images::DownloadClient;

use super::outcomes::OutcomeCounters;
use crate::spec::FetchUri;
use crate::sys::{act_as, with_fs_user};
pub use allotment_security::proxy::Proxies;
use cache::FetchCache;
pub(crate) use client::web;
use destination::{PartialFetchFile, base_name, output_name};
use error::FetchFileError;
pub(crate) use error::FetchUrisError;
use extract::{ArchiveFormat, ExtractionLimits};
pub(crate) use projects::{
    ProjectFetchError, ProjectPlacement, Projects, StagedProject, TEMPORARY_DIRECTORY,
    TaskFileSystem, TaskRoot,
};
pub use projects::{has_unpacked_results, stream_results};

/// The uid, gid and supplementary groups to fetch as.
pub(crate) type FetchUser = (u32, u32, Vec<u32>);

/// The fetcher's operator-configurable settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetcherSettings {
    /// The largest file, and the most that one archive may unpack to, in bytes.
    pub size_max: u64,
    /// The size of the cache in bytes, excluding files in use (Mesos' `--fetcher_cache_size`).
    pub cache_size: u64,
    /// How long a server may send no data (Mesos' `--fetcher_stall_timeout`).
    pub stall_timeout: Duration,
    /// A PEM file of certificate authorities to trust besides those of the machine.
    pub authorities: Option<PathBuf>,
    /// The proxies to use. With `None`, they are read from the agent's environment.
    pub proxies: Option<Proxies>,
}

impl Default for FetcherSettings {
    fn default() -> Self {
        Self {
            size_max: 10 << 30,
            cache_size: 2 << 30,
            stall_timeout: Duration::from_secs(60),
            authorities: None,
            proxies: None,
        }
    }
}

/// Fetches files into sandboxes.
#[derive(Debug, Clone)]
pub struct Fetcher {
    settings: FetcherSettings,
    cache: Arc<FetchCache>,
    pub(crate) projects: Arc<Projects>,
    web: DownloadClient,
    /// One count for each task that has URIs.
    pub fetches: OutcomeCounters,
}

impl Fetcher {
    /// A fetcher with an empty cache below `work_dir`.
    ///
    /// # Errors
    /// The cache directory cannot be used.
    pub fn new(
        settings: FetcherSettings,
        cluster: allotment_security::Credentials,
        work_dir: &Path,
    ) -> io::Result<Self> {
        Ok(Self {
            cache: Arc::new(FetchCache::new(
                &work_dir.join("fetch"),
                settings.cache_size,
            )?),
            projects: Arc::new(Projects::new(
                work_dir.join("project-cache"),
                settings.cache_size,
            )?),
            web: web(settings.clone(), cluster),
            settings,
            fetches: OutcomeCounters::default(),
        })
    }

    /// The cache's limit and its current size, in bytes.
    pub fn cache_bytes(&self) -> (u64, u64) {
        (self.settings.cache_size, self.cache.used_bytes())
    }

    /// Fetches all of `uris` into `sandbox`, owned by `user`.
    ///
    /// # Errors
    /// The sandbox cannot be opened, or a URI cannot be fetched. The error names that URI.
    pub(crate) async fn fetch(
        &self,
        uris: &[FetchUri],
        sandbox: &Path,
        user: Option<&FetchUser>,
    ) -> Result<(), FetchUrisError> {
        let fetched = self.fetch_all(uris, sandbox, user).await;
        self.fetches.count(&fetched);
        fetched
    }

    async fn fetch_all(
        &self,
        uris: &[FetchUri],
        sandbox: &Path,
        user: Option<&FetchUser>,
    ) -> Result<(), FetchUrisError> {
        // The user may have no permission for the directories above the sandbox.
        let opened = File::open(sandbox).map_err(|error| FetchUrisError::OpenSandbox { error })?;
        let sandbox = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        for uri in uris {
            self.fetch_one(uri, &sandbox, user)
                .await
                .map_err(|error| FetchUrisError::Uri {
                    uri: uri.value.clone(),
                    error: Box::new(error),
                })?;
        }
        Ok(())
    }

    async fn fetch_one(
        &self,
        uri: &FetchUri,
        sandbox: &Path,
        user: Option<&FetchUser>,
    ) -> Result<(), FetchFileError> {
        let target = sandbox.join(output_name(uri, sandbox)?);
        // An executable is never extracted (Mesos, `fetcher.md`).
        let kind = if uri.extract && !uri.executable {
            ArchiveFormat::from_file_name(base_name(&uri.value))
        } else {
            None
        };
        if !uri.cache {
            let partial = PartialFetchFile::create(&target, user)?;
            self.fetch_to(uri, partial, uri.executable, user).await?;
            return match kind {
                None => Ok(()),
                Some(kind) => {
                    // Non-blocking, because another task of the user may have put a pipe there.
                    let mut options = File::options();
                    options
                        .read(true)
                        .custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW);
                    let archive = as_user(user, || options.open(&target));
                    self.unpack(archive, kind, uri, sandbox, user).await
                }
            };
        }
        let key = (user.map(|(uid, ..)| *uid), uri.value.clone());
        let mut pinned = self.fill_cache(key.clone(), uri, user).await?;
        if !pinned.is_intact().await {
            pinned = self.fill_cache(key, uri, user).await?;
            if !pinned.is_intact().await {
                let reason = "its cached copy is damaged again; check the agent's disk";
                return Err(FetchFileError::Read(std::io::Error::other(reason)));
            }
        }
        match kind {
            Some(kind) => {
                self.unpack(File::open(&pinned.path), kind, uri, sandbox, user)
                    .await
            }
            None => self.copy_cached(&pinned.path, &target, uri, user).await,
        }
    }

    /// Downloads or copies the file that `uri` names, and returns its length.
    async fn fetch_to(
        &self,
        uri: &FetchUri,
        partial: PartialFetchFile,
        executable: bool,
        user: Option<&FetchUser>,
    ) -> Result<u64, FetchFileError> {
        let FetcherSettings {
            size_max,
            stall_timeout,
            ..
        } = self.settings;
        if download::is_http(&uri.value) {
            let mode = if executable { 0o755 } else { 0o644 };
            let web = &self.web;
            return download::download(web, &uri.value, partial, mode, size_max, stall_timeout)
                .await;
        }
        let source = source_path(&uri.value)?.to_owned();
        let user = user.cloned();
        on_dedicated_thread(move || {
            local::copy(&source, partial, executable, size_max, user.as_ref())
        })
        .await
    }

    /// The HTTP client for image pulls, with the same proxies and certificate authorities.
    pub fn web(&self) -> DownloadClient {
        self.web.clone()
    }

    async fn unpack(
        &self,
        archive: io::Result<File>,
        kind: ArchiveFormat,
        uri: &FetchUri,
        sandbox: &Path,
        user: Option<&FetchUser>,
    ) -> Result<(), FetchFileError> {
        let archive = archive.map_err(FetchFileError::Read)?;
        let name = base_name(&uri.value).to_owned();
        let (sandbox, user) = (sandbox.to_owned(), user.cloned());
        let limits = ExtractionLimits::with_size_max(self.settings.size_max);
        on_dedicated_thread(move || {
            become_user(user.as_ref())?;
            extract::extract(archive, kind, &name, &sandbox, limits)
        })
        .await
    }

    async fn fill_cache(
        &self,
        key: cache::FetchCacheKey,
        uri: &FetchUri,
        user: Option<&FetchUser>,
    ) -> Result<cache::PinnedCacheFile, FetchFileError> {
        let pinned = self.cache.pin(key);
        // The first task to get here fetches the file. If it is killed meanwhile, the next one
        // takes over.
        let fetch = || async {
            let partial = PartialFetchFile::create(&pinned.path, None)?;
            self.fetch_to(uri, partial, false, user).await
        };
        pinned.size.get_or_try_init(fetch).await?;
        Ok(pinned)
    }

    async fn copy_cached(
        &self,
        cached: &Path,
        target: &Path,
        uri: &FetchUri,
        user: Option<&FetchUser>,
    ) -> Result<(), FetchFileError> {
        let file = File::open(cached).map_err(FetchFileError::Read)?;
        let partial = PartialFetchFile::create(target, user)?;
        let size_max = self.settings.size_max;
        let mode = file.metadata().map_err(FetchFileError::Read)?.mode();
        let mode = local::mode(mode, uri.executable);
        on_dedicated_thread(move || local::copy_open(file, partial, mode, size_max).map(drop)).await
    }
}

/// The local path that a non-HTTP URI names.
fn source_path(uri: &str) -> Result<&Path, FetchFileError> {
    let path = match uri.split_at_checked(7) {
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("file://") => path,
        _ => uri,
    };
    if path.starts_with('/') {
        return Ok(Path::new(path));
    }
    Err(match path.split_once("://") {
        Some((scheme, _)) => FetchFileError::UnsupportedScheme {
            scheme: scheme.to_owned(),
        },
        None => FetchFileError::RelativePath,
    })
}

/// Runs `work` on a dedicated thread, which may permanently switch to a task's user.
async fn on_dedicated_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, FetchFileError> + Send + 'static,
) -> Result<T, FetchFileError> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("fetch".to_owned())
        .spawn(move || {
            let _ = done.send(work());
        })
        .map_err(|error| FetchFileError::StartThread { error })?;
    result.await.unwrap_or(Err(FetchFileError::Aborted))
}

/// Permanently makes the calling thread access files as the task's user, so that a task cannot
/// fetch a file that its user cannot read.
fn become_user(user: Option<&FetchUser>) -> Result<(), FetchFileError> {
    let Some((uid, gid, groups)) = user else {
        return Ok(());
    };
    act_as(*uid, *gid, groups).map_err(|errno| FetchFileError::SwitchUser { errno })
}

/// Runs `work` with the file permissions of the task's user.
fn as_user<T>(user: Option<&FetchUser>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    with_fs_user(user, work)?
}
