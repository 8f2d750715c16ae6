//! Conventions between the queue and its clients beyond the gRPC messages. An older peer ignores
//! the metadata.

use allotment_proto::internal::allot::{JobSpec, JobVariable, JobVariables};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Request metadata of `SubmitJobs`: the submitter's machine, as a
/// [`SubmitMachine`](crate::internal::core::submit_machine::SubmitMachine).
pub const ORIGIN_HEADER: &str = "allot-origin-bin";
/// Response metadata of `SubmitJobs`: the events are not in the event log yet, because the leader
/// cannot reach the submitter's machine.
pub const DEFERRED_HEADER: &str = "allot-events-deferred";
/// Request metadata of `ReserveClusters`: the ids only serve to repeat the submission after a
/// takeover. A queue without replicas reserves none, and responds with [`NO_RESERVATION`].
pub(crate) const OPTIONAL_HEADER: &str = "allot-reservation-optional";
/// Request metadata of `ReserveClusters`: only the first id is for a cluster, and the others are for
/// the jobs of its Slurm array.
pub(crate) const ARRAY_HEADER: &str = "allot-reservation-array";
/// Request metadata of `RemoveJobs`: the caller's uid, which `sacct` shows.
pub const UID_HEADER: &str = "allot-uid";

/// Request metadata of a summary: also list the cancelled jobs whose processes are still ending.
pub(crate) const COMPLETING_HEADER: &str = "allot-completing";
/// Cluster ids start at 1.
pub(crate) const NO_RESERVATION: u32 = 0;
/// Error metadata: the submission was prepared with an earlier leader, and must start again.
const EXPIRED_HEADER: &str = "allot-submission-expired";

/// Error metadata of `SubmitJobs`: the queue cannot reach the inputs. The reservation stays valid.
pub(crate) const UPLOAD_HEADER: &str = "allot-upload-inputs";
/// Response metadata of `SubmitJobs`: a cluster is spooled although the user did not ask for that.
pub(crate) const SPOOLED_HEADER: &str = "allot-spooled";

/// The attributes with which `EditJobs` relocates clusters.
const RELOCATE_TO: &str = "AllotRelocateTo";
const RELOCATE_FROM: &str = "AllotRelocateFrom";

/// Marks an error as that of a submission that must start again.
pub(crate) fn expired(mut status: Status) -> Status {
    let metadata = status.metadata_mut();
    metadata.insert(EXPIRED_HEADER, MetadataValue::from_static("1"));
    status
}

/// Whether a submission must start again, with a new reservation.
pub(crate) fn is_expired(status: &Status) -> bool {
    status.metadata().contains_key(EXPIRED_HEADER)
}

/// Whether a call failed because its leader was lost or replaced. It may have been applied.
pub fn is_interrupted(status: &Status) -> bool {
    // A status from the queue itself has no source, unlike a transport error.
    matches!(status.code(), Code::Unavailable | Code::Cancelled)
        || std::error::Error::source(status).is_some()
}

/// A declaration that the files of clusters are now on another machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// Restricts it to the clusters whose files were on this host.
    pub from: Option<String>,
    /// The new host.
    pub to: String,
}

/// The changes with which `EditJobs` declares a relocation.
pub fn relocation_changes(relocation: &Relocation) -> JobSpec {
    let hosts = [
        (RELOCATE_TO, Some(&relocation.to)),
        (RELOCATE_FROM, relocation.from.as_ref()),
    ];
    let items = hosts.into_iter().filter_map(|(name, host)| {
        let (name, value) = (name.to_owned(), host?.clone());
        Some(JobVariable { name, value })
    });
    JobSpec {
        attributes: Some(JobVariables {
            items: items.collect(),
        }),
        // It is not editable, so an older queue rejects the request.
        spool: Some(String::new()),
        ..JobSpec::default()
    }
}

impl Relocation {
    /// The relocation that consists of exactly these changes, if there is one.
    pub(crate) fn from_changes(changes: &JobSpec) -> Option<Self> {
        let host = |name: &str| {
            let mut items = changes.attributes.as_ref()?.items.iter();
            Some(items.find(|item| item.name == name)?.value.clone())
        };
        let (from, to) = (host(RELOCATE_FROM), host(RELOCATE_TO)?);
        Some(Self { from, to }).filter(|relocation| relocation_changes(relocation) == *changes)
    }
}
