//! A job that is described by a command line instead of a submit file.

use std::collections::BTreeMap;

use allotment_proto::allot::{
    ClusterSubmission, FileTransfer, JobContainer, JobSpec, JobVariable, JobVariables, ProcRun,
    StringList,
};
use allotment_types::Fixed;
use serde::{Deserialize, Serialize};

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
    /// Files to download into the sandbox.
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

impl CommandJob {
    /// The cluster of `owner` that runs it.
    ///
    /// # Errors
    /// An amount is out of range.
    pub fn into_submission(self, owner: String) -> Result<ClusterSubmission, CommandJobError> {
        if let Some(cpus) = self.cpus.filter(|cpus| !(0.001..=1e6).contains(cpus)) {
            return Err(CommandJobError::Cpus(cpus));
        }
        let cpus = self.cpus.and_then(|cpus| Fixed::from_f64(cpus).ok());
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
            ..JobSpec::default()
        };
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
