//! DAGMan's settings, from the file named by `CONFIG` or `-config`.

use super::manager::DagLimits;
use crate::internal::submit::lines::shorten;
use crate::internal::submit::values::boolean;

/// An invalid line of DAGMan settings. `text` is the shortened line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DagConfigError {
    #[error("line {line}: {text:?} is not of the form `NAME = value`")]
    NotAssignment { line: usize, text: String },
    #[error("line {line}: {text:?} needs a number; 0 for no limit")]
    NotNumber { line: usize, text: String },
    #[error("line {line}: {text:?} needs true or false")]
    NotBoolean { line: usize, text: String },
}

/// Applies the settings in `text`. Returns the names of those that have no effect.
///
/// # Errors
/// A line is not an assignment or has an invalid value. Only the first is reported.
pub fn apply(limits: &mut DagLimits, text: &str) -> Result<Vec<String>, DagConfigError> {
    let mut ignored = Vec::new();
    for (line, number) in text.lines().map(str::trim).zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line
            .split_once('=')
            .ok_or_else(|| DagConfigError::NotAssignment {
                line: number,
                text: shorten(line),
            })?;
        let count = || {
            value.trim().parse().map_err(|_| DagConfigError::NotNumber {
                line: number,
                text: shorten(line),
            })
        };
        match name.trim().to_ascii_uppercase().as_str() {
            "DAGMAN_MAX_JOBS_SUBMITTED" => limits.jobs = count()?,
            "DAGMAN_MAX_JOBS_IDLE" => limits.idle = count()?,
            "DAGMAN_MAX_PRE_SCRIPTS" => limits.pre = count()?,
            "DAGMAN_MAX_POST_SCRIPTS" => limits.post = count()?,
            "DAGMAN_ALWAYS_RUN_POST" => {
                limits.always_post = boolean(value).map_err(|_| DagConfigError::NotBoolean {
                    line: number,
                    text: shorten(line),
                })?
            }
            "DAGMAN_DEFAULT_APPEND_VARS" => {
                limits.appends_variables =
                    boolean(value).map_err(|_| DagConfigError::NotBoolean {
                        line: number,
                        text: shorten(line),
                    })?
            }
            other => ignored.push(other.to_owned()),
        }
    }
    Ok(ignored)
}
