//! Prints a map's results, part by part, as they are or as lines of JSON.

use std::io::{self, BufWriter, Read, Stdout, Write};

use allotment_functions::job::JobRecord;
use allotment_functions::map::body::ResultBody;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf as _, Bytes};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::inputs::{MapInputLabel, MapItem};
use crate::output;

/// A finished item.
#[derive(Debug)]
pub(super) struct ItemOutput {
    pub(super) item: MapItem,
    /// A command's records, or a function's result or error object.
    pub(super) body: ResultBody,
    /// A command's exit code, if it has exited.
    pub(super) code: Option<i32>,
    pub(super) failure: Option<String>,
}

/// `"NAME":TEXT`, or `"NAME_base64":…` if the bytes are not UTF-8.
pub(super) fn json_field(name: &str, bytes: &[u8]) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => format!(r#""{name}":{}"#, Value::from(text)),
        Err(_) => format!(r#""{name}_base64":"{}""#, BASE64_STANDARD.encode(bytes)),
    }
}

/// The bytes of a result, which can be read more than once.
type Chunks<'a> = &'a dyn Fn() -> Box<dyn Iterator<Item = io::Result<Bytes>> + 'a>;

/// Visits chunks as text. Returns false at the first bytes that are not UTF-8.
fn visit_text(
    chunks: Chunks<'_>,
    mut visit: impl FnMut(&str) -> io::Result<()>,
) -> io::Result<bool> {
    let mut pending = Vec::new();
    for chunk in chunks() {
        pending.extend_from_slice(&chunk?);
        let len = match str::from_utf8(&pending) {
            Err(error) if error.error_len().is_some() => return Ok(false),
            Err(error) => error.valid_up_to(),
            Ok(text) => text.len(),
        };
        visit(str::from_utf8(&pending[..len]).unwrap_or_default())?;
        pending.drain(..len);
    }
    Ok(pending.is_empty())
}

fn is_text(chunks: Chunks<'_>) -> io::Result<bool> {
    visit_text(chunks, |_| Ok(()))
}

/// Writes a JSON string with the text, or with its Base64.
fn write_string(out: &mut impl Write, chunks: Chunks<'_>, is_text: bool) -> io::Result<()> {
    out.write_all(b"\"")?;
    if is_text {
        visit_text(chunks, |text| {
            let quoted = serde_json::to_vec(text)?;
            out.write_all(&quoted[1..quoted.len() - 1])
        })?;
    } else {
        let mut encoder = base64::write::EncoderWriter::new(&mut *out, &BASE64_STANDARD);
        chunks().try_for_each(|chunk| encoder.write_all(&chunk?))?;
        encoder.finish()?;
    }
    out.write_all(b"\"")
}

/// Reads chunks in turn.
struct ChunkReader<I>(I, Bytes);

impl<I: Iterator<Item = io::Result<Bytes>>> Read for ChunkReader<I> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.1.is_empty() {
            let Some(chunk) = self.0.next() else {
                return Ok(0);
            };
            self.1 = chunk?;
        }
        (&mut self.1).reader().read(buffer)
    }
}

/// Writes a function's result as one line of JSON. Other text becomes a string, and other bytes an
/// object that says so.
fn write_result(out: &mut impl Write, body: &ResultBody) -> io::Result<()> {
    let chunks: Chunks<'_> = &|| Box::new(body.parts());
    let (is_text, is_json) = match body.parts().next().transpose()? {
        Some(whole) if whole.len() as u64 == body.len() => match str::from_utf8(&whole) {
            Ok(text) => (true, serde_json::from_str::<IgnoredAny>(text).is_ok()),
            Err(_) => (false, false),
        },
        _ => {
            let reader = io::BufReader::new(ChunkReader(body.parts(), Bytes::new()));
            (
                is_text(chunks)?,
                serde_json::from_reader::<_, IgnoredAny>(reader).is_ok(),
            )
        }
    };
    match (is_text, is_json) {
        (true, true) => body.parts().try_for_each(|part| {
            part?
                .split(|byte| b"\n\r".contains(byte))
                .try_for_each(|line| out.write_all(line))
        }),
        (true, false) => write_string(out, chunks, true),
        (false, _) => {
            out.write_all(br#"{"isBase64Encoded":true,"body":"#)?;
            write_string(out, chunks, false)?;
            out.write_all(b"}")
        }
    }
}

/// Writes chunks with `tag` before each line.
fn write_tagged(
    out: &mut impl Write,
    tag: &[u8],
    chunks: impl Iterator<Item = io::Result<Bytes>>,
) -> io::Result<()> {
    let mut is_line_start = true;
    for chunk in chunks {
        for line in chunk?.split_inclusive(|byte| *byte == b'\n' && !tag.is_empty()) {
            out.write_all(if is_line_start { tag } else { &[] })?;
            out.write_all(line)?;
            is_line_start = line.ends_with(b"\n");
        }
    }
    Ok(())
}

fn stream(
    body: &ResultBody,
    pick: fn(JobRecord) -> Bytes,
) -> impl Iterator<Item = io::Result<Bytes>> {
    let chunks = body.records().map(move |record| record.map(pick));
    chunks.filter(|chunk| !chunk.as_ref().is_ok_and(Bytes::is_empty))
}

pub(super) struct ResultPrinter {
    out: BufWriter<Stdout>,
    pub(super) is_function: bool,
    is_json: bool,
}

impl ResultPrinter {
    pub(super) fn new(is_function: bool, is_json: bool) -> Self {
        let out = BufWriter::with_capacity(64 * 1024, io::stdout());
        Self {
            out,
            is_function,
            is_json,
        }
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    pub(super) fn print(&mut self, output: &ItemOutput) -> io::Result<()> {
        let ItemOutput {
            item,
            body,
            failure,
            ..
        } = output;
        match (self.is_json, self.is_function) {
            (true, _) => self.write_json(output)?,
            (false, true) => {
                self.out.write_all(&item.tag)?;
                write_result(&mut self.out, body)?;
                self.out.write_all(b"\n")?;
            }
            (false, false) => write_tagged(&mut self.out, &item.tag, stream(body, |it| it.stdout))?,
        }
        let mut errors = (!self.is_function)
            .then(|| stream(body, |it| it.stderr))
            .into_iter()
            .flatten()
            .peekable();
        if errors.peek().is_some() || failure.is_some() {
            self.flush()?;
            let mut stderr = BufWriter::new(io::stderr().lock());
            let _unwritable =
                write_tagged(&mut stderr, &item.tag, errors).and_then(|()| stderr.flush());
        }
        if let Some(failure) = failure {
            output::print_error(&format!(
                "input {:.1000} failed: {failure}",
                item.label.to_string()
            ));
        }
        Ok(())
    }

    fn write_json(
        &mut self,
        ItemOutput {
            item,
            body,
            code,
            failure,
        }: &ItemOutput,
    ) -> io::Result<()> {
        let out = &mut self.out;
        write!(out, r#"{{"input":{}"#, Value::from(item.label.to_string()))?;
        if let MapInputLabel::Text(bytes) = &item.label
            && str::from_utf8(bytes).is_err()
        {
            write!(out, ",{}", json_field("input", bytes))?;
        }
        if let Some(tag) = item.tag.strip_suffix(b"\t") {
            write!(out, ",{}", json_field("tag", tag))?;
        }
        if let Some(failure) = failure {
            write!(out, r#","error":{}"#, Value::from(failure.as_str()))?;
        }
        if !self.is_function {
            let chunks: Chunks<'_> = &|| Box::new(stream(body, |it| it.stdout));
            let (name, is_text) = (
                if failure.is_some() {
                    "stdout"
                } else {
                    "result"
                },
                is_text(chunks)?,
            );
            write!(
                out,
                r#","number":{},"exit_code":{}"#,
                item.number,
                Value::from(*code)
            )?;
            write!(out, r#","{name}{}":"#, if is_text { "" } else { "_base64" })?;
            write_string(out, chunks, is_text)?;
        } else if failure.is_none() {
            out.write_all(br#","result":"#)?;
            write_result(out, body)?;
        }
        out.write_all(b"}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_in_parts_is_one_line_and_its_encoding_is_marked() {
        for (parts, expected) in [
            (&[&b"[1,\n\"\xc3"[..], b"\xa9\"]"][..], r#"[1,"é"]"#),
            (&[b"a\xc3", b"\xa9\n"], r#""aé\n""#),
            (
                &[b"\"a", b"\xc3\""],
                r#"{"isBase64Encoded":true,"body":"ImHDIg=="}"#,
            ),
            (&[], r#""""#),
        ] {
            let (mut body, mut line) = (ResultBody::default(), Vec::new());
            parts
                .iter()
                .for_each(|part| body.push(Bytes::from_static(part)));
            write_result(&mut line, &body).unwrap();
            assert_eq!(str::from_utf8(&line).unwrap(), expected);
        }
    }
}
