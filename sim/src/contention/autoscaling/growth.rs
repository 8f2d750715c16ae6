//! Which pool grows, how far, and how `allot why` explains it.

use allotment_pools::core::{PoolChangeRequest, PoolMachinePhase, PoolSpec, Removal};
use serde_json::json;

use super::site::{AutoscalingSite, spec};
use crate::contention::users::{TestWorkload, UserWorkKind};

fn high_memory() -> PoolSpec {
    PoolSpec {
        resources: "cpus:4;mem:256g".to_owned(),
        ..spec(4, 4)
    }
}

#[track_caller]
fn assert_advises(site: &mut AutoscalingSite, text: &str) {
    let advice = site.advice();
    assert!(advice.contains(text), "{advice}");
}

#[test]
fn a_pool_starts_one_trial_and_then_exactly_what_the_work_needs() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 50));
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 42, 1).lasting(100, false));
    site.advance(5.0);
    assert_eq!(site.n_starts(""), 1);
    assert_advises(
        &mut site,
        "wait: pool std is starting 11 agents for it (one first",
    );
    site.expect_start("a", 42, 30.0);
    site.expect_zero(200.0);
    assert_eq!((site.n_starts(""), site.outcomes()), (11, (42, 0)));
}

#[test]
fn free_room_is_used_before_a_pool_grows() {
    let mut site = AutoscalingSite::with(0, &[8], 0.5);
    site.pool("std", spec(4, 10));
    site.cluster.submit(&UserWorkKind::Job.of("a", 8, 1));
    site.advance(30.0);
    assert_eq!(site.n_starts(""), 0);
    site.cluster.submit(&UserWorkKind::Job.of("b", 5, 1));
    site.expect_start("b", 5, 30.0);
    assert_eq!(site.n_starts(""), 2);
}

#[test]
fn a_high_memory_pool_grows_only_for_work_that_needs_it() {
    let mut site = AutoscalingSite::new();
    site.pool("big", high_memory());
    site.pool("std", spec(4, 2));
    site.advance(2.0);
    site.cluster.submit(&UserWorkKind::Job.of("a", 100, 1));
    site.advance(60.0);
    assert_eq!((site.n_starts("std"), site.n_starts("big")), (2, 0));
    assert_advises(
        &mut site,
        "pool std is at its maximum of 2 agents; pool big is kept for work that",
    );
    site.cluster.submit(
        &UserWorkKind::Job
            .of("b", 1, 1)
            .with(json!({ "mem": 100_000 })),
    );
    site.expect_start("b", 1, 20.0);
    site.advance(60.0);
    assert_eq!(site.n_starts("big"), 1);
    site.pool(
        "big",
        PoolSpec {
            overflow: true,
            ..high_memory()
        },
    );
    site.until(30.0, |site| site.n_alive("big") == 4);
}

#[test]
fn the_pool_with_the_higher_priority_fills_first() {
    let mut site = AutoscalingSite::new();
    site.pool("cloud", spec(4, 10));
    site.pool(
        "own",
        PoolSpec {
            priority: 1,
            ..spec(8, 2)
        },
    );
    site.cluster.submit(&UserWorkKind::Job.of("a", 20, 1));
    site.expect_start("a", 20, 40.0);
    assert_eq!((site.n_starts("own"), site.n_starts("cloud")), (2, 1));
}

#[test]
fn a_quota_limits_growth_and_a_pool_serves_only_its_roles() {
    let mut site = AutoscalingSite::new();
    site.cluster.operate("quota set eng --limit cpus=6");
    site.cluster.operate("weight ops 1");
    site.pool(
        "std",
        PoolSpec {
            roles: vec!["eng".to_owned()],
            ..spec(4, 50)
        },
    );
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 100, 1).team("eng"));
    site.cluster
        .submit(&UserWorkKind::Job.of("b", 1, 8).team("ops"));
    site.advance(5.0);
    assert_advises(&mut site, "pool std grows only for the roles eng");
    site.advance(60.0);
    assert_eq!((site.n_starts(""), site.cluster.cores_of("eng")), (2, 6));
}

#[test]
fn the_advice_never_is_to_add_an_agent_before_the_pools_have_decided_or_if_a_quota_forbids_it() {
    let mut site = AutoscalingSite::new();
    site.cluster.operate("quota set eng --limit cpus=1");
    site.pool("std", spec(4, 5));
    site.advance(2.0);
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 1, 2).team("eng"));
    site.advance(10.0);
    assert_advises(&mut site, "would exceed a quota limit of role eng");
    assert_eq!(site.n_starts(""), 0);
    site.cluster.submit(&UserWorkKind::Job.of("b", 1, 1));
    site.cluster.advance(0.1);
    assert_advises(&mut site, "the pools are about to decide");
}

#[test]
fn a_pool_covers_another_roles_guarantee_only_if_the_work_can_then_start() {
    let mut site = AutoscalingSite::new();
    site.cluster.operate("quota set eng --guarantee cpus=8");
    site.pool("std", spec(4, 2));
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 2, 1).lasting(30, false));
    site.advance(60.0);
    assert_eq!(site.n_starts(""), 0);
    assert_advises(&mut site, "cannot cover other roles' guarantees");
    site.pool("std", spec(4, 10));
    site.expect_start("a", 2, 40.0);
    site.expect_zero(120.0);
    assert_eq!(site.n_starts(""), 3);
}

#[test]
fn a_parallel_job_gets_all_its_agents_or_none_and_they_wait_for_each_other() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            max_queued: 1,
            idle_secs: 5,
            ..spec(4, 3)
        },
    )
    .queue_seconds = 50.0;
    site.cluster.submit(&TestWorkload {
        nodes: 4,
        ..UserWorkKind::Job.of("a", 1, 4).lasting(30, false)
    });
    site.advance(30.0);
    assert_eq!(site.n_starts(""), 0);
    assert_advises(&mut site, "all the tasks that start together");
    site.pool(
        "std",
        PoolSpec {
            max_queued: 1,
            idle_secs: 5,
            ..spec(4, 4)
        },
    );
    site.expect_start("a", 4, 300.0);
    site.expect_zero(60.0);
    assert_eq!(site.n_starts(""), 4);
}

#[test]
fn a_parallel_job_that_can_never_start_does_not_make_the_next_one_grow_further() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(1, 3));
    for (name, nodes) in [("never", 4), ("next", 2)] {
        site.cluster.submit(&TestWorkload {
            nodes,
            ..UserWorkKind::Job.of(name, 1, 1).lasting(30, false)
        });
    }
    site.expect_start("next", 2, 30.0);
    site.expect_zero(120.0);
    assert_eq!(site.n_starts(""), 2);
}

#[test]
fn an_app_with_one_instance_per_host_gets_an_agent_for_each() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10));
    let unique = json!({ "constraints": [["hostname", "UNIQUE"]] });
    site.cluster
        .submit(&UserWorkKind::App.of("web", 3, 1).with(unique));
    site.expect_start("web", 3, 60.0);
    site.advance(200.0);
    assert_eq!((site.n_starts(""), site.n_alive("")), (3, 3));
}

#[test]
fn the_minimum_is_kept_and_a_lost_agent_is_replaced() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            min: 2,
            ..spec(4, 5)
        },
    );
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 20, 1).lasting(60, false));
    site.advance(300.0);
    assert_eq!((site.n_starts(""), site.n_alive("")), (5, 2));
    let (id, _) = site.provider.alive("").next().unwrap();
    site.provider.end(&mut site.cluster, id, false);
    site.advance(60.0);
    assert_eq!((site.n_starts(""), site.agents().len()), (6, 2));
    assert_eq!(site.view("std").state, "running");
}

#[test]
fn queued_requests_are_limited_and_cancelled_when_the_work_has_run_elsewhere() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            max_queued: 3,
            ..spec(1, 50)
        },
    );
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 40, 1).lasting(5, false));
    site.expect_start("a", 1, 20.0);
    site.behaviour("std").queue_seconds = 10_000.0;
    site.advance(30.0);
    assert_eq!(site.view("std").count(&[PoolMachinePhase::Queued]), 3);
    assert_advises(&mut site, "(queued at cloud: Priority)");
    site.expect_zero(400.0);
    assert_eq!((site.n_starts(""), site.outcomes()), (4, (40, 0)));
}

#[test]
fn work_moves_on_from_a_pool_whose_queue_does_not_move() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "hpc",
        PoolSpec {
            priority: 1,
            start_timeout_secs: 100,
            ..spec(4, 5)
        },
    )
    .queue_seconds = 1e6;
    site.pool("cloud", spec(4, 5));
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 4, 1).lasting(60, false));
    site.advance(90.0);
    assert_eq!(site.n_starts("cloud"), 0);
    site.expect_start("a", 4, 30.0);
    site.expect_zero(200.0);
}

#[test]
fn agents_retire_before_their_lifetime_ends_and_no_declared_job_is_cut_short() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            lifetime_secs: Some(500),
            ..spec(2, 2)
        },
    );
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 20, 1).lasting(200, true));
    site.until(3000.0, |site| site.outcomes().0 == 20);
    site.expect_zero(100.0);
    assert_eq!((site.outcomes(), site.n_starts("")), ((20, 0), 6));
}

#[test]
fn a_new_shape_and_a_removal_let_running_tasks_finish() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(2, 2));
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 2, 1).lasting(100, false));
    site.expect_start("a", 2, 20.0);
    site.pool("std", spec(8, 2));
    site.cluster
        .submit(&UserWorkKind::Job.of("b", 1, 8).lasting(200, false));
    site.expect_start("b", 1, 20.0);
    site.request(PoolChangeRequest::Remove {
        name: "std".to_owned(),
        removal: Removal::Graceful,
    });
    site.expect_zero(230.0);
    site.until(10.0, |site| site.store.is_empty());
    assert_eq!(site.outcomes(), (3, 0));
}

#[test]
fn an_agent_with_a_persistent_volume_stays_until_its_removal_is_forced() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(2, 2));
    let volume = json!({ "containerPath": "data", "mode": "RW", "persistent": { "size": 10 } });
    let mut fields = json!({ "container": { "type": "MESOS", "volumes": [volume] } });
    let cautious = UserWorkKind::App.of("cautious", 1, 1).with(fields.clone());
    site.cluster.submit(&cautious);
    site.advance(30.0);
    assert_eq!(site.n_starts(""), 0);
    let explanation = site.cluster.why(&cautious, None);
    assert!(
        explanation.contains("avoids ephemeral agents"),
        "{explanation}"
    );
    fields["constraints"] = json!([["allot.ephemeral", "UNLIKE", "false"]]);
    let app = UserWorkKind::App.of("db", 1, 1).with(fields);
    site.cluster.submit(&app);
    site.expect_start("db", 1, 30.0);
    site.cluster.put_app(&TestWorkload { count: 0, ..app }, "");
    site.advance(200.0);
    assert_eq!(site.cluster.named("cautious").count(), 0);
    site.request(PoolChangeRequest::Remove {
        name: "std".to_owned(),
        removal: Removal::Graceful,
    });
    site.advance(100.0);
    assert_eq!(
        site.view("std").machines[0].reason,
        "it is kept for 1 persistent volume"
    );
    site.request(PoolChangeRequest::Remove {
        name: "std".to_owned(),
        removal: Removal::Force,
    });
    site.expect_zero(20.0);
}
