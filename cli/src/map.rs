//! `allot map`: a command or function over many inputs.
//!
//! - `inputs`: files and lines as payloads. `results`: the output and the progress bar.

mod inputs;
mod pattern;
mod results;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use allotment_functions::archive::{self, Packer, enclosed};
use allotment_functions::definition::{COMMAND_RUNTIME, Code, Definition};
use allotment_functions::link::LinkError;
use allotment_functions::map::MapRun;
use allotment_functions::replacement;
use allotment_functions::worker::MAP_DIRECTORY;
use allotment_security::Credentials;
use anyhow::Context as _;
use hyper::{Method, StatusCode};

use self::inputs::{MapInputs, MapMode};
use self::results::MapResultPrinter;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::exit::usage;
use crate::function_client::api::FunctionsApi;
use crate::function_client::settings::FunctionSettingsArgs;
use crate::output::{self, OutputFormat};
use crate::signals;

/// The exit code that a shell reports after Ctrl-C.
const INTERRUPTED: u8 = 130;
/// The framework also deletes a temporary function by itself, so the command need not wait long.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `allot map`.
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("work").required(true))]
pub(crate) struct MapArgs {
    /// Take the files that match these patterns as inputs [default: the lines of stdin]
    #[arg(long, short, value_name = "PATTERN", num_args = 1..)]
    input: Vec<PathBuf>,
    /// Call this deployed function, with its own settings
    #[arg(long, value_name = "NAME", value_parser = crate::values::name, group = "work", conflicts_with = "FunctionSettingsArgs")]
    function: Option<String>,
    /// Call the handler in this file, directory or zip archive, without deploying it first
    #[arg(long, value_name = "PATH", group = "work")]
    code: Option<PathBuf>,
    /// Also send this file or directory to the command's workers (repeatable)
    #[arg(long, value_name = "PATH", conflicts_with_all = ["function", "code", "shared"])]
    send: Vec<PathBuf>,
    /// Send no files, and run the command in this directory, which all agents must have
    #[arg(long, conflicts_with_all = ["function", "code"])]
    shared: bool,
    /// Repeat a failed input this often
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    retries: u32,
    #[command(flatten)]
    settings: FunctionSettingsArgs,
    /// Command to run for each input, which replaces `{}` or is appended
    #[arg(last = true, value_name = "CMD", group = "work", conflicts_with_all = ["handler", "runtime"])]
    command: Vec<String>,
}

impl MapArgs {
    /// Packs the files that the command names, and those of `--send`.
    fn pack_command(&self) -> anyhow::Result<Vec<u8>> {
        let mut packer = Packer::default();
        let named = self
            .command
            .iter()
            .enumerate()
            .filter(|(at, word)| match at {
                0 => word.contains('/') && !replacement::is_replaced(word),
                _ => Path::new(word).is_file(),
            });
        let named = named
            .map(|(_, word)| Path::new(word))
            .filter(|path| path.is_relative() && !self.shared);
        for path in named.chain(self.send.iter().map(PathBuf::as_path)) {
            let name = enclosed(path).with_context(|| inputs::outside(path))?;
            packer.add_path(&name.to_string_lossy(), path)?;
        }
        packer.finish()
    }

    /// The temporary function for a command or for `--code`, and its archive.
    fn temporary(&self) -> anyhow::Result<(Definition, Vec<u8>)> {
        let mut definition = Definition {
            cpus: Some(1.0),
            memory_mib: 512,
            timeout_secs: 3600,
            temporary: true,
            ..Definition::default()
        };
        self.settings.apply(&mut definition)?;
        if definition.workers_max == Some(0) {
            return Err(usage(
                "a map cannot run with --max-workers 0; use 1 or more",
            ));
        }
        if let Some(path) = &self.code {
            let archive = self.settings.pack(path, &mut definition)?;
            return Ok((definition, archive));
        }
        let archive = self
            .pack_command()
            .map_err(|error| usage(format!("{error:#}")))?;
        definition.code = Code::Zip(archive::hash(&archive));
        COMMAND_RUNTIME.clone_into(&mut definition.runtime);
        definition.handler = serde_json::to_string(&self.command)?;
        if self.shared {
            let directory = std::env::current_dir()?.display().to_string();
            definition
                .environment
                .insert(MAP_DIRECTORY.to_owned(), directory);
        }
        Ok((definition, archive))
    }
}

/// Runs the map on its own thread, so that Ctrl-C works while a full pipe blocks its output.
async fn drive(
    function: String,
    retries: u32,
    inputs: MapInputs,
    mut printer: MapResultPrinter,
) -> anyhow::Result<()> {
    let (sender, done) = tokio::sync::oneshot::channel();
    let credentials = Credentials::of_process()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::spawn(move || {
        let map = MapRun {
            credentials,
            function: &function,
            retries,
        };
        let ran = runtime.block_on(map.run(inputs.start(printer.bar.clone()), &mut printer));
        let _interrupted = sender.send(ran.and_then(|()| printer.check_success()));
    });
    done.await?.map_err(|error| match error.downcast_ref() {
        Some(LinkError::Rejected {
            status: StatusCode::NOT_FOUND,
            message: why,
        }) => CliError::NotFound(why.clone()).into(),
        Some(LinkError::Rejected { message: why, .. }) => usage(why),
        Some(LinkError::Unavailable { .. }) => CliError::Unreachable(error.to_string()).into(),
        None => error,
    })
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: MapArgs) -> anyhow::Result<ExitCode> {
    if ctx.output == OutputFormat::Yaml {
        return Err(usage(
            "a map cannot print YAML; use --output json for JSON lines",
        ));
    }
    if let Some(string) = args
        .command
        .iter()
        .find_map(|word| replacement::unsupported(word))
    {
        return Err(usage(format!(
            "the replacement string {string} is not supported; use {{}}, {{.}}, {{/}}, {{//}} or {{/.}}, or move that text into a script"
        )));
    }
    let mode = match (args.command.is_empty(), args.shared) {
        (true, _) => MapMode::Function,
        (false, true) => MapMode::SharedCommand,
        (false, false) => MapMode::Command,
    };
    let inputs = MapInputs::find(&args.input, mode).map_err(|error| usage(format!("{error:#}")))?;
    let name = match &args.function {
        Some(name) => name.clone(),
        None => {
            let (definition, archive) = args.temporary()?;
            let name = format!("map-{}", allotment_security::authority::random_hex(6)?);
            FunctionsApi::find(ctx)
                .await?
                .define(&name, &definition, Some(archive))
                .await?
                .name
        }
    };
    let interrupted = signals::shutdown_requested()?;
    let printer = MapResultPrinter::new(ctx.clone(), mode, inputs.count);
    let bar = printer.bar.clone();
    let ended = tokio::select! {
        ran = drive(name.clone(), args.retries, inputs, printer) => ran.map(|()| ExitCode::SUCCESS),
        () = interrupted => Ok(ExitCode::from(INTERRUPTED)),
    };
    bar.finish_and_clear();
    if args.function.is_none() {
        let remove = async {
            FunctionsApi::find(ctx)
                .await?
                .request(Method::DELETE, &name, None)
                .await
        };
        if !matches!(
            tokio::time::timeout(CLEANUP_TIMEOUT, remove).await,
            Ok(Ok(_))
        ) {
            output::note(&format!(
                "the temporary function {name} will be deleted later"
            ));
        }
    }
    ended
}
