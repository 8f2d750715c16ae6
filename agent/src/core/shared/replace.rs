//! Framework messages to a default executor, which replace the files of a volume, and the removal
//! of its shared volumes.

use allotment_containerizer::spec::shared::shared_volumes_spec;
use allotment_proto::allot::{self, shared_volume};
use prost::Message;

use super::super::executor::{AgentExecutor, AgentExecutorKey, AgentExecutorKind};
use super::super::{AgentCore, AgentEffect, AgentStep, ContainerId};
use super::{FilesReplacement, SharedVolumeCommand, VolumeFileSet, VolumeFilesError};

/// Why a `ReplaceFiles` message is rejected.
#[derive(Debug, thiserror::Error)]
enum ReplaceRequestError {
    #[error("the message is no `allot.v1.ReplaceFiles`: {error}")]
    Decode { error: prost::DecodeError },
    #[error("the executor has no `files` volume of this name; name one from its `shared_volumes`")]
    UnknownVolume,
    #[error(transparent)]
    Files(#[from] VolumeFilesError),
}

impl AgentCore {
    /// Handles a framework message. Returns `false` unless it is for an executor with shared
    /// volumes.
    pub(in super::super) fn on_shared_message(
        &mut self,
        key: &AgentExecutorKey,
        data: &bytes::Bytes,
        step: &mut AgentStep,
    ) -> bool {
        let Some(executor) = self.executors.get(key) else {
            return false;
        };
        let (AgentExecutorKind::Default, Some(shared)) =
            (&executor.kind, shared_volumes_spec(&executor.info))
        else {
            return false;
        };
        let run = executor.container.clone();
        let (request, parsed) = match allot::ReplaceFiles::decode(data.clone()) {
            Ok(request) => {
                let parsed = parse_replacement(shared, &request);
                (request, parsed)
            }
            Err(error) => {
                let reason = ReplaceRequestError::Decode { error };
                (allot::ReplaceFiles::default(), Err(reason))
            }
        };
        match parsed {
            Ok(replacement) => {
                let command = SharedVolumeCommand::Replace(Box::new(replacement));
                step.then.push(AgentEffect::Shared { run, command });
            }
            Err(reason) => {
                let answer = allot::FilesReplaced {
                    volume: request.volume,
                    id: request.id,
                    error: Some(reason.to_string()),
                };
                self.on_files_replaced(&run, &answer, step);
            }
        }
        true
    }

    /// Forwards the answer, unless the executor has ended meanwhile.
    pub(in super::super) fn on_files_replaced(
        &mut self,
        run: &ContainerId,
        answer: &allot::FilesReplaced,
        step: &mut AgentStep,
    ) {
        if let Some(key) = self.executor_containers.get(run).cloned() {
            // Only an oversized volume name makes it too long, and messages may be lost.
            let _ = self.on_executor_message(&key, answer.encode_to_vec().into(), step);
        }
    }

    /// The runs of the default executors that have shared volumes.
    pub fn runs_with_shared_volumes(&self) -> Vec<ContainerId> {
        let sharing = self.executors.values().filter(|e| e.shares_volumes());
        sharing.map(|executor| executor.container.clone()).collect()
    }
}

impl AgentExecutor {
    fn shares_volumes(&self) -> bool {
        !self.kind.is_custom() && shared_volumes_spec(&self.info).is_some()
    }

    /// The effect that removes the executor's shared volumes when it ends, if it has any.
    pub(in super::super) fn removal_of_volumes(&self) -> Option<AgentEffect> {
        self.shares_volumes().then(|| AgentEffect::Shared {
            run: self.container.clone(),
            command: SharedVolumeCommand::Remove,
        })
    }
}

fn parse_replacement(
    shared: &allot::SharedVolumes,
    request: &allot::ReplaceFiles,
) -> Result<FilesReplacement, ReplaceRequestError> {
    let is_target = |volume: &allot::SharedVolume| {
        volume.name == request.volume
            && matches!(volume.source, Some(shared_volume::Source::Files(_)))
    };
    if !shared.volumes.iter().any(is_target) {
        return Err(ReplaceRequestError::UnknownVolume);
    }
    Ok(FilesReplacement {
        volume: request.volume.clone(),
        id: request.id,
        files: VolumeFileSet::from_wire(&request.files)?,
        group_reads: shared.fs_group.is_some(),
    })
}
