//! The server of version 1 of the Process Management Interface, through which the ranks of MPICH and
//! its relatives exchange their addresses. It is pure.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::ledger::StepPlan;

const VALUE_LEN_MAX: usize = 1024;
/// The most keys for each rank.
const KEYS_PER_RANK_MAX: usize = 1000;

/// What follows from one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PmiAction {
    /// Send a line to these ranks.
    Reply(Vec<u32>, String),
    /// Stop the step, for this reason.
    Abort(String),
}

#[derive(Debug)]
pub(super) struct PmiServer {
    size: usize,
    values: BTreeMap<String, String>,
    in_barrier: BTreeSet<u32>,
    /// The ranks between `init` and `finalize`.
    active: BTreeSet<u32>,
    /// A rank has failed before any had started MPI.
    has_early_failure: bool,
}

/// Which ranks share a node: blocks of the first node, the number of nodes and their ranks each.
fn process_mapping(plan: &StepPlan) -> String {
    let parts = plan.nodes.iter().enumerate();
    let nodes = BTreeMap::from_iter(parts.flat_map(|(n, it)| it.ranks.iter().map(move |r| (r, n))));
    let nodes = Vec::from_iter(nodes.into_values());
    let runs = Vec::from_iter(nodes.chunk_by(usize::eq).map(|run| (run[0], run.len())));
    let blocks = runs.chunk_by(|a, b| a.0 + 1 == b.0 && a.1 == b.1);
    let blocks = blocks.map(|it| format!(",({},{},{})", it[0].0, it.len(), it[0].1));
    format!("(vector{})", blocks.collect::<String>())
}

impl PmiServer {
    pub(super) fn new(plan: &StepPlan) -> Self {
        let mapping = Some(process_mapping(plan)).filter(|it| it.len() < VALUE_LEN_MAX);
        Self {
            size: plan.n_tasks() as usize,
            values: BTreeMap::from_iter(mapping.map(|it| ("PMI_process_mapping".to_owned(), it))),
            in_barrier: BTreeSet::new(),
            active: BTreeSet::new(),
            has_early_failure: false,
        }
    }

    /// Notes a rank's exit. Returns whether other ranks would now wait for it forever.
    pub(super) fn strands_others(&mut self, rank: u32, has_failed: bool) -> bool {
        self.has_early_failure |= has_failed;
        self.active.remove(&rank) || (has_failed && !self.active.is_empty())
    }

    pub(super) fn handle(&mut self, rank: u32, line: &str) -> PmiAction {
        let fields =
            BTreeMap::from_iter(line.split_whitespace().filter_map(|it| it.split_once('=')));
        let field = |name: &str| fields.get(name).copied().unwrap_or_default();
        let reply = match field("cmd") {
            "init" if field("pmi_version") != "1" => {
                return PmiAction::Abort(
                    "its MPI library needs PMI-2; start it with mpirun".to_owned(),
                );
            }
            "init" if self.has_early_failure => {
                return PmiAction::Abort("another rank has already failed".to_owned());
            }
            "init" => {
                self.active.insert(rank);
                "response_to_init pmi_version=1 pmi_subversion=1 rc=0".to_owned()
            }
            "get_maxes" => {
                format!("maxes kvsname_max=256 keylen_max=64 vallen_max={VALUE_LEN_MAX}")
            }
            "get_appnum" => "appnum appnum=0".to_owned(),
            "get_my_kvsname" => "my_kvsname kvsname=step".to_owned(),
            "get_universe_size" => format!("universe_size size={}", self.size),
            "put" if self.values.len() > self.size * KEYS_PER_RANK_MAX => {
                "put_result rc=-1 msg=too_many_keys".to_owned()
            }
            "put" => {
                self.values
                    .insert(field("key").to_owned(), field("value").to_owned());
                "put_result rc=0 msg=success".to_owned()
            }
            "get" => match self.values.get(field("key")) {
                Some(value) => format!("get_result rc=0 msg=success value={value}"),
                None => "get_result rc=-1 msg=key_not_found value=unknown".to_owned(),
            },
            "barrier_in" => {
                self.in_barrier.insert(rank);
                let is_complete = self.in_barrier.len() == self.size;
                let ranks = is_complete.then(|| std::mem::take(&mut self.in_barrier));
                return PmiAction::Reply(
                    ranks.into_iter().flatten().collect(),
                    "cmd=barrier_out\n".into(),
                );
            }
            "finalize" => {
                self.active.remove(&rank);
                "finalize_ack".to_owned()
            }
            "abort" => {
                return PmiAction::Abort(format!("MPI_Abort with code {}", field("exitcode")));
            }
            _ => {
                let request = line.trim();
                return PmiAction::Abort(format!(
                    "{request:.40?} is not supported; start it with mpirun"
                ));
            }
        };
        PmiAction::Reply(vec![rank], format!("cmd={reply}\n"))
    }
}
