//! RecordIO gives the same records and errors wherever the stream is split.

use allotment_proto::recordio::{RecordError, RecordIoReader, frame};

const MAX: usize = 12;

/// The records up to the first error.
fn read(pieces: &[&[u8]]) -> (Vec<Vec<u8>>, Option<RecordError>) {
    let (mut reader, mut records) = (RecordIoReader::new(MAX), Vec::new());
    for piece in pieces {
        reader.extend(piece);
        loop {
            match reader.take() {
                Ok(Some(record)) => records.push(record),
                Ok(None) => break,
                Err(error) => return (records, Some(error)),
            }
        }
    }
    (records, None)
}

/// Checks every split into three pieces, including empty ones.
fn assert_reads(stream: &[u8], records: &[&[u8]], error: Option<RecordError>) {
    let expected = (records.iter().map(|r| r.to_vec()).collect(), error);
    for second in 0..=stream.len() {
        for first in 0..=second {
            let pieces = [&stream[..first], &stream[first..second], &stream[second..]];
            assert_eq!(read(&pieces), expected, "{pieces:?}");
        }
    }
}

#[test]
fn records_may_be_empty_or_look_like_frames() {
    let records: [&[u8]; 6] = [b"{}", b"", b"", b"1\nx\n", &[0xff; MAX], b"7"];
    assert_reads(&records.map(frame).concat(), &records, None);
}

#[test]
fn an_incomplete_record_is_held_back() {
    assert_reads(b"1\na3\nbc", &[b"a"], None);
    assert_reads(b"1\na12", &[b"a"], None);
}

#[test]
fn a_length_has_up_to_20_digits_and_fits_64_bits() {
    assert_reads(b"00000000000000000001\na", &[b"a"], None);
    for stream in ["000000000000000000001\na", "18446744073709551616\n"] {
        assert_reads(stream.as_bytes(), &[], Some(RecordError::NoLength));
    }
}

#[test]
fn records_before_a_bad_length_are_delivered() {
    for bad in ["\n", "x", " 1\na", "1\r\na", "0x1\na"] {
        let stream = format!("1\na{bad}");
        assert_reads(stream.as_bytes(), &[b"a"], Some(RecordError::NoLength));
    }
}

#[test]
fn a_long_record_is_rejected_before_its_bytes_arrive() {
    let too_long = RecordError::TooLong { len: 13, max: MAX };
    assert_reads(b"1\na13\n", &[b"a"], Some(too_long));
}

#[test]
fn the_largest_length_does_not_overflow_a_reader_without_a_limit() {
    let mut reader = RecordIoReader::new(usize::MAX);
    reader.extend(format!("{}\na", usize::MAX).as_bytes());
    assert_eq!(reader.take(), Ok(None));
}
