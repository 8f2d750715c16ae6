//! A checksummed copy of what a master needs to rejoin after damage: its identity, the secret and
//! the other masters' addresses. It blocks.

use std::collections::BTreeMap;
use std::path::Path;

use allotment_client::disk::repair_credentials;
use serde::{Deserialize, Serialize};

use super::data_dir::{IDENTITY_FILE, RegistryError, SECRET_FILE, write_private};

const FILE: &str = "spare.json";
/// A file of the same length that differs in more bytes was replaced on purpose.
const DAMAGED_BYTES_MAX: usize = 4;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SpareCopy {
    /// The contents by file name.
    files: BTreeMap<String, String>,
    other_masters: Vec<String>,
}

impl SpareCopy {
    fn checksum(&self) -> u32 {
        crc32fast::hash(serde_json::json!(self).to_string().as_bytes())
    }

    fn read(directory: &Path) -> Option<Self> {
        let bytes = std::fs::read(directory.join(FILE)).ok()?;
        let (checksum, copy): (u32, Self) = serde_json::from_slice(&bytes).ok()?;
        (copy.checksum() == checksum).then_some(copy)
    }
}

fn is_damaged(found: &[u8], original: &[u8]) -> bool {
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    let n_different = found.iter().zip(original).filter(|(a, b)| a != b).count();
    let is_slightly_off = found.len() == original.len() && n_different <= DAMAGED_BYTES_MAX;
    found != original
        && (is_slightly_off || original.starts_with(found) || !found.iter().all(is_text))
}

/// Restores the files that are damaged, and returns their names.
pub(super) fn repair(directory: &Path) -> Result<Vec<String>, RegistryError> {
    let mut repaired = Vec::new();
    for (name, text) in SpareCopy::read(directory)
        .into_iter()
        .flat_map(|it| it.files)
    {
        let needs_repair = match std::fs::read(directory.join(&name)) {
            Ok(found) => is_damaged(found.trim_ascii_end(), text.as_bytes()),
            Err(error) => error.kind() != std::io::ErrorKind::NotFound,
        };
        if needs_repair {
            write_private(directory, &name, &text)?;
            repaired.push(name);
        }
    }
    for name in [
        super::CERTIFICATE_FILE,
        super::access::cert_renewal::ADMIN_FILE,
    ] {
        match repair_credentials(&directory.join(name)) {
            Ok(is_repaired) => repaired.extend(is_repaired.then(|| name.to_owned())),
            Err(error) => tracing::warn!(%error, name, "cannot keep a spare copy of credentials"),
        }
    }
    Ok(repaired)
}

/// Brings the copy up to date. Call [`repair`] first.
pub(super) fn update(directory: &Path, other_masters: Vec<String>) -> Result<(), RegistryError> {
    let files = [IDENTITY_FILE, SECRET_FILE].into_iter().filter_map(|name| {
        let text = std::fs::read_to_string(directory.join(name)).ok()?;
        Some((name.to_owned(), text.trim_end().to_owned()))
    });
    let copy = SpareCopy {
        files: files.collect(),
        other_masters,
    };
    if SpareCopy::read(directory).as_ref() == Some(&copy) {
        return Ok(());
    }
    write_private(
        directory,
        FILE,
        &serde_json::json!((copy.checksum(), copy)).to_string(),
    )
}

/// The other members when the master last ran, if that is known.
pub(super) fn other_masters(directory: &Path) -> Option<Vec<String>> {
    SpareCopy::read(directory).map(|copy| copy.other_masters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_secret_is_restored_and_a_replaced_one_stays() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(SECRET_FILE);
        for (found, is_restored) in [
            ("0123456789abcdeF\n", true),
            ("01234567", true),
            ("\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0", true),
            ("", true),
            ("0123456789abcdef\r\n", false),
            ("fedcba9876543210\n", false),
        ] {
            std::fs::write(&file, "0123456789abcdef\n").unwrap();
            update(directory.path(), Vec::new()).unwrap();
            std::fs::write(&file, found).unwrap();
            assert_eq!(
                repair(directory.path()).unwrap().len(),
                usize::from(is_restored)
            );
            let expected = if is_restored {
                "0123456789abcdef\n"
            } else {
                found
            };
            assert_eq!(std::fs::read_to_string(&file).unwrap(), expected);
        }
    }
}
