//! Prints output that has no times: that of jobs and functions.

use serde_json::json;

use super::logs::{LINE_LEN_MAX, LogArgs, write_record};
use crate::exit::CliError;
use crate::output::OutputFormat;

#[derive(Debug)]
pub(crate) struct UntimedLog {
    args: LogArgs,
    format: OutputFormat,
    /// The kind and name of the work.
    source: (&'static str, String),
    /// `None` if one log has both streams.
    stream: Option<&'static str>,
    /// The lines that were counted and are not yet passed, and whether the last has no line break.
    counted: (u64, bool),
    partial: Vec<u8>,
}

impl UntimedLog {
    pub(crate) fn new(
        args: LogArgs,
        format: OutputFormat,
        source: (&'static str, String),
    ) -> Result<Self, CliError> {
        if args.since.is_some() || args.timestamps {
            return Err(CliError::Usage(format!(
                "the output of a {} has no times; omit --since and --timestamps, or use `allot task logs`",
                source.0
            )));
        }
        Ok(Self {
            args,
            format,
            source,
            stream: None,
            counted: (0, false),
            partial: Vec::new(),
        })
    }

    /// Names the stream in JSON and YAML.
    pub(crate) fn with_stream_name(mut self) -> Self {
        self.stream = Some(self.args.stream());
        self
    }

    /// Whether the log so far must be [counted](Self::count) before it is printed.
    pub(crate) const fn has_tail(&self) -> bool {
        self.args.tail.is_some()
    }

    pub(crate) fn count(&mut self, bytes: &[u8]) {
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.counted = (
                self.counted.0 + u64::from(!self.counted.1),
                !line.ends_with(b"\n"),
            );
        }
    }

    /// The part of `bytes` after the lines that `--tail` omits.
    fn after_omitted<'a>(&mut self, mut bytes: &'a [u8]) -> &'a [u8] {
        while self.args.tail.is_some_and(|tail| self.counted.0 > tail) {
            let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
                return &[];
            };
            (bytes, self.counted.0) = (&bytes[end + 1..], self.counted.0 - 1);
        }
        bytes
    }

    pub(crate) fn print(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let bytes = self.after_omitted(bytes);
        if self.format == OutputFormat::Table {
            return self.args.write(bytes);
        }
        let mut records = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend(piece);
            if piece.ends_with(b"\n") || self.partial.len() > LINE_LEN_MAX {
                let line = std::mem::take(&mut self.partial);
                let text = String::from_utf8_lossy(line.strip_suffix(b"\n").unwrap_or(&line));
                let mut record = json!({ self.source.0: self.source.1, "text": text });
                if let Some(stream) = self.stream {
                    record["stream"] = stream.into();
                }
                write_record(&mut records, self.format, &record)?;
                records.push(b'\n');
            }
        }
        self.args.write(&records)
    }

    /// Prints a last line that has no line break.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        if self.partial.is_empty() {
            Ok(())
        } else {
            self.print(b"\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tail_has_the_last_lines_however_the_log_is_cut() {
        for (text, tail, expected) in [
            ("a\nb\nc\n", 2, "b\nc\n"),
            ("a\nb\ncd", 1, "cd"),
            ("a\n", 5, "a\n"),
            ("a\n", 0, ""),
        ] {
            for size in 1..=text.len() {
                let args = LogArgs {
                    tail: Some(tail),
                    ..LogArgs::new(false, false)
                };
                let mut log =
                    UntimedLog::new(args, OutputFormat::Table, ("job", String::new())).unwrap();
                let pieces = text.as_bytes().chunks(size);
                pieces.clone().for_each(|piece| log.count(piece));
                let kept =
                    Vec::from_iter(pieces.flat_map(|piece| log.after_omitted(piece).to_vec()));
                assert_eq!(kept, expected.as_bytes());
            }
        }
    }
}
