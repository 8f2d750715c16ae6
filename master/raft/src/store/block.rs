//! Checksummed blocks. Each group commit appends one.
//!
//! A block is `magic`, `length`, `number`, `checksum` and the payload, with all numbers
//! little-endian. It is appended only once the previous block is on the disk. So a defect before a
//! valid block is corruption, while a defect at the very end may be a write torn by a crash.

use allotment_proto::allot;
use bytes::Bytes;
use prost::Message as _;

const MAGIC: u32 = u32::from_le_bytes(*b"aBlk");
const HEADER_LEN: usize = 20;
/// The unit that a disk writes atomically.
const SECTOR_LEN: usize = 512;

/// Corruption that a crash does not explain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BlockCorruption {
    pub(super) offset: usize,
    pub(super) reason: String,
}

/// Appends the bytes of block `number` to `out`.
pub(super) fn encode(out: &mut Vec<u8>, number: u64, block: &allot::RaftBlock) {
    let at = out.len();
    let len = block.encoded_len();
    out.extend_from_slice(&MAGIC.to_le_bytes());
    out.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.reserve(len);
    // Encoding fails only for lack of space, and a `Vec` grows as needed.
    let _ = block.encode(out);
    let sum = checksum(number, out.get(at + HEADER_LEN..).unwrap_or_default());
    if let Some(checksum_field) = out.get_mut(at + 16..at + HEADER_LEN) {
        checksum_field.copy_from_slice(&sum.to_le_bytes());
    }
}

fn checksum(number: u64, payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

struct BlockHeader {
    len: usize,
    number: u64,
    sum: u32,
}

fn header(bytes: &[u8]) -> Option<BlockHeader> {
    let field = |from: usize| bytes.get(from..from + 4)?.try_into().ok();
    if u32::from_le_bytes(field(0)?) != MAGIC {
        return None;
    }
    Some(BlockHeader {
        len: usize::try_from(u32::from_le_bytes(field(4)?)).ok()?,
        number: u64::from_le_bytes(bytes.get(8..16)?.try_into().ok()?),
        sum: u32::from_le_bytes(field(16)?),
    })
}

/// The number and payload of the block at `offset`, if it is intact.
fn read_intact_block(bytes: &Bytes, offset: usize) -> Option<(u64, Bytes)> {
    let header = header(bytes.get(offset..)?)?;
    let from = offset + HEADER_LEN;
    let end = from.checked_add(header.len)?;
    let payload = bytes.get(from..end)?;
    (checksum(header.number, payload) == header.sum)
        .then(|| (header.number, bytes.slice(from..end)))
}

/// Reads blocks 0, 1, … and returns them with their end offset. Any remaining bytes were torn by a
/// crash.
pub(super) fn scan(bytes: &Bytes) -> Result<(Vec<allot::RaftBlock>, usize), BlockCorruption> {
    let mut blocks = Vec::new();
    let mut offset = 0;
    while offset < bytes.len() {
        let number = u64::try_from(blocks.len()).unwrap_or(u64::MAX);
        let Some((found, payload)) = read_intact_block(bytes, offset) else {
            return match damage(bytes, offset) {
                Some(reason) => Err(BlockCorruption { offset, reason }),
                None => Ok((blocks, offset)),
            };
        };
        let len = HEADER_LEN + payload.len();
        let wrong = |reason| BlockCorruption { offset, reason };
        if found != number {
            return Err(wrong(format!(
                "expected block {number}, found block {found}"
            )));
        }
        let block = allot::RaftBlock::decode(payload)
            .map_err(|e| wrong(format!("block {number} is unreadable: {e}")))?;
        blocks.push(block);
        offset += len;
    }
    Ok((blocks, offset))
}

/// Explains why the bytes at `offset` cannot be a torn write. `None` if they can be.
fn damage(bytes: &Bytes, offset: usize) -> Option<String> {
    let mut later = offset + 1;
    while let Some(position) = find_magic(bytes, later) {
        if read_intact_block(bytes, position).is_some() {
            return Some(format!(
                "checksum mismatch, although a valid block follows at byte {position}"
            ));
        }
        later = position + 1;
    }
    let rest = bytes.get(offset..).unwrap_or_default();
    if rest.len() < HEADER_LEN {
        return None;
    }
    let end = match header(rest) {
        // The block is truncated.
        Some(header) if header.len > rest.len() - HEADER_LEN => return None,
        Some(header) => offset + HEADER_LEN + header.len,
        None => bytes.len(),
    };
    // A sector that a crash left unwritten reads as zeros. A flipped bit leaves no such hole.
    let mut sector = offset;
    while sector < end {
        let next = (sector / SECTOR_LEN + 1) * SECTOR_LEN;
        let part = bytes.get(sector..next.min(end)).unwrap_or_default();
        if part.iter().all(|byte| *byte == 0) {
            return None;
        }
        sector = next;
    }
    Some("checksum mismatch in a completely written block".to_owned())
}

/// The next offset at which a block may begin.
fn find_magic(bytes: &[u8], from: usize) -> Option<usize> {
    let magic = MAGIC.to_le_bytes();
    let rest = bytes.get(from..)?;
    let position = rest.windows(magic.len()).position(|w| w == magic)?;
    Some(from + position)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(n: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in 0..n {
            let entry = allot::RaftEntry {
                index: number + 1,
                data: Some(vec![7; 700].into()),
                ..Default::default()
            };
            let block = allot::RaftBlock {
                entries: vec![entry],
                ..Default::default()
            };
            encode(&mut bytes, number, &block);
        }
        bytes
    }

    fn count(bytes: Vec<u8>) -> Result<usize, BlockCorruption> {
        scan(&bytes.into()).map(|(blocks, _)| blocks.len())
    }

    #[test]
    fn a_tail_cut_anywhere_loses_only_the_last_block() {
        let all = blocks(3);
        let two = blocks(2).len();
        assert_eq!(count(all.clone()), Ok(3));
        for len in two..all.len() {
            assert_eq!(count(all[..len].to_vec()), Ok(2), "cut at {len}");
        }
    }

    #[test]
    fn a_sector_that_never_reached_the_disk_is_a_torn_tail() {
        let mut all = blocks(3);
        let two = blocks(2).len();
        let hole = (two / SECTOR_LEN + 1) * SECTOR_LEN;
        all[hole..hole + 200].fill(0);
        let end = all.len().min(hole + SECTOR_LEN);
        all[hole..end].fill(0);
        assert_eq!(count(all), Ok(2));
    }

    #[test]
    fn every_flipped_bit_is_reported_or_treated_as_a_torn_tail() {
        let all = blocks(3);
        let two = blocks(2).len();
        for at in 0..all.len() {
            let mut flipped = all.clone();
            flipped[at] ^= 0x10;
            match count(flipped) {
                Err(_) => {}
                // The bit is in the length of the last block, which then looks truncated.
                Ok(n) => assert!(n == 2 && (two + 4..two + 8).contains(&at), "byte {at}"),
            }
        }
    }
}
