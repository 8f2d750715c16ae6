//! Chooses where layers are unpacked: in this process, or in a helper that enters a user namespace
//! first, which only a single-threaded process can do.

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::num::ParseIntError;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;

use crate::layer::{self, AppliedLayer, LayerError, LayerLimits, UnpackPrivileges};

/// The process that unpacks layers.
#[derive(Debug, Clone)]
pub enum LayerUnpacker {
    /// This process, which is root.
    InProcess,
    /// A helper program with its leading arguments. It calls [`serve`] with the remaining ones once
    /// it is root of a user namespace.
    Program(Arc<[OsString]>),
}

/// Why a [`LayerUnpacker`] is not ready, or did not unpack a layer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UnpackerError {
    /// Unpacking failed in this process.
    #[error(transparent)]
    Layer(#[from] LayerError),
    /// The unpacker program reported an error.
    #[error("{message}")]
    Reported {
        /// The text that it sent.
        message: String,
    },
    /// The command is empty.
    #[error("no unpacker command is configured; this is a bug")]
    NoCommand,
    /// The program did not start.
    #[error("cannot start the unpacker: {0}")]
    Spawn(io::Error),
    /// The program exited without a response.
    #[error("the unpacker exited early ({status})")]
    ExitedEarly {
        /// Its exit status.
        status: ExitStatus,
    },
    /// The program reported success without a layer.
    #[error("nothing was unpacked; this is a bug")]
    NothingUnpacked,
    /// The program received too few arguments.
    #[error("the arguments for unpacking it are incomplete; this is a bug")]
    MissingArguments,
    /// The program received a limit that is not a number.
    #[error(transparent)]
    InvalidLimit(ParseIntError),
    /// The program cannot read its standard input.
    #[error("cannot read the layer from standard input: {0}")]
    Stdin(io::Error),
}

impl LayerUnpacker {
    /// As [`layer::apply`]. Blocks.
    pub(crate) fn apply(
        &self,
        archive: File,
        layers: &Path,
        below: &[String],
        name: &str,
        limits: LayerLimits,
    ) -> Result<AppliedLayer, UnpackerError> {
        let words = match self {
            Self::InProcess => {
                return Ok(layer::apply(
                    archive,
                    layers,
                    below,
                    name,
                    (limits, UnpackPrivileges::Root),
                )?);
            }
            Self::Program(words) => words,
        };
        let mut arguments: Vec<OsString> = vec![
            limits.bytes.to_string().into(),
            limits.entries.to_string().into(),
        ];
        arguments.extend([layers.into(), name.into()]);
        arguments.extend(below.iter().map(OsString::from));
        let applied = run_helper(words, &arguments, Stdio::from(archive))?;
        applied.ok_or(UnpackerError::NothingUnpacked)
    }

    /// Checks that layers can be unpacked. Blocks.
    ///
    /// # Errors
    /// The reason for the failure.
    pub fn is_ready(&self) -> Result<(), UnpackerError> {
        match self {
            Self::InProcess => Ok(()),
            Self::Program(words) => run_helper(words, &[], Stdio::null()).map(drop),
        }
    }
}

/// Runs the helper command `words` with these arguments, and returns its result.
fn run_helper(
    words: &[OsString],
    arguments: &[OsString],
    input: Stdio,
) -> Result<Option<AppliedLayer>, UnpackerError> {
    let (program, first) = words.split_first().ok_or(UnpackerError::NoCommand)?;
    let done = Command::new(program)
        .args(first)
        .args(arguments)
        .stdin(input)
        .stderr(Stdio::inherit())
        .output();
    let done = done.map_err(UnpackerError::Spawn)?;
    let answer: Result<Option<AppliedLayer>, String> = serde_json::from_slice(&done.stdout)
        .map_err(|_| UnpackerError::ExitedEarly {
            status: done.status,
        })?;
    answer.map_err(|message| UnpackerError::Reported { message })
}

/// The helper's entry point: if this process is `ready`, unpacks the layer on standard input as
/// `arguments` specify.
///
/// The result is written to standard output. Without arguments, it only reports whether the process
/// is ready.
///
/// # Errors
/// The result cannot be written.
pub fn serve(ready: Result<(), impl Display>, arguments: &[OsString]) -> io::Result<()> {
    let apply = || match arguments {
        [] => Ok(None),
        [bytes, entries, layers, name, below @ ..] => {
            serve_one((bytes, entries), layers, name, below).map(Some)
        }
        _ => Err(UnpackerError::MissingArguments),
    };
    let applied = match ready {
        Ok(()) => apply().map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    serde_json::to_writer(io::stdout().lock(), &applied).map_err(io::Error::from)
}

fn serve_one(
    (bytes, entries): (&OsStr, &OsStr),
    layers: &OsStr,
    name: &OsStr,
    below: &[OsString],
) -> Result<AppliedLayer, UnpackerError> {
    let text = |word: &OsStr| String::from_utf8_lossy(word.as_bytes()).into_owned();
    let number = |word: &OsStr| {
        text(word)
            .parse::<u64>()
            .map_err(UnpackerError::InvalidLimit)
    };
    let limits = LayerLimits {
        bytes: number(bytes)?,
        entries: number(entries)?,
    };
    let archive = io::stdin().as_fd().try_clone_to_owned();
    let archive = File::from(archive.map_err(UnpackerError::Stdin)?);
    let below: Vec<String> = below.iter().map(|word| text(word)).collect();
    let rights = (limits, UnpackPrivileges::User);
    let applied = layer::apply(archive, Path::new(layers), &below, &text(name), rights);
    Ok(applied?)
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::LayerUnpacker as Unpacker;
