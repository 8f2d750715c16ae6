//! Function definitions and their views: the bodies of `/v1/functions`.

mod error;
mod format;
mod name;
mod options;

use std::collections::BTreeMap;
use std::path::Path;

use allotment_framework_sdk::Role;
use serde::{Deserialize, Serialize};

pub use self::error::FunctionDefinitionError;
pub use self::format::{DefinitionFormat, DefinitionFormatError, OPTIONS_TAG};
pub(crate) use self::format::{options_in_tag, stored};
pub use self::name::{arn, check_name, parse_reference, qualified_name, short_name};
pub use self::options::{WorkerOptions, WorkerOptionsError};
use crate::trigger::Trigger;

/// The largest payload of a synchronous call, and the largest result. Lambda's limit.
pub const PAYLOAD_LEN_MAX: usize = 6 * 1024 * 1024;
/// The largest payload of an asynchronous event. Lambda's limit.
pub const EVENT_LEN_MAX: usize = 1024 * 1024;
/// The largest definition, as JSON.
pub const DEFINITION_LEN_MAX: usize = 256 * 1024;
/// The runtime of `allot map COMMAND`. Each item has its own command line.
pub const JOB_RUNTIME: &str = "allot.job";
/// The runtime of a Python [executor](crate::executor). Its handler only describes the caller.
pub const PYTHON_RUNTIME: &str = "allot.python";
/// The runtime of the commands of earlier clients. Its handler is the command, as a JSON array.
pub const COMMAND_RUNTIME: &str = "allot.command";
/// The tag that names a function's stack. The functions of a stack and role can call each other.
pub const STACK_TAG: &str = "ALLOT_STACK";
/// The region in ARNs and in the environment of workers. Clients may sign with any region.
pub const REGION: &str = "us-east-1";
/// The account in ARNs.
pub const ACCOUNT: &str = "000000000000";

const ENVIRONMENT_LEN_MAX: usize = 4096;
const TRIGGERS_MAX: usize = 100;
/// Lambda gives a function one core for this much memory.
const MIB_PER_CORE: f64 = 1769.0;
/// Below this, a busy function would start far more workers than an agent has cores.
const DEFAULT_CPUS_MIN: f64 = 0.25;
/// The variables that the worker sets. Unlike on Lambda, credentials are the user's to set.
const RESERVED: [&str; 6] = [
    "_HANDLER",
    "AWS_LAMBDA_FUNCTION_MEMORY_SIZE",
    "AWS_LAMBDA_FUNCTION_NAME",
    "AWS_LAMBDA_FUNCTION_VERSION",
    "AWS_LAMBDA_RUNTIME_API",
    "LAMBDA_TASK_ROOT",
];

/// A function.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Definition {
    /// The role whose quota its workers use. The server fills in the caller's team.
    pub role: Option<String>,
    /// The code to run.
    pub code: Code,
    /// Such as `python3.11` or `provided.al2023`. Empty for an image.
    pub runtime: String,
    /// Such as `app.handler`. Empty for an image.
    pub handler: String,
    /// The memory of one worker.
    pub memory_mib: u32,
    /// The cores that one worker is guaranteed; see [`Self::worker_cpus`].
    pub cpus: Option<f64>,
    /// The time limit of one call.
    pub timeout_secs: u32,
    /// Environment variables.
    pub environment: BTreeMap<String, String>,
    /// Workers without an image use the agent's `/tmp`, instead of a private one.
    pub host_tmp: bool,
    /// The most workers at a time: Lambda's reserved concurrency.
    pub workers_max: Option<u32>,
    /// Where and how the workers run.
    #[serde(skip_serializing_if = "WorkerOptions::is_default")]
    pub worker_options: WorkerOptions,
    /// How often a failed asynchronous event is repeated.
    pub retries: u32,
    /// The wait before the first retry. It doubles for each further one.
    pub retry_delay_secs: u32,
    /// How long an asynchronous event may wait.
    pub event_age_max_secs: u32,
    /// The triggers that call the function.
    pub triggers: Vec<Trigger>,
    /// Free text.
    pub description: String,
    /// Free labels.
    pub tags: BTreeMap<String, String>,
    /// The IAM role that Lambda's clients must send. It is returned to them and grants nothing.
    pub iam_role: String,
    /// Delete the function a minute after its last map has ended.
    pub temporary: bool,
}

/// The code of a function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Code {
    /// The SHA-256, in hex, of an archive that was uploaded for the function's role.
    Zip(String),
    /// A container image whose command is a client of the Runtime API.
    Image {
        /// Its name, as for Docker.
        name: String,
        /// Replaces the image's ENTRYPOINT.
        #[serde(default)]
        entrypoint: Vec<String>,
        /// Replaces the image's CMD.
        #[serde(default)]
        command: Vec<String>,
        /// Replaces the image's WORKDIR.
        #[serde(default)]
        workdir: Option<String>,
    },
}

impl Default for Definition {
    /// Lambda's defaults.
    fn default() -> Self {
        Self {
            role: None,
            code: Code::Zip(String::new()),
            runtime: String::new(),
            handler: String::new(),
            memory_mib: 128,
            cpus: None,
            timeout_secs: 3,
            environment: BTreeMap::new(),
            host_tmp: false,
            workers_max: None,
            worker_options: WorkerOptions::default(),
            retries: 2,
            retry_delay_secs: 60,
            event_age_max_secs: 21_600,
            triggers: Vec::new(),
            description: String::new(),
            tags: BTreeMap::new(),
            iam_role: String::new(),
            temporary: false,
        }
    }
}

/// A function and its current state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FunctionView {
    /// Unique in its role.
    pub name: String,
    /// `name`, or `NAME@ROLE` if another role had that name first. Earlier servers send none.
    #[serde(default)]
    pub unique_name: String,
    /// Without the environment and the inputs of schedules, unless the caller may change it.
    #[serde(deserialize_with = "stored::deserialize")]
    pub definition: Definition,
    /// Changes with every update.
    pub revision: u64,
    /// Seconds since the Unix epoch.
    pub modified: f64,
    /// The size of its archive.
    pub code_len: u64,
    /// Its workers, including those that are starting.
    pub workers: usize,
    /// Calls, events and map items that wait.
    pub waiting: usize,
    /// Events that have exhausted their retries.
    pub failed_events: usize,
    /// Why it waits or fails, or why a trigger does not work.
    pub problem: Option<String>,
    /// The URL of each API that its HTTP triggers belong to.
    pub urls: BTreeMap<String, String>,
    /// Why one of those APIs has no port of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_problem: Option<String>,
}

impl FunctionView {
    /// The name that means this function for every caller.
    pub fn reference(&self) -> String {
        match (self.unique_name.is_empty(), &self.definition.role) {
            (false, Some(role)) => qualified_name(&self.name, role),
            _ => self.name.clone(),
        }
    }
}

/// An asynchronous event that has exhausted its retries.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FailedEvent {
    /// The request id that its caller got.
    pub request_id: String,
    /// When it was accepted, in seconds since the Unix epoch.
    pub accepted: f64,
    /// How often it ran.
    pub attempts: u32,
    /// The last error.
    pub error: String,
    /// The payload.
    pub payload: String,
}

fn check_range(
    setting: &'static str,
    value: u32,
    min: u32,
    max: u32,
) -> Result<(), FunctionDefinitionError> {
    match (min..=max).contains(&value) {
        true => Ok(()),
        false => Err(FunctionDefinitionError::OutOfRange {
            setting,
            value,
            min,
            max,
        }),
    }
}

impl Definition {
    /// The cores that one worker requests. It may use more while its agent has them to spare.
    pub fn worker_cpus(&self) -> f64 {
        let by_memory = (f64::from(self.memory_mib) / MIB_PER_CORE * 100.0).floor() / 100.0;
        self.cpus.unwrap_or_else(|| by_memory.max(DEFAULT_CPUS_MIN))
    }

    /// Whether a private `/tmp` would hide files that the function is meant to use.
    pub(crate) fn needs_host_tmp(&self) -> bool {
        let is_in_tmp = |it: &Trigger| matches!(it, Trigger::Directory { path, .. } if Path::new(path).starts_with("/tmp"));
        self.host_tmp
            || [COMMAND_RUNTIME, JOB_RUNTIME, PYTHON_RUNTIME].contains(&self.runtime.as_str())
            || self.triggers.iter().any(is_in_tmp)
    }

    /// Checks everything that does not depend on the cluster, except for the worker options, which
    /// [`DefinitionFormat::accept`] checks.
    ///
    /// # Errors
    /// The first invalid value, and the valid ones.
    pub fn validate(&self) -> Result<(), FunctionDefinitionError> {
        if let Some(role) = &self.role {
            Role::parse(role)?;
        }
        self.check_code()?;
        check_range("memory size in MiB", self.memory_mib, 32, 4 << 20)?;
        check_range("timeout in seconds", self.timeout_secs, 1, 86_400)?;
        check_range("number of retries", self.retries, 0, 10)?;
        check_range("retry delay in seconds", self.retry_delay_secs, 0, 3600)?;
        check_range("event age in seconds", self.event_age_max_secs, 60, 21_600)?;
        if let Some(cpus) = self.cpus.filter(|cpus| !(0.01..=1024.0).contains(cpus)) {
            return Err(FunctionDefinitionError::InvalidCpus { cpus });
        }
        self.check_environment()?;
        if self.triggers.len() > TRIGGERS_MAX {
            let n_triggers = self.triggers.len();
            return Err(FunctionDefinitionError::TooManyTriggers { n_triggers });
        }
        for (at, trigger) in self.triggers.iter().enumerate() {
            trigger.validate(&self.environment)?;
            if self.triggers[..at].contains(trigger) {
                return Err(FunctionDefinitionError::DuplicateTrigger {
                    trigger: Box::new(trigger.clone()),
                });
            }
        }
        Ok(())
    }

    fn check_code(&self) -> Result<(), FunctionDefinitionError> {
        let is_bootstrap = self.runtime.starts_with("provided") || self.runtime == "go1.x";
        match &self.code {
            Code::Zip(hash) if hash.len() != 64 || hex::decode(hash).is_err() => {
                Err(FunctionDefinitionError::InvalidCodeHash { hash: hash.clone() })
            }
            Code::Zip(_) if self.runtime.is_empty() => Err(FunctionDefinitionError::MissingRuntime),
            Code::Zip(_) if self.handler.is_empty() && !is_bootstrap => {
                Err(FunctionDefinitionError::MissingHandler)
            }
            Code::Zip(_) if self.handler.contains('\0') => {
                Err(FunctionDefinitionError::NulInHandler)
            }
            Code::Image { name, .. } if name.is_empty() || name.contains(char::is_whitespace) => {
                Err(FunctionDefinitionError::InvalidImageName { name: name.clone() })
            }
            Code::Image { .. } if !self.runtime.is_empty() || !self.handler.is_empty() => {
                Err(FunctionDefinitionError::ImageWithRuntimeOrHandler)
            }
            Code::Zip(_) | Code::Image { .. } => Ok(()),
        }
    }

    fn check_environment(&self) -> Result<(), FunctionDefinitionError> {
        let mut len = 0;
        for (name, value) in &self.environment {
            let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
            if name.is_empty() || !name.chars().all(is_allowed) || value.contains('\0') {
                return Err(FunctionDefinitionError::InvalidVariable { name: name.clone() });
            }
            if RESERVED.contains(&name.as_str()) {
                return Err(FunctionDefinitionError::ReservedVariable { name: name.clone() });
            }
            // It has the caller's search paths, which environment modules make long.
            if name != crate::executor::origin::ORIGIN_VARIABLE {
                len += name.len() + value.len();
            }
        }
        if len > ENVIRONMENT_LEN_MAX {
            return Err(FunctionDefinitionError::EnvironmentTooLarge { len });
        }
        Ok(())
    }
}
