//! The file in which a task explains its exit ([`allotment_proto::groups::EXIT_MESSAGE`]). Blocks.
//!
//! The task owns the sandbox, so no symlink in it is followed.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use allotment_proto::allot::TaskExit;

use crate::spec::{ContainerOutcome, EXIT_MESSAGE_FILES};

/// The limits of Kubernetes.
const MESSAGE_LEN_MAX: u64 = 4096;
const LOG_LEN_MAX: u64 = 2048;
const LOG_LINES_MAX: usize = 80;

/// Creates an empty file in place of the previous run's.
pub(super) fn create(sandbox: &Path, name: &str) -> io::Result<()> {
    let path = sandbox.join(name);
    let _usually_missing =
        allotment_images::remove::remove_all(&path).or_else(|_| fs::remove_file(&path));
    File::create_new(path)?.set_permissions(Permissions::from_mode(0o666))
}

pub(super) fn is_wanted(sandbox: &Path) -> bool {
    EXIT_MESSAGE_FILES
        .iter()
        .any(|name| sandbox.join(name).symlink_metadata().is_ok())
}

/// The run of a program that could not be executed, as the kubelet reports it.
pub(super) fn start_error() -> ContainerOutcome {
    ContainerOutcome::Exited {
        exit: TaskExit {
            code: Some(128),
            ..TaskExit::default()
        },
        out_of_memory: None,
        disk_full: false,
        disk_exceeded: None,
    }
}

/// The message of the container that has just exited, if it left one.
pub(super) fn read(sandbox: &Path, has_failed: bool) -> Option<String> {
    let [plain, with_fallback] = EXIT_MESSAGE_FILES.map(|name| sandbox.join(name));
    let message = tail(&plain, MESSAGE_LEN_MAX).or_else(|| {
        let written = tail(&with_fallback, MESSAGE_LEN_MAX)?;
        if !written.is_empty() || !has_failed {
            return Some(written);
        }
        let log = tail(&sandbox.join("stdout"), LOG_LEN_MAX)?;
        let lines: Vec<&str> = log.split_inclusive('\n').collect();
        Some(lines[lines.len().saturating_sub(LOG_LINES_MAX)..].concat())
    });
    message.filter(|message| !message.is_empty())
}

fn tail(path: &Path, len_max: u64) -> Option<String> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let file = File::options()
        .read(true)
        .custom_flags(flags)
        .open(path)
        .ok()?;
    let len = file.metadata().ok().filter(fs::Metadata::is_file)?.len();
    let mut bytes = vec![0; usize::try_from(len.min(len_max)).ok()?];
    file.read_exact_at(&mut bytes, len.saturating_sub(len_max))
        .ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
