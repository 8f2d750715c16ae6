//! The text of a `NODE_STATUS_FILE`: one ad for the DAG, one for each node and one at the end.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use allotment_classads::AdValue;
use jiff::Timestamp;

use super::ActiveDagNode;
use crate::dag::manager::{DagManager, DagNodeStage};

/// DAGMan's number for a stage, followed by its name in a comment.
const fn status(stage: DagNodeStage) -> &'static str {
    match stage {
        DagNodeStage::Waiting => "0; /* \"STATUS_NOT_READY\" */",
        DagNodeStage::Ready | DagNodeStage::Submittable => "1; /* \"STATUS_READY\" */",
        DagNodeStage::Pre => "2; /* \"STATUS_PRERUN\" */",
        DagNodeStage::Jobs => "3; /* \"STATUS_SUBMITTED\" */",
        DagNodeStage::Postable | DagNodeStage::Post => "4; /* \"STATUS_POSTRUN\" */",
        DagNodeStage::Done => "5; /* \"STATUS_DONE\" */",
        DagNodeStage::Failed => "6; /* \"STATUS_ERROR\" */",
        DagNodeStage::Futile => "7; /* \"STATUS_FUTILE\" */",
    }
}

/// `next` is the time until the next update, if there is one.
pub(super) fn text(
    file: &Path,
    manager: &DagManager,
    active: &BTreeMap<u32, ActiveDagNode>,
    next: Option<Duration>,
) -> String {
    let quoted = |text: &str| AdValue::Text(text.into());
    let now = Timestamp::now().as_second();
    let dag_status = match manager.exit_code() {
        None => "3; /* \"STATUS_SUBMITTED ()\" */",
        Some(0) => "5; /* \"STATUS_DONE (success)\" */",
        Some(_) => "6; /* \"STATUS_ERROR (failed)\" */",
    };
    let mut text = format!(
        "[\n  Type = \"DagStatus\";\n  DagFiles = {{\n    {}\n  }};\n  Timestamp = {now};\n  \
         DagStatus = {dag_status}\n  NodesTotal = {};\n",
        quoted(&file.to_string_lossy()),
        manager.graph.nodes.len(),
    );
    for (name, stages) in [
        ("Done", &[DagNodeStage::Done][..]),
        ("Pre", &[DagNodeStage::Pre]),
        ("Queued", &[DagNodeStage::Jobs]),
        ("Post", &[DagNodeStage::Postable, DagNodeStage::Post]),
        ("Ready", &[DagNodeStage::Ready, DagNodeStage::Submittable]),
        ("Unready", &[DagNodeStage::Waiting]),
        ("Futile", &[DagNodeStage::Futile]),
        ("Failed", &[DagNodeStage::Failed]),
    ] {
        let _infallible = writeln!(text, "  Nodes{name} = {};", manager.count(stages));
    }
    let held: u32 = active.values().map(|jobs| jobs.held).sum();
    let idle: u32 = active.values().map(|jobs| jobs.idle + jobs.held).sum();
    let _infallible = writeln!(
        text,
        "  JobProcsHeld = {held};\n  JobProcsIdle = {idle}; /* includes held */\n]"
    );
    let by_node: BTreeMap<usize, &ActiveDagNode> = active
        .values()
        .map(|jobs| (jobs.node_index, jobs))
        .collect();
    let nodes = manager.graph.nodes.iter().zip(manager.progress());
    for (node_index, (node, progress)) in nodes.enumerate() {
        let jobs = by_node.get(&node_index);
        let details = match (progress.stage, progress.pre, progress.value) {
            (DagNodeStage::Futile, ..) => "Had an ancestor node fail".to_owned(),
            (DagNodeStage::Failed, Some(code), _) if code != 0 => {
                format!("PRE Script failed with status {code}")
            }
            (DagNodeStage::Failed, ..) if node.post.is_some() => "POST Script failed".to_owned(),
            (DagNodeStage::Failed, _, Some(code)) => format!("Job failed with status {code}"),
            _ => String::new(),
        };
        let _infallible = writeln!(
            text,
            "[\n  Type = \"NodeStatus\";\n  Node = {};\n  NodeStatus = {}\n  \
             StatusDetails = \"{details}\";\n  RetryCount = {};\n  JobProcsQueued = {};\n  \
             JobProcsHeld = {};\n]",
            quoted(&node.name),
            status(progress.stage),
            progress.retry,
            jobs.map_or(0, |jobs| jobs.n_queued()),
            jobs.map_or(0, |jobs| jobs.held),
        );
    }
    let next = next.map_or(0, |interval| now + interval.as_secs().cast_signed());
    let _infallible = writeln!(
        text,
        "[\n  Type = \"StatusEnd\";\n  EndTime = {now};\n  NextUpdate = {next};\n]"
    );
    text
}
