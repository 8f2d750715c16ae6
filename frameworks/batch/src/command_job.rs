//! A job that is described by a command line instead of a submit file.

use std::collections::BTreeMap;

use allotment_classads::AdValue;
use allotment_framework_sdk::wants::{Constraint, Predicate, Selector};
use allotment_proto::allot::{
    ClusterSubmission, FileTransfer, JobContainer, JobSpec, JobVariable, JobVariables, ProcRun,
    StringList,
};
use allotment_types::Fixed;
use serde::{Deserialize, Serialize};

use crate::job_options;
use crate::project::{self, JobProject};
use crate::submit::spec;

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

impl CommandJob {
    /// The cluster of `owner` that runs it.
    ///
    /// # Errors
    /// An amount is out of range.
    pub fn into_submission(mut self, owner: String) -> Result<ClusterSubmission, CommandJobError> {
        if let Some(cpus) = self.cpus.filter(|cpus| !(0.001..=1e6).contains(cpus)) {
            return Err(CommandJobError::Cpus(cpus));
        }
        let cpus = self.cpus.and_then(|cpus| Fixed::from_f64(cpus).ok());
        let project = self.uris.pop_if(|it| JobProject::from_uri(it).is_some());
        let mut words = self.command.into_iter();
        let variables = self.env.into_iter();
        let variables = Vec::from_iter(variables.map(|(name, value)| JobVariable { name, value }));
        let mut template = JobSpec {
            executable: words.next(),
            arguments: Some(StringList {
                items: words.collect(),
            }),
            environment: (!variables.is_empty()).then_some(JobVariables { items: variables }),
            transfer_executable: Some(false),
            transfer_input: (!self.uris.is_empty()).then_some(StringList { items: self.uris }),
            initial_dir: self.directory,
            output: self.stdout,
            error: self.stderr,
            log: self.log,
            container: self.image.map(|image| JobContainer {
                image,
                always_pull: Some(self.force_pull),
                ..JobContainer::default()
            }),
            cpus_milli: cpus.map(Fixed::thousandths),
            memory_mib: self.mem,
            max_retries: self.retries,
            accounting_group: self.accounting_group,
            runtime_seconds: self.run_time.map(u64::from),
            requirements: self.requirements,
            ..JobSpec::default()
        };
        if let Some(seconds) = self.time_limit {
            job_options::set(&mut template, job_options::TIME_LIMIT, seconds);
        }
        if let Some(uri) = project {
            job_options::set(&mut template, project::POLICY, uri);
            template.set_file_transfer(FileTransfer::Yes);
        }
        match self.workdir {
            Some(path) if template.container.is_some() => {
                job_options::set(&mut template, job_options::CONTAINER_WORKDIR, path);
            }
            Some(path) => {
                template.initial_dir = Some(path);
                template.set_file_transfer(FileTransfer::No);
            }
            None => {}
        }
        if template.initial_dir.is_none() {
            // It returns no files, so it needs none of the submitter's paths.
            template.initial_dir = Some("/".to_owned());
            template.set_file_transfer(FileTransfer::Yes);
            template.transfer_output = Some(StringList::default());
        }
        if let Some(number) = self.gpus {
            let gpus = Fixed::from_f64(number).ok();
            let gpus = gpus.filter(|gpus| allotment_types::gpus::check_gpus(*gpus).is_ok());
            spec::set_gpus(&mut template, gpus.ok_or(CommandJobError::Gpus(number))?);
        }
        let procs = vec![ProcRun {
            count: self.count.unwrap_or(1),
            changes: None,
        }];
        Ok(ClusterSubmission {
            owner,
            template,
            procs,
            ..ClusterSubmission::default()
        })
    }
}
