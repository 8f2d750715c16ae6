//! Generated work on a provider that fails in every way, with a controller that keeps crashing.

use allotment_pools::core::{PoolChangeRequest, PoolSpec, Removal};
use fastrand::Rng;

use super::provider::SimProviderBehaviour;
use super::site::{AutoscalingSite, spec};
use crate::contention::users::UserWorkKind;

const POOLS: [(&str, u64, u32); 2] = [("small", 2, 4), ("wide", 8, 2)];
/// The duration in seconds of a controller turn, and of a call to the provider.
const SLICE: f64 = 1.0;

fn run(seed: u64) {
    let (mut rng, mut site) = (
        Rng::with_seed(seed),
        AutoscalingSite::with(seed, &[], SLICE),
    );
    for (name, cores, max) in POOLS {
        site.pool(
            name,
            PoolSpec {
                idle_secs: 10,
                ..spec(cores, max)
            },
        );
    }
    let (mut n_jobs, mut reclaimed) = (0, Vec::new());
    for _ in 0..900 {
        match rng.u32(0..100) {
            0 | 1 => {
                let (count, cpus) = (rng.u32(1..12), *rng.choice(&[1, 1, 2, 6]).unwrap());
                site.cluster.submit(
                    &UserWorkKind::Job
                        .of("a", count, cpus)
                        .lasting(rng.u64(1..20), false),
                );
                n_jobs += count as usize;
            }
            2..8 => site.crash(rng.usize(0..3)),
            8 => {
                let alive: Vec<_> = site
                    .provider
                    .alive("")
                    .map(|(id, it)| (id, it.agent))
                    .collect();
                if let Some((id, agent)) = rng.choice(alive) {
                    reclaimed.extend(agent.map(|(_, agent)| agent));
                    site.provider.end(&mut site.cluster, id, rng.bool());
                }
            }
            9..13 => {
                *site.behaviour(rng.choice(POOLS).unwrap().0) = SimProviderBehaviour {
                    queue_seconds: rng.f64() * 20.0,
                    boot_seconds: rng.f64() * 10.0,
                    rejects_starts: rng.u8(0..8) == 0,
                    loses_responses: rng.u8(0..8) == 0,
                    fails_listings: rng.u8(0..8) == 0,
                    fails_stops: rng.u8(0..8) == 0,
                    ..SimProviderBehaviour::default()
                };
            }
            _ => {}
        }
        site.turn();
        for (name, _, max) in POOLS {
            assert!(
                site.n_alive(name) <= max as usize,
                "seed {seed}: {:#?}",
                site.view(name)
            );
        }
    }
    for (name, ..) in POOLS {
        *site.behaviour(name) = SimProviderBehaviour::default();
    }
    site.until(2000.0, |site| {
        site.cluster.demand().is_empty() && site.cluster.live().count() == 0
    });
    site.expect_zero(400.0);
    assert!(
        site.outcomes().0 >= n_jobs,
        "seed {seed}: {:?} of {n_jobs}",
        site.outcomes()
    );
    // Only the provider may cut tasks short. The controller may do so only if their agent
    // registered while the `stop` call was in flight.
    let raced = site.provider.instances.iter().filter_map(|it| {
        let (started, agent) = it.agent?;
        (it.ended? <= started + SLICE).then_some(agent)
    });
    reclaimed.extend(raced);
    let mut cut = site
        .cluster
        .runs
        .iter()
        .filter(|run| run.end < Some(run.due));
    let lost = cut.find(|run| !reclaimed.contains(&run.agent));
    assert!(lost.is_none(), "seed {seed}: {lost:?}");
    for (name, ..) in POOLS {
        site.request(PoolChangeRequest::Remove {
            name: name.to_owned(),
            removal: Removal::Graceful,
        });
    }
    site.until(10.0, |site| site.store.is_empty());
}

#[test]
fn all_work_finishes_within_the_maximum_and_no_machine_leaks() {
    crate::contention::seeds().step_by(2).for_each(run);
}
