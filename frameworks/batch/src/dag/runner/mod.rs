//! Runs a DAG, as DAGMan does.
//!
//! - this file: the loop around [`Manager`], which makes the decisions. `journal`: its inputs,
//!   persisted before they take effect.
//! - `nodes`: submits a node's jobs. `scripts`: PRE and POST scripts, which run locally.
//! - `start`: recovery from earlier runs. `queue`: calls to the queue. `watch`: polls the jobs.
//! - `reports`, `jobstate`, `status_file`: log and status files. `shown`: progress reports to the
//!   queue.
//! - `submission`: the submit file of a job that runs a DAG.

mod jobstate;
mod journal;
mod nodes;
mod queue;
mod reports;
mod scripts;
mod shown;
mod start;
mod status_file;
mod submission;
mod watch;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use allotment_proto::allot::JobView;
use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::client::{Connect, Output, user};
use crate::dag::manager::{Input, Manager, Order, Stage};
use crate::dag::{Part, Script, rescue};
pub(crate) use journal::{Entry, Journal};
use queue::Queue;
use reports::Reports;
use shown::Shown;
use start::Start;
pub(crate) use start::{SCRIPTS_MAX, check};
pub(crate) use submission::graph_submission;
use watch::{Active, Outcome, Submitted};

/// The DAG to run and its options. Where a limit is `None`, the DAGMan settings apply.
#[derive(Debug, Clone)]
pub struct Args {
    /// The DAG file.
    pub file: PathBuf,
    /// The maximum number of nodes with jobs in the queue; 0 means no limit.
    pub max_jobs: Option<usize>,
    /// No node is submitted while this many jobs are idle; 0 means no limit.
    pub max_idle: Option<usize>,
    /// The maximum number of concurrent PRE scripts.
    pub max_pre: Option<usize>,
    /// The maximum number of concurrent POST scripts.
    pub max_post: Option<usize>,
    /// A node's POST script runs even if its PRE script failed.
    pub always_run_post: bool,
    /// A file of DAGMan settings that replaces the DAG's `CONFIG` file.
    pub settings: Option<String>,
    /// The `SAVE_POINT_FILE` to resume from.
    pub load_save: Option<String>,
    /// The number of the rescue file to resume from; `None`: the latest.
    pub rescue: Option<u32>,
    /// Earlier runs are ignored.
    pub force: bool,
    /// The cluster of the job that runs the DAG; 0 if it runs in the foreground.
    pub id: u32,
    /// More DAG files that are part of the same DAG.
    pub also: Vec<String>,
    /// The directory of `.dagman.out`.
    pub log_dir: Option<String>,
    /// Overrides `DAGMAN_ALWAYS_RUN_POST` with false.
    pub dont_always_run_post: bool,
}

impl Args {
    /// The path of the DAG file with a suffix, such as `.halt`.
    pub(crate) fn path(&self, suffix: &str) -> PathBuf {
        reports::beside(&self.file, suffix)
    }

    /// The path of `.dagman.out`.
    pub(crate) fn debug_log(&self) -> PathBuf {
        let path = self.path(".dagman.out");
        match (&self.log_dir, path.file_name()) {
            (Some(dir), Some(name)) => Path::new(dir).join(name),
            _ => path,
        }
    }

    /// The name prefix of its rescue files.
    pub(crate) fn rescue_base(&self) -> String {
        let suffix = if self.also.is_empty() { "" } else { "_multi" };
        self.path(suffix).to_string_lossy().into_owned()
    }
}

/// Removes a file unless it is missing.
pub(crate) fn remove_if_present(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

/// The minimum and maximum intervals between polls of the queue.
const LOOK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));
/// The interval between progress reports.
const TELL: Duration = Duration::from_secs(1);
/// The exit code that makes the DAG's job run again.
const INTERRUPTED: u8 = 143;

struct Driver<'a> {
    queue: Queue<'a>,
    output: Arc<dyn Output>,
    owner: String,
    /// The job that runs the DAG. Nodes inherit its batch name, priority and accounting group.
    own_job: Option<JobView>,
    manager: Manager,
    journal: Journal,
    reports: Reports,
    args: Args,
    active: BTreeMap<u32, Active>,
    /// The cluster of each node's latest submission.
    clusters: BTreeMap<usize, u32>,
    /// By node with a POST script: how its latest jobs ended.
    outcomes: BTreeMap<usize, Outcome>,
    to_submit: VecDeque<usize>,
    scripts: JoinSet<Option<Input>>,
    /// The history position at which the next poll starts.
    since: u64,
    /// The last known number of the DAG's idle jobs.
    n_idle: usize,
    shown: Shown,
    /// The number of the rescue file that this run writes.
    rescue: Option<u32>,
}

/// Runs the DAG to its end and returns its exit code.
pub fn run(
    ctx: &dyn Connect,
    output: Arc<dyn Output>,
    args: Args,
) -> LocalBoxFuture<'_, anyhow::Result<ExitCode>> {
    Box::pin(run_dag(ctx, output, args))
}

async fn run_dag(
    ctx: &dyn Connect,
    output: Arc<dyn Output>,
    mut args: Args,
) -> anyhow::Result<ExitCode> {
    let is_job = args.id != 0;
    let (journal, entries) = Journal::open(&args.file, args.force)?;
    let is_replay = !entries.is_empty();
    let rescue = entries.iter().find_map(Entry::rescue);
    let Start {
        manager,
        orders,
        clusters,
        under_way,
        rescue_read,
    } = start::replayed(&args, entries)?;
    for warning in &manager.graph.warnings {
        output.note(warning);
    }
    let mut queue = Queue::connect(ctx, &*output, is_job).await?;
    let own_job = if is_job {
        queue.job(args.id).await?
    } else {
        args.id = queue.reserve(1).await?;
        None
    };
    if !is_replay {
        // A new file rather than a truncated one, which the queue may still have open.
        remove_if_present(&args.path(".nodes.log"))?;
        std::fs::File::create(args.path(".nodes.log"))?;
        // For a job, `condor_submit_dag` has removed it, so one that exists now is meant for this run.
        if !is_job {
            remove_if_present(&args.path(".halt"))?;
        }
    }
    let mut reports = Reports::begin(&args, &manager, rescue_read)?;
    if is_replay {
        reports.log("Running in RECOVERY mode...");
    }
    let mut driver = Driver {
        queue,
        output: Arc::clone(&output),
        manager,
        journal,
        reports,
        args,
        owner: user(),
        own_job,
        outcomes: BTreeMap::new(),
        active: BTreeMap::new(),
        clusters,
        to_submit: VecDeque::new(),
        scripts: JoinSet::new(),
        since: 0,
        n_idle: 0,
        shown: Shown::default(),
        rescue,
    };
    driver.mark().await?;
    driver.recover_outcomes(&orders).await?;
    driver.act(orders).await?;
    driver.find(under_way).await?;
    let Some(code) = driver.until_ended(is_job).await? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    driver.show().await;
    driver.finish(code)?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

impl Driver<'_> {
    /// Runs until the DAG ends and returns its exit code, or `None` if the DAG's job was
    /// interrupted and will resume later.
    async fn until_ended(&mut self, is_job: bool) -> anyhow::Result<Option<i32>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut telling = tokio::time::interval(TELL);
        telling.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pause = LOOK.0;
        // Applies a halt file before the first submission.
        self.take(Vec::new()).await?;
        loop {
            self.submit().await?;
            if let Some(code) = self.manager.ended() {
                return Ok(Some(code));
            }
            tokio::select! {
                Some(ended) = self.scripts.join_next(), if !self.scripts.is_empty() => {
                    pause = LOOK.0;
                    self.take(ended?.into_iter().collect()).await?;
                }
                _ = terminate.recv() => {
                    // The DAG's job was held or vacated, or its machine is shutting down. Its nodes
                    // keep running.
                    let own = self.queue.first_job(self.args.id).await;
                    if is_job && own.is_none_or(|job| job.state != "removed") {
                        return Ok(None);
                    }
                    self.take(vec![Input::Stop]).await?;
                }
                _ = interrupt.recv() => self.take(vec![Input::Stop]).await?,
                _ = telling.tick() => {
                    self.reports.status(&self.manager, &self.active, false)?;
                    self.show().await;
                }
                () = tokio::time::sleep(pause) => {
                    let news = self.look().await?;
                    pause = if news.is_empty() { (pause * 5 / 4).min(LOOK.1) } else { LOOK.0 };
                    self.take(news).await?;
                }
            }
        }
    }

    /// The inputs that follow from the creation or removal of the halt file.
    fn halt_inputs(&mut self) -> Vec<Input> {
        let is_halted = self.args.path(".halt").exists();
        let mut inputs = Vec::new();
        if is_halted != self.manager.is_halted() {
            inputs.push(if is_halted {
                Input::Halt
            } else {
                Input::Resume
            });
        }
        if is_halted {
            let nodes = &self.manager.graph.nodes;
            self.to_submit.retain(|at| {
                let is_deferred = nodes[*at].part == Part::Job;
                inputs.extend(is_deferred.then_some(Input::Deferred(*at)));
                !is_deferred
            });
        }
        inputs
    }

    /// Journals the inputs and executes the resulting actions.
    async fn take(&mut self, news: Vec<Input>) -> anyhow::Result<()> {
        // The halt comes first: the job or script that just ended may have created the file.
        let inputs = [self.halt_inputs(), news].concat();
        if inputs.is_empty() {
            return Ok(());
        }
        for input in &inputs {
            self.journal.note(&self.manager.graph, *input);
            self.reports.happened(&self.manager.graph, *input);
            if let Input::Post(at, code) = *input
                && let Some(cluster) = self.clusters.get(&at)
            {
                self.reports
                    .post_script_ended(&self.manager.graph, at, *cluster, code);
            }
        }
        self.journal.keep()?;
        let mut orders = Vec::new();
        for input in inputs {
            orders.extend(self.manager.take(input));
        }
        // Before the FINAL node, which may read the file or be killed.
        if self.rescue.is_none() && self.manager.needs_rescue() && self.manager.ended().is_none() {
            self.write_rescue()?;
        }
        self.act(orders).await
    }

    fn write_rescue(&mut self) -> anyhow::Result<()> {
        let file = self.args.rescue_base();
        let number = self.rescue.unwrap_or_else(|| rescue::next(&file));
        let name = rescue::name(&file, number);
        if self.rescue.replace(number).is_none() {
            self.journal.rescues(number);
            self.journal.keep()?;
            self.reports
                .log(&format!("Writing Rescue DAG to {name}..."));
            self.output.note(&format!(
                "{name} lists the completed nodes; run the DAG again to finish the rest"
            ));
        }
        let draft = format!("{name}.tmp");
        std::fs::write(&draft, rescue::text(&file, &self.manager))?;
        Ok(std::fs::rename(draft, name)?)
    }

    async fn act(&mut self, orders: Vec<Order>) -> anyhow::Result<()> {
        for order in orders {
            self.reports.ordered(&self.manager, order)?;
            let nodes = &self.manager.graph.nodes;
            match order {
                Order::Jobs(at) => {
                    self.outcomes.remove(&at);
                    self.to_submit.push_back(at);
                }
                Order::Pre(at) => self.script(at, nodes[at].pre.clone(), Some(Input::Pre)),
                Order::Post(at) => self.script(at, nodes[at].post.clone(), Some(Input::Post)),
                Order::Remove(at) => {
                    if let Some(cluster) = self.clusters.get(&at) {
                        self.active.remove(cluster);
                        self.queue.remove(*cluster).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts a node's script. `input` builds the input that reports its exit code.
    fn script(
        &mut self,
        at: usize,
        script: Option<Script>,
        input: Option<fn(usize, i32) -> Input>,
    ) {
        let Some(mut script) = script else {
            return;
        };
        script.line = scripts::filled(&script.line, &self.facts(at));
        let graph = &self.manager.graph;
        let (dir, variables) = (graph.nodes[at].dir.clone(), graph.environment.clone());
        let output = Arc::clone(&self.output);
        self.scripts.spawn(async move {
            let code = scripts::run(&script, &dir, &variables, |what| output.complain(what)).await;
            input.map(|input| input(at, code))
        });
    }

    fn facts(&self, at: usize) -> scripts::Facts {
        let graph = &self.manager.graph;
        let progress = self.manager.progress().get(at).cloned().unwrap_or_default();
        let node = graph.nodes.get(at);
        let parents = node.into_iter().flat_map(|node| &node.parents);
        let parents = parents.filter_map(|parent| graph.nodes.get(*parent));
        let (status, failed) = self.manager.status();
        scripts::Facts {
            name: node.map(|node| node.name.clone()).unwrap_or_default(),
            retry: progress.retry,
            retries: node.map_or(0, |node| node.retries.0),
            value: progress.value.unwrap_or(0),
            pre: progress.pre.unwrap_or(-1),
            cluster: self
                .clusters
                .get(&at)
                .copied()
                .filter(|_| progress.value != Some(nodes::NOT_SUBMITTED)),
            is_pre: progress.stage == Stage::Pre,
            parents: parents.map(|node| node.name.clone()).collect(),
            status,
            failed,
            dag: self.args.id,
            nodes: graph.nodes.len(),
            queued: self.manager.count(&[Stage::Jobs]),
            done: self.manager.count(&[Stage::Done]),
            futile: self.manager.count(&[Stage::Futile]),
            outcome: self.outcomes.get(&at).cloned().unwrap_or_default(),
        }
    }

    fn finish(&mut self, code: i32) -> anyhow::Result<()> {
        self.reports.status(&self.manager, &self.active, true)?;
        if self.manager.needs_rescue() {
            self.write_rescue()?;
        }
        self.reports.end(&self.manager, code)?;
        self.journal.remove()
    }
}
