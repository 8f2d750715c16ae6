//! Generated mixes of agents, users, sizes, constraints and quotas.

mod events;

use fastrand::Rng;

use super::cluster::ContentionCluster;
use super::seeds;
use super::users::UserWorkKind::{App, Executors, Job};
use super::users::{SLACK, TestWorkload};

/// A cluster that an app, a Spark application and the jobs of up to three users keep full.
pub(super) fn busy(rng: &mut Rng, is_declared: bool, commands: &[String]) -> ContentionCluster {
    let cores: Vec<u64> = (0..rng.usize(3..=6))
        .map(|_| rng.choice([8, 8, 12, 16]).unwrap())
        .collect();
    let mut c = ContentionCluster::new(rng.u64(..1 << 32), &cores);
    c.operate(&format!("weight red {}", rng.u8(2..=3)));
    c.operate(&format!("quota set blue --limit cpus={}", rng.u8(4..=16)));
    commands.iter().for_each(|command| c.operate(command));
    c.submit(&App.of("site", rng.u32(0..=1), rng.u64(1..=3)));
    c.submit(
        &Executors
            .of("etl", rng.u32(0..=4), rng.u64(1..=2))
            .lasting(rng.u64(10..=25), false),
    );
    c.advance(1.0);
    let widths: [&[u64]; 3] = [&[1], &[1, 1, 1, 2], &[1, 1, 1, 1, 2, 2, 4]];
    for user in 0..rng.usize(1..=3) {
        let team = [None, Some("red"), Some("blue")][rng.usize(..if user == 0 { 2 } else { 3 })];
        let avoids = (user > 0 && rng.bool()).then(|| rng.usize(..cores.len()));
        let widths = rng.choice(widths).unwrap();
        for _ in 0..60 {
            let work = Job
                .of(
                    &format!("user{user}"),
                    rng.u32(1..=6),
                    *rng.choice(widths).unwrap(),
                )
                .lasting(rng.u64(3..=9) * 5 + rng.u64(0..2), is_declared);
            c.submit(&TestWorkload {
                team,
                avoids,
                ..work
            });
        }
        c.submit(&TestWorkload {
            team,
            avoids,
            ..Job
                .of(&format!("user{user}"), 5000, 1)
                .lasting(37, is_declared)
        });
    }
    c.advance(30.0 + 30.0 * rng.f64());
    c
}

/// One task of any framework, in a role that has none.
pub(super) fn probe(rng: &mut Rng) -> TestWorkload {
    let kind = rng.choice([Job, App, Executors]).unwrap();
    TestWorkload {
        avoids: (kind != Executors && rng.bool()).then(|| rng.usize(..3)),
        ..kind.of("probe", 1, rng.u64(1..=8)).team("prod")
    }
}

/// For each agent, the remaining time of its longest task; infinite where the work cannot run.
fn longest_remaining(c: &ContentionCluster, work: &TestWorkload) -> Vec<f64> {
    let remaining = |agent| {
        let ending = || {
            c.live()
                .filter(|run| run.agent == agent && run.due.is_finite())
        };
        let room = c.idle_on(agent) + ending().map(|run| run.cpus).sum::<u64>();
        if work.avoids == Some(agent) || room < work.cpus {
            f64::INFINITY
        } else {
            ending().map(|run| run.due - c.now()).fold(0.0, f64::max)
        }
    };
    (0..c.agents.len()).map(remaining).collect()
}

/// The wait of a probe, the bound for the best agent, and that for the worst.
fn wait_of_probe(seed: u64, is_declared: bool) -> (f64, f64, f64) {
    let rng = &mut Rng::with_seed(seed);
    let (mut c, work) = if seed.is_multiple_of(2) {
        (
            busy(rng, is_declared, &["weight prod 2".to_owned()]),
            probe(rng),
        )
    } else {
        // The hardest case: a whole agent of three, each of which runs eight jobs.
        let mut c = ContentionCluster::new(seed, &[8, 8, 8]);
        c.queue_jobs(rng, &Job.of("filler", 200, 1).lasting(0, is_declared), &[1]);
        c.advance(5.0 + 60.0 * rng.f64());
        (
            c,
            TestWorkload {
                cpus: 8,
                ..probe(rng)
            },
        )
    };
    // The probe is next in line only if no earlier job has a reservation.
    while (0..c.agents.len()).any(|agent| c.is_reserved(agent)) {
        c.advance(0.7);
    }
    let mut bounds = longest_remaining(&c, &work);
    bounds.retain(|bound| bound.is_finite());
    bounds.sort_by(f64::total_cmp);
    let since = c.now();
    c.submit(&work);
    c.expect_start("probe", 1, 200.0);
    assert!(c.victims().is_empty());
    (
        c.named("probe").next().unwrap().start - since,
        bounds[0] + SLACK,
        bounds[bounds.len() - 1] + SLACK,
    )
}

#[test]
#[ignore = "slow"]
fn with_declared_run_times_the_next_task_waits_for_the_best_agent_at_most() {
    for seed in seeds() {
        let (wait, best, _) = wait_of_probe(seed, true);
        assert!(wait <= best, "seed {seed}: waited {wait} s, bound {best} s");
    }
}

#[test]
#[ignore = "slow"]
fn without_run_times_the_next_task_waits_only_for_tasks_that_already_run() {
    let ratios = seeds().map(|seed| {
        let (wait, best, worst) = wait_of_probe(seed, false);
        assert!(
            wait <= worst,
            "seed {seed}: waited {wait} s, bound {worst} s"
        );
        wait / best
    });
    let ratios: Vec<f64> = ratios.collect();
    let n_above = ratios.iter().filter(|ratio| **ratio > 1.0).count();
    println!(
        "{n_above} of {} above the best agent's bound, at most {:.2} times",
        ratios.len(),
        ratios.iter().copied().fold(0.0, f64::max)
    );
}

#[test]
#[ignore = "slow"]
fn guaranteed_tasks_start_after_the_delay_without_needless_preemption() {
    let mut n_victims = 0;
    for seed in seeds() {
        println!("seed {seed}");
        let rng = &mut Rng::with_seed(seed);
        let (delay, is_declared, mut work) = (rng.u8(0..=5), rng.bool(), probe(rng));
        work.count = rng.u32(1..=u32::try_from(8 / work.cpus).unwrap());
        let mut c = busy(
            rng,
            is_declared,
            &[
                format!("preemption on --after {delay}"),
                "quota set prod --guarantee cpus=8".to_owned(),
            ],
        );
        let since = c.now();
        c.submit(&work);
        c.expect_start("probe", work.count as usize, f64::from(delay) + SLACK);
        c.advance(10.0);
        for victim in c.victims() {
            let at = victim.preempted_at.unwrap();
            assert!(
                at >= since + f64::from(delay) && victim.role != "services",
                "{victim:?}"
            );
            let stays = c.runs.iter().filter(|run| {
                run.agent == victim.agent
                    && (run.role == "prod"
                        || (run.start <= at
                            && run.preempted_at.is_none()
                            && run.end.is_none_or(|end| end + 0.01 > at)))
            });
            let needed = stays.map(|run| run.cpus).sum::<u64>() + victim.cpus;
            assert!(
                needed > c.agents[victim.agent].total.cpus().whole(),
                "{victim:?} died in vain for {work:?}: {:?}",
                c.named("probe").collect::<Vec<_>>()
            );
            n_victims += 1;
        }
    }
    assert!(n_victims > 0);
}

#[test]
#[ignore = "slow"]
fn the_cluster_stays_allocated_while_fitting_work_waits() {
    let mut shares = Vec::new();
    for seed in seeds() {
        let rng = &mut Rng::with_seed(seed);
        let is_declared = rng.bool();
        let mut c = busy(
            rng,
            is_declared,
            &[
                "preemption on --after 5".to_owned(),
                "quota set prod --guarantee cpus=16".to_owned(),
            ],
        );
        c.submit(&probe(rng));
        let total: u64 = c
            .agents
            .iter()
            .map(|agent| agent.total.cpus().whole())
            .sum();
        let samples = (0..200).map(|_| {
            c.advance(0.77);
            c.cores_of("")
        });
        shares.push((samples.sum::<u64>() as f64 / (200 * total) as f64, seed));
    }
    shares.sort_by(|a, b| a.0.total_cmp(&b.0));
    println!(
        "allocated: median {:.3}, lowest {:.3?}",
        shares[shares.len() / 2].0,
        &shares[..shares.len().min(8)]
    );
    assert!(shares[0].0 >= 0.95, "seed {}", shares[0].1);
}
