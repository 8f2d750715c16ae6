//! Decompresses files of concatenated streams, as `pbzip2`, `pzstd` and `cat` produce them.
//!
//! The gzip, bzip2 and xz decoders continue across streams by themselves. The zstd decoder handles
//! only one.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};

use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

/// How a stream is compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ArchiveCompression {
    /// Uncompressed.
    Plain,
    /// `gzip`.
    Gzip,
    /// `bzip2`.
    Bzip2,
    /// `xz`.
    Xz,
    /// `zstd`.
    Zstd,
}

impl ArchiveCompression {
    /// Detects the compression from the magic bytes, which are more reliable than a name or media
    /// type.
    pub fn of(head: &[u8]) -> Self {
        match head {
            [0x1F, 0x8B, ..] => Self::Gzip,
            [0x28, 0xB5, 0x2F, 0xFD, ..] => Self::Zstd,
            [b'B', b'Z', b'h', ..] => Self::Bzip2,
            [0xFD, b'7', b'z', b'X', b'Z', 0, ..] => Self::Xz,
            _ => Self::Plain,
        }
    }
}

/// The maximum window size of a decoder, in KiB (`xz -9` needs 65 MiB).
const WINDOW_MAX_KIB: u32 = 128 * 1024;

/// A reader of the file's decompressed contents, across all of its streams.
pub fn unpacked(archive: File, packing: ArchiveCompression) -> Box<dyn Read> {
    let archive = BufReader::with_capacity(64 * 1024, archive);
    match packing {
        ArchiveCompression::Plain => Box::new(archive),
        ArchiveCompression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(archive)),
        ArchiveCompression::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(archive)),
        ArchiveCompression::Xz => Box::new(lzma_rust2::XzReader::new_mem_limit(
            archive,
            true,
            WINDOW_MAX_KIB,
        )),
        ArchiveCompression::Zstd => Box::new(MultiFrameZstdReader::new(
            archive,
            u64::from(WINDOW_MAX_KIB) << 10,
        )),
    }
}

/// Reads every frame of a zstd file, ignoring skippable frames.
struct MultiFrameZstdReader<R> {
    source: R,
    decoder: FrameDecoder,
    has_started: bool,
}

impl<R: BufRead> MultiFrameZstdReader<R> {
    /// Frames that need more than `window_max` bytes of memory are rejected.
    fn new(source: R, window_max: u64) -> Self {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(window_max);
        Self {
            source,
            decoder,
            has_started: false,
        }
    }

    /// Starts the next frame. Returns false if there is none.
    fn next_frame(&mut self) -> io::Result<bool> {
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.init(&mut self.source) {
                Ok(()) => {
                    self.has_started = true;
                    return Ok(true);
                }
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut passed = (&mut self.source).take(length.into());
                    if io::copy(&mut passed, &mut io::sink())? < length.into() {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for MultiFrameZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !buffer.is_empty() {
            if self.has_started && self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            }
            if self.has_started && !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, one);
                decoded.map_err(io::Error::other)?;
            } else if !self.next_frame()? {
                // A file without any frame is truncated.
                return match self.has_started {
                    true => Ok(0),
                    false => Err(io::ErrorKind::UnexpectedEof.into()),
                };
            }
        }
        Ok(0)
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::ArchiveCompression as Packing;
