//! The files that a template names: the code of functions, and submit files.
//!
//! This is the only module of the crate that reads the disk.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use allotment_framework_sdk::types::text::{self, TextError};
use allotment_functions::archive::{self, Packer};

use super::context::TemplateContext;
use crate::placeholder;

/// Stands for code that cannot be packed.
const NO_HASH: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// One source of a function's files. Later ones replace the files of earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum CodePart {
    /// A directory, a single file, or a finished archive.
    Path(PathBuf),
    /// A layer's directory, of which `python` and `nodejs/node_modules` are taken.
    Layer(PathBuf),
    /// A file's name and its text.
    Inline {
        /// The path in the archive.
        name: String,
        /// The contents.
        text: String,
    },
}

impl CodePart {
    /// Whether a layer's directory is laid out for Python.
    pub(super) fn has_python(layer: &Path) -> bool {
        layer.join("python").is_dir()
    }
}

/// Why a function's code cannot be packed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CodePackError {
    /// A part that must be merged is not a directory.
    #[error(
        "{} is not a directory; layers are merged only from and into directories",
        path.display()
    )]
    NotADirectory {
        /// The part's path.
        path: PathBuf,
    },
    /// A layer has no packages.
    #[error(
        "the layer {} has neither python/ nor nodejs/node_modules/; build it first",
        path.display()
    )]
    EmptyLayer {
        /// The layer's directory.
        path: PathBuf,
    },
    /// The packer cannot read a file, or the archive is too large.
    #[error("{0:#}")]
    Archive(anyhow::Error),
}

/// Why a template, an inputs file or a submit file cannot be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TemplateFileError {
    /// Opening or reading the file failed.
    #[error("cannot read {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The file exceeds the size limit.
    #[error("cannot read {}: it is larger than {len_max} bytes; split it", path.display())]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The limit in bytes.
        len_max: usize,
    },
    /// The file is not text.
    #[error("cannot read {}: {error}", path.display())]
    NotText {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: TextError,
    },
}

/// The hash of each list of parts, so that functions with the same code are packed once.
pub(super) type PackedCodeHashes = BTreeMap<Vec<CodePart>, Result<String, CodePackError>>;

/// The zip archive of these parts.
///
/// # Errors
/// A file cannot be read, or the archive is too large.
pub fn pack(parts: &[CodePart]) -> Result<Vec<u8>, CodePackError> {
    let mut sources = Vec::new();
    for part in parts {
        match part {
            CodePart::Path(path) if parts.len() == 1 && !path.is_dir() => {
                return archive::pack(path).map_err(CodePackError::Archive);
            }
            CodePart::Path(path) | CodePart::Layer(path) if !path.is_dir() => {
                return Err(CodePackError::NotADirectory { path: path.clone() });
            }
            CodePart::Path(path) => sources.push(("", path.clone())),
            CodePart::Layer(path) => {
                let known = [("", "python"), ("node_modules", "nodejs/node_modules")];
                let known = known.map(|(name, inner)| (name, path.join(inner)));
                if !known.iter().any(|(_, it)| it.is_dir()) {
                    return Err(CodePackError::EmptyLayer { path: path.clone() });
                }
                let versions = fs::read_dir(path.join("python/lib"))
                    .into_iter()
                    .flatten()
                    .flatten();
                let mut packages: Vec<_> = versions
                    .map(|it| ("", it.path().join("site-packages")))
                    .collect();
                packages.sort();
                sources.extend(
                    known
                        .into_iter()
                        .chain(packages)
                        .filter(|(_, it)| it.is_dir()),
                );
            }
            CodePart::Inline { .. } => {}
        }
    }
    let fill = |packer: &mut Packer| {
        sources
            .iter()
            .try_for_each(|(name, path)| packer.add_path(name, path))?;
        // A function's own code is its last part.
        if let Some(CodePart::Inline { name, text }) = parts.last() {
            packer.add_bytes(name, text.clone().into_bytes(), false);
        }
        Ok(())
    };
    Packer::with_packages_bytecode(fill).map_err(CodePackError::Archive)
}

/// The text of a file, however it was saved.
///
/// # Errors
/// It cannot be read, is not text, or is longer than `len_max`.
pub fn read_text(path: &Path, len_max: usize) -> Result<String, TemplateFileError> {
    let owned = || path.to_owned();
    let mut bytes = Vec::new();
    let read =
        fs::File::open(path).and_then(|file| file.take(len_max as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| TemplateFileError::Read {
        path: owned(),
        error,
    })? > len_max
    {
        return Err(TemplateFileError::TooLarge {
            path: owned(),
            len_max,
        });
    }
    let text =
        text::decode_with_comments(&bytes, "#").map_err(|error| TemplateFileError::NotText {
            path: owned(),
            error,
        })?;
    Ok(text.into_owned())
}

impl TemplateContext {
    /// A path of the template's machine. Anything else blocks the apply.
    pub(super) fn local(&self, line: usize, location: &str) -> Option<PathBuf> {
        if location.contains("://") {
            self.block(
                line,
                format!("the code is at {location:.200}; download it, and give its local path"),
            );
        } else if placeholder::has_secret(location) {
            self.refuse(line, "a path cannot be secret");
        } else if !placeholder::is_missing(location) {
            let file = self.file.borrow();
            let directory = file.as_deref().and_then(Path::parent);
            return Some(directory.unwrap_or(&self.settings.directory).join(location));
        }
        None
    }

    /// The hash of a function's code. `None`: a part is unavailable, and that was reported.
    pub(super) fn hash(&self, line: usize, parts: Option<Vec<CodePart>>) -> String {
        let mut archives = self.archives.borrow_mut();
        let hash = parts.map(|parts| {
            &*archives
                .entry(parts)
                .or_insert_with_key(|parts| Ok(archive::hash(&pack(parts)?)))
        });
        match hash {
            Some(Ok(hash)) => return hash.clone(),
            Some(Err(error)) => self.block(line, error.to_string()),
            None => {}
        }
        NO_HASH.to_owned()
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::CodePart as Part;
