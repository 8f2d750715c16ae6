//! What of a graph runs when.
//!
//! A pure state machine: who drives it writes each [`Input`] down before he does what follows from it.
//! After a crash the same inputs lead to the same state, and [`Manager::pending`] says what was under way.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::{Graph, Node, Part};

/// What the jobs of a node are worth that did not run because its first script failed.
const SKIPPED: i32 = -1004;
/// `$DAG_STATUS` of a DAG that a halt ended.
const HALTED: u32 = 6;

/// Limits for what runs at a time; 0: none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Nodes with jobs in the queue.
    pub jobs: usize,
    /// Scripts before jobs.
    pub pre: usize,
    /// Scripts behind jobs.
    pub post: usize,
    /// Jobs that wait in the queue; for whoever submits them to keep to.
    pub idle: usize,
    /// The script behind jobs runs also when the one before them failed.
    pub always_post: bool,
    /// `VARS` override the submit description by default; applied by the driver.
    pub appends_variables: bool,
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// The script before a node's jobs ended with this code.
    Pre(usize, i32),
    /// All jobs of a node have ended: 0, or the code of one that failed, or its signal below 0.
    Jobs(usize, i32),
    /// The script behind them ended with this code.
    Post(usize, i32),
    /// The provisioner says that it is ready.
    Provisioned,
    /// The graph is to end.
    Stop,
    /// No more PRE scripts or jobs start, except for the FINAL node. The DAG fails once nothing runs.
    Halt,
    /// Ends a halt.
    Resume,
    /// A node's jobs were ordered but not submitted, and wait for a new order.
    Deferred(usize),
}

/// What is to be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Run the script before a node's jobs.
    Pre(usize),
    /// Submit its jobs.
    Jobs(usize),
    /// Run the script behind them.
    Post(usize),
    /// Remove its jobs; nobody waits for them.
    Remove(usize),
}

/// Where a node stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Stage {
    /// For nodes before it.
    #[default]
    Waits,
    /// Nothing but limits is in its way.
    Ready,
    /// Its first script runs.
    Pre,
    /// Its jobs may be submitted.
    Submittable,
    /// Its jobs are in the queue.
    Jobs,
    /// Its second script may run.
    Postable,
    /// Its second script runs.
    Post,
    /// It is done.
    Done,
    /// It failed as often as it may.
    Failed,
    /// One before it failed.
    Futile,
}

/// What is known of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// Where it stands.
    pub stage: Stage,
    /// How often it was tried before.
    pub retry: u32,
    /// What its first script ended with.
    pub pre: Option<i32>,
    /// What its jobs ended with.
    pub value: Option<i32>,
    waits_for: usize,
}

impl Stage {
    const COUNT: usize = Self::Futile as usize + 1;

    /// Whether something is still to come of it by itself.
    const fn is_active(self) -> bool {
        matches!(
            self,
            Self::Ready | Self::Pre | Self::Submittable | Self::Jobs | Self::Postable | Self::Post
        )
    }
}

/// Nodes in the order in which they begin.
type Line = BTreeSet<(Reverse<i32>, usize)>;

/// What limits are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Pre,
    Jobs,
    Post,
}

/// A graph that runs.
#[derive(Debug)]
pub struct Manager {
    /// What runs.
    pub graph: Graph,
    /// Within which limits.
    pub limits: Limits,
    nodes: Vec<Progress>,
    /// Nodes that only limits hold back, in three places.
    ready: Line,
    submittable: Line,
    postable: Line,
    running: BTreeMap<Kind, usize>,
    /// Nodes of each category that have begun.
    categories: BTreeMap<String, usize>,
    n_active: usize,
    n_failed: usize,
    /// The number of nodes in each stage.
    counts: [usize; Stage::COUNT],
    is_halted: bool,
    /// Why it ends early: DAGMan's status, and the code to end with.
    ends: Option<(u32, i32)>,
    last_began: bool,
    /// The provisioner, while the others wait for it.
    awaited: Option<usize>,
    /// The service nodes, until they are ended.
    services: Vec<usize>,
}

impl Manager {
    /// With nothing begun; also what is to be done first.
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

    /// What is known of each node.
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

    /// What it ends with, once it has ended.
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
        // It has the last word.
        match self.nodes[last].stage {
            Stage::Done => Some(0),
            Stage::Failed => Some(code.max(1)),
            _ => None,
        }
    }

    /// What is under way: after a replay it has to be looked for, or begun again.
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

    /// Takes what has happened, and says what follows. What nobody waits for changes nothing.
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

    /// Nodes that run all along come first, and take nobody's place among the jobs.
    fn is_counted(&self, at: usize) -> bool {
        matches!(self.node(at).part, Part::Job | Part::Final)
    }

    fn make_ready(&mut self, at: usize) {
        self.set(at, Stage::Ready);
        self.ready.insert(self.place(at));
    }

    /// Its jobs come next.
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

    /// A node has done all that it does in one go, and this came of it.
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

    /// Ends the graph: what waits stays undone, and jobs in the queue are removed.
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

    /// Begins what nothing holds back any more.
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
        // Twice is once.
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
