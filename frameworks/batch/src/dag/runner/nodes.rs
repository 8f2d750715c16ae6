//! Turns a node's submit description into a cluster and submits it.

use allotment_classads::AdValue;
use allotment_proto::internal::allot::ClusterSubmission;
use anyhow::Context as _;
use tonic::Code;

use super::{ActiveDagNode, DagRunOptions, DagRunner, NodeSubmission, dag_submit_file};
use crate::dag::manager::{DagInput, DagNodeStage};
use crate::dag::{DagNodeDescription, DagVariable};
use crate::internal::client::BatchClientError;
use crate::internal::client::failover::submit_request;
use crate::internal::client::submit::{assemble_submit_text, enable_memory_retry};
use crate::internal::submit::{self, LocalSubmitEnvironment};

/// The maximum number of nodes, and of bytes, in one submission.
const NODES_PER_SUBMISSION_MAX: usize = 500;
const BYTES_PER_SUBMISSION_MAX: usize = allotment_proto::MESSAGE_LEN_MAX / 4;
/// The exit value of a node whose jobs could not be submitted.
pub(super) const NOT_SUBMITTED: i32 = -1001;
/// A longer list of parents is left out of a node's ad.
const PARENT_NAMES_LEN_MAX: usize = 2000;

pub(super) fn n_jobs(cluster: &ClusterSubmission) -> u32 {
    cluster.procs.iter().map(|run| run.count).sum()
}

/// How many of its jobs are in the queue right after submission.
fn n_materialized(cluster: &ClusterSubmission) -> u32 {
    let limits = [cluster.template.max_running, cluster.template.max_idle];
    limits.into_iter().flatten().fold(n_jobs(cluster), u32::min)
}

impl DagRunner<'_> {
    /// How many more jobs may wait in the queue.
    fn idle_capacity(&self) -> usize {
        match self.manager.limits.idle {
            0 => usize::MAX,
            max => max.saturating_sub(self.n_idle),
        }
    }

    /// Submits the nodes that may be submitted. Each is first journaled with its cluster id, which
    /// shows after a crash whether the submission reached the queue.
    pub(super) async fn submit(&mut self) -> anyhow::Result<()> {
        while let n @ 1.. = self
            .to_submit
            .len()
            .min(NODES_PER_SUBMISSION_MAX)
            .min(self.idle_capacity())
        {
            let mut ids = (self.queue.reserve(n).await?..).take(n);
            let (mut nodes, mut failed, mut bytes) = (Vec::new(), Vec::new(), 0);
            while self.idle_capacity() > 0
                && bytes < BYTES_PER_SUBMISSION_MAX
                && let Some(id) = ids.next()
                && let Some(node_index) = self.to_submit.pop_front()
            {
                // The DAG was stopped in the meantime.
                if self.manager.progress()[node_index].stage != DagNodeStage::Jobs {
                    continue;
                }
                match node_submission(self, node_index, id) {
                    Ok(cluster) => {
                        self.journal.record_submission(
                            &self.manager.graph,
                            node_index,
                            NodeSubmission::from_cluster(&cluster),
                        );
                        self.clusters.insert(node_index, id);
                        self.n_idle += n_materialized(&cluster) as usize;
                        bytes += prost::Message::encoded_len(&cluster);
                        nodes.push((node_index, cluster));
                    }
                    Err(problem) => failed.push((node_index, format!("{problem:#}"))),
                }
            }
            self.journal.sync()?;
            let mut maybe_submitted = Vec::new();
            // If the batch is rejected, submit each node separately so that only the invalid ones
            // fail.
            if !nodes.is_empty() && self.send(&nodes).await?.is_some() {
                for node @ (node_index, cluster) in &nodes {
                    match self.send(std::slice::from_ref(node)).await? {
                        // An earlier attempt succeeded, or the queue was restarted.
                        Some(status)
                            if SubmitRejection::from_status(&status) != SubmitRejection::Other =>
                        {
                            maybe_submitted
                                .push((*node_index, NodeSubmission::from_cluster(cluster)))
                        }
                        Some(status) => failed.push((*node_index, status.message().to_owned())),
                        None => {}
                    }
                }
            }
            self.recover_submissions(maybe_submitted).await?;
            for (node_index, problem) in &failed {
                self.reports.submission_failed(
                    &self.manager.graph,
                    *node_index,
                    problem,
                    &*self.output,
                );
            }
            self.handle_inputs(
                failed
                    .iter()
                    .map(|(node_index, _)| DagInput::Jobs(*node_index, NOT_SUBMITTED))
                    .collect(),
            )
            .await?;
        }
        Ok(())
    }

    /// Submits these nodes atomically. Returns the error status if the queue rejects them.
    async fn send(
        &mut self,
        nodes: &[(usize, ClusterSubmission)],
    ) -> anyhow::Result<Option<tonic::Status>> {
        let request = || submit_request(nodes.iter().map(|(_, cluster)| cluster.clone()).collect());
        if let Err(status) = self
            .queue
            .call(async |client| client.submit_jobs(request()).await)
            .await?
        {
            return Ok(Some(status));
        }
        for (node_index, cluster) in nodes {
            self.reports
                .submitted(&self.manager.graph, *node_index, cluster.cluster());
            self.active.insert(
                cluster.cluster(),
                ActiveDagNode::new(
                    *node_index,
                    n_jobs(cluster),
                    NodeSubmission::from_cluster(cluster),
                ),
            );
        }
        Ok(None)
    }
}

/// Builds the submission of a node's jobs as cluster `id`.
fn node_submission(
    runner: &DagRunner<'_>,
    node_index: usize,
    id: u32,
) -> anyhow::Result<ClusterSubmission> {
    let (manager, args, own_job) = (&runner.manager, &runner.args, runner.own_job.as_ref());
    let graph = &manager.graph;
    let node = graph.nodes.get(node_index).context("node not found")?;
    let base = args.file.file_name().unwrap_or_default().to_string_lossy();
    let batch_name = own_job.map(|job| job.batch_name.clone());
    let batch_name = batch_name.unwrap_or_else(|| format!("{base}+{}", args.id));
    let batch_name = format!("batch_name = {batch_name}");
    let directory = std::env::current_dir()?.join(&node.dir);
    let (name, text) = match &node.description {
        DagNodeDescription::Text(text) => (node.name.clone(), text.clone()),
        DagNodeDescription::File(name) => {
            let text = crate::internal::client::files::read_text(
                "the submit file",
                &directory.join(name),
            )?;
            (name.clone(), text)
        }
        DagNodeDescription::SubDag(name) => {
            let inner = DagRunOptions {
                file: name.into(),
                rescue: None,
                load_save: None,
                settings: None,
                also: Vec::new(),
                ..args.clone()
            };
            let text = dag_submit_file(&inner, &directory, &["*".to_owned()])?;
            let text = assemble_submit_text(&[], &text, std::slice::from_ref(&batch_name), false);
            std::fs::write(directory.join(inner.path(".condor.sub")), &text)?;
            (name.clone(), text)
        }
    };
    let progress = manager
        .progress()
        .get(node_index)
        .cloned()
        .unwrap_or_default();
    let parents = node
        .parents
        .iter()
        .filter_map(|node_index| graph.nodes.get(*node_index));
    let parents: Vec<&str> = parents.map(|node| node.name.as_str()).collect();
    let parents = parents.join(",");
    let (status, failed) = manager.status();
    let mut prepended_lines = vec![
        format!("JOB = {}", node.name),
        format!("RETRY = {}", progress.retry),
        format!("DAG_STATUS = {status}"),
        format!("FAILED_COUNT = {failed}"),
        format!("DAG_PARENT_NAMES = {parents}"),
        batch_name,
        format!("NODE_NAME = {}", node.name),
        format!("DAGManJobId = {}", args.id),
        format!(
            "+DAGNodeName = {}",
            AdValue::Text(node.name.as_str().into())
        ),
        format!("+DAGManJobId = {}", args.id),
    ];
    if parents.len() <= PARENT_NAMES_LEN_MAX {
        let names = AdValue::Text(parents.into());
        prepended_lines.push(format!("+DAGParentNodeNames = {names}"));
    }
    let priority = node
        .priority
        .saturating_add(own_job.map_or(0, |job| job.priority));
    if priority != 0 {
        prepended_lines.push(format!("priority = {priority}"));
    }
    let line = |variable: &DagVariable| format!("{} = {}", variable.name, variable.value);
    let (last, first): (Vec<&DagVariable>, Vec<&DagVariable>) =
        node.variables.iter().partition(|variable| {
            variable
                .is_appended
                .unwrap_or(manager.limits.appends_variables)
        });
    prepended_lines.extend(first.into_iter().map(line));
    let last: Vec<String> = last.into_iter().map(line).collect();
    let text = assemble_submit_text(&prepended_lines, &text, &last, true);
    let machine = LocalSubmitEnvironment::new(directory, jiff::Timestamp::now())
        .with_variables(&graph.environment);
    let submission = submit::expand(&text, &name, &runner.owner, id, &machine);
    let mut clusters = submission
        .map_err(|error| BatchClientError::Usage(format!("{name}, {error}")))?
        .clusters;
    match (clusters.pop(), clusters.is_empty()) {
        (Some(mut cluster), true)
            if prost::Message::encoded_len(&cluster) <= 2 * BYTES_PER_SUBMISSION_MAX =>
        {
            let log = std::path::absolute(args.path(".nodes.log"))?;
            let template = &mut cluster.template;
            template.dag_log = Some(log.display().to_string());
            if template.accounting_group.is_none() {
                template.accounting_group =
                    own_job.and_then(|job| job.spec.as_ref()?.accounting_group.clone());
            }
            enable_memory_retry(&mut cluster);
            Ok(cluster)
        }
        (Some(_), true) => {
            anyhow::bail!("the submission of {name} is too large; split the node")
        }
        _ => Err(BatchClientError::Usage(format!(
            "{name} creates several clusters, but a node can have only one; give each executable \
             its own node"
        ))
        .into()),
    }
}

/// Why the queue rejected a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SubmitRejection {
    Exists,
    /// The queue does not know the cluster's reserved id.
    NotReserved,
    Other,
}

impl SubmitRejection {
    /// Classifies a rejection. In released versions of the queue, only the message text
    /// distinguishes an unknown reservation from other invalid submissions.
    fn from_status(status: &tonic::Status) -> Self {
        let rest = status.message().strip_prefix("cluster ID ");
        match rest.and_then(|rest| rest.split_once(' ')) {
            _ if status.code() == Code::AlreadyExists => Self::Exists,
            _ if crate::internal::protocol::is_expired(status) => Self::NotReserved,
            Some((_id, rest)) if rest.starts_with("is not reserved") => Self::NotReserved,
            _ => Self::Other,
        }
    }
}
