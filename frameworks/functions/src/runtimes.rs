//! Which program runs the handler of each runtime name.

use std::collections::BTreeMap;

use crate::internal::definition::{COMMAND_RUNTIME, JOB_RUNTIME, PYTHON_RUNTIME};

/// How workers start a runtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Runtime {
    /// This Python interpreter of the agent.
    Python(String),
    /// The agent's `node`.
    Node,
    /// The archive's `bootstrap`.
    Bootstrap,
    /// The archive's file that the handler names.
    Executable,
    /// The commands of a map, or the calls of an executor.
    MapJob,
    /// The command of a map of an earlier client.
    MapCommand,
    /// This command on the agent, followed by the handler.
    Command(Vec<String>),
    /// The entrypoint of this image, followed by the handler.
    Image(String),
}

/// The operator's runtimes, which take precedence over the built-in ones.
#[derive(Debug, Clone, Default)]
pub struct Runtimes(pub BTreeMap<String, Runtime>);

/// A runtime's definition has none of the forms that [`parse`] accepts.
#[derive(Debug, thiserror::Error)]
#[error("use NAME=image:IMAGE, NAME=command:COMMAND, or an alias such as python3.9=python3.11")]
pub struct RuntimeSyntaxError;

/// A runtime is neither built in nor configured.
#[derive(Debug, thiserror::Error)]
#[error(
    "the runtime {name:?} is not available: use {}python3.N, nodejsN.x, provided.al2023 or an \
     image, or ask an operator for `allot functions --runtime NAME=image:IMAGE`",
    configured.iter().flat_map(|it| [it.as_str(), ", "]).collect::<String>()
)]
pub struct UnknownRuntimeError {
    name: String,
    configured: Vec<String>,
}

fn built_in(name: &str) -> Option<Runtime> {
    let is_number = |text: &str| text.parse::<u8>().is_ok();
    let is_node = |rest: &str| rest.is_empty() || rest.strip_suffix(".x").is_some_and(is_number);
    match name {
        "provided" | "provided.al2" | "provided.al2023" => Some(Runtime::Bootstrap),
        "go1.x" => Some(Runtime::Executable),
        JOB_RUNTIME | PYTHON_RUNTIME => Some(Runtime::MapJob),
        COMMAND_RUNTIME => Some(Runtime::MapCommand),
        _ if name == "python3" || name.strip_prefix("python3.").is_some_and(is_number) => {
            Some(Runtime::Python(name.to_owned()))
        }
        _ => name
            .strip_prefix("nodejs")
            .is_some_and(is_node)
            .then_some(Runtime::Node),
    }
}

/// Whether a runtime needs no configuration.
pub fn is_built_in(name: &str) -> bool {
    built_in(name).is_some()
}

/// Reads `NAME=image:IMAGE`, `NAME=command:COMMAND` or `NAME=BUILT_IN`.
///
/// # Errors
/// It has none of these forms.
pub fn parse(text: &str) -> Result<(String, Runtime), RuntimeSyntaxError> {
    let parsed = text.split_once('=').and_then(|(name, value)| {
        let runtime = match value.split_once(':') {
            Some(("image", image)) if !image.is_empty() => Runtime::Image(image.to_owned()),
            Some(("command", line)) => {
                Runtime::Command(shlex::split(line).filter(|words| !words.is_empty())?)
            }
            _ => built_in(value)?,
        };
        (!name.is_empty()).then(|| (name.to_owned(), runtime))
    });
    parsed.ok_or(RuntimeSyntaxError)
}

impl Runtimes {
    /// The runtime of this name.
    ///
    /// # Errors
    /// It is neither built in nor configured.
    pub fn get(&self, name: &str) -> Result<Runtime, UnknownRuntimeError> {
        self.0
            .get(name)
            .cloned()
            .or_else(|| built_in(name))
            .ok_or_else(|| UnknownRuntimeError {
                name: name.to_owned(),
                configured: self.0.keys().cloned().collect(),
            })
    }
}
