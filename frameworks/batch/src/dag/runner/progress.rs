//! Reports a DAG's progress to the queue, where users can view it.

use allotment_proto::internal::allot::{
    DagNodeView, DagView, EditJobsRequest, JobSpec, JobVariable, JobVariables, ReportDagRequest,
};

use super::DagRunner;
use super::queue::whole_cluster;
use crate::dag::manager::DagNodeStage;
use crate::internal::client::QueueCalls as _;

/// The state that was last reported to the queue.
#[derive(Debug, Default)]
pub(super) struct ReportedDagState {
    /// Each node's stage, cluster and retries. Empty if the queue knows nothing.
    nodes: Vec<(DagNodeStage, Option<u32>, u32)>,
    /// The DAG is too large for one message.
    is_too_large: bool,
    /// The `DAG_` attributes in the ad of the DAG's job.
    attributes: Vec<JobVariable>,
}

/// DAGMan's node counts, and the stages that each includes.
const NODE_COUNTS: [(&str, &[DagNodeStage]); 8] = [
    ("NodesDone", &[DagNodeStage::Done]),
    ("NodesFailed", &[DagNodeStage::Failed]),
    ("NodesFutile", &[DagNodeStage::Futile]),
    (
        "NodesPostrun",
        &[DagNodeStage::Postable, DagNodeStage::Post],
    ),
    ("NodesPrerun", &[DagNodeStage::Pre]),
    ("NodesQueued", &[DagNodeStage::Jobs]),
    (
        "NodesReady",
        &[DagNodeStage::Ready, DagNodeStage::Submittable],
    ),
    ("NodesUnready", &[DagNodeStage::Waiting]),
];

const fn stage_name(stage: DagNodeStage) -> &'static str {
    match stage {
        DagNodeStage::Waiting => "waiting",
        DagNodeStage::Ready | DagNodeStage::Submittable => "ready",
        DagNodeStage::Pre => "pre",
        DagNodeStage::Jobs => "submitted",
        DagNodeStage::Postable | DagNodeStage::Post => "post",
        DagNodeStage::Done => "done",
        DagNodeStage::Failed => "failed",
        DagNodeStage::Futile => "futile",
    }
}

impl DagRunner<'_> {
    /// Reports the changes. The DAG continues even if this fails.
    pub(super) async fn report_progress(&mut self) {
        self.update_ad().await;
        self.report().await;
        // A restarted queue accepts only a full report. Send it now, because this may be the last
        // report.
        if self.reported.nodes.is_empty() {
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
        if items == self.reported.attributes {
            return;
        }
        let request = EditJobsRequest {
            selection: whole_cluster(self.args.id),
            changes: JobSpec {
                attributes: Some(JobVariables {
                    items: items.clone(),
                }),
                ..JobSpec::default()
            },
        };
        if self.queue.batch.queue().edit_jobs(request).await.is_ok() {
            self.reported.attributes = items;
        }
    }

    async fn report(&mut self) {
        if self.reported.is_too_large {
            return;
        }
        let previous = std::mem::take(&mut self.reported.nodes);
        let (is_full_report, mut current, mut nodes) =
            (previous.is_empty(), Vec::new(), Vec::new());
        for ((node_index, progress), index) in self.manager.progress().iter().enumerate().zip(0..) {
            let cluster = self.clusters.get(&node_index).copied();
            current.push((progress.stage, cluster, progress.retry));
            if previous.get(node_index) == current.last() {
                continue;
            }
            let mut view = DagNodeView {
                index,
                state: stage_name(progress.stage).to_owned(),
                cluster,
                retries: progress.retry,
                ..DagNodeView::default()
            };
            if is_full_report {
                let node = &self.manager.graph.nodes[node_index];
                view.name.clone_from(&node.name);
                view.parents = node
                    .parents
                    .iter()
                    .filter_map(|node_index| u32::try_from(*node_index).ok())
                    .collect();
            }
            nodes.push(view);
        }
        let dag = DagView {
            cluster: self.args.id,
            owner: self.owner.clone(),
            file: self.args.file.display().to_string(),
            exit_code: self.manager.exit_code(),
            nodes,
        };
        self.reported.is_too_large =
            prost::Message::encoded_len(&dag) > allotment_proto::MESSAGE_LEN_MAX / 2;
        if !self.reported.is_too_large
            && self
                .queue
                .batch
                .queue()
                .report_dag(ReportDagRequest {
                    dag,
                    whole: is_full_report,
                })
                .await
                .is_ok()
        {
            self.reported.nodes = current;
        }
    }
}
