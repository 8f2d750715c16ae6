//! RecordIO: a stream of records, each preceded by its length in decimal and a newline.
//!
//! Mesos' event streams use this framing. Some clients need a record's length and bytes in one
//! chunk, hence [`frame`].

/// A length has at most this many digits.
const DIGITS_MAX: usize = 20;

/// Prefixes a record with its length.
pub fn frame(record: &[u8]) -> Vec<u8> {
    let mut framed = format!("{}\n", record.len()).into_bytes();
    framed.extend_from_slice(record);
    framed
}

/// A framing error, after which the stream cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The length prefix is invalid.
    #[error("a record must start with its length in decimal digits and a newline")]
    NoLength,
    /// The record exceeds the reader's limit.
    #[error("a record has {len} bytes, and the limit is {max}")]
    TooLong {
        /// The record's declared length.
        len: u64,
        /// The reader's limit.
        max: usize,
    },
}

/// An incremental decoder that buffers received bytes and yields complete records.
#[derive(Debug)]
pub struct RecordIoReader {
    bytes: Vec<u8>,
    /// The number of buffered bytes already consumed. Removing each record immediately would take
    /// quadratic time.
    consumed: usize,
    max: usize,
}

/// The former name of [`RecordIoReader`].
pub use self::RecordIoReader as Reader;

impl RecordIoReader {
    /// A reader of records of at most `max` bytes.
    pub const fn new(max: usize) -> Self {
        Self {
            bytes: Vec::new(),
            consumed: 0,
            max,
        }
    }

    /// Appends received bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.bytes.drain(..std::mem::take(&mut self.consumed));
        self.bytes.extend_from_slice(bytes);
    }

    /// The next complete record, if there is one.
    ///
    /// # Errors
    /// [`RecordError`] if the framing is invalid. The rest of the stream cannot be decoded.
    pub fn take(&mut self) -> Result<Option<Vec<u8>>, RecordError> {
        let unread = self.bytes.get(self.consumed..).unwrap_or_default();
        let line = unread.iter().take(DIGITS_MAX + 1);
        let Some(end) = line.clone().position(|byte| *byte == b'\n') else {
            let valid = line.clone().all(u8::is_ascii_digit) && unread.len() <= DIGITS_MAX;
            return if valid {
                Ok(None)
            } else {
                Err(RecordError::NoLength)
            };
        };
        let digits = unread.get(..end).unwrap_or_default();
        let len: u64 = std::str::from_utf8(digits)
            .ok()
            .filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))
            .and_then(|digits| digits.parse().ok())
            .ok_or(RecordError::NoLength)?;
        let too_long = RecordError::TooLong { len, max: self.max };
        let size = usize::try_from(len).map_err(|_| too_long.clone())?;
        if size > self.max {
            return Err(too_long);
        }
        let (begin, end) = (end + 1, size.saturating_add(end + 1));
        let Some(record) = unread.get(begin..end).map(<[u8]>::to_vec) else {
            return Ok(None);
        };
        self.consumed += end;
        Ok(Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_reassembled_from_any_split() {
        let mut stream = frame(b"{}");
        stream.extend(frame(b""));
        stream.extend(frame("zwölf".as_bytes()));
        let mut reader = RecordIoReader::new(100);
        let mut records = Vec::new();
        for byte in stream {
            reader.extend(&[byte]);
            while let Some(record) = reader.take().unwrap() {
                records.push(String::from_utf8(record).unwrap());
            }
        }
        assert_eq!(records, ["{}", "", "zwölf"]);
    }

    #[test]
    fn garbage_and_absurd_lengths_are_refused() {
        for garbage in [
            "{\"a\":1}\n",
            "-1\nx",
            "+1\nx",
            "99999999999999999999999",
            "\n",
        ] {
            let mut reader = RecordIoReader::new(100);
            reader.extend(garbage.as_bytes());
            assert_eq!(reader.take(), Err(RecordError::NoLength), "{garbage}");
        }
        let mut reader = RecordIoReader::new(100);
        reader.extend(b"101\n");
        let too_long = RecordError::TooLong { len: 101, max: 100 };
        assert_eq!(reader.take(), Err(too_long));
    }
}
