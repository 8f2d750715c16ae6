//! Fixed situations, most on three agents of eight cores that one user has filled.

mod keeping;
mod moving;
mod spreading;

use std::collections::BTreeSet;

use fastrand::Rng;
use serde_json::json;

use super::cluster::ContentionCluster;
use super::users::UserWorkKind::{App, Executors, Job};
use super::users::{SLACK, TestWorkload};

/// The longest of the short jobs, with the allowed latency.
const TURNOVER: f64 = 45.0 + SLACK;
/// The preemption delay of these tests, with the allowed latency.
const PREEMPTED: f64 = 5.0 + SLACK;

fn empty() -> ContentionCluster {
    ContentionCluster::new(1, &[8, 8, 8])
}

fn with_short_jobs(mut c: ContentionCluster) -> ContentionCluster {
    c.queue_jobs(&mut Rng::with_seed(1), &Job.of("filler", 400, 1), &[1]);
    c.advance(50.5);
    c
}

/// Jobs of an hour borrow the guarantee of role `prod`.
fn with_lent_guarantee(mut c: ContentionCluster, cores: u64) -> ContentionCluster {
    c.operate("preemption on --after 5");
    c.operate(&format!("quota set prod --guarantee cpus={cores}"));
    c.submit(&Job.of("filler", 100, 1));
    c.advance(10.0);
    assert_eq!(c.cores_of(""), 24, "the guarantee is lent out");
    c
}

fn agents_of(c: &ContentionCluster, name: &str) -> BTreeSet<usize> {
    c.named(name).map(|run| run.agent).collect()
}

#[test]
fn wide_work_of_any_framework_starts_among_narrow_jobs() {
    for kind in [Job, App, Executors] {
        for cpus in [4, 8] {
            let mut c = with_short_jobs(empty());
            let job = c.submit(&kind.of("wide", 1, cpus));
            assert!(job.is_none_or(|job| c.queue_with(job).ahead_of(job) == Some(0)));
            c.expect_start("wide", 1, TURNOVER);
            c.advance(0.3);
            assert!(c.victims().is_empty() && c.cores_of("") == 24);
        }
    }
}

#[test]
fn the_true_count_is_stated() {
    let mut c = empty();
    c.submit(&Job.of("filler", 116, 1));
    c.advance(1.0);
    assert_eq!(c.demand()[0].count, 92);
}

#[test]
fn only_jobs_that_end_in_time_are_backfilled() {
    let mut c = ContentionCluster::new(1, &[8]);
    for (name, cpus, seconds, is_declared) in [
        ("first", 4, 100, true),
        ("wide", 8, 10, true),
        ("long", 1, 200, true),
        ("unknown", 1, 5, false),
        ("short", 1, 50, true),
    ] {
        c.submit(&Job.of(name, 1, cpus).lasting(seconds, is_declared));
        c.advance(0.1);
    }
    c.expect_start("short", 1, SLACK);
    c.expect_start("wide", 1, 100.0 + SLACK);
    assert_eq!(c.runs.len(), 3);
}

#[test]
fn a_reservation_behind_a_long_job_gains_another_agent() {
    let mut c = ContentionCluster::new(1, &[8, 8]);
    c.submit(&Job.of("long", 1, 8));
    let mut c = with_short_jobs(c);
    c.submit(&Job.of("wide", 1, 8));
    c.expect_start("wide", 1, 2.0 * TURNOVER);
}

#[test]
fn jobs_that_cannot_start_do_not_take_the_reservation() {
    let mut c = ContentionCluster::new(1, &[8, 8]);
    c.submit(&TestWorkload {
        avoids: Some(1),
        ..Job.of("picky", 500, 4)
    });
    c.submit(&Job.of("huge", 500, 9));
    let mut c = with_short_jobs(c);
    c.submit(&Job.of("wide", 1, 8));
    c.expect_start("wide", 1, TURNOVER);
}

#[test]
fn the_nodes_of_a_parallel_job_start_together() {
    let mut c = with_short_jobs(empty());
    c.submit(&TestWorkload {
        nodes: 3,
        ..Job.of("mpi", 1, 6)
    });
    c.expect_start("mpi", 1, TURNOVER);
    c.advance(0.05);
    assert_eq!(agents_of(&c, "mpi").len(), 3);
}

#[test]
fn a_replacement_may_exceed_the_share() {
    let (mut c, app) = (empty(), App.of("web", 3, 4));
    c.submit(&app);
    c.expect_start("web", 3, SLACK);
    let mut c = with_short_jobs(c);
    c.restart_app(&app);
    c.expect_start("web", 4, TURNOVER);
    c.expect_start("web", 6, 2.0 * SLACK);
    c.advance(SLACK);
    assert_eq!(c.cores_of("services"), 12);
}

#[test]
fn a_replacement_may_exceed_the_guarantee() {
    let (mut c, app) = (empty(), App.of("web", 3, 4).team("prod"));
    c.submit(&app);
    let mut c = with_lent_guarantee(c, 12);
    c.restart_app(&app);
    c.expect_start("web", 6, PREEMPTED);
}

#[test]
fn victims_are_chosen_only_where_the_task_can_run() {
    let mut c = with_lent_guarantee(empty(), 8);
    c.submit(
        &App.of("web", 2, 2).team("prod").with(
            json!({ "constraints": [["hostname", "LIKE", "m[12]"], ["hostname", "UNIQUE"]] }),
        ),
    );
    c.expect_start("web", 2, PREEMPTED);
    let mut agents: Vec<_> = c.victims().iter().map(|run| run.agent).collect();
    agents.sort_unstable();
    assert_eq!(agents, [1, 1, 2, 2]);
}

#[test]
fn an_app_that_is_too_large_is_reported_and_skipped() {
    let mut c = with_lent_guarantee(empty(), 16);
    for query in ["dryRun=true", ""] {
        let answer = c.put_app(&App.of("huge", 1, 12).team("prod"), query);
        assert!(
            answer["warnings"].to_string().contains("fits no agent"),
            "{answer}"
        );
    }
    c.advance(1.0);
    assert!(c.put_app(&App.of("web", 1, 8).team("prod"), "")["warnings"].is_null());
    c.expect_start("web", 1, PREEMPTED);
    assert_eq!(c.victims().len(), 8);
}

#[test]
fn the_youngest_job_is_preempted_before_older_jobs_and_services() {
    let mut c = ContentionCluster::new(1, &[3]);
    for work in [
        Job.of("old", 1, 1),
        Job.of("young", 1, 1),
        App.of("web", 1, 1)
            .with(json!({ "upgradeStrategy": { "minimumHealthCapacity": 0 } })),
    ] {
        c.submit(&work);
        c.advance(10.0);
    }
    c.operate("preemption on --after 5");
    c.operate("quota set prod --guarantee cpus=3");
    for (n, victim) in (1..).zip(["young", "old", "web"]) {
        c.submit(&Job.of("urgent", 1, 1).team("prod"));
        assert!(!c.starts_within("urgent", n, 4.5), "the delay comes first");
        c.expect_start("urgent", n, SLACK);
        assert!(c.victims().len() == n && c.named(victim).any(|run| run.preempted_at.is_some()));
    }
}

#[test]
fn an_app_is_never_preempted_below_its_minimum_capacity() {
    let mut c = ContentionCluster::new(1, &[5]);
    c.submit(&App.of("only", 1, 1));
    c.submit(
        &App.of("web", 4, 1)
            .with(json!({ "upgradeStrategy": { "minimumHealthCapacity": 0.5 } })),
    );
    c.advance(1.0);
    c.operate("preemption on --after 5");
    c.operate("quota set prod --guarantee cpus=5");
    c.submit(&Job.of("urgent", 5, 1).team("prod"));
    c.advance(120.0);
    assert_eq!(c.cores_of("prod"), 2);
    assert!(c.victims().len() == 2 && c.victims().iter().all(|run| run.name.starts_with("web")));
}

#[test]
fn eight_tasks_preempt_in_one_round() {
    for kind in [Job, App, Executors] {
        let mut c = with_lent_guarantee(empty(), 8);
        c.submit(&kind.of("urgent", 10, 1).team("prod"));
        c.expect_start("urgent", 8, PREEMPTED);
        c.advance(60.0);
        assert_eq!(c.victims().len(), 8, "{kind:?}");
    }
}

#[test]
fn a_guarantee_is_not_lent_to_tasks_that_cannot_be_preempted() {
    let mut c = empty();
    c.operate("preemption on --after 5");
    c.operate("quota set prod --guarantee cpus=16");
    let mut c = with_short_jobs(c);
    c.submit(&App.of("web", 12, 1));
    c.advance(2.0 * TURNOVER);
    assert_eq!(c.cores_of("services"), 8);
    c.submit(&Job.of("urgent", 16, 1).team("prod"));
    c.expect_start("urgent", 16, PREEMPTED);
}

#[test]
fn without_preemption_a_guarantee_stays_idle_and_wide_jobs_still_start() {
    let mut c = empty();
    c.operate("quota set prod --guarantee cpus=12");
    let mut c = with_short_jobs(c);
    assert_eq!(c.cores_of(""), 12);
    c.submit(&Job.of("wide", 1, 8));
    c.expect_start("wide", 1, TURNOVER);
    assert!(c.cores_of("") <= 12);
}

#[test]
fn one_limit_covers_a_teams_apps_jobs_and_spark() {
    for quota in ["--limit cpus=4", "--limit cpus=4 --guarantee cpus=4"] {
        let mut c = empty();
        c.operate(&format!("quota set lab {quota}"));
        c.queue_jobs(
            &mut Rng::with_seed(1),
            &Job.of("jobs", 100, 1).team("lab"),
            &[1],
        );
        c.advance(1.0);
        c.submit(&App.of("web", 1, 2).team("lab"));
        c.submit(&Executors.of("etl", 4, 1).team("lab"));
        c.expect_start("web", 1, TURNOVER);
        c.expect_start("etl", 1, TURNOVER);
        assert_eq!((c.cores_of("lab"), c.cores_of("")), (4, 4));
    }
}

#[test]
fn weights_divide_the_cluster_between_teams_of_one_queue() {
    let mut c = empty();
    c.operate("weight lab 2");
    let mut c = with_short_jobs(c);
    c.queue_jobs(
        &mut Rng::with_seed(2),
        &Job.of("jobs", 100, 1).team("lab"),
        &[4],
    );
    c.advance(120.0);
    let samples = (0..200).map(|_| {
        c.advance(1.0);
        c.cores_of("lab")
    });
    let mean = samples.sum::<u64>() as f64 / 200.0;
    assert!((14.5..=17.5).contains(&mean), "{mean}");
}

#[test]
fn a_spark_driver_is_admitted_only_with_room_for_an_executor() {
    for cores in [&[2][..], &[1, 1]] {
        let mut c = ContentionCluster::new(1, cores);
        let apps = ["one", "two"].map(|name| Executors.of(name, 1, 1).lasting(30, false));
        apps.iter().for_each(|app| c.create_pod(app, "driver", 0));
        c.advance(10.0);
        assert_eq!(c.runs.len(), 1);
        assert!(c.why(&apps[1], None).contains("room for an executor"));
        c.submit(&apps[0]);
        c.expect_start("one-executor", 1, SLACK);
        c.expect_start("two-driver", 1, 30.0 + SLACK);
    }
}

#[test]
fn instances_and_executors_are_spread() {
    for seed in super::seeds() {
        for kind in [App, Executors] {
            let mut c = ContentionCluster::new(seed, &[8, 8, 8]);
            c.operate(
                [
                    "weight lab 1",
                    "quota set lab --limit cpus=4",
                    "quota set lab --guarantee cpus=4",
                ][usize::try_from(seed % 3).unwrap()],
            );
            c.submit(&kind.of("three", 3, 1).team("lab"));
            c.expect_start("three", 3, 0.5);
            assert_eq!(agents_of(&c, "three").len(), 3, "seed {seed}, {kind:?}");
        }
    }
}

#[test]
fn an_app_with_a_volume_starts_at_once_beside_another_app() {
    let volume = json!({ "container": { "type": "MESOS", "volumes": [{ "containerPath": "data", "mode": "RW", "persistent": { "size": 100 } }] } });
    let db = App.of("db", 1, 1).with(volume);
    for seed in 0..4 {
        for cores in [2, 8] {
            for (other, pause) in [("api", 0.0), ("web", 0.0), ("api", 0.004), ("web", 0.01)] {
                let mut c = ContentionCluster::new(seed, &[cores]);
                let both = [db.clone(), App.of(other, 1, 1)];
                c.submit(&both[(seed % 2) as usize]);
                c.advance(pause);
                c.submit(&both[1 - (seed % 2) as usize]);
                c.expect_start("", 2, 0.5);
            }
        }
    }
}

#[test]
fn an_app_with_a_volume_gets_room_on_the_agent_with_its_data() {
    let volume = json!({ "container": { "type": "MESOS", "volumes": [{ "containerPath": "data", "mode": "RW", "persistent": { "size": 100 } }] } });
    let db = App.of("db", 1, 4).team("prod").with(volume);
    let mut c = with_lent_guarantee(empty(), 4);
    c.submit(&db);
    c.expect_start("db", 1, PREEMPTED);
    c.advance(1.0);
    c.submit(&TestWorkload {
        count: 0,
        ..db.clone()
    });
    c.advance(10.0);
    c.submit(&db);
    c.expect_start("db", 2, PREEMPTED);
    assert_eq!((agents_of(&c, "db").len(), c.victims().len()), (1, 8));
}

#[test]
fn a_large_executor_starts_among_small_ones_of_its_role() {
    let mut c = ContentionCluster::new(1, &[4]);
    let small = Executors.of("small", 1, 1);
    (0..40).for_each(|n| {
        c.create_pod(
            &small.clone().lasting(20 + u64::from(n % 7) * 3, false),
            "executor",
            n,
        )
    });
    c.advance(1.0);
    c.submit(&Executors.of("large", 1, 3));
    c.expect_start("large", 1, TURNOVER);
}
