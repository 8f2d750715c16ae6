//! The spares of release 0.3.0 still repair, and never bring back an older value.

use std::fs;
use std::path::{Path, PathBuf};

use super::{at, crashes_of, damage, names_in, put, repair};
use crate::internal::{SpareError, read_spare, replace_with_spare, upgrade_master_spare};

const CREDENTIALS_SPARE: &str =
    r#"[2643486014,{"text":"key\n","modified":{"secs_since_epoch":100,"nanos_since_epoch":0}}]"#;
const MASTER_SPARE: &str = concat!(
    r#"[521963528,{"files":{"member.json":"{}","secret":"0123456789abcdef"},"other_masters":["a:5050","b:5050"]}]"#,
    "\n"
);
const SECRET: &str = "0123456789abcdef\n";

/// Leaves a master's directory as 0.3.0 does, and returns the path of its secret.
fn run_old_master(directory: &Path) -> PathBuf {
    put(&directory.join("member.json"), "{}\n", at(100));
    put(&directory.join("secret"), SECRET, at(100));
    put(&directory.join("spare.json"), MASTER_SPARE, at(200));
    directory.join("secret")
}

fn upgrade(directory: &Path) {
    upgrade_master_spare(directory, &directory.join("masters.spare")).unwrap();
}

#[test]
fn an_old_spare_of_credentials_repairs_damage_and_yields_to_a_later_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.pem");
    for (found, time, expected) in [
        ("key\n", 100, "key\n"),
        ("kex\n", 100, "key\n"),
        ("\0\0\0\0", 101, "key\n"),
        ("kex\n", 101, "kex\n"),
    ] {
        fs::write(directory.path().join("a.pem.spare"), CREDENTIALS_SPARE).unwrap();
        put(&path, found, at(time));
        assert_eq!(repair(&path).unwrap(), found != expected);
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
    }
}

#[test]
fn an_old_spare_with_a_wrong_checksum_is_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.pem.spare");
    fs::write(&path, CREDENTIALS_SPARE.replace("key", "kex")).unwrap();
    assert_eq!(read_spare(&path), None);
}

#[test]
fn an_old_spare_of_an_agent_is_read_whole() {
    let directory = tempfile::tempdir().unwrap();
    let (path, log) = (directory.path().join("agent.spare"), b"ALLOTCKP\x01\0\0\0");
    fs::write(&path, log).unwrap();
    assert_eq!(read_spare(&path).unwrap(), log);
}

#[test]
fn an_old_spare_of_a_master_repairs_damage_and_yields_to_a_later_file_despite_crashes() {
    for (found, time, expected) in [
        (SECRET, 100, SECRET),
        ("0123456789abcdef", 100, "0123456789abcdef"),
        ("0123456789abcdeF\n", 100, SECRET),
        ("01234XXXXXXXXXXX\n", 100, SECRET),
        ("", 300, SECRET),
        ("0123456789abcdeF\n", 300, "0123456789abcdeF\n"),
    ] {
        let old = tempfile::tempdir().unwrap();
        put(&run_old_master(old.path()), found, at(time));
        for image in crashes_of(old.path(), || upgrade(old.path())) {
            let directory = tempfile::tempdir().unwrap();
            let file = |name: &str| directory.path().join(name);
            for (name, contents, time) in image {
                put(&file(&name), contents, time);
            }
            upgrade(directory.path());
            assert_eq!(repair(&file("secret")).unwrap(), found != expected);
            assert_eq!(fs::read_to_string(file("secret")).unwrap(), expected);
            let masters = read_spare(&file("masters.spare")).unwrap();
            assert_eq!(masters, b"a:5050\nb:5050");
        }
        // Without `spare.json`, a rollback has no outdated value to restore.
        let names = names_in(old.path()).join(" ");
        assert_eq!(
            names,
            "masters.spare member.json member.json.spare secret secret.spare"
        );
    }
}

#[test]
fn a_spare_from_before_a_rollback_is_not_used_after_the_next_upgrade() {
    for is_old_spare_damaged in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        replace_with_spare(&directory.path().join("secret"), b"outdated").unwrap();
        let secret = run_old_master(directory.path());
        damage(&secret, "");
        if is_old_spare_damaged {
            damage(&directory.path().join("spare.json"), "[");
        }
        upgrade(directory.path());
        let repaired = repair(&secret);
        if is_old_spare_damaged {
            assert!(matches!(repaired, Err(SpareError::NoIntactCopy { .. })));
        } else {
            assert!(repaired.unwrap());
            assert_eq!(fs::read_to_string(&secret).unwrap(), SECRET);
        }
    }
}

#[test]
fn damage_that_the_old_release_accepted_during_a_rollback_is_repaired_afterwards() {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    put(&secret, "the-intact-secret\n", at(100));
    assert!(!repair(&secret).unwrap());
    // This changes the secret but not its time, and copies it to `spare.json`.
    run_old_master(directory.path());
    upgrade(directory.path());
    assert!(repair(&secret).unwrap());
    assert_eq!(fs::read_to_string(&secret).unwrap(), "the-intact-secret\n");
}

#[test]
fn a_good_copy_that_is_put_back_with_its_time_is_not_lost() {
    let directory = tempfile::tempdir().unwrap();
    let (secret, kept) = (
        run_old_master(directory.path()),
        directory.path().join("secret.old.1"),
    );
    upgrade(directory.path());
    put(&secret, "the-operator's\n", at(100));
    assert!(repair(&secret).unwrap());
    assert_eq!(fs::read_to_string(&kept).unwrap(), "the-operator's\n");

    put(&secret, fs::read(&kept).unwrap(), at(300));
    assert!(!repair(&secret).unwrap());
    fs::remove_file(&secret).unwrap();
    assert!(!repair(&secret).unwrap() && kept.exists());
}

#[test]
fn a_secret_that_was_replaced_during_a_rollback_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    put(&secret, "the-first-secret\n", at(50));
    assert!(!repair(&secret).unwrap());
    run_old_master(directory.path());
    upgrade(directory.path());
    assert!(!repair(&secret).unwrap());
    let kept = fs::read_to_string(directory.path().join("secret.old.1")).unwrap();
    assert_eq!(kept, "the-first-secret\n");
}
