//! Changes that take effect with a task's next container (`NextRun` in `group_control.proto`).
//!
//! The pending change is kept in `TaskInfo.data`, in front of the framework's own data, so the task's
//! own checkpoint record stores it.

use allotment_proto::groups::{BLOCKED, label};
use allotment_proto::internal::allot;
use allotment_proto::mesos;
use bytes::Bytes;
use prost::Message as _;

use super::super::AgentTask;

const MAGIC: &[u8] = b"allot.v1.NextRun\0";
const ENTRYPOINT: &str = "entrypoint";

/// Why a `NextRun` is rejected.
#[derive(Debug, thiserror::Error)]
pub(in super::super::super) enum NextRunError {
    #[error("the executor has no live task with this id and a lifecycle")]
    UnknownTask,
    #[error("the variable {name:?} is invalid or configures the agent; remove it")]
    Variable { name: String },
}

/// The master has not seen these variables, so they must not select volumes or log limits.
fn check(next: &allot::NextRun) -> Result<(), NextRunError> {
    let is_invalid = |name: &&String| {
        name.is_empty()
            || name.contains(['=', '\0'])
            || name.starts_with("CONTAINER_LOGGER_")
            || name.starts_with("DVDI_VOLUME_")
    };
    match next.variables.keys().find(is_invalid) {
        Some(name) => Err(NextRunError::Variable { name: name.clone() }),
        None => Ok(()),
    }
}

/// The `data` that the task's framework sent.
pub(in super::super::super) fn framework_data(info: &mesos::TaskInfo) -> Option<Bytes> {
    let data = info.data.as_ref()?;
    match data.strip_prefix(MAGIC) {
        Some(pending) => allot::DisplacedTaskData::decode(pending).ok()?.data,
        None => Some(data.clone()),
    }
}

impl AgentTask {
    fn next_run(&self) -> Option<allot::NextRun> {
        let encoded = self.info.data.as_ref()?.strip_prefix(MAGIC)?;
        let next = allot::NextRun::decode(encoded).ok()?;
        check(&next).is_ok().then_some(next)
    }

    /// Stores the change. The caller checkpoints the task.
    pub(in super::super::super) fn set_next_run(
        &mut self,
        next: &allot::NextRun,
    ) -> Result<(), NextRunError> {
        if !self.has_lifecycle() || self.is_ended() {
            return Err(NextRunError::UnknownTask);
        }
        check(next)?;
        let data = framework_data(&self.info);
        let displaced = allot::DisplacedTaskData { data }.encode_to_vec();
        self.info.data = Some([MAGIC, &next.encode_to_vec(), &displaced].concat().into());
        self.changed = true;
        Ok(())
    }

    /// Whether its framework has told it to start no container.
    pub(in super::super::super) fn is_blocked(&self) -> bool {
        self.next_run().map_or_else(
            || label(&self.info, BLOCKED) == Some("true"),
            |next| next.blocked(),
        )
    }

    /// Applies the pending change. Returns whether there was one, and so a checkpoint is due.
    pub(in super::super::super) fn apply_next_run(&mut self) -> bool {
        let Some(next) = self.next_run() else {
            return false;
        };
        let info = &mut self.info;
        (info.data, self.changed) = (framework_data(info), true);
        if let Some(labels) = &mut info.labels {
            labels.labels.retain(|label| label.key != BLOCKED);
        }
        let variables = next.variables.into_iter();
        let variables = variables.map(|(name, value)| mesos::environment::Variable {
            name,
            value: Some(value),
            ..Default::default()
        });
        let command = info.command.get_or_insert_default();
        command.environment = Some(mesos::Environment {
            variables: variables.collect(),
        });
        command.arguments = next.arguments;
        let container = info.container.get_or_insert_default();
        container.pull_config = next.pull_config.map(|data| {
            Box::new(mesos::Secret {
                r#type: Some(mesos::secret::Type::Value.into()),
                reference: None,
                value: Some(mesos::secret::Value { data }),
            })
        });
        if let Some(docker) = &mut container.docker {
            docker.parameters.retain(|it| it.key != ENTRYPOINT);
            docker
                .parameters
                .extend(next.entrypoint.map(|value| mesos::Parameter {
                    key: ENTRYPOINT.to_owned(),
                    value,
                }));
        }
        true
    }
}
