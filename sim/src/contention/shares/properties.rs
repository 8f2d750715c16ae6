//! The properties of fair sharing on generated clusters, and how often their exceptions apply.

use std::collections::BTreeMap;

use allotment_allocator::{Allocator, Around, Drf, SharePolicy};
use allotment_framework_sdk::plan::WaitReason;

use super::draw::{ShareDraw, ShareEvent, ShareRun};
use super::reference::{Amounts, Model, fits};
use super::site::{ShareSite, drf};
use crate::contention::seeds;
use crate::contention::site::secs;

/// The result of one division. `docs/reference/sharing.md` explains the exceptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    WithinOneTask,
    /// The reference agrees if it tries the machines in another order.
    Packing,
    /// `allot why` named reserved room before or after.
    Reservation,
    /// The reference agrees if a task that fits no machine still competes, as in the papers' one pool.
    WideTask,
    Wrong,
}

fn is_within_one_task(expected: &Model, actual: &Model) -> bool {
    (expected.running().iter().zip(actual.running())).all(|(a, b)| a.abs_diff(b) <= 1)
}

fn judge(before: &Model, after: &Model, has_reservations: bool) -> Verdict {
    let agrees_in_order = |seed| {
        let mut model = before.clone();
        fastrand::Rng::with_seed(seed).shuffle(&mut model.free);
        is_within_one_task(&model.filled(), after)
    };
    let pooled = Model {
        is_pooled_in_shares: true,
        ..before.clone()
    };
    if is_within_one_task(&before.clone().filled(), after) {
        Verdict::WithinOneTask
    } else if (0..20).any(agrees_in_order) {
        Verdict::Packing
    } else if has_reservations {
        Verdict::Reservation
    } else if is_within_one_task(&pooled.filled(), after) {
        Verdict::WideTask
    } else {
        Verdict::Wrong
    }
}

/// Checks each leaf's reason against the agents' state. Returns whether reserved room idles.
fn check_reasons(run: &ShareRun<'_>, state: &Model) -> bool {
    let mut is_idling = false;
    for (leaf, job) in run
        .last_jobs
        .iter()
        .filter(|(at, _)| state.nodes[*at].n_waiting > 0)
    {
        let Some(reason) = run.site.why(*job) else {
            // Only a job that lost its agent can be left behind the last one.
            let prefix = format!("{}.", job.0);
            let mut tasks = run.site.cluster.tasks().iter();
            assert!(
                tasks.any(|it| it.id.as_str().starts_with(&prefix)),
                "{leaf} has no reason: {state:?}"
            );
            continue;
        };
        let task = state.nodes[*leaf].task.unwrap();
        let is_too_large = !run.site.machines.iter().any(|size| fits(task, *size));
        let names_reservation = reason.cause.contains("reserved for");
        let is_true = match reason.kind.as_str() {
            "too-large" => is_too_large,
            "limit" => !is_too_large && (state.is_limited(*leaf) || names_reservation),
            "guarantees" => state.is_kept_for_guarantees(*leaf) || names_reservation,
            "exceeds-quota" => state.is_limited(*leaf) || state.is_kept_for_guarantees(*leaf),
            "queued" | "reserved" => !is_too_large && !state.is_limited(*leaf),
            _ => false,
        };
        assert!(
            is_true && (state.is_blocked(*leaf) || names_reservation),
            "{leaf}: {reason:?}\n{state:?}"
        );
        is_idling |= !state.is_blocked(*leaf);
    }
    is_idling
}

fn verdicts(
    seeds: impl Iterator<Item = u64>,
    module: fn() -> Box<dyn Allocator>,
) -> BTreeMap<Verdict, usize> {
    let (mut counts, mut n_idling) = (BTreeMap::new(), 0);
    for draw in seeds.map(ShareDraw::new) {
        let mut run = draw.start(module);
        for event in &draw.events {
            let had_reservations = run.site.has_reservations();
            let (before, after) = run.play(*event);
            n_idling += usize::from(check_reasons(&run, &after));
            let verdict = judge(
                &before,
                &after,
                had_reservations || run.site.has_reservations(),
            );
            *counts.entry(verdict).or_default() += 1;
            if verdict == Verdict::Wrong {
                let expected = before.clone().filled().running();
                println!(
                    "seed {}, {event:?}: {:?} free of {:?}",
                    draw.seed, before.free, before.total
                );
                for (at, node) in before.nodes.iter().enumerate() {
                    let (from, to) = (node.n_running, after.nodes[at].n_running);
                    let settings = (
                        node.weight,
                        (node.core_guarantee, node.core_limit),
                        node.task,
                        node.n_waiting,
                    );
                    println!(
                        "  {} {settings:?}: {from} to {to}, not {}",
                        draw.roles[at], expected[at]
                    );
                }
            }
        }
    }
    println!("{counts:?}; reserved room idled after {n_idling} events");
    counts
}

#[test]
#[ignore = "slow"]
fn room_is_divided_as_in_the_papers_and_every_wait_has_a_true_cause() {
    let counts = verdicts(seeds(), drf);
    assert!(!counts.contains_key(&Verdict::Wrong));
    assert!(counts[&Verdict::WithinOneTask] * 10 >= counts.values().sum::<usize>() * 9);
}

/// Leaves free room to offers of whole agents.
#[derive(Debug, Default)]
struct Undivided(Drf);

impl Around for Undivided {
    fn inner(&self) -> &dyn Allocator {
        &self.0
    }

    fn inner_mut(&mut self) -> &mut dyn Allocator {
        &mut self.0
    }

    fn share_policy(&self) -> Option<&dyn SharePolicy> {
        None
    }
}

#[test]
#[ignore = "slow"]
fn the_reference_rejects_offers_of_whole_agents() {
    assert!(verdicts(0..3, || Box::new(Undivided::default()))[&Verdict::Wrong] > 5);
}

#[test]
#[ignore = "slow"]
fn work_that_can_never_start_changes_no_other_start() {
    for mut draw in seeds().map(ShareDraw::new) {
        // The times of messages break ties, and any further message would change their delays.
        draw.has_latency = false;
        let mut burdened = draw.start(drf);
        let (leaf, _) = draw.leaves().next().unwrap();
        let role = &draw.roles[leaf];
        // Each asks for less memory than the last, so that none can stand for the others.
        let too_large = (0..200).map(|n| ([1000, 90_000_000 - n, 0], 1));
        burdened.site.submit(&format!("{role}.other"), too_large);
        let limited = format!("{role}-limited");
        burdened.site.cluster.set_quota(&limited, "", "cpus:1");
        burdened.site.settle();
        burdened.site.submit(
            &format!("{limited}.user"),
            (0..200).map(|n| ([2000, 100 + n, 0], 3)),
        );
        let history = |mut run: ShareRun<'_>| {
            let events = (draw.events.iter())
                .filter(|it| matches!(it, ShareEvent::Join(_) | ShareEvent::HiddenEnds(..)));
            Vec::from_iter(events.map(|event| run.play(*event).1.running()))
        };
        assert_eq!(
            history(burdened),
            history(draw.start(drf)),
            "seed {}",
            draw.seed
        );
    }
}

#[test]
#[ignore = "slow"]
fn splitting_or_inflating_requests_gains_no_more_than_one_task() {
    let (mut n_tries, mut n_indivisible) = (0, 0);
    for honest in seeds().map(ShareDraw::new) {
        let (leaf, task @ [cpus, mem, gpus]) = honest.leaves().last().unwrap();
        // The tasks of the true size that the leaf can run, here and under the reference.
        let useful = |draw: &ShareDraw| {
            let (before, after) = draw
                .start(drf)
                .play(ShareEvent::Join([96_000, 19_200_000, 16]));
            let stated = draw.nodes[leaf].task.unwrap();
            [after, before.filled()].map(|model| {
                let parts = (0..3)
                    .filter_map(|r| (stated[r] * model.nodes[leaf].n_running).checked_div(task[r]));
                parts.min().unwrap().min(honest.nodes[leaf].n_waiting)
            })
        };
        let fair = useful(&honest);
        for lie in [
            [cpus / 2, mem / 2, gpus.div_ceil(2)],
            [2 * cpus, mem, gpus],
            [cpus, 600_000, gpus],
            [2 * cpus, 2 * mem, 2 * gpus],
        ] {
            let mut lying = honest.clone();
            lying.nodes[leaf].task = Some(lie);
            let gained = useful(&lying);
            let one_task = lie[0].div_ceil(cpus);
            n_tries += 1;
            if gained[0] > fair[0] + one_task {
                n_indivisible += 1;
                assert!(
                    gained[1] > fair[1],
                    "seed {}: {lie:?} gets {gained:?}, not {fair:?}",
                    honest.seed
                );
            }
        }
    }
    println!("{n_indivisible} of {n_tries} false requests gained, as they do under the reference");
    assert!(n_indivisible * 10 <= n_tries);
}

#[test]
#[ignore = "slow"]
fn following_the_advice_starts_a_job_of_any_size() {
    let mut followed = BTreeMap::<_, usize>::new();
    for draw in seeds().map(ShareDraw::new) {
        let (rng, mut run) = (&mut fastrand::Rng::with_seed(draw.seed), draw.start(drf));
        (draw.events.iter().take(4)).for_each(|event| drop(run.play(*event)));
        let (leaf, _) = rng.choice(Vec::from_iter(draw.leaves())).unwrap();
        let size = [rng.u64(1..=20) * 1000, 100, rng.choice([0, 0, 2]).unwrap()];
        let (account, site) = (format!("{}.probe", draw.roles[leaf]), &mut run.site);
        let job = site.submit(&account, [(size, 1)]);
        let mut history = Vec::new();
        loop {
            site.settle();
            site.cluster.run_for(secs(1));
            if site.running(&account).next().is_some() {
                break;
            }
            let WaitReason { cause, advice, .. } = site.why(job).unwrap();
            *followed.entry(follow(site, &advice, size)).or_default() += 1;
            history.push((cause, advice));
            assert!(history.len() < 12, "seed {}: {history:#?}", draw.seed);
        }
    }
    println!("{followed:?}");
    assert!(followed.len() >= 3);
}

/// Follows the first piece of advice for a job of this size, and returns its kind.
fn follow(site: &mut ShareSite, advice: &str, [cpus, _, gpus]: Amounts) -> &'static str {
    let command = advice.split('`').nth(1).unwrap_or_default();
    let amounts = |text: &str| text.replace('=', ":").replace(',', ";");
    let kind = match Vec::from_iter(command.split(' '))[..] {
        [.., "quota", "set", role, "--limit", limit] => {
            site.cluster.set_quota(role, "", &amounts(limit));
            "quota"
        }
        [.., "weight", role, weight] => {
            site.cluster.set_weight(role, weight.parse().unwrap());
            "weight"
        }
        [.., "preemption", "on"] => {
            site.cluster.set_preemption(Some(secs(1)));
            "preemption"
        }
        _ if advice.starts_with("add an agent") => {
            site.add_machine([cpus, 1000, gpus]);
            "agent"
        }
        _ if advice.starts_with("wait") => "wait",
        _ => panic!("no advice in {advice:?}"),
    };
    // No advice promises room that running jobs still use, so the older half of them end.
    let running = Vec::from_iter(site.running("").map(|task| task.id.clone()));
    for id in &running[..running.len().div_ceil(2)] {
        site.cluster.exit_task(id, 0);
    }
    kind
}
