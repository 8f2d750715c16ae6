//! Derives the faults of a run, and their times, from its seed.

use std::time::Duration;

use allotment_types::Timestamp;
use fastrand::Rng;

use super::{Blow, CrashPoint, Fault, Node, Whom};
use crate::actors::task_kinds::Make;
use crate::cluster_setup;
use crate::network::streams::Peer;
use crate::rng;
use crate::scenario::Scenario;

/// The faults of a run with their times, earliest first.
pub(crate) fn draw(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, Fault)> {
    let mut rng = rng::stream(seed, "faults");
    let mut faults: Vec<(Timestamp, Fault)> = (0..scenario.faults)
        .map(|_| {
            let at = rng::between(&mut rng, Duration::ZERO, scenario.busy);
            (Timestamp::ZERO + at, one(&mut rng, scenario))
        })
        .collect();
    // In most runs a framework leaves permanently, to exercise the failover timers.
    if scenario.faults > 0 && rng.u8(0..4) > 0 {
        let at = rng::between(&mut rng, scenario.busy / 4, scenario.busy);
        faults.push((
            Timestamp::ZERO + at,
            Fault::FrameworkLeaves(cluster_setup::PASSING),
        ));
    }
    if scenario.faults > 0 {
        faults.append(&mut rolling_upgrade(seed, scenario));
        faults.extend(late_subscribe(seed, scenario));
        faults.append(&mut rare_day(seed, scenario));
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// In one of three runs, a framework subscribes twice and the first call arrives after the second.
fn late_subscribe(seed: u64, scenario: &Scenario) -> Option<(Timestamp, Fault)> {
    let mut rng = rng::stream(seed, "late subscribe");
    if rng.u8(0..3) > 0 {
        return None;
    }
    let at = rng::between(&mut rng, Duration::ZERO, scenario.busy);
    let fault = Fault::LateReturn {
        peer: Peer::Framework(rng.usize(0..cluster_setup::FRAMEWORKS)),
        lasts: seconds(&mut rng, 4, 60),
    };
    Some((Timestamp::ZERO + at, fault))
}

/// Faults that are rare in a real cluster. Half of all runs have one kind and the rest have none,
/// so that each kind occurs often enough and adding one changes few runs.
fn rare_day(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, Fault)> {
    let mut rng = rng::stream(seed, "the rare day");
    let kind = rng.u8(0..16);
    let agents = scenario.agents.max(1);
    let makes = |framework, make| (Timestamp::ZERO, Fault::Makes { framework, make });
    let ambush = |framework, after, blow| Fault::Ambush {
        framework,
        after,
        blow,
    };
    let mut some = |n: usize, fault: &dyn Fn(&mut Rng) -> Fault| -> Vec<(Timestamp, Fault)> {
        (0..n)
            .map(|_| {
                let at = rng::between(&mut rng, scenario.busy / 8, scenario.busy);
                (Timestamp::ZERO + at, fault(&mut rng))
            })
            .collect()
    };
    let mut faults = match kind {
        // This is harmful only if a launch falls between the newer registration and the late one.
        0 => some(12, &|rng| Fault::LateReturn {
            peer: Peer::Agent(rng.usize(0..agents)),
            lasts: seconds(rng, 20, 90),
        }),
        1 => some(1, &|rng| Fault::OtherCluster {
            master: whom(rng, scenario),
            lasts: seconds(rng, 5, 120),
        }),
        // Restart agents while tasks are still starting, or when large task descriptions must be
        // sent again.
        2 | 4 => some(8, &|rng| {
            let blow = Blow::Restart(seconds(rng, 0, 5));
            ambush(cluster_setup::WEB, seconds(rng, 1, 20), blow)
        }),
        3 => some(3, &|_| {
            Fault::CutStream(Peer::Framework(cluster_setup::PASSING))
        }),
        5 => some(1, &|rng| Fault::ForgetsOffers {
            framework: rng.usize(0..cluster_setup::FRAMEWORKS),
            lasts: seconds(rng, 300, 900),
        }),
        6 => some(8, &|rng| {
            let blow = Blow::Drain(seconds(rng, 5, 60));
            ambush(cluster_setup::BATCH, seconds(rng, 0, 10), blow)
        }),
        7 => some(12, &|rng| {
            let blow = Blow::Move(seconds(rng, 0, 60));
            ambush(cluster_setup::BATCH, seconds(rng, 1, 40), blow)
        }),
        _ => return Vec::new(),
    };
    faults.extend(match kind {
        2 => Some(makes(cluster_setup::WEB, Make::SlowStart)),
        4 => Some(makes(cluster_setup::WEB, Make::Large)),
        7 => Some(makes(cluster_setup::BATCH, Make::Output)),
        _ => None,
    });
    faults
}

/// In one of three runs, all processes start on an older version and are upgraded one by one, in
/// the documented order: masters, agents, frameworks.
fn rolling_upgrade(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, Fault)> {
    let mut rng = rng::stream(seed, "upgrade");
    if rng.u8(0..3) > 0 {
        return Vec::new();
    }
    let masters = (0..scenario.masters).map(Node::Master);
    let agents = (0..scenario.agents).map(|i| Node::Peer(Peer::Agent(i)));
    let frameworks = (0..cluster_setup::FRAMEWORKS).map(|i| Node::Peer(Peer::Framework(i)));
    let nodes: Vec<Node> = masters.chain(agents).chain(frameworks).collect();
    let begun = rng::between(&mut rng, Duration::ZERO, scenario.busy / 2);
    let each = (scenario.busy - begun) / u32::try_from(nodes.len()).unwrap_or(u32::MAX).max(1);
    let mut at = Timestamp::ZERO + begun;
    let upgrade = |node| {
        at = at + rng::between(&mut rng, each / 8, each);
        (at, Fault::Upgrade(node))
    };
    nodes.into_iter().map(upgrade).collect()
}

fn one(rng: &mut Rng, scenario: &Scenario) -> Fault {
    let agents = scenario.agents.max(1);
    let peer = |rng: &mut Rng| {
        if rng.bool() {
            Peer::Agent(rng.usize(0..agents))
        } else {
            Peer::Framework(rng.usize(0..cluster_setup::FRAMEWORKS))
        }
    };
    match rng.u8(0..66) {
        0..=2 => Fault::CutStream(peer(rng)),
        3..=8 => {
            let (to_master, from_master) = ways(rng);
            Fault::Partition {
                peer: peer(rng),
                from: (rng.u8(0..3) == 0).then(|| whom(rng, scenario)),
                to_master,
                from_master,
                lasts: seconds(rng, 1, 150),
            }
        }
        9..=11 => Fault::HalfOpen {
            peer: peer(rng),
            lasts: seconds(rng, 2, 60),
        },
        12 => Fault::Flapping(peer(rng)),
        13 | 14 => Fault::SlowNetwork(seconds(rng, 1, 20)),
        15..=17 => Fault::Lossy(seconds(rng, 5, 60)),
        18 => Fault::SlowReader {
            peer: peer(rng),
            lasts: seconds(rng, 5, 60),
        },
        19..=38 => of_masters(rng, scenario),
        39..=42 => Fault::FrameworkCrash {
            framework: cluster_setup::DURABLE[rng.usize(0..cluster_setup::DURABLE.len())],
            at: crash_point(rng),
        },
        43..=48 => Fault::AgentCrash {
            machine: rng.usize(0..agents),
            down: seconds(rng, 0, 60),
            torn: rng.bool(),
        },
        49..=52 => Fault::PowerLoss {
            machine: rng.usize(0..agents),
            down: seconds(rng, 5, 150),
        },
        53 | 54 => Fault::OperatorKills(rng.u32(0..1000)),
        55 => Fault::OperatorRemoves(cluster_setup::PASSING),
        56..=61 => of_operators(rng, scenario),
        _ => Fault::Reimage {
            machine: rng.usize(0..agents),
            cpus: rng.u64(2..=8),
        },
    }
}

fn of_operators(rng: &mut Rng, scenario: &Scenario) -> Fault {
    let framework = rng.usize(0..cluster_setup::FRAMEWORKS);
    match rng.u8(0..6) {
        0..=2 => Fault::OperatorLimits {
            framework,
            cpus: rng.u64(1..=8),
            lasts: seconds(rng, 30, 300),
        },
        3 => Fault::OperatorWeighs {
            framework,
            weight: rng.u8(1..=5),
        },
        _ => Fault::OperatorDrains {
            machine: rng.usize(0..scenario.agents.max(1)),
            lasts: seconds(rng, 10, 200),
        },
    }
}

fn of_masters(rng: &mut Rng, scenario: &Scenario) -> Fault {
    let clock_jumps = match rng.u8(0..4) {
        0 => rng.i32(-3600..=3600),
        _ => 0,
    };
    let master = whom(rng, scenario);
    match rng.u8(0..20) {
        0..=7 => Fault::MasterCrash {
            master,
            at: crash_point(rng),
            down: seconds(rng, 1, 30),
            clock_jumps,
        },
        8 => Fault::MastersCrash {
            down: seconds(rng, 1, 30),
            clock_jumps,
        },
        9..=11 => Fault::MasterPause {
            master,
            lasts: seconds(rng, 1, 40),
        },
        12..=14 => {
            let (is_heard, hears) = ways(rng);
            Fault::MasterCut {
                master,
                hears: !hears,
                is_heard: !is_heard,
                peers: rng.bool(),
                lasts: seconds(rng, 1, 60),
            }
        }
        15 | 16 => Fault::MasterReplaced {
            master,
            running: rng.bool(),
        },
        17 => Fault::Resign,
        18 => Fault::SlowDisk {
            master,
            lasts: seconds(rng, 5, 60),
        },
        _ => Fault::FullDisk {
            master,
            lasts: seconds(rng, 1, 20),
        },
    }
}

fn whom(rng: &mut Rng, scenario: &Scenario) -> Whom {
    if rng.bool() {
        Whom::Leader
    } else {
        Whom::Place(rng.usize(0..scenario.masters.max(1)))
    }
}

/// Chooses whether one direction or both are blocked.
fn ways(rng: &mut Rng) -> (bool, bool) {
    match rng.u8(0..4) {
        0 => (true, false),
        1 => (false, true),
        _ => (true, true),
    }
}

fn seconds(rng: &mut Rng, low: u64, high: u64) -> Duration {
    rng::between(rng, Duration::from_secs(low), Duration::from_secs(high))
}

fn crash_point(rng: &mut Rng) -> CrashPoint {
    match rng.u8(0..4) {
        0 => CrashPoint::Idle,
        1 => CrashPoint::BeforeSync,
        2 => CrashPoint::AfterSync,
        _ => CrashPoint::AfterEffects(rng.u8(0..4)),
    }
}
