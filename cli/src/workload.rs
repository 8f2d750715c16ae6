//! The flags that `allot run` and `allot job run` share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use allotment_framework_sdk::wants::{Constraint, Predicate, Selector};
use allotment_projects::choice::ProjectRequest;
use allotment_types::{Fixed, Role};

use crate::exit::CliError;
use crate::queue::project::{self, ProjectFlags};

/// Where and how long a command runs, and with which variables and files.
#[derive(Debug, clap::Args)]
pub(crate) struct WorkloadFlags {
    /// Request this many GPUs, or a fraction of one such as 0.25 [default: none]
    #[arg(long, value_name = "N", value_parser = allotment_batch::internal::submit::values::gpus, allow_negative_numbers = true)]
    pub(crate) gpus: Option<Fixed>,

    /// Kill the command after this time, such as 90s, 20m or 2h [default: the role's longest run
    /// time, if it has one]
    #[arg(long, alias = "timeout", value_name = "DURATION", value_parser = time_limit)]
    pub(crate) time: Option<Duration>,

    /// Declare that the command ends within this time, so that it avoids agents that leave sooner;
    /// it is not killed then [default: --time]
    #[arg(long, value_name = "DURATION", value_parser = crate::components::duration)]
    run_time: Option<Duration>,

    /// Run in this role [default: the queue's for a job; otherwise `*`, or your first role if you may not use `*`]
    #[arg(long)]
    pub(crate) role: Option<Role>,

    /// Run only on agents with this attribute or `hostname`: NAME=VALUE, NAME!=VALUE, NAME or !NAME
    /// (repeatable)
    #[arg(long, value_name = "CONDITION", value_parser = constraint)]
    pub(crate) constraint: Vec<Constraint>,

    /// Set an environment variable; K alone copies its value from your environment (repeatable)
    #[arg(long, short, value_name = "K=V")]
    env: Vec<String>,

    /// Read environment variables from a file, one K=V per line; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    env_file: Vec<PathBuf>,

    #[command(flatten)]
    pub(crate) project: ProjectFlags,
}

impl WorkloadFlags {
    /// Describes the project of a command. With `--workdir`, its paths mean the files there.
    pub(crate) fn project(
        &self,
        words: &[String],
        image: Option<&str>,
        workdir: Option<&str>,
    ) -> anyhow::Result<Option<ProjectRequest>> {
        if workdir.is_some() && self.project.project.is_some() {
            let text = "--project and --workdir both say where the command starts; omit one";
            return Err(CliError::Usage(text.to_owned()).into());
        }
        let mut request = self.project.request(words)?.filter(|_| workdir.is_none());
        if let Some(request) = &mut request {
            request.has_own_files = image.is_some();
            if image.is_none() {
                project::note_if_unnamed(request, words);
            }
        }
        Ok(request)
    }

    pub(crate) fn run_time(&self) -> Option<Duration> {
        self.run_time.or(self.time)
    }

    pub(crate) fn variables(&self) -> Result<BTreeMap<String, String>, CliError> {
        crate::values::variables(&self.env_file, &self.env)
    }
}

/// A bare number is rejected, because Slurm's users would mean minutes.
pub(crate) fn time_limit(text: &str) -> Result<Duration, &'static str> {
    let has_unit = text.ends_with(char::is_alphabetic);
    let limit = crate::components::duration(text).ok().filter(|_| has_unit);
    let limit = limit.filter(|it| (1..=i32::MAX as u64).contains(&it.as_secs()));
    limit.ok_or("use a time of 1s or more with its unit, such as 90s, 20m or 2h")
}

pub(crate) fn constraint(text: &str) -> Result<Constraint, &'static str> {
    let (name, predicate) = match (text.split_once('='), text.strip_prefix('!')) {
        (Some((name, value)), _) => {
            let value = value.strip_prefix('=').unwrap_or(value).trim().to_owned();
            match name.strip_suffix('!') {
                Some(name) => (name, Predicate::NotEquals(value)),
                None => (name, Predicate::Equals(value)),
            }
        }
        (None, Some(name)) => (name, Predicate::NotExists),
        (None, None) => (text, Predicate::Exists),
    };
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./".contains(c);
    let selector = match name.trim() {
        "hostname" => Selector::Hostname,
        name if !name.is_empty() && name.chars().all(is_plain) => Selector::Attribute(name.into()),
        _ => return Err("use NAME=VALUE, NAME!=VALUE, NAME or !NAME, such as rack=r1"),
    };
    Ok(Constraint {
        selector,
        predicate,
    })
}

pub(crate) fn image(text: &str) -> Result<String, String> {
    let name = text.rsplit('/').next().unwrap_or_default();
    let name = name.split([':', '@']).next().unwrap_or_default();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
    if !name.is_empty() && name.chars().all(plain) && !text.contains(char::is_whitespace) {
        return Ok(text.to_owned());
    }
    Err("use a lower-case image name, such as nginx:1.27".to_owned())
}

/// Resolves `--workdir`: a directory of the image, or else one that the agent shares with this host.
pub(crate) fn directory(text: &str, has_image: bool) -> Result<String, CliError> {
    if !has_image {
        let path = std::path::absolute(text);
        let path = path.map_err(|error| CliError::Usage(format!("--workdir {text:?}: {error}")))?;
        return Ok(path.to_string_lossy().into_owned());
    }
    if text.starts_with('/') && text != "/" && text.split('/').all(|part| part != "..") {
        return Ok(text.to_owned());
    }
    Err(CliError::Usage(format!(
        "--workdir {text:?}: the container path must be absolute and must not contain `..`"
    )))
}
