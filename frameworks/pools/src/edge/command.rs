//! Runs a provider's command.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use allotment_framework_sdk::runtime::replication::{
    DirectoryLayout, ReplicatedDirectory, ReplicationError,
};
use allotment_providers::BUILT_IN;
use allotment_providers::contract::{
    ListedMachine, ProviderMachine, ProviderRequest, ProviderResponse, ProviderVerb, VERSION,
};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use crate::core::{CALL_TIMEOUT, ProviderCallError, ProviderMachineId, ProviderTarget};

/// The CLI waits 30 s for a response.
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
/// A listing of the most machines fits many times.
const OUTPUT_LEN_MAX: usize = 16 << 20;
/// How much of a provider's error or reason is kept.
const MESSAGE_CHARS_MAX: usize = 600;
const ID_LEN_MAX: usize = 256;

/// Why a provider's process gave no response. The text may contain the join token.
#[derive(Debug, thiserror::Error)]
enum ProviderProcessError {
    #[error("cannot run it: {error}")]
    Spawn { error: std::io::Error },
    #[error("{error}")]
    Pipe { error: std::io::Error },
    #[error("it did not finish within {} s", timeout.as_secs())]
    TimedOut { timeout: Duration },
    #[error("{status}")]
    Exited { status: std::process::ExitStatus },
    #[error("{stderr}")]
    Reported { stderr: String },
    #[error("its output is not the expected JSON: {error}")]
    InvalidOutput { error: serde_json::Error },
}

/// The pools' directories, which are named `POOL-SIX_HEX_DIGITS`. The agents' logs stay behind,
/// because they grow all the time.
pub(super) const LAYOUT: DirectoryLayout = DirectoryLayout::files(|path| {
    let top = path
        .iter()
        .next()
        .and_then(|name| name.to_str()?.rsplit_once('-'));
    top.is_some_and(|(_, tag)| tag.len() == 6 && tag.bytes().all(|it| it.is_ascii_hexdigit()))
        && !path.ends_with("log")
});

/// Where providers and their files are.
#[derive(Debug, Clone)]
pub(super) struct ProviderRunner {
    /// This program, which contains the built-in providers.
    pub(super) allot: PathBuf,
    /// The operator's commands.
    pub(super) installed: Option<PathBuf>,
    pub(super) data_dir: ReplicatedDirectory,
}

impl ProviderRunner {
    pub(super) fn directory(&self, target: &ProviderTarget) -> PathBuf {
        self.data_dir.root().join(&target.owner.0)
    }

    pub(super) async fn check(
        &self,
        target: &ProviderTarget,
        machine: ProviderMachine,
    ) -> Result<(), ProviderCallError> {
        let checked = self
            .call(target, ProviderVerb::Check, Some(machine), None)
            .await;
        self.clean(target).await;
        checked.map(drop)
    }

    pub(super) async fn start(
        &self,
        target: &ProviderTarget,
        machine: ProviderMachine,
    ) -> Result<ProviderMachineId, ProviderCallError> {
        let response = self
            .call(target, ProviderVerb::Start, Some(machine), None)
            .await?;
        let id = response
            .id
            .filter(|id| (1..=ID_LEN_MAX).contains(&id.len()));
        id.map(ProviderMachineId)
            .ok_or_else(|| ProviderCallError::MissingId {
                provider: target.provider.clone(),
                len_max: ID_LEN_MAX,
            })
    }

    pub(super) async fn list(
        &self,
        target: &ProviderTarget,
    ) -> Result<Vec<ListedMachine>, ProviderCallError> {
        let response = self.call(target, ProviderVerb::List, None, None).await?;
        let missing = || ProviderCallError::MissingMachines {
            provider: target.provider.clone(),
        };
        let mut machines = response.machines.ok_or_else(missing)?;
        for machine in &mut machines {
            if !(1..=ID_LEN_MAX).contains(&machine.id.len()) {
                return Err(ProviderCallError::InvalidListedId {
                    provider: target.provider.clone(),
                    len_max: ID_LEN_MAX,
                });
            }
            machine.reason = machine.reason.as_deref().map(one_line);
        }
        Ok(machines)
    }

    pub(super) async fn stop(
        &self,
        target: &ProviderTarget,
        id: ProviderMachineId,
    ) -> Result<(), ProviderCallError> {
        self.call(target, ProviderVerb::Stop, None, Some(id.0))
            .await
            .map(drop)
    }

    pub(super) async fn clean(&self, target: &ProviderTarget) {
        let directory = self.directory(target);
        if let Err(error) = tokio::fs::remove_dir_all(&directory).await {
            tracing::debug!(directory = %directory.display(), %error, "cannot delete a pool's directory");
        }
        self.mirror(target).await;
    }

    /// Sends a provider's changes to the replicas. If that fails, this process no longer leads, or
    /// the next listing sends them.
    async fn mirror(&self, target: &ProviderTarget) {
        if let Err(error) = self.data_dir.mirror(&self.directory(target)).await {
            tracing::warn!(pool = target.pool, %error, "cannot replicate a provider's files");
        }
    }

    /// An installed command takes precedence, so that a site can wrap a built-in provider.
    fn command(&self, provider: &str) -> Result<Command, ProviderCallError> {
        let installed = self.installed.as_ref().map(|it| it.join(provider));
        if let Some(path) = installed.filter(|path| path.exists()) {
            return Ok(Command::new(path));
        }
        if !BUILT_IN.contains(&provider) {
            return Err(ProviderCallError::UnknownProvider {
                provider: provider.to_owned(),
            });
        }
        let mut command = Command::new(&self.allot);
        command.args(["pools", "provider", provider]);
        Ok(command)
    }

    /// Runs a provider, and replicates its files before the result is used.
    async fn call(
        &self,
        target: &ProviderTarget,
        verb: ProviderVerb,
        machine: Option<ProviderMachine>,
        id: Option<String>,
    ) -> Result<ProviderResponse, ProviderCallError> {
        let response = self.call_locally(target, verb, machine, id).await;
        self.mirror(target).await;
        response
    }

    async fn call_locally(
        &self,
        target: &ProviderTarget,
        verb: ProviderVerb,
        machine: Option<ProviderMachine>,
        id: Option<String>,
    ) -> Result<ProviderResponse, ProviderCallError> {
        let mut command = self.command(&target.provider)?;
        let directory = self.directory(target);
        let created = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&directory);
        created.map_err(|error| ProviderCallError::CreateDirectory {
            directory: directory.clone(),
            error,
        })?;
        // With a damaged record, a provider could stop the wrong machine.
        let (replicas, path) = (self.data_dir.clone(), directory.clone());
        let verified = tokio::task::spawn_blocking(move || replicas.verify(&path)).await;
        if let Ok(Err(error @ ReplicationError::DamagedFile(_))) = verified {
            return Err(ProviderCallError::CommandFailed {
                provider: target.provider.clone(),
                verb,
                message: error.to_string(),
            });
        }
        let token = machine.as_ref().and_then(|machine| machine.token.clone());
        let request = ProviderRequest {
            version: VERSION,
            pool: target.pool.clone(),
            owner: target.owner.0.clone(),
            options: target.options.clone(),
            directory,
            allot: self.allot.clone(),
            machine,
            id,
        };
        let input = serde_json::to_vec(&request)
            .map_err(|error| ProviderCallError::EncodeRequest { error })?;
        let timeout = if verb == ProviderVerb::Check {
            CHECK_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        let output = run(command.arg(verb.as_str()), &input, timeout).await;
        output.and_then(|output| parse(&output)).map_err(|error| {
            let mut reason = error.to_string();
            // All users can read the error, and a provider may quote its input.
            if let Some(token) = &token {
                reason = reason.replace(token, "TOKEN");
            }
            ProviderCallError::CommandFailed {
                provider: target.provider.clone(),
                verb,
                message: one_line(&reason),
            }
        })
    }
}

fn parse(output: &[u8]) -> Result<ProviderResponse, ProviderProcessError> {
    if output.trim_ascii().is_empty() {
        return Ok(ProviderResponse::default());
    }
    serde_json::from_slice(output).map_err(|error| ProviderProcessError::InvalidOutput { error })
}

/// The end of a text, which has the cause, on one line.
fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let line = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    match line.char_indices().nth_back(MESSAGE_CHARS_MAX) {
        Some((start, _)) => format!("…{}", &line[start..]),
        None => line,
    }
}

/// Returns the command's stdout, or its stderr as the error.
async fn run(
    command: &mut Command,
    input: &[u8],
    timeout: Duration,
) -> Result<Vec<u8>, ProviderProcessError> {
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let spawned = command
        .env_remove("ALLOT_CREDENTIALS")
        .process_group(0)
        .spawn();
    let mut child = spawned.map_err(|error| ProviderProcessError::Spawn { error })?;
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    let finished = tokio::time::timeout(timeout, exchange(&mut child, input)).await;
    let reason = match finished {
        Ok(Ok((status, output, _))) if status.success() => return Ok(output),
        Ok(Ok((status, _, errors))) if errors.trim_ascii().is_empty() => {
            return Err(ProviderProcessError::Exited { status });
        }
        Ok(Ok((.., errors))) => {
            let text = String::from_utf8_lossy(&errors);
            let stderr = text.trim().trim_start_matches("error: ").to_owned();
            return Err(ProviderProcessError::Reported { stderr });
        }
        Ok(Err(error)) => ProviderProcessError::Pipe { error },
        Err(_) => ProviderProcessError::TimedOut { timeout },
    };
    if let Some(group) = group {
        let _already_ended = killpg(Pid::from_raw(group), Signal::SIGKILL);
    }
    Err(reason)
}

async fn exchange(
    child: &mut Child,
    input: &[u8],
) -> std::io::Result<(std::process::ExitStatus, Vec<u8>, Vec<u8>)> {
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let write = async {
        if let Some(mut stdin) = stdin {
            // A provider need not read its input.
            let _unread = stdin.write_all(input).await;
        }
        Ok(())
    };
    let ((), output, errors) = tokio::try_join!(write, read(stdout), read(stderr))?;
    Ok((child.wait().await?, output, errors))
}

async fn read(stream: Option<impl AsyncRead + Unpin>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        stream
            .take(OUTPUT_LEN_MAX as u64 + 1)
            .read_to_end(&mut bytes)
            .await?;
    }
    if bytes.len() > OUTPUT_LEN_MAX {
        return Err(std::io::Error::other("it printed more than 16 MiB"));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, timeout: Duration) -> Result<Vec<u8>, ProviderProcessError> {
        run(Command::new("sh").args(["-c", script]), b"{}", timeout).await
    }

    #[tokio::test]
    async fn a_provider_that_hangs_or_floods_is_killed() {
        let hung = shell("sleep 600", Duration::from_millis(50)).await;
        assert!(hung.unwrap_err().to_string().contains("did not finish"));
        let flooded = shell("cat /dev/zero", CALL_TIMEOUT).await;
        assert!(
            flooded
                .unwrap_err()
                .to_string()
                .contains("more than 16 MiB")
        );
    }

    #[tokio::test]
    async fn a_failure_is_reported_in_the_providers_words() {
        let failed = shell("echo 'no such partition' >&2; exit 1", CALL_TIMEOUT).await;
        assert_eq!(failed.unwrap_err().to_string(), "no such partition");
        assert_eq!(
            shell("exit 3", CALL_TIMEOUT).await.unwrap_err().to_string(),
            "exit status: 3"
        );
        assert_eq!(shell("cat", CALL_TIMEOUT).await.unwrap(), b"{}");
    }
}
