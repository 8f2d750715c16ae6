//! The fetcher: brings the files that a task names into its sandbox before it starts.
//!
//! - [`place`]: where a file goes. [`local`]: files of this machine.
//! - [`download`]: `http(s)`; [`location`] reads addresses, [`proxy`] stands between.
//! - [`cache`]: one download for many tasks. [`extract`]: archives.
//!
//! A failed fetch fails the launch with the URI and the reason; nothing half-fetched is left.

mod cache;
mod download;
mod extract;
mod local;
mod location;
mod place;
mod proxy;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use allotment_images::Web;
use http_body_util::BodyExt;

use super::containerizer::{act_as, with_fs_user};
use super::core::launch::Uri;
use cache::Cache;
use download::Downloader;
use extract::{Kind, Limits};
use place::{Partial, base_name, output_name};
pub use proxy::Proxies;

/// User, group and groups to fetch as.
pub(crate) type Switch = (u32, u32, Vec<u32>);

/// What an operator may set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetcherSettings {
    /// The largest file, and the most that one archive may unpack to, in bytes.
    pub size_max: u64,
    /// The size of the cache in bytes, beside files in use (Mesos' `--fetcher_cache_size`).
    pub cache_size: u64,
    /// How long a server may say nothing (Mesos' `--fetcher_stall_timeout`).
    pub stall_timeout: Duration,
    /// A PEM file of certificate authorities to trust besides those of the machine.
    pub authorities: Option<PathBuf>,
    /// The proxies to go through; `None`: those that the agent's environment names.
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

/// Made when it is first needed, and again when the file of authorities has changed, as the agent's
/// credentials do in a CA rotation. The time is that file's.
type Made = Mutex<Option<(Option<SystemTime>, Downloader)>>;

/// Brings files into sandboxes.
#[derive(Debug, Clone)]
pub(crate) struct Fetcher {
    settings: FetcherSettings,
    cache: Arc<Cache>,
    downloader: Arc<Made>,
}

impl Fetcher {
    /// A fetcher with an empty cache below `work_dir`.
    ///
    /// # Errors
    /// Why the cache's folder cannot be used.
    pub(crate) fn new(settings: FetcherSettings, work_dir: &Path) -> io::Result<Self> {
        Ok(Self {
            cache: Arc::new(Cache::new(&work_dir.join("fetch"), settings.cache_size)?),
            settings,
            downloader: Arc::default(),
        })
    }

    /// Brings all of `uris` into `sandbox`, owned by `user`.
    ///
    /// # Errors
    /// A sentence with the URI and the reason.
    pub(crate) async fn fetch(
        &self,
        uris: &[Uri],
        sandbox: &Path,
        user: Option<&Switch>,
    ) -> Result<(), String> {
        // The user may have no permission for the directories above the sandbox.
        let opened =
            File::open(sandbox).map_err(|error| format!("cannot open the sandbox: {error}"))?;
        let sandbox = PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()));
        for uri in uris {
            self.fetch_one(uri, &sandbox, user)
                .await
                .map_err(|reason| format!("cannot fetch {}: {reason}", uri.value))?;
        }
        Ok(())
    }

    async fn fetch_one(
        &self,
        uri: &Uri,
        sandbox: &Path,
        user: Option<&Switch>,
    ) -> Result<(), String> {
        let target = sandbox.join(output_name(uri)?);
        // An executable is wanted as it is (Mesos, `fetcher.md`).
        let kind = if uri.extract && !uri.executable {
            Kind::of(base_name(&uri.value))
        } else {
            None
        };
        if !uri.cache {
            let partial = Partial::create(&target, user)?;
            self.bring(uri, partial, uri.executable, user).await?;
            return match kind {
                None => Ok(()),
                Some(kind) => {
                    // Not blocking: another task of the user may have put a pipe there.
                    let mut how = File::options();
                    how.read(true)
                        .custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW);
                    let archive = as_user(user, || how.open(&target));
                    self.unpack(archive, kind, uri, sandbox, user).await
                }
            };
        }
        let key = (user.map(|(uid, ..)| *uid), uri.value.clone());
        let held = self.cache.hold(key);
        // Whoever is first brings it. Should its task be killed meanwhile, the next one does.
        held.size
            .get_or_try_init(|| async {
                let partial = Partial::create(&held.path, None)?;
                self.bring(uri, partial, false, user).await
            })
            .await?;
        match kind {
            Some(kind) => {
                self.unpack(File::open(&held.path), kind, uri, sandbox, user)
                    .await
            }
            None => self.copy_cached(&held.path, &target, uri, user).await,
        }
    }

    /// Brings a file from where its URI says; its length.
    async fn bring(
        &self,
        uri: &Uri,
        partial: Partial,
        executable: bool,
        user: Option<&Switch>,
    ) -> Result<u64, String> {
        let FetcherSettings {
            size_max,
            stall_timeout,
            ..
        } = self.settings;
        if location::is_http(&uri.value) {
            let mode = if executable { 0o755 } else { 0o644 };
            return self
                .downloader()?
                .download(&uri.value, partial, mode, size_max, stall_timeout)
                .await;
        }
        let source = source_path(&uri.value)?.to_owned();
        let user = user.cloned();
        on_a_thread(move || local::copy(&source, partial, executable, size_max, user.as_ref()))
            .await
    }

    fn downloader(&self) -> Result<Downloader, String> {
        made(&self.downloader, &self.settings)
    }

    /// The web as images come over it: by the same proxies, with the same authorities.
    pub(crate) fn web(&self) -> Web {
        web_over(Arc::clone(&self.downloader), self.settings.clone())
    }

    async fn unpack(
        &self,
        archive: io::Result<File>,
        kind: Kind,
        uri: &Uri,
        sandbox: &Path,
        user: Option<&Switch>,
    ) -> Result<(), String> {
        let archive = archive.map_err(|error| error.to_string())?;
        let name = base_name(&uri.value).to_owned();
        let (sandbox, user) = (sandbox.to_owned(), user.cloned());
        let limits = Limits::of(self.settings.size_max);
        on_a_thread(move || {
            become_user(user.as_ref())?;
            extract::extract(archive, kind, &name, &sandbox, limits)
        })
        .await
    }

    async fn copy_cached(
        &self,
        cached: &Path,
        target: &Path,
        uri: &Uri,
        user: Option<&Switch>,
    ) -> Result<(), String> {
        let file = File::open(cached).map_err(|error| error.to_string())?;
        let partial = Partial::create(target, user)?;
        let size_max = self.settings.size_max;
        let mode = file.metadata().map_err(|error| error.to_string())?.mode();
        let mode = local::mode(mode, uri.executable);
        on_a_thread(move || local::copy_open(file, partial, mode, size_max).map(drop)).await
    }
}

/// The web as a fetcher with these settings reaches it.
pub(crate) fn web(settings: FetcherSettings) -> Web {
    web_over(Arc::default(), settings)
}

fn web_over(client: Arc<Made>, settings: FetcherSettings) -> Web {
    let shared = Arc::new((client, settings));
    Web::new(move |request| {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (client, settings) = &*shared;
            let response = made(client, settings)?.ask(request).await?;
            Ok(response.map(|body| body.map_err(|error| download::chain(&error)).boxed()))
        })
    })
}

fn made(client: &Made, settings: &FetcherSettings) -> Result<Downloader, String> {
    let file = settings.authorities.as_deref();
    let modified = file.and_then(|file| file.metadata().ok()?.modified().ok());
    let mut made = client.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, downloader)) = made.as_ref().filter(|(at, _)| *at == modified) {
        return Ok(downloader.clone());
    }
    let proxies = settings.proxies.clone();
    let downloader = Downloader::new(file, proxies.unwrap_or_else(Proxies::from_environment))?;
    *made = Some((modified, downloader.clone()));
    Ok(downloader)
}

/// The path that a URI without `http` names.
fn source_path(uri: &str) -> Result<&Path, String> {
    let path = match uri.split_at_checked(7) {
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("file://") => path,
        _ => uri,
    };
    if path.starts_with('/') {
        return Ok(Path::new(path));
    }
    Err(match path.split_once("://") {
        Some((scheme, _)) => format!(
            "the scheme {scheme} is not supported; use https://, http://, file:// or an absolute \
             path"
        ),
        None => "it is neither an absolute path nor a URI with a scheme".to_owned(),
    })
}

/// Runs `work` on a thread of its own, which may take on a task's user for good.
async fn on_a_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("fetch".to_owned())
        .spawn(move || {
            let _ = done.send(work());
        })
        .map_err(|error| format!("no thread can be started: {error}"))?;
    result
        .await
        .unwrap_or_else(|_| Err("it stopped half way: the file cannot be understood".to_owned()))
}

/// Makes the calling thread touch files as the task's user, for good: what the user may not read,
/// its tasks may not have fetched.
fn become_user(user: Option<&Switch>) -> Result<(), String> {
    let Some((uid, gid, groups)) = user else {
        return Ok(());
    };
    act_as(*uid, *gid, groups)
        .map_err(|errno| format!("cannot act as the task's user: {}", errno.desc()))
}

/// Does `work` with the file permissions of the task's user.
fn as_user<T>(user: Option<&Switch>, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    with_fs_user(user, work)?
}

fn disk(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            format!("{error}; free space on the agent's disk")
        }
        _ => error.to_string(),
    }
}

fn too_large(size: u64, max: u64) -> String {
    format!("it has {size} bytes or more, at most {max} are fetched; raise --fetch-size-max")
}
