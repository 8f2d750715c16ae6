//! Whether a run uses the submitter's files directly or gets copies in its sandbox.

use std::path::Path;
use std::sync::LazyLock;

use allotment_classads::{AdValue, ClassAd};
use allotment_framework_sdk::Offer;
use allotment_proto::internal::allot::{FileTransfer, JobSpec};
use allotment_proto::pools;
use allotment_types::AttributeValue;
use regex::{NoExpand, Regex};

use super::job::file_transfer;
use super::launch::base_name;

/// The agent attribute that names its shared file system.
pub const FILE_SYSTEM_DOMAIN: &str = "FileSystemDomain";

/// The configuration of shared file systems.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileSharing {
    /// Agents with this `FileSystemDomain` see the queue's files.
    pub domain: Option<String>,
    /// Whether jobs that do not run as their owner run as the queue's Unix user, and so have the
    /// same access to files as the queue.
    pub runs_as_queue: bool,
}

/// Which of the submitter's files a run uses without a transfer.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct DirectFileAccess {
    /// It starts in its initial directory, and no files are copied.
    #[prost(bool, tag = "1")]
    pub directory: bool,
    /// It writes `output` itself.
    #[prost(bool, tag = "2")]
    pub output: bool,
    /// It writes `error` itself.
    #[prost(bool, tag = "3")]
    pub error: bool,
}

impl DirectFileAccess {
    /// Nothing is transferred.
    pub(super) const ALL: Self = Self {
        directory: true,
        output: true,
        error: true,
    };

    /// Whether the run accesses any of these files directly.
    pub const fn any(self) -> bool {
        self.directory || self.output || self.error
    }
}

/// Whether an input is the job's X.509 proxy, which is always copied.
pub(super) fn is_proxy(spec: &JobSpec, input: &str) -> bool {
    let mut variables = spec.environment.iter().flat_map(|list| &list.items);
    variables.any(|variable| {
        let name = variable.value.strip_prefix("${MESOS_SANDBOX}/");
        variable.name == "X509_USER_PROXY" && name == Some(base_name(input))
    })
}

/// Whether a job has settings that only take effect with file transfer.
pub(crate) fn expects_transfer(spec: &JobSpec) -> bool {
    let mut inputs = spec.transfer_input.iter().flat_map(|list| &list.items);
    inputs.any(|input| !is_proxy(spec, input))
        || spec.transfer_output.is_some()
        || spec.output_remaps.is_some()
        || spec.output_destination.is_some()
        || spec.checkpoint_exit_code.is_some()
}

/// Whether a path is in a directory that each node of a site has for itself.
pub(crate) fn is_temporary(path: &Path) -> bool {
    ["/tmp", "/var/tmp", "/dev/shm"]
        .iter()
        .any(|item| path.starts_with(item))
}

/// Whether the agent is a Slurm job that was submitted from `hostname`, and so sees the job's
/// files. Slurm assumes a shared file system, apart from each node's temporary directories.
pub(super) fn is_on_own_site(spec: &JobSpec, offer: &Offer, hostname: &str) -> bool {
    let is_own = |host: &str| host.split('.').next() == hostname.split('.').next();
    offer.text_attribute(pools::SUBMIT_HOST).is_some_and(is_own)
        && !offer
            .attributes
            .iter()
            .any(|item| item.name.eq_ignore_ascii_case(FILE_SYSTEM_DOMAIN))
        && ![
            spec.initial_dir(),
            spec.executable(),
            spec.input(),
            spec.output(),
            spec.error(),
        ]
        .iter()
        .any(|path| is_temporary(Path::new(path)))
}

static SHARES_FILES: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r"(?i-u)\b(TARGET\.)?SharesFiles\b").ok());

/// Lets `SharesFiles` mean the agents on `host`. In a machine's ad it means those of the leader.
pub(super) fn bind_to_host(ad: &mut ClassAd, host: &str) {
    let is_on_host = format!("(TARGET.Machine =?= {})", AdValue::Text(host.into()));
    for (name, expression) in ad.clone().iter() {
        let text = expression.to_string();
        if let Some(pattern) = SHARES_FILES.as_ref().filter(|it| it.is_match(&text))
            && let Ok(bound) = pattern.replace_all(&text, NoExpand(&is_on_host)).parse()
        {
            ad.insert(name, bound);
        }
    }
}

impl FileSharing {
    /// Whether an agent is in the queue's domain, if both declare one.
    pub(super) fn has_agent(&self, offer: &Offer) -> Option<bool> {
        let mut attributes = offer.attributes.iter();
        let domain =
            attributes.find(|attribute| attribute.name.eq_ignore_ascii_case(FILE_SYSTEM_DOMAIN));
        let declared = self.domain.as_ref().zip(domain);
        declared.map(|(local_domain, other)| match &other.value {
            AttributeValue::Text(name) => local_domain.eq_ignore_ascii_case(name),
            AttributeValue::Scalar(number) => *local_domain == number.to_string(),
            AttributeValue::Ranges(_) | AttributeValue::Set(_) => false,
        })
    }

    /// Decides which files a run on `offer` accesses directly. `is_near` is whether the agent is on
    /// the submit machine or its Slurm site.
    pub(super) fn direct_access(
        &self,
        spec: &JobSpec,
        offer: &Offer,
        is_near: bool,
    ) -> DirectFileAccess {
        let in_domain = self.has_agent(offer);
        let has_access = spec.user.is_some() || self.runs_as_queue;
        let is_shared = in_domain.unwrap_or(is_near && has_access);
        // An image hides the machine's files, and has no shell to redirect output.
        let is_plain = spec.container.is_none() && spec.spool.is_none();
        let mode = file_transfer(spec);
        let directory = match mode {
            FileTransfer::No => true,
            FileTransfer::Yes => false,
            // Older clients omit the mode, and their jobs expect a sandbox.
            FileTransfer::IfNeeded if spec.file_transfer.is_none() => false,
            FileTransfer::IfNeeded => {
                is_plain && is_shared && (in_domain.is_some() || !expects_transfer(spec))
            }
        };
        let can_write = is_plain && (is_shared || (mode == FileTransfer::No && has_access));
        let writes =
            |path: &str, streams: bool| can_write && !path.is_empty() && (directory || streams);
        let is_one_file = spec.output == spec.error;
        let streams = |is_streamed: bool| {
            is_streamed || (is_one_file && (spec.stream_output() || spec.stream_error()))
        };
        DirectFileAccess {
            directory,
            output: writes(spec.output(), streams(spec.stream_output())),
            error: writes(spec.error(), streams(spec.stream_error())),
        }
    }
}
