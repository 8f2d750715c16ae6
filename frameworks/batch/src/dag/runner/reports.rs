//! The log and status files of a running DAG, with DAGMan's file names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use allotment_files::internal::{FileMode, replace_unsynced};
use anyhow::Context as _;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tokio::time::Instant;

use super::jobstate::JobstateLog;
use super::{ActiveDagNode, DagRunOptions, status_file};
use crate::dag::manager::{DagAction, DagInput, DagManager, DagNodeStage};
use crate::dag::{Dag, DagNodeDescription, rescue};
use crate::internal::client::CommandOutput;

/// The minimum interval between writes of the status file.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct DagReports {
    file: PathBuf,
    id: u32,
    rescue_read: u32,
    log: File,
    pub(super) jobstate: JobstateLog,
    started_at: Timestamp,
    status_written_at: Option<Instant>,
}

pub(super) fn with_suffix(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

fn name(graph: &Dag, node_index: usize) -> &str {
    graph
        .nodes
        .get(node_index)
        .map_or("?", |node| node.name.as_str())
}

impl DagReports {
    pub(super) fn open(
        args: &DagRunOptions,
        manager: &DagManager,
        rescue_read: u32,
    ) -> anyhow::Result<Self> {
        let (graph, id, path) = (&manager.graph, args.id, args.debug_log());
        let log = OpenOptions::new().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot write {}", path.display()))?;
        let mut reports = Self {
            file: args.file.clone(),
            id,
            rescue_read,
            log,
            started_at: Timestamp::now(),
            status_written_at: None,
            jobstate: JobstateLog::open(graph)?,
        };
        reports
            .jobstate
            .log_dag_event(&format!("DAGMAN_STARTED {id}.0"));
        let (pid, n) = (std::process::id(), graph.nodes.len());
        reports.log(&format!(
            "** condor_dagman (CONDOR_DAGMAN) STARTING UP, PID = {pid}"
        ));
        reports.log(&format!("Dag contains {n} total nodes"));
        if let Some(dot_file) = &graph.dot_file {
            std::fs::write(dot_file, dot_text(manager))?;
        }
        Ok(reports)
    }

    /// Appends one line to `.dagman.out`. Write errors are ignored.
    pub(super) fn log(&mut self, message: &str) {
        let now = Timestamp::now().to_zoned(TimeZone::system());
        let now = now.strftime("%m/%d/%y %H:%M:%S");
        let _unwritable = self.log.write_all(format!("{now} {message}\n").as_bytes());
    }

    /// Records an action that is about to be executed. If it starts a node, writes the node's
    /// `SAVE_POINT_FILE`.
    pub(super) fn on_action(
        &mut self,
        manager: &DagManager,
        action: DagAction,
    ) -> anyhow::Result<()> {
        let graph = &manager.graph;
        let node_index = match action {
            DagAction::Pre(node_index) => node_index,
            DagAction::Jobs(node_index) if graph.nodes[node_index].pre.is_none() => node_index,
            DagAction::Post(node_index) => {
                self.jobstate
                    .log_job_event(graph, node_index, "POST_SCRIPT_STARTED");
                return Ok(());
            }
            DagAction::Jobs(_) | DagAction::Remove(_) => return Ok(()),
        };
        self.jobstate.start_attempt(node_index);
        if action == DagAction::Pre(node_index) {
            self.jobstate
                .log_job_event(graph, node_index, "PRE_SCRIPT_STARTED");
        }
        if let Some(name) = &graph.nodes[node_index].save_point
            && manager.progress()[node_index].retry == 0
        {
            let (path, text) = (
                rescue::save_point(&self.file, name),
                rescue::text(&self.file.to_string_lossy(), manager),
            );
            path.parent().map(std::fs::create_dir_all).transpose()?;
            replace_unsynced(&path, text.as_bytes(), FileMode::Umask)?;
        }
        Ok(())
    }

    pub(super) fn submitted(&mut self, graph: &Dag, node_index: usize, cluster: u32) {
        self.jobstate.set_cluster(node_index, cluster);
        self.jobstate.log_job_event(graph, node_index, "SUBMIT");
        let name = name(graph, node_index);
        self.log(&format!(
            "Submitted node {name}: assigned HTCondor ID ({cluster}.0.0)"
        ));
    }

    pub(super) fn submission_failed(
        &mut self,
        graph: &Dag,
        node_index: usize,
        problem: &str,
        output: &dyn CommandOutput,
    ) {
        let name = name(graph, node_index);
        let text = format!("ERROR: node {name} cannot be submitted: {problem}");
        self.log(&text.replace('\n', "; "));
        output.print_error(&text);
    }

    pub(super) fn on_input(&mut self, graph: &Dag, input: DagInput) {
        self.jobstate.log_input(graph, input);
        let text = match input {
            DagInput::Provisioned => "The provisioner is ready".to_owned(),
            DagInput::Pre(node_index, code) => {
                format!(
                    "PRE Script of node {} returned {code}",
                    name(graph, node_index)
                )
            }
            DagInput::Post(node_index, code) => {
                format!(
                    "POST Script of node {} returned {code}",
                    name(graph, node_index)
                )
            }
            DagInput::Jobs(node_index, 0) => {
                format!(
                    "Node {} job(s) completed successfully",
                    name(graph, node_index)
                )
            }
            DagInput::Jobs(node_index, code) => {
                format!(
                    "Node {} job(s) failed with status {code}",
                    name(graph, node_index)
                )
            }
            DagInput::Stop => "Received SIGTERM, removing the jobs of this DAG".to_owned(),
            DagInput::Halt => format!(
                "DAG is halted because halt file {}.halt exists",
                self.file.display()
            ),
            DagInput::Resume => "DAG going from halted to not halted".to_owned(),
            DagInput::Deferred(_) => return,
        };
        self.log(&text);
    }

    /// Adds event 016 to the log of the nodes.
    pub(super) fn post_script_ended(
        &self,
        graph: &Dag,
        node_index: usize,
        cluster: u32,
        code: i32,
    ) {
        let now = Timestamp::now().to_zoned(TimeZone::system());
        let termination = match code {
            0.. => format!("(1) Normal termination (return value {code})"),
            _ => format!("(0) Abnormal termination (signal {})", code.unsigned_abs()),
        };
        let text = format!(
            "016 ({cluster:03}.000.000) {} POST Script terminated.\n\t{termination}\n    DAG Node: {}\n...\n",
            now.strftime("%Y-%m-%d %H:%M:%S"),
            name(graph, node_index)
        );
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(with_suffix(&self.file, ".nodes.log"));
        let _unwritable = log.and_then(|mut log| log.write_all(text.as_bytes()));
    }

    /// Updates `NODE_STATUS_FILE` and `DOT … UPDATE`.
    pub(super) fn write_status(
        &mut self,
        manager: &DagManager,
        active: &BTreeMap<u32, ActiveDagNode>,
        is_last: bool,
    ) -> anyhow::Result<()> {
        if !is_last
            && self
                .status_written_at
                .is_some_and(|written_at| written_at.elapsed() < STATUS_INTERVAL)
        {
            return Ok(());
        }
        self.status_written_at = Some(Instant::now());
        let graph = &manager.graph;
        if let Some(dot_file) = graph.dot_file.as_ref().filter(|_| graph.updates_dot_file) {
            std::fs::write(dot_file, dot_text(manager))?;
        }
        let Some(file) = &graph.status_file else {
            return Ok(());
        };
        let next = (!is_last).then_some(STATUS_INTERVAL);
        let text = status_file::text(&self.file, manager, active, next);
        Ok(replace_unsynced(
            file.as_ref(),
            text.as_bytes(),
            FileMode::Umask,
        )?)
    }

    /// Writes the last line of the log and the metrics file of the whole run.
    pub(super) fn write_summary(&mut self, manager: &DagManager, code: i32) -> anyhow::Result<()> {
        // By whether the node is a sub-DAG: how many there are, succeeded and failed.
        let mut counts = [[0_usize; 3]; 2];
        for (node, progress) in manager.graph.nodes.iter().zip(manager.progress()) {
            let is_dag = matches!(node.description, DagNodeDescription::SubDag(_));
            let [total, succeeded, failed] = &mut counts[usize::from(is_dag)];
            *total += 1;
            *succeeded += usize::from(progress.stage == DagNodeStage::Done);
            *failed += usize::from(progress.stage == DagNodeStage::Failed);
        }
        let ([jobs, dags], now) = (counts, Timestamp::now());
        let metrics = serde_json::json!({
            "client": "condor_dagman",
            "type": "metrics",
            "start_time": self.started_at.as_second(),
            "end_time": now.as_second(),
            "duration": now.duration_since(self.started_at).as_secs_f64(),
            "exitcode": code,
            "dagman_id": self.id.to_string(),
            "rescue_dag_number": self.rescue_read,
            "jobs": jobs[0],
            "jobs_succeeded": jobs[1],
            "jobs_failed": jobs[2],
            "dag_jobs": dags[0],
            "dag_jobs_succeeded": dags[1],
            "dag_jobs_failed": dags[2],
            "total_jobs": manager.graph.nodes.len(),
            "total_jobs_run": manager.count(&[DagNodeStage::Done, DagNodeStage::Failed]),
            "DagStatus": manager.status().0,
            "dag_status": manager.status().0,
        });
        std::fs::write(
            with_suffix(&self.file, ".metrics"),
            format!("{metrics:#}\n"),
        )?;
        self.jobstate
            .log_dag_event(&format!("DAGMAN_FINISHED {code}"));
        let pid = std::process::id();
        self.log(&format!(
            "**** condor_dagman (condor_DAGMAN) pid {pid} EXITING WITH STATUS {code}"
        ));
        Ok(())
    }
}

/// The DAG in Graphviz `dot` format.
fn dot_text(manager: &DagManager) -> String {
    let graph = &manager.graph;
    let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\\\""));
    let mut text = "digraph DAG {\n".to_owned();
    for (node, progress) in graph.nodes.iter().zip(manager.progress()) {
        let (state, style) = match progress.stage {
            DagNodeStage::Waiting | DagNodeStage::Ready | DagNodeStage::Submittable => ("I", ""),
            DagNodeStage::Pre => ("Pre", " style=dotted"),
            DagNodeStage::Jobs => ("R", " peripheries=2"),
            DagNodeStage::Postable | DagNodeStage::Post => ("Post", " style=dotted"),
            DagNodeStage::Done => ("Done", " style=bold"),
            DagNodeStage::Failed | DagNodeStage::Futile => ("E", ""),
        };
        let (name, label) = (
            quoted(&node.name),
            quoted(&format!("{} ({state})", node.name)),
        );
        let _infallible = writeln!(text, "    {name} [shape=ellipse label={label}{style}];");
    }
    for node in &graph.nodes {
        for child in node
            .children
            .iter()
            .filter_map(|node_index| graph.nodes.get(*node_index))
        {
            let _infallible = writeln!(
                text,
                "    {} -> {};",
                quoted(&node.name),
                quoted(&child.name)
            );
        }
    }
    text + "}\n"
}
