//! The directory in which the tasks of one host user keep Python environments and large arguments.
//!
//! Each entry is a directory, on which a task holds a shared lock while it uses it. Tasks fill the
//! entries themselves, so that no package's code runs outside a container.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use allotment_images::remove::remove_all;
use allotment_projects::cache::{CACHE_VARIABLE, ENVIRONMENT_VARIABLE, TEMPORARY_PREFIX};
use allotment_types::Timestamp;
use nix::sys::statvfs::statvfs;
use nix::unistd::geteuid;

use super::permissions::{directories_in, make_private};
use super::user::ContainerUser;
use crate::clock;
use crate::fetcher::Fetcher;
use crate::spec::ContainerLaunch;
use crate::spec::confinement::{ContainerVolume, MountSource};

/// The directories of the work directory with one cache for each uid. Images have their own,
/// because an environment works only at the path where it was built.
const HOST_CACHES: &str = "user-caches";
const IMAGE_CACHES: &str = "user-image-caches";
const PATH_IN_IMAGE: &str = "/mnt/allot-cache";
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// How long an entry stays after its last use.
const UNUSED_MAX: Duration = Duration::from_secs(7 * 86_400);
/// The same for a temporary entry, and for all while less than a tenth of the disk is free.
const SHORT_UNUSED_MAX: Duration = Duration::from_secs(600);

/// Whether a task asks for something with this variable. A nested container only inherits it.
fn is_requested(launch: &ContainerLaunch, variable: &str) -> bool {
    launch.nested.is_none() && launch.environment.iter().any(|(name, _)| name == variable)
}

/// Creates the cache of a launch that asks for one, and gives the task its path. Blocks.
pub(super) fn provide(
    launch: &mut ContainerLaunch,
    work_dir: &Path,
    user: &ContainerUser,
) -> io::Result<()> {
    if !is_requested(launch, CACHE_VARIABLE) && !is_requested(launch, ENVIRONMENT_VARIABLE) {
        return Ok(());
    }
    let (uid, gid) = user.host_credentials().map(|it| (it.0, it.1)).unzip();
    let name = uid.unwrap_or_else(|| geteuid().as_raw());
    let path_in = |caches| format!("{}/{caches}/{name}", work_dir.display());
    let path = if launch.image.is_some() {
        launch.confinement.volumes.push(ContainerVolume {
            container_path: PATH_IN_IMAGE.to_owned(),
            source: Some(MountSource::Persistent(path_in(IMAGE_CACHES))),
            ..ContainerVolume::default()
        });
        PATH_IN_IMAGE.to_owned()
    } else {
        let path = path_in(HOST_CACHES);
        make_private(path.as_ref())?;
        std::os::unix::fs::chown(&path, uid, gid)?;
        path
    };
    launch
        .environment
        .retain(|(name, _)| name != CACHE_VARIABLE);
    launch.environment.push((CACHE_VARIABLE.to_owned(), path));
    Ok(())
}

/// Runs a task's command in its Python environment, if it asks for one.
pub(super) fn in_environment(
    launch: &ContainerLaunch,
    (program, argv): (String, Vec<String>),
) -> (String, Vec<String>) {
    if !is_requested(launch, ENVIRONMENT_VARIABLE) {
        return (program, argv);
    }
    let script = include_str!("python_environment.sh");
    let shell = ["/bin/sh", "-c", script, "allot", &program].map(str::to_owned);
    let words = shell.into_iter().chain(argv.into_iter().skip(1));
    ("/bin/sh".to_owned(), words.collect())
}

/// Deletes the entries that are no longer used. On a full disk the fetcher's caches go too, well
/// before any sandbox.
pub(super) async fn sweep_periodically(work_dir: &Path, fetcher: &Fetcher) -> Infallible {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let (work_dir, fetcher) = (work_dir.to_owned(), fetcher.clone());
        let swept = tokio::task::spawn_blocking(move || {
            let is_full = statvfs(&work_dir).is_ok_and(|it| it.blocks_free() < it.blocks() / 10);
            if is_full {
                fetcher.clear_caches();
            }
            sweep(&work_dir, clock::now(), is_full);
        });
        let _repeated_later = swept.await;
    }
}

fn sweep(work_dir: &Path, now: Timestamp, is_disk_full: bool) {
    for top in [HOST_CACHES, IMAGE_CACHES].map(|it| work_dir.join(it)) {
        let trash = top.join("deleted");
        let _from_a_crash = remove_all(&trash);
        for cache in directories_in(&top) {
            for entry in directories_in(&cache) {
                let name = entry.file_name().unwrap_or_default().to_string_lossy();
                let unused_max = match is_disk_full || name.starts_with(TEMPORARY_PREFIX) {
                    true => SHORT_UNUSED_MAX,
                    false => UNUSED_MAX,
                };
                if let Err(error) = expire(&entry, &trash, now, unused_max) {
                    tracing::warn!(entry = %entry.display(), %error, "cannot clean a user's cache");
                }
            }
        }
    }
}

fn expire(entry: &Path, trash: &Path, now: Timestamp, unused_max: Duration) -> io::Result<()> {
    let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
    let directory = File::options().read(true).custom_flags(flags).open(entry)?;
    if directory.try_lock().is_err() {
        return directory.set_modified(UNIX_EPOCH + Duration::from_nanos(now.as_nanos()));
    }
    if now.since(clock::to_timestamp(directory.metadata()?.modified()?)) > unused_max {
        // No task may find half of an environment.
        fs::rename(entry, trash)?;
        remove_all(trash)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_deleted_some_time_after_its_last_use() {
        let work_dir = tempfile::tempdir().unwrap();
        let entries = ["temporary-a", "python-idle", "python-used"]
            .map(|name| work_dir.path().join(HOST_CACHES).join("7").join(name));
        entries
            .iter()
            .for_each(|it| fs::create_dir_all(it).unwrap());
        let left_after = |minutes: u64, is_disk_full| {
            let now = clock::now() + Duration::from_secs(minutes * 60);
            sweep(work_dir.path(), now, is_disk_full);
            entries.each_ref().map(|it| it.exists())
        };
        let task = File::open(&entries[2]).unwrap();
        task.lock_shared().unwrap();
        assert_eq!(left_after(5, true), [true; 3]);
        assert_eq!(left_after(20, false), [false, true, true]);
        assert_eq!(left_after(20_000, false), [false, false, true]);
        task.unlock().unwrap();
        assert_eq!(left_after(20_020, false), [false, false, true]);
        assert_eq!(left_after(20_020, true), [false; 3]);
    }
}
