//! Reports a DAG's progress to the queue, where users can view it.

use allotment_proto::allot::{
    DagNodeView, DagView, EditJobsRequest, JobSpec, JobVariable, JobVariables, ReportDagRequest,
};

use super::Driver;
use super::queue::all_of;
use crate::dag::manager::Stage;

/// The state that was last reported to the queue.
#[derive(Debug, Default)]
pub(super) struct Shown {
    /// Each node's stage, cluster and retries. Empty if the queue knows nothing.
    nodes: Vec<(Stage, Option<u32>, u32)>,
    /// The DAG is too large for one message.
    is_hopeless: bool,
    /// The `DAG_` attributes in the ad of the DAG's job.
    attributes: Vec<JobVariable>,
}

/// DAGMan's node counts, and the stages that each includes.
const NODE_COUNTS: [(&str, &[Stage]); 8] = [
    ("NodesDone", &[Stage::Done]),
    ("NodesFailed", &[Stage::Failed]),
    ("NodesFutile", &[Stage::Futile]),
    ("NodesPostrun", &[Stage::Postable, Stage::Post]),
    ("NodesPrerun", &[Stage::Pre]),
    ("NodesQueued", &[Stage::Jobs]),
    ("NodesReady", &[Stage::Ready, Stage::Submittable]),
    ("NodesUnready", &[Stage::Waits]),
];

const fn word(stage: Stage) -> &'static str {
    match stage {
        Stage::Waits => "waiting",
        Stage::Ready | Stage::Submittable => "ready",
        Stage::Pre => "pre",
        Stage::Jobs => "submitted",
        Stage::Postable | Stage::Post => "post",
        Stage::Done => "done",
        Stage::Failed => "failed",
        Stage::Futile => "futile",
    }
}

impl Driver<'_> {
    /// Reports the changes. The DAG continues even if this fails.
    pub(super) async fn show(&mut self) {
        self.update_ad().await;
        self.report().await;
        // A restarted queue accepts only a full report. Send it now, because this may be the last
        // report.
        if self.shown.nodes.is_empty() {
            self.report().await;
        }
    }

    /// Keeps DAGMan's progress attributes in the ad of the DAG's job.
    async fn update_ad(&mut self) {
        if self.own_job.is_none() {
            return;
        }
        let manager = &self.manager;
        let items = NODE_COUNTS
            .iter()
            .map(|(name, stages)| (*name, manager.count(stages)))
            .chain([
                ("NodesTotal", manager.graph.nodes.len()),
                ("Status", manager.status().0 as usize),
            ]);
        let items = items.map(|(name, value)| JobVariable {
            name: format!("DAG_{name}"),
            value: value.to_string(),
        });
        let items: Vec<JobVariable> = items.collect();
        if items == self.shown.attributes {
            return;
        }
        let request = EditJobsRequest {
            selection: all_of(self.args.id),
            changes: JobSpec {
                attributes: Some(JobVariables {
                    items: items.clone(),
                }),
                ..JobSpec::default()
            },
        };
        if self.queue.batch.client.edit_jobs(request).await.is_ok() {
            self.shown.attributes = items;
        }
    }

    async fn report(&mut self) {
        if self.shown.is_hopeless {
            return;
        }
        let before = std::mem::take(&mut self.shown.nodes);
        let (whole, mut now, mut nodes) = (before.is_empty(), Vec::new(), Vec::new());
        for ((at, progress), index) in self.manager.progress().iter().enumerate().zip(0..) {
            let cluster = self.clusters.get(&at).copied();
            now.push((progress.stage, cluster, progress.retry));
            if before.get(at) == now.last() {
                continue;
            }
            let mut view = DagNodeView {
                index,
                state: word(progress.stage).to_owned(),
                cluster,
                retries: progress.retry,
                ..DagNodeView::default()
            };
            if whole {
                let node = &self.manager.graph.nodes[at];
                view.name.clone_from(&node.name);
                view.parents = node
                    .parents
                    .iter()
                    .filter_map(|at| u32::try_from(*at).ok())
                    .collect();
            }
            nodes.push(view);
        }
        let dag = DagView {
            cluster: self.args.id,
            owner: self.owner.clone(),
            file: self.args.file.display().to_string(),
            exit_code: self.manager.ended(),
            nodes,
        };
        self.shown.is_hopeless =
            prost::Message::encoded_len(&dag) > allotment_proto::MESSAGE_LEN_MAX / 2;
        if !self.shown.is_hopeless
            && self
                .queue
                .batch
                .client
                .report_dag(ReportDagRequest { dag, whole })
                .await
                .is_ok()
        {
            self.shown.nodes = now;
        }
    }
}
