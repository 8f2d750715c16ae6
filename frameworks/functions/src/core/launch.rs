//! A worker as a task. The agent's own `allot` wraps the runtime's command.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::api::ContainerInfo;
use allotment_framework_sdk::demand::PRIORITY_INTERACTIVE;
use allotment_framework_sdk::proto::mesos::{Parameter, container_info};
use allotment_framework_sdk::proto::usage::OWNER_LABEL;
use allotment_framework_sdk::scheduling::{OpenOffer, TaskBuilder};
use allotment_framework_sdk::{Command, Offer, ResourceName, Resources, TaskId, Uri};
use allotment_projects::cache::{CACHE_VARIABLE, DYNAMIC_ACCOUNT_VARIABLE};
use allotment_security::internal::{PRIVATE_SUFFIX, WORKER_PREFIX};
use ring::hmac;

use super::function::{FunctionState, StoredFunction};
use super::workers::{Worker, WorkerPhase};
use super::{FunctionsSettings, FunctionsSharedState};
use crate::internal::definition::{Code, REGION, STACK_TAG, short_name};
use crate::link::CallOutcome;
use crate::runtimes::{Runtime, UnknownRuntimeError};
use crate::worker::{self, WorkerClientKind};

/// The memory of the wrapper, beside the function's.
const WRAPPER_MIB: u32 = 16;
/// The longest that a preemption or drain waits for a running call.
const GRACE_MAX: Duration = Duration::from_secs(30);
/// The timeout of a call that has none: a year.
const UNTIMED_SECS: u32 = 365 * 86_400;
/// How long a worker may build its Python environment, which can compile packages.
const BUILD_TIME_MAX: Duration = Duration::from_secs(3600);

/// Signs the paths at which workers connect and agents fetch code. The key lasts for one term.
#[derive(Debug, Clone)]
pub struct WorkerPathSigner(pub(crate) hmac::Key);

impl WorkerPathSigner {
    /// A signer with a known key, for simulations.
    pub fn from_secret(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    pub(super) fn sign(&self, path: &str) -> String {
        format!(
            "{path}/{}",
            hex::encode(hmac::sign(&self.0, path.as_bytes()))
        )
    }

    pub(crate) fn verify(&self, signed: &str) -> bool {
        let (path, tag) = signed.rsplit_once('/').unwrap_or_default();
        hex::decode(tag).is_ok_and(|tag| hmac::verify(&self.0, path.as_bytes(), &tag).is_ok())
    }
}

impl FunctionsSettings {
    /// The framework's URL for ordinary HTTP clients.
    pub(crate) fn public_url(&self) -> String {
        match self.authorities {
            Some(_) => self.url.replacen("http://", "https://", 1),
            None => self.url.clone(),
        }
    }

    /// Where an archive can be downloaded without credentials.
    pub(crate) fn code_url(&self, function: &StoredFunction, hash: &str) -> String {
        let path = format!(
            "/v1/function-code/{}/{hash}",
            crate::archive::hash(function.role().as_bytes())
        );
        self.public_url() + &self.signer.sign(&path)
    }
}

fn exec(program: &str, arguments: &[String]) -> Command {
    Command::Exec {
        program: program.to_owned(),
        arguments: arguments.to_vec(),
    }
}

/// An image's command as Docker would run it.
fn in_image(
    image: &str,
    entrypoint: &[String],
    command: &[String],
    workdir: Option<&str>,
) -> Command {
    let (program, arguments) = entrypoint
        .split_first()
        .map_or((None, &[][..]), |(first, rest)| {
            (Some(first.as_str()), rest)
        });
    let parameters = [("entrypoint", program), ("workdir", workdir)]
        .into_iter()
        .filter_map(|(key, value)| {
            Some(Parameter {
                key: key.to_owned(),
                value: value?.to_owned(),
            })
        });
    let docker = container_info::DockerInfo {
        image: image.to_owned(),
        parameters: parameters.collect(),
        ..Default::default()
    };
    let container = ContainerInfo {
        r#type: container_info::Type::Docker.into(),
        docker: Some(docker),
        ..Default::default()
    };
    Command::InContainer {
        command: Box::new(Command::OfImage {
            arguments: [arguments, command].concat(),
        }),
        container: Box::new(container),
    }
}

/// Why a function's workers have no command.
#[derive(Debug, thiserror::Error)]
enum WorkerCommandError {
    #[error(transparent)]
    UnknownRuntime(#[from] UnknownRuntimeError),
    #[error("the runtime has no command")]
    EmptyCommand,
    #[error("the handler is not a JSON array of strings")]
    InvalidMapHandler,
}

impl FunctionState {
    pub(super) fn resources(&self) -> Resources {
        let definition = self.definition();
        let (cpus, mem) = (
            definition.worker_cpus(),
            definition.memory_mib + WRAPPER_MIB,
        );
        format!("cpus:{cpus:.3};mem:{mem};gpus:{:.3}", self.options().gpus)
            .parse()
            .unwrap_or(Resources::EMPTY)
    }

    fn timeout_secs(&self) -> u32 {
        match self.options().is_untimed {
            true => UNTIMED_SECS,
            false => self.definition().timeout_secs,
        }
    }

    /// A caller who waits for the first worker comes before the role's batch jobs.
    pub(super) fn priority(&self) -> i32 {
        let is_awaited = self.workers.is_empty() && !self.calls.queue.is_empty();
        if is_awaited { PRIORITY_INTERACTIVE } else { 0 }
    }

    fn command(
        &self,
        settings: &FunctionsSettings,
    ) -> Result<(Command, WorkerClientKind), WorkerCommandError> {
        let definition = self.definition();
        if let Code::Image {
            name,
            entrypoint,
            command,
            workdir,
        } = &definition.code
        {
            return Ok((
                in_image(name, entrypoint, command, workdir.as_deref()),
                WorkerClientKind::Own,
            ));
        }
        let handler = std::slice::from_ref(&definition.handler);
        Ok(match settings.runtimes.get(&definition.runtime)? {
            Runtime::Python(program) => (exec(&program, &[]), WorkerClientKind::Python),
            Runtime::Node => (exec("node", &[]), WorkerClientKind::Node),
            Runtime::Bootstrap => (exec("./bootstrap", &[]), WorkerClientKind::Own),
            Runtime::Executable => (
                exec(&format!("./{}", definition.handler), &[]),
                WorkerClientKind::Own,
            ),
            Runtime::Image(image) => (in_image(&image, &[], handler, None), WorkerClientKind::Own),
            Runtime::Command(words) => {
                let (program, arguments) = words
                    .split_first()
                    .ok_or(WorkerCommandError::EmptyCommand)?;
                (
                    exec(program, &[arguments, handler].concat()),
                    WorkerClientKind::Own,
                )
            }
            // The wrapper runs this command only to enter a Python environment.
            Runtime::MapJob => {
                let (program, client) = match definition.is_executor() {
                    true => ("python", WorkerClientKind::Executor),
                    false if definition.has_python_environment() => ("env", WorkerClientKind::Job),
                    false => (definition.handler.as_str(), WorkerClientKind::Job),
                };
                match &self.options().image {
                    Some(image) => (in_image(image, &[program.to_owned()], &[], None), client),
                    None => (exec(program, &[]), client),
                }
            }
            Runtime::MapCommand => {
                let words: Vec<String> =
                    serde_json::from_str(&definition.handler).unwrap_or_default();
                let (program, arguments) = words
                    .split_first()
                    .ok_or(WorkerCommandError::InvalidMapHandler)?;
                (exec(program, arguments), WorkerClientKind::Command)
            }
        })
    }

    /// Gives the command a current image, or else a private `/tmp` as on Lambda.
    fn confined(&self, mut command: Command, offer: &Offer) -> Command {
        let is_in_tmp =
            matches!(&command, Command::Exec { program, .. } if program.starts_with("/tmp/"));
        if let Command::InContainer { container, .. } = &mut command
            && let Some(docker) = &mut container.docker
        {
            docker.force_pull_image =
                Some(self.stored.is_image() && !self.pulled.contains(&offer.agent));
        } else if !is_in_tmp && !self.definition().needs_host_tmp() {
            let container = ContainerInfo {
                r#type: container_info::Type::Mesos.into(),
                prefer_private_tmp: Some(true),
                ..Default::default()
            };
            command = Command::InContainer {
                command: Box::new(command),
                container: Box::new(container),
            };
        }
        command
    }

    fn environment(
        &self,
        task: &TaskId,
        client: WorkerClientKind,
        settings: &FunctionsSettings,
    ) -> BTreeMap<String, String> {
        let (definition, name) = (self.definition(), short_name(self.name()));
        let orders = worker::WorkerSettings {
            url: settings.url.clone(),
            path: settings
                .signer
                .sign(&format!("/v1/function-workers/{task}")),
            authorities: settings.authorities.clone(),
            function: name.to_owned(),
            timeout_secs: self.timeout_secs(),
            memory_mib: definition.memory_mib,
            has_archive: matches!(definition.code, Code::Zip(_)),
            client,
            calls_siblings: definition.tags.contains_key(STACK_TAG),
        };
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION"]
            .iter()
            .find_map(|it| definition.environment.get(*it));
        let region = region.map_or(REGION, String::as_str);
        let defaults = [
            ("AWS_REGION", region.to_owned()),
            ("AWS_DEFAULT_REGION", region.to_owned()),
            ("AWS_LAMBDA_FUNCTION_NAME", name.to_owned()),
            ("AWS_LAMBDA_FUNCTION_VERSION", "$LATEST".to_owned()),
            (
                "AWS_LAMBDA_FUNCTION_MEMORY_SIZE",
                definition.memory_mib.to_string(),
            ),
            ("AWS_LAMBDA_INITIALIZATION_TYPE", "on-demand".to_owned()),
            ("AWS_LAMBDA_LOG_GROUP_NAME", format!("/aws/lambda/{name}")),
            ("AWS_LAMBDA_LOG_STREAM_NAME", task.to_string()),
            // Lambda always has credentials in the environment, so its SDKs never ask the host.
            ("AWS_EC2_METADATA_DISABLED", "true".to_owned()),
            ("TZ", "UTC".to_owned()),
            ("_HANDLER", definition.handler.clone()),
        ];
        // The command of a map is no Lambda function, and keeps the agent's settings.
        let defaults = defaults
            .into_iter()
            .filter(|(_, value)| !client.runs_commands() && !value.is_empty());
        let mut env: BTreeMap<_, _> = defaults
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        if definition.is_executor() {
            env.insert(CACHE_VARIABLE.to_owned(), "1".to_owned());
        }
        if definition.is_private() {
            env.insert(DYNAMIC_ACCOUNT_VARIABLE.to_owned(), "1".to_owned());
        }
        env.extend(definition.environment.clone());
        env.insert(
            worker::SETTINGS_VARIABLE.to_owned(),
            serde_json::to_string(&orders).unwrap_or_default(),
        );
        env
    }

    /// Launches a worker on the offer.
    pub(super) fn launch(
        &mut self,
        offer: &mut OpenOffer,
        shared: &mut FunctionsSharedState,
    ) -> Option<()> {
        let (command, client) = match self.command(&shared.settings) {
            Ok(found) => found,
            Err(error) => {
                self.fail_waiting(
                    &CallOutcome::error("Runtime.InvalidEntrypoint", &error.to_string()),
                    shared,
                );
                return None;
            }
        };
        let command = self.confined(command, offer);
        let id = TaskId::parse(&format!(
            "{WORKER_PREFIX}{}.{:012x}{}",
            self.name(),
            shared.random.u64(..1 << 48),
            if self.definition().is_private() {
                PRIVATE_SUFFIX
            } else {
                ""
            }
        ))
        .ok()?;
        let timeout = Duration::from_secs(self.timeout_secs().into());
        let mut task = TaskBuilder::new(self.resources(), command)
            .id(id.clone())
            .name(format!("function {}", self.name()))
            .envs(self.environment(&id, client, &shared.settings))
            .kill_grace(timeout.min(GRACE_MAX) + Duration::from_secs(1))
            .priority(self.priority())
            .demand_key(self.name())
            .movable()
            .host_user(self.stored.host_user.clone())
            .limit(ResourceName::CPUS, f64::INFINITY)
            .wrapper([worker::COMMAND, "--"]);
        if let Code::Zip(hash) = &self.definition().code {
            task = task.uris([Uri {
                value: shared.settings.code_url(&self.stored, hash),
                executable: false,
                extract: false,
                cache: true,
                output_file: Some(worker::ARCHIVE.to_owned()),
            }]);
        }
        if let Some(owner) = &self.stored.owner {
            task = task.label(OWNER_LABEL, owner);
        }
        offer.launch(task);
        let idle_timeout = self
            .options()
            .idle_millis
            .map_or(Duration::MAX, |it| Duration::from_millis(it.into()));
        let worker = Worker {
            agent: offer.agent.clone(),
            hostname: offer.hostname.clone(),
            phase: WorkerPhase::Starting,
            is_retiring: false,
            yield_cause: None,
            was_used: false,
            is_paused: false,
            n_replies_allowed: 0,
            is_notified: false,
            unreachable_since: None,
            is_running: false,
            batch: VecDeque::new(),
            launched: shared.now,
            since: shared.now,
            timeout,
            start_timeout: match self.definition().needs_user_cache() {
                true => BUILD_TIME_MAX,
                false => worker::INIT_TIME + timeout * 2,
            },
            idle_timeout: idle_timeout.min(shared.settings.idle_timeout),
        };
        self.workers.insert(id, worker);
        self.scaling.wanted -= 1;
        self.scaling.wanted_since = Some(shared.now);
        shared.counters.launches += 1;
        Some(())
    }
}
