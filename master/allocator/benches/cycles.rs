//! Cycles of the module `drf`: `cargo bench -p allotment-allocator --bench cycles`.
//!
//! 1,000 agents and 100 frameworks of one role. Larger grids, memory and the comparison with Mesos
//! are `allot-bench allocator`'s.

#![expect(
    clippy::disallowed_methods,
    reason = "a benchmark measures in real time"
)]
#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use allotment_allocator::{
    AgentSpec, Allocation, Allocator, AllocatorSettings, Capabilities, Drf, FrameworkSpec, Grant,
    Recovery, RoleSpec,
};
use allotment_types::{AgentId, FrameworkId, Role, Timestamp};
use criterion::{Criterion, criterion_group, criterion_main};

const AGENTS: usize = 1_000;
const FRAMEWORKS: usize = 100;
const NOW: Timestamp = Timestamp::from_secs(1);

fn cluster() -> Drf {
    let mut module = Drf::new(AllocatorSettings::default());
    for n in 0..FRAMEWORKS {
        let spec = FrameworkSpec {
            roles: BTreeMap::from([(Role::star(), RoleSpec::default())]),
            capabilities: Capabilities::default(),
        };
        let id = FrameworkId::parse(&format!("framework{n}")).unwrap();
        module.add_framework(&id, spec);
    }
    for n in 0..AGENTS {
        let spec = AgentSpec {
            total: "cpus:24; mem:65536; disk:1048576; ports:[31000-32000]"
                .parse()
                .unwrap(),
            hostname: format!("agent{n}"),
            ..AgentSpec::default()
        };
        module.add_agent(&AgentId::parse(&format!("agent{n}")).unwrap(), spec);
    }
    module
}

/// Runs a complete round, however many calls it takes.
fn cycle(module: &mut Drf) -> Vec<Allocation> {
    let mut offers = Vec::new();
    loop {
        let mut round = module.allocate(NOW);
        offers.append(&mut round.allocations);
        if !round.unfinished {
            return offers;
        }
    }
}

/// Returns offers without a filter, or ends the tasks that used them. Ending tasks lets the module
/// infer each framework's task size.
fn free(module: &mut Drf, offers: &[Allocation], how: Recovery) {
    for offer in offers {
        let grant = Grant {
            framework: offer.framework.clone(),
            role: offer.role.clone(),
            resources: offer.resources.clone(),
        };
        module.recover(NOW, &offer.agent, &grant, how);
    }
}

fn cycles(criterion: &mut Criterion) {
    let mut module = cluster();
    let mut offers = cycle(&mut module);
    assert_eq!(offers.len(), AGENTS, "each agent is offered whole");

    for (how, words) in [
        (Recovery::Rescinded, "rescinded"),
        (Recovery::Ended, "tasks ended"),
    ] {
        criterion.bench_function(&format!("cycle: all agents free, {words}"), |bench| {
            bench.iter_custom(|times| {
                let mut all = Duration::ZERO;
                for _ in 0..times {
                    free(&mut module, &offers, how);
                    let begin = Instant::now();
                    offers = cycle(&mut module);
                    all += begin.elapsed();
                }
                assert_eq!(offers.len(), AGENTS);
                all
            });
        });
        criterion.bench_function(&format!("cycle: one agent free, {words}"), |bench| {
            bench.iter_custom(|times| {
                let mut all = Duration::ZERO;
                for _ in 0..times {
                    let freed = offers.pop().unwrap();
                    let begin = Instant::now();
                    free(&mut module, std::slice::from_ref(&freed), how);
                    let mut again = cycle(&mut module);
                    all += begin.elapsed();
                    assert_eq!(again.len(), 1);
                    offers.append(&mut again);
                }
                all
            });
        });
    }
    criterion.bench_function("cycle: nothing new", |bench| {
        bench.iter(|| assert!(cycle(&mut module).is_empty()));
    });
}

/// Every framework declines every agent once. One third of each agent is in use.
fn declines(criterion: &mut Criterion) {
    let declined = Recovery::Declined {
        refuse_for: Duration::from_secs(31_536_000),
        used_some: false,
    };
    criterion.bench_function("cycles: every framework declines every offer", |bench| {
        bench.iter_custom(|times| {
            let mut all = Duration::ZERO;
            for _ in 0..times {
                let mut module = cluster();
                let offers = cycle(&mut module);
                for offer in &offers {
                    let grant = Grant {
                        framework: offer.framework.clone(),
                        role: offer.role.clone(),
                        resources: "cpus:16; mem:40000".parse().unwrap(),
                    };
                    module.recover(NOW, &offer.agent, &grant, Recovery::Rescinded);
                }
                let begin = Instant::now();
                for _ in 0..FRAMEWORKS {
                    let offers = cycle(&mut module);
                    assert_eq!(offers.len(), AGENTS);
                    free(&mut module, &offers, declined);
                }
                assert!(cycle(&mut module).is_empty());
                all += begin.elapsed();
            }
            all
        });
    });
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1));
    targets = cycles, declines
}
criterion_main!(benches);
