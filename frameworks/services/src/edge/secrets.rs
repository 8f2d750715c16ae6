//! Fills secrets into outgoing tasks, from the masters' store or else from a directory.
//!
//! Secrets are read again for each launch, so a change applies from the next instance on.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::api::{
    Call, Command, ContainerInfo, Operation, Reason, Source, Task, TaskState, Update,
};
use allotment_framework_sdk::security::SecretReader;
use allotment_proto::mesos::{Secret, secret};
use allotment_types::AgentId;
use tokio::io::AsyncReadExt;

use crate::core::container_info::secrets;
use crate::core::secret::{LEN_MAX, placeholder_source};
use crate::core::stale::SecretVersions;
use allotment_framework_sdk::runtime;

/// The sources of secrets.
#[derive(Debug, Clone)]
pub(super) struct TaskSecretFiller {
    masters: Option<Arc<tokio::sync::Mutex<SecretReader>>>,
    directory: Option<PathBuf>,
}

impl TaskSecretFiller {
    pub(super) fn new(masters: Option<SecretReader>, directory: Option<PathBuf>) -> Self {
        let masters = masters.map(|reader| Arc::new(reader.into()));
        Self { masters, directory }
    }

    /// Fills in the secrets of a call's launches. If one task of a pod fails, the whole pod is
    /// withheld.
    pub(super) async fn fill_call(&self, call: &mut Call) -> Vec<Update> {
        let (agent, operations) = match call {
            Call::Accept { agent, tasks, .. } => return self.fill(agent, tasks).await,
            Call::Operate {
                agent, operations, ..
            } => (agent, operations),
            _ => return Vec::new(),
        };
        let mut failed = Vec::new();
        for mut operation in std::mem::take(operations) {
            let is_pod = matches!(operation, Operation::LaunchGroup { .. });
            if let Operation::Launch(tasks) | Operation::LaunchGroup { tasks, .. } = &mut operation
            {
                let task_failures = self.fill(agent, tasks).await;
                let reason = task_failures
                    .first()
                    .and_then(|first| first.message.clone());
                failed.extend(task_failures);
                if let Some(reason) = reason.filter(|_| is_pod) {
                    failed.extend(
                        tasks
                            .drain(..)
                            .map(|task| failure(agent, &task, reason.clone())),
                    );
                }
                if tasks.is_empty() {
                    continue;
                }
            }
            operations.push(operation);
        }
        failed
    }

    /// Fills in the tasks' secrets. Tasks whose secrets cannot be read are removed, and each gets a
    /// failure update as if from its agent.
    async fn fill(&self, agent: &AgentId, tasks: &mut Vec<Task>) -> Vec<Update> {
        let needs_secrets = |task: &mut Task| {
            env(task)
                .values()
                .any(|value| placeholder_source(value).is_some())
                || container(task).is_some_and(|container| secrets(container).next().is_some())
        };
        if !tasks.iter_mut().any(needs_secrets) {
            return Vec::new();
        }
        let (mut filled, mut failed) = (Vec::with_capacity(tasks.len()), Vec::new());
        for mut task in tasks.drain(..) {
            match self.fill_one(&mut task).await {
                Ok(()) => filled.push(task),
                Err(error) => failed.push(failure(agent, &task, error)),
            }
        }
        *tasks = filled;
        failed
    }

    async fn fill_one(&self, task: &mut Task) -> Result<(), String> {
        for (name, value) in env(task) {
            let Some(source) = placeholder_source(value) else {
                continue;
            };
            let text = String::from_utf8(self.read(source).await?);
            let text = text.ok().filter(|text| !text.contains('\0'));
            let text = text.ok_or_else(|| {
                format!(
                    "the secret {source} is not text, so it cannot be the value of {name}; mount \
                     it as a file"
                )
            })?;
            // Editors end a file with a newline, which is not part of a password.
            *value = text.strip_suffix('\n').unwrap_or(&text).to_owned();
        }
        for secret in container(task).into_iter().flat_map(secrets) {
            let Some(reference) = secret.reference.take() else {
                continue;
            };
            let data = self.read(&reference.name).await?;
            *secret = Secret {
                r#type: Some(secret::Type::Value.into()),
                reference: None,
                value: Some(secret::Value { data: data.into() }),
            };
        }
        Ok(())
    }

    /// The versions of those of `sources` that can be found now: the times of their last changes, in
    /// microseconds.
    pub(super) async fn versions(&self, sources: BTreeSet<String>) -> SecretVersions {
        let path = |source: &str| format!("/{}", source.trim_matches('/'));
        let (mut versions, mut stored) = (SecretVersions::new(), BTreeMap::new());
        if let (Some(masters), Some(first)) = (&self.masters, sources.first()) {
            let mut prefix = path(first);
            while !sources
                .iter()
                .all(|it| Path::new(&path(it)).starts_with(&prefix))
            {
                prefix.truncate(prefix.rfind('/').unwrap_or(0));
            }
            let Ok(times) = masters.lock().await.change_times(&prefix).await else {
                return versions;
            };
            stored.extend(times);
        }
        for source in sources {
            let time = stored.get(&path(&source));
            let mut time = time.and_then(|secs| Duration::try_from_secs_f64(*secs).ok());
            if let (None, Some(directory)) = (time, &self.directory)
                && let Ok(file) =
                    tokio::fs::metadata(directory.join(source.trim_start_matches('/'))).await
            {
                let nanos = Duration::from_nanos(file.ctime_nsec().unsigned_abs());
                time = Some(Duration::from_secs(file.ctime().unsigned_abs()) + nanos);
            }
            versions
                .extend(time.and_then(|time| Some((source, time.as_micros().try_into().ok()?))));
        }
        versions
    }

    async fn read(&self, source: &str) -> Result<Vec<u8>, String> {
        if let Some(masters) = &self.masters {
            let stored = masters.lock().await.read(source).await;
            let stored =
                stored.map_err(|reason| format!("the secret {source} cannot be read: {reason}"))?;
            if let Some(value) = stored {
                return Ok(value.into());
            }
        }
        let Some(directory) = &self.directory else {
            return Err(format!(
                "secret {source} not found; create it with `allot secret set`, or start services \
                 with --secrets-dir"
            ));
        };
        let path = directory.join(source.trim_start_matches('/'));
        let data = read(&path).await.map_err(|error| {
            let advice = match error.kind() {
                ErrorKind::NotFound => {
                    "; create it with `allot secret set`, or create that file on every machine \
                     that runs services"
                }
                _ => "",
            };
            format!(
                "the secret {} cannot be read: {error}{advice}",
                path.display()
            )
        })?;
        if data.len() > LEN_MAX {
            return Err(format!(
                "the secret {} exceeds the limit of {LEN_MAX} bytes; download it with fetch \
                 instead",
                path.display()
            ));
        }
        Ok(data)
    }
}

/// Reads a file, up to one byte beyond the limit so that an oversized one is detected.
async fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let file = tokio::fs::File::open(path).await?;
    let mut data = Vec::new();
    let max = u64::try_from(LEN_MAX).unwrap_or(u64::MAX);
    file.take(max + 1).read_to_end(&mut data).await?;
    Ok(data)
}

/// The environment of a task, or of its executor if it has one.
fn env(task: &mut Task) -> &mut BTreeMap<String, String> {
    match &mut task.command {
        Command::InExecutor { executor, .. } => &mut executor.env,
        _ => &mut task.env,
    }
}

fn container(task: &mut Task) -> Option<&mut ContainerInfo> {
    let command = match &mut task.command {
        Command::InExecutor { executor, .. } => executor.command.as_mut()?,
        direct => direct,
    };
    match command {
        Command::InContainer { container, .. } => Some(container),
        _ => None,
    }
}

fn failure(agent: &AgentId, task: &Task, reason: String) -> Update {
    Update {
        task: task.id.clone(),
        agent: Some(agent.clone()),
        state: TaskState::TaskFailed,
        message: Some(reason),
        reason: Some(Reason::ContainerLaunchFailed),
        source: Source::Executor,
        exit: None,
        sandbox: None,
        healthy: None,
        timestamp: runtime::now().as_secs_f64(),
        uuid: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::id::InstanceId;
    use crate::core::testing::app;
    use crate::core::{container_info, place};

    fn task() -> Task {
        let app = app(r#"{"id":"/db","container":{"type":"MESOS",
            "docker":{"image":"postgres","pullConfig":{"secret":"login"}},
            "volumes":[{"containerPath":"/run/password","secret":"password"}]},
            "env":{"PASSWORD":{"secret":"password"}},
            "secrets":{"login":{"source":"/docker.json"},"password":{"source":"db/password"}}}"#);
        let instance = InstanceId::new(&app.id, "u");
        let id = instance.task(1).unwrap();
        place::task(&app, &instance, id, "h1", &[31_000])
    }

    #[tokio::test]
    async fn secrets_are_read_at_launch() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("db")).unwrap();
        std::fs::write(directory.path().join("db/password"), "hunter2\n").unwrap();
        std::fs::write(directory.path().join("docker.json"), "{}").unwrap();
        let known = TaskSecretFiller::new(None, Some(directory.path().to_owned()));
        let agent = "a1".parse().unwrap();
        let mut tasks = vec![task()];
        assert!(
            container_info::encoded_len_with_secrets(container(&mut tasks[0]).unwrap())
                > 2 * LEN_MAX
        );
        assert!(known.fill(&agent, &mut tasks).await.is_empty());
        let values = secrets(container(&mut tasks[0]).unwrap());
        let values: Vec<_> = values.map(|s| s.value.clone().unwrap().data).collect();
        assert_eq!(values, ["{}", "hunter2\n"]);
        assert_eq!(tasks[0].env["PASSWORD"], "hunter2");
    }

    #[tokio::test]
    async fn a_task_whose_secret_is_missing_fails_and_says_which() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join("db")).unwrap();
        std::fs::write(directory.path().join("db/password"), "hunter2").unwrap();
        std::fs::write(
            directory.path().join("docker.json"),
            vec![b'x'; LEN_MAX + 1],
        )
        .unwrap();
        let agent = "a1".parse().unwrap();
        for (known, said) in [
            (TaskSecretFiller::new(None, None), "--secrets-dir"),
            (
                TaskSecretFiller::new(None, Some(directory.path().to_owned())),
                "65536 bytes",
            ),
            (
                TaskSecretFiller::new(None, Some("/nowhere".into())),
                "/nowhere/db/password",
            ),
        ] {
            let mut tasks = vec![task()];
            let failed = known.fill(&agent, &mut tasks).await;
            let message = failed[0].message.as_deref().unwrap();
            assert!(message.contains(said), "{message}");
            assert!(tasks.is_empty());
        }
    }
}
