//! The spare copies of what a master needs to rejoin after damage: its identity, the secret, its
//! credentials and the other masters' addresses. It blocks.

use std::io;
use std::path::Path;

use allotment_client::disk::repair_credentials;
use allotment_files::internal::{
    Verdict, read_spare, repair_from_spare, repair_irreplaceable, upgrade_master_spare, write_spare,
};
use tracing::warn;

use super::data_dir::{IDENTITY_FILE, LOG_DIRECTORY, MemberIdentity, SECRET_FILE, is_valid_secret};

/// The other masters' addresses, one on each line. Their original is the log.
const MASTERS_SPARE: &str = "masters.spare";

/// Restores the files that are damaged, and returns their names. It updates the other files' spares.
pub(super) fn repair(directory: &Path) -> Vec<&'static str> {
    let mut repaired = Vec::new();
    let mut record = |name: &'static str, result: io::Result<bool>| match result {
        Ok(is_repaired) => repaired.extend(is_repaired.then_some(name)),
        Err(error) => {
            let error: &dyn std::error::Error = &error;
            warn!(error, name, "cannot check a file against its spare copy");
        }
    };
    match upgrade_master_spare(directory, &directory.join(MASTERS_SPARE)) {
        Ok(()) => {
            let has_log = directory.join(LOG_DIRECTORY).exists();
            let identity = directory.join(IDENTITY_FILE);
            record(
                IDENTITY_FILE,
                repair_file(&identity, has_log, verify_identity),
            );
            let secret = directory.join(SECRET_FILE);
            record(SECRET_FILE, repair_file(&secret, has_log, verify_secret));
        }
        Err(error) => warn!(%error, "cannot update the spare copies"),
    }
    for name in [
        super::CERTIFICATE_FILE,
        super::access::cert_renewal::ADMIN_FILE,
    ] {
        record(name, repair_credentials(&directory.join(name)));
    }
    repaired
}

type Verify = fn(&[u8], Option<&[u8]>) -> Verdict;

/// A registry is useless without the file. A directory that has lost both was emptied on purpose.
fn repair_file(path: &Path, has_log: bool, verify: Verify) -> io::Result<bool> {
    let repaired = match has_log || path.try_exists()? {
        true => repair_irreplaceable(path, verify),
        false => repair_from_spare(path, verify),
    };
    repaired.map_err(io::Error::other)
}

fn verify_identity(found: &[u8], _spare: Option<&[u8]>) -> Verdict {
    match serde_json::from_slice::<MemberIdentity>(found) {
        Ok(identity) if identity.id() != 0 => Verdict::Plausible,
        _ => Verdict::Invalid,
    }
}

fn verify_secret(found: &[u8], spare: Option<&[u8]>) -> Verdict {
    let (found, spare) = (found.trim_ascii(), spare.unwrap_or_default().trim_ascii());
    // A file system that loses a file's end may also change its time.
    let is_truncated = found.len() < spare.len() && spare.starts_with(found);
    if is_valid_secret(found) && !is_truncated {
        Verdict::Plausible
    } else {
        Verdict::Invalid
    }
}

/// Stores the other members' addresses, unless they are stored already.
pub(super) fn store_other_masters(directory: &Path, addresses: &[String]) -> io::Result<()> {
    if other_masters(directory).as_deref() == Some(addresses) {
        return Ok(());
    }
    let text = addresses.join("\n");
    write_spare(&directory.join(MASTERS_SPARE), text.as_bytes())
}

/// The other members when the master last ran, if that is known.
pub(super) fn other_masters(directory: &Path) -> Option<Vec<String>> {
    let text = String::from_utf8(read_spare(&directory.join(MASTERS_SPARE))?).ok()?;
    Some(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::time::{Duration, UNIX_EPOCH};

    use allotment_files::internal::replace_with_spare;

    use super::*;

    const SECRET: &str = "0123456789abcdefghij\n";

    #[test]
    fn a_damaged_secret_is_restored_and_a_replaced_one_stays() {
        // A disk leaves the file's time at 1, and a program changes it.
        for (found, second, is_restored) in [
            ("0123456789abcdefghiJ\n", 1, true),
            ("0123456789XXXXXXXXXX\n", 1, true),
            ("01234567", 2, true),
            ("0123456789abcdefgh", 2, true),
            ("\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0", 2, true),
            ("", 2, true),
            ("0123456789abcdefghij\r\n", 2, false),
            ("0123456789abcdefghiJ\n", 2, false),
            ("fedcba9876543210\n", 2, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let file = directory.path().join(SECRET_FILE);
            let n_repairs_after = |text: &str, second| {
                fs::write(&file, text).unwrap();
                let time = UNIX_EPOCH + Duration::from_secs(second);
                File::open(&file).unwrap().set_modified(time).unwrap();
                repair(directory.path()).len()
            };
            assert_eq!(n_repairs_after(SECRET, 1), 0);
            assert_eq!(n_repairs_after(found, second), usize::from(is_restored));
            let expected = if is_restored { SECRET } else { found };
            assert_eq!(fs::read_to_string(&file).unwrap(), expected);
        }
    }

    #[test]
    fn a_deleted_secret_is_restored() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(SECRET_FILE);
        fs::create_dir(directory.path().join(LOG_DIRECTORY)).unwrap();
        fs::write(&file, SECRET).unwrap();
        assert!(repair(directory.path()).is_empty());
        fs::remove_file(&file).unwrap();
        assert_eq!(repair(directory.path()), [SECRET_FILE]);
        assert_eq!(fs::read_to_string(&file).unwrap(), SECRET);
    }

    #[test]
    fn no_edit_discards_an_earlier_secret() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(SECRET_FILE);
        let secrets = [SECRET, "z123456789abcdefghij\n", "another-wrong-secret\n"];
        for (second, secret) in (1..).zip(secrets) {
            fs::write(&file, secret).unwrap();
            let time = UNIX_EPOCH + Duration::from_secs(second);
            File::open(&file).unwrap().set_modified(time).unwrap();
            assert!(repair(directory.path()).is_empty());
        }
        let kept = ["secret.old.1", "secret.old.2", "secret"];
        let kept = kept.map(|name| fs::read_to_string(directory.path().join(name)).unwrap());
        assert_eq!(kept, secrets);
    }

    #[test]
    fn a_deleted_identity_is_restored_only_beside_a_log() {
        let directory = tempfile::tempdir().unwrap();
        let (file, log) = [IDENTITY_FILE, LOG_DIRECTORY]
            .map(|it| directory.path().join(it))
            .into();
        let identity = serde_json::to_vec(&MemberIdentity::new("c", 7, [])).unwrap();
        replace_with_spare(&file, &identity).unwrap();
        fs::create_dir(&log).unwrap();
        fs::remove_file(&file).unwrap();
        assert_eq!(repair(directory.path()), [IDENTITY_FILE]);
        assert_eq!(fs::read(&file).unwrap(), identity);
        fs::remove_dir(&log).unwrap();
        fs::remove_file(&file).unwrap();
        assert!(repair(directory.path()).is_empty() && !file.exists());
    }

    #[test]
    fn no_other_masters_differs_from_unknown_ones() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(other_masters(directory.path()), None);
        for addresses in [vec![], vec!["a:5050".to_owned(), "b:5050".to_owned()]] {
            store_other_masters(directory.path(), &addresses).unwrap();
            assert_eq!(other_masters(directory.path()), Some(addresses));
        }
    }
}
