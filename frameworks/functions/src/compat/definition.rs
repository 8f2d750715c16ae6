//! The released [`Definition`], which has its worker options in a tag.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::twin::{Convert, Twin, convert, copy};
use crate::internal::definition::{
    self as product, Code, DefinitionFormat, FunctionDefinitionError, WorkerOptions,
    WorkerOptionsError,
};
use crate::internal::detect::{self, DetectedCodeFiles, HandlerDetectionError};
use crate::trigger::Trigger;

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

/// Moves the fields that both types have. The tags stay as they are.
macro_rules! moved {
    ($from:expr => $to:path { $($rest:tt)* }) => {{
        let from = $from;
        moved!(@fields from => $to { $($rest)* }
            role code runtime handler memory_mib cpus timeout_secs environment host_tmp
            workers_max retries retry_delay_secs event_age_max_secs triggers description tags
            iam_role temporary)
    }};
    (@fields $from:ident => $to:path { $($rest:tt)* } $($field:ident)+) => {{
        type To = $to;
        To { $($field: $from.$field,)+ $($rest)* }
    }};
}

impl Definition {
    fn untranslated(&self) -> product::Definition {
        moved!(self.clone() => product::Definition { worker_options: WorkerOptions::default() })
    }

    /// The cores that one worker requests. It may use more while its agent has them to spare.
    pub fn worker_cpus(&self) -> f64 {
        self.untranslated().worker_cpus()
    }

    /// Checks everything that does not depend on the cluster.
    ///
    /// # Errors
    /// The first invalid value, and the valid ones.
    pub fn validate(&self) -> Result<(), FunctionDefinitionError> {
        self.untranslated().validate()
    }

    /// Whether it belongs to a Python executor. Only its owner can then call or change it.
    pub fn is_executor(&self) -> bool {
        self.untranslated().is_executor()
    }
}

impl Default for Definition {
    /// Lambda's defaults.
    fn default() -> Self {
        convert::<_, _, Twin>(product::Definition::default())
    }
}

impl Convert<product::Definition, Twin> for Definition {
    fn convert(self) -> product::Definition {
        let mut definition = self.untranslated();
        DefinitionFormat::restore(&mut definition);
        definition
    }
}

impl Convert<Definition, Twin> for product::Definition {
    fn convert(mut self) -> Definition {
        DefinitionFormat::Tag.write(&mut self);
        moved!(self => Definition {})
    }
}

impl WorkerOptions {
    /// The options of a definition.
    ///
    /// # Errors
    /// One is invalid, or does not apply to its runtime.
    pub fn of(definition: &Definition) -> Result<Self, WorkerOptionsError> {
        product::options_in_tag(&definition.untranslated())
    }

    /// Adds them to a definition, unless they are the defaults.
    pub fn apply(&self, definition: &mut Definition) {
        let mut changed = definition.untranslated();
        changed.worker_options = self.clone();
        *definition = convert::<_, _, Twin>(changed);
    }
}

twin! {
    /// A function and its current state.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct FunctionView = product::FunctionView {
        /// Unique in its role.
        pub name: String,
        /// `name`, or `NAME@ROLE` if another role had that name first. Earlier servers send none.
        #[serde(default)]
        pub unique_name: String,
        /// Without the environment and the inputs of schedules, unless the caller may change it.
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
}

impl FunctionView {
    /// The name that means this function for every caller.
    pub fn reference(&self) -> String {
        copy::<_, product::FunctionView>(self).reference()
    }
}

/// Sets the handler and runtime for new code. Those that were given come first, then the
/// definition's earlier ones if they suit the code.
///
/// # Errors
/// The code does not show which to use.
pub fn complete(
    files: &DetectedCodeFiles,
    definition: &mut Definition,
    given_runtime: Option<&str>,
    given_handler: Option<&str>,
) -> Result<(), HandlerDetectionError> {
    let mut changed = definition.untranslated();
    let result = detect::complete(files, &mut changed, given_runtime, given_handler);
    *definition = moved!(changed => Definition {});
    result
}
