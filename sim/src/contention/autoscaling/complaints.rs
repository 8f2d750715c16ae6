//! One test for each recurring complaint about HyperQueue, Nomad's autoscaler, Kubernetes' cluster
//! autoscaler and Karpenter.

use allotment_batch::internal::core as batch;
use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_pools::core::PoolSpec;
use allotment_proto::allot;
use serde_json::json;

use super::site::{AutoscalingSite, spec};
use crate::contention::users::{TestWorkload, UserWorkKind};

/// hyperqueue 906, 248. Jobs that await dependencies are tested in `cli/tests/e2e/pools/`.
#[test]
fn no_agent_starts_for_work_that_cannot_fit_or_would_run_too_long() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            lifetime_secs: Some(3600),
            ..spec(4, 10)
        },
    );
    site.cluster.submit(&UserWorkKind::Job.of("wide", 10, 8));
    site.cluster
        .submit(&UserWorkKind::Job.of("long", 10, 1).lasting(7200, true));
    site.cluster.submit(
        &UserWorkKind::App
            .of("racked", 1, 1)
            .with(json!({ "constraints": [["rack", "IS", "r1"]] })),
    );
    site.advance(600.0);
    assert_eq!(site.n_starts(""), 0);
    let advice = site.advice();
    for reason in [
        "too small agents",
        "too short a lifetime",
        "does not meet its constraints",
    ] {
        assert!(advice.contains(reason), "{advice}");
    }
}

/// hyperqueue 248.
#[test]
fn a_pool_learns_from_one_agent_that_the_site_allows_too_little_time() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10)).lifetime_secs = Some(3600);
    site.cluster
        .submit(&UserWorkKind::Job.of("long", 100, 1).lasting(7200, true));
    site.advance(1000.0);
    assert_eq!((site.n_starts(""), site.n_alive("")), (1, 0));
    assert!(site.advice().contains("too short a lifetime"));
}

/// hyperqueue 857.
#[test]
fn a_pool_pauses_for_work_that_leaves_its_agents_unused() {
    let mut site = AutoscalingSite::new();
    // The model passes the job's requirement, and the real agents do not.
    site.pool("std", spec(4, 10)).hostname = Some("m0");
    site.cluster.submit(&TestWorkload {
        avoids: Some(0),
        ..UserWorkKind::Job.of("a", 1, 1)
    });
    site.advance(120.0);
    assert!(site.advice().contains("left an empty agent unused"));
    site.expect_zero(10.0);
    site.advance(3600.0);
    assert_eq!(site.n_starts(""), 3, "after 10 and 20 more minutes");
    site.cluster.submit(&UserWorkKind::Job.of("b", 1, 2));
    site.expect_start("b", 1, 20.0);
}

/// hyperqueue 861.
#[test]
fn a_failing_pool_backs_off_shows_the_error_and_recovers_by_itself() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10)).rejects_starts = true;
    site.cluster.submit(&UserWorkKind::Job.of("a", 40, 1));
    site.advance(1800.0);
    assert!(
        (10..=14).contains(&site.n_starts("")),
        "{}",
        site.n_starts("")
    );
    let view = site.view("std");
    assert!(
        view.state == "failing" && view.summary.contains("out of capacity"),
        "{view:?}"
    );
    assert!(site.advice().contains("out of capacity"));
    site.behaviour("std").rejects_starts = false;
    site.expect_start("a", 40, 340.0);
    assert_eq!(site.view("std").state, "full");
}

#[test]
fn an_agent_that_lasts_until_its_idle_time_ends_the_failure_of_its_pool() {
    let mut site = AutoscalingSite::new();
    let brief = PoolSpec {
        idle_secs: 2,
        ..spec(4, 10)
    };
    let behaviour = site.pool("std", brief);
    (behaviour.rejects_starts, behaviour.hostname) = (true, Some("m0"));
    site.cluster.submit(&TestWorkload {
        avoids: Some(0),
        ..UserWorkKind::Job.of("a", 1, 1)
    });
    site.advance(5.0);
    assert_eq!(site.view("std").state, "failing");
    site.behaviour("std").rejects_starts = false;
    site.advance(120.0);
    assert_ne!(site.view("std").state, "failing");
}

/// hyperqueue 861.
#[test]
fn reclaimed_agents_do_not_pause_a_pool_and_a_failing_pool_does_not_hold_up_the_next() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "broken",
        PoolSpec {
            priority: 1,
            ..spec(4, 10)
        },
    )
    .boot_seconds = 1e6;
    site.pool(
        "broken",
        PoolSpec {
            priority: 1,
            start_timeout_secs: 20,
            ..spec(4, 10)
        },
    );
    site.pool("spot", spec(4, 10));
    site.cluster.submit(&UserWorkKind::Job.of("a", 1, 1));
    site.expect_start("a", 1, 45.0);
    assert!(
        site.view("broken")
            .summary
            .contains("did not register within")
    );
    site.pool(
        "broken",
        PoolSpec {
            roles: vec!["nobody".to_owned()],
            ..spec(4, 10)
        },
    );
    for n in 2..8 {
        site.advance(2.0);
        let (id, _) = site.provider.alive("spot").next().unwrap();
        site.provider.end(&mut site.cluster, id, n % 2 == 0);
        site.expect_start("a", n, 60.0);
        assert_ne!(site.view("spot").state, "failing");
    }
}

/// nomad-autoscaler 424, 530; kubernetes/autoscaler 1906.
#[test]
fn a_pool_grows_from_zero_for_every_framework() {
    for kind in [
        UserWorkKind::Job,
        UserWorkKind::App,
        UserWorkKind::Executors,
    ] {
        let mut site = AutoscalingSite::new();
        site.pool("std", spec(4, 10));
        site.advance(5.0);
        site.cluster.submit(&kind.of("a", 6, 2));
        site.until(2.0, |site| site.n_starts("") == 1);
        site.expect_start("a", 6, 30.0);
        site.advance(30.0);
        assert_eq!(site.n_starts(""), 3, "{kind:?}");
    }
}

/// nomad-autoscaler 672.
#[test]
fn an_agent_that_an_operator_is_emptying_blocks_neither_growing_nor_shrinking() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10));
    site.cluster.submit(&UserWorkKind::Job.of("a", 1, 1));
    site.expect_start("a", 1, 20.0);
    let request = allot::SetAgentRequest {
        agent: site.agents().remove(0).id,
        activity: allot::set_agent_request::Activity::Deactivated.into(),
        ..Default::default()
    };
    site.cluster.request(MasterRequest::SetAgent(request));
    site.cluster
        .submit(&UserWorkKind::Job.of("b", 8, 1).lasting(30, false));
    site.expect_start("b", 8, 20.0);
    site.until(120.0, |site| site.n_alive("") == 1);
    assert_eq!(site.outcomes(), (8, 0));
}

/// karpenter 701; karpenter-provider-aws 7146.
#[test]
fn partly_used_agents_are_not_consolidated_and_steady_work_causes_no_churn() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10));
    for n in 0..3 {
        site.cluster
            .submit(&UserWorkKind::Job.of("long", 1, 1).lasting(2000, false));
        site.cluster
            .submit(&UserWorkKind::Job.of("short", 3, 1).lasting(100, false));
        site.expect_start("long", n + 1, 20.0);
    }
    site.advance(100.0);
    for _ in 0..90 {
        site.cluster
            .submit(&UserWorkKind::Job.of("trickle", 1, 1).lasting(5, false));
        site.advance(30.0);
    }
    assert_eq!((site.n_starts(""), site.outcomes().1), (3, 0));
}

/// karpenter 651.
#[test]
fn a_task_that_arrives_at_any_moment_of_a_removal_is_not_lost() {
    for delay in 0..16 {
        let mut site = AutoscalingSite::with(delay, &[], 0.25);
        site.pool(
            "std",
            PoolSpec {
                idle_secs: 2,
                ..spec(4, 2)
            },
        );
        site.cluster
            .submit(&UserWorkKind::Job.of("a", 1, 1).lasting(1, false));
        site.until(20.0, |site| site.outcomes().0 == 1);
        site.advance(delay as f64 * 0.25);
        site.cluster
            .submit(&UserWorkKind::Job.of("b", 1, 1).lasting(5, false));
        site.until(40.0, |site| site.outcomes().0 == 2);
        site.expect_zero(20.0);
        assert_eq!(site.outcomes(), (2, 0), "{delay}");
    }
}

/// karpenter 651: the master makes the last check.
#[test]
fn the_master_does_not_deactivate_an_agent_that_got_a_task_meanwhile() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 2));
    site.cluster.submit(&UserWorkKind::Job.of("a", 1, 1));
    site.expect_start("a", 1, 20.0);
    let request = allot::SyncPoolsRequest {
        deactivate_if_empty: vec![site.agents().remove(0).id],
        ..Default::default()
    };
    let MasterReply::Pools(view) = site
        .cluster
        .request(MasterRequest::SyncPools(request.into()))
    else {
        panic!("no view");
    };
    assert!(
        view.agents[0].active && view.agents[0].tasks == 1,
        "{view:?}"
    );
}

#[test]
fn an_agent_stays_until_its_output_is_collected() {
    let mut site = AutoscalingSite::new();
    site.pool(
        "std",
        PoolSpec {
            idle_secs: 1,
            ..spec(4, 2)
        },
    );
    let queue = site.cluster.batch;
    (site.cluster.inner).with_edge(queue, |edge, _| edge.held_transfers = Some(Vec::new()));
    site.cluster.submit(
        &UserWorkKind::Job
            .of("a", 1, 1)
            .lasting(1, false)
            .with(json!({ "output": true })),
    );
    site.advance(200.0);
    assert_eq!((site.outcomes(), site.n_alive("")), ((1, 0), 1));
    let cluster = &mut site.cluster.inner;
    let held = cluster.with_edge(queue, |edge, _| edge.held_transfers.take());
    let (task, outcome) = (held.unwrap().remove(0), Ok(()));
    cluster.notify(queue, batch::QueueInput::Transferred { task, outcome });
    site.expect_zero(15.0);
}

/// karpenter-provider-aws 549, 2734. The provider itself checks that no name is used twice.
#[test]
fn instances_whose_start_seemed_to_fail_or_was_doubled_do_not_leak() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10)).loses_responses = true;
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 8, 1).lasting(30, false));
    site.advance(20.0);
    let behaviour = site.behaviour("std");
    (behaviour.loses_responses, behaviour.duplicates) = (false, true);
    site.until(200.0, |site| site.outcomes().0 == 8);
    site.expect_zero(100.0);
    assert!(site.provider.instances.len() > 6);
}

#[test]
fn a_failed_listing_or_a_lost_master_stops_nothing() {
    let mut site = AutoscalingSite::new();
    site.pool("std", spec(4, 10));
    site.cluster
        .submit(&UserWorkKind::Job.of("a", 8, 1).lasting(1500, false));
    site.expect_start("a", 8, 30.0);
    site.behaviour("std").fails_listings = true;
    site.crash(0);
    site.advance(300.0);
    assert!(site.view("std").summary.contains("rate limit exceeded"));
    (site.behaviour("std").fails_listings, site.is_cut_off) = (false, true);
    site.crash(0);
    site.advance(900.0);
    assert!(site.view("std").summary.contains("no route"));
    site.is_cut_off = false;
    site.expect_zero(400.0);
    assert_eq!((site.n_starts(""), site.outcomes()), (2, (8, 0)));
}
