//! Replays the examples of the DRF paper (Ghodsi et al., NSDI 2011).
//!
//! The paper's scheduler allocates one task at a time. Here each framework takes one task from each
//! offer and returns the rest, or declines permanently when no task fits.

use std::time::Duration;

use crate::support::{a, assert_conserved, declined, f, grant_of, idle, in_roles, res, role};
use allotment_allocator::{Allocator, AllocatorSettings, Drf, Grant};
use allotment_types::{Resources, Timestamp};

const FOREVER: Option<Duration> = Some(Duration::MAX);

/// Fills the cluster with tasks; user `i` is framework `u<i>` in role `r<i>`. Returns how many
/// tasks each user runs.
fn fill(machines: &[&str], demands: &[&str], weights: &[u64]) -> Vec<usize> {
    let mut drf = Drf::new(AllocatorSettings {
        // The paper has no accumulations.
        kept_percent: 0,
        ..AllocatorSettings::default()
    });
    for (i, total) in machines.iter().enumerate() {
        drf.add_agent(&a(&format!("m{i:02}")), idle(total));
    }
    for i in 0..demands.len() {
        let name = format!("r{i}");
        drf.add_framework(&f(&format!("u{i}")), in_roles(&[&name]));
        if let Some(weight) = weights.get(i) {
            drf.set_weight(&role(&name), weight * 1000);
        }
    }
    let demands: Vec<Resources> = demands.iter().map(|demand| res(demand)).collect();
    let mut tasks = vec![0; demands.len()];
    let now = Timestamp::ZERO;
    loop {
        let offers = drf.allocate(now).allocations;
        if offers.is_empty() {
            break;
        }
        // Shares must be accurate when the next machine is considered, so only the first offer of a
        // round is used and the others are returned.
        for (i, offer) in offers.iter().enumerate() {
            let user: usize = offer.framework.as_str()[1..]
                .parse()
                .expect("u and a number");
            let task = &demands[user];
            let (rest, refuse_for) = if i > 0 {
                (offer.resources.clone(), None)
            } else if offer.resources.contains(task) {
                tasks[user] += 1;
                (offer.resources.minus(task), None)
            } else {
                (offer.resources.clone(), FOREVER)
            };
            let back = Grant {
                resources: rest,
                ..grant_of(offer)
            };
            drf.recover(now, &offer.agent, &back, declined(refuse_for));
        }
        for (i, total) in machines.iter().enumerate() {
            assert_conserved(&drf, &a(&format!("m{i:02}")), &res(total));
        }
    }
    tasks
}

#[test]
fn nine_cpus_and_eighteen_gb_end_with_three_and_two_tasks() {
    let tasks = fill(
        &["cpus:9; mem:18432"],
        &["cpus:1; mem:4096", "cpus:3; mem:1024"],
        &[],
    );
    assert_eq!(tasks, [3, 2]);
}

#[test]
fn dominant_shares_stand_in_the_ratio_of_the_weights() {
    let tasks = fill(
        &["cpus:30; mem:30000"],
        &["cpus:1; mem:100", "cpus:1; mem:200"],
        &[2, 1],
    );
    assert_eq!(tasks, [20, 10]);
    // The first example with weights 2 and 1 meets a tie at three and one task, with one place
    // left for either; it falls to the user who was granted less often.
    let tasks = fill(
        &["cpus:9; mem:18432"],
        &["cpus:1; mem:4096", "cpus:3; mem:1024"],
        &[2, 1],
    );
    assert_eq!(tasks, [3, 2]);
}

#[test]
fn sharing_incentive_holds_where_asset_fairness_breaks_it() {
    let tasks = fill(
        &["cpus:30; mem:30000"],
        &["cpus:1; mem:3000", "cpus:1; mem:1000"],
        &[],
    );
    assert_eq!(tasks, [5, 15]);
}

#[test]
fn equal_bottlenecks_are_shared_equally() {
    let tasks = fill(
        &["cpus:21; mem:21000"],
        &["cpus:3; mem:2000", "cpus:4; mem:1000"],
        &[],
    );
    assert_eq!(tasks, [3, 3]);
}

#[test]
fn more_memory_that_nobody_is_short_of_changes_nothing() {
    for total in ["cpus:77; mem:77000", "cpus:77; mem:154000"] {
        let tasks = fill(&[total], &["cpus:4; mem:2000", "cpus:1; mem:1000"], &[]);
        assert_eq!(tasks, [10, 37], "{total}");
    }
}

#[test]
fn lying_about_demand_does_not_pay() {
    let cluster = ["cpus:100; mem:100000"];
    let honest = fill(&cluster, &["cpus:16; mem:1000", "cpus:1; mem:2000"], &[]);
    let lie = fill(&cluster, &["cpus:16; mem:8000", "cpus:1; mem:2000"], &[]);
    assert_eq!((honest, lie), (vec![4, 36], vec![4, 34]));
}

#[test]
fn nobody_loses_when_a_user_leaves() {
    let cluster = ["cpus:100; mem:100000"];
    let three = fill(
        &cluster,
        &["cpus:4; mem:1000", "cpus:1; mem:16000", "cpus:16; mem:1000"],
        &[],
    );
    let two = fill(&cluster, &["cpus:4; mem:1000", "cpus:1; mem:16000"], &[]);
    assert_eq!((three, two), (vec![12, 4, 3], vec![20, 5]));
}

#[test]
fn forty_eight_nodes_fill_as_in_section_7_1() {
    let nodes = ["cpus:4; mem:14336"; 48];
    let phase = |first, second| fill(&nodes, &[first, second], &[]);
    assert_eq!(
        phase("cpus:1; mem:10240", "cpus:1; mem:1024"),
        [48, 144],
        "phase 1: 71.4 % of memory, 75 % of CPU"
    );
    assert_eq!(
        phase("cpus:2; mem:4096", "cpus:1; mem:3072"),
        [48, 96],
        "phase 2: 50 % of CPU, 50 % of CPU"
    );
    let third = phase("cpus:1; mem:7168", "cpus:1; mem:4096");
    // Two tasks of the first or three of the second fill a node; 39.6 % and 40.5 % of memory in
    // the paper's first fit. Theorem 7: within one task of each other.
    let shares = [third[0] * 7168, third[1] * 4096];
    assert!(shares[0].abs_diff(shares[1]) <= 7168, "{third:?}");
    assert!(third[0] + third[1] >= 38 + 68, "{third:?}");
}
