//! Reports the steps of a job to the queue. No step waits for that.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use allotment_batch::condor::set_own_attributes;
use nix::sys::signal::Signal;

use super::ledger::StepPlan;
use super::protocol::Exit;
use super::supervisor::Node;
use crate::step_records::{self, PAGE_STEPS, STEPS_MAX, StepOutcome, StepRecord};
use crate::times;

/// Changes within this time share a report, and a short job needs only the last one.
const DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The exit of a script can overtake the last message of its `srun`.
const LAST_MESSAGES: Duration = Duration::from_millis(500);
/// How long the end of a job waits for a queue that does not respond.
const LAST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct StepReports {
    /// By id.
    steps: RefCell<Vec<StepRecord>>,
    /// The pages that the queue does not have as they are now.
    changed: RefCell<BTreeSet<usize>>,
}

impl StepReports {
    pub(super) fn start(&self, name: &str, plan: &StepPlan) {
        if plan.id >= STEPS_MAX {
            return;
        }
        let runs = plan.nodes.chunk_by(|a, b| a.node + 1 == b.node);
        let n_gpus: usize = plan.nodes.iter().map(|part| part.gpus.len()).sum();
        self.steps.borrow_mut().push(StepRecord {
            id: plan.id,
            name: step_records::short_name(name),
            nodes: Vec::from_iter(runs.map(|run| (run[0].node, run[run.len() - 1].node))),
            tasks: plan.n_tasks(),
            cpus: plan.nodes.iter().map(|part| part.cpus).sum(),
            gpus: u32::try_from(n_gpus).unwrap_or(u32::MAX),
            start: times::now(),
            end: None,
        });
        (self.changed.borrow_mut()).insert(plan.id as usize / PAGE_STEPS);
    }

    pub(super) fn end(&self, id: u32, outcome: StepOutcome) {
        let mut steps = self.steps.borrow_mut();
        if let Some(step) = steps.get_mut(id as usize).filter(|it| it.end.is_none()) {
            step.end = Some((times::now(), outcome));
            (self.changed.borrow_mut()).insert(id as usize / PAGE_STEPS);
        }
    }

    /// Returns whether the queue has received the changes.
    async fn send(&self, restarts: u32) -> bool {
        let (pages, sent) = (self.changed.borrow().clone(), self.steps.borrow().clone());
        let page_of =
            |steps: &[StepRecord], page| steps.chunks(PAGE_STEPS).nth(page).map(Vec::from);
        let attributes = (pages.iter()).filter_map(|page| {
            let steps = page_of(&sent, *page)?;
            Some(step_records::to_attribute(restarts, *page, &steps))
        });
        let is_sent = pages.is_empty() || set_own_attributes(attributes.collect()).await.is_ok();
        let steps = self.steps.borrow();
        (self.changed.borrow_mut())
            .retain(|page| !is_sent || page_of(&steps, *page) != page_of(&sent, *page));
        is_sent
    }
}

/// Reports changes. It never returns.
pub(super) async fn run(node: &Node) {
    loop {
        node.until(|it| !it.reports.changed.borrow().is_empty())
            .await;
        tokio::time::sleep(DELAY).await;
        if !node.reports.send(node.launch.restarts).await {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Reports the last changes. The steps that still run end with the job.
pub(super) async fn finish(node: &Node) {
    let drained = node.until(|it| it.steps.borrow().is_empty());
    let _still_running = tokio::time::timeout(LAST_MESSAGES, drained).await;
    for id in node.steps.borrow().keys() {
        (node.reports).end(*id, Exit::Signal(Signal::SIGTERM as i32).into());
    }
    let _unreported =
        tokio::time::timeout(LAST_TIMEOUT, node.reports.send(node.launch.restarts)).await;
}
