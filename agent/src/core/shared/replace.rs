//! Framework messages to a default executor, which replace the files of a volume, and the removal
//! of its shared volumes.

use allotment_proto::allot::{self, shared_volume};
use prost::Message;

use super::super::executor::{Executor, ExecutorKey, Kind};
use super::super::{ContainerId, Core, Effect, Step};
use super::error::ReplaceRequestError;
use super::{Files, described};

/// An operation that the edge performs on the shared volumes of a default executor's run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SharedOrder {
    /// Replaces the files of a volume. Answered by [`crate::core::Input::FilesReplaced`].
    Replace(Box<Replacement>),
    /// Removes the volumes, because the executor's last task has ended.
    Remove,
}

/// The new files of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replacement {
    /// The volume's name.
    pub volume: String,
    /// The framework's number for the request.
    pub id: u64,
    /// The complete new set of files.
    pub files: Files,
    /// The executor has an `fs_group`, which can read them.
    pub group_reads: bool,
}

impl Core {
    /// Handles a framework message. Returns `false` unless it is for an executor with shared
    /// volumes.
    pub(in super::super) fn on_shared_message(
        &mut self,
        key: &ExecutorKey,
        data: &bytes::Bytes,
        step: &mut Step,
    ) -> bool {
        let Some(executor) = self.executors.get(key) else {
            return false;
        };
        let (Kind::Default, Some(shared)) = (&executor.kind, described(&executor.info)) else {
            return false;
        };
        let run = executor.container.clone();
        let (request, read) = match allot::ReplaceFiles::decode(data.clone()) {
            Ok(request) => {
                let read = replacement(shared, &request);
                (request, read)
            }
            Err(error) => {
                let why = ReplaceRequestError::Decode { error };
                (allot::ReplaceFiles::default(), Err(why))
            }
        };
        match read {
            Ok(replacement) => {
                let order = SharedOrder::Replace(Box::new(replacement));
                step.then.push(Effect::Shared { run, order });
            }
            Err(why) => {
                let answer = allot::FilesReplaced {
                    volume: request.volume,
                    id: request.id,
                    error: Some(why.to_string()),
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
        step: &mut Step,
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

impl Executor {
    fn shares_volumes(&self) -> bool {
        !self.kind.is_custom() && described(&self.info).is_some()
    }

    /// The effect that removes the executor's shared volumes when it ends, if it has any.
    pub(in super::super) fn removal_of_volumes(&self) -> Option<Effect> {
        self.shares_volumes().then(|| Effect::Shared {
            run: self.container.clone(),
            order: SharedOrder::Remove,
        })
    }
}

fn replacement(
    shared: &allot::SharedVolumes,
    request: &allot::ReplaceFiles,
) -> Result<Replacement, ReplaceRequestError> {
    let is_it = |volume: &allot::SharedVolume| {
        volume.name == request.volume
            && matches!(volume.source, Some(shared_volume::Source::Files(_)))
    };
    if !shared.volumes.iter().any(is_it) {
        return Err(ReplaceRequestError::UnknownVolume);
    }
    Ok(Replacement {
        volume: request.volume.clone(),
        id: request.id,
        files: Files::read(&request.files)?,
        group_reads: shared.fs_group.is_some(),
    })
}
