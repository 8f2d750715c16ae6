//! One launcher process and the socket to it, from the agent's side.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::process::{Child, Command};

use super::super::protocol::messages;
use super::super::protocol::messages::{
    LauncherEvent, MessageBuffer, encode_framed, launcher_event, launcher_request,
};
use super::handle::ContainerizerSettings;
use crate::isolation::{Isolation, Isolator};
use crate::launcher_command::LauncherCommand;

/// The journal's directory, relative to the work directory.
const JOURNAL: &str = "meta/containers";
/// How long the launcher may take to probe the machine and clean up leftovers.
const SET_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a launcher may take to kill its containers when the agent stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Why no launcher could be started.
#[derive(Debug, thiserror::Error)]
pub enum LauncherError {
    /// The program cannot be executed.
    #[error("cannot start the launcher {}; check that this binary still exists", program.display())]
    Spawn {
        /// The launcher program.
        program: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The launcher did not reply, or its reply was invalid.
    #[error("the launcher {} failed to start: {reason}", program.display())]
    NotReady {
        /// The launcher program.
        program: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The operator requires an isolator that this machine does not support.
    #[error(
        "isolation {wanted} was requested, but {isolator} is unavailable: {reason}; run as root \
         on a machine that supports it, or use isolation auto or none"
    )]
    Isolation {
        /// The requested isolation.
        wanted: Isolation,
        /// The unavailable isolator.
        isolator: Isolator,
        /// The cause.
        reason: String,
    },
}

/// A launcher process and the socket to it.
#[derive(Debug)]
pub(in super::super) struct LauncherConnection {
    child: Child,
    pub(in super::super) read: OwnedReadHalf,
    pub(in super::super) write: OwnedWriteHalf,
    pub(in super::super) inbox: MessageBuffer,
}

/// For each isolator, what it enforces or why it is unavailable.
pub(super) type IsolatorProbes = Vec<(Isolator, Result<String, String>)>;

impl LauncherConnection {
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Starts a launcher and waits until it is ready. It recovers the containers in `recover`.
    pub(in super::super) async fn start(
        settings: &ContainerizerSettings,
        isolation: &[Isolator],
        recover: Vec<messages::RecoverRequest>,
    ) -> Result<(Self, IsolatorProbes), LauncherError> {
        let LauncherCommand { program, args } = &settings.launcher;
        let spawn_error = |source| LauncherError::Spawn {
            program: program.clone(),
            source,
        };
        let not_ready = |reason: String| LauncherError::NotReady {
            program: program.clone(),
            reason,
        };
        // As standard input the socket reaches the launcher and no other child of this process.
        let (agent_end, launcher_end) =
            std::os::unix::net::UnixStream::pair().map_err(spawn_error)?;
        let child = Command::new(program)
            .args(args)
            .args(["--socket-fd", "0"])
            .stdin(Stdio::from(std::os::fd::OwnedFd::from(launcher_end)))
            .stdout(Stdio::null())
            .spawn()
            .map_err(spawn_error)?;
        agent_end.set_nonblocking(true).map_err(spawn_error)?;
        let (read, write) = tokio::net::UnixStream::from_std(agent_end)
            .map_err(spawn_error)?
            .into_split();
        let mut launcher = Self {
            child,
            read,
            write,
            inbox: MessageBuffer::default(),
        };
        let set_up = messages::LauncherSetup {
            agent: settings.cgroup.clone(),
            isolators: isolation.iter().map(|i| i.name().to_owned()).collect(),
            cfs_quota: settings.isolators.cgroups_enable_cfs,
            host_path_volumes: settings.isolators.host_path_volumes.clone(),
            bounding_capabilities: settings.isolators.bounding_capabilities.bits(),
            effective_capabilities: settings.isolators.effective_capabilities.bits(),
            allow_privilege_escalation: settings.isolators.allow_privilege_escalation,
            allow_user_namespaces: settings.allows_user_namespaces,
            own_tmp: settings.isolators.own_tmp,
            journal: settings
                .work_dir
                .join(JOURNAL)
                .into_os_string()
                .into_encoded_bytes(),
            outlive: settings.tasks_outlive_agent,
            recover,
        };
        let mut bytes = Vec::new();
        encode_framed(
            &messages::LauncherRequest {
                kind: Some(launcher_request::Kind::SetUp(set_up)),
            },
            &mut bytes,
        );
        let handshake = async {
            launcher
                .write
                .write_all(&bytes)
                .await
                .map_err(|error| error.to_string())?;
            match launcher.next_event().await? {
                Some(launcher_event::Kind::Ready(ready)) => Ok(ready),
                Some(_) | None => Err("it did not report that it is ready".to_owned()),
            }
        };
        let ready = tokio::time::timeout(SET_UP_TIMEOUT, handshake)
            .await
            .map_err(|_| not_ready(format!("it did not respond within {SET_UP_TIMEOUT:?}")))?
            .map_err(not_ready)?;
        if let Some(refusal_reason) = ready.refused {
            launcher.shut_down().await;
            return Err(not_ready(refusal_reason));
        }
        if ready.n_unknown > 0 {
            tracing::warn!(
                containers = ready.n_unknown,
                "killing containers of a previous run that this agent has no record of"
            );
        }
        if ready.n_damaged > 0 {
            tracing::error!(
                records = ready.n_damaged,
                "the container journal is corrupt; containers missing from it are treated as lost"
            );
        }
        let probes = ready.isolators.into_iter().filter_map(|probe| {
            let isolator = Isolator::ALL
                .into_iter()
                .find(|isolator| isolator.name() == probe.name)?;
            let result = match (probe.enforces, probe.missing) {
                (Some(enforces), _) => Ok(enforces),
                (None, missing) => Err(missing.unwrap_or_default()),
            };
            Some((isolator, result))
        });
        Ok((launcher, probes.collect()))
    }

    /// Reads the next event.
    async fn next_event(&mut self) -> Result<Option<launcher_event::Kind>, String> {
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let event: Option<LauncherEvent> =
                self.inbox.next().map_err(|error| error.to_string())?;
            if let Some(event) = event {
                return Ok(event.kind);
            }
            match self.read.read(&mut buffer).await {
                Ok(0) => return Err("it exited".to_owned()),
                Ok(n) => self.inbox.extend(buffer.get(..n).unwrap_or_default()),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    /// Closes the socket, which makes the launcher exit, and waits for the exit.
    pub(in super::super) async fn shut_down(self) {
        let Self {
            mut child,
            read,
            write,
            ..
        } = self;
        drop((read, write));
        if tokio::time::timeout(STOP_TIMEOUT, child.wait())
            .await
            .is_err()
        {
            let _ = child.kill().await;
        }
    }

    /// Describes the launcher's exit status. A launcher that does not exit is killed, so that
    /// another can replace it.
    pub(super) async fn exit_description(&mut self) -> String {
        match tokio::time::timeout(Duration::from_secs(1), self.child.wait()).await {
            Ok(Ok(status)) => status.to_string(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                let _ = self.child.kill().await;
                "it was killed".to_owned()
            }
        }
    }
}
