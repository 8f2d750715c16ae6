//! The `--container-*` options of NVIDIA's pyxis, on the agent's own runtime.
//!
//! Each task starts as a *proxy* on the host, `allot job-node contain`. The first on a node has the
//! agent start the image inside the job's cgroups, with a *server* as its program. The server runs
//! the task with the proxy's streams, and the proxy passes on signals and exits as the task does.
//! So steps, scripts and MPI launchers need not know of containers.
//!
//! - `options`: reads the options. `proxy` and `server`: the two sides.
//! - `terminal`: the terminal of `--pty`. `image`: the variables and directory of a task.

mod image;
pub(crate) mod options;
pub(crate) mod proxy;
pub(crate) mod server;
mod terminal;

use std::ffi::OsString;

use serde::{Deserialize, Serialize};

/// Starts the name of a container that lasts as long as its job.
const NAMED: &str = "name-";
/// The shell command that becomes a proxy. Its first argument is a [`ContainerSpec`].
const BECOME_PROXY: &str = "spec=$1; shift; exec \"${ALLOT_JOB_PROGRAM:?this agent is too old for \
    --container-image; upgrade it}\" job-node contain \"$spec\"";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerMount {
    source: String,
    target: String,
    is_read_only: bool,
}

/// A container, and how a task starts in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerSpec {
    /// Unique within a job's node.
    pub(crate) name: String,
    /// Empty if an earlier step must have started it.
    pub(crate) image: String,
    pub(crate) mounts: Vec<ContainerMount>,
    pub(crate) is_root: bool,
    pub(crate) is_read_only: bool,
    pub(crate) has_entrypoint: bool,
    mounts_home: bool,
    directory: Option<String>,
    /// The variables whose values the image does not override.
    kept_variables: Vec<String>,
    /// The program is a file on the host with the batch script.
    is_script: bool,
    has_terminal: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this job has no container named {0} on this node; add --container-image")]
pub(crate) struct UnknownContainer(String);

impl ContainerSpec {
    pub(crate) fn is_named(&self) -> bool {
        self.name.starts_with(NAMED)
    }

    /// The container to use, after these have had its name. Mounts and the user are fixed at a
    /// container's start, so one that lacks a wanted setting is followed by another of its image.
    pub(crate) fn after(&self, earlier: &[Self]) -> Result<Self, UnknownContainer> {
        let Some(name) = self.name.strip_prefix(NAMED) else {
            return Ok(self.clone());
        };
        let switches = |it: &Self| [it.is_root, it.is_read_only, it.has_entrypoint];
        let suffices = |it: &&Self| {
            (self.mounts.iter().all(|mount| it.mounts.contains(mount)))
                && (switches(self).iter().zip(switches(it))).all(|(wanted, has)| *wanted <= has)
        };
        if let Some(last) = earlier.last().filter(suffices) {
            return Ok(last.clone());
        }
        let image = &earlier.last().unwrap_or(self).image;
        if image.is_empty() {
            return Err(UnknownContainer(name.to_owned()));
        }
        Ok(Self {
            name: format!("{NAMED}{}-{name}", earlier.len()),
            image: image.clone(),
            ..self.clone()
        })
    }

    /// The name of its server's socket.
    pub(crate) fn socket(&self, supervisor: &str) -> String {
        format!("{supervisor}/{}", self.name)
    }

    fn argument(mut self, default_name: String) -> OsString {
        if self.name.is_empty() {
            self.name = default_name;
        }
        serde_json::json!(self).to_string().into()
    }

    /// The command of the tasks of a step that runs `command` in this container.
    pub(crate) fn step_command(self, step: u32, command: Vec<OsString>) -> Vec<OsString> {
        let shell =
            ["/bin/sh", "-c", &format!("{BECOME_PROXY} \"$@\""), "srun"].map(OsString::from);
        let spec = self.argument(format!("step-{step}"));
        shell.into_iter().chain([spec]).chain(command).collect()
    }

    /// Changes a batch script and its arguments so that it runs in this container.
    pub(crate) fn wrap_script(mut self, script: &mut Vec<u8>, arguments: &mut Vec<OsString>) {
        self.is_script = true;
        script.splice(..0, script_header().into_bytes());
        arguments.insert(0, self.argument("batch".to_owned()));
    }
}

/// The lines before a wrapped script.
fn script_header() -> String {
    format!("#!/bin/sh\n{BECOME_PROXY} \"$0\" \"$@\"\n")
}
