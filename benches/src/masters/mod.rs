//! Three replicated masters as real processes: write throughput, failover time, state recovery time
//! and task throughput.
//!
//! Agents and frameworks run in this process and use real gRPC; see [`fleet`] and [`load_clients`].
//! They share the machine with the masters, so the numbers describe the whole system.
//!
//! - [`processes`]: the masters. [`fleet`], [`fleet_agent`], [`observer`], [`shared_connection`],
//!   [`wire`], [`encoded`]: agents. [`load_clients`]: frameworks.
//! - [`failover`], [`state_recovery`], [`rate`], [`reconnect`], [`writes`]: one measurement each.
//!   [`encrypted`]: their cost with TLS. [`page`]: the web UI in a browser.
//! - [`mesos`]: the Mesos HTTP APIs. [`headline`]: single samples for `allot-bench compare`.

mod encoded;
mod encrypted;
mod failover;
pub(crate) mod fleet;
mod fleet_agent;
pub(crate) mod headline;
mod load_clients;
mod mesos;
pub(crate) mod observer;
mod page;
pub(crate) mod processes;
pub(crate) mod rate;
mod reconnect;
pub(crate) mod services;
mod shared_connection;
mod state_recovery;
mod wire;
mod writes;

use std::path::{Path, PathBuf};

use allotment_framework_sdk::security::Credentials;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::report::{BenchFigure, note, table};

/// The open file limit for the largest fleet, with a margin.
const OPEN_FILES_LIMIT: u64 = 65_536;

/// Arguments.
#[derive(Debug, clap::Args)]
pub(crate) struct MastersBenchArgs {
    /// Which questions; all when none is given
    #[arg(value_enum)]
    what: Vec<MastersBenchmark>,
    /// Where the masters keep their logs: should be a real disk
    #[arg(long, default_value = ".", value_name = "DIR")]
    folder: PathBuf,
    /// Failovers
    #[arg(long, default_value_t = Self::default().runs)]
    runs: usize,
    /// Seconds that each rate is measured for
    #[arg(long, default_value_t = Self::default().seconds)]
    seconds: u64,
    /// Every fleet and every number of tasks divided by this, for a quick look
    #[arg(long, default_value_t = Self::default().shrink)]
    shrink: usize,
    /// Seconds between heartbeats in `mesos-offers`, which runs for three intervals
    #[arg(long, default_value_t = Self::default().heartbeat_seconds)]
    heartbeat_seconds: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum MastersBenchmark {
    /// Registry writes, 64 in flight
    Writes,
    /// The leader is killed: until launches are accepted again
    Failover,
    /// The leader is killed: until 10,000 agents and 100,000 tasks are known again
    Knowledge,
    /// The same with 40,000 agents and 400,000 tasks
    KnowledgeLarge,
    /// Tasks through the leader
    Rate,
    /// What a live task costs the leader, at 1,000,000
    Memory,
    /// The failover of 10,000 agents with TLS beside plaintext
    Reconnect,
    /// Writes and tasks, encrypted beside clear; and how soon a machine joins
    Encrypted,
    /// The page in Chromium: a local cluster, and 10,000 agents with 100,000 tasks
    Page,
    /// The Mesos HTTP APIs: the next three
    Mesos,
    /// 1,000 HTTP frameworks decline the offers of 1,000 agents
    MesosOffers,
    /// `/state` and GET_STATE with 10,000 agents and 100,000 tasks, and the delay of other calls
    MesosState,
    /// Tasks through the leader over HTTP, in JSON and protobuf, beside gRPC
    MesosRate,
}

impl MastersBenchmark {
    /// Whether this name on the command line selects `other`.
    fn includes(self, other: Self) -> bool {
        let is_mesos = matches!(
            other,
            Self::MesosOffers | Self::MesosState | Self::MesosRate
        );
        self == other || (self == Self::Mesos && is_mesos)
    }
}

impl Default for MastersBenchArgs {
    fn default() -> Self {
        Self {
            what: Vec::new(),
            folder: ".".into(),
            runs: 30,
            seconds: 10,
            shrink: 1,
            heartbeat_seconds: 15,
        }
    }
}

/// Runs the benchmarks.
pub(crate) fn measure(allot: &Path, args: &MastersBenchArgs) -> anyhow::Result<()> {
    raise_file_limit()?;
    // Ignore the environment's credentials: each group of masters installs its own.
    Credentials::none().use_for_process();
    let asked = |what: &MastersBenchmark| {
        args.what.is_empty() || args.what.iter().any(|name| name.includes(*what))
    };
    let all = [
        MastersBenchmark::Writes,
        MastersBenchmark::Failover,
        MastersBenchmark::Rate,
        MastersBenchmark::Memory,
        MastersBenchmark::Knowledge,
        MastersBenchmark::KnowledgeLarge,
        MastersBenchmark::Reconnect,
        MastersBenchmark::Encrypted,
        MastersBenchmark::Page,
        MastersBenchmark::MesosOffers,
        MastersBenchmark::MesosState,
        MastersBenchmark::MesosRate,
    ];
    let mut numbers = Vec::new();
    for what in all.iter().filter(|what| asked(what)) {
        // A fresh runtime for each benchmark, so that its leftover tasks end with it.
        let runtime = tokio::runtime::Runtime::new()?;
        let _here = runtime.enter();
        let context = MastersBenchContext {
            allot,
            directory: &args.folder,
            runtime: &runtime,
            shrink: args.shrink.max(1),
            is_secured: false,
            has_standby: true,
        };
        let measured = match what {
            MastersBenchmark::Writes => writes::measure(&context, args.seconds),
            MastersBenchmark::Failover => failover::measure(&context, args.runs),
            MastersBenchmark::Knowledge => {
                state_recovery::measure(&context, 10_000, "2 s", "Mesos 1.5: 4 s")
            }
            MastersBenchmark::KnowledgeLarge => {
                state_recovery::measure(&context, 40_000, "8 s", "Mesos 1.5: 19 s")
            }
            MastersBenchmark::Rate => rate::measure_rate(&context, args.seconds),
            MastersBenchmark::Memory => rate::measure_memory(&context),
            MastersBenchmark::Page => page::measure(&context),
            MastersBenchmark::Reconnect => reconnect::measure(&context),
            MastersBenchmark::Encrypted => encrypted::measure(&context, args.seconds),
            MastersBenchmark::MesosOffers => {
                mesos::offers::measure(&context, args.heartbeat_seconds)
            }
            MastersBenchmark::MesosState => mesos::state::measure(&context),
            MastersBenchmark::MesosRate => mesos::tasks::measure(&context, args.seconds),
            MastersBenchmark::Mesos => unreachable!("a name for others, and not in the list"),
        };
        match measured {
            Ok(found) => numbers.extend(found),
            // The other benchmarks may still be useful.
            Err(error) => note(&format!("{what:?} was not measured: {error:#}")),
        }
        runtime.shutdown_background();
    }
    table(&numbers);
    Ok(())
}

/// The environment of one benchmark.
pub(crate) struct MastersBenchContext<'a> {
    pub(crate) allot: &'a Path,
    pub(crate) directory: &'a Path,
    pub(crate) runtime: &'a tokio::runtime::Runtime,
    pub(crate) shrink: usize,
    /// Whether the masters have certificates and reject plaintext.
    pub(crate) is_secured: bool,
    /// With TLS, agents keep a connection to the successor, as real ones do.
    pub(crate) has_standby: bool,
}

/// Prints a number immediately, and returns it for the table.
fn number(what: &str, measured: String, target: &str, peer: &str) -> BenchFigure {
    note(&format!("{what}: {measured}"));
    BenchFigure::new(what, measured, target, peer)
}

/// Raises the open file limit, which child processes inherit. Masters and fleets hold a file for
/// each connection.
pub(crate) fn raise_file_limit() -> anyhow::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft >= OPEN_FILES_LIMIT {
        return Ok(());
    }
    if setrlimit(
        Resource::RLIMIT_NOFILE,
        OPEN_FILES_LIMIT,
        hard.max(OPEN_FILES_LIMIT),
    )
    .is_err()
    {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
        note(&format!(
            "only {hard} files may be open; large fleets may not fit"
        ));
    }
    Ok(())
}
