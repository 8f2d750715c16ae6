//! A map's inputs as GNU parallel names them: `:::`, `::::` and stdin, combined and grouped.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Seek as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};

use crate::internal::definition::PAYLOAD_LEN_MAX;

/// The values of one input.
pub type Values = Vec<Vec<u8>>;

/// A list of inputs.
#[derive(Debug)]
#[non_exhaustive]
pub enum Source {
    /// Words of the command line.
    Words(Values),
    /// The lines of a file. `-` is stdin.
    File(PathBuf),
    /// A copy of a pipe, which can be read again.
    Copy(Arc<str>, File),
}

/// Takes inputs as they are read.
pub trait InputSink {
    /// Takes one input, with the name of its source and its line there.
    ///
    /// # Errors
    /// The sink's own.
    fn on_input(&mut self, values: Values, origin: (&Arc<str>, u64)) -> anyhow::Result<()>;

    /// The next read may wait for a slow producer.
    ///
    /// # Errors
    /// The sink's own.
    fn on_idle(&mut self) -> anyhow::Result<()>;
}

impl InputSink for Vec<Values> {
    fn on_input(&mut self, values: Values, _: (&Arc<str>, u64)) -> anyhow::Result<()> {
        self.push(values);
        Ok(())
    }

    fn on_idle(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// All inputs of a map.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Sources {
    /// Each combination of the groups is an input. The sources of one group advance together.
    pub groups: Vec<Vec<Source>>,
    /// All groups advance together, and the shorter ones start again.
    pub is_linked: bool,
    /// The byte after each input. With one, inputs are taken verbatim.
    pub delimiter: Option<u8>,
    /// Splits each input into values.
    pub column_separator: Option<regex::bytes::Regex>,
}

impl Sources {
    /// Adds the sources in a command line, and returns the words before them.
    pub fn take_from(&mut self, words: Values) -> Values {
        let (mut command, mut separator) = (Values::new(), None::<Vec<u8>>);
        for word in words {
            let is_separator = [":::", ":::+", "::::", "::::+"]
                .map(str::as_bytes)
                .contains(&&word[..]);
            if is_separator {
                separator = Some(word.clone());
            }
            let source = match &separator {
                _ if is_separator && word.starts_with(b"::::") => continue,
                _ if is_separator => Source::Words(Values::new()),
                None => {
                    command.push(word);
                    continue;
                }
                Some(it) if it.starts_with(b"::::") => {
                    Source::File(OsStr::from_bytes(&word).into())
                }
                Some(_) => {
                    if let Some(Source::Words(all)) =
                        self.groups.last_mut().and_then(|it| it.last_mut())
                    {
                        all.push(word);
                    }
                    continue;
                }
            };
            match self.groups.last_mut() {
                Some(group) if separator.as_ref().is_some_and(|it| it.ends_with(b"+")) => {
                    group.push(source)
                }
                _ => self.groups.push(vec![source]),
            }
        }
        command
    }

    /// Whether an input can have more than one value.
    pub fn has_columns(&self) -> bool {
        self.column_separator.is_some() || self.groups.iter().flatten().nth(1).is_some()
    }

    /// Whether they can be read twice.
    pub fn are_repeatable(&self) -> bool {
        !self
            .groups
            .iter()
            .flatten()
            .any(|it| matches!(it, Source::File(path) if is_pipe(path)))
    }

    /// Copies each pipe to a temporary file.
    ///
    /// # Errors
    /// One cannot be read or copied.
    pub fn make_repeatable(&mut self) -> anyhow::Result<()> {
        for source in self.groups.iter_mut().flatten() {
            if let Source::File(path) = source
                && is_pipe(path)
            {
                let ((name, mut pipe), mut copy) = (open(path)?, tempfile::tempfile()?);
                io::copy(&mut pipe, &mut copy).with_context(|| format!("cannot copy {name}"))?;
                *source = Source::Copy(name, copy);
            }
        }
        Ok(())
    }

    /// Reads all inputs. A single source is read as the sink needs it, and several into memory.
    ///
    /// # Errors
    /// A source cannot be read or has an invalid line, or the sink's own.
    pub fn read(&self, sink: &mut dyn InputSink) -> anyhow::Result<()> {
        if let [only] = Vec::from_iter(self.groups.iter().flatten())[..] {
            return self.read_one(only, sink);
        }
        let mut groups = Vec::new();
        for group in &self.groups {
            let mut rows: Option<Vec<Values>> = None;
            for source in group {
                let mut column = Vec::new();
                self.read_one(source, &mut column)?;
                if column.is_empty() {
                    column.push(vec![Vec::new()]);
                }
                rows = Some(match rows {
                    Some(rows) => rows
                        .into_iter()
                        .zip(column)
                        .map(|(a, b)| [a, b].concat())
                        .collect(),
                    None => column,
                });
            }
            groups.extend(rows);
        }
        let lens = groups.iter().map(Vec::len);
        let total = match self.is_linked {
            true => lens.max(),
            false => lens.into_iter().try_fold(1, usize::checked_mul),
        };
        let total = total.context("the sources have too many combinations; use fewer")?;
        let name = Arc::from("input");
        for index in 0..total {
            let mut period = total;
            let rows = groups.iter().map(|rows| {
                period = if self.is_linked {
                    1
                } else {
                    period / rows.len()
                };
                &rows[index / period % rows.len()]
            });
            sink.on_input(rows.flatten().cloned().collect(), (&name, index as u64 + 1))?;
        }
        Ok(())
    }

    fn columns(&self, input: &[u8]) -> Values {
        match &self.column_separator {
            Some(separator) => separator
                .split(input)
                .map(|it| it.trim_ascii().to_owned())
                .collect(),
            None => vec![input.to_owned()],
        }
    }

    fn read_one(&self, source: &Source, sink: &mut dyn InputSink) -> anyhow::Result<()> {
        match source {
            Source::Words(words) => {
                let name = Arc::from("input");
                (words.iter().zip(1..))
                    .try_for_each(|(word, n)| sink.on_input(self.columns(word), (&name, n)))
            }
            Source::File(path) => {
                let (name, reader) = open(path)?;
                self.read_lines(&name, reader, sink)
            }
            Source::Copy(name, file) => {
                let mut file = file;
                file.rewind()?;
                self.read_lines(name, file, sink)
            }
        }
    }

    /// Reads lines as editors save them, or the inputs between delimiters.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_lines(
        &self,
        name: &Arc<str>,
        source: impl Read,
        sink: &mut dyn InputSink,
    ) -> anyhow::Result<()> {
        let (end, mut line) = (self.delimiter.unwrap_or(b'\n'), Vec::new());
        let mut source = BufReader::with_capacity(64 * 1024, source);
        for number in 1.. {
            if !source.buffer().contains(&end) {
                sink.on_idle()?;
            }
            line.clear();
            let read = source
                .by_ref()
                .take(PAYLOAD_LEN_MAX as u64 + 1)
                .read_until(end, &mut line);
            if read.with_context(|| format!("cannot read {name}"))? == 0 {
                break;
            }
            let mut text = line.strip_suffix(&[end]).unwrap_or(&line);
            ensure!(
                text.len() <= PAYLOAD_LEN_MAX,
                "the input {name}:{number} takes more than {PAYLOAD_LEN_MAX} bytes; split it, or pass its location instead"
            );
            ensure!(
                !text.contains(&0),
                "{name}:{number} has a NUL byte; pass -0 if that ends each input, and save UTF-16 as UTF-8"
            );
            if self.delimiter.is_none() {
                text = text.strip_suffix(b"\r").unwrap_or(text);
                text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
                ensure!(
                    !text.contains(&b'\r'),
                    "{name}:{number} has a carriage return inside; end lines with LF or CRLF"
                );
                if text.trim_ascii().is_empty() {
                    continue;
                }
            }
            sink.on_input(self.columns(text), (name, number))?;
        }
        Ok(())
    }
}

fn is_pipe(path: &Path) -> bool {
    path == Path::new("-") || !path.is_file()
}

fn open(path: &Path) -> anyhow::Result<(Arc<str>, Box<dyn Read>)> {
    if path == Path::new("-") {
        return Ok(("stdin".into(), Box::new(io::stdin())));
    }
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok((path.display().to_string().into(), Box::new(file)))
}

/// Collects the inputs of each command. Pure.
#[derive(Debug, Clone)]
pub struct Grouping {
    inputs_max: usize,
    /// The last command's inputs are divided among this many.
    n_slots: usize,
    inputs: Vec<Values>,
    /// The share of a command's limits that `inputs` take.
    load: f64,
}

impl Grouping {
    /// At most `inputs_max` inputs for each command. The last inputs are spread over `n_slots`.
    pub const fn new(inputs_max: usize, n_slots: usize) -> Self {
        Self {
            inputs_max,
            n_slots,
            inputs: Vec::new(),
            load: 0.0,
        }
    }

    /// Adds an input that takes `load` of a command's limits. Returns the values of each command
    /// that is complete.
    pub fn push(&mut self, input: Values, load: f64) -> impl Iterator<Item = Values> + use<> {
        let overfull = (self.load + load > 1.0 && !self.inputs.is_empty()).then(|| self.take());
        self.inputs.push(input);
        self.load += load;
        let full = (self.inputs.len() >= self.inputs_max).then(|| self.take());
        overfull.into_iter().chain(full)
    }

    fn take(&mut self) -> Values {
        self.load = 0.0;
        self.inputs.drain(..).flatten().collect()
    }

    /// The values of the remaining commands.
    pub fn finish(&mut self) -> Vec<Values> {
        let inputs = std::mem::take(&mut self.inputs);
        let share = inputs.len().div_ceil(self.n_slots.max(1)).max(1);
        inputs.chunks(share).map(<[_]>::concat).collect()
    }
}
