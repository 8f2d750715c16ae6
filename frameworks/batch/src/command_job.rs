//! A job that is described by a command line instead of a submit file.

use std::collections::BTreeMap;

use allotment_classads::AdValue;
use allotment_framework_sdk::wants::{Constraint, Predicate, Selector};
use allotment_proto::internal::allot::{
    ClusterSubmission, FileTransfer, JobContainer, JobDelivery, JobSpec, JobVariable, JobVariables,
    ProcRun, StringList,
};
use allotment_types::Fixed;
use serde::{Deserialize, Serialize};

use crate::internal::job_options;
use crate::internal::project::JobProject;
use crate::internal::submit::spec;

/// A command with its resources and files. Paths are absolute.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CommandJob {
    /// The program and its arguments. Empty: the image's.
    pub command: Vec<String>,
    /// A container image.
    pub image: Option<String>,
    /// Ask the registry even if the agent has the image.
    pub force_pull: bool,
    /// Cores.
    pub cpus: Option<f64>,
    /// MiB.
    pub mem: Option<u64>,
    /// A whole number, or a fraction of one.
    pub gpus: Option<f64>,
    /// Environment variables.
    pub env: BTreeMap<String, String>,
    /// Files to download into the sandbox, or its [project](JobProject::to_uri).
    pub uris: Vec<String>,
    /// How often a failed job is repeated.
    pub retries: Option<u32>,
    /// How many identical jobs.
    pub count: Option<u32>,
    /// The directory that gets the job's new files. Without one, they stay in its sandbox.
    pub directory: Option<String>,
    /// The file for its standard output.
    pub stdout: Option<String>,
    /// The file for its standard error.
    pub stderr: Option<String>,
    /// Its event log.
    pub log: Option<String>,
    /// The account that it is charged to.
    pub accounting_group: Option<String>,
    /// The seconds after which it is killed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time_limit: Option<u32>,
    /// The seconds that it is expected to run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run_time: Option<u32>,
    /// Where it starts: in its image, or else on a file system that the agent shares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// The ClassAd expression that its agent must meet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requirements: Option<String>,
}

/// An amount that no job can request.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum CommandJobError {
    /// The cores are out of range.
    #[error("cpus {0} is not a valid number of cores; use 0.001 or more")]
    Cpus(f64),
    /// The GPUs are neither whole nor a fraction of one.
    #[error("gpus {0} is not valid; use a whole number, or a fraction from 0.001 to 0.999")]
    Gpus(f64),
}

/// The ClassAd expression for constraints, if there are any.
pub fn requirements(constraints: &[Constraint]) -> Option<String> {
    let conditions = constraints.iter().map(|constraint| {
        let name = match &constraint.selector {
            Selector::Attribute(name) => name,
            Selector::Hostname => "Machine",
            Selector::Region => "region",
            Selector::Zone => "zone",
        };
        let target = format!("TARGET.'{name}'");
        let quoted = |text: &str| AdValue::Text(text.into());
        let equals = |text: &str| {
            let number = text.parse::<f64>().ok().filter(|it| it.is_finite());
            let number = number.map(|it| format!(" || ({target} == {it}) =?= true"));
            format!(
                "({target} =?= {}{})",
                quoted(text),
                number.unwrap_or_default()
            )
        };
        let matches = |it| {
            format!(
                "(regexp({}, {target}) =?= true)",
                quoted(&format!("^(?:{it})$"))
            )
        };
        match &constraint.predicate {
            Predicate::Exists => format!("!isUndefined({target})"),
            Predicate::NotExists => format!("isUndefined({target})"),
            Predicate::Equals(text) => equals(text),
            Predicate::NotEquals(text) => format!("!{}", equals(text)),
            Predicate::Matches(pattern) => matches(pattern),
            Predicate::NotMatches(pattern) => format!("!{}", matches(pattern)),
        }
    });
    conditions.reduce(|all, one| format!("{all} && {one}"))
}

/// The accounting group that runs `owner`'s jobs in a role.
pub fn accounting_group(role: &str, owner: &str) -> String {
    format!("{}.{}", role.replace('/', "."), owner.replace('.', "_"))
}

/// The cluster of `owner` that runs a command.
///
/// # Errors
/// An amount is out of range.
pub fn submission(
    mut job: CommandJob,
    owner: String,
) -> Result<ClusterSubmission, CommandJobError> {
    if let Some(cpus) = job.cpus.filter(|cpus| !(0.001..=1e6).contains(cpus)) {
        return Err(CommandJobError::Cpus(cpus));
    }
    let cpus = job.cpus.and_then(|cpus| Fixed::from_f64(cpus).ok());
    let project = job.uris.pop_if(|it| JobProject::from_uri(it).is_some());
    let mut words = job.command.into_iter();
    let variables = job.env.into_iter();
    let variables = Vec::from_iter(variables.map(|(name, value)| JobVariable { name, value }));
    let mut template = JobSpec {
        executable: words.next(),
        arguments: Some(StringList {
            items: words.collect(),
        }),
        environment: (!variables.is_empty()).then_some(JobVariables { items: variables }),
        transfer_executable: Some(false),
        transfer_input: (!job.uris.is_empty()).then_some(StringList { items: job.uris }),
        initial_dir: job.directory,
        output: job.stdout,
        error: job.stderr,
        log: job.log,
        container: job.image.map(|image| JobContainer {
            image,
            always_pull: Some(job.force_pull),
            ..JobContainer::default()
        }),
        cpus_milli: cpus.map(Fixed::thousandths),
        memory_mib: job.mem,
        max_retries: job.retries,
        accounting_group: job.accounting_group,
        runtime_seconds: job.run_time.map(u64::from),
        requirements: job.requirements,
        ..JobSpec::default()
    };
    if job.time_limit.is_some() {
        job_options::of_mut(&mut template).time_limit_seconds = job.time_limit;
    }
    if let Some(project) = project.as_deref().and_then(JobProject::from_uri) {
        job_options::of_mut(&mut template).project = Some(project.into());
        template.set_file_transfer(FileTransfer::Yes);
    }
    match job.workdir {
        Some(path) if template.container.is_some() => {
            job_options::of_mut(&mut template).container_workdir = Some(path);
        }
        Some(path) => {
            template.initial_dir = Some(path);
            template.set_file_transfer(FileTransfer::No);
        }
        None => {}
    }
    let is_copied = template.file_transfer.is_none() && template.initial_dir.is_some();
    template.delivery = is_copied.then(JobDelivery::default);
    if template.initial_dir.is_none() {
        // It returns no files, so it needs none of the submitter's paths.
        template.initial_dir = Some("/".to_owned());
        template.set_file_transfer(FileTransfer::Yes);
        template.transfer_output = Some(StringList::default());
    }
    if let Some(number) = job.gpus {
        let gpus = Fixed::from_f64(number).ok();
        let gpus = gpus.filter(|gpus| allotment_types::gpus::check_gpus(*gpus).is_ok());
        spec::set_gpus(&mut template, gpus.ok_or(CommandJobError::Gpus(number))?);
    }
    let procs = vec![ProcRun {
        count: job.count.unwrap_or(1),
        changes: None,
    }];
    Ok(ClusterSubmission {
        owner,
        template,
        procs,
        ..ClusterSubmission::default()
    })
}
