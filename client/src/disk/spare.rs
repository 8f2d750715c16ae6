//! Verifies a component's credentials, so that they can be repaired from their spare copy. Without
//! them it could not reach the peers that repair everything else. It blocks.

use std::io;
use std::path::Path;

use allotment_files::internal::{SpareError, Verdict, repair_from_spare};
use allotment_security::Credentials;
use allotment_security::credentials::{CredentialsError, Material};
use allotment_security::verify::{InvalidCertificate, identify};
use allotment_types::Timestamp;

/// Restores a damaged credentials file from `NAME.spare` beside it, and returns whether it did.
/// Otherwise it brings that copy up to date. Deleting the file also deletes the copy.
///
/// # Errors
/// The file cannot be opened, or one of the two cannot be written.
pub fn repair_credentials(path: &Path) -> io::Result<bool> {
    match repair_from_spare(path, verify) {
        Ok(is_repaired) => Ok(is_repaired),
        // Reading the credentials reports what is wrong with them.
        Err(SpareError::NoIntactCopy { .. }) => Ok(false),
        Err(SpareError::Io { source, .. }) => Err(source),
    }
}

/// Stores renewed credentials, and brings their spare up to date, because its certificate may soon be
/// rejected. A user's credentials have no spare, and get none.
///
/// # Errors
/// The credentials are invalid, or cannot be written.
pub fn store_renewed(
    credentials: &Credentials,
    material: Material,
) -> Result<(), CredentialsError> {
    let renewed = credentials.renew(material);
    if let Some(path) = credentials.file()
        && path.with_added_extension("spare").exists()
    {
        let _retried_by_the_next_check = repair_credentials(path);
    }
    renewed
}

fn verify(found: &[u8], spare: Option<&[u8]>) -> Verdict {
    let parse = |bytes: &[u8]| Material::from_pem(str::from_utf8(bytes).ok()?).ok();
    let Some(new) = parse(found).filter(is_consistent) else {
        return Verdict::Invalid;
    };
    let Some(old) = spare.and_then(parse) else {
        return Verdict::Plausible;
    };
    match (new.chain.first(), old.chain.first()) {
        (None, None) => Verdict::Plausible,
        (None, Some(_)) => Verdict::Invalid,
        // Only a renewal or a new enrollment yields another certificate with a valid signature.
        (Some(leaf), old_leaf) if old_leaf != Some(leaf) => Verdict::Authentic,
        // Without a renewal, only the comments change, such as the list of masters, or a CA is added.
        _ if old.roots.iter().all(|it| new.roots.contains(it)) => Verdict::Plausible,
        _ => Verdict::Invalid,
    }
}

/// Whether the certificate, if there is one, matches the key and is signed by one of the file's CAs.
fn is_consistent(material: &Material) -> bool {
    material.chain.is_empty() || (is_signed(material) && Credentials::new(material.clone()).is_ok())
}

/// Checks the chain at the first moment of its validity, because expiry or a wrong clock is no damage.
fn is_signed(material: &Material) -> bool {
    let mut at = Timestamp::ZERO;
    // Each certificate of the chain can postpone that moment once.
    for _ in 0..=material.chain.len() {
        match identify(&material.chain, &material.roots, at) {
            Err(InvalidCertificate::NotYet { begins, .. }) => at = begins,
            verified => return verified.is_ok(),
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::{Duration, SystemTime};

    use allotment_security::credentials::Key;
    use allotment_security::{Authority, Identity, Leaf, PrincipalKind};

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

    /// Writes a file with a fixed time, as a disk or a program would leave it.
    fn put(path: &Path, material: &Material, second: u64) {
        material.write(path).unwrap();
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        File::open(path).unwrap().set_modified(time).unwrap();
    }

    #[test]
    fn only_a_signed_certificate_with_its_key_is_a_renewal_whatever_the_files_time() {
        let (directory, first, other) = (tempfile::tempdir().unwrap(), issue(), issue());
        let path = directory.path().join("a.pem");
        let mut forged = first.chain[0].to_vec();
        forged.iter_mut().rev().take(16).for_each(|it| *it ^= 1);
        let with = |chain: &[u8], key: &[u8]| Material {
            chain: vec![chain.to_vec().into()],
            key: key.to_vec(),
            ..first.clone()
        };
        for second in [1, 2] {
            for (found, expected) in [
                (with(&forged, &first.key), &first),
                (with(&first.chain[0], &other.key), &first),
                (with(&other.chain[0], &other.key), &first),
                (other.clone(), &other),
            ] {
                put(&path, &first, 1);
                assert!(!repair_credentials(&path).unwrap());
                put(&path, &found, second);
                assert_eq!(repair_credentials(&path).unwrap(), found != *expected);
                assert_eq!(Material::read(&path).unwrap(), *expected);
            }
        }
    }

    #[test]
    fn an_added_ca_stays() {
        let (directory, mut material) = (tempfile::tempdir().unwrap(), issue());
        let path = directory.path().join("a.pem");
        for second in [1, 2] {
            material.roots.extend(issue().roots);
            put(&path, &material, second);
            assert!(!repair_credentials(&path).unwrap());
            assert_eq!(Material::read(&path).unwrap(), material);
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

    #[test]
    fn only_an_existing_spare_follows_a_renewal() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("credentials.pem");
        issue().write(&path).unwrap();
        let credentials = Credentials::read(&path).unwrap();
        store_renewed(&credentials, issue()).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        repair_credentials(&path).unwrap();
        store_renewed(&credentials, issue()).unwrap();
        let renewed = fs::read(&path).unwrap();
        fs::write(&path, "").unwrap();
        assert!(repair_credentials(&path).unwrap());
        assert_eq!(fs::read(&path).unwrap(), renewed);
    }
}
