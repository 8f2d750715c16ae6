//! The files that a template names: the code of functions, and submit files.
//!
//! This is the only module of the crate that reads the disk.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use allotment_framework_sdk::types::text;
use allotment_functions::archive::{self, Packer};

use super::context::Context;
use crate::placeholder;

/// Stands for code that cannot be packed.
const NO_HASH: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// One source of a function's files. Later ones replace the files of earlier ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// A directory, a single file, or a finished archive.
    Path(PathBuf),
    /// A layer's directory, of which `python` and `nodejs/node_modules` are taken.
    Layer(PathBuf),
    /// A file's name and its text.
    Inline(String, String),
}

impl Part {
    /// Whether a layer's directory is laid out for Python.
    pub(super) fn has_python(layer: &Path) -> bool {
        layer.join("python").is_dir()
    }
}

/// The hash of each list of parts, so that functions with the same code are packed once.
pub(super) type Archives = BTreeMap<Vec<Part>, Result<String, String>>;

/// The zip archive of these parts.
///
/// # Errors
/// A file cannot be read, or the archive is too large.
pub fn pack(parts: &[Part]) -> Result<Vec<u8>, String> {
    let mut packer = Packer::without_bytecode();
    for part in parts {
        let added = match part {
            Part::Path(path) if parts.len() == 1 && !path.is_dir() => {
                return archive::pack(path).map_err(|error| format!("{error:#}"));
            }
            Part::Path(path) | Part::Layer(path) if !path.is_dir() => {
                return Err(format!(
                    "{} is not a directory; layers are merged only from and into directories",
                    path.display()
                ));
            }
            Part::Path(path) => packer.add_path("", path),
            Part::Layer(path) => {
                let known = [("", "python"), ("node_modules", "nodejs/node_modules")];
                let known = known.map(|(name, inner)| (name, path.join(inner)));
                let mut found: Vec<_> = known.into_iter().filter(|(_, it)| it.is_dir()).collect();
                if found.is_empty() {
                    return Err(format!(
                        "the layer {} has neither python/ nor nodejs/node_modules/; build it first",
                        path.display()
                    ));
                }
                let versions = fs::read_dir(path.join("python/lib"))
                    .into_iter()
                    .flatten()
                    .flatten();
                let mut packages: Vec<_> = versions
                    .map(|it| ("", it.path().join("site-packages")))
                    .collect();
                packages.sort();
                found.extend(packages.into_iter().filter(|(_, it)| it.is_dir()));
                found
                    .iter()
                    .try_for_each(|(name, path)| packer.add_path(name, path))
            }
            Part::Inline(name, text) => {
                packer.add_bytes(name, text.clone().into_bytes(), false);
                Ok(())
            }
        };
        added.map_err(|error| format!("{error:#}"))?;
    }
    packer.finish().map_err(|error| format!("{error:#}"))
}

/// The text of a file, however it was saved.
///
/// # Errors
/// It cannot be read, is not text, or is longer than `len_max`.
pub fn read_text(path: &Path, len_max: usize) -> Result<String, String> {
    let failed = |why: String| format!("cannot read {}: {why}", path.display());
    let mut bytes = Vec::new();
    let read =
        fs::File::open(path).and_then(|file| file.take(len_max as u64 + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(error.to_string()))? > len_max {
        return Err(failed(format!(
            "it is larger than {len_max} bytes; split it"
        )));
    }
    let text =
        text::decode_with_comments(&bytes, "#").map_err(|error| failed(error.to_string()))?;
    Ok(text.into_owned())
}

impl Context {
    /// A path of the template's machine. Anything else blocks the apply.
    pub(super) fn local(&self, line: usize, place: &str) -> Option<PathBuf> {
        if place.contains("://") {
            self.block(
                line,
                format!("the code is at {place:.200}; download it, and give its local path"),
            );
        } else if placeholder::has_secret(place) {
            self.refuse(line, "a path cannot be secret");
        } else if !placeholder::is_missing(place) {
            return Some(self.settings.directory.join(place));
        }
        None
    }

    /// The hash of a function's code. `None`: a part is unavailable, and that was reported.
    pub(super) fn hash(&self, line: usize, parts: Option<Vec<Part>>) -> String {
        let mut archives = self.archives.borrow_mut();
        let hash = parts.map(|parts| {
            &*archives
                .entry(parts)
                .or_insert_with_key(|parts| Ok(archive::hash(&pack(parts)?)))
        });
        match hash {
            Some(Ok(hash)) => return hash.clone(),
            Some(Err(why)) => self.block(line, why),
            None => {}
        }
        NO_HASH.to_owned()
    }
}
