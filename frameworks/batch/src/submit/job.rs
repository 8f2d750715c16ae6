//! Builds one job's description from the expanded commands.
//!
//! Submodules: `container` (its image), `policies` (its policy expressions), `parallel` (its
//! nodes), `start_time`, `transfers` (checkpoints and URLs) and `java` (the Java universe).

mod container;
mod java;
pub(super) mod parallel;
pub(super) mod policies;
mod start_time;
mod transfers;

use std::convert::Infallible;
use std::fmt::Display;
use std::path::Path;

use allotment_proto::internal::allot::{
    FileTransfer, JobSpec, JobVariable, JobVariables, StringList,
};

use super::SubmitFileError;
use super::arith;
use super::commands::SubmitCommand;
use super::error::SubmitValueError;
use super::files::SubmitFileChecker;
use super::macros::Macros;
use super::paths::{self, PathField};
use super::quote;
use super::submit_host::SubmitEnvironment;
use super::values::{
    OutputTransferTiming, boolean, expression, file_transfer, integer, list, transfer_timing,
    unquoted,
};
use crate::internal::core::chirp::WANT_IO_PROXY;
use crate::internal::core::job::ALLOW_REVOCABLE;
use crate::internal::core::output_transfer::is_inside_sandbox;

/// Builds the jobs of one `queue` statement.
pub(crate) struct JobSpecBuilder<'a> {
    environment: &'a dyn SubmitEnvironment,
    warnings: &'a mut Vec<String>,
    files: SubmitFileChecker<'a>,
    /// The submitting user.
    owner: &'a str,
}

/// HTCondor's `DEFAULT_JOB_MAX_RETRIES`.
const DEFAULT_RETRIES: u32 = 2;
/// The attributes that declare a job's maximum run time in seconds.
pub(super) const RUNTIME_ATTRIBUTES: [&str; 2] = ["MaxRuntime", "RequestRuntime"];

/// Reads the commands of one job and collects all errors.
struct SubmitCommandReader<'a, 'w> {
    macros: &'a Macros<'w>,
    /// The line of the `queue` statement.
    line: usize,
    errors: Vec<SubmitFileError>,
}

impl SubmitCommandReader<'_, '_> {
    fn record_error<T>(&mut self, read: Result<T, SubmitFileError>) -> Option<T> {
        read.map_err(|error| self.errors.push(error)).ok()
    }

    fn refuse(&mut self, command: SubmitCommand, problem: &(impl Display + ?Sized)) {
        self.refuse_as(command.names(), problem);
    }

    fn refuse_as(&mut self, names: &[&str], problem: &(impl Display + ?Sized)) {
        let line = self.macros.line_of(names, self.line);
        let problem = format!("`{}`: {problem}", names.first().unwrap_or(&""));
        self.errors.push(SubmitFileError::new(line, problem));
    }

    fn text(&mut self, command: SubmitCommand) -> Option<String> {
        let value = self.macros.command(command.names());
        self.record_error(value).flatten()
    }

    fn value<T, E: Display>(
        &mut self,
        command: SubmitCommand,
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.text(command)?;
        read(&text)
            .map_err(|problem| self.refuse(command, &problem))
            .ok()
    }

    /// Reads a command that has no [`SubmitCommand`] variant.
    fn named<T, E: Display>(
        &mut self,
        names: &[&str],
        read: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.macros.command(names);
        let text = self.record_error(text).flatten()?;
        read(&text)
            .map_err(|problem| self.refuse_as(names, &problem))
            .ok()
    }

    /// Reads a boolean command. Returns `Some(true)` if it is true and `None` otherwise, so that
    /// the description omits the default.
    fn flag(&mut self, names: &[&str]) -> Option<bool> {
        self.named(names, boolean).filter(|flag| *flag)
    }

    /// Reads an integer within the range of its field in the description.
    fn number(&mut self, command: SubmitCommand, low: i32, high: i32) -> Option<i32> {
        let number = self.value(command, |value| integer(value, low.into(), high.into()));
        number.and_then(|number| i32::try_from(number).ok())
    }
}

impl<'a> JobSpecBuilder<'a> {
    pub(crate) fn new(
        environment: &'a dyn SubmitEnvironment,
        owner: &'a str,
        warnings: &'a mut Vec<String>,
    ) -> Self {
        Self {
            environment,
            warnings,
            files: SubmitFileChecker::new(environment),
            owner,
        }
    }

    pub(super) const fn files(&mut self) -> &mut SubmitFileChecker<'a> {
        &mut self.files
    }

    /// The submission's display name.
    pub(crate) fn batch_name(&self, macros: &Macros<'_>) -> Result<String, SubmitFileError> {
        let name = macros.command(SubmitCommand::BatchName.names())?;
        Ok(name.map_or_else(String::new, |name| unquoted(&name).to_owned()))
    }

    /// Builds the job that the macros currently describe. `line` is the line of the `queue`
    /// statement.
    ///
    /// # Errors
    /// All errors in the job.
    pub(crate) fn build(
        &mut self,
        line: usize,
        macros: &Macros<'_>,
    ) -> Result<JobSpec, Vec<SubmitFileError>> {
        let mut reader = SubmitCommandReader {
            macros,
            line,
            errors: Vec::new(),
        };
        let spec = self.read_job(&mut reader);
        if reader.errors.is_empty() {
            Ok(spec)
        } else {
            Err(reader.errors)
        }
    }

    /// Reads all commands of one job. Errors are collected in `reader`.
    fn read_job(&mut self, reader: &mut SubmitCommandReader<'_, '_>) -> JobSpec {
        let notification = reader.text(SubmitCommand::Notification);
        if notification
            .is_some_and(|value| !matches!(value.to_ascii_lowercase().as_str(), "never" | "0"))
        {
            self.warn("`notification` has no effect: no mail is sent");
        }
        let mut spec = JobSpec {
            universe: reader
                .text(SubmitCommand::Universe)
                .and_then(|name| container::universe_number(&name)),
            container: self.read_container(reader),
            ..JobSpec::default()
        };
        self.read_nodes(reader, &mut spec);
        self.read_files(reader, &mut spec);
        self.read_program(reader, &mut spec);
        // A preinstalled program without input files does not read the ads, and writing them would
        // cost short jobs a third of their throughput.
        spec.job_ad = (spec.transfer_executable != Some(false)).then_some(true);
        read_retries(reader, &mut spec);
        spec.priority = reader.number(SubmitCommand::Priority, i32::MIN, i32::MAX);
        spec.hold = reader.value(SubmitCommand::Hold, boolean);
        let attributes = reader.macros.attributes();
        let mut attributes = reader.record_error(attributes).unwrap_or_default();
        if reader.flag(&["want_io_proxy", "wantioproxy"]).is_some() {
            attributes.push((WANT_IO_PROXY.to_owned(), "true".to_owned()));
        }
        for (command, attribute) in super::commands::TEXT_ATTRIBUTES {
            let literal = |text: &str| {
                Ok::<_, Infallible>(format!(
                    "\"{}\"",
                    unquoted(text).replace('\\', "\\\\").replace('"', "\\\"")
                ))
            };
            attributes.extend(
                reader
                    .named(&[command], literal)
                    .map(|it| (attribute.to_owned(), it)),
            );
        }
        if reader
            .named(&["remote_initialdir"], |_| Ok::<_, Infallible>(()))
            .is_some()
            && spec.file_transfer() != FileTransfer::No
        {
            self.warn("`remote_initialdir` has no effect on a job that runs in a sandbox");
        }
        // `+Arguments = "a b"` overrides the command.
        let mut parts = JobSpec::default();
        attributes.retain(|(name, value)| {
            let is_part = super::edit::set_text(&mut parts, name, value);
            let (display_name, key) = (
                format!("+{name}"),
                format!("my.{}", name.to_ascii_lowercase()),
            );
            is_part.map_err(|problem| reader.refuse_as(&[&display_name, &key], &problem))
                == Ok(false)
        });
        for (name, value) in &attributes {
            // HTCondor's old syntax keeps backslashes, and machine macros are expanded later.
            let value =
                crate::internal::table::fill(value, &["0"; crate::internal::table::MARKS_MAX]);
            if !value.contains(['\\', '$'])
                && let Err(problem) = expression(&value, &[])
            {
                let key = format!("my.{}", name.to_ascii_lowercase());
                let problem = format!("{problem}; text needs double quotes");
                reader.refuse_as(&[&format!("+{name}"), &key], &problem);
            }
        }
        if parts != JobSpec::default() {
            spec = crate::internal::core::edits::apply_changes(&spec, &parts);
        }
        self.read_java(reader, &mut spec);
        spec.runtime_seconds = RUNTIME_ATTRIBUTES.iter().find_map(|name| {
            let declared = attributes
                .iter()
                .find(|(known, _)| known.eq_ignore_ascii_case(name));
            super::values::positive_amount(
                &arith::evaluate(&declared?.1)?.as_f64().to_string(),
                1.0,
            )
        });
        if let Some((_, value)) = attributes
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(ALLOW_REVOCABLE))
        {
            let names = ["+AllowRevocable", "my.allowrevocable"];
            match value.trim().to_ascii_lowercase().as_str() {
                "true" if spec.parallel.is_some() => reader.refuse_as(
                    &names,
                    "parallel jobs cannot use revocable cores; remove it",
                ),
                "true" | "false" => {}
                _ => reader.refuse_as(
                    &names,
                    &format!("{value:.100} is invalid; write true or false"),
                ),
            }
        }
        spec.attributes = variables(attributes);
        Self::read_requests(reader, &mut spec);
        self.read_policies(reader, &mut spec);
        self.read_start_time(reader, &mut spec);
        let wanted = |text: &str| expression(text, &["true", "undefined"]);
        spec.requirements = reader.value(SubmitCommand::Requirements, wanted).flatten();
        Self::read_gpus(reader, &mut spec);
        Self::require_java(&mut spec);
        let parse_rank = |text: &str| expression(text, &["0", "0.0", "undefined"]);
        spec.rank = reader.value(SubmitCommand::Rank, parse_rank).flatten();
        // Universes local and scheduler.
        if spec
            .universe
            .is_some_and(|universe| matches!(universe, 7 | 12))
        {
            spec.file_transfer = Some(FileTransfer::No.into());
            spec.transfer_executable = Some(false);
            // The job of a DAG lists the agents that see its directory.
            if !(crate::dag::runner::is_runner(&spec)
                && spec
                    .requirements
                    .as_ref()
                    .is_some_and(|it| it.contains("SharesFiles")))
            {
                add_requirement(&mut spec, "SharesFiles");
            }
        }
        spec.set_file_transfer(crate::internal::core::job::file_transfer(&spec));
        spec.machine_macros = reader.macros.take_machine_macros().then_some(true);
        self.read_transfers(reader, &mut spec);
        self.place_image(reader, &mut spec);
        spec
    }

    /// Reads the initial directory and the input and output files.
    fn read_files(&mut self, reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        let directory = match reader.text(SubmitCommand::InitialDir) {
            Some(directory) => self.environment.working_dir().join(directory),
            None => self.environment.working_dir().to_owned(),
        };
        let directory = path_text(&directory);
        let found = self.files.check_directory(&directory);
        let has_directory = found.is_ok();
        if let Err(problem) = found {
            reader.refuse(SubmitCommand::InitialDir, &problem);
        }
        spec.file_transfer = reader
            .value(SubmitCommand::ShouldTransferFiles, file_transfer)
            .map(Into::into);
        let when = reader.value(SubmitCommand::WhenToTransferOutput, transfer_timing);
        spec.output_on_success = (when == Some(OutputTransferTiming::Success)).then_some(true);
        if when == Some(OutputTransferTiming::ExitOrEvict)
            && spec.file_transfer() != FileTransfer::No
        {
            spec.output_on_evict = Some(true);
            spec.set_file_transfer(FileTransfer::Yes);
        }
        spec.stream_output = reader.flag(&["stream_output", "streamout"]);
        spec.stream_error = reader.flag(&["stream_error", "streamerr"]);
        let mut file = |command: SubmitCommand, field: Option<PathField>| {
            let written = reader.text(command)?;
            let path = path_text(&Path::new(&directory).join(unquoted(&written)));
            if path == "/dev/null" {
                return None;
            }
            if let Some(field) = field {
                paths::record_form(&mut spec.fixed_paths, field, unquoted(&written));
            }
            let mut check = |path| match field {
                Some(PathField::Input) => self.files.check_file(path),
                _ => self.files.check_output(path),
            };
            // A missing initial directory was already reported.
            if has_directory && let Err(problem) = check(&path) {
                reader.refuse(command, &problem);
            }
            Some(path)
        };
        spec.input = file(SubmitCommand::Input, Some(PathField::Input));
        spec.output = file(SubmitCommand::Output, Some(PathField::Output));
        spec.error = file(SubmitCommand::Error, Some(PathField::Error));
        spec.log = file(SubmitCommand::Log, None);
        if let Some(value) = reader.text(SubmitCommand::TransferInput) {
            let mut items = Vec::new();
            for item in list(&value) {
                let field = PathField::TransferInput(items.len());
                paths::record_form(&mut spec.fixed_paths, field, unquoted(item));
                match self.files.resolve_input(&directory, item) {
                    Ok(item) => items.push(item),
                    Err(problem) => reader.refuse(SubmitCommand::TransferInput, &problem),
                }
            }
            spec.transfer_input = Some(StringList { items });
        }
        spec.transfer_output = reader.value(SubmitCommand::TransferOutput, parse_sandbox_paths);
        for (command, list) in [
            (SubmitCommand::TransferInput, &spec.transfer_input),
            (SubmitCommand::TransferOutput, &spec.transfer_output),
        ] {
            let mut paths = list.iter().flat_map(|list| &list.items).peekable();
            if paths.peek().is_some() && spec.file_transfer() == FileTransfer::No {
                let problem = "should_transfer_files = NO disables file transfer; remove one of the two \
                     commands";
                reader.refuse(command, problem);
            }
        }
        spec.initial_dir = Some(directory);
    }

    /// Reads the executable, its arguments and its environment.
    fn read_program(&mut self, reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
        let if_needed = i32::from(FileTransfer::IfNeeded);
        spec.transfer_executable = reader.value(SubmitCommand::TransferExecutable, boolean);
        let program = reader.text(SubmitCommand::Executable);
        if program
            .as_deref()
            .is_some_and(|path| container::is_in_image(spec, path))
        {
            spec.transfer_executable.get_or_insert(false);
        }
        match program {
            Some(program) if spec.transfer_executable == Some(false) => {
                spec.executable = Some(unquoted(&program).to_owned());
            }
            Some(program) => {
                let path = self.environment.working_dir().join(unquoted(&program));
                if let Err(problem) = self.files.check_program(&path_text(&path)) {
                    reader.refuse(SubmitCommand::Executable, &problem);
                } else if spec.file_transfer.is_none_or(|mode| mode == if_needed)
                    && spec.universe != Some(crate::internal::core::java::UNIVERSE)
                    && !self.environment.is_executable(&path)
                {
                    // The file is not executable in place, but a transferred copy is.
                    spec.file_transfer = Some(FileTransfer::Yes.into());
                }
                spec.executable = Some(path_text(&path));
            }
            // The image supplies the program. Errors in the image were already reported.
            None if Self::names_image(reader) => spec.transfer_executable = Some(false),
            None => reader.errors.push(SubmitFileError::new(
                reader.line,
                "`executable` is missing; specify the program to run, for example `executable = \
                 /bin/echo`",
            )),
        }
        let arguments = reader.value(SubmitCommand::Arguments, quote::arguments);
        spec.arguments = arguments
            .filter(|items| !items.is_empty())
            .map(|items| StringList { items });
        let mut environment: Vec<(String, String)> = Vec::new();
        if let Some(value) = reader.text(SubmitCommand::Getenv) {
            let wanted = GetenvFilter::parse(&value);
            let inherited = self.environment.variables().into_iter();
            environment.extend(inherited.filter(|(name, _)| wanted.matches(name)));
        }
        let declared = reader.value(SubmitCommand::Environment, quote::environment);
        for (name, value) in declared.unwrap_or_default() {
            match environment.iter_mut().find(|(known, _)| *known == name) {
                Some(known) => known.1 = value,
                None => environment.push((name, value)),
            }
        }
        spec.environment = variables(environment);
    }

    fn warn(&mut self, text: &str) {
        if !self.warnings.iter().any(|known| known == text) {
            self.warnings.push(text.to_owned());
        }
    }
}

/// Adds a condition to a job's requirements.
fn add_requirement(spec: &mut JobSpec, condition: &str) {
    let wanted = spec.requirements.take();
    spec.requirements = Some(wanted.map_or_else(
        || condition.to_owned(),
        |wanted| format!("({wanted}) && {condition}"),
    ));
}

/// Parses a list of output files and directories, which must be inside the sandbox.
fn parse_sandbox_paths(value: &str) -> Result<StringList, SubmitValueError> {
    let items: Vec<String> = list(unquoted(value)).map(str::to_owned).collect();
    match items.iter().find(|name| !is_inside_sandbox(name)) {
        Some(bad) => Err(SubmitValueError::OutsideSandbox { path: bad.clone() }),
        None => Ok(StringList { items }),
    }
}

fn read_retries(reader: &mut SubmitCommandReader<'_, '_>, spec: &mut JobSpec) {
    spec.success_exit_code = reader.number(SubmitCommand::SuccessExitCode, 0, 255);
    // If it is an expression, it is read with the policies.
    let until = reader.text(SubmitCommand::RetryUntil);
    let code = until
        .as_deref()
        .and_then(|until| integer(until, 0, 255).ok());
    spec.retry_until = code.and_then(|code| i32::try_from(code).ok());
    let retries = reader.number(SubmitCommand::MaxRetries, 0, 1_000_000);
    spec.max_retries = match retries {
        Some(retries) => u32::try_from(retries).ok(),
        None if until.is_some() || spec.success_exit_code.is_some() => Some(DEFAULT_RETRIES),
        None => None,
    };
}

fn variables(pairs: Vec<(String, String)>) -> Option<JobVariables> {
    let items: Vec<JobVariable> = pairs
        .into_iter()
        .map(|(name, value)| JobVariable { name, value })
        .collect();
    (!items.is_empty()).then_some(JobVariables { items })
}

fn path_text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// The environment variables that `getenv` selects.
enum GetenvFilter {
    All,
    None,
    Names(Vec<String>),
}

impl GetenvFilter {
    fn parse(value: &str) -> Self {
        match boolean(value) {
            Ok(true) => Self::All,
            Ok(false) => Self::None,
            Err(_) => Self::Names(list(value).map(str::to_owned).collect()),
        }
    }

    /// The last matching pattern decides, and `!` excludes.
    fn matches(&self, name: &str) -> bool {
        let Self::Names(patterns) = self else {
            return matches!(self, Self::All);
        };
        let mut is_match = patterns.iter().all(|pattern| pattern.starts_with('!'));
        for pattern in patterns {
            let (yes, pattern) = match pattern.strip_prefix('!') {
                Some(pattern) => (false, pattern),
                None => (true, pattern.as_str()),
            };
            let fits = match pattern.split_once('*') {
                Some((head, tail)) => {
                    name.len() >= head.len() + tail.len()
                        && name.starts_with(head)
                        && name.ends_with(tail)
                }
                None => name == pattern,
            };
            if fits {
                is_match = yes;
            }
        }
        is_match
    }
}
