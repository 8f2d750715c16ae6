//! Reads a map's inputs as it needs them, and turns them into items.

use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use allotment_functions::archive::{self, Packer, enclosed};
use allotment_functions::internal::definition::PAYLOAD_LEN_MAX;
use allotment_functions::internal::result_files::ResultFiles;
use allotment_functions::job::JobSpec;
use allotment_functions::map::joblog::{FinishedItems, StoredAt};
use allotment_functions::map::sources::{Grouping, InputSink, Source, Sources, Values};
use allotment_functions::map::template::{Template, TemplateOptions};
use allotment_functions::map::upload::{NotSent, Uploads, file_len};
use allotment_functions::map::{CHUNK_LEN, CHUNK_MAX, MapInput};
use allotment_projects::internal::{AccessNote, add_sample, is_shared_directory};
use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use indicatif::ProgressBar;
use tokio::sync::mpsc;

use super::MapArgs;
use super::peek::PeekedPipes;
use super::progress::{LimitedNotes, show_total};
use crate::context::CliContext;
use crate::output::{self, OutputFormat};
use crate::queue::project::{self, SentProject};

/// Linux allows 128 KiB for one argument, and the shell gets the whole line as one.
const LINE_LEN_MAX: f64 = 100_000.0;
/// This many commands are searched for paths outside the project.
const SAMPLES_MAX: u64 = 32;
/// A job log has the hash of a longer event.
const LOGGED_EVENT_LEN_MAX: usize = 200;

/// Names an input in errors and in JSON output.
#[derive(Debug)]
pub(super) enum MapInputLabel {
    /// A file's path, or a command's values.
    Text(Vec<u8>),
    /// A line of a file, or of `stdin`.
    Line(Arc<str>, u64),
}

impl fmt::Display for MapInputLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => match str::from_utf8(text) {
                Ok(text) => f.write_str(text),
                Err(_) => text.escape_ascii().fmt(f),
            },
            Self::Line(file, number) => write!(f, "{file}:{number}"),
        }
    }
}

/// One command or call.
#[derive(Debug)]
pub(super) struct MapItem {
    /// Counted from 1.
    pub(super) number: u64,
    pub(super) label: MapInputLabel,
    /// The start of each line of its output.
    pub(super) tag: Vec<u8>,
    /// Empty without a job log.
    pub(super) command: Vec<u8>,
    pub(super) sent_len: usize,
    /// An earlier run has finished it.
    pub(super) stored: Option<StoredAt>,
}

/// The inputs of a map, and how they become items.
#[derive(Debug)]
pub(super) struct MapInputs {
    sources: Sources,
    /// The `--input` files of a function.
    events: Vec<PathBuf>,
    pub(super) words: Values,
    /// `None` for a function.
    pub(super) command: Option<Template>,
    /// The start of a function's lines in the job log.
    function: String,
    tag: Option<Template>,
    returned: Vec<Template>,
    grouping: Grouping,
    /// Each command takes as many inputs as fit.
    fills_commands: bool,
    /// Inputs are only counted, and not inserted.
    drops_values: bool,
    uploads: Uploads,
    sends_inputs: bool,
    /// Whether the user has yet to hear that commands get only the files that they name.
    lacks_project: bool,
    has_joblog: bool,
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    let extension = path.extension().unwrap_or_default();
    extensions
        .iter()
        .any(|it| extension.eq_ignore_ascii_case(it))
}

fn has_lines(path: &Path) -> bool {
    has_extension(path, &["jsonl", "ndjson"])
}

fn check_len(subject: impl fmt::Display, len: u64, is_function: bool) -> anyhow::Result<()> {
    let fix = match is_function {
        true => "split it, or pass its location instead",
        false => "split it, or use --shared on a shared file system",
    };
    ensure!(
        len <= PAYLOAD_LEN_MAX as u64,
        "the input {subject} takes more than {PAYLOAD_LEN_MAX} bytes; {fix}"
    );
    Ok(())
}

/// Checks a file of `--input` before anything runs.
fn check_file(path: &Path, args: &MapArgs) -> anyhow::Result<()> {
    let (name, is_function) = (path.display(), args.is_function());
    let metadata = fs::metadata(path).with_context(|| format!("cannot read {name}"))?;
    let is_sent = match is_function {
        true => !has_lines(path),
        false => path.is_relative() && !args.shared && !args.no_transfer,
    };
    if is_sent {
        ensure!(
            metadata.is_file(),
            "the input {name} is not a file; use a pattern such as 'parts/*.txt'"
        );
        ensure!(
            is_function || enclosed(path).is_some(),
            NotSent::Outside(path.to_owned())
        );
        check_len(name, metadata.len(), is_function)?;
    }
    Ok(())
}

/// The event for a whole file.
fn file_event(path: &Path) -> anyhow::Result<Vec<u8>> {
    let unreadable = || format!("cannot read {}", path.display());
    let bytes = fs::read(path).with_context(unreadable)?;
    if has_extension(path, &["json"]) {
        return Ok(allotment_types::text::decode(&bytes)
            .with_context(unreadable)?
            .as_bytes()
            .to_owned());
    }
    let text = String::from_utf8(bytes);
    let is_encoded = text.is_err();
    let body = text.unwrap_or_else(|binary| BASE64_STANDARD.encode(binary.as_bytes()));
    let name = MapInputLabel::Text(path.as_os_str().as_bytes().to_owned()).to_string();
    let event = serde_json::json!({ "path": name, "body": body, "isBase64Encoded": is_encoded });
    Ok(event.to_string().into_bytes())
}

/// Whether a command's first word is no program, but a line for the shell.
fn needs_shell(words: &[Vec<u8>]) -> bool {
    words.first().is_none_or(|first| {
        let is_path = first.starts_with(b"/") && words.len() > 1
            || Path::new(&OsString::from_vec(first.clone())).exists();
        !is_path && first.iter().any(|byte| b" \t\n|&;<>()$`=".contains(byte))
    })
}

impl MapInputs {
    /// Lists and checks the files before anything runs.
    pub(super) fn find(args: &MapArgs) -> anyhow::Result<Self> {
        let mut files = super::pattern::expand_all(&args.input, args.input_as)?;
        files.iter().try_for_each(|path| check_file(path, args))?;
        let mut sources = Sources::default();
        sources.delimiter = args.delimiter.or_else(|| args.null.then_some(0));
        (sources.is_linked, sources.column_separator) = (args.link, args.colsep.clone());
        if !args.is_function() && !files.is_empty() {
            // A file's name must not become an option of the command.
            let guarded = |path: PathBuf| match path.into_os_string().into_vec() {
                name if name.starts_with(b"-") => [b"./", &name[..]].concat(),
                name => name,
            };
            sources
                .groups
                .push(vec![Source::Words(files.drain(..).map(guarded).collect())]);
        }
        sources.groups.extend(
            args.arg_file
                .iter()
                .map(|path| vec![Source::File(path.clone())]),
        );
        let words = sources.take_from(
            args.command
                .iter()
                .map(|it| it.as_bytes().to_owned())
                .collect(),
        );
        let has_sources = !sources.groups.is_empty();
        if args.is_function() {
            ensure!(
                words.is_empty(),
                "give either a command, or --function or --code"
            );
            ensure!(
                !sources.has_columns() && (!has_sources || files.is_empty()),
                "a function takes one source of inputs; remove the others"
            );
        } else {
            ensure!(
                !words.is_empty() || (has_sources || args.shell) && !args.quote,
                "the map has no command; give one, --function or --code, or pass --shell to run each line"
            );
            ensure!(
                !args.settings.names_handler(),
                "--handler and --runtime need --code; remove them"
            );
        }
        if !has_sources && files.is_empty() {
            ensure!(
                !io::stdin().is_terminal(),
                "the map has no inputs; list them after `:::`, pass --input PATTERN, or pipe lines to it"
            );
            sources.groups.push(vec![Source::File("-".into())]);
        }
        Self::new(args, sources, files, words)
    }

    fn new(
        args: &MapArgs,
        mut sources: Sources,
        events: Vec<PathBuf>,
        words: Values,
    ) -> anyhow::Result<Self> {
        let is_divided = args.multiple || args.context_replace;
        let (count, fills_commands) = (
            args.max_args.or(args.max_replace_args),
            is_divided || args.xargs,
        );
        let inputs_max = count.unwrap_or(if fills_commands { usize::MAX } else { 1 });
        let n_cores = || std::thread::available_parallelism().map_or(1, usize::from);
        let n_slots = if is_divided {
            args.jobs().map_or_else(n_cores, |it| it as usize)
        } else {
            1
        };
        let mut options = TemplateOptions::default();
        let has_operator = !args.is_escaped() && words.iter().any(|it| is_operator(it));
        options.is_shell = args.shell || !args.quote && (has_operator || needs_shell(&words));
        options.repeats_context =
            args.context_replace || args.max_replace_args.is_some() && !fills_commands;
        options.has_positions = sources.has_columns() || inputs_max > 1;
        options.alias = args.replace.clone().map(OsString::into_vec);
        let tag = args
            .tagstring
            .as_ref()
            .map(|it| it.replace(r"\t", "\t").replace(r"\n", "\n").into_bytes());
        let tag = tag.or_else(|| {
            args.tag
                .then(|| options.alias.clone().unwrap_or_else(|| b"{}".into()))
        });
        let returned = args
            .returned
            .iter()
            .map(|it| Template::text(it.as_bytes(), &options));
        let command = (!args.is_function())
            .then(|| Template::command(&words, &options))
            .transpose()?;
        let code = args.code.as_ref().map(|it| it.display().to_string());
        let (tag, returned) = (
            tag.map(|it| Template::text(&it, &options)).transpose()?,
            returned.collect::<Result<_, _>>()?,
        );
        if args.eta || args.halt.needs_total() {
            sources.make_repeatable()?;
        }
        Ok(Self {
            command,
            function: args.function.clone().or(code).unwrap_or_default(),
            tag,
            returned,
            grouping: Grouping::new(inputs_max, n_slots),
            fills_commands,
            drops_values: count == Some(0),
            uploads: Uploads::default(),
            sends_inputs: !args.shared && !args.no_transfer && !args.dry_run,
            lacks_project: false,
            has_joblog: args.joblog.is_some(),
            sources,
            events,
            words,
        })
    }

    /// Sends the project of a command.
    pub(super) async fn send_project(
        &mut self,
        ctx: &CliContext,
        args: &MapArgs,
    ) -> anyhow::Result<Option<SentProject>> {
        let request = args.project.request(&self.words)?;
        let Some(mut request) = request.filter(|_| !args.is_function() && !args.shared) else {
            return Ok(None);
        };
        // The archive has the named files in any case, and says which ones it lacks.
        (request.has_own_files, request.named.outside) = (true, None);
        let has_project = request.directory.is_some() || !request.named.paths.is_empty();
        let pipes = has_project.then(|| PeekedPipes::substitute(&mut self.sources));
        if let Some(command) = (self.command.as_ref()).filter(|_| self.sources.are_repeatable()) {
            // The error ends the reading early, and the map itself reports any other.
            let _ended = self.read(&mut NumberedInputs(0, |number, values| {
                add_sample(
                    &mut request.named,
                    &request.current,
                    &command.expand(number, &values),
                );
                ensure!(number < SAMPLES_MAX);
                Ok(())
            }));
        }
        if let Some(pipes) = pipes {
            pipes.restore(&mut self.sources);
        }
        let (current, is_unnamed) = (request.current.clone(), request.named.paths.is_empty());
        let has_note = project::note_if_unnamed(&request, &self.words);
        let sent = project::send(ctx, Some(request)).await?;
        self.lacks_project = sent.is_none() && is_unnamed && !has_note;
        if sent.is_none() && !is_unnamed {
            output::note(&format!(
                "the workers get only the named files, and what they write by an absolute path below {} does not come back",
                current.display()
            ));
        }
        if let Some(SentProject { snapshot, .. }) = &sent
            && let Ok(start) = current.strip_prefix(&snapshot.root)
        {
            self.uploads = Uploads::with_project(snapshot.manifest.clone(), start.to_owned());
        }
        Ok(sent)
    }

    /// The receiver of the commands' files. They go to the project if the current directory is in it.
    pub(super) fn result_files(
        &self,
        project: Option<&SentProject>,
        is_durable: bool,
    ) -> ResultFiles {
        let submitted_ns = project.map_or_else(
            || allotment_framework_sdk::runtime::now().as_nanos(),
            |it| it.submitted_ns,
        );
        let mut files = ResultFiles::new(".".into(), submitted_ns, is_durable);
        if let (Some(project), Ok(current)) = (project, std::env::current_dir())
            && let Ok(start) = current.strip_prefix(&project.snapshot.root)
        {
            files = ResultFiles::new(project.snapshot.root.clone(), submitted_ns, is_durable);
            (files.start, files.followed) = (start.to_owned(), project.followed.clone());
        }
        files.outside_store = project::cache_directory("map");
        files.follow_links_of(&self.uploads);
        files
    }

    /// Packs the files that the command names, and those of `--send`.
    pub(super) fn pack(&mut self, args: &MapArgs) -> anyhow::Result<Vec<u8>> {
        if args.shared {
            return Packer::default().finish();
        }
        let is_own = |program: &&Vec<u8>| program.contains(&b'/') && !program.starts_with(b"/");
        let is_fixed = self
            .command
            .as_ref()
            .is_some_and(|it| !it.is_shell() && it.has_fixed_program());
        let program = self.words.first().filter(|_| is_fixed).filter(is_own);
        let program = program.map(|it| PathBuf::from(OsString::from_vec(it.clone())));
        // The program of another project is not in this directory.
        let program = program.filter(|_| args.project.project.is_none());
        self.uploads.pack(
            &self.words,
            &Vec::from_iter(program.into_iter().chain(args.send.clone())),
        )
    }

    /// The start of the command, for `allot function list`.
    pub(super) fn summary(&self) -> String {
        let text = String::from_utf8_lossy(&self.words.join(&b' ')).into_owned();
        if text.trim().is_empty() {
            "{}".to_owned()
        } else {
            format!("{text:.100}")
        }
    }

    /// The share of a command's limits that an input takes.
    fn load(&self, values: &Values) -> f64 {
        let Some(command) = self.command.as_ref().filter(|_| self.fills_commands) else {
            return 0.0;
        };
        let len = |values: &[Vec<u8>]| command.expand_joined(0, values).len();
        let files = values
            .iter()
            .filter(|_| self.sends_inputs)
            .map(|it| file_len(it));
        let line = (len(values).saturating_sub(len(&[])) + 1) as f64 / LINE_LEN_MAX;
        line.max(files.sum::<u64>() as f64 / (PAYLOAD_LEN_MAX as f64 - 2.0 * LINE_LEN_MAX))
    }

    /// Gives `sink` the values of each command or call. The line of a whole file is 0, and its value
    /// is its path.
    fn read(&self, sink: &mut dyn InputSink) -> anyhow::Result<()> {
        for path in &self.events {
            let name = Arc::from(path.display().to_string());
            match has_lines(path) {
                true => {
                    let file = File::open(path).with_context(|| format!("cannot read {name}"))?;
                    self.sources.read_lines(&name, file, sink)?;
                }
                false => sink.on_input(vec![path.as_os_str().as_bytes().to_owned()], (&name, 0))?,
            }
        }
        match self.command {
            _ if !self.events.is_empty() => Ok(()),
            None => self.sources.read(sink),
            Some(_) => {
                let mut grouped = GroupedInputs {
                    inputs: self,
                    grouping: self.grouping.clone(),
                    sink,
                };
                let read = self.sources.read(&mut grouped);
                let (rest, name) = (grouped.grouping.finish(), Arc::from(""));
                rest.into_iter()
                    .try_for_each(|values| grouped.emit(values, (&name, 0)))
                    .and(read)
            }
        }
    }

    /// Prints each command, for `--dry-run`.
    pub(super) fn print_commands(&self, format: OutputFormat) -> anyhow::Result<()> {
        let Some(command) = &self.command else {
            return Ok(());
        };
        self.read(&mut NumberedInputs(0, |number, values| {
            let line = command.line(&command.expand(number, &values));
            match format {
                OutputFormat::Json => output::data_line(&format!(
                    "{{{}}}",
                    super::print::json_field("command", &line)
                )),
                _ => output::bytes(&[&line[..], b"\n"].concat()),
            }
        }))
    }

    /// Reads on a thread, which blocks while the map has enough inputs queued. The progress bar
    /// gets the number of items as soon as it is known.
    pub(super) fn start(
        mut self,
        finished: FinishedItems,
        bar: ProgressBar,
    ) -> mpsc::Receiver<MapInputChunk> {
        let (sender, receiver) = mpsc::channel(2);
        std::thread::spawn(move || {
            let mut counter = NumberedInputs(0, |_, _| Ok(()));
            if self.sources.are_repeatable()
                && self.events.iter().all(|it| it.is_file())
                && self.read(&mut counter).is_ok()
            {
                show_total(&bar, counter.0);
            }
            let mut reader = MapInputReader {
                uploads: std::mem::take(&mut self.uploads),
                unannounced: self.lacks_project.then(|| bar.clone()),
                inputs: &self,
                notes: LimitedNotes::new(bar.clone()),
                access_notes: (self.sends_inputs && is_shared_directory(".".as_ref()))
                    .then(|| LimitedNotes::new(bar.clone())),
                finished,
                sender,
                chunk: Vec::new(),
                len: 0,
                count: 0,
            };
            let read = self.read(&mut reader);
            show_total(&bar, reader.count);
            if let Err(error) = reader.on_idle().and(read) {
                let _ended = reader.sender.blocking_send(Err(super::invalid(error)));
            }
        });
        receiver
    }
}

/// Counts inputs, and passes each with its number to a function.
struct NumberedInputs<F: FnMut(u64, Values) -> anyhow::Result<()>>(u64, F);

impl<F: FnMut(u64, Values) -> anyhow::Result<()>> InputSink for NumberedInputs<F> {
    fn on_input(&mut self, values: Values, _: (&Arc<str>, u64)) -> anyhow::Result<()> {
        self.0 += 1;
        (self.1)(self.0, values)
    }

    fn on_idle(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

/// Joins inputs into commands.
struct GroupedInputs<'a> {
    inputs: &'a MapInputs,
    grouping: Grouping,
    sink: &'a mut dyn InputSink,
}

impl GroupedInputs<'_> {
    fn emit(&mut self, values: Values, origin: (&Arc<str>, u64)) -> anyhow::Result<()> {
        self.sink.on_input(
            if self.inputs.drops_values {
                Values::new()
            } else {
                values
            },
            origin,
        )
    }
}

impl InputSink for GroupedInputs<'_> {
    fn on_input(&mut self, values: Values, origin: (&Arc<str>, u64)) -> anyhow::Result<()> {
        let load = self.inputs.load(&values);
        self.grouping
            .push(values, load)
            .try_for_each(|values| self.emit(values, origin))
    }

    fn on_idle(&mut self) -> anyhow::Result<()> {
        self.sink.on_idle()
    }
}

type MapInputChunk = anyhow::Result<Vec<MapInput<MapItem>>>;

struct MapInputReader<'a> {
    inputs: &'a MapInputs,
    uploads: Uploads,
    /// Set until the first input file of a map without a project is sent.
    unannounced: Option<ProgressBar>,
    notes: LimitedNotes<NotSent>,
    /// Set in a shared directory, whose inputs may be protected from some of its users.
    access_notes: Option<LimitedNotes<AccessNote>>,
    finished: FinishedItems,
    sender: mpsc::Sender<MapInputChunk>,
    chunk: Vec<MapInput<MapItem>>,
    len: usize,
    count: u64,
}

impl MapInputReader<'_> {
    /// Names the item in the job log, and looks for it there. Returns whether it must run.
    fn is_due(&mut self, item: &mut MapItem, command: impl FnOnce() -> Vec<u8>) -> bool {
        if self.inputs.has_joblog {
            item.command = command();
            item.stored = self.finished.take(&item.command);
        }
        item.stored.is_none()
    }

    fn job(&mut self, command: &Template, item: &mut MapItem, values: &Values) -> Option<Bytes> {
        let mut spec = JobSpec::default();
        (spec.number, spec.is_shell) = (item.number, command.is_shell());
        spec.words = command.expand(item.number, values);
        self.is_due(item, || command.line(&spec.words)).then(|| {
            spec.returned.extend(
                self.inputs
                    .returned
                    .iter()
                    .flat_map(|it| it.expand(spec.number, values)),
            );
            self.uploads
                .add_files(&mut spec, self.inputs.sends_inputs.then_some(values));
            if let Some(bar) = self.unannounced.take_if(|_| !spec.files.is_empty()) {
                let line = "sending only the files that each command names; `--project .` sends this directory";
                bar.suspend(|| output::status_line(line));
            }
            self.uploads
                .omissions
                .drain(..)
                .for_each(|it| self.notes.add(&it));
            if let Some(notes) = &mut self.access_notes {
                let paths = values
                    .iter()
                    .map(|it| Path::new(std::ffi::OsStr::from_bytes(it)));
                (paths.filter_map(|it| AccessNote::of_file(".".as_ref(), it)))
                    .for_each(|it| notes.add(&it));
            }
            spec.into()
        })
    }

    fn call(&mut self, item: &mut MapItem, event: Vec<u8>) -> anyhow::Result<Option<Bytes>> {
        let label = &item.label;
        let text = str::from_utf8(&event)
            .map_err(|_| anyhow!("{label} is not UTF-8; save it as UTF-8"))?;
        serde_json::from_str::<serde::de::IgnoredAny>(text).map_err(|error| {
            anyhow!("{label} is not JSON ({error}); a function takes one JSON value for each input")
        })?;
        let function = &self.inputs.function;
        let is_due = self.is_due(item, || match event.len() <= LOGGED_EVENT_LEN_MAX {
            true => format!("{function} {}", text.trim()).into_bytes(),
            false => format!("{function} sha256:{}", archive::hash(&event)).into_bytes(),
        });
        Ok(is_due.then(|| event.into()))
    }
}

impl InputSink for MapInputReader<'_> {
    fn on_input(
        &mut self,
        mut values: Values,
        (name, line): (&Arc<str>, u64),
    ) -> anyhow::Result<()> {
        let (inputs, number) = (self.inputs, self.count + 1);
        let tag = inputs
            .tag
            .as_ref()
            .map(|it| [&it.expand_joined(number, &values)[..], b"\t"].concat());
        let mut item = MapItem {
            number,
            label: match inputs.command.is_some() || line == 0 {
                true => MapInputLabel::Text(values.join(&b' ')),
                false => MapInputLabel::Line(Arc::clone(name), line),
            },
            tag: tag.unwrap_or_default(),
            command: Vec::new(),
            sent_len: 0,
            stored: None,
        };
        let payload = match &inputs.command {
            Some(command) => self.job(command, &mut item, &values),
            None => {
                let value = values.pop().unwrap_or_default();
                let event = if line == 0 {
                    file_event(Path::new(&OsString::from_vec(value)))?
                } else {
                    value
                };
                self.call(&mut item, event)?
            }
        };
        item.sent_len = payload.as_ref().map_or(0, Bytes::len);
        check_len(&item.label, item.sent_len as u64, inputs.command.is_none())?;
        (self.count, self.len) = (number, self.len + item.sent_len);
        self.chunk.push(MapInput {
            label: item,
            payload,
        });
        if self.chunk.len() == CHUNK_MAX || self.len >= CHUNK_LEN {
            self.on_idle()?;
        }
        Ok(())
    }

    fn on_idle(&mut self) -> anyhow::Result<()> {
        self.len = 0;
        let chunk = std::mem::take(&mut self.chunk);
        ensure!(
            chunk.is_empty() || self.sender.blocking_send(Ok(chunk)).is_ok(),
            "the map has ended"
        );
        Ok(())
    }
}

/// Whether a word is a pipe, a list operator or a redirection, as in `parallel sort {} '>' {.}.out`.
fn is_operator(word: &[u8]) -> bool {
    const OPERATORS: [&[u8]; 5] = [b"|", b"||", b"&&", b";", b"<"];
    const OUTPUTS: [&[u8]; 4] = [b">", b"1>", b"2>", b"&>"];
    OPERATORS.contains(&word) || OUTPUTS.iter().any(|it| word.starts_with(it))
}
