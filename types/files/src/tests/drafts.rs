//! The names, modes and system calls of a replacement.

use std::fs::{self, File, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;
use std::process::Command;

use super::{crashes_of, names_in};
use crate::internal::{Draft, FileMode, create_once, is_draft, replace, replace_unsynced};

#[test]
fn a_crash_at_any_step_leaves_a_whole_file_and_a_draft_that_the_next_write_removes() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, "old").unwrap();
    let write = || replace(&path, b"new", FileMode::Umask).unwrap();
    let images = crashes_of(directory.path(), write);
    assert_eq!(images.len(), 3);
    for image in images {
        for (name, contents, _) in image {
            assert!(is_draft(&name) || contents == b"old" || contents == b"new");
            fs::write(directory.path().join(name), contents).unwrap();
        }
        write();
        assert_eq!(names_in(directory.path()), ["file"]);
    }
}

#[test]
fn a_dropped_draft_and_a_failed_commit_leave_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("taken");
    fs::create_dir(&path).unwrap();
    drop(Draft::create(&path, FileMode::Private).unwrap());
    let error = replace(&path, b"new", FileMode::Private).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::IsADirectory);
    assert_eq!(names_in(directory.path()), ["taken"]);
}

#[test]
fn a_secret_is_never_written_to_a_file_that_others_could_open() {
    let directory = tempfile::tempdir().unwrap();
    let (path, left) = (
        directory.path().join("key"),
        directory.path().join(".key.0.part"),
    );
    fs::write(&left, "").unwrap();
    fs::set_permissions(&left, Permissions::from_mode(0o666)).unwrap();
    let (mut reader, mut seen) = (File::open(&left).unwrap(), String::new());
    let mut draft = Draft::create(&path, FileMode::Private).unwrap();
    assert_eq!(draft.path(), left);
    assert_eq!(fs::metadata(&left).unwrap().mode() & 0o777, 0o600);
    draft.write_all(b"secret").unwrap();
    draft.commit().unwrap();
    reader.read_to_string(&mut seen).unwrap();
    assert_eq!(seen, "");
}

#[test]
fn a_draft_in_an_open_directory_follows_no_link() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    fs::write(file("other"), "kept").unwrap();
    for name in [".out", ".out.0.part"] {
        symlink("other", file(name)).unwrap();
    }
    let opened = File::open(directory.path()).unwrap();
    let mut draft = Draft::create_in(&opened, ".out", FileMode::Private).unwrap();
    draft.write_all(b"new").unwrap();
    draft.commit().unwrap().write_all(b" and more").unwrap();
    assert_eq!(fs::read(file("other")).unwrap(), b"kept");
    assert_eq!(fs::read(file(".out")).unwrap(), b"new and more");
}

#[test]
fn concurrent_writers_all_succeed_and_never_mix_their_contents() {
    let directory = tempfile::tempdir().unwrap();
    let path = &directory.path().join("n".repeat(255));
    std::thread::scope(|scope| {
        for writer in 0..8 {
            scope.spawn(move || {
                for _ in 0..300 {
                    replace_unsynced(path, &[writer; 5000], FileMode::Umask).unwrap();
                    let read = fs::read(path).unwrap();
                    assert_eq!(read, [read[0]; 5000]);
                }
            });
        }
    });
    assert_eq!(names_in(directory.path()).len(), 1);
}

#[test]
fn a_writer_whose_draft_was_taken_neither_commits_nor_removes_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let draft = Draft::create(&directory.path().join("file"), FileMode::Umask).unwrap();
    fs::remove_file(draft.path()).unwrap();
    fs::write(draft.path(), "half").unwrap();
    draft.commit().unwrap_err();
    assert_eq!(names_in(directory.path()), [".file.0.part"]);
}

#[test]
fn the_first_creation_wins() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("id");
    for id in ["first", "second"] {
        create_once(&path, id.as_bytes(), FileMode::Umask).unwrap();
    }
    assert_eq!(fs::read(&path).unwrap(), b"first");
    assert_eq!(names_in(directory.path()), ["id"]);
}

#[test]
#[ignore = "needs strace"]
fn the_file_is_synced_before_its_rename_and_the_directory_after_it() {
    const TRACED: &str = "ALLOT_TEST_TRACED";
    if std::env::var_os(TRACED).is_some() {
        replace(Path::new("synced"), b"1", FileMode::Private).unwrap();
        replace_unsynced(Path::new("unsynced"), b"2", FileMode::Umask).unwrap();
        create_once(Path::new("once"), b"3", FileMode::Umask).unwrap();
    } else {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().canonicalize().unwrap();
        let mut strace = Command::new("strace");
        strace.args(["-fy", "-o", "trace", "-e", "trace=/sync|rename|^link"]);
        strace.arg(std::env::current_exe().unwrap());
        strace.args(["--ignored", "the_file_is_synced_before_its_rename"]);
        let ended = strace.env(TRACED, "1").current_dir(&directory).output();
        let ended = ended.expect("this test needs strace");
        assert!(ended.status.success(), "{ended:?}");
        let trace = fs::read_to_string(directory.join("trace")).unwrap();
        let trace = trace.replace(directory.to_str().unwrap(), "DIR");
        let calls: Vec<&str> = trace.lines().filter(|it| it.contains('(')).collect();
        let expected = [
            ("fsync(", "<DIR/.synced.0.part>"),
            ("rename", "\"synced\""),
            ("fsync(", "<DIR>"),
            ("rename", "\"unsynced\""),
            ("fsync(", "<DIR/.once.0.part>"),
            ("linkat(", "\"once\""),
            ("fsync(", "<DIR>"),
        ];
        assert_eq!(calls.len(), expected.len(), "{trace}");
        for (call, (name, argument)) in calls.iter().zip(expected) {
            assert!(call.contains(name) && call.contains(argument), "{trace}");
        }
    }
}
