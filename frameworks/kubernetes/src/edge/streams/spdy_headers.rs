//! The header blocks of SPDY/3.1: one zlib stream in each direction, with a preset dictionary.

use std::collections::BTreeMap;
use std::io;

use flate2::{Decompress, FlushDecompress};

/// The dictionary of section 2.6.10.1 starts with these words, each after its length.
const WORDS: &str = "\
    options|head|post|put|delete|trace|accept|accept-charset|accept-encoding|accept-language|acc\
    ept-ranges|age|allow|authorization|cache-control|connection|content-base|content-encoding|co\
    ntent-language|content-length|content-location|content-md5|content-range|content-type|date|e\
    tag|expect|expires|from|host|if-match|if-modified-since|if-none-match|if-range|if-unmodified\
    -since|last-modified|location|max-forwards|pragma|proxy-authenticate|proxy-authorization|ran\
    ge|referer|retry-after|server|te|trailer|transfer-encoding|upgrade|user-agent|vary|via|warni\
    ng|www-authenticate|method|get|status|200 OK|version|HTTP/1.1|url|public|set-cookie|keep-ali\
    ve|origin";
const REST: &str = "\
    10010120120220520630030230330430530630740240540640740840941041141241341441541641750250450520\
    3 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unautho\
    rized403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service Unava\
    ilableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat\
    , Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+\
    xml,text/plain,text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=is\
    o-8859-1,utf-,*,enq=0.";

/// The start of a zlib stream, with the dictionary's checksum.
pub(super) const STREAM_START: [u8; 6] = [0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2];
/// No headers, as an uncompressed block, and the empty block that flushes it.
pub(super) const EMPTY_BLOCK: [u8; 14] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
/// Kubernetes' clients send three short headers.
const BLOCK_LEN_MAX: usize = 16 * 1024;

fn dictionary() -> Vec<u8> {
    let words = WORDS.split('|').flat_map(|word| {
        let len = u32::try_from(word.len()).unwrap_or_default();
        len.to_be_bytes().into_iter().chain(word.bytes())
    });
    words.chain(REST.bytes()).collect()
}

pub(super) fn malformed(part: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed SPDY {part}"))
}

pub(super) struct SpdyHeaderDecoder {
    inflater: Decompress,
    has_started: bool,
}

impl SpdyHeaderDecoder {
    pub(super) fn new() -> Self {
        Self {
            inflater: Decompress::new(false),
            has_started: false,
        }
    }

    /// The headers of the connection's next block.
    pub(super) fn decode(&mut self, mut block: &[u8]) -> io::Result<BTreeMap<String, String>> {
        if !std::mem::replace(&mut self.has_started, true) {
            let has_dictionary = block.get(1).is_some_and(|flags| flags & 0x20 != 0);
            let start = if has_dictionary {
                STREAM_START.len()
            } else {
                2
            };
            block = block
                .get(start..)
                .ok_or_else(|| malformed("header block"))?;
            // The inflater takes no dictionary, but earlier output has the same effect.
            let dictionary = dictionary();
            let len = u16::try_from(dictionary.len()).unwrap_or_default();
            self.inflate(
                &[
                    &[0][..],
                    &len.to_le_bytes(),
                    &(!len).to_le_bytes(),
                    &dictionary,
                ]
                .concat(),
            )?;
        }
        parse(&self.inflate(block)?).ok_or_else(|| malformed("header block"))
    }

    fn inflate(&mut self, block: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::with_capacity(BLOCK_LEN_MAX);
        self.inflater
            .decompress_vec(block, &mut plain, FlushDecompress::Sync)?;
        match plain.len() < BLOCK_LEN_MAX {
            true => Ok(plain),
            false => Err(malformed("header block: it is longer than 16 KiB")),
        }
    }
}

fn parse(block: &[u8]) -> Option<BTreeMap<String, String>> {
    let (count, mut rest) = block.split_first_chunk()?;
    let mut text = || {
        let (len, after) = rest.split_first_chunk()?;
        let (text, after) = after.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        rest = after;
        Some(String::from_utf8_lossy(text).into_owned())
    };
    (0..u32::from_be_bytes(*count))
        .map(|_| Some((text()?.to_lowercase(), text()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_from_zlib_are_decoded_in_order() {
        // From zlib with the dictionary: `streamtype: error`, and then `streamtype: data`.
        let blocks: [&[u8]; 2] = [b"\x78\xf9\xe3\xc6\xa7\xc2\x02\xa6\x23\x46\x70\x3a\x2b\x29\x4a\x4d\xcc\x85\x16\x25\xac\xa9\xa0\x80\x06\x00\x00\x00\xff\xff", b"\xc2\x2a\x05\x2a\x65\x12\x01\x00\x00\x00\xff\xff"];
        let mut decoder = SpdyHeaderDecoder::new();
        let kinds = blocks.map(|it| decoder.decode(it).unwrap().remove("streamtype").unwrap());
        assert_eq!(kinds, ["error", "data"]);
        assert!(decoder.decode(&EMPTY_BLOCK).unwrap().is_empty());
        assert!(decoder.decode(&[0xff; 9]).is_err());
    }
}
