//! Generated clusters, role trees and events, and their state in the terms of the reference.

use allotment_allocator::Allocator;
use fastrand::Rng;

use super::reference::{Amounts, Model, Node};
use super::site::{QueuedJob, ShareSite, amounts};
use crate::contention::site::secs;

/// More jobs than any cluster here can run.
const ENDLESS: u64 = 2000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShareEvent {
    Join(Amounts),
    Leave(usize),
    /// Every nth job of a machine ends in one instant.
    Ends(usize, usize),
    /// The same while the machine is deactivated, so that the master gets the room in one piece.
    HiddenEnds(usize, usize),
    /// The same while there is no master.
    Failover(usize, usize),
}

#[derive(Debug, Clone)]
pub(super) struct ShareDraw {
    pub(super) seed: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) roles: Vec<String>,
    /// The queue of each leaf.
    queues: Vec<usize>,
    /// Each job of this leaf asks for another amount of memory, which is ample.
    varied: Option<usize>,
    pub(super) events: Vec<ShareEvent>,
    pub(super) has_latency: bool,
}

fn machine(rng: &mut Rng) -> Amounts {
    let cores = rng.choice([6, 8, 14, 16, 24, 40]).unwrap();
    [
        cores * 1000,
        cores * rng.choice([1, 2, 3]).unwrap() * 100_000,
        rng.choice([0, 0, 4, 8]).unwrap(),
    ]
}

impl ShareDraw {
    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let all = [
            [1000, 100, 0],
            [1000, 100, 0],
            [1000, 100, 1],
            [2000, 100, 0],
            [1000, 400_000, 0],
            [100, 100, 1],
            [4000, 100, 2],
        ];
        let sizes = &all[..rng.choice([1, 3, 3, 7]).unwrap()];
        let (mut nodes, mut roles) = (Vec::<Node>::new(), Vec::<String>::new());
        let mut open = vec![None; rng.usize(2..=4)];
        while let Some(parent) = open.pop() {
            let prefix = parent.map_or_else(String::new, |at: usize| format!("{}/", roles[at]));
            let is_leaf = prefix.matches('/').count() == 2 || rng.u8(..3) > 0;
            open.extend(vec![
                Some(nodes.len());
                if is_leaf { 0 } else { rng.usize(2..=3) }
            ]);
            let mut above = std::iter::successors(parent, |at| nodes[*at].parent);
            let may_limit = above.all(|at| nodes[at].core_limit.is_none());
            roles.push(format!("{prefix}r{}", nodes.len()));
            nodes.push(Node {
                parent,
                weight: rng.choice([1.0, 1.0, 2.0, 4.0]).unwrap(),
                core_limit: (may_limit && rng.u8(..5) == 0).then(|| rng.u64(4..=16) * 1000),
                core_guarantee: 0,
                task: is_leaf.then(|| *rng.choice(sizes).unwrap()),
                n_running: 0,
                n_waiting: if rng.u8(..6) == 0 {
                    rng.u64(1..20)
                } else {
                    ENDLESS
                },
            });
        }
        let (mut events, mut present, mut n_joined) = (Vec::new(), Vec::new(), 0);
        for _ in 0..12 {
            let (at, nth) = (rng.usize(..present.len().max(1)), rng.usize(1..=3));
            events.push(match if present.len() < 2 { 0 } else { rng.u8(..10) } {
                0 | 1 => {
                    present.push(n_joined);
                    n_joined += 1;
                    ShareEvent::Join(machine(rng))
                }
                2 => ShareEvent::Leave(present.remove(at)),
                3 => ShareEvent::Failover(present[at], nth),
                4..=6 => ShareEvent::Ends(present[at], nth),
                _ => ShareEvent::HiddenEnds(present[at], nth),
            });
        }
        let has_little_memory = |node: &Node| node.task.is_some_and(|task| task[1] == 100);
        let varied = nodes
            .iter()
            .position(has_little_memory)
            .filter(|_| sizes.len() < 7 && rng.u8(..4) == 0);
        let may_guarantee =
            |it: &&mut Node| it.parent.is_none() && it.task.is_some() && it.core_limit.is_none();
        if let Some(node) = nodes.iter_mut().find(may_guarantee) {
            node.core_guarantee = rng.choice([0, 0, 4000, 8000]).unwrap();
        }
        Self {
            queues: nodes.iter().map(|_| rng.usize(..2)).collect(),
            seed,
            nodes,
            roles,
            varied,
            events,
            has_latency: true,
        }
    }

    pub(super) fn leaves(&self) -> impl Iterator<Item = (usize, Amounts)> {
        (self.nodes.iter().enumerate()).filter_map(|(at, node)| Some((at, node.task?)))
    }

    /// A cluster without agents, in which all jobs wait.
    pub(super) fn start(&self, module: fn() -> Box<dyn Allocator>) -> ShareRun<'_> {
        let mut site = ShareSite::new(self.seed, module);
        if !self.has_latency {
            site.cluster.disable_latency();
        }
        for (node, role) in self.nodes.iter().zip(&self.roles) {
            if let Some(limit) = node.core_limit {
                site.cluster
                    .set_quota(role, "", &format!("cpus:{}", limit / 1000));
            }
            if node.core_guarantee > 0 {
                let cores = format!("cpus:{}", node.core_guarantee / 1000);
                site.cluster.set_quota(role, &cores, "");
            }
            site.add_role(role, node.weight);
        }
        let last_jobs = self.leaves().map(|(at, task)| {
            let (account, count) = (format!("{}.user", self.roles[at]), self.nodes[at].n_waiting);
            site.queue = self.queues[at];
            let job = if self.varied == Some(at) {
                site.submit(
                    &account,
                    (0..count).map(|n| ([task[0], 100 + n * 787 % ENDLESS, task[2]], 1)),
                )
            } else {
                site.submit(&account, [(task, count.try_into().unwrap())])
            };
            (at, job)
        });
        let last_jobs = last_jobs.collect();
        site.settle();
        ShareRun {
            draw: self,
            site,
            last_jobs,
            n_ended: vec![0; self.nodes.len()],
        }
    }
}

pub(super) struct ShareRun<'a> {
    draw: &'a ShareDraw,
    pub(super) site: ShareSite,
    /// Each leaf with its last job.
    pub(super) last_jobs: Vec<(usize, QueuedJob)>,
    n_ended: Vec<u64>,
}

impl ShareRun<'_> {
    fn node_of(&self, role: &str) -> usize {
        self.draw.roles.iter().position(|it| it == role).unwrap()
    }

    /// The state of the agents' containers, counting only the first `n_tasks` that were launched.
    pub(super) fn model(&self, n_tasks: usize) -> Model {
        let machines = &self.site.machines;
        let total = [0, 1, 2].map(|r| machines.iter().map(|it| it[r]).sum());
        let mut model = Model {
            nodes: self.draw.nodes.clone(),
            total,
            free: machines.clone(),
            is_pooled_in_shares: false,
        };
        for task in self
            .site
            .cluster
            .tasks()
            .iter()
            .take(n_tasks)
            .filter(|it| it.is_running())
        {
            model.nodes[self.node_of(task.role())].n_running += 1;
            let room = &mut model.free[task.hostname[1..].parse::<usize>().unwrap()];
            room.iter_mut()
                .zip(amounts(task))
                .for_each(|(free, used)| *free -= used);
        }
        for (node, n_ended) in model.nodes.iter_mut().zip(&self.n_ended) {
            node.n_waiting -= node.n_running + n_ended;
        }
        model
    }

    fn end_jobs(&mut self, machine: usize, nth: usize) {
        let tasks = self
            .site
            .running("")
            .filter(|it| it.hostname == format!("m{machine}"));
        let mut tasks = Vec::from_iter(tasks.map(|it| (self.node_of(it.role()), it.id.clone())));
        tasks.sort_by_key(|(node, _)| *node);
        for (node, id) in tasks.into_iter().step_by(nth) {
            self.n_ended[node] += 1;
            self.site.cluster.exit_task(&id, 0);
        }
    }

    /// Returns the state after the event without the starts that followed it, and with them.
    pub(super) fn play(&mut self, event: ShareEvent) -> (Model, Model) {
        let n_tasks = self.site.cluster.tasks().len();
        match event {
            ShareEvent::Join(size) => self.site.add_machine(size),
            ShareEvent::Leave(at) => {
                self.site.cluster.kill_agent(&format!("m{at}"));
                self.site.settle();
                self.site.cluster.remove_agent(&format!("m{at}"));
                self.site.machines[at] = [0; 3];
                self.site.cluster.run_for(secs(5));
            }
            ShareEvent::Ends(at, nth) => self.end_jobs(at, nth),
            ShareEvent::HiddenEnds(at, nth) => {
                self.site.cluster.deactivate(&format!("m{at}"));
                self.site.settle();
                self.end_jobs(at, nth);
                self.site.settle();
                self.site.cluster.activate(&format!("m{at}"));
            }
            ShareEvent::Failover(at, nth) => {
                self.site.cluster.fail_over_master(secs(1));
                self.end_jobs(at, nth);
                self.site.cluster.run_for(secs(15));
            }
        }
        self.site.settle();
        // The queue learns the last reasons in the next regular round.
        self.site.cluster.run_for(secs(1));
        (self.model(n_tasks), self.model(usize::MAX))
    }
}
