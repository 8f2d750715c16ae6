//! Derives the faults of a run, and their times, from its seed.

use std::time::Duration;

use allotment_types::Timestamp;
use fastrand::Rng;

use super::{MachineDisruption, MasterTarget, SimCrashPoint, SimFault, UpgradeTarget};
use crate::actors::task_kinds::TaskProfile;
use crate::cluster_setup;
use crate::network::streams::SimPeer;
use crate::rng;
use crate::scenario::Scenario;

/// The faults of a run with their times, earliest first.
pub(crate) fn draw(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, SimFault)> {
    let mut rng = rng::stream(seed, "faults");
    let mut faults: Vec<(Timestamp, SimFault)> = (0..scenario.faults)
        .map(|_| {
            let at = rng::between(&mut rng, Duration::ZERO, scenario.busy);
            (Timestamp::ZERO + at, random_fault(&mut rng, scenario))
        })
        .collect();
    // In most runs a framework leaves permanently, to exercise the failover timers.
    if scenario.faults > 0 && rng.u8(0..4) > 0 {
        let at = rng::between(&mut rng, scenario.busy / 4, scenario.busy);
        faults.push((
            Timestamp::ZERO + at,
            SimFault::FrameworkLeaves(cluster_setup::TRANSIENT),
        ));
    }
    if scenario.faults > 0 {
        faults.append(&mut rolling_upgrade(seed, scenario));
        faults.extend(late_subscribe(seed, scenario));
        faults.append(&mut rare_faults(seed, scenario));
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}

/// In one of three runs, a framework subscribes twice and the first call arrives after the second.
fn late_subscribe(seed: u64, scenario: &Scenario) -> Option<(Timestamp, SimFault)> {
    let mut rng = rng::stream(seed, "late subscribe");
    if rng.u8(0..3) > 0 {
        return None;
    }
    let at = rng::between(&mut rng, Duration::ZERO, scenario.busy);
    let fault = SimFault::DelayedReconnect {
        peer: SimPeer::Framework(rng.usize(0..cluster_setup::FRAMEWORKS)),
        lasts: seconds(&mut rng, 4, 60),
    };
    Some((Timestamp::ZERO + at, fault))
}

/// Faults that are rare in a real cluster. Half of all runs have one kind and the rest have none,
/// so that each kind occurs often enough and adding one changes few runs.
fn rare_faults(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, SimFault)> {
    let mut rng = rng::stream(seed, "the rare day");
    let kind = rng.u8(0..16);
    let agents = scenario.agents.max(1);
    let set_profile = |framework, profile| {
        (
            Timestamp::ZERO,
            SimFault::SetTaskProfile { framework, profile },
        )
    };
    let disrupt = |framework, after, disruption| SimFault::DisruptAfterTaskStart {
        framework,
        after,
        disruption,
    };
    let mut some = |n: usize, fault: &dyn Fn(&mut Rng) -> SimFault| -> Vec<(Timestamp, SimFault)> {
        (0..n)
            .map(|_| {
                let at = rng::between(&mut rng, scenario.busy / 8, scenario.busy);
                (Timestamp::ZERO + at, fault(&mut rng))
            })
            .collect()
    };
    let mut faults = match kind {
        // This is harmful only if a launch falls between the newer registration and the late one.
        0 => some(12, &|rng| SimFault::DelayedReconnect {
            peer: SimPeer::Agent(rng.usize(0..agents)),
            lasts: seconds(rng, 20, 90),
        }),
        1 => some(1, &|rng| SimFault::OtherCluster {
            master: master_target(rng, scenario),
            lasts: seconds(rng, 5, 120),
        }),
        // Restart agents while tasks are still starting, or when large task descriptions must be
        // sent again.
        2 | 4 => some(8, &|rng| {
            let disruption = MachineDisruption::Restart(seconds(rng, 0, 5));
            disrupt(cluster_setup::WEB, seconds(rng, 1, 20), disruption)
        }),
        3 => some(3, &|_| {
            SimFault::CutStream(SimPeer::Framework(cluster_setup::TRANSIENT))
        }),
        5 => some(1, &|rng| SimFault::ForgetsOffers {
            framework: rng.usize(0..cluster_setup::FRAMEWORKS),
            lasts: seconds(rng, 300, 900),
        }),
        6 => some(8, &|rng| {
            let disruption = MachineDisruption::Drain(seconds(rng, 5, 60));
            disrupt(cluster_setup::BATCH, seconds(rng, 0, 10), disruption)
        }),
        7 => some(12, &|rng| {
            let disruption = MachineDisruption::Move(seconds(rng, 0, 60));
            disrupt(cluster_setup::BATCH, seconds(rng, 1, 40), disruption)
        }),
        _ => return Vec::new(),
    };
    faults.extend(match kind {
        2 => Some(set_profile(cluster_setup::WEB, TaskProfile::SlowStart)),
        4 => Some(set_profile(cluster_setup::WEB, TaskProfile::Large)),
        7 => Some(set_profile(cluster_setup::BATCH, TaskProfile::Output)),
        _ => None,
    });
    faults
}

/// In one of three runs, all processes start on an older version and are upgraded one by one, in
/// the documented order: masters, agents, frameworks.
fn rolling_upgrade(seed: u64, scenario: &Scenario) -> Vec<(Timestamp, SimFault)> {
    let mut rng = rng::stream(seed, "upgrade");
    if rng.u8(0..3) > 0 {
        return Vec::new();
    }
    let masters = (0..scenario.masters).map(UpgradeTarget::Master);
    let agents = (0..scenario.agents).map(|i| UpgradeTarget::Peer(SimPeer::Agent(i)));
    let frameworks =
        (0..cluster_setup::FRAMEWORKS).map(|i| UpgradeTarget::Peer(SimPeer::Framework(i)));
    let nodes: Vec<UpgradeTarget> = masters.chain(agents).chain(frameworks).collect();
    let start = rng::between(&mut rng, Duration::ZERO, scenario.busy / 2);
    let each = (scenario.busy - start) / u32::try_from(nodes.len()).unwrap_or(u32::MAX).max(1);
    let mut at = Timestamp::ZERO + start;
    let upgrade = |node| {
        at = at + rng::between(&mut rng, each / 8, each);
        (at, SimFault::Upgrade(node))
    };
    nodes.into_iter().map(upgrade).collect()
}

fn random_fault(rng: &mut Rng, scenario: &Scenario) -> SimFault {
    let agents = scenario.agents.max(1);
    let peer = |rng: &mut Rng| {
        if rng.bool() {
            SimPeer::Agent(rng.usize(0..agents))
        } else {
            SimPeer::Framework(rng.usize(0..cluster_setup::FRAMEWORKS))
        }
    };
    match rng.u8(0..66) {
        0..=2 => SimFault::CutStream(peer(rng)),
        3..=8 => {
            let (to_master, from_master) = blocked_directions(rng);
            SimFault::Partition {
                peer: peer(rng),
                from: (rng.u8(0..3) == 0).then(|| master_target(rng, scenario)),
                to_master,
                from_master,
                lasts: seconds(rng, 1, 150),
            }
        }
        9..=11 => SimFault::HalfOpen {
            peer: peer(rng),
            lasts: seconds(rng, 2, 60),
        },
        12 => SimFault::Flapping(peer(rng)),
        13 | 14 => SimFault::SlowNetwork(seconds(rng, 1, 20)),
        15..=17 => SimFault::Lossy(seconds(rng, 5, 60)),
        18 => SimFault::SlowReader {
            peer: peer(rng),
            lasts: seconds(rng, 5, 60),
        },
        19..=38 => master_fault(rng, scenario),
        39..=42 => SimFault::FrameworkCrash {
            framework: cluster_setup::DURABLE[rng.usize(0..cluster_setup::DURABLE.len())],
            at: crash_point(rng),
        },
        43..=48 => SimFault::AgentCrash {
            machine: rng.usize(0..agents),
            down: seconds(rng, 0, 60),
            torn: rng.bool(),
        },
        49..=52 => SimFault::PowerLoss {
            machine: rng.usize(0..agents),
            down: seconds(rng, 5, 150),
        },
        53 | 54 => SimFault::OperatorKills(rng.u32(0..1000)),
        55 => SimFault::OperatorRemoves(cluster_setup::TRANSIENT),
        56..=61 => operator_fault(rng, scenario),
        _ => SimFault::Reimage {
            machine: rng.usize(0..agents),
            cpus: rng.u64(2..=8),
        },
    }
}

fn operator_fault(rng: &mut Rng, scenario: &Scenario) -> SimFault {
    let framework = rng.usize(0..cluster_setup::FRAMEWORKS);
    match rng.u8(0..6) {
        0..=2 => SimFault::OperatorLimits {
            framework,
            cpus: rng.u64(1..=8),
            lasts: seconds(rng, 30, 300),
        },
        3 => SimFault::OperatorSetsWeight {
            framework,
            weight: rng.u8(1..=5),
        },
        _ => SimFault::OperatorDrains {
            machine: rng.usize(0..scenario.agents.max(1)),
            lasts: seconds(rng, 10, 200),
        },
    }
}

fn master_fault(rng: &mut Rng, scenario: &Scenario) -> SimFault {
    let clock_jumps = match rng.u8(0..4) {
        0 => rng.i32(-3600..=3600),
        _ => 0,
    };
    let master = master_target(rng, scenario);
    match rng.u8(0..20) {
        0..=7 => SimFault::MasterCrash {
            master,
            at: crash_point(rng),
            down: seconds(rng, 1, 30),
            clock_jumps,
        },
        8 => SimFault::MastersCrash {
            down: seconds(rng, 1, 30),
            clock_jumps,
        },
        9..=11 => SimFault::MasterPause {
            master,
            lasts: seconds(rng, 1, 40),
        },
        12..=14 => {
            let (is_heard, receives) = blocked_directions(rng);
            SimFault::MasterCut {
                master,
                can_receive: !receives,
                can_send: !is_heard,
                peers: rng.bool(),
                lasts: seconds(rng, 1, 60),
            }
        }
        15 | 16 => SimFault::MasterReplaced {
            master,
            running: rng.bool(),
        },
        17 => SimFault::Resign,
        18 => SimFault::SlowDisk {
            master,
            lasts: seconds(rng, 5, 60),
        },
        _ => SimFault::FullDisk {
            master,
            lasts: seconds(rng, 1, 20),
        },
    }
}

fn master_target(rng: &mut Rng, scenario: &Scenario) -> MasterTarget {
    if rng.bool() {
        MasterTarget::Leader
    } else {
        MasterTarget::Index(rng.usize(0..scenario.masters.max(1)))
    }
}

/// Chooses whether one direction or both are blocked.
fn blocked_directions(rng: &mut Rng) -> (bool, bool) {
    match rng.u8(0..4) {
        0 => (true, false),
        1 => (false, true),
        _ => (true, true),
    }
}

fn seconds(rng: &mut Rng, low: u64, high: u64) -> Duration {
    rng::between(rng, Duration::from_secs(low), Duration::from_secs(high))
}

fn crash_point(rng: &mut Rng) -> SimCrashPoint {
    match rng.u8(0..4) {
        0 => SimCrashPoint::Idle,
        1 => SimCrashPoint::BeforeSync,
        2 => SimCrashPoint::AfterSync,
        _ => SimCrashPoint::AfterEffects(rng.u8(0..4)),
    }
}
