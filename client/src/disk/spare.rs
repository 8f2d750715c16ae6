//! A second copy of a component's credentials, without which it could not reach the peers that
//! repair everything else. It blocks.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::Path;
use std::time::SystemTime;

use allotment_security::credentials::Material;
use serde::{Deserialize, Serialize};

/// A certificate that differs in more bytes is another one.
const DAMAGED_BYTES_MAX: usize = 4;

/// One version of a credentials file.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
struct CredentialsVersion {
    text: String,
    modified: SystemTime,
}

/// Restores a damaged credentials file from `NAME.spare` beside it, and returns whether it did.
/// Otherwise it brings that copy up to date. Deleting the file also deletes the copy.
///
/// # Errors
/// The file cannot be opened, or one of the two cannot be written.
pub fn repair_credentials(path: &Path) -> io::Result<bool> {
    let spare_path = path.with_added_extension("spare");
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let _maybe_missing = fs::remove_file(&spare_path);
            return Ok(false);
        }
        opened => opened?,
    };
    let mut found = CredentialsVersion {
        text: String::new(),
        modified: file.metadata()?.modified()?,
    };
    let _invalid_below = file.read_to_string(&mut found.text);
    let spare = CredentialsVersion::read(&spare_path);
    if spare.as_ref() == Some(&found) {
        return Ok(false);
    }
    let was_written = spare
        .as_ref()
        .is_none_or(|it| it.modified != found.modified);
    let old = spare.and_then(|it| Material::from_pem(&it.text).ok());
    let is_intended = |new: Material| {
        (old.as_ref())
            .is_none_or(|old| is_renewed(&new, old) || (was_written && is_edited(&new, old)))
    };
    if Material::from_pem(&found.text).is_ok_and(is_intended) {
        return found.write(&spare_path).map(|()| false);
    }
    let Some(old) = old else {
        return Ok(false);
    };
    old.write(path)?;
    (found.text, found.modified) = (old.to_pem(), fs::metadata(path)?.modified()?);
    found.write(&spare_path).map(|()| true)
}

/// A renewal or a new enrollment changes the whole certificate.
fn is_renewed(new: &Material, old: &Material) -> bool {
    let Some((new, old)) = new.chain.first().zip(old.chain.first()) else {
        return old.chain.is_empty();
    };
    let n_different = new.iter().zip(old.iter()).filter(|(a, b)| a != b).count();
    n_different > DAMAGED_BYTES_MAX
}

/// Without a renewal, only the comments change, such as the list of masters, or a CA is added.
fn is_edited(new: &Material, old: &Material) -> bool {
    (&new.key, &new.chain) == (&old.key, &old.chain)
        && old.roots.iter().all(|it| new.roots.contains(it))
}

impl CredentialsVersion {
    fn checksum(&self) -> u32 {
        crc32fast::hash(&serde_json::to_vec(self).unwrap_or_default())
    }

    fn read(path: &Path) -> Option<Self> {
        let (checksum, version): (u32, Self) =
            serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        (version.checksum() == checksum).then_some(version)
    }

    fn write(&self, path: &Path) -> io::Result<()> {
        // Only its owner can read a temporary file.
        let mut draft = tempfile::NamedTempFile::new_in(path.with_file_name("."))?;
        draft.write_all(&serde_json::to_vec(&(self.checksum(), self))?)?;
        draft.as_file().sync_all()?;
        Ok(draft.persist(path).map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use allotment_security::credentials::Key;
    use allotment_security::{Authority, Identity, Leaf, PrincipalKind};
    use allotment_types::Timestamp;

    use super::*;

    fn issue() -> Material {
        let (now, life) = (Timestamp::from_secs(1 << 30), Duration::from_secs(3600));
        let (authority, key) = (Authority::make(now).unwrap(), Key::make().unwrap());
        let identity = Identity {
            cluster: "c".to_owned(),
            kind: PrincipalKind::Program,
            name: "batch".to_owned(),
        };
        let leaf = Leaf {
            public_key: key.public(),
            identity: &identity,
            hosts: &[],
        };
        Material {
            chain: vec![authority.sign(&leaf, now, life).unwrap()],
            key: key.into_private(),
            roots: vec![authority.certificate().clone()],
            masters: vec!["node1:5050".to_owned()],
            valid: (now, now + life),
        }
    }

    #[test]
    fn a_flipped_bit_or_a_cut_anywhere_is_repaired() {
        let (directory, material) = (tempfile::tempdir().unwrap(), issue());
        let (path, text) = (directory.path().join("a.pem"), material.to_pem());
        material.write(&path).unwrap();
        assert!(!repair_credentials(&path).unwrap());
        for at in (0..text.len()).step_by(23) {
            let mut flipped = text.clone().into_bytes();
            flipped[at] ^= 1 << (at % 8);
            for damaged in [&flipped[..], &flipped[..at]] {
                let modified = fs::metadata(&path).unwrap().modified().unwrap();
                fs::write(&path, damaged).unwrap();
                File::open(&path).unwrap().set_modified(modified).unwrap();
                assert!(repair_credentials(&path).unwrap(), "{at}");
                assert_eq!(fs::read_to_string(&path).unwrap(), text);
            }
        }
    }

    #[test]
    fn renewed_edited_and_deleted_credentials_stay_so() {
        let (directory, first) = (tempfile::tempdir().unwrap(), issue());
        let path = directory.path().join("a.pem");
        let edited = Material {
            masters: vec!["node3:5050".to_owned()],
            ..first.clone()
        };
        for (second, material) in (0..).zip([first, edited, issue()]) {
            material.write(&path).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            File::open(&path).unwrap().set_modified(time).unwrap();
            assert!(!repair_credentials(&path).unwrap());
            fs::write(&path, [0; 100]).unwrap();
            assert!(repair_credentials(&path).unwrap());
            assert_eq!(Material::read(&path).unwrap(), material);
        }
        fs::remove_file(&path).unwrap();
        assert!(!repair_credentials(&path).unwrap());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}
