//! `allot function executor`, the process behind a Python executor. Its stdin is a socket.
//!
//! It sends the project, defines a temporary function, and relays calls until that socket closes.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_functions::archive::{self, Packer};
use allotment_functions::executor::origin::{CallerOrigin, DirectoryIdentity, ORIGIN_VARIABLE};
use allotment_functions::executor::relay::{ExecutorLink, ExecutorRelay, RelayEnd, ReturnedFiles};
use allotment_functions::internal::definition::{Code, Definition, PYTHON_RUNTIME};
use allotment_functions::internal::result_files;
use allotment_functions::link::LinkError;
use allotment_projects::internal::LiveProject;
use allotment_security::Credentials;
use anyhow::Context as _;
use hyper::StatusCode;
use serde_json::json;

use crate::context::CliContext;
use crate::exit::{CliError, usage};
use crate::parts::functions::client::api::FunctionsApi;
use crate::parts::functions::client::placement::WorkerPlacementArgs;
use crate::parts::functions::client::settings::{FunctionSettingsArgs, add_project};
use crate::queue::project::{self, SentProject, keep_stored};
use crate::queue::python_environment::{DEFAULT_FILES, PythonEnvironment};

/// The variables that belong to the caller's interpreter, as `module load` and `activate` set them.
const INTERPRETER_VARIABLES: [&str; 7] = [
    "CONDA_PREFIX",
    "LD_LIBRARY_PATH",
    "PATH",
    "PYTHONHOME",
    "PYTHONPATH",
    "PYTHONUSERBASE",
    "VIRTUAL_ENV",
];
const RECONNECT_PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Args)]
pub(super) struct ExecutorArgs {
    #[command(flatten)]
    settings: FunctionSettingsArgs,
    #[command(flatten)]
    placement: WorkerPlacementArgs,
}

/// The settings that no flag has. The variables are here because all users can see a command line.
#[derive(Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct CallerSettings {
    script: String,
    version: String,
    interpreter: PathBuf,
    prefix: PathBuf,
    /// The packages that workers get from the caller, by their names.
    packages: BTreeMap<String, PathBuf>,
    /// The files that are sent even if the project's directory cannot be sent whole.
    modules: BTreeSet<PathBuf>,
    project: PathChoice,
    environment: PathChoice,
    variables: BTreeMap<String, String>,
    host_user: Option<String>,
    idle_millis: Option<u32>,
    is_untimed: bool,
}

#[derive(Debug, PartialEq, serde::Deserialize)]
#[serde(untagged)]
enum PathChoice {
    IsAutomatic(bool),
    Named(PathBuf),
}

impl PathChoice {
    fn named(&self) -> Option<&Path> {
        match self {
            Self::Named(path) => Some(path),
            Self::IsAutomatic(_) => None,
        }
    }
}

/// The nearest directory that describes a Python project, since notebooks are often below that.
fn project_root(current: &Path) -> &Path {
    let home = std::env::home_dir().unwrap_or_default();
    let is_private = |it: &&Path| !home.starts_with(it) && it.components().count() > 2;
    let markers = || DEFAULT_FILES.into_iter().chain(["pyproject.toml"]);
    let mut candidates = current.ancestors().take_while(is_private);
    candidates
        .find(|it| markers().any(|name| it.join(name).is_file()))
        .unwrap_or(current)
}

/// Sends the project, and adds it and its Python environment to the definition.
async fn send_project(
    ctx: &CliContext,
    caller: &CallerSettings,
    (current, image): (&Path, Option<&str>),
    definition: &mut Definition,
) -> anyhow::Result<Option<SentProject>> {
    let root = match &caller.project {
        PathChoice::IsAutomatic(false) => return Ok(None),
        PathChoice::IsAutomatic(true) => project_root(current).to_owned(),
        PathChoice::Named(path) => (path.canonicalize()).map_err(|error| {
            usage(format!(
                "cannot use the project {}: {error}",
                path.display()
            ))
        })?,
    };
    let file = match &caller.environment {
        PathChoice::IsAutomatic(true) if image.is_none() => DEFAULT_FILES
            .iter()
            .map(|it| root.join(it))
            .find(|it| it.is_file()),
        other => other.named().map(Path::to_owned),
    };
    let environment = file
        .map(|it| PythonEnvironment::read(current, &it))
        .transpose()?;
    let start = current
        .strip_prefix(&root)
        .map(Path::to_owned)
        .unwrap_or_default();
    let mut request = allotment_projects::choice::ProjectRequest::default();
    request.directory = caller.project.named().map(|_| root.clone());
    request.homes = project::homes();
    request.named.has_program = caller.environment.named().is_some();
    let modules = caller
        .modules
        .iter()
        .filter_map(|it| it.strip_prefix(&root).ok());
    request
        .named
        .paths
        .extend(modules.map(Path::to_owned).chain([start.clone()]));
    request
        .named
        .paths
        .extend(environment.iter().flat_map(|it| it.inputs_in(&root)));
    request.current = root;
    let mut sent = project::send(ctx, Some(request)).await?;
    if let Some(sent) = &mut sent {
        sent.grant.start = start.to_string_lossy().into_owned();
        add_project(definition, sent);
        let variable = environment.map(|it| it.variable(&sent.snapshot, &caller.version, image));
        definition.environment.extend(variable.transpose()?);
    } else if let Some(file) = caller.environment.named() {
        return Err(usage(format!(
            "{} is outside the project; name a project that has it",
            file.display()
        )));
    }
    Ok(sent)
}

/// An executor's temporary function.
struct ExecutorFunction<'a> {
    ctx: &'a CliContext,
    name: String,
    definition: Definition,
    archive: Vec<u8>,
    project: Option<SentProject>,
}

impl<'a> ExecutorFunction<'a> {
    async fn prepare(
        ctx: &'a CliContext,
        args: &ExecutorArgs,
        caller: CallerSettings,
        current: &Path,
    ) -> anyhow::Result<Self> {
        let archive = Packer::with_packages_bytecode(|packer| {
            caller
                .packages
                .iter()
                .try_for_each(|(name, path)| packer.add_path(name, path))
        })?;
        let mut definition = Definition {
            code: Code::Zip(archive::hash(&archive)),
            runtime: PYTHON_RUNTIME.to_owned(),
            handler: caller.script.clone(),
            environment: caller.variables.clone(),
            temporary: true,
            ..Definition::default()
        };
        args.settings.apply(&mut definition)?;
        let image = args.placement.image.as_deref();
        let project = send_project(ctx, &caller, (current, image), &mut definition).await?;
        let mut origin = CallerOrigin::default();
        origin.version = caller.version;
        if image.is_none() {
            let own = DirectoryIdentity::of(caller.prefix)
                .filter(|_| caller.environment.named().is_none());
            origin.interpreter = own.map(|it| (caller.interpreter, it));
            let names = INTERPRETER_VARIABLES
                .into_iter()
                .filter(|it| !caller.variables.contains_key(*it));
            origin
                .variables
                .extend(names.filter_map(|it| Some((it.to_owned(), std::env::var(it).ok()?))));
            origin.directory = DirectoryIdentity::of(current.to_owned())
                .filter(|_| caller.project.named().is_none());
        }
        definition
            .environment
            .insert(ORIGIN_VARIABLE.to_owned(), serde_json::to_string(&origin)?);
        let mut options = args.placement.options();
        (options.idle_millis, options.is_untimed) = (caller.idle_millis, caller.is_untimed);
        options.host_user = match caller.host_user {
            None => Some(allotment_run::defaults::role_and_account(ctx).await.1),
            named => named,
        };
        definition.worker_options = options;
        let name = format!("python-{}", allotment_security::authority::random_hex(6)?);
        Ok(Self {
            ctx,
            name,
            definition,
            archive,
            project,
        })
    }

    async fn create(&self, api: &FunctionsApi) -> anyhow::Result<ExecutorLink> {
        api.define(
            &self.name,
            &self.definition,
            Some(self.archive.clone()),
            true,
        )
        .await?;
        Ok(ExecutorLink::open(Credentials::of_process()?, &api.url, &self.name).await?)
    }

    /// The framework deletes the function of a caller that is away, such as a sleeping laptop.
    async fn reopen(&self) -> anyhow::Result<ExecutorLink> {
        tokio::time::sleep(RECONNECT_PAUSE).await;
        let api = FunctionsApi::find(self.ctx).await?;
        match ExecutorLink::open(Credentials::of_process()?, &api.url, &self.name).await {
            Err(LinkError::Rejected {
                status: StatusCode::NOT_FOUND,
                ..
            }) => self.create(&api).await,
            opened => Ok(opened?),
        }
    }

    /// Waits for as long as an outage lasts. `None` if Python has gone meanwhile.
    async fn reconnect(&self, relay: &mut ExecutorRelay) -> anyhow::Result<Option<ExecutorLink>> {
        let mut error = anyhow::Error::from(RelayEnd::LinkBroken);
        loop {
            let problem = format!("reconnecting, because {error:#}");
            error = tokio::select! {
                _ = relay.report_outage(&problem) => return Ok(None),
                opened = self.reopen() => match opened {
                    Ok(link) => return Ok(Some(link)),
                    Err(error) => error,
                },
            };
            if matches!(error.downcast_ref(), Some(LinkError::Rejected { .. }))
                || matches!(
                    error.downcast_ref(),
                    Some(CliError::Denied(_) | CliError::Usage(_))
                )
            {
                return Err(error);
            }
        }
    }
}

/// Runs the command.
pub(super) async fn run(
    ctx: &CliContext,
    api: &FunctionsApi,
    args: ExecutorArgs,
) -> anyhow::Result<()> {
    let caller_pid = std::os::unix::process::parent_id();
    let socket =
        std::os::unix::net::UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    socket
        .peer_addr()
        .map_err(|_| usage("only Python's `allotment.Executor` runs this command"))?;
    socket.set_nonblocking(true)?;
    let (mut relay, caller) = ExecutorRelay::accept(socket.try_into()?).await?;
    let caller = serde_json::from_slice(&caller)
        .context("cannot read the executor's settings; install the same version of allot and its Python package")?;
    let current = std::env::current_dir().context("cannot determine the current directory")?;
    let started_ns = allotment_framework_sdk::runtime::now().as_nanos();
    let function = ExecutorFunction::prepare(ctx, &args, caller, &current).await?;
    let root = (function.project.as_ref()).map_or(current, |it| it.snapshot.root.clone());
    let greeting = json!({
        "name": function.name,
        "root": root.to_string_lossy(),
        "has_omissions": function.project.as_ref().is_some_and(SentProject::has_omissions),
        "follows_files": function.project.is_some(),
        "url": api.url,
        "memory_mib": function.definition.memory_mib,
    });
    let (mut files, mut next) = (
        ReturnedFiles::new(root, started_ns),
        Some(function.create(api).await?),
    );
    if let Some(project) = &function.project {
        let live = LiveProject::new(
            &project.snapshot,
            project.named.clone(),
            (caller_pid, project.submitted_ns),
        );
        result_files::share_project(&mut files, live, project.followed.clone());
    }
    let serve = async {
        while let Some(link) = next.take() {
            match relay.run(link, &greeting.to_string(), &mut files).await {
                RelayEnd::LinkBroken => next = function.reconnect(&mut relay).await?,
                RelayEnd::CallerGone(_) => {}
                failure => return Err(failure.into()),
            }
        }
        Ok(())
    };
    let ended = tokio::select! {
        ended = serve => ended,
        never = keep_stored(ctx, function.project.as_ref()) => match never {},
    };
    FunctionsApi::delete_temporary(ctx, &function.name).await;
    // Python waits for this process unless it is killed. Standard output is its standard error.
    if function.project.is_some() && std::os::unix::process::parent_id() != caller_pid {
        let _unwritable = crate::output::line(
            "allotment: the program was killed, so its workers stop, and the files of unfinished calls do not come back",
        );
    }
    ended
}
