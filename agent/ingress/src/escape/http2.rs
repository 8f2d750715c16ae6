//! Finds the `:path` among the frames of HTTP/2 (RFC 9113) and their fields (RFC 7541).
//!
//! If the client indexes an escaped path, hyper's table evicts it slightly earlier than the client
//! expects. A later reference to it then ends the connection, and can never name another field.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;

use super::{Step, escape_target};

const FRAME_HEAD_LEN: usize = 9;
/// hyper rejects longer frames.
const FRAME_LEN_MAX: usize = 16_384;
const HEADERS: u8 = 0x01;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// The entries of the static table with the name `:path`.
const PATH_INDEXES: [usize; 2] = [4, 5];

pub(super) fn step(bytes: &[u8]) -> Step {
    let Some(&[high, middle, low, kind, ..]) = bytes.first_chunk::<FRAME_HEAD_LEN>() else {
        return Step::Hold;
    };
    let payload_len = u32::from_be_bytes([0, high, middle, low]) as usize;
    let len = FRAME_HEAD_LEN + payload_len;
    if kind != HEADERS || payload_len > FRAME_LEN_MAX {
        return Step::Pass(len as u64);
    }
    match bytes.get(..len).map(escape_frame) {
        None => Step::Hold,
        Some(None) => Step::Pass(len as u64),
        Some(Some(with)) => Step::Replace { len, with },
    }
}

fn escape_frame(frame: &[u8]) -> Option<Vec<u8>> {
    let has = |flag: u8| usize::from(frame[4] & flag != 0);
    let mut rest = frame.get(FRAME_HEAD_LEN + has(PADDED) + 5 * has(PRIORITY)..)?;
    skip_to_path(&mut rest)?;
    let before = &frame[..frame.len() - rest.len()];
    let path = match string(&mut rest)? {
        (false, path) => Cow::Borrowed(path),
        (true, coded) => {
            let mut path = Vec::with_capacity(2 * coded.len());
            httlib_huffman::decode(coded, &mut path, DecoderSpeed::FourBits).ok()?;
            Cow::Owned(path)
        }
    };
    let path = escape_target(&path)?;
    let mut escaped = [before, &string_length(path.len()), &path, rest].concat();
    let payload_len = Some(escaped.len() - FRAME_HEAD_LEN).filter(|len| *len <= FRAME_LEN_MAX)?;
    escaped[..3].copy_from_slice(&u32::try_from(payload_len).ok()?.to_be_bytes()[1..]);
    Some(escaped)
}

/// Moves to the value of `:path`, if that is a literal.
fn skip_to_path(rest: &mut &[u8]) -> Option<()> {
    loop {
        let (is_literal, index) = match rest.first()? {
            0x80.. => (false, integer(rest, 0x7f)?),
            0x40.. => (true, integer(rest, 0x3f)?),
            // This is a new size of the table.
            0x20.. => (false, integer(rest, 0x1f).map(|_| 0)?),
            _ => (true, integer(rest, 0x0f)?),
        };
        if PATH_INDEXES.contains(&index) {
            return is_literal.then_some(());
        }
        if is_literal && index == 0 {
            string(rest)?;
        }
        if is_literal {
            string(rest)?;
        }
    }
}

/// An integer that starts in these bits of the first byte.
fn integer(rest: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(rest.split_off_first()? & mask);
    if value < mask.into() {
        return Some(value);
    }
    for shift in [0, 7, 14] {
        let byte = rest.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Whether a string has Huffman's coding, and its bytes.
fn string<'a>(rest: &mut &'a [u8]) -> Option<(bool, &'a [u8])> {
    let is_coded = rest.first()? & 0x80 != 0;
    let len = integer(rest, 0x7f)?;
    Some((is_coded, rest.split_off(..len)?))
}

/// The start of a string without coding.
fn string_length(len: usize) -> Vec<u8> {
    let low_bits = |value: usize| value.to_le_bytes()[0] & 0x7f;
    let Some(mut rest) = len.checked_sub(0x7f) else {
        return vec![low_bits(len)];
    };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(low_bits(rest) | 0x80);
        rest >>= 7;
    }
    bytes.push(low_bits(rest));
    bytes
}
