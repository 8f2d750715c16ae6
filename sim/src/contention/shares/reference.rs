//! Progressive filling by dynamic hierarchical DRF, as slow and plain as in the papers: Ghodsi et al.,
//! NSDI 2011, algorithm 1, and Bhattacharya et al., SoCC 2013, algorithm 2.
//!
//! The papers have one pool. Here a task goes to the first machine that holds it, and a leaf is also
//! blocked if there is none, or if a limit is reached. Guarantees follow Mesos' `docs/quota.md`: they
//! are served first, and what they lack is kept from other roles.

/// Thousandths of a core, MiB and GPUs.
pub(super) type Amounts = [u64; 3];

pub(super) fn fits(task: Amounts, room: Amounts) -> bool {
    (0..3).all(|r| task[r] <= room[r])
}

#[derive(Debug, Clone)]
pub(super) struct Node {
    pub(super) parent: Option<usize>,
    pub(super) weight: f64,
    pub(super) core_limit: Option<u64>,
    /// Only for a leaf at the top of the tree.
    pub(super) core_guarantee: u64,
    /// For a leaf: the size of its tasks.
    pub(super) task: Option<Amounts>,
    pub(super) n_running: u64,
    pub(super) n_waiting: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Model {
    pub(super) nodes: Vec<Node>,
    pub(super) total: Amounts,
    /// The free room of each machine.
    pub(super) free: Vec<Amounts>,
    /// Shares count a leaf as blocked for lack of room only if it needs a resource that is used up.
    pub(super) is_pooled_in_shares: bool,
}

impl Model {
    fn children(&self, parent: Option<usize>) -> impl Iterator<Item = usize> {
        (0..self.nodes.len()).filter(move |at| self.nodes[*at].parent == parent)
    }

    fn cores_of(&self, at: usize) -> u64 {
        let own = self.nodes[at]
            .task
            .map_or(0, |task| task[0] * self.nodes[at].n_running);
        own + self
            .children(Some(at))
            .map(|child| self.cores_of(child))
            .sum::<u64>()
    }

    pub(super) fn is_limited(&self, leaf: usize) -> bool {
        let cores = self.nodes[leaf].task.unwrap()[0];
        std::iter::successors(Some(leaf), |at| self.nodes[*at].parent).any(|at| {
            self.nodes[at]
                .core_limit
                .is_some_and(|limit| self.cores_of(at) + cores > limit)
        })
    }

    fn lacking_cores(&self, at: usize) -> u64 {
        (self.nodes[at].core_guarantee).saturating_sub(self.cores_of(at))
    }

    pub(super) fn is_kept_for_guarantees(&self, leaf: usize) -> bool {
        let others = (0..self.nodes.len()).filter(|at| *at != leaf);
        let kept: u64 = others.map(|at| self.lacking_cores(at)).sum();
        let free: u64 = self.free.iter().map(|room| room[0]).sum();
        let cores = self.nodes[leaf].task.unwrap()[0];
        kept > 0 && cores > self.lacking_cores(leaf) && free < kept + cores
    }

    pub(super) fn is_blocked(&self, at: usize) -> bool {
        match self.nodes[at].task {
            Some(task) => {
                self.nodes[at].n_waiting == 0
                    || self.is_limited(at)
                    || self.is_kept_for_guarantees(at)
                    || !self.free.iter().any(|room| fits(task, *room))
            }
            None => self.children(Some(at)).all(|child| self.is_blocked(child)),
        }
    }

    /// A node's consumption as fractions of the cluster, and its weighted dominant share.
    fn consumption(&self, at: usize) -> ([f64; 3], f64) {
        let node = &self.nodes[at];
        let mut sum = [0.0; 3];
        if let Some(task) = node.task {
            sum =
                [0, 1, 2].map(|r| (task[r] * node.n_running) as f64 / self.total[r].max(1) as f64);
        }
        let unblocked = self
            .children(Some(at))
            .filter(|child| !self.is_blocked_in_shares(*child));
        let lowest = unblocked
            .map(|child| self.consumption(child).1)
            .fold(f64::INFINITY, f64::min);
        for child in self.children(Some(at)) {
            let (vector, share) = self.consumption(child);
            let scale = if self.is_blocked_in_shares(child) || share == 0.0 {
                1.0
            } else {
                lowest / share
            };
            (0..3).for_each(|r| sum[r] += vector[r] * scale);
        }
        let counted =
            (0..3).filter(|r| node.task.is_some() || self.free.iter().any(|room| room[*r] > 0));
        (
            sum,
            counted.map(|r| sum[r]).fold(0.0, f64::max) / node.weight,
        )
    }

    fn next_leaf(&self, parent: Option<usize>) -> Option<usize> {
        let unblocked = self
            .children(parent)
            .filter(|child| !self.is_blocked(*child));
        let key = |at| (self.lacking_cores(at) == 0, self.consumption(at).1);
        let next = unblocked.min_by(|a, b| key(*a).partial_cmp(&key(*b)).unwrap())?;
        self.next_leaf(Some(next)).or(Some(next))
    }

    fn is_blocked_in_shares(&self, at: usize) -> bool {
        if !self.is_pooled_in_shares {
            return self.is_blocked(at);
        }
        let Some(task) = self.nodes[at].task else {
            return (self.children(Some(at))).all(|child| self.is_blocked_in_shares(child));
        };
        let is_used_up = |r: usize| self.free.iter().all(|room| room[r] == 0);
        self.nodes[at].n_waiting == 0
            || self.is_limited(at)
            || self.is_kept_for_guarantees(at)
            || (0..3).any(|r| task[r] > 0 && is_used_up(r))
    }

    /// Starts tasks until every leaf is blocked.
    pub(super) fn filled(mut self) -> Self {
        while let Some(leaf) = self.next_leaf(None) {
            let node = &mut self.nodes[leaf];
            let task = node.task.unwrap();
            let room = self
                .free
                .iter_mut()
                .find(|room| fits(task, **room))
                .unwrap();
            (0..3).for_each(|r| room[r] -= task[r]);
            (node.n_running, node.n_waiting) = (node.n_running + 1, node.n_waiting - 1);
        }
        self
    }

    pub(super) fn running(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.n_running).collect()
    }
}

#[test]
fn it_gives_the_results_of_the_papers() {
    let fill = |total: Amounts, nodes: &[(Option<usize>, Option<Amounts>)]| {
        let node = |&(parent, task)| Node {
            parent,
            weight: 1.0,
            core_limit: None,
            core_guarantee: 0,
            task,
            n_running: 0,
            n_waiting: 99,
        };
        Model {
            nodes: nodes.iter().map(node).collect(),
            total,
            free: vec![total],
            is_pooled_in_shares: false,
        }
        .filled()
        .running()
    };
    assert_eq!(
        fill(
            [9, 18, 0],
            &[(None, Some([1, 4, 0])), (None, Some([3, 1, 0]))]
        ),
        [3, 2]
    );
    let (cpu, gpu) = (Some([1, 0, 0]), Some([0, 0, 1]));
    let tree = [(None, gpu), (None, None), (Some(1), cpu), (Some(1), gpu)];
    assert_eq!(fill([10, 0, 10], &tree), [5, 0, 10, 5]);
    let tree = [
        (None, cpu),
        (None, cpu),
        (None, None),
        (Some(2), cpu),
        (Some(2), gpu),
        (None, gpu),
    ];
    assert_eq!(fill([30, 0, 30], &tree), [10, 10, 0, 10, 15, 15]);
}
