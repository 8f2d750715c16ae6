//! `allot map`: a command or function over many inputs.
//!
//! - `args`: the flags. `inputs`, `pattern`: files and lines as items.
//! - `results`: their order, the job log and the halt policy. `print`, `progress`: the output.
//! - `resume`: the notes on files that have changed since an earlier run.

mod args;
mod inputs;
mod pattern;
mod peek;
mod print;
mod progress;
mod results;
mod resume;

use std::process::ExitCode;
use std::time::Duration;

use allotment_functions::archive;
use allotment_functions::internal::definition::{Code, Definition, JOB_RUNTIME};
use allotment_functions::link::LinkError;
use allotment_functions::map::MapRun;
use allotment_functions::map::joblog::FinishedItems;
use allotment_functions::worker::MAP_DIRECTORY;
use allotment_projects::internal::{COLLATION_VARIABLE, collation_for};
use allotment_security::Credentials;
use hyper::StatusCode;
use tokio::sync::oneshot;

pub(crate) use self::args::MapArgs;
use self::inputs::MapInputs;
use self::results::{MapEnd, MapResults};
use crate::context::CliContext;
use crate::exit::{CliError, usage};
use crate::output::OutputFormat;
use crate::parts::functions::client::api::FunctionsApi;
use crate::parts::functions::client::settings::add_project;
use crate::queue::project::{SentProject, keep_stored};
use crate::signals;

/// The exit code that a shell reports after Ctrl-C.
const INTERRUPTED: u8 = 130;
/// How long an interrupted map may print its finished results. Its reader may have stopped.
const PRINT_TIMEOUT: Duration = Duration::from_secs(10);

fn invalid(error: anyhow::Error) -> anyhow::Error {
    usage(format!("{error:#}"))
}

/// The temporary function for a command or for `--code`, and its archive.
fn temporary(
    args: &MapArgs,
    inputs: &mut MapInputs,
    project: Option<&SentProject>,
) -> anyhow::Result<(Definition, Vec<u8>)> {
    let mut definition = Definition {
        cpus: Some(1.0),
        memory_mib: 512,
        timeout_secs: 3600,
        workers_max: args.jobs(),
        temporary: true,
        ..Definition::default()
    };
    args.settings.apply(&mut definition)?;
    let image = args.placement.image.as_deref();
    definition
        .environment
        .extend(args.project.python_variable(project, image)?);
    definition.worker_options = args.placement.options();
    if definition.workers_max == Some(0) {
        return Err(usage(
            "a map cannot run with --max-workers 0; use 1 or more",
        ));
    }
    if let Some(path) = &args.code {
        let archive = args.settings.pack(path, &mut definition)?;
        return Ok((definition, archive));
    }
    let archive = inputs.pack(args).map_err(invalid)?;
    definition.code = Code::Zip(archive::hash(&archive));
    JOB_RUNTIME.clone_into(&mut definition.runtime);
    definition.handler = inputs.summary();
    if let Some(project) = project {
        project.note_variables(&definition.environment);
        add_project(&mut definition, project);
    } else if let Some(collation) = collation_for(&inputs.words) {
        (definition.environment).insert(COLLATION_VARIABLE.to_owned(), collation);
    }
    if args.shared {
        let directory = std::env::current_dir()?.display().to_string();
        definition
            .environment
            .insert(MAP_DIRECTORY.to_owned(), directory);
    }
    Ok((definition, archive))
}

fn classified(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(LinkError::Rejected {
            status: StatusCode::NOT_FOUND,
            message: why,
        }) => CliError::NotFound(why.clone()).into(),
        Some(LinkError::Rejected { message: why, .. }) => usage(why),
        Some(LinkError::Unavailable { .. }) => CliError::Unreachable(error.to_string()).into(),
        None => error,
    }
}

/// Runs the map on its own thread, so that Ctrl-C works while a full pipe blocks its output.
async fn drive(
    (function, in_flight_max): (String, usize),
    (inputs, finished): (MapInputs, FinishedItems),
    mut results: MapResults,
) -> anyhow::Result<ExitCode> {
    let (interrupted, mut hangups) = (signals::shutdown_requested()?, signals::Hangups::listen()?);
    let ((sender, mut done), (stop, stopped)) = (oneshot::channel(), oneshot::channel::<()>());
    let credentials = Credentials::of_process()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::spawn(move || {
        let map = MapRun {
            credentials,
            function: &function,
            in_flight_max,
        };
        let items = inputs.start(finished, results.progress.bar());
        let end = runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stopped => MapEnd::Interrupted,
                ran = map.run(items, &mut results) => ran.map_or_else(MapEnd::Failed, |()| MapEnd::Complete),
            }
        });
        let _given_up = sender.send(results.finish(end));
    });
    let code = tokio::select! {
        ended = &mut done => return ended?.map_err(classified),
        () = interrupted => INTERRUPTED,
        () = hangups.next() => signals::HUNG_UP,
    };
    drop(stop);
    let again = signals::shutdown_requested()?;
    tokio::select! {
        _ = tokio::time::timeout(PRINT_TIMEOUT, done) => {}
        () = again => {}
    }
    Ok(ExitCode::from(code))
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: MapArgs) -> anyhow::Result<ExitCode> {
    if ctx.output == OutputFormat::Yaml {
        return Err(usage(
            "a map cannot print YAML; use --output json for JSON lines",
        ));
    }
    let mut inputs = MapInputs::find(&args).map_err(invalid)?;
    if args.dry_run {
        return inputs
            .print_commands(ctx.output)
            .map(|()| ExitCode::SUCCESS);
    }
    let api = FunctionsApi::find(ctx).await?;
    let project = inputs.send_project(ctx, &args).await?;
    let temporary = (args.function.is_none())
        .then(|| temporary(&args, &mut inputs, project.as_ref()))
        .transpose()?;
    let (results, finished) =
        MapResults::new(ctx, &args, &inputs, project.as_ref()).map_err(invalid)?;
    let (name, n_slots) = match (&args.function, temporary) {
        (None, Some((definition, archive))) => {
            let name = format!("map-{}", allotment_security::authority::random_hex(6)?);
            let view = api.define(&name, &definition, Some(archive), true).await?;
            // Without a halt policy, queued items let workers take batches.
            (
                view.name,
                definition.workers_max.filter(|_| args.halt.is_set()),
            )
        }
        (name, _) => (name.clone().unwrap_or_default(), args.jobs()),
    };
    let in_flight_max = n_slots.map_or(usize::MAX, |it| it as usize);
    let ended = tokio::select! {
        ended = drive((name.clone(), in_flight_max), (inputs, finished), results) => ended,
        never = keep_stored(ctx, project.as_ref()) => match never {},
    };
    if args.function.is_none() {
        FunctionsApi::delete_temporary(ctx, &name).await;
    }
    ended
}
