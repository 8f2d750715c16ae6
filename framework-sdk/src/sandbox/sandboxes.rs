//! Sandboxes by agent id, so that an agent that returns at another address is found there.
//!
//! A cached address may be stale. If a request to it fails in any way, the leading master is asked
//! for the agent's current address.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use allotment_proto::allot::containers_client::ContainersClient;
use allotment_proto::allot::tasks_client::TasksClient;
use allotment_types::{AgentId, FrameworkId, TaskId};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use tonic::transport::Channel;

use super::{FileChunk, LogEvent, LogStart, Position, Sandbox, SandboxEntry, SandboxError, Window};
use crate::cluster::{AgentLocation, Cluster};
use crate::config::ConfigError;

/// The reason why a sandbox of an agent could not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SandboxesError {
    /// The agent is disconnected, or no master reports its address. Wait, and resume from the last
    /// position: its sandboxes are still there when it returns.
    #[error("{0}")]
    Away(String),
    /// The agent has left the cluster permanently, and its sandboxes with it.
    #[error("{0}")]
    Gone(String),
    /// The agent has no such task or file.
    #[error("{0}")]
    NotFound(String),
    /// The agent rejected the request, and a retry will not help.
    #[error("{0}")]
    Refused(String),
}

impl SandboxesError {
    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Away(_))
    }
}

impl From<SandboxError> for SandboxesError {
    fn from(error: SandboxError) -> Self {
        match error {
            SandboxError::Unavailable(text) => Self::Away(text),
            SandboxError::NotFound(text) => Self::NotFound(text),
            SandboxError::Refused(text) => Self::Refused(text),
        }
    }
}

/// Reads the sandboxes of a cluster's agents; cheap to clone, and clones share their connections.
///
/// ```no_run
/// # async fn example(update: allotment_framework_sdk::Update, framework: allotment_framework_sdk::FrameworkId)
/// # -> Result<(), Box<dyn std::error::Error>> {
/// use allotment_framework_sdk::Sandboxes;
///
/// let sandboxes = Sandboxes::new(&["127.0.0.1:5050".to_owned()])?;
/// let agent = update.agent.as_ref().ok_or("it never ran")?;
/// let output = sandboxes.read_text(agent, &framework, &update.task, "stdout", 4096).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Sandboxes {
    cluster: Cluster,
    /// The last known address of each agent, with a connection to it.
    connections: Arc<Mutex<BTreeMap<AgentId, Sandbox>>>,
}

impl Sandboxes {
    /// Creates a reader for the sandboxes in the cluster of these masters. It connects on first
    /// use.
    ///
    /// # Errors
    /// [`ConfigError`] if no master is given or an address is malformed.
    pub fn new(masters: &[String]) -> Result<Self, ConfigError> {
        Ok(Self {
            cluster: Cluster::new(masters)?,
            connections: Arc::default(),
        })
    }

    /// Streams a file of a task's sandbox. See [`Sandbox::read`].
    ///
    /// # Errors
    /// [`SandboxesError`], here or as the last item of the stream. After [`SandboxesError::Away`],
    /// resume from the next expected byte.
    pub async fn read(
        &self,
        agent: &AgentId,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
        window: Window,
    ) -> Result<
        impl Stream<Item = Result<Bytes, SandboxesError>> + Send + Unpin + use<>,
        SandboxesError,
    > {
        let read = |sandbox: Sandbox| async move {
            let chunks = sandbox.read(framework, task, path, window).await?;
            Ok(chunks.map(|chunk| chunk.map_err(SandboxesError::from)))
        };
        self.call_agent(agent, read).await
    }

    /// Streams a file as it grows. See [`Sandbox::follow`].
    ///
    /// # Errors
    /// [`SandboxesError`], here or as the last item of the stream. After [`SandboxesError::Away`],
    /// resume from [`FileChunk::next`] of the last chunk.
    pub async fn follow(
        &self,
        agent: &AgentId,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
        from: Position,
    ) -> Result<
        impl Stream<Item = Result<FileChunk, SandboxesError>> + Send + Unpin + use<>,
        SandboxesError,
    > {
        let follow = |sandbox: Sandbox| async move {
            let chunks = sandbox.follow(framework, task, path, from).await?;
            Ok(chunks.map(|chunk| chunk.map_err(SandboxesError::from)))
        };
        self.call_agent(agent, follow).await
    }

    /// Streams a task's output with its times. See [`Sandbox::log`].
    ///
    /// # Errors
    /// [`SandboxesError`], here or as the last item of the stream.
    pub async fn log(
        &self,
        agent: &AgentId,
        task: (&FrameworkId, &TaskId),
        stream: &str,
        start: LogStart,
        follow: bool,
    ) -> Result<
        impl Stream<Item = Result<LogEvent, SandboxesError>> + Send + Unpin + use<>,
        SandboxesError,
    > {
        let log = |sandbox: Sandbox| async move {
            let events = sandbox.log(task, stream, start, follow).await?;
            Ok(events.map(|event| event.map_err(SandboxesError::from)))
        };
        self.call_agent(agent, log).await
    }

    /// The entries of a directory of a task's sandbox; "" is its root.
    ///
    /// # Errors
    /// [`SandboxesError`].
    pub async fn list(
        &self,
        agent: &AgentId,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
    ) -> Result<Vec<SandboxEntry>, SandboxesError> {
        let list = |sandbox: Sandbox| async move { sandbox.list(framework, task, path).await };
        self.call_agent(agent, list).await
    }

    /// The beginning of a file as text, at most `len_max` bytes. Invalid UTF-8 is replaced.
    ///
    /// # Errors
    /// [`SandboxesError`].
    pub async fn read_text(
        &self,
        agent: &AgentId,
        framework: &FrameworkId,
        task: &TaskId,
        path: &str,
        len_max: u64,
    ) -> Result<String, SandboxesError> {
        let window = Window {
            length: Some(len_max),
            ..Window::default()
        };
        super::collect_text(self.read(agent, framework, task, path, window).await?).await
    }

    /// A client for running commands in the agent's containers.
    ///
    /// # Errors
    /// [`SandboxesError::Away`] or [`SandboxesError::Gone`].
    pub async fn containers(
        &self,
        agent: &AgentId,
    ) -> Result<ContainersClient<Channel>, SandboxesError> {
        let client = ContainersClient::new(self.channel(agent).await?);
        Ok(client.max_decoding_message_size(allotment_proto::MESSAGE_LEN_MAX))
    }

    /// A client for the ports and the usage of the agent's tasks.
    ///
    /// # Errors
    /// [`SandboxesError::Away`] or [`SandboxesError::Gone`].
    pub async fn tasks(&self, agent: &AgentId) -> Result<TasksClient<Channel>, SandboxesError> {
        Ok(TasksClient::new(self.channel(agent).await?))
    }

    async fn channel(&self, agent: &AgentId) -> Result<Channel, SandboxesError> {
        let location = self.cluster.locate_agent(agent).await;
        let location = location.map_err(|error| SandboxesError::Away(error.to_string()))?;
        let location = location.ok_or_else(|| {
            SandboxesError::Gone(format!("agent {agent} was removed from the cluster"))
        })?;
        let channel = crate::channel::connect(&location.url, "agent", "allot agent").await;
        channel.map_err(|error| SandboxesError::Away(error.to_string()))
    }

    /// Sends a request to the agent's cached address, and if that fails, to its current one.
    async fn call_agent<T, F>(
        &self,
        agent: &AgentId,
        request: impl Fn(Sandbox) -> F,
    ) -> Result<T, SandboxesError>
    where
        F: Future<Output = Result<T, SandboxError>>,
    {
        let cached = self.connections().get(agent).cloned();
        if let Some(sandbox) = cached {
            // An error may come from another agent that now has this address.
            if let Ok(answer) = request(sandbox).await {
                return Ok(answer);
            }
            self.connections().remove(agent);
        }
        let location = match self.cluster.locate_agent(agent).await {
            Ok(Some(location)) => location,
            Ok(None) => {
                return Err(SandboxesError::Gone(format!(
                    "agent {agent} was permanently removed from the cluster, along with its \
                     sandboxes; run the affected tasks again"
                )));
            }
            Err(reason) => {
                return Err(SandboxesError::Away(format!(
                    "cannot get the address of agent {agent} from a master: {reason}"
                )));
            }
        };
        let attempt = async {
            let sandbox = Sandbox::connect(&location.url).await?;
            let answer = request(sandbox.clone()).await?;
            Ok((sandbox, answer))
        };
        match attempt.await {
            Ok((sandbox, answer)) => {
                self.connections().insert(agent.clone(), sandbox);
                Ok(answer)
            }
            Err(error) => Err(classify_error(agent, &location, error)),
        }
    }

    fn connections(&self) -> std::sync::MutexGuard<'_, BTreeMap<AgentId, Sandbox>> {
        // Each change is atomic, so the map is valid even after a panic.
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Classifies an agent's error by the agent's state on the master.
fn classify_error(
    agent: &AgentId,
    location: &AgentLocation,
    error: SandboxError,
) -> SandboxesError {
    if location.is_registered {
        return error.into();
    }
    // The address is from its last registration, so another process may be responding there now.
    SandboxesError::Away(format!(
        "agent {agent} is disconnected (state on the master: {}); at its last known address: \
         {error}",
        location.state
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_registered_agent_can_report_a_missing_file() {
        let agent: AgentId = "A1".parse().unwrap();
        let missing = SandboxError::NotFound("no task t".to_owned());
        let mut location = AgentLocation {
            url: "http://127.0.0.1:1".to_owned(),
            is_registered: true,
            state: "registered".to_owned(),
        };
        let said = classify_error(&agent, &location, missing.clone());
        assert_eq!(said, SandboxesError::NotFound("no task t".to_owned()));
        location.is_registered = false;
        location.state = "disconnected".to_owned();
        let said = classify_error(&agent, &location, missing);
        assert!(said.is_temporary(), "{said}");
        assert!(said.to_string().contains("master: disconnected"), "{said}");
    }
}
