//! Tells the user when the files of a job are not the complete result that they seem to be.

use allotment_proto::internal::allot::{JobSelection, JobView, ListHistoryRequest};

use super::BatchConnection;
use crate::internal::client::QueueCalls as _;
use crate::internal::core::job::JobKey;

/// A wait looks at this many jobs for a remark, so that it ends as soon for a large array.
const REMARKED_JOBS_MAX: u32 = 20;

/// How a job has ended.
#[derive(Debug, Clone)]
pub(crate) enum JobOutcome {
    /// It may have a remark, for example that a directory did not return.
    Succeeded(Option<String>),
    Failed(JobKey),
}

impl From<&JobView> for JobOutcome {
    fn from(job: &JobView) -> Self {
        let (cluster, proc) = (job.cluster, job.proc);
        let remark = |text| format!("job {cluster}.{proc}: {text}");
        match job.success() {
            true => Self::Succeeded(job.reason.as_ref().map(remark)),
            false => Self::Failed(JobKey { cluster, proc }),
        }
    }
}

/// The first remark and the failures among the jobs of a download.
#[derive(Debug, Default)]
pub(crate) struct FetchRemarks {
    remark: Option<String>,
    /// The first job that failed, and how many did.
    failed: Option<(JobKey, usize)>,
}

impl FetchRemarks {
    pub(crate) fn add(&mut self, outcome: &JobOutcome) {
        match outcome {
            JobOutcome::Succeeded(remark) => {
                self.remark = self.remark.take().or_else(|| remark.clone());
            }
            JobOutcome::Failed(key) => self.failed.get_or_insert((*key, 0)).1 += 1,
        }
    }

    pub(crate) fn into_notes(self) -> impl Iterator<Item = String> {
        let failed = self.failed.map(|(first, n)| {
            format!(
                "{n} of the job(s) failed, so their files may be incomplete; see `allot why {first}`"
            )
        });
        self.remark.into_iter().chain(failed)
    }
}

/// The first remark on the selected jobs that ended last.
pub async fn recent_remark(
    batch: &mut BatchConnection,
    selection: &JobSelection,
) -> Option<String> {
    let request = ListHistoryRequest {
        selection: Some(selection.clone()),
        limit: Some(REMARKED_JOBS_MAX),
        ..ListHistoryRequest::default()
    };
    let page = batch.queue().list_history(request).await.ok()?;
    let mut remarks = FetchRemarks::default();
    (page.get_ref().jobs.iter()).for_each(|job| remarks.add(&job.into()));
    remarks.remark
}
