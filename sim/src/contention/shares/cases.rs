//! Fixed situations, in which room does not come free one equal core at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_allocator::{Allocator, Contender, ContenderId, Drf, ServiceRank, SharePolicy};
use allotment_test_cluster::CompetingLoad;
use serde_json::{Value, json};

use super::reference::Amounts;
use super::site::{ShareSite, amounts, drf};
use crate::contention::site::{ContentionSite, Mishap, secs};

const CORE: Amounts = [1000, 100, 0];
const GPU: Amounts = [100, 100, 1];

const fn cores(n: u64) -> Amounts {
    [n * 1000, 64_000, 0]
}

/// Each role has this weight, and waits with jobs of one core.
fn waiting_roles(module: fn() -> Box<dyn Allocator>, roles: &[(&str, f64)]) -> ShareSite {
    let mut site = ShareSite::new(1, module);
    for (role, weight) in roles {
        site.add_role(role, *weight);
        site.submit(&format!("{role}.user"), [(CORE, 1000)]);
    }
    site.settle();
    site
}

const WEIGHTS: [(&str, f64); 3] = [("hi", 4.0), ("mid", 2.0), ("lo", 1.0)];

#[test]
fn the_room_of_a_wide_job_is_divided_by_weight() {
    let mut site = ShareSite::new(1, drf);
    site.add_machine(cores(14));
    site.submit("wide", [([14_000, 100, 0], 1)]);
    for (role, weight) in WEIGHTS {
        site.add_role(role, weight);
        site.submit(&format!("{role}.user"), [(CORE, 50)]);
    }
    site.settle();
    site.end_oldest(|_| true);
    assert_eq!(site.counts(["hi", "mid", "lo"]), [8, 4, 2]);
}

#[test]
fn room_that_is_freed_during_a_failover_waits_for_every_framework() {
    for seed in 0..4 {
        let mut site = ShareSite::new(seed, drf);
        site.add_machine(cores(14));
        site.submit("wide", [([14_000, 100, 0], 1)]);
        for ((role, weight), queue) in WEIGHTS.into_iter().zip([0, 1, 1]) {
            site.add_role(role, weight);
            site.queue = queue;
            site.submit(&format!("{role}.user"), [(CORE, 50)]);
        }
        site.settle();
        site.cluster.fail_over_master(secs(1));
        site.end_oldest(|_| true);
        site.cluster.run_for(secs(10));
        assert_eq!(site.counts(["hi", "mid", "lo"]), [8, 4, 2], "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn more_room_than_one_plan_serves_is_divided_by_weight() {
    let mut site = waiting_roles(drf, &WEIGHTS);
    site.add_machine([700_000, 700_000, 0]);
    site.settle();
    assert_eq!(site.counts(["hi", "mid", "lo"]), [400, 200, 100]);
}

#[test]
#[ignore = "slow"]
fn an_agent_that_joins_a_large_cluster_is_divided_by_weight() {
    let mut site = waiting_roles(drf, &WEIGHTS);
    (0..300).for_each(|_| site.add_machine([1000, 50, 0]));
    site.settle();
    site.add_machine(cores(14));
    site.settle();
    assert_eq!(site.counts(["hi", "mid", "lo"]), [8, 4, 2]);
}

#[test]
fn the_users_of_a_role_share_its_part() {
    let mut site = waiting_roles(drf, &[("a", 1.0), ("b", 1.0)]);
    site.submit("a.second", (0..100).map(|n| ([1000, 100 + n, 0], 1)));
    site.add_machine(cores(24));
    site.settle();
    assert_eq!(site.counts(["a.user", "a.second", "b"]), [6, 6, 12]);
}

#[test]
fn a_siblings_cores_do_not_cost_a_role_its_gpus() {
    for n_cpu_jobs in [15, 500] {
        let mut site = ShareSite::new(1, drf);
        site.add_machine([16_000, 64_000, 8]);
        for role in ["one", "two", "two/cpu", "two/gpu"] {
            site.add_role(role, 1.0);
        }
        for (account, jobs) in [
            ("one.user", (GPU, 99)),
            ("two/cpu.user", (CORE, n_cpu_jobs)),
            ("two/gpu.user", (GPU, 99)),
        ] {
            site.submit(account, [jobs]);
            site.settle();
        }
        for n in 0..20 {
            site.end_oldest(|task| amounts(task) == GPU);
            assert!(
                n < 4 || site.counts(["one", "two/cpu", "two/gpu"]) == [4, 15, 4],
                "after {n}"
            );
        }
    }
}

#[test]
fn jobs_that_fit_nowhere_take_no_reservation_away() {
    for step in [1, -1] {
        let mut site = ShareSite::new(1, drf);
        site.add_machine(cores(8));
        site.submit("small", [(CORE, 100)]);
        site.settle();
        site.submit("wide", [([6000, 100, 0], 1)]);
        site.end_oldest(|_| true);
        let sizes = (0..200).map(|n| ([1000, 99_000_u64.saturating_add_signed(n * step), 0], 1));
        let last = site.submit("huge", sizes);
        (0..5).for_each(|_| site.end_oldest(|_| true));
        assert_eq!(
            (site.counts(["wide"]), site.cluster.tasks().len()),
            ([1], 9)
        );
        assert_eq!(site.why(last).unwrap().kind, "too-large");
    }
}

#[test]
fn a_job_behind_hundreds_of_kinds_uses_the_room_that_a_hold_leaves_over() {
    let mut site = ShareSite::new(1, drf);
    site.add_machine(cores(8));
    site.submit("user", (0..300).map(|n| ([6000, 100 + n, 0], 1)));
    site.submit("user", [(CORE, 5)]);
    site.settle();
    assert_eq!(site.counts(["user"]), [3]);
    site.end_oldest(|_| true);
    assert_eq!(site.running("").map(amounts).last(), Some([6000, 101, 0]));
}

#[test]
fn users_share_by_their_dominant_resource() {
    let mut site = ShareSite::new(1, drf);
    site.add_machine([64_000, 64_000, 8]);
    site.submit("narrow", [([1000, 100, 1], 99)]);
    site.submit("wide", [([8000, 100, 1], 99)]);
    site.settle();
    (0..16).for_each(|_| site.end_oldest(|_| true));
    assert_eq!(site.counts(["narrow", "wide"]), [4, 4]);
}

#[test]
fn the_weights_of_the_module_decide() {
    let module = || {
        let mut module = drf();
        module.set_weight(&"vip".parse().unwrap(), 1_000_000_000);
        module
    };
    let mut site = waiting_roles(module, &[("vip/jobs", 1.0), ("other", 1.0)]);
    site.add_machine(cores(8));
    site.settle();
    assert_eq!(site.counts(["vip", "other"]), [7, 1]);
}

#[derive(Debug, Default)]
struct LeastAttained(BTreeMap<ContenderId, f64>);

impl SharePolicy for LeastAttained {
    fn rank(&self, contender: &Contender<'_>) -> ServiceRank {
        contender.rank_by(self.0.get(&contender.id()).copied().unwrap_or(0.0))
    }

    fn record(&mut self, contender: &Contender<'_>, elapsed: Duration) {
        *self.0.entry(contender.id()).or_default() +=
            contender.dominant_share() * elapsed.as_secs_f64();
    }
}

#[test]
fn a_policy_with_a_history_decides() {
    let module = || {
        Box::new(Drf::with_share_policy(
            Default::default(),
            LeastAttained::default(),
        )) as Box<dyn Allocator>
    };
    let mut site = waiting_roles(module, &[("early", 1.0)]);
    site.add_machine(cores(4));
    site.cluster.run_for(secs(30));
    site.add_role("late", 1.0);
    site.submit("late.user", [(CORE, 99)]);
    site.settle();
    for expected in [[0, 4], [4, 0]] {
        (0..4).for_each(|_| site.end_oldest(|_| true));
        assert_eq!(site.counts(["early", "late"]), expected);
        site.cluster.run_for(secs(60));
    }
}

#[test]
fn another_framework_gets_its_part() {
    let mut site = waiting_roles(drf, &[("jobs", 1.5)]);
    site.cluster
        .add_load(CompetingLoad::new("load", "cpus:1;mem:100", 99));
    site.settle();
    site.add_machine(cores(16));
    site.settle();
    assert_eq!(site.counts(["jobs", ""]), [12, 16]);
}

#[test]
fn a_replacement_borrows_held_room_and_returns_it() {
    for limit in [None, Some(8)] {
        let mut site = ContentionSite::new(1, 1, 8);
        limit.into_iter().for_each(|cores| site.limit_team(cores));
        site.app("web", 1, 1, &Value::Null);
        for (name, count, cpus, seconds) in [
            ("long", 1, 1, 60),
            ("wide", 1, 7, 900),
            ("small", 9, 1, 900),
        ] {
            site.jobs(name, count, cpus, seconds, false);
            site.run_for(1);
        }
        let old = site.running("web")[0].id.clone();
        site.rest("POST", "/v2/apps/eng/web/restart", &Value::Null);
        site.run_until(
            20,
            |it| matches!(it.running("web")[..], [only] if only.id != old),
        );
        site.expect_running("wide", 1, 60);
    }
}

#[test]
fn kept_room_outlasts_a_failover_during_the_backoff() {
    for seed in 0..3 {
        let mut site = ContentionSite::new(seed, 1, 4);
        site.app("web", 1, 2, &json!({ "backoffSeconds": 30 }));
        site.expect_running("web", 1, 2);
        site.jobs("job", 9, 1, 900, false);
        site.expect_running("job", 2, 2);
        let task = site.running("web")[0].clone();
        site.inflict(Mishap::Crash, &task);
        site.run_for(2);
        assert!(site.running("web").is_empty());
        site.cluster().fail_over_master(secs(1));
        site.expect_running("web", 1, 40);
    }
}
