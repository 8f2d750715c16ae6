//! Reads a map's files or lines as it needs them, and turns each into a payload.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_functions::archive::enclosed;
use allotment_functions::definition::PAYLOAD_LEN_MAX;
use allotment_functions::link::CommandInput;
use allotment_functions::map::{CHUNK_LEN, CHUNK_MAX, MapInput};
use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use crate::exit::usage;

/// The kind of consumer that receives the inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MapMode {
    Function,
    /// A command. Files with relative paths are sent to it.
    Command,
    SharedCommand,
}

/// Names an input in errors and in JSON output.
#[derive(Debug)]
pub(super) enum MapInputLabel {
    /// A file's path, or a command's argument.
    Text(String),
    /// A line of a file, or of `stdin`.
    Line(Arc<str>, u64),
}

impl fmt::Display for MapInputLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Line(file, number) => write!(f, "{file}:{number}"),
        }
    }
}

type MapInputChunk = anyhow::Result<Vec<MapInput<MapInputLabel>>>;

#[derive(Debug)]
pub(super) struct MapInputs {
    /// `None`: the lines of stdin.
    files: Option<Vec<PathBuf>>,
    mode: MapMode,
    /// Unknown until all lines are read.
    pub(super) count: Option<u64>,
}

pub(super) fn outside(path: &Path) -> String {
    format!(
        "cannot send {}, which is outside this directory; run the map from a directory above it, or use --shared",
        path.display()
    )
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    extensions
        .iter()
        .any(|it| extension.eq_ignore_ascii_case(it))
}

impl MapMode {
    fn splits(self, path: &Path) -> bool {
        self == Self::Function && has_extension(path, &["jsonl", "ndjson"])
    }

    fn sends(self, path: &Path) -> bool {
        self == Self::Function || self == Self::Command && path.is_relative()
    }

    fn check_len(self, subject: impl fmt::Display, len: u64) -> anyhow::Result<()> {
        let fix = match self {
            Self::Function => "split it, or pass its location instead",
            _ => "split it, or use --shared on a shared file system",
        };
        ensure!(
            len <= PAYLOAD_LEN_MAX as u64,
            "the input {subject} takes more than {PAYLOAD_LEN_MAX} bytes; {fix}"
        );
        Ok(())
    }

    fn check(self, path: &Path) -> anyhow::Result<()> {
        let display_path = path.display();
        let metadata = fs::metadata(path).with_context(|| format!("cannot read {display_path}"))?;
        if self.sends(path) && !self.splits(path) {
            ensure!(
                metadata.is_file(),
                "the input {display_path} is not a file; use a pattern such as 'parts/*.txt'"
            );
            ensure!(
                self == Self::Function || enclosed(path).is_some(),
                outside(path)
            );
            self.check_len(display_path, metadata.len())?;
        }
        Ok(())
    }
}

fn json(text: &[u8], label: &MapInputLabel) -> anyhow::Result<Bytes> {
    let text =
        str::from_utf8(text).map_err(|_| anyhow!("{label} is not UTF-8; save it as UTF-8"))?;
    serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| {
        anyhow!("{label} is not JSON ({error}); a function takes one JSON value for each input")
    })?;
    Ok(Bytes::copy_from_slice(text.as_bytes()))
}

impl MapInputs {
    /// Lists and checks the files before anything runs.
    pub(super) fn find(patterns: &[PathBuf], mode: MapMode) -> anyhow::Result<Self> {
        if patterns.is_empty() {
            ensure!(
                !io::stdin().is_terminal(),
                "the map has no inputs; pass --input PATTERN, or pipe lines to it"
            );
            return Ok(Self {
                files: None,
                mode,
                count: None,
            });
        }
        let mut files = Vec::new();
        for pattern in patterns {
            files.extend(super::pattern::expand(pattern)?);
        }
        files.iter().try_for_each(|path| mode.check(path))?;
        let count = (!files.iter().any(|path| mode.splits(path))).then_some(files.len() as u64);
        Ok(Self {
            files: Some(files),
            mode,
            count,
        })
    }

    /// Reads on a thread, which blocks while the map has enough inputs queued. The progress bar
    /// gets the final count.
    pub(super) fn start(self, bar: ProgressBar) -> mpsc::Receiver<MapInputChunk> {
        let (sender, receiver) = mpsc::channel(2);
        let mut reader = MapInputReader {
            mode: self.mode,
            sender,
            chunk: Vec::new(),
            len: 0,
            count: 0,
        };
        std::thread::spawn(move || {
            let read = match self.files {
                Some(files) => files.iter().try_for_each(|path| reader.file(path)),
                None => reader.lines("stdin", io::stdin()),
            };
            super::results::show_total(&bar, reader.count);
            if let Err(error) = reader.flush().and(read) {
                let _ended = reader
                    .sender
                    .blocking_send(Err(usage(format!("{error:#}"))));
            }
        });
        receiver
    }
}

struct MapInputReader {
    mode: MapMode,
    sender: mpsc::Sender<MapInputChunk>,
    chunk: Vec<MapInput<MapInputLabel>>,
    len: usize,
    count: u64,
}

impl MapInputReader {
    fn flush(&mut self) -> anyhow::Result<()> {
        self.len = 0;
        let chunk = std::mem::take(&mut self.chunk);
        ensure!(
            chunk.is_empty() || self.sender.blocking_send(Ok(chunk)).is_ok(),
            "the map has ended"
        );
        Ok(())
    }

    fn push(&mut self, label: MapInputLabel, payload: Bytes) -> anyhow::Result<()> {
        self.mode.check_len(&label, payload.len() as u64)?;
        self.len += payload.len();
        self.count += 1;
        self.chunk.push(MapInput { label, payload });
        if self.chunk.len() == CHUNK_MAX || self.len >= CHUNK_LEN {
            self.flush()?;
        }
        Ok(())
    }

    fn file(&mut self, path: &Path) -> anyhow::Result<()> {
        let name = path.display().to_string();
        let unreadable = || format!("cannot read {name}");
        if self.mode.splits(path) {
            return self.lines(&name, File::open(path).with_context(unreadable)?);
        }
        let file = self
            .mode
            .sends(path)
            .then(|| fs::read(path))
            .transpose()
            .with_context(unreadable)?;
        let label = MapInputLabel::Text(name.clone());
        let payload = match (self.mode, file) {
            (MapMode::Function, Some(bytes)) if has_extension(path, &["json"]) => json(
                allotment_types::text::decode(&bytes)
                    .with_context(unreadable)?
                    .as_bytes(),
                &label,
            )?,
            (MapMode::Function, Some(bytes)) => {
                let text = String::from_utf8(bytes);
                let is_encoded = text.is_err();
                let body = text.unwrap_or_else(|binary| BASE64_STANDARD.encode(binary.as_bytes()));
                serde_json::json!({ "path": name, "body": body, "isBase64Encoded": is_encoded })
                    .to_string()
                    .into()
            }
            (_, file) => {
                // A file's name must not become an option of the command.
                let guard: &[u8] = if name.starts_with('-') { b"./" } else { b"" };
                CommandInput {
                    argument: [guard, path.as_os_str().as_bytes()].concat(),
                    file,
                }
                .into()
            }
        };
        self.push(label, payload)
    }

    fn lines(&mut self, name: &str, source: impl Read) -> anyhow::Result<()> {
        let (name, mut line) = (Arc::<str>::from(name), Vec::new());
        let mut source = BufReader::with_capacity(64 * 1024, source);
        for number in 1.. {
            // The next read may wait for a slow producer.
            if !source.buffer().contains(&b'\n') {
                self.flush()?;
            }
            line.clear();
            let read = source
                .by_ref()
                .take(PAYLOAD_LEN_MAX as u64 + 1)
                .read_until(b'\n', &mut line);
            if read.with_context(|| format!("cannot read {name}"))? == 0 {
                break;
            }
            let label = MapInputLabel::Line(Arc::clone(&name), number);
            let text = line.strip_suffix(b"\n").unwrap_or(&line);
            self.mode.check_len(&label, text.len() as u64)?;
            let text = text.strip_suffix(b"\r").unwrap_or(text);
            let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
            ensure!(
                !text.contains(&0),
                "{label} has a NUL byte; if it is UTF-16, save it as UTF-8"
            );
            ensure!(
                !text.contains(&b'\r'),
                "{label} has a carriage return inside; end lines with LF or CRLF"
            );
            if text.trim_ascii().is_empty() {
                continue;
            }
            if self.mode == MapMode::Function {
                let payload = json(text, &label)?;
                self.push(label, payload)?;
            } else {
                let label = MapInputLabel::Text(String::from_utf8_lossy(text).into_owned());
                self.push(
                    label,
                    CommandInput {
                        argument: text.to_vec(),
                        file: None,
                    }
                    .into(),
                )?;
            }
        }
        Ok(())
    }
}
