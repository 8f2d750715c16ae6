//! The upper bound on one call of the module: the most fruitless checks that a cluster can cause.

use allotment_allocator::constraint::{Constraint, Constraints, Predicate, Selector};

use super::cluster::{AllocatorBench, EMPTY, RoleLayout};
use super::timing::TimingSamples;
use crate::report::BenchFigure;

/// Calls that are measured, of the many that the round takes.
const CALLS: u32 = 100;

/// Every framework requires a nonexistent host, so each pair is examined without an allocation.
pub(super) fn fruitless_round(
    n_agents: usize,
    n_frameworks: usize,
) -> anyhow::Result<Vec<BenchFigure>> {
    let mut bench = AllocatorBench::new(n_agents, n_frameworks)?;
    let agents = bench.agent_specs(EMPTY, |_| Ok(Vec::new()))?;
    let mut frameworks = bench.framework_specs(RoleLayout::Single)?;
    let nowhere = Constraint {
        selector: Selector::Hostname,
        predicate: Predicate::Equals("nowhere".to_owned()),
    };
    for wanted in frameworks.iter_mut().flat_map(|f| f.roles.values_mut()) {
        wanted.constraints = Some(Constraints {
            groups: vec![vec![nowhere.clone()]],
        });
    }
    bench.module.pause();
    bench.add_agents(agents);
    bench.add_frameworks(frameworks);
    bench.module.resume();
    let (mut calls, mut looks) = (TimingSamples::default(), 0);
    for n in 0..CALLS {
        let now = bench.now;
        let round = calls.time(|| bench.module.allocate(now));
        anyhow::ensure!(
            round.unfinished && round.is_empty(),
            "call {n} of a round of {n_agents} x {n_frameworks} should be unfinished and offer \
             nothing: {round:?}"
        );
        looks = looks.max(round.looks);
    }
    let title = format!("{n_agents} x {n_frameworks}, nothing to offer: one call of the round");
    Ok(vec![
        BenchFigure::new(&title, calls.tail(), "", ""),
        BenchFigure::new(
            &format!("{title}, most candidates examined"),
            looks.to_string(),
            "",
            "",
        ),
    ])
}
