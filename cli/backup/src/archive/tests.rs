use super::*;
use crate::manifest::BackupPart;

/// A path that does not fit into a tar header.
fn long_path() -> String {
    format!("batch/files/{}", "n".repeat(200))
}

fn sample(format: u32) -> (Vec<u8>, BackupManifest) {
    let staging = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(staging.path().join("batch/files/empty")).unwrap();
    std::fs::write(staging.path().join(long_path()), "input").unwrap();
    let writable = Permissions::from_mode(0o666);
    std::fs::set_permissions(staging.path().join(long_path()), writable).unwrap();
    std::fs::write(staging.path().join("registry.backup"), "records").unwrap();
    let mut manifest = BackupManifest {
        format,
        parts: vec![
            BackupPart::new(BackupPartKind::Framework, "batch"),
            BackupPart::new(BackupPartKind::Registry, ""),
        ],
        ..BackupManifest::default()
    };
    let mut bytes = Vec::new();
    write(&mut bytes, None, staging.path(), &mut manifest).unwrap();
    (bytes, manifest)
}

fn check(mut bytes: &[u8]) -> Result<BackupManifest, BackupError> {
    read(Path::new("file"), &mut bytes, None, None)
}

#[test]
fn files_and_empty_directories_come_back() {
    let (bytes, written) = sample(FORMAT);
    let to = tempfile::tempdir().unwrap();
    let read_back = read(Path::new("file"), &mut &bytes[..], None, Some(to.path()));
    assert_eq!(read_back.unwrap(), written);
    assert_eq!(written.parts[0].bytes, 5);
    let contents = std::fs::read(to.path().join(long_path())).unwrap();
    assert_eq!(contents, b"input");
    let metadata = std::fs::metadata(to.path().join(long_path())).unwrap();
    assert_eq!(metadata.mode() & 0o777, 0o666);
    assert!(to.path().join("batch/files/empty").is_dir());
}

#[test]
fn no_truncation_passes_and_no_flipped_bit_changes_the_contents() {
    let (bytes, written) = sample(FORMAT);
    for at in 0..bytes.len() {
        assert!(check(&bytes[..at]).is_err(), "cut at {at}");
        let mut flipped = bytes.clone();
        flipped[at] ^= 1 << (at % 8);
        // A few bits mean nothing, such as gzip's time stamp.
        if let Ok(manifest) = check(&flipped) {
            assert_eq!(manifest, written, "flipped at {at}");
        }
    }
    assert!(check(&[&bytes[..], b"x"].concat()).is_err());
}

#[test]
fn a_changed_file_is_found_even_with_a_valid_gzip_checksum() {
    let mut tar = Vec::new();
    let (bytes, _) = sample(FORMAT);
    GzDecoder::new(&bytes[..]).read_to_end(&mut tar).unwrap();
    let at = tar.windows(7).position(|it| it == b"records").unwrap();
    tar[at] = b'R';
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&tar).unwrap();
    let error = check(&gzip.finish().unwrap()).unwrap_err().to_string();
    assert!(error.contains("checksum of the registry"), "{error}");
}

#[test]
fn a_later_format_is_named() {
    let error = check(&sample(FORMAT + 1).0).unwrap_err();
    assert!(matches!(error, BackupError::NewerFormat { found: 2, .. }));
}
