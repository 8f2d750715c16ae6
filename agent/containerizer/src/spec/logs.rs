//! The rotation limits of a container's output.

/// The rotation limits of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBound {
    /// The size in bytes at which `stdout` becomes `stdout.1`; `None`: unlimited.
    pub size_max: Option<u64>,
    /// How many files are kept besides the current one.
    pub files_max: u32,
}

/// The rotation limits of both streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    /// The limits of stdout.
    pub stdout: LogBound,
    /// The limits of stderr.
    pub stderr: LogBound,
}

impl LogBounds {
    /// Whether either stream has a size limit.
    pub const fn has_size_limit(&self) -> bool {
        self.stdout.size_max.is_some() || self.stderr.size_max.is_some()
    }
}

impl super::ContainerLaunch {
    /// See [`allotment_proto::output_files`].
    pub(crate) fn hides_output_files(&self) -> bool {
        let mut names = self.environment.iter().map(|(name, _)| name);
        names.any(|name| name == allotment_proto::output_files::HIDE_VARIABLE)
            && self.confinement.terminal.is_none()
            && self.nested.is_none()
            && self.attempt.is_none()
    }
}
