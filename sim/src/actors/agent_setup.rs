//! The settings of simulated agents, and the parsing of simulated task commands.

use std::time::Duration;

use allotment_agent::internal::core::{AgentCoreSettings, ExecutorSettings, LogBound};
use allotment_types::{Fixed, Ranges, ResourceName, Resources};

/// How long `sleep SECONDS` runs, directly or in a shell, or `None` for a task that runs until it
/// is killed.
pub(crate) fn lifetime(argv: &[String]) -> Option<Duration> {
    let line = argv.join(" ");
    let (_, seconds) = line.rsplit_once("sleep ")?;
    let seconds: f64 = seconds.trim().parse().ok()?;
    Duration::try_from_secs_f64(seconds).ok()
}

/// The duration of the `warm-up SECONDS` prefix of a command.
pub(crate) fn warm_up(argv: &[String]) -> Option<Duration> {
    let (_, line) = argv.last()?.split_once("warm-up ")?;
    let (seconds, _) = line.split_once(';')?;
    Some(Duration::from_secs(seconds.parse().ok()?))
}

/// The resources of a machine in a fault simulation: its cores, proportional memory and a range of
/// ports.
pub(crate) fn machine_resources(cpus: u64) -> Resources {
    Resources::cpus_mem(Fixed::units(cpus), Fixed::units(cpus * 2048))
        .with_ranges(ResourceName::PORTS, Ranges::new([(31_000, 31_099)]))
}

/// The settings of a machine's agent.
pub(crate) fn settings(name: &str, total: &Resources) -> AgentCoreSettings {
    let defaults = allotment_agent::AgentConfig::default();
    AgentCoreSettings {
        shares_gpus_between_teams: false,
        hostname: name.to_owned(),
        address: (name.to_owned(), 5051),
        ip: None,
        boot_id: "boot".to_owned(),
        resources: total.clone(),
        attributes: Vec::new(),
        domain: None,
        n_masters: 1,
        reconnect_min: defaults.reconnect_min,
        reconnect_max: defaults.reconnect_max,
        kill_grace: defaults.kill_grace,
        gc_delay: defaults.gc_delay,
        gc_headroom_permille: 100,
        oversubscription: None,
        work_dir: "/sim".to_owned(),
        environment: Vec::new(),
        tasks_outlive_agent: true,
        log_limit: LogBound {
            size_max: None,
            files_max: 0,
        },
        executors: ExecutorSettings::default(),
        exit: Default::default(),
    }
}
