//! The log and status files of a running DAG, with DAGMan's file names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use tokio::time::Instant;

use super::jobstate::Jobstate;
use super::{Active, Args, status_file};
use crate::client::Output;
use crate::dag::manager::{Input, Manager, Order, Stage};
use crate::dag::{Description, Graph, rescue};

/// The minimum interval between writes of the status file.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Reports {
    file: PathBuf,
    id: u32,
    rescue_read: u32,
    log: File,
    pub(super) jobstate: Jobstate,
    began: Timestamp,
    told: Option<Instant>,
}

pub(super) fn beside(file: &Path, ending: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(ending);
    name.into()
}

fn name(graph: &Graph, at: usize) -> &str {
    graph.nodes.get(at).map_or("?", |node| node.name.as_str())
}

impl Reports {
    pub(super) fn begin(args: &Args, manager: &Manager, rescue_read: u32) -> anyhow::Result<Self> {
        let (graph, id, path) = (&manager.graph, args.id, args.debug_log());
        let log = OpenOptions::new().create(true).append(true).open(&path);
        let log = log.with_context(|| format!("cannot write {}", path.display()))?;
        let mut reports = Self {
            file: args.file.clone(),
            id,
            rescue_read,
            log,
            began: Timestamp::now(),
            told: None,
            jobstate: Jobstate::open(graph)?,
        };
        reports.jobstate.internal(&format!("DAGMAN_STARTED {id}.0"));
        let (pid, n) = (std::process::id(), graph.nodes.len());
        reports.log(&format!(
            "** condor_dagman (CONDOR_DAGMAN) STARTING UP, PID = {pid}"
        ));
        reports.log(&format!("Dag contains {n} total nodes"));
        if let Some(drawing) = &graph.drawing {
            std::fs::write(drawing, drawn(manager))?;
        }
        Ok(reports)
    }

    /// Appends one line to `.dagman.out`. Write errors are ignored.
    pub(super) fn log(&mut self, what: &str) {
        let now = Timestamp::now().to_zoned(TimeZone::system());
        let now = now.strftime("%m/%d/%y %H:%M:%S");
        let _unwritable = self.log.write_all(format!("{now} {what}\n").as_bytes());
    }

    /// Records an action that is about to be executed. If it starts a node, writes the node's
    /// `SAVE_POINT_FILE`.
    pub(super) fn ordered(&mut self, manager: &Manager, order: Order) -> anyhow::Result<()> {
        let graph = &manager.graph;
        let at = match order {
            Order::Pre(at) => at,
            Order::Jobs(at) if graph.nodes[at].pre.is_none() => at,
            Order::Post(at) => {
                self.jobstate.job(graph, at, "POST_SCRIPT_STARTED");
                return Ok(());
            }
            Order::Jobs(_) | Order::Remove(_) => return Ok(()),
        };
        self.jobstate.begins(at);
        if order == Order::Pre(at) {
            self.jobstate.job(graph, at, "PRE_SCRIPT_STARTED");
        }
        if let Some(name) = &graph.nodes[at].save_point
            && manager.progress()[at].retry == 0
        {
            let (path, text) = (
                rescue::save_point(&self.file, name),
                rescue::text(&self.file.to_string_lossy(), manager),
            );
            path.parent().map(std::fs::create_dir_all).transpose()?;
            std::fs::write(beside(&path, ".tmp"), text)?;
            std::fs::rename(beside(&path, ".tmp"), path)?;
        }
        Ok(())
    }

    pub(super) fn submitted(&mut self, graph: &Graph, at: usize, cluster: u32) {
        self.jobstate.belongs(at, cluster);
        self.jobstate.job(graph, at, "SUBMIT");
        let name = name(graph, at);
        self.log(&format!(
            "Submitted node {name}: assigned HTCondor ID ({cluster}.0.0)"
        ));
    }

    pub(super) fn refused(&mut self, graph: &Graph, at: usize, problem: &str, output: &dyn Output) {
        let name = name(graph, at);
        let text = format!("ERROR: node {name} cannot be submitted: {problem}");
        self.log(&text.replace('\n', "; "));
        output.complain(&text);
    }

    pub(super) fn happened(&mut self, graph: &Graph, input: Input) {
        self.jobstate.happened(graph, input);
        let text = match input {
            Input::Provisioned => "The provisioner is ready".to_owned(),
            Input::Pre(at, code) => {
                format!("PRE Script of node {} returned {code}", name(graph, at))
            }
            Input::Post(at, code) => {
                format!("POST Script of node {} returned {code}", name(graph, at))
            }
            Input::Jobs(at, 0) => format!("Node {} job(s) completed successfully", name(graph, at)),
            Input::Jobs(at, code) => {
                format!("Node {} job(s) failed with status {code}", name(graph, at))
            }
            Input::Stop => "Received SIGTERM, removing the jobs of this DAG".to_owned(),
            Input::Halt => format!(
                "DAG is halted because halt file {}.halt exists",
                self.file.display()
            ),
            Input::Resume => "DAG going from halted to not halted".to_owned(),
            Input::Deferred(_) => return,
        };
        self.log(&text);
    }

    /// Adds event 016 to the log of the nodes.
    pub(super) fn post_script_ended(&self, graph: &Graph, at: usize, cluster: u32, code: i32) {
        let now = Timestamp::now().to_zoned(TimeZone::system());
        let how = match code {
            0.. => format!("(1) Normal termination (return value {code})"),
            _ => format!("(0) Abnormal termination (signal {})", code.unsigned_abs()),
        };
        let text = format!(
            "016 ({cluster:03}.000.000) {} POST Script terminated.\n\t{how}\n    DAG Node: {}\n...\n",
            now.strftime("%Y-%m-%d %H:%M:%S"),
            name(graph, at)
        );
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(beside(&self.file, ".nodes.log"));
        let _unwritable = log.and_then(|mut log| log.write_all(text.as_bytes()));
    }

    /// Updates `NODE_STATUS_FILE` and `DOT … UPDATE`.
    pub(super) fn status(
        &mut self,
        manager: &Manager,
        active: &BTreeMap<u32, Active>,
        is_last: bool,
    ) -> anyhow::Result<()> {
        if !is_last
            && self
                .told
                .is_some_and(|told| told.elapsed() < STATUS_INTERVAL)
        {
            return Ok(());
        }
        self.told = Some(Instant::now());
        let graph = &manager.graph;
        if let Some(drawing) = graph.drawing.as_ref().filter(|_| graph.updates_drawing) {
            std::fs::write(drawing, drawn(manager))?;
        }
        let Some(file) = &graph.status_file else {
            return Ok(());
        };
        let next = (!is_last).then_some(STATUS_INTERVAL);
        let text = status_file::text(&self.file, manager, active, next);
        let draft = format!("{file}.tmp");
        std::fs::write(&draft, text)?;
        Ok(std::fs::rename(draft, file)?)
    }

    /// Writes the last line of the log and the metrics file of the whole run.
    pub(super) fn end(&mut self, manager: &Manager, code: i32) -> anyhow::Result<()> {
        // By whether the node is a sub-DAG: how many there are, succeeded and failed.
        let mut counts = [[0_usize; 3]; 2];
        for (node, progress) in manager.graph.nodes.iter().zip(manager.progress()) {
            let is_dag = matches!(node.description, Description::Graph(_));
            let [all, succeeded, failed] = &mut counts[usize::from(is_dag)];
            *all += 1;
            *succeeded += usize::from(progress.stage == Stage::Done);
            *failed += usize::from(progress.stage == Stage::Failed);
        }
        let ([jobs, dags], now) = (counts, Timestamp::now());
        let metrics = serde_json::json!({
            "client": "condor_dagman",
            "type": "metrics",
            "start_time": self.began.as_second(),
            "end_time": now.as_second(),
            "duration": now.duration_since(self.began).as_secs_f64(),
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
            "total_jobs_run": manager.count(&[Stage::Done, Stage::Failed]),
            "DagStatus": manager.status().0,
            "dag_status": manager.status().0,
        });
        std::fs::write(beside(&self.file, ".metrics"), format!("{metrics:#}\n"))?;
        self.jobstate.internal(&format!("DAGMAN_FINISHED {code}"));
        let pid = std::process::id();
        self.log(&format!(
            "**** condor_dagman (condor_DAGMAN) pid {pid} EXITING WITH STATUS {code}"
        ));
        Ok(())
    }
}

/// The DAG in Graphviz `dot` format.
fn drawn(manager: &Manager) -> String {
    let graph = &manager.graph;
    let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\\\""));
    let mut text = "digraph DAG {\n".to_owned();
    for (node, progress) in graph.nodes.iter().zip(manager.progress()) {
        let (state, style) = match progress.stage {
            Stage::Waits | Stage::Ready | Stage::Submittable => ("I", ""),
            Stage::Pre => ("Pre", " style=dotted"),
            Stage::Jobs => ("R", " peripheries=2"),
            Stage::Postable | Stage::Post => ("Post", " style=dotted"),
            Stage::Done => ("Done", " style=bold"),
            Stage::Failed | Stage::Futile => ("E", ""),
        };
        let (name, label) = (
            quoted(&node.name),
            quoted(&format!("{} ({state})", node.name)),
        );
        let _infallible = writeln!(text, "    {name} [shape=ellipse label={label}{style}];");
    }
    for node in &graph.nodes {
        for child in node.children.iter().filter_map(|at| graph.nodes.get(*at)) {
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
