//! The core against the real master and agents, in the SDK's test cluster.

mod model;
mod site;

use std::time::Duration;

use allotment_framework_sdk::{Event, TaskState};
use allotment_test_cluster::{
    Behavior, CompetingLoad, Faults, FrameworkCrashPoint, TestAgentSpec, seeds,
};

use self::site::FunctionsTestCluster;
use crate::internal::core::FunctionAction;
use crate::trigger::Trigger;

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A test cluster with the function `f` in the role `eng`.
fn site(n_agents: usize) -> FunctionsTestCluster {
    let mut site = FunctionsTestCluster::new(1, n_agents);
    site.define("f", "eng", |_| {});
    site
}

/// A test cluster with a backlog and a worker on every core of two agents.
fn busy_site() -> FunctionsTestCluster {
    let mut site = site(2);
    site.enqueue("f", 100);
    site.run_until(secs(10), |it| it.hosts().len() == 4);
    site
}

#[test]
fn without_faults_each_event_runs_once_and_the_workers_stop() {
    let mut site = busy_site();
    site.assert_converges(secs(70));
    assert_eq!((site.done().len(), site.cluster.tasks().len()), (100, 4));
}

#[test]
fn a_warm_call_needs_no_master() {
    let mut site = site(1);
    let cold = site.call("f");
    site.run_until(secs(5), |it| it.cluster.is_answered(it.functions, cold));
    site.cluster.fail_over_master(secs(60));
    let warm = site.call("f");
    site.run_for(secs(3));
    let response = site.cluster.take_response(site.functions, warm);
    assert_eq!(response.unwrap().unwrap().unwrap().payload, "2");
}

#[test]
fn an_event_runs_after_a_crash_exactly_if_it_was_committed() {
    for (point, n_runs) in [
        (FrameworkCrashPoint::DuringCommit, 0),
        (FrameworkCrashPoint::AfterCommit, 1),
    ] {
        let mut site = site(1);
        site.cluster.crash(site.functions, point, secs(1));
        site.enqueue("f", 1);
        site.run_for(secs(10));
        assert_eq!((site.model.accepted.len(), site.done().len()), (0, n_runs));
    }
}

#[test]
fn a_new_leader_replaces_the_workers_of_the_old_one() {
    let mut site = busy_site();
    site.cluster.restart(site.functions);
    site.run_for(secs(10));
    assert!(site.cluster.tasks()[..4].iter().all(|it| !it.is_running()));
    site.assert_converges(secs(70));
}

#[test]
fn each_team_runs_in_its_role_and_within_its_quota() {
    let mut site = site(3);
    site.cluster.set_quota("eng", "", "cpus:2");
    site.define("g", "ops", |_| {});
    site.enqueue("f", 20);
    site.enqueue("g", 40);
    site.run_for(secs(5));
    assert_eq!((site.n_workers_in("eng"), site.n_workers_in("ops")), (2, 4));
    site.run_until(secs(60), |it| {
        assert!(it.n_workers_in("eng") <= 2);
        it.done().len() == 60
    });
    site.assert_converges(secs(0));
}

#[test]
fn on_a_full_cluster_events_wait_with_a_reason_until_there_is_room() {
    let mut site = site(1);
    let load = site
        .cluster
        .add_load(CompetingLoad::new("web", "cpus:1;mem:64", 2));
    site.run_for(secs(2));
    site.enqueue("f", 3);
    site.run_for(secs(20));
    assert!(site.done().is_empty());
    let waiting = site.cluster.explain(site.functions, None);
    assert!(matches!(&waiting[..], [it] if it.id == "f" && it.state == "waiting"));
    site.cluster.request(load, 1).unwrap();
    site.assert_converges(secs(15));
}

#[test]
fn busy_workers_make_way_for_a_role_with_a_smaller_share() {
    let mut site = busy_site();
    let load = site
        .cluster
        .add_load(CompetingLoad::new("web", "cpus:1;mem:64", 2));
    site.run_until(secs(30), |it| it.cluster.running_tasks_of(load).len() == 2);
    assert!(site.done().len() < 100, "it must not wait for the backlog");
    site.assert_converges(secs(120));
    assert_eq!(site.done().len(), 100);
}

#[test]
fn a_last_worker_is_replaced_elsewhere_before_it_makes_way() {
    for workers_max in [None, Some(1)] {
        let mut site = FunctionsTestCluster::new(1, 1);
        site.define("f", "eng", |it| it.workers_max = workers_max);
        site.enqueue("f", 1);
        site.run_for(secs(6));
        (site.cluster).add_agent(TestAgentSpec::new("small", "cpus:1;mem:4096"));
        let wide = CompetingLoad::new("web", "cpus:2;mem:64", 1);
        let wide = site.cluster.add_load(wide);
        site.run_until(secs(5), |it| {
            assert!(workers_max.is_some() || !it.hosts().is_empty());
            it.cluster.running_tasks_of(wide).len() == 1 && it.hosts() == ["small"]
        });
        assert_eq!(
            site.cluster
                .core(site.functions)
                .unwrap()
                .stats()
                .counters
                .yields,
            1
        );
        site.assert_converges(secs(0));
    }
}

#[test]
fn a_map_gives_up_its_last_worker_and_resumes() {
    let mut site = site(1);
    site.model.map(&mut site.cluster, "f", 30);
    site.run_for(secs(7));
    let wide = CompetingLoad::new("web", "cpus:2;mem:64", 1);
    let wide = site.cluster.add_load(wide);
    let is_explained = (0..30).any(|_| {
        site.run_for(Duration::from_millis(100));
        let why = site.cluster.explain(site.functions, Some("f"));
        why[0].headline.contains("stop after their current calls")
    });
    assert!(is_explained);
    site.run_until(secs(5), |it| it.cluster.running_tasks_of(wide).len() == 1);
    site.cluster.request(wide, 0).unwrap();
    site.run_until(secs(40), |it| {
        it.cluster.edge(it.functions).mapped.len() == 30
    });
    assert_eq!(site.done().len(), 30);
}

#[test]
fn a_call_outlasts_the_silence_of_its_agent() {
    let mut site = site(1);
    let call = site.call("f");
    site.run_for(secs(1));
    // The master waits much longer if all its agents are silent.
    (site.cluster).add_agent(TestAgentSpec::new("spare", "cpus:1;mem:4096"));
    site.cluster.partition_agent("a1");
    // Workers report only while the site runs, so the call takes this long.
    site.cluster.run_for(secs(35));
    let mut events = site.cluster.events(site.functions).iter();
    assert!(
        events.any(|it| matches!(it, Event::Update(it) if it.state == TaskState::TaskUnreachable))
    );
    site.run_for(secs(1));
    let outcome = site.cluster.take_response(site.functions, call);
    assert!(!outcome.unwrap().unwrap().unwrap().is_error);
}

#[test]
fn two_functions_take_turns_on_one_core() {
    let mut site = site(1);
    site.cluster.set_quota("eng", "", "cpus:1");
    site.define("g", "eng", |_| {});
    site.enqueue("f", 20);
    site.run_for(secs(1));
    site.enqueue("g", 1);
    site.run_until(secs(15), |it| it.done().contains(&it.model.accepted[20]));
    site.assert_converges(secs(60));
}

#[test]
fn a_drain_moves_the_work_and_loses_none() {
    let mut site = busy_site();
    site.cluster.drain("a1", Some(secs(30)));
    site.run_until(secs(35), |it| it.hosts() == ["a2", "a2"]);
    site.assert_converges(secs(120));
    assert_eq!(site.cluster.agent_view("a1").activity(), "drained");
}

#[test]
fn workers_finish_their_calls_and_leave_only_before_a_near_maintenance() {
    let mut site = busy_site();
    let now = site.cluster.now();
    site.cluster
        .schedule_maintenance("a1", now + secs(60), None);
    site.cluster
        .schedule_maintenance("a2", now + secs(7200), None);
    site.run_for(secs(10));
    assert_eq!(site.hosts(), ["a2", "a2"]);
    site.assert_converges(secs(120));
    assert_eq!((site.done().len(), site.cluster.tasks().len()), (100, 4));
}

#[test]
fn the_events_of_a_lost_agent_run_elsewhere() {
    let mut site = busy_site();
    site.cluster.power_off_agent("a1");
    site.run_for(secs(60));
    site.cluster.power_on_agent("a1");
    site.assert_converges(secs(60));
}

#[test]
fn an_agent_that_cannot_start_workers_is_avoided() {
    let mut site = site(2);
    site.cluster.set_behavior(|task| match &*task.hostname {
        "a1" => Behavior::fails_to_launch("the disk is full"),
        _ => Behavior::runs_until_killed(),
    });
    site.enqueue("f", 20);
    site.assert_converges(secs(30));
    let tasks = site.cluster.tasks().iter();
    let n_failed = tasks.filter(|it| it.hostname == "a1").count();
    assert!((1..=4).contains(&n_failed), "{n_failed}");
}

#[test]
fn deleting_a_function_frees_its_workers_and_events() {
    let mut site = busy_site();
    assert!(
        site.model
            .request(&mut site.cluster, "f", FunctionAction::Remove)
    );
    site.run_until(secs(5), |it| it.hosts().is_empty());
    site.model.accepted.clear();
    site.assert_converges(secs(0));
}

#[test]
fn a_schedule_fires_once_in_each_period_across_crashes() {
    let mut site = FunctionsTestCluster::new(1, 1);
    site.define("f", "eng", |definition| {
        let (expression, input) = ("rate(1 minute)".to_owned(), None);
        definition.triggers = vec![Trigger::Schedule { expression, input }];
    });
    site.run_for(secs(30));
    for point in [
        FrameworkCrashPoint::DuringCommit,
        FrameworkCrashPoint::AfterCommit,
    ] {
        site.cluster.crash(site.functions, point, secs(1));
        site.run_for(secs(60));
    }
    let n_starts = site.cluster.n_starts(site.functions);
    assert_eq!((n_starts, site.done().len()), (3, 2));
}

#[test]
fn no_accepted_event_is_lost_and_nothing_leaks_under_random_faults() {
    for seed in seeds(4) {
        let mut site = FunctionsTestCluster::new(seed, 3);
        site.cluster.set_quota("eng", "", "cpus:3");
        site.define("f", "eng", |_| {});
        site.define("g", "ops", |_| {});
        let load = CompetingLoad::new("web", "cpus:1;mem:64", 2).each_for(secs(30));
        let load = site.cluster.add_load(load);
        let mut faults = Faults::all();
        faults.interval = secs(6);
        site.cluster.start_faults(faults);
        for round in 0..24 {
            site.enqueue(["f", "g"][round % 2], 3);
            site.run_for(secs(5));
        }
        site.cluster.stop_faults();
        site.cluster.request(load, 0).unwrap();
        site.assert_converges(secs(180));
    }
}
