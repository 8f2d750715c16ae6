//! The changes that a running job can make to itself through `condor_chirp`.

use allotment_proto::internal::allot::{JobSelection, JobSpec, JobVariable, JobVariables};
use allotment_types::{TaskId, Timestamp};

use super::edits::EditSource;
use super::error::InvalidQueueRequest;
use super::event_log::JobLogEvent;
use super::job::JobKey;
use super::{QueueCore, QueueRejection, QueueReply};

/// The attribute that `want_io_proxy` sets.
pub const WANT_IO_PROXY: &str = "WantIOProxy";
/// The longest text of a log event or attribute, in bytes.
const TEXT_MAX: usize = 16 * 1024;

/// A change that a job asks for.
#[derive(Debug, Clone, PartialEq)]
pub enum Chirp {
    /// Set one of its attributes.
    Set(JobVariable),
    /// Add a line to its event log.
    Log(String),
}

/// Whether every job may read and set this attribute.
pub fn is_unrestricted(attribute: &str) -> bool {
    (attribute.get(..5)).is_some_and(|head| head.eq_ignore_ascii_case("Chirp"))
}

/// Whether a job may use all of `condor_chirp`. As in HTCondor, parallel jobs always may.
pub fn is_enabled(spec: &JobSpec) -> bool {
    let mut attributes = spec.attributes.iter().flat_map(|list| &list.items);
    spec.parallel.is_some()
        || attributes.any(|attribute| {
            attribute.name.eq_ignore_ascii_case(WANT_IO_PROXY)
                && attribute.value.trim().eq_ignore_ascii_case("true")
        })
}

impl QueueCore {
    /// The job of a current run.
    pub fn job_of(&self, task: &TaskId) -> Option<JobKey> {
        self.tasks.get(task).copied()
    }

    pub(super) fn on_chirp(
        &mut self,
        now: Timestamp,
        task: &TaskId,
        chirp: &Chirp,
    ) -> Result<QueueReply, QueueRejection> {
        let key = self.job_of(task);
        let key = key.ok_or_else(|| QueueRejection::NoJob(format!("with task {task}")))?;
        let (Chirp::Log(text) | Chirp::Set(JobVariable { value: text, .. })) = chirp;
        if text.len() > TEXT_MAX {
            let problem = InvalidQueueRequest::ChirpTooLong {
                len: text.len(),
                max: TEXT_MAX,
            };
            return Err(QueueRejection::Invalid(problem));
        }
        let Chirp::Set(attribute) = chirp else {
            self.log(now, key, JobLogEvent::Generic { text });
            return Ok(QueueReply::Acted {
                changed: 1,
                unchanged: 0,
            });
        };
        let selection = JobSelection {
            jobs: vec![key.into()],
            ..JobSelection::default()
        };
        let changes = JobSpec {
            attributes: Some(JobVariables {
                items: vec![attribute.clone()],
            }),
            ..JobSpec::default()
        };
        let answer = self.edit_all(&selection, changes, EditSource::Run)?;
        let JobVariable { name, value } = attribute;
        if !is_unrestricted(name) {
            self.log(now, key, JobLogEvent::AttributeSet { name, value });
        }
        Ok(answer)
    }
}
