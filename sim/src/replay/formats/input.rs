//! Turns a file into text, and rejects one that exceeds a limit before it takes the memory.

use std::borrow::Cow;
use std::io::{self, Read as _};
use std::path::Path;

use allotment_types::text;
use flate2::bufread::MultiGzDecoder;

use crate::replay::error::TraceError;
use crate::replay::trace::WorkloadTrace;

/// This holds over two million rows of `sacct`. The text and its jobs are in memory together.
const TEXT_MAX_MIB: u64 = 512;
/// A job takes about 250 bytes however short its row is, so the size of the text is no bound.
pub(super) const ROWS_MAX: usize = 5_000_000;
/// The cells of a row take many times the memory of its text, so a file must not be one long row.
pub(super) const ROW_MAX_BYTES: usize = 1 << 20;

const GZIP_SIGNATURE: &[u8] = b"\x1f\x8b";
/// The offset and the signature of other files that may contain a trace.
const CONTAINERS: [(usize, &[u8], &str); 7] = [
    (0, b"PK\x03\x04", "a workbook or a zip archive"),
    (0, b"\xd0\xcf\x11\xe0", "a workbook"),
    (0, b"BZh", "compressed with bzip2"),
    (0, b"\xfd7zXZ", "compressed with xz"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd"),
    (0, GZIP_SIGNATURE, "compressed twice"),
    (256, b"\0ustar", "a tar archive"),
];

impl WorkloadTrace {
    /// The bytes of a file or pipe with a trace, or with its agents or roles.
    ///
    /// # Errors
    /// The file cannot be read, or is larger than [`Self::read`] accepts.
    pub fn read_bytes(path: &Path) -> Result<Vec<u8>, TraceError> {
        let file = std::fs::File::open(path).map_err(TraceError::Io)?;
        let mut bytes = allocate(file.metadata().map_err(TraceError::Io)?.len(), TEXT_MAX_MIB)?;
        // A pipe reports no length.
        let mut file = file.take((TEXT_MAX_MIB << 20) + 1);
        file.read_to_end(&mut bytes).map_err(TraceError::Io)?;
        check_size(bytes.len() as u64, TEXT_MAX_MIB)?;
        Ok(bytes)
    }
}

/// The text of a file that may be compressed, and saved by any editor.
pub(in crate::replay) fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TraceError> {
    check_size(bytes.len() as u64, TEXT_MAX_MIB)?;
    if !bytes.starts_with(GZIP_SIGNATURE) {
        return decode_plain(bytes);
    }
    let plain = decompress(bytes, TEXT_MAX_MIB)?;
    Ok(decode_plain(&plain)?.into_owned().into())
}

/// Checks the limits of a format that has one row per line.
pub(super) fn check_lines(text: &str) -> Result<(), TraceError> {
    for (line, content) in (1..).zip(text.lines()) {
        if line > ROWS_MAX {
            return Err(TraceError::TooManyRows { max: ROWS_MAX });
        }
        if content.len() > ROW_MAX_BYTES {
            let max_kib = ROW_MAX_BYTES >> 10;
            return Err(TraceError::LineTooLong { line, max_kib });
        }
    }
    Ok(())
}

fn decode_plain(bytes: &[u8]) -> Result<Cow<'_, str>, TraceError> {
    for (offset, signature, kind) in CONTAINERS {
        if bytes
            .get(offset..)
            .is_some_and(|it| it.starts_with(signature))
        {
            return Err(TraceError::NotText { kind });
        }
    }
    // Old logs have Latin-1 names in their comments.
    let text = text::decode_with_comments(bytes, ";")?;
    // Excel's "CSV (Macintosh)" ends its lines with a carriage return alone.
    let first = text.lines().next().unwrap_or_default();
    Ok(if first.trim_end().contains('\r') {
        text.replace('\r', "\n").into()
    } else {
        text
    })
}

/// A first pass only counts the bytes. The length in gzip's trailer cannot replace it, because that
/// wraps at 4 GiB, covers only the last member, and is arbitrary in a truncated file.
fn decompress(bytes: &[u8], max_mib: u64) -> Result<Vec<u8>, TraceError> {
    let damaged = |reason| TraceError::Gzip { reason };
    let decoder = || MultiGzDecoder::new(bytes).take((max_mib << 20) + 1);
    let len = io::copy(&mut decoder(), &mut io::sink()).map_err(damaged)?;
    let mut plain = allocate(len, max_mib)?;
    decoder().read_to_end(&mut plain).map_err(damaged)?;
    Ok(plain)
}

fn allocate(len: u64, max_mib: u64) -> Result<Vec<u8>, TraceError> {
    check_size(len, max_mib)?;
    let (mut buffer, mib) = (Vec::new(), len.div_ceil(1 << 20));
    buffer
        .try_reserve_exact(usize::try_from(len).unwrap_or(usize::MAX))
        .map_err(|_| TraceError::OutOfMemory { mib })?;
    Ok(buffer)
}

const fn check_size(len: u64, max_mib: u64) -> Result<(), TraceError> {
    if len > max_mib << 20 {
        return Err(TraceError::TooLarge { max_mib });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompression_stops_at_the_limit() {
        let (mut member, text) = (Vec::new(), io::repeat(b'1').take(1 << 16));
        let mut encoder = flate2::read::GzEncoder::new(text, flate2::Compression::fast());
        encoder.read_to_end(&mut member).unwrap();
        assert_eq!(decompress(&member.repeat(16), 1).unwrap().len(), 1 << 20);
        // A reader that went on to the end would find the damage.
        let large = [member.repeat(1000), b"damage".to_vec()].concat();
        assert!(matches!(
            decompress(&large, 1),
            Err(TraceError::TooLarge { max_mib: 1 })
        ));
    }
}
