//! Decides when each node of a DAG runs.
//!
//! This is a pure state machine: its driver persists each [`DagInput`] before it executes the
//! resulting actions. After a crash, the same inputs lead to the same state, and
//! [`DagManager::pending`] returns the actions that were in progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Dag, DagNode, DagNodeKind};

/// The exit value of a node's jobs that did not run because its PRE script failed.
const SKIPPED: i32 = -1004;
/// The `$DAG_STATUS` of a DAG that ended because it was halted.
const HALTED: u32 = 6;

/// Concurrency limits and settings of a DAG. A limit of 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DagLimits {
    /// The maximum number of nodes with jobs in the queue.
    pub jobs: usize,
    /// The maximum number of running PRE scripts.
    pub pre: usize,
    /// The maximum number of running POST scripts.
    pub post: usize,
    /// The maximum number of idle jobs in the queue. The driver enforces it.
    pub idle: usize,
    /// Whether the POST script runs even if the PRE script failed.
    pub always_post: bool,
    /// `VARS` override the submit description by default; applied by the driver.
    pub appends_variables: bool,
}

/// An input to the DAG's state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DagInput {
    /// A node's PRE script exited with this code.
    Pre(usize, i32),
    /// All jobs of a node have ended. The value is 0, or a failed job's exit code or negated
    /// signal.
    Jobs(usize, i32),
    /// A node's POST script exited with this code.
    Post(usize, i32),
    /// The provisioner reported that it is ready.
    Provisioned,
    /// The DAG must stop.
    Stop,
    /// No more PRE scripts or jobs start, except for the FINAL node. The DAG fails once nothing runs.
    Halt,
    /// Ends a halt.
    Resume,
    /// The submission of a node's jobs was requested but not performed, and must be requested
    /// again.
    Deferred(usize),
}

/// An action for the driver to perform.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DagAction {
    /// Run a node's PRE script.
    Pre(usize),
    /// Submit a node's jobs.
    Jobs(usize),
    /// Run a node's POST script.
    Post(usize),
    /// Remove a node's jobs without waiting for them.
    Remove(usize),
}

/// The stage of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum DagNodeStage {
    /// It waits for its parents.
    #[default]
    Waiting,
    /// Only limits keep it from starting.
    Ready,
    /// Its PRE script is running.
    Pre,
    /// Its jobs may be submitted.
    Submittable,
    /// Its jobs are in the queue.
    Jobs,
    /// Its POST script may run.
    Postable,
    /// Its POST script is running.
    Post,
    /// It is done.
    Done,
    /// It failed and has no retries left.
    Failed,
    /// It cannot run because an ancestor failed.
    Futile,
}

/// The run-time state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DagNodeProgress {
    /// Its current stage.
    pub stage: DagNodeStage,
    /// The number of earlier attempts.
    pub retry: u32,
    /// The exit code of its PRE script.
    pub pre: Option<i32>,
    /// The exit value of its jobs.
    pub value: Option<i32>,
    n_pending_parents: usize,
}

impl DagNodeStage {
    const COUNT: usize = Self::Futile as usize + 1;

    /// Whether a node in this stage can progress without waiting for its parents.
    const fn is_active(self) -> bool {
        matches!(
            self,
            Self::Ready | Self::Pre | Self::Submittable | Self::Jobs | Self::Postable | Self::Post
        )
    }
}

/// Nodes in start order.
type DagNodeQueue = BTreeSet<(Reverse<i32>, usize)>;

/// The kind of activity that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum DagLimitKind {
    Pre,
    Jobs,
    Post,
}

/// The result of a DAG that stops early.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct EarlyDagExit {
    /// DAGMan's `$DAG_STATUS`.
    status: u32,
    /// The DAG's exit code.
    code: i32,
}

/// The state machine of a running DAG.
#[derive(Debug)]
pub struct DagManager {
    /// The DAG.
    pub graph: Dag,
    /// Its limits.
    pub limits: DagLimits,
    nodes: Vec<DagNodeProgress>,
    /// The three queues of nodes that only limits hold back.
    ready: DagNodeQueue,
    submittable: DagNodeQueue,
    postable: DagNodeQueue,
    /// The number of nodes that count against each limit.
    running: BTreeMap<DagLimitKind, usize>,
    /// The number of started nodes in each category.
    categories: BTreeMap<String, usize>,
    n_active: usize,
    n_failed: usize,
    /// The number of nodes in each stage.
    counts: [usize; DagNodeStage::COUNT],
    is_halted: bool,
    /// Set if the DAG stops early.
    early_exit: Option<EarlyDagExit>,
    final_started: bool,
    /// The provisioner, while the others wait for it.
    awaited_provisioner: Option<usize>,
    /// The service nodes, until they are ended.
    services: Vec<usize>,
}

impl DagManager {
    /// Creates the state machine with no node started, and returns the initial actions.
    pub fn new(graph: Dag, limits: DagLimits) -> (Self, Vec<DagAction>) {
        let nodes = graph.nodes.iter().map(|node| DagNodeProgress {
            n_pending_parents: node.parents.len(),
            ..DagNodeProgress::default()
        });
        let mut counts = [0; DagNodeStage::COUNT];
        counts[DagNodeStage::Waiting as usize] = graph.nodes.len();
        let mut manager = Self {
            counts,
            is_halted: false,
            nodes: nodes.collect(),
            graph,
            limits,
            ready: DagNodeQueue::new(),
            submittable: DagNodeQueue::new(),
            postable: DagNodeQueue::new(),
            running: BTreeMap::new(),
            categories: BTreeMap::new(),
            n_active: 0,
            n_failed: 0,
            early_exit: None,
            final_started: false,
            awaited_provisioner: None,
            services: Vec::new(),
        };
        for node_index in 0..manager.nodes.len() {
            match (manager.node(node_index).kind, manager.node(node_index).done) {
                (DagNodeKind::Final, _) => continue,
                (_, true) => {
                    manager.set_final_stage(node_index, DagNodeStage::Done);
                    continue;
                }
                (DagNodeKind::Provisioner, _) => manager.awaited_provisioner = Some(node_index),
                (DagNodeKind::Service, _) => manager.services.push(node_index),
                (DagNodeKind::Job, _) => {}
            }
            if manager.node(node_index).parents.is_empty() {
                manager.make_ready(node_index);
            }
        }
        let mut actions = Vec::new();
        manager.advance(&mut actions);
        (manager, actions)
    }

    fn node(&self, node_index: usize) -> &DagNode {
        &self.graph.nodes[node_index]
    }

    /// The provisioner, while the others wait for it.
    pub const fn pending_provisioner(&self) -> Option<usize> {
        self.awaited_provisioner
    }

    /// The state of each node.
    pub fn progress(&self) -> &[DagNodeProgress] {
        &self.nodes
    }

    /// The number of nodes in these stages.
    pub fn count(&self, stages: &[DagNodeStage]) -> usize {
        stages
            .iter()
            .map(|stage| self.counts[*stage as usize])
            .sum()
    }

    /// Whether the last [`DagInput::Halt`] is still in effect.
    pub const fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// Whether the DAG has failed and at most its FINAL node is left, whose success changes only the
    /// exit code.
    pub fn needs_rescue(&self) -> bool {
        let code = self.exit_code();
        (self.final_started && self.status().0 != 0) || code.is_some_and(|code| code != 0)
    }

    /// DAGMan's `$DAG_STATUS`, and how many nodes failed.
    pub fn status(&self) -> (u32, usize) {
        let status = match self.early_exit {
            // `ABORT-DAG-ON … RETURN 0` is a success.
            Some(EarlyDagExit { code: 0, .. }) => 0,
            Some(exit) => exit.status,
            None if self.n_failed > 0 => 2,
            None => 0,
        };
        (status, self.n_failed)
    }

    /// The DAG's exit code, once it has ended.
    pub fn exit_code(&self) -> Option<i32> {
        if self.n_active > 0 {
            return None;
        }
        let code = match self.early_exit {
            Some(exit) => exit.code,
            None => i32::from(self.n_failed > 0),
        };
        let Some(last) = self.graph.final_node else {
            return Some(code);
        };
        // The FINAL node determines the result.
        match self.nodes[last].stage {
            DagNodeStage::Done => Some(0),
            DagNodeStage::Failed => Some(code.max(1)),
            _ => None,
        }
    }

    /// The actions in progress. After a replay, the driver must look them up or start them again.
    pub fn pending(&self) -> Vec<DagAction> {
        let mut nodes: Vec<_> = self.nodes.iter().enumerate().collect();
        nodes.sort_by_key(|(node_index, _)| self.order_key(*node_index));
        let actions = nodes
            .into_iter()
            .filter_map(|(node_index, node)| match node.stage {
                DagNodeStage::Pre => Some(DagAction::Pre(node_index)),
                DagNodeStage::Jobs => Some(DagAction::Jobs(node_index)),
                DagNodeStage::Post => Some(DagAction::Post(node_index)),
                _ => None,
            });
        actions.collect()
    }

    /// Handles an input and returns the resulting actions. An unexpected input changes nothing.
    pub fn step(&mut self, input: DagInput) -> Vec<DagAction> {
        let mut actions = Vec::new();
        match input {
            DagInput::Pre(node_index, code) if self.is_in(node_index, DagNodeStage::Pre) => {
                self.release_limit(DagLimitKind::Pre);
                self.nodes[node_index].pre = Some(code);
                if code == 0 {
                    self.submit(node_index, &mut actions);
                } else if self.node(node_index).pre_skip == Some(code) {
                    self.leave_category(node_index);
                    self.set_final_stage(node_index, DagNodeStage::Done);
                } else if self.limits.always_post && self.node(node_index).post.is_some() {
                    self.after_jobs(node_index, SKIPPED, &mut actions);
                } else {
                    self.finish_attempt(node_index, code, &mut actions);
                }
            }
            DagInput::Jobs(node_index, value) if self.is_in(node_index, DagNodeStage::Jobs) => {
                if self.is_counted(node_index) {
                    self.release_limit(DagLimitKind::Jobs);
                }
                self.after_jobs(node_index, value, &mut actions);
            }
            DagInput::Post(node_index, code) if self.is_in(node_index, DagNodeStage::Post) => {
                self.release_limit(DagLimitKind::Post);
                self.finish_attempt(node_index, code, &mut actions);
            }
            DagInput::Provisioned => self.awaited_provisioner = None,
            DagInput::Stop => self.stop(4, 1, &mut actions),
            DagInput::Halt => self.is_halted = true,
            DagInput::Resume => self.is_halted = false,
            DagInput::Deferred(node_index)
                if self.is_in(node_index, DagNodeStage::Jobs) && self.is_counted(node_index) =>
            {
                self.release_limit(DagLimitKind::Jobs);
                self.submit(node_index, &mut actions);
            }
            DagInput::Pre(..) | DagInput::Jobs(..) | DagInput::Post(..) | DagInput::Deferred(_) => {
            }
        }
        self.advance(&mut actions);
        actions
    }

    fn is_in(&self, node_index: usize, stage: DagNodeStage) -> bool {
        self.nodes
            .get(node_index)
            .is_some_and(|node| node.stage == stage)
    }

    fn set_stage(&mut self, node_index: usize, stage: DagNodeStage) {
        let before = std::mem::replace(&mut self.nodes[node_index].stage, stage);
        self.counts[before as usize] -= 1;
        self.counts[stage as usize] += 1;
        if self.node(node_index).kind == DagNodeKind::Service {
            return;
        }
        self.n_active += usize::from(stage.is_active());
        self.n_active -= usize::from(before.is_active());
        self.n_failed += usize::from(stage == DagNodeStage::Failed);
        self.n_failed -= usize::from(before == DagNodeStage::Failed);
    }

    fn order_key(&self, node_index: usize) -> (Reverse<i32>, usize) {
        let priority = if self.is_counted(node_index) {
            self.node(node_index).priority
        } else {
            i32::MAX
        };
        (Reverse(priority), node_index)
    }

    /// Whether a node counts against the job limit. Service and provisioner nodes do not, and they
    /// start first.
    fn is_counted(&self, node_index: usize) -> bool {
        matches!(
            self.node(node_index).kind,
            DagNodeKind::Job | DagNodeKind::Final
        )
    }

    fn make_ready(&mut self, node_index: usize) {
        self.set_stage(node_index, DagNodeStage::Ready);
        self.ready.insert(self.order_key(node_index));
    }

    /// Advances a node to the submission of its jobs.
    fn submit(&mut self, node_index: usize, actions: &mut Vec<DagAction>) {
        self.set_stage(node_index, DagNodeStage::Submittable);
        if self.node(node_index).noop {
            self.after_jobs(node_index, 0, actions);
        } else if !self.is_counted(node_index) {
            self.set_stage(node_index, DagNodeStage::Jobs);
            actions.push(DagAction::Jobs(node_index));
        } else {
            self.submittable.insert(self.order_key(node_index));
        }
    }

    fn after_jobs(&mut self, node_index: usize, value: i32, actions: &mut Vec<DagAction>) {
        self.nodes[node_index].value = Some(value);
        if self.node(node_index).post.is_some() {
            self.set_stage(node_index, DagNodeStage::Postable);
            self.postable.insert(self.order_key(node_index));
        } else {
            self.finish_attempt(node_index, value, actions);
        }
    }

    /// Handles the end of one attempt of a node, with its exit value.
    fn finish_attempt(&mut self, node_index: usize, value: i32, actions: &mut Vec<DagAction>) {
        let (retries, until) = self.node(node_index).retries;
        let abort = self.node(node_index).abort.filter(|(bad, _)| *bad == value);
        let is_last = self.graph.final_node == Some(node_index);
        self.leave_category(node_index);
        if let Some((_, code)) = abort {
            let stage = if value == 0 {
                DagNodeStage::Done
            } else {
                DagNodeStage::Failed
            };
            self.set_final_stage(node_index, stage);
            self.stop(3, code.unwrap_or(value), actions);
        } else if value == 0 {
            self.set_final_stage(node_index, DagNodeStage::Done);
        } else if self.nodes[node_index].retry < retries
            && until != Some(value)
            && (self.early_exit.is_none() || is_last)
        {
            self.nodes[node_index].retry += 1;
            self.make_ready(node_index);
        } else {
            self.set_final_stage(node_index, DagNodeStage::Failed);
            if self.awaited_provisioner == Some(node_index) {
                self.stop(2, 1, actions);
            }
        }
    }

    /// Sets a node's final stage. If it is done, children without other pending parents become
    /// ready. Otherwise its waiting descendants become futile.
    fn set_final_stage(&mut self, node_index: usize, stage: DagNodeStage) {
        self.set_stage(node_index, stage);
        if stage == DagNodeStage::Done {
            self.awaited_provisioner
                .take_if(|awaited| *awaited == node_index);
            for n in 0..self.node(node_index).children.len() {
                let child = self.node(node_index).children[n];
                let n_pending = &mut self.nodes[child].n_pending_parents;
                *n_pending = n_pending.saturating_sub(1);
                let is_free = *n_pending == 0 && self.is_in(child, DagNodeStage::Waiting);
                if is_free && !self.node(child).done && self.early_exit.is_none() {
                    self.make_ready(child);
                }
            }
            return;
        }
        let mut descendants = self.node(node_index).children.clone();
        while let Some(child) = descendants.pop() {
            if self.is_in(child, DagNodeStage::Waiting) {
                self.set_stage(child, DagNodeStage::Futile);
                descendants.extend(&self.graph.nodes[child].children);
            }
        }
    }

    /// Stops the DAG: waiting nodes do not run, and jobs in the queue are removed.
    fn stop(&mut self, status: u32, code: i32, actions: &mut Vec<DagAction>) {
        if self.early_exit.is_some() {
            return;
        }
        self.early_exit = Some(EarlyDagExit { status, code });
        self.awaited_provisioner = None;
        for line in [&mut self.ready, &mut self.submittable, &mut self.postable] {
            line.clear();
        }
        for node_index in 0..self.nodes.len() {
            let stage = self.nodes[node_index].stage;
            if stage == DagNodeStage::Jobs {
                actions.push(DagAction::Remove(node_index));
            }
            if self.graph.final_node == Some(node_index) {
                if stage.is_active() {
                    self.set_stage(node_index, DagNodeStage::Failed);
                }
            } else if ![DagNodeStage::Done, DagNodeStage::Failed].contains(&stage) {
                self.set_stage(node_index, DagNodeStage::Futile);
            }
        }
        self.running.clear();
        self.categories.clear();
    }

    fn release_limit(&mut self, kind: DagLimitKind) {
        if let Some(n) = self.running.get_mut(&kind) {
            *n = n.saturating_sub(1);
        }
    }

    fn leave_category(&mut self, node_index: usize) {
        let category = self.graph.nodes[node_index].category.as_ref();
        if let Some(n) = category.and_then(|category| self.categories.get_mut(category)) {
            *n = n.saturating_sub(1);
        }
    }

    fn is_below_limit(&self, kind: DagLimitKind) -> bool {
        let max = match kind {
            DagLimitKind::Pre => self.limits.pre,
            DagLimitKind::Jobs => self.limits.jobs,
            DagLimitKind::Post => self.limits.post,
        };
        max == 0 || self.running.get(&kind).copied().unwrap_or(0) < max
    }

    fn may_start(&self, node_index: usize) -> bool {
        let node = self.node(node_index);
        let has_room = node.category.as_ref().is_none_or(|category| {
            let max = self.graph.categories.get(category).copied();
            let running = self.categories.get(category).copied().unwrap_or(0);
            max.is_none_or(|max| running < max)
        });
        self.awaited_provisioner
            .is_none_or(|awaited| awaited == node_index)
            && has_room
            && (node.pre.is_none() || self.is_below_limit(DagLimitKind::Pre))
    }

    fn start_limited_stage(&mut self, node_index: usize, stage: DagNodeStage, kind: DagLimitKind) {
        self.set_stage(node_index, stage);
        *self.running.entry(kind).or_default() += 1;
    }

    /// Starts everything that is no longer blocked.
    fn advance(&mut self, actions: &mut Vec<DagAction>) {
        loop {
            let is_paused = self.is_halted && !self.final_started;
            let next = self
                .ready
                .iter()
                .copied()
                .take_while(|_| !is_paused)
                .find(|(_, node_index)| self.may_start(*node_index));
            if let Some(order_key @ (_, node_index)) = next {
                self.ready.remove(&order_key);
                if let Some(category) = &self.graph.nodes[node_index].category {
                    *self.categories.entry(category.clone()).or_default() += 1;
                }
                if self.node(node_index).pre.is_some() {
                    self.start_limited_stage(node_index, DagNodeStage::Pre, DagLimitKind::Pre);
                    actions.push(DagAction::Pre(node_index));
                } else {
                    self.submit(node_index, actions);
                }
            } else if !is_paused
                && self.is_below_limit(DagLimitKind::Jobs)
                && let Some((_, node_index)) = self.submittable.pop_first()
            {
                self.start_limited_stage(node_index, DagNodeStage::Jobs, DagLimitKind::Jobs);
                actions.push(DagAction::Jobs(node_index));
            } else if self.is_below_limit(DagLimitKind::Post)
                && let Some((_, node_index)) = self.postable.pop_first()
            {
                self.start_limited_stage(node_index, DagNodeStage::Post, DagLimitKind::Post);
                actions.push(DagAction::Post(node_index));
            } else if is_paused
                && self.early_exit.is_none()
                && !(self.ready.is_empty() && self.submittable.is_empty())
                && self.running.values().all(|n| *n == 0)
            {
                self.stop(HALTED, 1, actions);
            } else if let Some(last) = self.graph.final_node
                && self.n_active == 0
                && !self.final_started
            {
                self.final_started = true;
                self.make_ready(last);
            } else if self.n_active == 0
                && let Some(node_index) = self.services.pop()
            {
                if self.is_in(node_index, DagNodeStage::Jobs) {
                    actions.push(DagAction::Remove(node_index));
                }
                if self.nodes[node_index].stage.is_active() {
                    self.set_stage(node_index, DagNodeStage::Done);
                }
            } else {
                return;
            }
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    DagAction as Order, DagInput as Input, DagLimits as Limits, DagManager as Manager,
    DagNodeProgress as Progress, DagNodeStage as Stage,
};

#[cfg(test)]
mod tests {
    use super::super::read::read;
    use super::*;

    fn graph(text: &str) -> Dag {
        read("x.dag", &|_| Ok(text.to_owned())).unwrap()
    }

    fn names(manager: &DagManager, actions: &[DagAction]) -> Vec<String> {
        let name = |node_index: &usize| manager.graph.nodes[*node_index].name.clone();
        let told = actions.iter().map(|order| match order {
            DagAction::Pre(node_index) => format!("pre {}", name(node_index)),
            DagAction::Jobs(node_index) => name(node_index),
            DagAction::Post(node_index) => format!("post {}", name(node_index)),
            DagAction::Remove(node_index) => format!("remove {}", name(node_index)),
        });
        told.collect()
    }

    const DIAMOND: &str = "JOB a a.sub\nJOB b b.sub\njob c c.sub\nJob d d.sub\n\
                           PARENT a CHILD b c\nPARENT b c CHILD d\n";

    #[test]
    fn children_run_after_their_parents() {
        let (mut manager, first) = DagManager::new(graph(DIAMOND), DagLimits::default());
        assert_eq!(names(&manager, &first), ["a"]);
        let next = manager.step(DagInput::Jobs(0, 0));
        assert_eq!(names(&manager, &next), ["b", "c"]);
        assert_eq!(manager.step(DagInput::Jobs(2, 0)), []);
        // A duplicate input has no effect.
        assert_eq!(manager.step(DagInput::Jobs(2, 0)), []);
        let next = manager.step(DagInput::Jobs(1, 0));
        assert_eq!(names(&manager, &next), ["d"]);
        assert_eq!(manager.exit_code(), None);
        manager.step(DagInput::Jobs(3, 0));
        assert_eq!(manager.exit_code(), Some(0));
    }

    #[test]
    fn a_failed_node_is_retried_and_then_its_descendants_are_skipped() {
        let text = format!("{DIAMOND}RETRY b 1\nRETRY c 5 UNLESS-EXIT 9\n");
        let (mut manager, _) = DagManager::new(graph(&text), DagLimits::default());
        manager.step(DagInput::Jobs(0, 0));
        assert_eq!(manager.step(DagInput::Jobs(1, 3)), [DagAction::Jobs(1)]);
        assert_eq!(manager.step(DagInput::Jobs(1, 3)), []);
        assert_eq!(manager.step(DagInput::Jobs(2, 9)), []);
        assert_eq!(manager.progress()[3].stage, DagNodeStage::Futile);
        assert_eq!((manager.exit_code(), manager.status()), (Some(1), (2, 2)));
    }

    #[test]
    fn scripts_and_the_final_node_determine_the_result() {
        let text = "JOB a a.sub\nJOB b b.sub\nFINAL z z.sub\nPARENT a CHILD b\nSCRIPT PRE a p 1\n\
                    SCRIPT POST a q $RETURN\nSCRIPT PRE b p\nPRE_SKIP b 4\n";
        let (mut manager, first) = DagManager::new(graph(text), DagLimits::default());
        assert_eq!(names(&manager, &first), ["pre a"]);
        assert_eq!(manager.step(DagInput::Pre(0, 0)), [DagAction::Jobs(0)]);
        assert_eq!(manager.step(DagInput::Jobs(0, 7)), [DagAction::Post(0)]);
        assert_eq!(manager.step(DagInput::Post(0, 0)), [DagAction::Pre(1)]);
        assert_eq!(manager.step(DagInput::Pre(1, 4)), [DagAction::Jobs(2)]);
        assert_eq!(manager.exit_code(), None);
        manager.step(DagInput::Jobs(2, 5));
        assert_eq!(manager.exit_code(), Some(1));
    }

    #[test]
    fn a_provisioner_comes_first_and_services_last_as_long_as_the_work() {
        let text = "JOB a x\nSERVICE s x\nSERVICE t x\nPROVISIONER p x\n";
        let limits = DagLimits {
            jobs: 1,
            ..DagLimits::default()
        };
        let (mut manager, first) = DagManager::new(graph(text), limits);
        assert_eq!(names(&manager, &first), ["p"]);
        let next = manager.step(DagInput::Provisioned);
        assert_eq!(names(&manager, &next), ["s", "t", "a"]);
        assert_eq!(manager.step(DagInput::Jobs(2, 9)), []);
        assert_eq!(manager.step(DagInput::Jobs(0, 0)), []);
        assert_eq!(manager.step(DagInput::Jobs(3, 0)), [DagAction::Remove(1)]);
        assert_eq!(manager.exit_code(), Some(0));
        let (mut manager, _) = DagManager::new(graph(text), limits);
        assert_eq!(manager.step(DagInput::Jobs(3, 1)), []);
        assert_eq!(manager.exit_code(), Some(1));
    }

    #[test]
    fn a_successful_final_node_does_not_prevent_the_rescue_file() {
        let text = "JOB a x\nFINAL z x\n";
        for (value, needs_rescue) in [(0, false), (1, true)] {
            let (mut manager, _) = DagManager::new(graph(text), DagLimits::default());
            manager.step(DagInput::Jobs(0, value));
            assert_eq!(manager.needs_rescue(), needs_rescue);
            manager.step(DagInput::Jobs(1, 0));
            assert_eq!(manager.exit_code(), Some(0));
            assert_eq!(manager.needs_rescue(), needs_rescue);
        }
    }

    #[test]
    fn a_halted_dag_runs_only_post_scripts_and_its_final_node() {
        let text = format!("{DIAMOND}FINAL z x\nSCRIPT POST a p\n");
        let (mut manager, _) = DagManager::new(graph(&text), DagLimits::default());
        assert_eq!(manager.step(DagInput::Halt), []);
        assert_eq!(manager.step(DagInput::Jobs(0, 0)), [DagAction::Post(0)]);
        assert_eq!(manager.step(DagInput::Post(0, 0)), [DagAction::Jobs(4)]);
        manager.step(DagInput::Jobs(4, 0));
        assert_eq!((manager.exit_code(), manager.status().0), (Some(0), HALTED));
        assert!(manager.needs_rescue());
        assert_eq!(manager.count(&[DagNodeStage::Done]), 2);
    }

    #[test]
    fn a_resumed_dag_submits_its_deferred_nodes() {
        let (mut manager, _) = DagManager::new(graph("JOB a x\nJOB b x\n"), DagLimits::default());
        manager.step(DagInput::Halt);
        assert_eq!(manager.step(DagInput::Deferred(1)), []);
        assert_eq!(manager.step(DagInput::Resume), [DagAction::Jobs(1)]);
        // A halt with nothing left to start is no failure.
        for input in [DagInput::Halt, DagInput::Jobs(0, 0), DagInput::Jobs(1, 0)] {
            manager.step(input);
        }
        assert_eq!(
            (manager.exit_code(), manager.needs_rescue()),
            (Some(0), false)
        );
    }

    #[test]
    fn an_abort_value_stops_the_dag() {
        let text =
            "JOB a a.sub\nJOB b b.sub\nJOB c c.sub\nPARENT a CHILD c\nABORT-DAG-ON a 10 RETURN 3\n";
        let (mut manager, first) = DagManager::new(graph(text), DagLimits::default());
        assert_eq!(first.len(), 2);
        assert_eq!(manager.step(DagInput::Jobs(0, 10)), [DagAction::Remove(1)]);
        assert_eq!((manager.exit_code(), manager.status().0), (Some(3), 3));
    }

    #[test]
    fn limits_are_enforced_and_replay_is_deterministic() {
        let text = "JOB a x\nJOB b x\nJOB c x\nJOB d x\nPRIORITY c 5\nCATEGORY a k\nCATEGORY b k\nMAXJOBS k 1\n";
        let limits = DagLimits {
            jobs: 2,
            ..DagLimits::default()
        };
        let inputs = [DagInput::Jobs(2, 0), DagInput::Jobs(0, 1), DagInput::Stop];
        let play = |n: usize| {
            let (mut manager, mut actions) = DagManager::new(graph(text), limits);
            for input in &inputs[..n] {
                actions = manager.step(*input);
            }
            (
                names(&manager, &actions),
                manager.pending(),
                manager.exit_code(),
            )
        };
        assert_eq!(play(0).0, ["c", "a"]);
        assert_eq!(play(1).0, ["d"]);
        assert_eq!(play(2).0, ["b"]);
        assert_eq!(play(2), play(2));
        assert_eq!(play(3).0, ["remove b", "remove d"]);
        assert_eq!(play(3).2, Some(1));
    }
}
