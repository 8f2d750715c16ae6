//! Unpacks an untrusted SquashFS with `unsquashfs`, so that the kernel never parses it.
//!
//! If the agent is root, the program runs under an id that no account has. The result has only
//! directories, regular files and links, which belong to the agent and are readable by everyone.

use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use nix::unistd::geteuid;

use crate::layer::LayerLimits;

/// The program, which is looked for on the agent's `PATH`.
pub const UNSQUASHFS: &str = "unsquashfs";

/// The first of 65,536 ids between those of dynamic accounts and those of user namespaces.
const FIRST_ID: u32 = 0x7FFF_0000;

/// A corrupt image must not occupy a thread forever. This allows 20 GiB at 6 MB/s.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Names in the program's working directory.
const IMAGE: &str = "image";
const ROOT: &str = "root";

/// Why a SquashFS was not unpacked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SquashfsError {
    /// The program did not start.
    #[error("{UNSQUASHFS} cannot be started: {0}; install squashfs-tools on the agent")]
    Spawn(io::Error),
    /// Reading the program's output or waiting for its exit failed.
    #[error(transparent)]
    Process(io::Error),
    /// The program ran for too long.
    #[error("unpacking it took more than an hour; build it again")]
    TimedOut,
    /// The program exited with an error.
    #[error(
        "{UNSQUASHFS} failed ({status}): {stderr}; check the file and the agent's free disk \
         space"
    )]
    Failed {
        /// Its exit status.
        status: ExitStatus,
        /// The start of its standard error.
        stderr: String,
    },
    /// The image exceeds [`LayerLimits::bytes`].
    #[error(
        "it unpacks to more than {max} bytes; raise the agent's --images-max, or use an unpacked \
         directory"
    )]
    TooLarge {
        /// The limit.
        max: u64,
    },
    /// The image exceeds [`LayerLimits::entries`].
    #[error("it has more than {max} files; use an unpacked directory")]
    TooManyFiles {
        /// The limit.
        max: u64,
    },
    /// The unpacked files cannot be moved into the store.
    #[error("its files cannot be stored: {0}")]
    Store(io::Error),
}

/// One image that is being unpacked to a directory.
#[derive(Debug)]
pub(crate) struct Extraction {
    directory: PathBuf,
    errors: PathBuf,
    /// The program's uid and gid, or `None` for the agent's.
    id: Option<u32>,
}

impl Extraction {
    /// Prepares the empty directory `work`, which the caller deletes, and returns the file to copy
    /// the SquashFS to.
    pub(crate) fn begin(work: &Path) -> io::Result<(Self, File)> {
        static NEXT: AtomicU16 = AtomicU16::new(0);
        let next = || FIRST_ID + u32::from(NEXT.fetch_add(1, Ordering::Relaxed));
        let id = geteuid().is_root().then(next);
        // The program cannot reach other layers through `..`.
        fs::set_permissions(work, Permissions::from_mode(0o700))?;
        let directory = work.join("unpack");
        fs::create_dir(&directory)?;
        let image = File::create_new(directory.join(IMAGE))?;
        image.set_permissions(Permissions::from_mode(0o444))?;
        lchown(&directory, id, id)?;
        let errors = work.join("errors");
        Ok((
            Self {
                directory,
                errors,
                id,
            },
            image,
        ))
    }

    /// Unpacks the image to the empty directory `target`, and returns the size of its files.
    /// Blocks.
    ///
    /// # Errors
    /// The cause and the fix.
    pub(crate) fn finish(self, target: &Path, limits: LayerLimits) -> Result<u64, SquashfsError> {
        self.run(&["-lls"], |listing| check_size(listing, limits))?;
        self.run(&["-no-progress", "-no-xattrs", "-d", ROOT], |mut output| {
            let drained = io::copy(&mut output, &mut io::sink());
            drained.map(drop).map_err(SquashfsError::Process)
        })?;
        let moved = fs::rename(self.directory.join(ROOT), target);
        let bytes = moved.and_then(|()| sanitize(target, self.id.map(|_| 0)));
        bytes.map_err(SquashfsError::Store)
    }

    /// Runs the program with these options while `read` consumes its output.
    fn run(
        &self,
        options: &[&str],
        read: impl FnOnce(ChildStdout) -> Result<(), SquashfsError> + Send,
    ) -> Result<(), SquashfsError> {
        let mut child = self.spawn(options).map_err(SquashfsError::Spawn)?;
        let (output, (done, result)) = (child.stdout.take(), mpsc::channel());
        let consumed = std::thread::scope(|scope| {
            scope.spawn(move || done.send(output.map_or(Ok(()), read)));
            let late = |_| Err(SquashfsError::TimedOut);
            let consumed = result.recv_timeout(TIMEOUT).unwrap_or_else(late);
            if consumed.is_err() {
                let _ = child.kill();
            }
            consumed
        });
        let status = child.wait().map_err(SquashfsError::Process)?;
        consumed?;
        // Exit code 2 reports skipped entries, such as device files.
        if matches!(status.code(), Some(0 | 2)) {
            return Ok(());
        }
        let mut errors = Vec::new();
        let _ = File::open(&self.errors).and_then(|file| file.take(400).read_to_end(&mut errors));
        let errors = String::from_utf8_lossy(&errors);
        let stderr = errors.split_whitespace().collect::<Vec<_>>().join(" ");
        Err(SquashfsError::Failed { status, stderr })
    }

    fn spawn(&self, options: &[&str]) -> io::Result<std::process::Child> {
        // Its user has no permission for the directories above.
        let directory = File::open(&self.directory)?;
        let mut command = Command::new(UNSQUASHFS);
        command
            .args(options)
            .arg(IMAGE)
            .current_dir(format!("/proc/self/fd/{}", directory.as_raw_fd()))
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(&self.errors)?);
        if let Some(id) = self.id {
            command.uid(id).gid(id);
        }
        command.spawn()
    }
}

/// Checks the limits against the lines `MODE OWNER SIZE …` of a listing, before anything is written.
fn check_size(listing: impl Read, limits: LayerLimits) -> Result<(), SquashfsError> {
    let (mut bytes, mut n_entries) = (0_u64, 0);
    for line in BufReader::new(listing).split(b'\n') {
        let line = line.map_err(SquashfsError::Process)?;
        let line = String::from_utf8_lossy(&line);
        // From the right of the owner, whose names may contain spaces.
        let fields = line
            .split_once('/')
            .map(|(_, rest)| rest.split_whitespace());
        let size = fields.and_then(|fields| fields.skip(1).find_map(|field| field.parse().ok()));
        if line.starts_with('-') {
            bytes = bytes.saturating_add(size.unwrap_or(u64::MAX));
        }
        n_entries += 1;
        if bytes > limits.bytes {
            return Err(too_large(limits));
        }
        if n_entries > limits.entries {
            return Err(SquashfsError::TooManyFiles {
                max: limits.entries,
            });
        }
    }
    Ok(())
}

pub(crate) fn too_large(limits: LayerLimits) -> SquashfsError {
    SquashfsError::TooLarge { max: limits.bytes }
}

/// Gives a tree to `owner`, removes special files and setuid bits, and returns the size of its
/// files. A directory is taken over before it is listed, so its entries cannot be swapped.
fn sanitize(root: &Path, owner: Option<u32>) -> io::Result<u64> {
    if !fs::symlink_metadata(root)?.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    let (mut pending, mut bytes) = (vec![root.to_owned()], 0);
    while let Some(path) = pending.pop() {
        let found = fs::symlink_metadata(&path)?;
        lchown(&path, owner, owner)?;
        if found.is_dir() {
            fs::set_permissions(&path, Permissions::from_mode(0o755))?;
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        } else if found.is_file() {
            let mode = if found.mode() & 0o111 == 0 {
                0o644
            } else {
                0o755
            };
            fs::set_permissions(&path, Permissions::from_mode(mode))?;
            bytes += found.len() / found.nlink().max(1);
        } else if !found.is_symlink() {
            fs::remove_file(&path)?;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_is_checked_against_both_limits() {
        let listing = "drwxr-xr-x root/root 4096 2026-01-01 00:00 squashfs-root\n\
                       -rw-r--r-- 7/domain users 60 2026-01-01 00:00 squashfs-root/a 5\n\
                       -rwxr-xr-x root/100 40 2026-01-01 00:00 squashfs-root/b\n";
        let check = |bytes, entries| check_size(listing.as_bytes(), LayerLimits { bytes, entries });
        check(100, 3).unwrap();
        assert!(
            check(99, 3)
                .unwrap_err()
                .to_string()
                .contains("--images-max")
        );
        assert!(
            check(100, 2)
                .unwrap_err()
                .to_string()
                .contains("more than 2 files")
        );
    }
}
