//! Finds the root file system in a file of the Singularity Image Format (SIF), or in a bare SquashFS.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const HEADER_LEN: usize = 128;
const MAGIC_AT: usize = 32;
const DESCRIPTOR_COUNT_AT: usize = 88;
const DESCRIPTORS_AT: usize = 96;

const DESCRIPTOR_LEN: usize = 585;
/// Apptainer writes 48.
const DESCRIPTORS_MAX: u64 = 4096;
/// Offsets in a descriptor.
const USED_AT: usize = 4;
const OFFSET_AT: usize = 17;
const SIZE_AT: usize = 25;
const FILE_SYSTEM_AT: usize = 201;
const ROLE_AT: usize = 205;
const ARCH_AT: usize = 209;

const TYPE_PARTITION: u64 = 0x4004;
const FILE_SYSTEM_SQUASHFS: u64 = 1;
const ROLE_ROOT: u64 = 2;
const ROLE_OVERLAY: u64 = 4;

/// SIF's codes of architectures, with Rust's names.
const ARCHITECTURES: [(&[u8], &str); 4] = [
    (b"02", "x86_64"),
    (b"04", "aarch64"),
    (b"06", "powerpc64"),
    (b"11", "s390x"),
];

const REBUILD: &str = "convert it with `apptainer build new.sif old.sif`";

/// Why a file has no usable root file system.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SifError {
    /// The file starts with neither magic number.
    #[error("it is not a SIF or SquashFS file; build one with `apptainer build`")]
    UnknownFormat,
    /// A descriptor or partition lies beyond the end of the file.
    #[error("it is truncated or corrupt; copy or build it again")]
    Truncated,
    /// The file has an overlay partition.
    #[error(
        "it has an overlay partition, which is not supported; build it again with those files in \
         the image"
    )]
    Overlay,
    /// The file has no root partition.
    #[error(
        "it has no root file system partition; build it with `apptainer build`, not as an \
         OCI-SIF"
    )]
    NoRootPartition,
    /// The root partition is not a plain SquashFS.
    #[error("its file system is encrypted or not SquashFS; {REBUILD}")]
    UnsupportedFileSystem,
    /// The image was built for another architecture.
    #[error("it is for {image} and this agent is {agent}; require a matching `Arch`")]
    WrongArchitecture {
        /// The image's architecture.
        image: &'static str,
        /// The agent's architecture.
        agent: &'static str,
    },
}

/// The bytes of `file`, which has `len` bytes, that hold its SquashFS. Blocks.
///
/// # Errors
/// The cause and the fix.
pub(crate) fn root_partition(file: &File, len: u64) -> Result<Range<u64>, SifError> {
    let mut header = [0; HEADER_LEN];
    let has_header = file.read_exact_at(&mut header, 0).is_ok();
    if has_header && header.starts_with(b"hsqs") {
        return Ok(0..len);
    }
    if !has_header || !header[MAGIC_AT..].starts_with(b"SIF_MAGIC") {
        return Err(SifError::UnknownFormat);
    }
    let count = number(&header, DESCRIPTOR_COUNT_AT, 8).min(DESCRIPTORS_MAX);
    let mut table = vec![0; usize::try_from(count).unwrap_or(0) * DESCRIPTOR_LEN];
    let read = file.read_exact_at(&mut table, number(&header, DESCRIPTORS_AT, 8));
    read.map_err(|_| SifError::Truncated)?;
    let partition = |role| {
        table.chunks_exact(DESCRIPTOR_LEN).find(|one| {
            number(one, 0, 4) == TYPE_PARTITION
                && one[USED_AT] != 0
                && number(one, ROLE_AT, 4) == role
        })
    };
    if partition(ROLE_OVERLAY).is_some() {
        return Err(SifError::Overlay);
    }
    let root = partition(ROLE_ROOT).ok_or(SifError::NoRootPartition)?;
    if number(root, FILE_SYSTEM_AT, 4) != FILE_SYSTEM_SQUASHFS {
        return Err(SifError::UnsupportedFileSystem);
    }
    let host_arch = std::env::consts::ARCH;
    let mut known = ARCHITECTURES.iter();
    if let Some((_, arch)) = known.find(|(code, _)| root[ARCH_AT..].starts_with(code))
        && *arch != host_arch
    {
        return Err(SifError::WrongArchitecture {
            image: arch,
            agent: host_arch,
        });
    }
    let start = number(root, OFFSET_AT, 8);
    let end = start.checked_add(number(root, SIZE_AT, 8));
    Ok(start..end.filter(|end| *end <= len).ok_or(SifError::Truncated)?)
}

/// A little-endian number of `len` bytes.
fn number(bytes: &[u8], at: usize, len: usize) -> u64 {
    let bytes = bytes.iter().skip(at).take(len).rev();
    bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Reads a SIF file with one partition of 100 bytes, after `change` to its descriptor.
    fn read(change: impl FnOnce(&mut [u8])) -> Result<Range<u64>, SifError> {
        let mut bytes = vec![0; 868];
        bytes[MAGIC_AT..][..9].copy_from_slice(b"SIF_MAGIC");
        (bytes[DESCRIPTOR_COUNT_AT], bytes[DESCRIPTORS_AT]) = (1, 128);
        let one = &mut bytes[HEADER_LEN..];
        one[..5].copy_from_slice(&[4, 0x40, 0, 0, 1]);
        (
            one[OFFSET_AT + 1],
            one[SIZE_AT],
            one[FILE_SYSTEM_AT],
            one[ROLE_AT],
        ) = (3, 100, 1, 2);
        change(one);
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        root_partition(&file, 868)
    }

    #[test]
    fn only_a_complete_squashfs_for_this_architecture_is_accepted() {
        assert_eq!(read(|_| {}), Ok(768..868));
        for (at, bytes, cause) in [
            (SIZE_AT, &[101][..], "truncated"),
            (OFFSET_AT, &[255; 8], "truncated"),
            (FILE_SYSTEM_AT, &[5], "encrypted"),
            (ROLE_AT, &[4], "overlay"),
            (USED_AT, &[0], "no root file system"),
            (ARCH_AT, b"11", "it is for s390x"),
        ] {
            let error = read(|one| one[at..][..bytes.len()].copy_from_slice(bytes))
                .unwrap_err()
                .to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
