//! Runs a DAG, as DAGMan does.
//!
//! - this file: the loop around [`DagManager`], which makes the decisions. `journal`: its inputs,
//!   persisted before they take effect.
//! - `nodes`: submits a node's jobs. `scripts`: PRE and POST scripts, which run locally.
//! - `start`: recovery from earlier runs. `queue`: calls to the queue. `watch`: polls the jobs.
//! - `reports`, `jobstate`, `status_file`: log and status files. `progress`: progress reports to
//!   the queue.
//! - `submission`: the submit file of a job that runs a DAG.

mod jobstate;
mod journal;
mod nodes;
mod progress;
mod queue;
mod reports;
mod scripts;
mod start;
mod status_file;
mod submission;
mod watch;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use allotment_files::internal::{FileMode, replace_unsynced};
use allotment_proto::internal::allot::JobView;
use anyhow::Context as _;
use futures_util::future::LocalBoxFuture;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::dag::manager::{DagAction, DagInput, DagManager, DagNodeStage};
use crate::dag::{DagNodeKind, DagScript, rescue};
use crate::internal::client::{CommandOutput, Connect, user};
pub(crate) use journal::{DagJournal, DagJournalEntry};
use progress::ReportedDagState;
use queue::DagQueueClient;
use reports::DagReports;
use start::DagStartState;
pub(crate) use start::{SCRIPTS_MAX, check};
pub(crate) use submission::{dag_submit_file, is_runner};
use watch::{ActiveDagNode, NodeJobsOutcome, NodeSubmission};

/// The DAG to run and its options. Where a limit is `None`, the DAGMan settings apply.
#[derive(Debug, Clone)]
pub struct DagRunOptions {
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

impl DagRunOptions {
    /// The path of the DAG file with a suffix, such as `.halt`.
    pub(crate) fn path(&self, suffix: &str) -> PathBuf {
        reports::with_suffix(&self.file, suffix)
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

/// The minimum interval between polls of the queue.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// The maximum interval, which is reached while nothing changes.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The exit code that makes the DAG's job run again.
const INTERRUPTED: u8 = 143;

/// The driver of a `DagManager`: it journals the inputs and executes the actions.
struct DagRunner<'a> {
    queue: DagQueueClient<'a>,
    output: Arc<dyn CommandOutput>,
    owner: String,
    /// The job that runs the DAG. Nodes inherit its batch name, priority and accounting group.
    own_job: Option<JobView>,
    manager: DagManager,
    journal: DagJournal,
    reports: DagReports,
    args: DagRunOptions,
    active: BTreeMap<u32, ActiveDagNode>,
    /// The cluster of each node's latest submission.
    clusters: BTreeMap<usize, u32>,
    /// For each node with a POST script, the outcome of its latest jobs.
    outcomes: BTreeMap<usize, NodeJobsOutcome>,
    to_submit: VecDeque<usize>,
    scripts: JoinSet<Option<DagInput>>,
    /// The history position at which the next poll starts.
    history_cursor: u64,
    /// The last known number of the DAG's idle jobs.
    n_idle: usize,
    reported: ReportedDagState,
    /// The number of the rescue file that this run writes.
    rescue: Option<u32>,
}

/// Runs the DAG to its end and returns its exit code.
pub fn run(
    ctx: &dyn Connect,
    output: Arc<dyn CommandOutput>,
    args: DagRunOptions,
) -> LocalBoxFuture<'_, anyhow::Result<ExitCode>> {
    Box::pin(run_dag(ctx, output, args))
}

async fn run_dag(
    ctx: &dyn Connect,
    output: Arc<dyn CommandOutput>,
    mut args: DagRunOptions,
) -> anyhow::Result<ExitCode> {
    let is_job = args.id != 0;
    let (journal, entries) = DagJournal::open(&args.file, args.force)?;
    let is_replay = !entries.is_empty();
    let rescue = entries.iter().find_map(DagJournalEntry::rescue);
    let DagStartState {
        manager,
        actions,
        clusters,
        in_flight,
        rescue_read,
    } = start::replay(&args, entries)?;
    for warning in &manager.graph.warnings {
        output.note(warning);
    }
    let mut queue = DagQueueClient::connect(ctx, &*output, is_job).await?;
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
        // For a job, `condor_submit_dag` has removed the old halt file, so one that exists now is
        // meant for this run.
        if !is_job {
            remove_if_present(&args.path(".halt"))?;
        }
    }
    let mut reports = DagReports::open(&args, &manager, rescue_read)?;
    if is_replay {
        reports.log("Running in RECOVERY mode...");
    }
    let mut runner = DagRunner {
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
        history_cursor: 0,
        n_idle: 0,
        reported: ReportedDagState::default(),
        rescue,
    };
    runner.skip_history().await?;
    runner.recover_outcomes(&actions).await?;
    runner.execute(actions).await?;
    runner.recover_submissions(in_flight).await?;
    let Some(code) = runner.run_until_ended(is_job).await? else {
        return Ok(ExitCode::from(INTERRUPTED));
    };
    runner.report_progress().await;
    runner.finish(code)?;
    Ok(ExitCode::from(u8::try_from(code).unwrap_or(1)))
}

impl DagRunner<'_> {
    /// Runs until the DAG ends and returns its exit code, or `None` if the DAG's job was
    /// interrupted and will resume later.
    async fn run_until_ended(&mut self, is_job: bool) -> anyhow::Result<Option<i32>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut report_timer = tokio::time::interval(REPORT_INTERVAL);
        report_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pause = POLL_INTERVAL_MIN;
        // Applies a halt file before the first submission.
        self.handle_inputs(Vec::new()).await?;
        loop {
            self.submit().await?;
            if let Some(code) = self.manager.exit_code() {
                return Ok(Some(code));
            }
            tokio::select! {
                Some(ended) = self.scripts.join_next(), if !self.scripts.is_empty() => {
                    pause = POLL_INTERVAL_MIN;
                    self.handle_inputs(ended?.into_iter().collect()).await?;
                }
                _ = terminate.recv() => {
                    // The DAG's job was held or vacated, or its machine is shutting down. Its nodes
                    // keep running.
                    let own = self.queue.first_job(self.args.id).await;
                    if is_job && own.is_none_or(|job| job.state != "removed") {
                        return Ok(None);
                    }
                    self.handle_inputs(vec![DagInput::Stop]).await?;
                }
                _ = interrupt.recv() => self.handle_inputs(vec![DagInput::Stop]).await?,
                _ = report_timer.tick() => {
                    self.reports.write_status(&self.manager, &self.active, false)?;
                    self.report_progress().await;
                }
                () = tokio::time::sleep(pause) => {
                    let new_inputs = self.poll().await?;
                    pause = if new_inputs.is_empty() {
                        (pause * 5 / 4).min(POLL_INTERVAL_MAX)
                    } else {
                        POLL_INTERVAL_MIN
                    };
                    self.handle_inputs(new_inputs).await?;
                }
            }
        }
    }

    /// The inputs that follow from the creation or removal of the halt file.
    fn halt_inputs(&mut self) -> Vec<DagInput> {
        let is_halted = self.args.path(".halt").exists();
        let mut inputs = Vec::new();
        if is_halted != self.manager.is_halted() {
            inputs.push(if is_halted {
                DagInput::Halt
            } else {
                DagInput::Resume
            });
        }
        if is_halted {
            let nodes = &self.manager.graph.nodes;
            self.to_submit.retain(|node_index| {
                let is_deferred = nodes[*node_index].kind == DagNodeKind::Job;
                inputs.extend(is_deferred.then_some(DagInput::Deferred(*node_index)));
                !is_deferred
            });
        }
        inputs
    }

    /// Journals the inputs and executes the resulting actions.
    async fn handle_inputs(&mut self, new_inputs: Vec<DagInput>) -> anyhow::Result<()> {
        // The halt comes first: the job or script that just ended may have created the file.
        let inputs = [self.halt_inputs(), new_inputs].concat();
        if inputs.is_empty() {
            return Ok(());
        }
        for input in &inputs {
            self.journal.record_input(&self.manager.graph, *input);
            self.reports.on_input(&self.manager.graph, *input);
            if let DagInput::Post(node_index, code) = *input
                && let Some(cluster) = self.clusters.get(&node_index)
            {
                self.reports
                    .post_script_ended(&self.manager.graph, node_index, *cluster, code);
            }
        }
        self.journal.sync()?;
        let mut actions = Vec::new();
        for input in inputs {
            actions.extend(self.manager.step(input));
        }
        // Write the rescue file before the FINAL node runs, which may read it or be killed.
        if self.rescue.is_none()
            && self.manager.needs_rescue()
            && self.manager.exit_code().is_none()
        {
            self.write_rescue()?;
        }
        self.execute(actions).await
    }

    fn write_rescue(&mut self) -> anyhow::Result<()> {
        let file = self.args.rescue_base();
        let number = self.rescue.unwrap_or_else(|| rescue::next(&file));
        let name = rescue::name(&file, number);
        if self.rescue.replace(number).is_none() {
            self.journal.record_rescue(number);
            self.journal.sync()?;
            self.reports
                .log(&format!("Writing Rescue DAG to {name}..."));
            self.output.note(&format!(
                "{name} lists the completed nodes; run the DAG again to finish the rest"
            ));
        }
        let text = rescue::text(&file, &self.manager);
        Ok(replace_unsynced(
            name.as_ref(),
            text.as_bytes(),
            FileMode::Umask,
        )?)
    }

    async fn execute(&mut self, actions: Vec<DagAction>) -> anyhow::Result<()> {
        for action in actions {
            self.reports.on_action(&self.manager, action)?;
            let nodes = &self.manager.graph.nodes;
            match action {
                DagAction::Jobs(node_index) => {
                    self.outcomes.remove(&node_index);
                    self.to_submit.push_back(node_index);
                }
                DagAction::Pre(node_index) => self.start_script(
                    node_index,
                    nodes[node_index].pre.clone(),
                    Some(DagInput::Pre),
                ),
                DagAction::Post(node_index) => self.start_script(
                    node_index,
                    nodes[node_index].post.clone(),
                    Some(DagInput::Post),
                ),
                DagAction::Remove(node_index) => {
                    if let Some(cluster) = self.clusters.get(&node_index) {
                        self.active.remove(cluster);
                        self.queue.remove(*cluster).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts a node's script. `input` builds the input that reports its exit code.
    fn start_script(
        &mut self,
        node_index: usize,
        script: Option<DagScript>,
        input: Option<fn(usize, i32) -> DagInput>,
    ) {
        let Some(mut script) = script else {
            return;
        };
        script.line = scripts::expand_macros(&script.line, &self.script_context(node_index));
        let graph = &self.manager.graph;
        let (dir, variables) = (
            graph.nodes[node_index].dir.clone(),
            graph.environment.clone(),
        );
        let output = Arc::clone(&self.output);
        self.scripts.spawn(async move {
            let code = scripts::run(&script, &dir, &variables, |message| {
                output.print_error(message)
            })
            .await;
            input.map(|input| input(node_index, code))
        });
    }

    fn script_context(&self, node_index: usize) -> scripts::DagScriptContext {
        let graph = &self.manager.graph;
        let progress = self
            .manager
            .progress()
            .get(node_index)
            .cloned()
            .unwrap_or_default();
        let node = graph.nodes.get(node_index);
        let parents = node.into_iter().flat_map(|node| &node.parents);
        let parents = parents.filter_map(|parent| graph.nodes.get(*parent));
        let (status, failed) = self.manager.status();
        scripts::DagScriptContext {
            name: node.map(|node| node.name.clone()).unwrap_or_default(),
            retry: progress.retry,
            retries: node.map_or(0, |node| node.retries.0),
            value: progress.value.unwrap_or(0),
            pre: progress.pre.unwrap_or(-1),
            cluster: self
                .clusters
                .get(&node_index)
                .copied()
                .filter(|_| progress.value != Some(nodes::NOT_SUBMITTED)),
            is_pre: progress.stage == DagNodeStage::Pre,
            parents: parents.map(|node| node.name.clone()).collect(),
            status,
            failed,
            dag: self.args.id,
            nodes: graph.nodes.len(),
            queued: self.manager.count(&[DagNodeStage::Jobs]),
            done: self.manager.count(&[DagNodeStage::Done]),
            futile: self.manager.count(&[DagNodeStage::Futile]),
            outcome: self.outcomes.get(&node_index).cloned().unwrap_or_default(),
        }
    }

    fn finish(&mut self, code: i32) -> anyhow::Result<()> {
        self.reports
            .write_status(&self.manager, &self.active, true)?;
        if self.manager.needs_rescue() {
            self.write_rescue()?;
        }
        self.reports.write_summary(&self.manager, code)?;
        self.journal.remove()
    }
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::DagRunOptions as Args;
