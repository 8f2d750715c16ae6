//! The nodes of a parallel job other than node 0, whose run is the job's own.
//!
//! Nodes fail together: when one is lost or cannot start, the others are killed. The job ends with
//! the status of node 0 once every node's output is transferred.

use std::time::Duration;

use allotment_framework_sdk::api::{Reason, TaskState};
use allotment_framework_sdk::{Call, LaunchStep, Update};
use allotment_types::{TaskId, Timestamp};

use super::event_log::JobLogEvent;
use super::job::{ActiveRun, BatchJob, JobKey, NodeState, ParallelNode, RunExit};
use super::lifecycle::is_agent_lost;
use super::updates::{RunUpdate, codes, interpret_update};
use super::{QueueCore, QueueEffect};

/// How long nodes get to exit on their own after node 0. The processes of one program normally exit
/// within moments of each other.
const LINGER: Duration = Duration::from_secs(3);
const KILL_RETRY_INTERVAL: Duration = Duration::from_secs(30);

fn kill(node: &ParallelNode) -> QueueEffect {
    QueueEffect::Call(Call::Kill {
        task: node.run.task.clone(),
        agent: Some(node.run.agent.clone()),
        grace: None,
    })
}

impl QueueCore {
    /// The node that a task runs, and its index. `None` if the task is the job's own run.
    pub(super) fn node(&mut self, key: JobKey, task: &TaskId) -> Option<(&mut ParallelNode, u32)> {
        let nodes = &mut self.jobs.get_mut(&key)?.running_mut()?.nodes;
        nodes
            .iter_mut()
            .zip(1..)
            .find(|(node, _)| node.run.task == *task)
    }

    /// Applies a task status update to a node other than node 0.
    pub(super) fn on_node_update(
        &mut self,
        now: Timestamp,
        key: JobKey,
        update: &Update,
        failed_step: Option<LaunchStep>,
    ) {
        let running = self.jobs.get(&key).and_then(BatchJob::running);
        let closing = running.is_some_and(|running| running.closing);
        let is_inherited = running.is_some_and(|running| running.is_inherited);
        let image = self
            .clusters
            .get(&key.cluster)
            .and_then(|cluster| cluster.image(key.proc));
        let (run_update, acknowledgement) = (
            interpret_update(update, failed_step, image),
            update.acknowledgement(),
        );
        let is_slurm = self.is_slurm(key);
        let Some((node, number)) = self.node(key, &update.task) else {
            return;
        };
        let is_unknown = update.state == TaskState::TaskUnknown;
        if let NodeState::Ending(_, pending_acknowledgement) = &mut node.state
            && !is_agent_lost(update.state)
        {
            *pending_acknowledgement = acknowledgement.or_else(|| pending_acknowledgement.take());
            return;
        }
        let killed = RunExit {
            signal: Some(15),
            ..RunExit::default()
        };
        match run_update {
            // A supervisor exits only when it is told to.
            RunUpdate::Exited(..) if is_slurm && !closing => {
                self.lose_run(
                    now,
                    key,
                    &format!("node {number}: its supervisor was killed"),
                );
            }
            RunUpdate::Exited(exit, _) => return self.on_node_exited(now, key, update, exit),
            _ if closing && update.sandbox.is_some() => {
                return self.on_node_exited(now, key, update, killed);
            }
            RunUpdate::Hold { .. } | RunUpdate::Lost(_) if closing => {
                self.on_node_done(now, key, &update.task)
            }
            _ if is_unknown && closing => self.on_node_done(now, key, &update.task),
            _ if is_unknown => self.on_unknown(now, key),
            RunUpdate::Alive | RunUpdate::Waiting(_) => {}
            RunUpdate::Started => self.on_node_started(now, key, &update.task),
            // Its input URLs were issued by an earlier process of the queue.
            RunUpdate::Hold {
                code: codes::TRANSFER_INPUT,
                reason,
                ..
            } if is_inherited => self.lose_run(now, key, &reason),
            RunUpdate::Hold {
                code,
                subcode,
                reason,
            } => {
                let reason = format!("node {number}: {reason}");
                if is_slurm {
                    self.fail_instead_of_hold(now, key, (code, subcode), &reason);
                } else {
                    self.hold(now, key, code, subcode, &reason);
                }
            }
            RunUpdate::Lost(reason) => self.lose_run(now, key, &format!("node {number}: {reason}")),
        }
        self.out.then.extend(acknowledgement.map(QueueEffect::Call));
    }

    fn on_node_started(&mut self, now: Timestamp, key: JobKey, task: &TaskId) {
        if let Some((node, number)) = self.node(key, task)
            && node.run.started.is_none()
        {
            node.run.started = Some(now);
            let url = node.run.agent_url.clone();
            self.persist_job(key);
            self.log(
                now,
                key,
                JobLogEvent::NodeExecuting {
                    node: number,
                    url: &url,
                },
            );
        }
    }

    fn on_node_exited(&mut self, now: Timestamp, key: JobKey, update: &Update, exit: RunExit) {
        self.on_node_started(now, key, &update.task);
        let Some((node, number)) = self.node(key, &update.task) else {
            return;
        };
        node.state = NodeState::Ending(exit, update.acknowledgement());
        let run = node.run.clone();
        let has_timed_out = update.reason == Some(Reason::MaxCompletionTimeReached);
        let sandbox = update.sandbox.as_ref();
        match self.output_transfer_for(key, (&run, number), (exit, has_timed_out), sandbox) {
            Some(transfer) => self.out.then.push(QueueEffect::Transfer(transfer)),
            None => self.on_node_done(now, key, &update.task),
        }
    }

    /// Marks a node as fully processed.
    pub(super) fn on_node_done(&mut self, now: Timestamp, key: JobKey, task: &TaskId) {
        let Some((node, number)) = self.node(key, task) else {
            return;
        };
        if let NodeState::Ending(exit, acknowledgement) =
            std::mem::replace(&mut node.state, NodeState::Done)
        {
            self.log(now, key, JobLogEvent::NodeTerminated { node: number, exit });
            self.out.then.extend(acknowledgement.map(QueueEffect::Call));
        }
        self.tasks.remove(task);
        self.out.then.push(QueueEffect::RunEnded(task.clone()));
        self.persist_job(key);
        if self
            .jobs
            .get(&key)
            .and_then(BatchJob::running)
            .is_some_and(|running| running.transferred)
        {
            self.finish_run(now, key);
        }
    }

    /// Called once node 0 is fully processed. Returns whether other nodes remain, and schedules
    /// their kill unless the job waits for all nodes.
    pub(super) fn waits_for_nodes(&mut self, now: Timestamp, key: JobKey) -> bool {
        let (Some(running), Some(cluster)) = (
            self.jobs.get_mut(&key).and_then(BatchJob::running_mut),
            self.clusters.get(&key.cluster),
        ) else {
            return false;
        };
        if running
            .nodes
            .iter()
            .all(|node| node.state == NodeState::Done)
        {
            return false;
        }
        let is_first_call = !std::mem::replace(&mut running.transferred, true);
        if is_first_call
            && !cluster
                .spec(key.proc)
                .parallel
                .unwrap_or_default()
                .wait_for_all()
        {
            running.closing = true;
            self.persist_job(key);
            let linger = if self.is_slurm(key) {
                Duration::ZERO
            } else {
                LINGER
            };
            self.node_kill_deadlines.insert(key, now + linger);
        }
        true
    }

    /// Kills the nodes that outlive node 0. The kill is repeated because a call may be lost.
    pub(super) fn kill_lingering_nodes(&mut self, now: Timestamp) {
        for (key, due) in self
            .node_kill_deadlines
            .iter_mut()
            .filter(|(_, due)| **due <= now)
        {
            *due = now + KILL_RETRY_INTERVAL;
            let nodes = self
                .jobs
                .get(key)
                .and_then(BatchJob::running)
                .into_iter()
                .flat_map(|running| &running.nodes);
            self.out.then.extend(
                nodes
                    .filter(|node| node.state == NodeState::Running)
                    .map(kill),
            );
        }
    }

    /// Ends the runs of all nodes after the job's own run has ended.
    pub(super) fn detach_nodes(&mut self, key: JobKey, running: &ActiveRun) {
        self.node_kill_deadlines.remove(&key);
        for node in &running.nodes {
            match &node.state {
                NodeState::Running => self.out.then.push(kill(node)),
                NodeState::Ending(_, pending_acknowledgement) => self
                    .out
                    .then
                    .extend(pending_acknowledgement.clone().map(QueueEffect::Call)),
                NodeState::Done => continue,
            }
            self.tasks.remove(&node.run.task);
            self.out
                .then
                .push(QueueEffect::RunEnded(node.run.task.clone()));
        }
    }
}
