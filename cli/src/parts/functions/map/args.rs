//! The flags of `allot map`. Those that GNU parallel has keep its names.

use std::ffi::OsString;
use std::path::PathBuf;

use allotment_functions::map::halt::HaltPolicy;

use super::pattern::InputSyntax;
use crate::parts::functions::client::placement::WorkerPlacementArgs;
use crate::parts::functions::client::settings::FunctionSettingsArgs;
use crate::queue::project::ProjectFlags;

const INPUTS: &str = "Inputs";
const COMMANDS: &str = "Commands";
const RESULTS: &str = "Results";
const FUNCTION: [&str; 2] = ["function", "code"];

/// Arguments of `allot map`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("project", |arg| arg.conflicts_with_all(["function", "code", "shared"]).help_heading(COMMANDS)))]
#[command(mut_arg("no_project", |arg| arg.help_heading(COMMANDS)))]
#[command(mut_arg("python_env", |arg| arg.conflicts_with_all(["function", "code", "shared"]).help_heading(COMMANDS)))]
#[command(mut_arg("image", |arg| arg.conflicts_with_all(["function", "code", "shared"]).help_heading(COMMANDS)))]
pub(crate) struct MapArgs {
    /// Command to run for each input, which replaces `{}` or is appended. `::: INPUT...` or
    /// `:::: FILE...` may follow
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    pub(super) command: Vec<OsString>,
    /// Call this deployed function, with its own settings
    #[arg(long, value_name = "NAME", value_parser = crate::parts::functions::client::name, conflicts_with_all = ["code", "FunctionSettingsArgs", "WorkerPlacementArgs"])]
    pub(super) function: Option<String>,
    /// Call the handler in this file, directory or zip archive, without deploying it first
    #[arg(long, value_name = "PATH")]
    pub(super) code: Option<PathBuf>,
    /// Run at most this many items at a time [default: 0, as many as the quota allows]
    #[arg(long, short, value_name = "COUNT", value_parser = jobs, conflicts_with = "max_workers")]
    jobs: Option<u32>,
    #[command(flatten)]
    pub(super) settings: FunctionSettingsArgs,
    #[command(flatten)]
    pub(super) placement: WorkerPlacementArgs,
    #[command(flatten)]
    pub(super) project: ProjectFlags,

    /// Take the files that match these patterns as inputs [default: the lines of stdin]
    #[arg(long, short, value_name = "PATTERN", num_args = 1.., help_heading = INPUTS)]
    pub(super) input: Vec<PathBuf>,
    /// Read each --input only as a pattern, or only as a file's name [default: either, and it is an
    /// error if that makes a difference]
    #[arg(long, value_name = "SYNTAX", requires = "input", help_heading = INPUTS)]
    pub(super) input_as: Option<InputSyntax>,
    /// Take the lines of this file as inputs, like `:::: FILE` (repeatable)
    #[arg(long, short, value_name = "FILE", help_heading = INPUTS)]
    pub(super) arg_file: Vec<PathBuf>,
    /// End each input at a NUL byte, as `find -print0` does
    #[arg(long, short = '0', help_heading = INPUTS)]
    pub(super) null: bool,
    /// End each input at this character, and keep blank ones [default: lines, without blank ones]
    #[arg(long, short, value_name = "CHAR", value_parser = delimiter, conflicts_with = "null", help_heading = INPUTS)]
    pub(super) delimiter: Option<u8>,
    /// Split each input at this regular expression into `{1}`, `{2}` and so on
    #[arg(long, short = 'C', value_name = "REGEX", value_parser = regex::bytes::Regex::new, conflicts_with_all = FUNCTION, help_heading = INPUTS)]
    pub(super) colsep: Option<regex::bytes::Regex>,
    /// Take one input from each source at a time, instead of all combinations
    #[arg(long, conflicts_with_all = FUNCTION, help_heading = INPUTS)]
    pub(super) link: bool,

    /// Run the command with bash [default: if its first word has spaces or shell syntax, or without
    /// `--` if another word is an operator such as `|`]
    #[arg(long, conflicts_with_all = FUNCTION, help_heading = COMMANDS)]
    pub(super) shell: bool,
    /// Never run the command with a shell
    #[arg(long, short, conflicts_with_all = ["function", "code", "shell"], help_heading = COMMANDS)]
    pub(super) quote: bool,
    /// Use this string instead of `{}`
    #[arg(long, short = 'I', value_name = "STRING", help_heading = COMMANDS)]
    pub(super) replace: Option<OsString>,
    /// Give each command this many inputs [default: 1]
    #[arg(long, short = 'n', value_name = "COUNT", conflicts_with_all = FUNCTION, help_heading = COMMANDS)]
    pub(super) max_args: Option<usize>,
    /// Like --max-args, and repeat the word around `{}` for each input
    #[arg(long, short = 'N', value_name = "COUNT", conflicts_with_all = ["function", "code", "max_args"], help_heading = COMMANDS)]
    pub(super) max_replace_args: Option<usize>,
    /// Give each command as many inputs as fit, and divide the last ones among --jobs commands, or
    /// else as many as this machine has cores
    #[arg(long, short = 'm', conflicts_with_all = FUNCTION, help_heading = COMMANDS)]
    pub(super) multiple: bool,
    /// Like --multiple, and repeat the word around `{}` for each input
    #[arg(long, short = 'X', conflicts_with_all = ["function", "code", "multiple"], help_heading = COMMANDS)]
    pub(super) context_replace: bool,
    /// Like --multiple, without dividing the last inputs
    #[arg(long, conflicts_with_all = ["function", "code", "multiple", "context_replace"], help_heading = COMMANDS)]
    pub(super) xargs: bool,
    /// Also send this file or directory to the command's workers (repeatable)
    #[arg(long, value_name = "PATH", conflicts_with_all = ["function", "code", "shared"], help_heading = COMMANDS)]
    pub(super) send: Vec<PathBuf>,
    /// Do not send the files that inputs name
    #[arg(long, conflicts_with_all = ["function", "code", "shared"], help_heading = COMMANDS)]
    pub(super) no_transfer: bool,
    /// Fetch only the files that match this pattern, such as `{.}.out` (repeatable) [default: all
    /// that the command creates or changes]
    #[arg(long = "return", value_name = "PATTERN", conflicts_with_all = ["function", "code", "shared"], help_heading = COMMANDS)]
    pub(super) returned: Vec<OsString>,
    /// Send no files, and run the command in this directory, which all agents must have
    #[arg(long, conflicts_with_all = FUNCTION, help_heading = COMMANDS)]
    pub(super) shared: bool,
    /// Print the commands, and run nothing
    #[arg(long, conflicts_with_all = ["function", "code", "joblog"], help_heading = COMMANDS)]
    pub(super) dry_run: bool,

    /// Print each result as soon as it is finished [default: in the order of the inputs]
    #[arg(long, help_heading = RESULTS)]
    pub(super) unordered: bool,
    /// Print the results in the order of the inputs, which is the default
    #[arg(long, short, conflicts_with = "unordered", help_heading = RESULTS)]
    keep_order: bool,
    /// Start each line of output with its input and a tab
    #[arg(long, help_heading = RESULTS)]
    pub(super) tag: bool,
    /// Like --tag with this text, which may have replacement strings
    #[arg(long, alias = "tag-string", value_name = "TEXT", help_heading = RESULTS)]
    pub(super) tagstring: Option<String>,
    /// Count these exit codes as results, such as 0,1 for grep and diff
    #[arg(long, value_name = "CODE,...", value_delimiter = ',', default_value = "0", conflicts_with_all = FUNCTION, help_heading = RESULTS)]
    pub(super) success_codes: Vec<u8>,
    /// Repeat a failed input this often [default: 2, but 0 for a command that exits by itself]
    #[arg(long, value_name = "COUNT", help_heading = RESULTS)]
    pub(super) retries: Option<u32>,
    /// End early: `now` or `soon`, and then `fail`, `success` or `done` with a count or percentage,
    /// as in `now,fail=1`
    #[arg(long, alias = "halt-on-error", value_name = "WHEN,WHY=N", default_value = "never", help_heading = RESULTS)]
    pub(super) halt: HaltPolicy,
    /// Record finished items in this file, and their output in FILE.results; `+FILE` appends
    #[arg(long, value_name = "FILE", help_heading = RESULTS)]
    pub(super) joblog: Option<PathBuf>,
    /// Run only the items that the job log lacks or has as failed
    #[arg(long, alias = "resume-failed", requires = "joblog", help_heading = RESULTS)]
    pub(super) resume: bool,
    /// Like --resume, and also print the results that earlier runs have printed
    #[arg(long, requires = "joblog", help_heading = RESULTS)]
    pub(super) replay: bool,
    /// Count the inputs first, and show progress with an estimate even without a terminal
    #[arg(long, aliases = ["progress", "bar"], help_heading = RESULTS)]
    pub(super) eta: bool,
    /// Scripts pass this to GNU parallel, to turn off a notice that a map does not print
    #[arg(long, alias = "no-notice", hide = true)]
    will_cite: bool,
}

/// GNU parallel's forms for all cores stand for no limit. The cluster has no fixed number of them.
fn jobs(text: &str) -> Result<u32, &'static str> {
    let count = text.parse().ok().filter(|_| !text.starts_with('+'));
    count
        .or_else(|| matches!(text, "+0" | "100%").then_some(0))
        .ok_or("use a number, or 0 for as many as the quota allows")
}

fn delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        [byte] => Ok(*byte),
        br"\n" => Ok(b'\n'),
        br"\t" => Ok(b'\t'),
        br"\0" => Ok(0),
        _ => Err(r"use one ASCII character, \n, \t or \0"),
    }
}

impl MapArgs {
    pub(super) const fn is_function(&self) -> bool {
        self.function.is_some() || self.code.is_some()
    }

    /// Whether the command follows `--`, which the parser does not record.
    pub(super) fn is_escaped(&self) -> bool {
        let before = std::env::args_os().rev().nth(self.command.len());
        before.is_some_and(|it| it == "--")
    }

    pub(super) fn jobs(&self) -> Option<u32> {
        self.jobs.or(self.settings.max_workers).filter(|it| *it > 0)
    }
}
