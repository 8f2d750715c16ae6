//! One invocation of a CNI plugin: a program that reads and writes JSON.

use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use serde_json::{Map, Value};
use tokio::io::AsyncWriteExt;

use crate::error::CniError;

/// Longer than any plugin needs unless it hangs. Some wait for a DHCP server.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// A plugin can ask to be retried.
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_millis(500);
const TRY_AGAIN: u64 = 11;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CniCommand {
    Add,
    Remove,
}

#[derive(Debug)]
pub(super) struct CniPluginCall<'a> {
    command: CniCommand,
    container: &'a str,
    /// Empty if the namespace no longer exists. Plugins then remove their state outside of it.
    namespace: String,
    plugin_dirs: &'a [PathBuf],
}

impl<'a> CniPluginCall<'a> {
    pub(super) fn new(
        command: CniCommand,
        container: &'a str,
        namespace: Option<RawFd>,
        plugin_dirs: &'a [PathBuf],
    ) -> Self {
        let path = |fd| format!("/proc/{}/fd/{fd}", std::process::id());
        Self {
            command,
            container,
            namespace: namespace.map(path).unwrap_or_default(),
            plugin_dirs,
        }
    }

    /// Runs the plugin and returns its result, if any.
    pub(super) async fn run(
        &self,
        plugin: &Map<String, Value>,
        input: &Value,
    ) -> Result<Option<Value>, CniError> {
        let name = name(plugin);
        let program = find(name, self.plugin_dirs)?;
        let mut tries = 0;
        loop {
            tries += 1;
            let output = self.start(name, &program, &input.to_string()).await?;
            let answer: Option<Value> = serde_json::from_slice(&output.stdout).ok();
            if output.status.success() {
                return Ok(answer);
            }
            let wants_retry = |answer: &Value| answer["code"].as_u64() == Some(TRY_AGAIN);
            if tries == TRIES || !answer.as_ref().is_some_and(wants_retry) {
                return Err(failure_message(name, answer.as_ref(), &output));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn start(&self, name: &str, program: &Path, input: &str) -> Result<Output, CniError> {
        let plugin_dirs = std::env::join_paths(self.plugin_dirs).unwrap_or_default();
        let command = match self.command {
            CniCommand::Add => "ADD",
            CniCommand::Remove => "DEL",
        };
        let mut child = tokio::process::Command::new(program)
            .env("CNI_COMMAND", command)
            .env("CNI_CONTAINERID", self.container)
            .env("CNI_NETNS", &self.namespace)
            .env("CNI_IFNAME", "eth0")
            .env("CNI_PATH", plugin_dirs)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| CniError::Spawn {
                plugin: name.to_owned(),
                error,
            })?;
        let stdin = child.stdin.take();
        let talk = async {
            if let Some(mut stdin) = stdin {
                // If the plugin does not read its input, its response reports the problem.
                let _ = stdin.write_all(input.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        match tokio::time::timeout(PLUGIN_TIMEOUT, talk).await {
            Ok(output) => output.map_err(|error| CniError::Wait {
                plugin: name.to_owned(),
                error,
            }),
            Err(_) => Err(CniError::TimedOut {
                plugin: name.to_owned(),
                seconds: PLUGIN_TIMEOUT.as_secs(),
            }),
        }
    }
}

/// The name of the plugin in a configuration.
pub(super) fn name(plugin: &Map<String, Value>) -> &str {
    let name = plugin.get("type").and_then(Value::as_str);
    name.unwrap_or_default()
}

/// Finds the plugin's executable.
pub(super) fn find(name: &str, plugin_dirs: &[PathBuf]) -> Result<PathBuf, CniError> {
    // Paths are rejected: plugins come only from the operator's directories.
    let is_name = !name.is_empty() && !name.contains('/');
    let mut candidates = plugin_dirs.iter().map(|directory| directory.join(name));
    candidates
        .find(|path| is_name && path.is_file())
        .ok_or_else(|| CniError::NotInstalled {
            plugin: name.to_owned(),
            directories: plugin_dirs.to_vec(),
        })
}

fn failure_message(name: &str, answer: Option<&Value>, output: &Output) -> CniError {
    let word = |field: &str| answer.and_then(|answer| answer[field].as_str());
    let words: Vec<&str> = ["msg", "details"].into_iter().filter_map(word).collect();
    let message = words.join("; ");
    let errors = String::from_utf8_lossy(&output.stderr);
    let message = match (message.is_empty(), errors.trim()) {
        (false, _) => message,
        (true, "") => output.status.to_string(),
        (true, errors) => errors.to_owned(),
    };
    CniError::Failed {
        plugin: name.to_owned(),
        message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_is_found_by_name_and_not_by_path() {
        let directory = tempfile::tempdir().unwrap();
        let plugins = directory.path().join("plugins");
        std::fs::create_dir(&plugins).unwrap();
        std::fs::write(plugins.join("bridge"), "").unwrap();
        std::fs::write(directory.path().join("any"), "").unwrap();
        let plugin_dirs = [plugins.clone()];
        assert_eq!(
            find("bridge", &plugin_dirs).unwrap(),
            plugins.join("bridge")
        );
        for name in ["../any", "/bin/sh", "", ".", "..", "./bridge"] {
            assert!(
                find(name, &plugin_dirs)
                    .unwrap_err()
                    .to_string()
                    .contains("not installed"),
                "{name}"
            );
        }
    }
}
