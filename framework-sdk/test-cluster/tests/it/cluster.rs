//! Agents, sharing, tasks and faults, with the ready-made load as the framework.

use allotment_framework_sdk::{Event, TaskState};
use allotment_test_cluster::{
    Behavior, CompetingLoad, Faults, FrameworkCrashPoint, LoadHandle, TestAgentSpec, TestCluster,
    seeds,
};

use crate::secs;

const TASK: &str = "cpus:1;mem:128";

fn cluster(seed: u64, n_agents: usize) -> TestCluster {
    let mut cluster = TestCluster::new(seed);
    for n in 1..=n_agents {
        cluster.add_agent(TestAgentSpec::new(&format!("a{n}"), "cpus:4;mem:4096"));
    }
    cluster
}

fn states(cluster: &TestCluster, load: LoadHandle) -> Vec<TaskState> {
    let state = |event: &Event| match event {
        Event::Update(update) => Some(update.state),
        _ => None,
    };
    cluster.events(load).iter().filter_map(state).collect()
}

/// Two agents, and one task on the returned host.
fn one_task() -> (TestCluster, LoadHandle, String) {
    let mut cluster = cluster(1, 2);
    let load = cluster.add_load(CompetingLoad::new("web", TASK, 1));
    cluster.run_for(secs(1));
    let host = cluster.tasks()[0].hostname.clone();
    (cluster, load, host)
}

#[test]
fn offers_carry_the_role_attributes_and_domain() {
    let mut cluster = TestCluster::new(1);
    let spec = TestAgentSpec::new("a1", "cpus:4;mem:4096");
    let agent = cluster.add_agent(spec.attributes("rack:r1").domain("eu/a"));
    let load = cluster.add_load(CompetingLoad::new("eng/web", TASK, 1));
    cluster.run_until(secs(1), |it| it.running_tasks().count() == 1);
    let offers = cluster.events(load).iter().filter_map(|event| match event {
        Event::Offers(offers) => offers.first(),
        _ => None,
    });
    let offer = offers.last().unwrap();
    assert_eq!((&offer.agent, offer.role.as_str()), (&agent, "eng/web"));
    assert_eq!(offer.text_attribute("rack"), Some("r1"));
    assert_eq!(offer.domain, "eu/a".parse().ok());
    assert_eq!(cluster.tasks()[0].role(), "eng/web");
}

#[test]
fn weights_divide_a_full_cluster() {
    let mut cluster = cluster(1, 2);
    cluster.set_weight("big", 3.0);
    let [big, small] = ["big", "small"]
        .map(|role| cluster.add_load(CompetingLoad::new(role, TASK, 20).each_for(secs(10))));
    cluster.run_for(secs(45));
    let shares = [big, small].map(|load| cluster.running_tasks_of(load).len());
    assert_eq!(shares, [6, 2]);
}

#[test]
fn the_planner_preempts_for_a_guarantee() {
    let mut cluster = cluster(1, 1);
    cluster.set_preemption(Some(secs(5)));
    let borrower = cluster.add_load(CompetingLoad::new("borrower", TASK, 4));
    cluster.run_until(secs(1), |it| it.running_tasks().count() == 4);
    cluster.set_quota("owner", "cpus:2;mem:256", "");
    let owner = cluster.add_load(CompetingLoad::new("owner", TASK, 2));
    cluster.run_until(secs(60), |it| it.running_tasks_of(owner).len() == 2);
    assert_eq!(cluster.running_tasks_of(borrower).len(), 2);
    assert_eq!(cluster.explain(borrower, None)[0].state, "waiting");
}

#[test]
fn the_master_limits_the_run_time_for_a_framework_that_ignores_it() {
    let mut cluster = cluster(1, 1);
    cluster.set_max_run_time("eng", Some(secs(20)));
    let loads = ["eng/web", "other"]
        .map(|role| cluster.add_load(CompetingLoad::new(role, TASK, 1).each_for(secs(100))));
    cluster.run_for(secs(30));
    let have_failed = loads.map(|load| states(&cluster, load).contains(&TaskState::TaskFailed));
    assert_eq!(have_failed, [true, false]);
}

#[test]
fn a_test_decides_how_tasks_end() {
    use TaskState::{TaskFailed, TaskFinished, TaskKilled};
    let mut cluster = cluster(1, 1);
    let mut script = vec![
        Behavior::fails_to_launch("no such image"),
        Behavior::exits(secs(3), 0),
        Behavior::runs_until_killed(),
        Behavior::runs_until_killed().ignoring_sigterm(),
    ]
    .into_iter();
    cluster.set_behavior(move |_| script.next().unwrap());
    let load = cluster.add_load(CompetingLoad::new("web", TASK, 1));
    cluster.run_for(secs(30));
    cluster.exit_task(&cluster.tasks()[2].id.clone(), 7);
    cluster.run_for(secs(10));
    cluster.request(load, 0).unwrap();
    cluster.run_for(secs(1));
    assert!(cluster.tasks()[3].is_running(), "it ignores SIGTERM");
    cluster.run_for(secs(60));

    let ends = cluster.events(load).iter().filter_map(|event| match event {
        Event::Update(it) if it.is_terminal() => Some((it.state, it.exit.and_then(|it| it.code))),
        _ => None,
    });
    let expected = [
        (TaskFailed, None),
        (TaskFinished, Some(0)),
        (TaskFailed, Some(7)),
        (TaskKilled, None),
    ];
    assert_eq!(ends.collect::<Vec<_>>(), expected);
    assert_eq!(cluster.n_unacknowledged(), 0);
}

#[test]
fn a_drain_moves_tasks_and_maintenance_is_announced() {
    let (mut cluster, load, host) = one_task();
    cluster.schedule_maintenance(&host, cluster.now() + secs(600), None);
    let is_asked = |event: &Event| matches!(event, Event::InverseOffers(_));
    cluster.run_until(secs(10), |it| it.events(load).iter().any(is_asked));
    cluster.drain(&host, None);
    cluster.run_for(secs(10));
    let running = cluster.running_tasks_of(load);
    assert!(matches!(running[..], [task] if task.hostname != host));
    assert_eq!(cluster.agent_view(&host).activity(), "drained");
}

#[test]
fn a_partitioned_task_runs_on_until_its_agent_returns() {
    let (mut cluster, load, host) = one_task();
    cluster.partition_agent(&host);
    cluster.run_until(secs(120), |it| it.running_tasks().count() == 2);
    assert!(states(&cluster, load).contains(&TaskState::TaskUnreachable));
    cluster.heal_agent(&host);
    cluster.run_until(secs(60), |it| !it.tasks()[0].is_running());
}

#[test]
fn an_agent_keeps_its_id_but_not_its_tasks_over_a_reboot() {
    let (mut cluster, _, host) = one_task();
    let id = cluster.agent_id(&host);
    cluster.power_off_agent(&host);
    cluster.power_on_agent(&host);
    cluster.run_for(secs(30));
    let running: Vec<_> = cluster.tasks().iter().map(|it| it.is_running()).collect();
    assert_eq!((running, cluster.agent_id(&host)), (vec![false, true], id));
}

#[test]
fn an_agent_that_stops_gracefully_reports_its_tasks_as_ended() {
    let (mut cluster, load, host) = one_task();
    cluster.stop_agent(&host);
    cluster.run_for(secs(5));
    let running = cluster.running_tasks_of(load);
    assert!(matches!(running[..], [task] if task.hostname != host));
    assert!(!states(&cluster, load).contains(&TaskState::TaskUnreachable));
}

#[test]
fn tasks_survive_failovers_of_the_master_and_the_framework() {
    let (mut cluster, load, _) = one_task();
    let id = cluster.framework_id(load).cloned();
    cluster.fail_over_master(secs(5));
    cluster.run_for(secs(30));
    cluster.crash(load, FrameworkCrashPoint::Now, secs(5));
    cluster.run_for(secs(30));
    assert_eq!(cluster.framework_id(load), id.as_ref());
    assert_eq!((cluster.n_starts(load), cluster.tasks().len()), (2, 1));
    assert_eq!(cluster.framework_view(load).tasks_live, 1);
}

#[test]
fn a_removed_framework_exits_and_then_starts_as_a_new_one() {
    let (mut cluster, load, _) = one_task();
    let id = cluster.framework_id(load).cloned();
    cluster.remove_framework(load);
    cluster.run_until(secs(1), |it| it.exit_reason(load).is_some());
    cluster.restart(load);
    cluster.run_for(secs(30));
    assert_ne!(cluster.framework_id(load), id.as_ref());
    assert_eq!(cluster.running_tasks_of(load).len(), 1);
    assert_eq!(cluster.running_tasks().count(), 1);
}

fn run_with_faults(seed: u64) -> (TestCluster, LoadHandle) {
    let mut cluster = cluster(seed, 3);
    let load = cluster.add_load(CompetingLoad::new("web", TASK, 5).each_for(secs(20)));
    cluster.start_faults(Faults::all());
    cluster.run_for(secs(200));
    cluster.stop_faults();
    cluster.run_for(secs(60));
    (cluster, load)
}

#[test]
fn the_cluster_recovers_from_random_faults() {
    for seed in seeds(8) {
        let (mut cluster, load) = run_with_faults(seed);
        assert!(cluster.fault_history().len() > 5);
        cluster.run_until(secs(10), |it| it.running_tasks().count() == 5);
        cluster.request(load, 0).unwrap();
        cluster.run_for(secs(10));
        let view = cluster.framework_view(load);
        assert_eq!((view.tasks_live, view.offers_outstanding), (0, 0));
        assert_eq!(cluster.n_unacknowledged(), 0);
    }
}

#[test]
fn the_seed_decides_everything() {
    let trace = |seed| {
        let (cluster, load) = run_with_faults(seed);
        (cluster.events(load).to_vec(), cluster.tasks().to_vec())
    };
    let first = trace(1);
    assert!(first == trace(1) && first != trace(2));
}
