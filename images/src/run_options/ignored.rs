//! Options that a container can run without. They cause a warning instead of a failure.

/// Why an option is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Ignored {
    /// Memory, CPU and disk limits.
    #[error("limits come from the task's resources and `limits`")]
    Limits,
    /// Cgroup placement and disk bandwidth.
    #[error("the agent manages cgroups, cores and disk bandwidth")]
    Cgroups,
    /// `expose`.
    #[error("all ports are open at the container's own address")]
    Expose,
    /// Docker's health check.
    #[error("use the task's `health_check`")]
    HealthCheck,
    /// Options of Docker's client.
    #[error("it affects only Docker's own commands")]
    Client,
    /// `runtime`.
    #[error("request GPUs as a resource")]
    Runtime,
    /// `pull`.
    #[error("use `force_pull_image`")]
    Pull,
    /// `stop-timeout`.
    #[error("use the task's `kill_policy`")]
    StopTimeout,
    /// `tty`.
    #[error("use the container's `tty_info`")]
    Terminal,
    /// `env` without a value.
    #[error("the agent's environment variables are not inherited; use NAME=VALUE")]
    InheritedVariable,
    /// `security-opt` with a label.
    #[error("containers have no SELinux labels")]
    SelinuxLabel,
    /// `userns`.
    #[error("the host user decides whether there is a user namespace")]
    UserNamespace,
    /// A `log-driver` that writes no local file.
    #[error("output goes to stdout and stderr in the sandbox")]
    LogDriver,
    /// `network-alias`, which *services* implements for its apps.
    #[error("only apps have aliases")]
    Alias,
}

impl Ignored {
    /// `None` for an option that [`super::RunOptions::read`] applies or rejects.
    pub fn of(key: &str, value: &str) -> Option<Self> {
        let value = value.trim();
        Some(match super::name(key).as_str() {
            "c" | "cpu-period" | "cpu-quota" | "cpu-shares" | "cpus" | "kernel-memory" | "m"
            | "memory" | "memory-reservation" | "memory-swap" | "memory-swappiness"
            | "oom-kill-disable" | "oom-score-adj" | "storage-opt" => Self::Limits,
            "blkio-weight"
            | "blkio-weight-device"
            | "cgroup-parent"
            | "cgroupns"
            | "cpuset-cpus"
            | "cpuset-mems"
            | "device-read-bps"
            | "device-read-iops"
            | "device-write-bps"
            | "device-write-iops" => Self::Cgroups,
            "expose" => Self::Expose,
            "health-cmd"
            | "health-interval"
            | "health-retries"
            | "health-start-period"
            | "health-timeout"
            | "no-healthcheck" => Self::HealthCheck,
            "attach"
            | "cidfile"
            | "detach"
            | "disable-content-trust"
            | "i"
            | "l"
            | "label-file"
            | "sig-proxy" => Self::Client,
            "runtime" => Self::Runtime,
            "pull" => Self::Pull,
            "stop-timeout" => Self::StopTimeout,
            "t" | "tty" => Self::Terminal,
            "env" | "e" if !value.contains('=') => Self::InheritedVariable,
            "security-opt" if value.starts_with("label") && !value.ends_with("disable") => {
                Self::SelinuxLabel
            }
            "userns" => Self::UserNamespace,
            "log-driver" if !["json-file", "local"].contains(&value) => Self::LogDriver,
            "net-alias" | "network-alias" => Self::Alias,
            _ => return None,
        })
    }
}
