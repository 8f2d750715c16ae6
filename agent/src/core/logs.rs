//! The size at which a task's stdout and stderr are rotated, and the number of rotated files to
//! keep.
//!
//! The agent's settings apply unless the task's environment overrides them with the variables of
//! Mesos' `LogrotateContainerLogger` (Mesos, `logging.md`): `CONTAINER_LOGGER_MAX_STDOUT_SIZE`
//! (`10MB`; `0B` for no limit) and `CONTAINER_LOGGER_LOGROTATE_STDOUT_OPTIONS` (`rotate 9`), and
//! the same for STDERR.

pub use allotment_containerizer::spec::logs::{LogBound, LogBounds};

/// The smallest size limit, as in Mesos: one page.
const SIZE_MIN: u64 = 4096;
/// The most rotated files for one stream. Each is renamed at every rotation.
const FILES_MAX: u32 = 1000;

/// Why the size limit of a log is rejected. The text follows the rejected value.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogSizeError {
    #[error("which is not a valid size; write for example 512KB, 10MB or 1GB")]
    Malformed,
    #[error("which is too small; give at least {SIZE_MIN}B, or 0B for no limit")]
    TooSmall,
    #[error("which sets no limit; omit it")]
    Unlimited,
}

/// Why a `CONTAINER_LOGGER_*` variable is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum LogVariableError {
    #[error("{name} is {text:?}, {error}")]
    Size {
        name: String,
        text: String,
        error: LogSizeError,
    },
    #[error(
        "{name} is {text:?}, but this agent supports only `rotate N` with N up to {FILES_MAX}; \
         remove the other options"
    )]
    RotateOptions { name: String, text: String },
}

/// The limits of a task with this environment.
pub(super) fn log_bounds(
    default: LogBound,
    environment: &[(String, String)],
) -> Result<LogBounds, LogVariableError> {
    let get = |name: &str| {
        let found = environment
            .iter()
            .rev()
            .find(|(variable_name, _)| variable_name == name);
        found.map(|(_, value)| value.as_str())
    };
    let bound = |stream: &str| -> Result<LogBound, LogVariableError> {
        let mut bound = default;
        let name = format!("CONTAINER_LOGGER_MAX_{stream}_SIZE");
        if let Some(text) = get(&name) {
            bound.size_max = parse_size(text).map_err(|error| LogVariableError::Size {
                name,
                text: text.to_owned(),
                error,
            })?;
        }
        let name = format!("CONTAINER_LOGGER_LOGROTATE_{stream}_OPTIONS");
        if let Some(text) = get(&name) {
            bound.files_max =
                parse_rotate_count(text).ok_or_else(|| LogVariableError::RotateOptions {
                    name,
                    text: text.to_owned(),
                })?;
        }
        Ok(bound)
    };
    Ok(LogBounds {
        stdout: bound("STDOUT")?,
        stderr: bound("STDERR")?,
    })
}

/// Parses a size such as `10MB` in powers of 1024, as Mesos does; `None` for zero.
pub(crate) fn parse_size(text: &str) -> Result<Option<u64>, LogSizeError> {
    match allotment_types::resources::bytes(text).ok_or(LogSizeError::Malformed)? {
        0 => Ok(None),
        1..SIZE_MIN => Err(LogSizeError::TooSmall),
        bytes => Ok(Some(bytes)),
    }
}

fn parse_rotate_count(options: &str) -> Option<u32> {
    let mut words = options.split_whitespace();
    match (words.next()?, words.next()?.parse().ok()?, words.next()) {
        ("rotate", n @ 0..=FILES_MAX, None) => Some(n),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: LogBound = LogBound {
        size_max: None,
        files_max: 9,
    };

    fn of(variables: &[(&str, &str)]) -> Result<LogBounds, LogVariableError> {
        let environment: Vec<(String, String)> = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        log_bounds(DEFAULT, &environment)
    }

    #[test]
    fn task_limits_each_stream_as_in_mesos() {
        let bounds = of(&[
            ("CONTAINER_LOGGER_MAX_STDOUT_SIZE", "10MB"),
            ("CONTAINER_LOGGER_LOGROTATE_STDERR_OPTIONS", "rotate 3"),
        ])
        .unwrap();
        assert_eq!(bounds.stdout.size_max, Some(10 << 20));
        assert_eq!(bounds.stdout.files_max, 9);
        assert_eq!((bounds.stderr.size_max, bounds.stderr.files_max), (None, 3));
        assert!(bounds.has_size_limit());
        assert!(
            !of(&[("CONTAINER_LOGGER_MAX_STDOUT_SIZE", "0B")])
                .unwrap()
                .has_size_limit()
        );
    }

    #[test]
    fn invalid_limit_is_rejected_and_named() {
        for (name, value) in [
            ("CONTAINER_LOGGER_MAX_STDOUT_SIZE", "10"),
            ("CONTAINER_LOGGER_MAX_STDOUT_SIZE", "MB"),
            ("CONTAINER_LOGGER_MAX_STDERR_SIZE", "1KB"),
            ("CONTAINER_LOGGER_MAX_STDERR_SIZE", "99999999999TB"),
            ("CONTAINER_LOGGER_LOGROTATE_STDOUT_OPTIONS", "rotate"),
            (
                "CONTAINER_LOGGER_LOGROTATE_STDOUT_OPTIONS",
                "rotate 5\ncompress",
            ),
            ("CONTAINER_LOGGER_LOGROTATE_STDOUT_OPTIONS", "rotate 1001"),
        ] {
            let error = of(&[(name, value)]).unwrap_err().to_string();
            assert!(
                error.contains(name) && error.contains(&format!("{value:?}")),
                "{error}"
            );
        }
    }
}
