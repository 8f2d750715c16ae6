//! Checks at submission the local paths that jobs will write.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use allotment_proto::internal::allot::ClusterSubmission;

use crate::internal::submit::spec::PROC_PLACEHOLDER;
use crate::internal::table::MARK;
use crate::owner;

/// Why the owner of a job cannot write its event log or output.
#[derive(Debug, thiserror::Error)]
pub(super) enum OutputPathError {
    #[error("cannot write the event log {path}: {error}; choose another `log`")]
    EventLog { path: String, error: io::Error },
    #[error("{path} is a directory; specify a file")]
    IsDirectory { path: PathBuf },
    #[error(
        "directory {directory} for {path} not found; create it first, or spool the job if its files \
         are on a machine that the queue does not see"
    )]
    MissingDirectory { directory: PathBuf, path: PathBuf },
    #[error(transparent)]
    ActAsOwner(io::Error),
}

/// Opens each event log as the jobs' owner, creating it if needed, and rejects an output path that
/// is a directory or whose directory is missing.
pub(super) fn check(cluster: &ClusterSubmission) -> Result<(), OutputPathError> {
    let template = &cluster.template;
    if template.spool.is_some() {
        return Ok(());
    }
    let changes = cluster
        .procs
        .iter()
        .filter_map(|proc_range| proc_range.changes.as_ref());
    let patterns = cluster.tables.iter().flat_map(|table| &table.patterns);
    let specs = std::iter::once(template).chain(changes).chain(patterns);
    // The queue rejects relative paths. A path with placeholders is checked when its job runs.
    let absolute = |path: &&String| {
        let directory = path.rsplit_once('/').unwrap_or_default().0;
        path.starts_with('/') && !path.contains(MARK) && !directory.contains(PROC_PLACEHOLDER)
    };
    let logs = specs
        .clone()
        .flat_map(|spec| &spec.log)
        .chain(&template.dag_log);
    let (numbered_logs, logs): (BTreeSet<_>, BTreeSet<_>) = logs
        .filter(absolute)
        .partition(|log| log.contains(PROC_PLACEHOLDER));
    for log in logs {
        owner::append(template.user.as_ref(), log).map_err(|error| OutputPathError::EventLog {
            path: log.clone(),
            error,
        })?;
    }
    let outputs = specs.flat_map(|spec| spec.output.iter().chain(&spec.error));
    let outputs: BTreeSet<&String> = outputs.filter(absolute).chain(numbered_logs).collect();
    let check_outputs = || {
        Ok(outputs
            .iter()
            .try_for_each(|path| check_output_path(Path::new(path))))
    };
    owner::act_as(template.user.as_ref(), check_outputs).map_err(OutputPathError::ActAsOwner)?
}

/// Checks that the parent directory of `path` exists and that `path` is not a directory.
fn check_output_path(path: &Path) -> Result<(), OutputPathError> {
    if path.is_dir() {
        return Err(OutputPathError::IsDirectory {
            path: path.to_owned(),
        });
    }
    match path.parent() {
        Some(directory) if !directory.is_dir() => Err(OutputPathError::MissingDirectory {
            directory: directory.to_owned(),
            path: path.to_owned(),
        }),
        _ => Ok(()),
    }
}
