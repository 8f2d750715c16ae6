//! The options of `allot/v2/task_options.proto`, and how a `TaskInfo` carries them.

use prost::{DecodeError, Message, Name};
use prost_reflect::prost_types::Any;

pub use crate::generated::allot::v2::{StdinPipe, TaskOptions};
use crate::internal::task_labels;
use crate::mesos::TaskInfo;

/// Why a task's options cannot be read. The text follows "asks for".
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TaskOptionsError {
    /// The bytes are no `TaskOptions`.
    #[error("options that cannot be decoded ({0}); encode them as allot.v2.TaskOptions")]
    Malformed(DecodeError),
    /// They have a field or a value of a later version.
    #[error(
        "an option that version {} does not know; upgrade the agent, or leave out the newer options",
        crate::VERSION
    )]
    Unknown,
}

impl TaskOptions {
    /// Adds the options to a task that has no `data` of its own.
    pub fn attach(&self, task: &mut TaskInfo) {
        let packed = Any {
            type_url: format!("type.googleapis.com/{}", Self::full_name()),
            value: self.encode_to_vec(),
        };
        task.data = Some(packed.encode_to_vec().into());
        task_labels::write(self, task);
    }

    /// The options in a task's `data`, or `None` if it holds something else.
    ///
    /// # Errors
    /// They are malformed, or newer than this version.
    pub fn unpack(data: &[u8]) -> Result<Option<Self>, TaskOptionsError> {
        let is_ours = |any: &Any| any.type_url.rsplit('/').next() == Some(&Self::full_name());
        let Some(packed) = Any::decode(data).ok().filter(is_ours) else {
            return Ok(None);
        };
        let options = Self::decode(&*packed.value).map_err(TaskOptionsError::Malformed)?;
        // Decoding drops unknown fields, so the message would then be shorter.
        let is_whole = options.encoded_len() >= packed.value.len();
        let has_known_values = StdinPipe::try_from(options.stdin.unwrap_or_default()).is_ok();
        match is_whole && has_known_values {
            true => Ok(Some(options)),
            false => Err(TaskOptionsError::Unknown),
        }
    }
}
