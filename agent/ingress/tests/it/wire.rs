//! HTTP/1.1 as bytes, for messages that hyper would neither send nor accept.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read as _};

/// A request or a response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RawMessage {
    /// The parts of its first line.
    pub(crate) start: Vec<String>,
    /// By their names in lower case. Trailers are among them.
    pub(crate) headers: BTreeMap<String, Vec<String>>,
    pub(crate) body: Vec<u8>,
}

/// A line without its end. Each byte is one character.
fn line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut bytes = Vec::new();
    match reader.read_until(b'\n', &mut bytes)? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok((bytes.trim_ascii_end().iter().copied().map(char::from)).collect()),
    }
}

impl RawMessage {
    pub(crate) fn read_head(reader: &mut impl BufRead) -> io::Result<Self> {
        let mut message = Self {
            start: line(reader)?.splitn(3, ' ').map(str::to_owned).collect(),
            ..Self::default()
        };
        message.read_headers(reader)?;
        Ok(message)
    }

    fn read_headers(&mut self, reader: &mut impl BufRead) -> io::Result<()> {
        while let Some((name, value)) = line(reader)?.split_once(':') {
            let values = self.headers.entry(name.to_ascii_lowercase()).or_default();
            values.push(value.trim_ascii().to_owned());
        }
        Ok(())
    }

    /// Reads a body that has a length or chunks. Returns whether it has either.
    pub(crate) fn read_body(&mut self, reader: &mut impl BufRead) -> io::Result<bool> {
        if self.headers.contains_key("transfer-encoding") {
            loop {
                let size = line(reader)?;
                match u64::from_str_radix(size.split(';').next().unwrap(), 16).unwrap() {
                    0 => return self.read_headers(reader).map(|()| true),
                    len => reader.take(len).read_to_end(&mut self.body)?,
                };
                line(reader)?;
            }
        }
        let Some(len) = self.headers.get("content-length") else {
            return Ok(false);
        };
        (reader.take(len[0].parse().unwrap())).read_to_end(&mut self.body)?;
        Ok(true)
    }

    /// Reads the final response to a request.
    pub(crate) fn read_response(reader: &mut impl BufRead, method: &str) -> io::Result<Self> {
        let mut response = Self::read_head(reader)?;
        while response.start[1].starts_with('1') {
            response = Self::read_head(reader)?;
        }
        let has_body = method != "HEAD" && !["204", "304"].contains(&&*response.start[1]);
        if has_body && !response.read_body(reader)? {
            // A server that refuses a request resets the connection after its answer.
            match reader.read_to_end(&mut response.body) {
                Err(error) if error.kind() != io::ErrorKind::ConnectionReset => return Err(error),
                _ => {}
            }
        }
        Ok(response)
    }
}

/// The bytes of a text whose characters are bytes.
pub(crate) fn latin1(text: &str) -> Vec<u8> {
    text.chars().map(|it| u8::try_from(it).unwrap()).collect()
}

/// The rest of a message after its other headers: in chunks with these trailers, or else whole.
pub(crate) fn framed(body: &[u8], trailers: Option<&str>) -> Vec<u8> {
    let Some(trailers) = trailers else {
        let head = format!("Content-Length: {}\r\n\r\n", body.len());
        return [head.as_bytes(), body].concat();
    };
    let mut bytes = b"Transfer-Encoding: chunked\r\n\r\n".to_vec();
    for chunk in body.chunks(5000) {
        bytes.extend([format!("{:X}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    }
    bytes.extend(format!("0\r\n{trailers}\r\n").bytes());
    bytes
}
