//! `allot sim replay`: a recorded workload through the real scheduler, under several settings.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Duration;

use allotment_batch::internal::client::QueueCalls as _;
use allotment_proto::allot::{
    GetDemandRequest, ListAccountsRequest, ListAgentsRequest, ListHistoryRequest, ListRolesRequest,
};
use allotment_sim::lab::ScenarioDuration;
use allotment_sim::replay::{
    self, FillOptions, HistoryJob, ReplayChanges, ReplayError, ReplaySetup, ReplayWorkers,
    TraceError, TraceFormat, WorkloadTrace,
};
use anyhow::Context as _;
use indicatif::ProgressStyle;

use super::progress::SimulationProgress;
use super::replay_tables;
use crate::context::CliContext;
use crate::exit::usage;
use crate::output::{self, OutputFormat};
use crate::queue;

/// The interval between progress lines when there is no terminal.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Every seed's draw is kept in memory.
const SEEDS_MAX: u64 = 1000;

const SETTINGS_HELP: &str = "\
Settings, for --set and --compare (KEY=VALUE,KEY=VALUE):
  agents=+10, -10 or 40       Add or remove agents of the most common size
  agents=+4@cpus:64;mem:256g  Add agents of this size; without +, replace all
  weight.ROLE=2               The weight of a team's role
  guarantee.ROLE=cpus:100     Its guarantee, or none; limit.ROLE is its limit
  factor.ACCOUNT=500          The priority factor of a fair-share account
  order=shortest-first        The queue's job order [default: fair-share]
  preemption=on, off or 2m    Preemption for guarantees, and its delay
  allocator=NAME              The allocator module; allocator.OPTION=VALUE configures it
  share-gpus-between-teams=on Let teams share a GPU device [default: off]
  load=80%                    Scale arrivals to this load of the baseline [default: recorded]
  run-times=known or none     The run times that jobs declare [default: requested]
  users=one                   Turn off fair share between users [default: recorded]
  users=roles                 Give each user a role, which the allocator orders
  timers=all                  Run every periodic timer, slowly [default: sparse]";

/// Arguments of `allot sim replay`.
#[derive(Debug, clap::Args)]
#[command(after_help = SETTINGS_HELP)]
pub(super) struct SimReplayArgs {
    /// Trace file, with or without gzip [default with --cluster: the queue's history]
    #[arg(value_name = "FILE", required_unless_present = "cluster")]
    file: Option<PathBuf>,
    /// Take the agents, weights, quotas and preemption from the running cluster
    #[arg(long)]
    pub(super) cluster: bool,
    /// Read the agents from `allot node list -o json` or Alibaba's node list [default for SWF: one
    /// agent with all processors]
    #[arg(long, value_name = "FILE")]
    agents: Option<PathBuf>,
    /// Read weights and quotas from `allot role list -o json`
    #[arg(long, value_name = "FILE")]
    roles: Option<PathBuf>,
    /// Replay only the jobs submitted in the trace's last period, such as 30d [default: all]
    #[arg(long, value_name = "DURATION")]
    last: Option<ScenarioDuration>,
    /// Change the baseline, and with it every comparison
    #[arg(long, value_name = "SETTINGS")]
    set: Vec<ReplayChanges>,
    /// Replay again with these changes, and show the result beside the baseline; repeatable
    #[arg(long, value_name = "SETTINGS")]
    compare: Vec<ReplayChanges>,
    /// Measure GPU packing: draw jobs that never end until they ask for this part of the GPUs
    #[arg(long, value_name = "PERCENT", value_parser = percent)]
    fill: Option<f64>,
    /// Make one draw for each of these seeds (A..B excludes B) [default: 0..10]
    #[arg(long, value_name = "A..B", value_parser = super::seeds, requires = "fill")]
    seeds: Option<Range<u64>>,
    /// Submit this many drawn jobs together [default: one for every 40 agents]
    #[arg(long, value_name = "N", requires = "fill")]
    group: Option<NonZeroUsize>,
    /// Leave drawn jobs that do not start in the queue, instead of removing them
    #[arg(long, requires = "fill")]
    keep_waiting: bool,
    /// Plot the results to this SVG file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Run this many replays in parallel [default: the number of cores]
    #[arg(long, value_name = "N")]
    jobs: Option<NonZeroUsize>,
}

fn percent(text: &str) -> Result<f64, String> {
    let value = text.trim_end_matches('%').parse::<f64>().ok();
    let value = value.filter(|value| (10.0..=1000.0).contains(value));
    Ok(value.ok_or("use a percentage from 10 to 1000, such as 130")? / 100.0)
}

fn read<T>(
    what: &str,
    file: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, TraceError>,
) -> anyhow::Result<T> {
    let failed = |reason: String| usage(format!("cannot read {what} {}: {reason}", file.display()));
    let bytes = WorkloadTrace::read_bytes(file).map_err(|error| failed(error.to_string()))?;
    parse(&bytes).map_err(|error| failed(error.to_string()))
}

async fn history(ctx: &CliContext) -> anyhow::Result<WorkloadTrace> {
    let batch = queue::connect(ctx).await?;
    let mut request = ListHistoryRequest {
        whole: Some(true),
        ..Default::default()
    };
    let mut jobs = Vec::new();
    loop {
        let answer = batch.queue().list_history(request.clone()).await;
        let page = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        jobs.extend(page.jobs.into_iter().map(HistoryJob::from));
        request.before = page.next_before;
        if !page.more || page.next_before.is_none() {
            return Ok(WorkloadTrace::from_history(jobs));
        }
    }
}

async fn present_setup(ctx: &CliContext, trace: &WorkloadTrace) -> anyhow::Result<ReplaySetup> {
    let (mut operator, refused) = (ctx.operator().await?, |status| ctx.refused(&status));
    let mut setup = ReplaySetup::default();
    let agents = operator.list_agents(ListAgentsRequest {}).await;
    (setup.set_agents(&agents.map_err(refused)?.into_inner().agents))
        .context("cannot use the cluster's agents")?;
    let roles = operator.list_roles(ListRolesRequest {}).await;
    setup.set_roles(&roles.map_err(refused)?.into_inner().roles)?;
    let demand = operator.get_demand(GetDemandRequest {}).await;
    let after = demand.map_err(refused)?.into_inner().preempt_after_seconds;
    setup.preempt_after = after.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    // The accounts of another system's trace are not the queue's.
    if trace.format == TraceFormat::History {
        let batch = queue::connect(ctx).await?;
        let answer = batch.queue().list_accounts(ListAccountsRequest {}).await;
        let listed = answer.map_err(|s| batch.call_error(&s))?.into_inner();
        setup.set_accounts(&listed.accounts);
    }
    Ok(setup)
}

async fn inputs(
    ctx: &CliContext,
    args: &SimReplayArgs,
) -> anyhow::Result<(WorkloadTrace, ReplaySetup)> {
    let mut trace = match &args.file {
        Some(file) => read("the trace", file, WorkloadTrace::read)?,
        None => history(ctx).await?,
    };
    if let Some(period) = args.last {
        trace.keep_last(period.0).map_err(rejected)?;
    }
    let mut setup = if args.cluster {
        present_setup(ctx, &trace).await?
    } else {
        ReplaySetup::of_trace(&trace)
    };
    if let Some(file) = &args.agents {
        read("the agents in", file, |bytes| setup.read_agents(bytes))?;
    }
    if let Some(file) = &args.roles {
        read("the roles in", file, |bytes| setup.read_roles(bytes))?;
    }
    for changes in &args.set {
        if args.fill.is_some() {
            changes.check_for_fill().map_err(|it| rejected(it.into()))?;
        }
        setup = (setup.changed(changes, &trace)).map_err(|it| rejected(it.into()))?;
    }
    Ok((trace, setup))
}

fn rejected(error: ReplayError) -> anyhow::Error {
    match error {
        ReplayError::Cluster { .. } => error.into(),
        _ => usage(format!("cannot replay: {error}")),
    }
}

/// Runs the replays on worker threads, and shows their progress.
#[expect(clippy::cast_possible_truncation, reason = "a percentage")]
fn with_progress<T>(
    threads: Option<NonZeroUsize>,
    run: impl FnOnce(ReplayWorkers<'_>) -> Result<T, ReplayError>,
) -> anyhow::Result<T> {
    let style = ProgressStyle::with_template("{wide_bar} {msg}, {elapsed}")?;
    let progress = Mutex::new((SimulationProgress::new(100, style, PROGRESS_INTERVAL), 0.0));
    let on_progress = |part: f64| {
        if let Ok(mut guard) = progress.lock() {
            let (progress, percent) = &mut *guard;
            *percent += part * 100.0;
            let line = |_| format!("{percent:.0} % of the jobs submitted");
            progress.update(*percent as u64, line);
        }
    };
    let threads = threads.or_else(|| std::thread::available_parallelism().ok());
    let threads = threads.unwrap_or(NonZeroUsize::MIN);
    let result = run(ReplayWorkers::new(threads, &on_progress));
    if let Ok((progress, _)) = progress.into_inner() {
        progress.finish();
    }
    result.map_err(rejected)
}

pub(super) async fn run(ctx: &CliContext, args: &SimReplayArgs) -> anyhow::Result<ExitCode> {
    let seeds = args.seeds.clone().unwrap_or(0..10);
    if seeds.end - seeds.start > SEEDS_MAX {
        return Err(usage(format!(
            "--seeds {seeds:?} has more than {SEEDS_MAX} seeds; use fewer"
        )));
    }
    let (trace, setup) = inputs(ctx, args).await?;
    let is_table = ctx.output == OutputFormat::Table;
    let svg = if let Some(demand) = args.fill {
        let mut options = FillOptions::new(demand, seeds.collect());
        (options.group, options.keeps_waiting) = (args.group, args.keep_waiting);
        let report = with_progress(args.jobs, |workers| {
            replay::fill(&trace, &setup, &args.compare, &options, workers)
        })?;
        if is_table {
            replay_tables::print_fill(&report)?;
        } else {
            output::one(ctx.output, &report, &[])?;
        }
        report.svg()
    } else {
        let report = with_progress(args.jobs, |workers| {
            replay::compare(&trace, &setup, &args.compare, workers)
        })?;
        if is_table {
            replay_tables::print_replay(&report)?;
        } else {
            output::one(ctx.output, &report, &[])?;
        }
        report.svg()
    };
    // After the results, so that a wrong path does not lose them.
    if let Some(path) = &args.svg {
        std::fs::write(path, svg).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}
