//! Decides when each node of a DAG runs.
//!
//! This is a pure state machine: its driver persists each [`Input`] before it executes the
//! resulting actions. After a crash, the same inputs lead to the same state, and
//! [`Manager::pending`] returns the actions that were in progress.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Graph, Node, Part};

/// The exit value of a node's jobs that did not run because its PRE script failed.
const SKIPPED: i32 = -1004;
/// `$DAG_STATUS` of a DAG that a halt ended.
const HALTED: u32 = 6;

/// Concurrency limits and settings of a DAG. A limit of 0 means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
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
pub enum Input {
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
pub enum Order {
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
pub enum Stage {
    /// It waits for its parents.
    #[default]
    Waits,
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
pub struct Progress {
    /// Its current stage.
    pub stage: Stage,
    /// The number of earlier attempts.
    pub retry: u32,
    /// The exit code of its PRE script.
    pub pre: Option<i32>,
    /// The exit value of its jobs.
    pub value: Option<i32>,
    waits_for: usize,
}

impl Stage {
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
type Line = BTreeSet<(Reverse<i32>, usize)>;

/// The kind of activity that a limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Pre,
    Jobs,
    Post,
}

/// The state machine of a running DAG.
#[derive(Debug)]
pub struct Manager {
    /// The DAG.
    pub graph: Graph,
    /// Its limits.
    pub limits: Limits,
    nodes: Vec<Progress>,
    /// The three queues of nodes that only limits hold back.
    ready: Line,
    submittable: Line,
    postable: Line,
    running: BTreeMap<Kind, usize>,
    /// The number of started nodes in each category.
    categories: BTreeMap<String, usize>,
    n_active: usize,
    n_failed: usize,
    /// The number of nodes in each stage.
    counts: [usize; Stage::COUNT],
    is_halted: bool,
    /// Set if the DAG stops early: DAGMan's status and the exit code.
    ends: Option<(u32, i32)>,
    last_began: bool,
    /// The provisioner, while the others wait for it.
    awaited: Option<usize>,
    /// The service nodes, until they are ended.
    services: Vec<usize>,
}

impl Manager {
    /// Creates the state machine with no node started, and returns the initial actions.
    pub fn new(graph: Graph, limits: Limits) -> (Self, Vec<Order>) {
        let nodes = graph.nodes.iter().map(|node| Progress {
            waits_for: node.parents.len(),
            ..Progress::default()
        });
        let mut counts = [0; Stage::COUNT];
        counts[Stage::Waits as usize] = graph.nodes.len();
        let mut manager = Self {
            counts,
            is_halted: false,
            nodes: nodes.collect(),
            graph,
            limits,
            ready: Line::new(),
            submittable: Line::new(),
            postable: Line::new(),
            running: BTreeMap::new(),
            categories: BTreeMap::new(),
            n_active: 0,
            n_failed: 0,
            ends: None,
            last_began: false,
            awaited: None,
            services: Vec::new(),
        };
        for at in 0..manager.nodes.len() {
            match (manager.node(at).part, manager.node(at).done) {
                (Part::Final, _) => continue,
                (_, true) => {
                    manager.settle(at, Stage::Done);
                    continue;
                }
                (Part::Provisioner, _) => manager.awaited = Some(at),
                (Part::Service, _) => manager.services.push(at),
                (Part::Job, _) => {}
            }
            if manager.node(at).parents.is_empty() {
                manager.make_ready(at);
            }
        }
        let mut orders = Vec::new();
        manager.go_on(&mut orders);
        (manager, orders)
    }

    fn node(&self, at: usize) -> &Node {
        &self.graph.nodes[at]
    }

    /// The provisioner, while the others wait for it.
    pub const fn awaited(&self) -> Option<usize> {
        self.awaited
    }

    /// The state of each node.
    pub fn progress(&self) -> &[Progress] {
        &self.nodes
    }

    /// The number of nodes in these stages.
    pub fn count(&self, stages: &[Stage]) -> usize {
        stages
            .iter()
            .map(|stage| self.counts[*stage as usize])
            .sum()
    }

    /// Whether the last [`Input::Halt`] is still in effect.
    pub const fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// Whether the DAG has failed and at most its FINAL node is left, whose success changes only the
    /// exit code.
    pub fn needs_rescue(&self) -> bool {
        let code = self.ended();
        (self.last_began && self.status().0 != 0) || code.is_some_and(|code| code != 0)
    }

    /// DAGMan's `$DAG_STATUS`, and how many nodes failed.
    pub fn status(&self) -> (u32, usize) {
        let status = match self.ends {
            // `ABORT-DAG-ON … RETURN 0` is a success.
            Some((_, 0)) => 0,
            Some((status, _)) => status,
            None if self.n_failed > 0 => 2,
            None => 0,
        };
        (status, self.n_failed)
    }

    /// The DAG's exit code, once it has ended.
    pub fn ended(&self) -> Option<i32> {
        if self.n_active > 0 {
            return None;
        }
        let code = match self.ends {
            Some((_, code)) => code,
            None => i32::from(self.n_failed > 0),
        };
        let Some(last) = self.graph.last else {
            return Some(code);
        };
        // The FINAL node determines the result.
        match self.nodes[last].stage {
            Stage::Done => Some(0),
            Stage::Failed => Some(code.max(1)),
            _ => None,
        }
    }

    /// The actions in progress. After a replay, the driver must look them up or start them again.
    pub fn pending(&self) -> Vec<Order> {
        let mut nodes: Vec<_> = self.nodes.iter().enumerate().collect();
        nodes.sort_by_key(|(at, _)| self.place(*at));
        let orders = nodes.into_iter().filter_map(|(at, node)| match node.stage {
            Stage::Pre => Some(Order::Pre(at)),
            Stage::Jobs => Some(Order::Jobs(at)),
            Stage::Post => Some(Order::Post(at)),
            _ => None,
        });
        orders.collect()
    }

    /// Handles an input and returns the resulting actions. An unexpected input changes nothing.
    pub fn take(&mut self, input: Input) -> Vec<Order> {
        let mut orders = Vec::new();
        match input {
            Input::Pre(at, code) if self.is_in(at, Stage::Pre) => {
                self.leave(Kind::Pre);
                self.nodes[at].pre = Some(code);
                if code == 0 {
                    self.submit(at, &mut orders);
                } else if self.node(at).pre_skip == Some(code) {
                    self.leave_category(at);
                    self.settle(at, Stage::Done);
                } else if self.limits.always_post && self.node(at).post.is_some() {
                    self.after_jobs(at, SKIPPED, &mut orders);
                } else {
                    self.finish(at, code, &mut orders);
                }
            }
            Input::Jobs(at, value) if self.is_in(at, Stage::Jobs) => {
                if self.is_counted(at) {
                    self.leave(Kind::Jobs);
                }
                self.after_jobs(at, value, &mut orders);
            }
            Input::Post(at, code) if self.is_in(at, Stage::Post) => {
                self.leave(Kind::Post);
                self.finish(at, code, &mut orders);
            }
            Input::Provisioned => self.awaited = None,
            Input::Stop => self.stop(4, 1, &mut orders),
            Input::Halt => self.is_halted = true,
            Input::Resume => self.is_halted = false,
            Input::Deferred(at) if self.is_in(at, Stage::Jobs) && self.is_counted(at) => {
                self.leave(Kind::Jobs);
                self.submit(at, &mut orders);
            }
            Input::Pre(..) | Input::Jobs(..) | Input::Post(..) | Input::Deferred(_) => {}
        }
        self.go_on(&mut orders);
        orders
    }

    fn is_in(&self, at: usize, stage: Stage) -> bool {
        self.nodes.get(at).is_some_and(|node| node.stage == stage)
    }

    fn set(&mut self, at: usize, stage: Stage) {
        let before = std::mem::replace(&mut self.nodes[at].stage, stage);
        self.counts[before as usize] -= 1;
        self.counts[stage as usize] += 1;
        if self.node(at).part == Part::Service {
            return;
        }
        self.n_active += usize::from(stage.is_active());
        self.n_active -= usize::from(before.is_active());
        self.n_failed += usize::from(stage == Stage::Failed);
        self.n_failed -= usize::from(before == Stage::Failed);
    }

    fn place(&self, at: usize) -> (Reverse<i32>, usize) {
        let priority = if self.is_counted(at) {
            self.node(at).priority
        } else {
            i32::MAX
        };
        (Reverse(priority), at)
    }

    /// Whether a node counts against the job limit. Service and provisioner nodes do not, and they
    /// start first.
    fn is_counted(&self, at: usize) -> bool {
        matches!(self.node(at).part, Part::Job | Part::Final)
    }

    fn make_ready(&mut self, at: usize) {
        self.set(at, Stage::Ready);
        self.ready.insert(self.place(at));
    }

    /// Advances a node to the submission of its jobs.
    fn submit(&mut self, at: usize, orders: &mut Vec<Order>) {
        self.set(at, Stage::Submittable);
        if self.node(at).noop {
            self.after_jobs(at, 0, orders);
        } else if !self.is_counted(at) {
            self.set(at, Stage::Jobs);
            orders.push(Order::Jobs(at));
        } else {
            self.submittable.insert(self.place(at));
        }
    }

    fn after_jobs(&mut self, at: usize, value: i32, orders: &mut Vec<Order>) {
        self.nodes[at].value = Some(value);
        if self.node(at).post.is_some() {
            self.set(at, Stage::Postable);
            self.postable.insert(self.place(at));
        } else {
            self.finish(at, value, orders);
        }
    }

    /// Handles the end of one attempt of a node, with its exit value.
    fn finish(&mut self, at: usize, value: i32, orders: &mut Vec<Order>) {
        let (retries, until) = self.node(at).retries;
        let abort = self.node(at).abort.filter(|(bad, _)| *bad == value);
        let is_last = self.graph.last == Some(at);
        self.leave_category(at);
        if let Some((_, code)) = abort {
            let stage = if value == 0 {
                Stage::Done
            } else {
                Stage::Failed
            };
            self.settle(at, stage);
            self.stop(3, code.unwrap_or(value), orders);
        } else if value == 0 {
            self.settle(at, Stage::Done);
        } else if self.nodes[at].retry < retries
            && until != Some(value)
            && (self.ends.is_none() || is_last)
        {
            self.nodes[at].retry += 1;
            self.make_ready(at);
        } else {
            self.settle(at, Stage::Failed);
            if self.awaited == Some(at) {
                self.stop(2, 1, orders);
            }
        }
    }

    fn settle(&mut self, at: usize, stage: Stage) {
        self.set(at, stage);
        if stage == Stage::Done {
            self.awaited.take_if(|awaited| *awaited == at);
            for n in 0..self.node(at).children.len() {
                let child = self.node(at).children[n];
                let waits = &mut self.nodes[child].waits_for;
                *waits = waits.saturating_sub(1);
                let is_free = *waits == 0 && self.is_in(child, Stage::Waits);
                if is_free && !self.node(child).done && self.ends.is_none() {
                    self.make_ready(child);
                }
            }
            return;
        }
        let mut open = self.node(at).children.clone();
        while let Some(child) = open.pop() {
            if self.is_in(child, Stage::Waits) {
                self.set(child, Stage::Futile);
                open.extend(&self.graph.nodes[child].children);
            }
        }
    }

    /// Stops the DAG: waiting nodes do not run, and jobs in the queue are removed.
    fn stop(&mut self, status: u32, code: i32, orders: &mut Vec<Order>) {
        if self.ends.is_some() {
            return;
        }
        self.ends = Some((status, code));
        self.awaited = None;
        for line in [&mut self.ready, &mut self.submittable, &mut self.postable] {
            line.clear();
        }
        for at in 0..self.nodes.len() {
            let stage = self.nodes[at].stage;
            if stage == Stage::Jobs {
                orders.push(Order::Remove(at));
            }
            if self.graph.last == Some(at) {
                if stage.is_active() {
                    self.set(at, Stage::Failed);
                }
            } else if ![Stage::Done, Stage::Failed].contains(&stage) {
                self.set(at, Stage::Futile);
            }
        }
        self.running.clear();
        self.categories.clear();
    }

    fn leave(&mut self, kind: Kind) {
        if let Some(n) = self.running.get_mut(&kind) {
            *n = n.saturating_sub(1);
        }
    }

    fn leave_category(&mut self, at: usize) {
        let category = self.graph.nodes[at].category.as_ref();
        if let Some(n) = category.and_then(|category| self.categories.get_mut(category)) {
            *n = n.saturating_sub(1);
        }
    }

    fn has_room(&self, kind: Kind) -> bool {
        let most = match kind {
            Kind::Pre => self.limits.pre,
            Kind::Jobs => self.limits.jobs,
            Kind::Post => self.limits.post,
        };
        most == 0 || self.running.get(&kind).copied().unwrap_or(0) < most
    }

    fn may_begin(&self, at: usize) -> bool {
        let node = self.node(at);
        let has_room = node.category.as_ref().is_none_or(|category| {
            let most = self.graph.categories.get(category).copied();
            let running = self.categories.get(category).copied().unwrap_or(0);
            most.is_none_or(|most| running < most)
        });
        self.awaited.is_none_or(|awaited| awaited == at)
            && has_room
            && (node.pre.is_none() || self.has_room(Kind::Pre))
    }

    fn enter(&mut self, at: usize, stage: Stage, kind: Kind) {
        self.set(at, stage);
        *self.running.entry(kind).or_default() += 1;
    }

    /// Starts everything that is no longer blocked.
    fn go_on(&mut self, orders: &mut Vec<Order>) {
        loop {
            let is_paused = self.is_halted && !self.last_began;
            let next = self
                .ready
                .iter()
                .copied()
                .take_while(|_| !is_paused)
                .find(|(_, at)| self.may_begin(*at));
            if let Some(place @ (_, at)) = next {
                self.ready.remove(&place);
                if let Some(category) = &self.graph.nodes[at].category {
                    *self.categories.entry(category.clone()).or_default() += 1;
                }
                if self.node(at).pre.is_some() {
                    self.enter(at, Stage::Pre, Kind::Pre);
                    orders.push(Order::Pre(at));
                } else {
                    self.submit(at, orders);
                }
            } else if !is_paused
                && self.has_room(Kind::Jobs)
                && let Some((_, at)) = self.submittable.pop_first()
            {
                self.enter(at, Stage::Jobs, Kind::Jobs);
                orders.push(Order::Jobs(at));
            } else if self.has_room(Kind::Post)
                && let Some((_, at)) = self.postable.pop_first()
            {
                self.enter(at, Stage::Post, Kind::Post);
                orders.push(Order::Post(at));
            } else if is_paused
                && self.ends.is_none()
                && !(self.ready.is_empty() && self.submittable.is_empty())
                && self.running.values().all(|n| *n == 0)
            {
                self.stop(HALTED, 1, orders);
            } else if let Some(last) = self.graph.last
                && self.n_active == 0
                && !self.last_began
            {
                self.last_began = true;
                self.make_ready(last);
            } else if self.n_active == 0
                && let Some(at) = self.services.pop()
            {
                if self.is_in(at, Stage::Jobs) {
                    orders.push(Order::Remove(at));
                }
                if self.nodes[at].stage.is_active() {
                    self.set(at, Stage::Done);
                }
            } else {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::read::read;
    use super::*;

    fn graph(text: &str) -> Graph {
        read("x.dag", &|_| Ok(text.to_owned())).unwrap()
    }

    fn names(manager: &Manager, orders: &[Order]) -> Vec<String> {
        let name = |at: &usize| manager.graph.nodes[*at].name.clone();
        let told = orders.iter().map(|order| match order {
            Order::Pre(at) => format!("pre {}", name(at)),
            Order::Jobs(at) => name(at),
            Order::Post(at) => format!("post {}", name(at)),
            Order::Remove(at) => format!("remove {}", name(at)),
        });
        told.collect()
    }

    const DIAMOND: &str = "JOB a a.sub\nJOB b b.sub\njob c c.sub\nJob d d.sub\n\
                           PARENT a CHILD b c\nPARENT b c CHILD d\n";

    #[test]
    fn what_waits_for_others_runs_behind_them() {
        let (mut manager, first) = Manager::new(graph(DIAMOND), Limits::default());
        assert_eq!(names(&manager, &first), ["a"]);
        let next = manager.take(Input::Jobs(0, 0));
        assert_eq!(names(&manager, &next), ["b", "c"]);
        assert_eq!(manager.take(Input::Jobs(2, 0)), []);
        // A duplicate input has no effect.
        assert_eq!(manager.take(Input::Jobs(2, 0)), []);
        let next = manager.take(Input::Jobs(1, 0));
        assert_eq!(names(&manager, &next), ["d"]);
        assert_eq!(manager.ended(), None);
        manager.take(Input::Jobs(3, 0));
        assert_eq!(manager.ended(), Some(0));
    }

    #[test]
    fn a_failure_is_tried_again_and_then_spares_those_behind_it() {
        let text = format!("{DIAMOND}RETRY b 1\nRETRY c 5 UNLESS-EXIT 9\n");
        let (mut manager, _) = Manager::new(graph(&text), Limits::default());
        manager.take(Input::Jobs(0, 0));
        assert_eq!(manager.take(Input::Jobs(1, 3)), [Order::Jobs(1)]);
        assert_eq!(manager.take(Input::Jobs(1, 3)), []);
        assert_eq!(manager.take(Input::Jobs(2, 9)), []);
        assert_eq!(manager.progress()[3].stage, Stage::Futile);
        assert_eq!((manager.ended(), manager.status()), (Some(1), (2, 2)));
    }

    #[test]
    fn scripts_decide_and_the_final_node_has_the_last_word() {
        let text = "JOB a a.sub\nJOB b b.sub\nFINAL z z.sub\nPARENT a CHILD b\nSCRIPT PRE a p 1\n\
                    SCRIPT POST a q $RETURN\nSCRIPT PRE b p\nPRE_SKIP b 4\n";
        let (mut manager, first) = Manager::new(graph(text), Limits::default());
        assert_eq!(names(&manager, &first), ["pre a"]);
        assert_eq!(manager.take(Input::Pre(0, 0)), [Order::Jobs(0)]);
        assert_eq!(manager.take(Input::Jobs(0, 7)), [Order::Post(0)]);
        assert_eq!(manager.take(Input::Post(0, 0)), [Order::Pre(1)]);
        assert_eq!(manager.take(Input::Pre(1, 4)), [Order::Jobs(2)]);
        assert_eq!(manager.ended(), None);
        manager.take(Input::Jobs(2, 5));
        assert_eq!(manager.ended(), Some(1));
    }

    #[test]
    fn a_provisioner_comes_first_and_services_last_as_long_as_the_work() {
        let text = "JOB a x\nSERVICE s x\nSERVICE t x\nPROVISIONER p x\n";
        let limits = Limits {
            jobs: 1,
            ..Limits::default()
        };
        let (mut manager, first) = Manager::new(graph(text), limits);
        assert_eq!(names(&manager, &first), ["p"]);
        let next = manager.take(Input::Provisioned);
        assert_eq!(names(&manager, &next), ["s", "t", "a"]);
        assert_eq!(manager.take(Input::Jobs(2, 9)), []);
        assert_eq!(manager.take(Input::Jobs(0, 0)), []);
        assert_eq!(manager.take(Input::Jobs(3, 0)), [Order::Remove(1)]);
        assert_eq!(manager.ended(), Some(0));
        let (mut manager, _) = Manager::new(graph(text), limits);
        assert_eq!(manager.take(Input::Jobs(3, 1)), []);
        assert_eq!(manager.ended(), Some(1));
    }

    #[test]
    fn a_successful_final_node_does_not_prevent_the_rescue_file() {
        let text = "JOB a x\nFINAL z x\n";
        for (value, needs_rescue) in [(0, false), (1, true)] {
            let (mut manager, _) = Manager::new(graph(text), Limits::default());
            manager.take(Input::Jobs(0, value));
            assert_eq!(manager.needs_rescue(), needs_rescue);
            manager.take(Input::Jobs(1, 0));
            assert_eq!(manager.ended(), Some(0));
            assert_eq!(manager.needs_rescue(), needs_rescue);
        }
    }

    #[test]
    fn a_halted_dag_runs_only_post_scripts_and_its_final_node() {
        let text = format!("{DIAMOND}FINAL z x\nSCRIPT POST a p\n");
        let (mut manager, _) = Manager::new(graph(&text), Limits::default());
        assert_eq!(manager.take(Input::Halt), []);
        assert_eq!(manager.take(Input::Jobs(0, 0)), [Order::Post(0)]);
        assert_eq!(manager.take(Input::Post(0, 0)), [Order::Jobs(4)]);
        manager.take(Input::Jobs(4, 0));
        assert_eq!((manager.ended(), manager.status().0), (Some(0), HALTED));
        assert!(manager.needs_rescue());
        assert_eq!(manager.count(&[Stage::Done]), 2);
    }

    #[test]
    fn a_resumed_dag_submits_its_deferred_nodes() {
        let (mut manager, _) = Manager::new(graph("JOB a x\nJOB b x\n"), Limits::default());
        manager.take(Input::Halt);
        assert_eq!(manager.take(Input::Deferred(1)), []);
        assert_eq!(manager.take(Input::Resume), [Order::Jobs(1)]);
        // A halt with nothing left to start is no failure.
        for input in [Input::Halt, Input::Jobs(0, 0), Input::Jobs(1, 0)] {
            manager.take(input);
        }
        assert_eq!((manager.ended(), manager.needs_rescue()), (Some(0), false));
    }

    #[test]
    fn a_value_can_end_the_whole_graph() {
        let text =
            "JOB a a.sub\nJOB b b.sub\nJOB c c.sub\nPARENT a CHILD c\nABORT-DAG-ON a 10 RETURN 3\n";
        let (mut manager, first) = Manager::new(graph(text), Limits::default());
        assert_eq!(first.len(), 2);
        assert_eq!(manager.take(Input::Jobs(0, 10)), [Order::Remove(1)]);
        assert_eq!((manager.ended(), manager.status().0), (Some(3), 3));
    }

    #[test]
    fn limits_hold_and_the_same_inputs_lead_to_the_same_place() {
        let text = "JOB a x\nJOB b x\nJOB c x\nJOB d x\nPRIORITY c 5\nCATEGORY a k\nCATEGORY b k\nMAXJOBS k 1\n";
        let limits = Limits {
            jobs: 2,
            ..Limits::default()
        };
        let inputs = [Input::Jobs(2, 0), Input::Jobs(0, 1), Input::Stop];
        let play = |n: usize| {
            let (mut manager, mut orders) = Manager::new(graph(text), limits);
            for input in &inputs[..n] {
                orders = manager.take(*input);
            }
            (names(&manager, &orders), manager.pending(), manager.ended())
        };
        assert_eq!(play(0).0, ["c", "a"]);
        assert_eq!(play(1).0, ["d"]);
        assert_eq!(play(2).0, ["b"]);
        assert_eq!(play(2), play(2));
        assert_eq!(play(3).0, ["remove b", "remove d"]);
        assert_eq!(play(3).2, Some(1));
    }
}
