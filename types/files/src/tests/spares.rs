//! How a difference between a file and its spare is decided.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use super::{at, damage, put, repair, time_of};
use crate::internal::{
    Verdict, keep_earlier, read_spare, repair_from_spare, repair_irreplaceable, replace_with_spare,
    write_spare,
};

#[test]
fn the_verdict_and_the_time_decide_and_the_number_of_changed_bytes_does_not() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    for (verdict, is_written, is_restored) in [
        (Verdict::Invalid, false, true),
        (Verdict::Invalid, true, true),
        (Verdict::Plausible, false, true),
        (Verdict::Plausible, true, false),
        (Verdict::Authentic, false, false),
        (Verdict::Authentic, true, false),
    ] {
        for found in ["012345678X", "XXXXX56789", "something else"] {
            replace_with_spare(&path, b"0123456789").unwrap();
            put(
                &path,
                found,
                if is_written { at(1) } else { time_of(&path) },
            );
            let repaired = repair_from_spare(&path, |new, old| {
                assert_eq!((new, old), (found.as_bytes(), Some(&b"0123456789"[..])));
                verdict
            });
            assert_eq!(repaired.unwrap(), is_restored, "{verdict:?} {found}");
            let expected = if is_restored { "0123456789" } else { found };
            assert_eq!(fs::read_to_string(&path).unwrap(), expected);
        }
    }
}

#[test]
fn an_operator_can_put_back_the_previous_file_with_its_time() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    put(&path, "first", at(1));
    replace_with_spare(&path, b"second").unwrap();
    put(&path, "first", at(1));
    assert!(!repair(&path).unwrap());
    assert_eq!(fs::read(&path).unwrap(), b"first");
}

#[test]
fn a_file_stays_protected_after_its_time_has_changed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    replace_with_spare(&path, b"first").unwrap();
    put(&path, "first", at(1));
    assert!(!repair(&path).unwrap());
    damage(&path, "fir5t");
    assert!(repair(&path).unwrap());
    for name in ["file", "file.spare"] {
        let mode = fs::metadata(directory.path().join(name)).unwrap().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
}

#[test]
fn a_spare_with_any_flipped_bit_or_cut_is_not_read() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("value.spare");
    write_spare(&path, b"value").unwrap();
    assert_eq!(read_spare(&path).unwrap(), b"value");
    let whole = fs::read(&path).unwrap();
    for bit in 0..whole.len() * 8 {
        let mut flipped = whole.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        for damaged in [&flipped[..], &whole[..bit / 8]] {
            fs::write(&path, damaged).unwrap();
            assert_eq!(read_spare(&path), None, "{bit}");
        }
    }
}

#[test]
fn earlier_contents_are_kept_once_and_past_an_unreadable_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::create_dir(directory.path().join("file.old.1")).unwrap();
    for (contents, name) in [
        ("a", "file.old.2"),
        ("b", "file.old.3"),
        ("a\n", "file.old.2"),
    ] {
        let kept = keep_earlier(&path, contents.as_bytes()).unwrap();
        assert_eq!(kept, directory.path().join(name));
        assert_eq!(fs::read_to_string(&kept).unwrap(), contents.trim());
        assert_eq!(fs::metadata(&kept).unwrap().mode() & 0o777, 0o600);
    }
}

#[test]
fn the_damaged_spare_of_a_missing_irreplaceable_file_is_kept() {
    let directory = tempfile::tempdir().unwrap();
    let [path, spare, kept] =
        ["file", "file.spare", "file.old.1"].map(|it| directory.path().join(it));
    replace_with_spare(&path, b"the last copy").unwrap();
    let mut bytes = fs::read(&spare).unwrap();
    bytes[1] ^= 1;
    fs::write(&spare, &bytes).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(!repair_irreplaceable(&path, |_, _| Verdict::Plausible).unwrap());
    assert_eq!(fs::read(kept).unwrap(), bytes);
}
