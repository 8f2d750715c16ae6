//! Errors of the fetcher.

use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, io};

use allotment_images::web::{WebRequestError, WebTransportError};
use http::StatusCode;
use nix::errno::Errno;

use super::extract::ENTRIES_MAX;

/// Why a task's URIs could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchUrisError {
    #[error("cannot open the sandbox: {error}")]
    OpenSandbox { error: io::Error },
    #[error("cannot fetch {uri}: {error}")]
    Uri {
        uri: String,
        error: Box<FetchFileError>,
    },
}

/// Why one file could not be downloaded, copied or unpacked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchFileError {
    #[error(transparent)]
    Read(io::Error),
    #[error(transparent)]
    Write(#[from] FetchWriteError),
    #[error(
        "the scheme {scheme} is not supported; use https://, http://, file:// or an absolute path"
    )]
    UnsupportedScheme { scheme: String },
    #[error("it is neither an absolute path nor a URI with a scheme")]
    RelativePath,
    #[error("cannot start a thread: {error}")]
    StartThread { error: io::Error },
    #[error("processing was aborted: the file is malformed")]
    Aborted,
    #[error("cannot act as the task's user: {}", errno.desc())]
    SwitchUser { errno: Errno },
    #[error("it has at least {size} bytes, and the limit is {size_max}; raise --fetch-size-max")]
    TooLarge { size: u64, size_max: u64 },
    #[error("it is not a regular file; specify a file, or an archive of the directory")]
    NotRegularFile,
    #[error("it is in /proc or its links form a loop; name a file on a disk")]
    InProc,
    #[error("only {copied} of {size} bytes could be read")]
    ShortRead { copied: u64, size: u64 },
    #[error(
        "its output file {name:?} is not a path inside the sandbox; give a relative one without \
         `..`"
    )]
    OutputOutsideSandbox { name: String },
    #[error("its output file {name:?} would overwrite the task's stdout or stderr; rename it")]
    OutputIsStdio { name: String },
    #[error(transparent)]
    Request(#[from] WebRequestError),
    #[error("the server returned {status}")]
    Status { status: StatusCode },
    #[error("the server sent no data for {stall_timeout:?} after {received} bytes")]
    Stalled {
        stall_timeout: Duration,
        received: u64,
    },
    #[error("{error} after {received} bytes")]
    Receive {
        error: WebTransportError,
        received: u64,
    },
    #[error("{error} after {received} bytes")]
    WriteDownload {
        error: FetchWriteError,
        received: u64,
    },
    #[error(
        "its {archive_len} bytes unpack to at least {written}, which looks like a decompression \
         bomb"
    )]
    DecompressionBomb { archive_len: u64, written: u64 },
    #[error("it has more than {ENTRIES_MAX} entries")]
    TooManyEntries,
    #[error("the sandbox cannot be opened: {}", errno.desc())]
    OpenSandbox { errno: Errno },
    #[error("the archive is corrupt: {error}")]
    CorruptTar { error: io::Error },
    #[error("the archive is corrupt: {error}")]
    CorruptZip { error: zip::result::ZipError },
    #[error("its entry {:?} {error}", path.display().to_string())]
    Entry {
        path: PathBuf,
        error: ArchiveEntryError,
    },
}

/// Why an archive entry could not be unpacked. The text follows the name of the entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveEntryError {
    #[error(transparent)]
    ReadLink(io::Error),
    #[error(transparent)]
    Write(#[from] FetchWriteError),
    #[error("has the unsupported type {kind:?}")]
    UnsupportedType { kind: tar::EntryType },
    #[error("is corrupt after {written} bytes: {error}")]
    Corrupt { written: u64, error: io::Error },
    #[error("is a link to {to}, outside the sandbox")]
    LinkOutside { to: PathBuf },
    #[error("is a link to the sandbox itself")]
    LinkToSandbox,
    #[error("is outside the sandbox")]
    Outside,
    #[error("would overwrite the task's stdout or stderr")]
    IsStdio,
    #[error("has the setuid or setgid bit")]
    SetId,
    #[error("resolves outside the sandbox through a link")]
    OutsideThroughLink,
    #[error("cannot be created: {}", errno.desc())]
    Create { errno: Errno },
}

/// A fetched file could not be written. The text gives advice if the disk is full.
#[derive(Debug, thiserror::Error)]
pub(crate) struct FetchWriteError(pub(super) io::Error);

impl fmt::Display for FetchWriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(error) = self;
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                write!(f, "{error}; free space on the agent's disk")
            }
            _ => error.fmt(f),
        }
    }
}
