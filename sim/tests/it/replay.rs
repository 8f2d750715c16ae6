//! Replays through the real master and queue.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use allotment_sim::replay::{
    self, FillOptions, ReplayChanges, ReplayError, ReplayReport, ReplayResult, ReplaySetup,
    ReplayWorkers, SettingError, WorkloadTrace,
};

/// Submit time, run time, processors and group.
type SwfJob = (u64, u64, u64, u64);

/// Each group has one user, and every job requests its run time.
fn swf(processors: u64, jobs: impl IntoIterator<Item = SwfJob>) -> WorkloadTrace {
    let mut text = format!("; MaxProcs: {processors}\n");
    for (id, (submit, run, width, group)) in (1..).zip(jobs) {
        text += &format!("{id} {submit} -1 {run} {width} -1 -1 -1 {run} -1 1 {group} {group}\n");
    }
    WorkloadTrace::read(text.as_bytes()).unwrap()
}

fn try_compare(
    trace: &WorkloadTrace,
    set: &str,
    variants: &[&str],
) -> Result<ReplayReport, ReplayError> {
    let setup = ReplaySetup::of_trace(trace).changed(&set.parse()?, trace)?;
    let variants: Result<Vec<_>, _> = variants.iter().map(|text| text.parse()).collect();
    replay::compare(trace, &setup, &variants?, ReplayWorkers::default())
}

fn compare(trace: &WorkloadTrace, set: &str, variants: &[&str]) -> Vec<ReplayResult> {
    try_compare(trace, set, variants).unwrap().results
}

#[track_caller]
fn assert_near(seconds: f64, expected: f64) {
    assert!(
        (seconds - expected).abs() < 1.0,
        "{seconds}, not {expected}"
    );
}

fn longest_wait(result: &ReplayResult, group: &str) -> f64 {
    let mut groups = result.groups.iter();
    groups.find(|it| it.name == group).unwrap().wait.max
}

#[test]
fn a_short_job_is_backfilled_as_by_easy_but_only_with_run_times() {
    let jobs = [
        (0, 1000, 6, 1),
        (10, 100, 8, 2),
        (20, 5000, 2, 3),
        (30, 500, 2, 4),
    ];
    let results = compare(&swf(8, jobs), "users=one", &["run-times=none"]);
    let [known, unknown, easy, easy_unknown] = &results[..] else {
        panic!("{results:?}")
    };
    for (group, wait) in [("group2", 990.0), ("group3", 1080.0), ("group4", 0.0)] {
        assert_near(longest_wait(known, group), wait);
        assert_near(longest_wait(easy, group), wait);
    }
    assert_near(easy.utilisation.cpus * 8.0 * 6100.0, 17_800.0);
    assert_near(
        easy.bounded_slowdown * 4000.0,
        1000.0 + 10_900.0 + 1216.0 + 1000.0,
    );
    assert!(longest_wait(unknown, "group4") > 500.0);
    assert_near(longest_wait(easy_unknown, "group4"), 1070.0);
}

#[test]
fn more_agents_get_the_same_arrivals_and_wide_jobs_span_them() {
    let trace = swf(8, [(0, 100, 8, 1), (400, 100, 8, 1), (400, 100, 12, 1)]);
    let results = compare(&trace, "agents=2@cpus:4;mem:1g,load=700%", &["agents=+5"]);
    let (few, many) = (&results[0], &results[1]);
    // The recorded load is 87.5 %, so the last jobs arrive after 50 s.
    assert_eq!((few.jobs_run, few.not_run[0].first_row), (2, 4));
    assert_near(few.wait.max, 50.0);
    assert_eq!((many.agents, many.jobs_run), (7, 3));
    assert_near(many.makespan, 150.0);
}

#[test]
fn weights_limits_and_preemption_act_on_the_teams() {
    let jobs = |submit, run, group| std::iter::repeat_n((submit, run, 1, group), 12);
    let trace = swf(4, jobs(0, 100, 1).chain(jobs(0, 100, 2)));
    let variants = [
        "weight.group2=3",
        "limit.group2=cpus:1",
        "limit.group2=cpus:0.5",
    ];
    let results = compare(&trace, "weight.group1=1,weight.group2=1", &variants);
    // With three of the four cores, twelve jobs run in four waves.
    for (result, wait) in results.iter().zip([500.0, 300.0, 1100.0]) {
        assert_near(longest_wait(result, "group2"), wait);
    }
    assert_eq!((results[3].jobs_run, results[3].not_run[0].count), (12, 12));

    let trace = swf(
        4,
        jobs(0, 10_000, 1).take(4).chain(jobs(500, 100, 2).take(1)),
    );
    let results = compare(&trace, "guarantee.group2=cpus:1", &["preemption=5m"]);
    assert_near(longest_wait(&results[0], "group2"), 0.0);
    assert_near(longest_wait(&results[1], "group2"), 300.0);
    assert_eq!((results[1].jobs_run, results[1].jobs_preempted), (5, 1));
}

#[test]
fn skipping_idle_timers_does_not_change_the_waits() {
    let (mut rng, mut now) = (fastrand::Rng::with_seed(1), 0);
    let jobs = std::iter::repeat_with(|| {
        now += rng.u64(0..30);
        (now, rng.u64(1..60), 1 << rng.u64(0..4), rng.u64(1..4))
    });
    let results = compare(&swf(8, jobs.take(40)), "timers=sparse", &["timers=all"]);
    assert!(results[0].wait.mean > 10.0, "{:?}", results[0].wait);
    assert_near(results[0].wait.mean, results[1].wait.mean);
    assert_near(results[0].wait.max, results[1].wait.max);
}

#[test]
fn years_without_events_are_skipped() {
    const YEAR: u64 = 365 * 86_400;
    let trace = swf(8, [(0, 86_400, 8, 1), (1, 10, 1, 1), (9 * YEAR, 10, 8, 1)]);
    let result = &compare(&trace, "agents=200@cpus:1;mem:1g", &[])[0];
    assert_near(result.makespan, 9.0 * YEAR as f64 + 10.0);
}

#[test]
fn a_setting_that_would_have_no_effect_is_rejected() {
    let trace = swf(8, [(0, 10, 1, 1)]);
    let error = |variant| try_compare(&trace, "users=recorded", &[variant]).unwrap_err();
    for text in [
        "agent=+1",
        "agents=ten",
        "agents=-1",
        "agents=+1@cpus:4",
        "agents=+100000",
        "weight=2",
        "weight.group1=0",
        "weight.physics=2",
        "factor.nobody=2",
        "load=0",
        "order=random",
    ] {
        assert!(matches!(error(text), ReplayError::Setting(_)), "{text}");
    }
    assert!(matches!(
        error("allocator=none"),
        ReplayError::Simulation(_)
    ));
    assert!(matches!(error("load=80%"), ReplayError::NoArrivalSpan));
    let changes: ReplayChanges = "agents=+1,load=1".parse().unwrap();
    assert!(matches!(
        changes.check_for_fill(),
        Err(SettingError::NotForFill { .. })
    ));
}

fn gpu_cluster(nodes: &str) -> ReplaySetup {
    let mut setup = ReplaySetup::default();
    let nodes = format!("sn,cpu_milli,memory_mib,gpu,model\n{nodes}");
    setup.read_agents(nodes.as_bytes()).unwrap();
    setup
}

#[test]
fn a_fill_respects_devices_and_models() {
    let setup = gpu_cluster("rack 1/a,32000,65536,4,T4\nb,32000,65536,4,A10\n");
    let header = "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec\n";
    for (pod, allocated, keeps_waiting) in [
        ("p,1000,64,1,600,", 0.6, false),
        ("p,1000,64,1,500,", 1.0, true),
        ("p,1000,64,2,1000,T4|P100", 0.5, false),
        ("p,16000,64,1,1000,", 0.5, true),
    ] {
        let trace = WorkloadTrace::read(format!("{header}{pod}").as_bytes()).unwrap();
        let mut options = FillOptions::new(1.3, vec![1, 2]);
        options.keeps_waiting = keeps_waiting;
        let report = replay::fill(&trace, &setup, &[], &options, ReplayWorkers::default()).unwrap();
        assert_eq!(report.results.len(), 4);
        for result in &report.results {
            assert_eq!(
                result.allocated_by_seed, [allocated; 2],
                "{pod}: {}",
                result.name
            );
            assert!(result.classes[0].placed < result.classes[0].drawn);
        }
        assert_eq!(report.svg().matches("<polyline").count(), 4);
    }
}

#[test]
fn names_from_a_trace_stay_text_in_the_plot() {
    let text = "User|Submit|ElapsedRaw|NCPUS\n<script>&\u{1b}|0|10|1\nann|5|10|1\n";
    let trace = WorkloadTrace::read(text.as_bytes()).unwrap();
    let report = try_compare(&trace, "agents=1@cpus:1;mem:1g", &[]).unwrap();
    let svg = report.svg();
    assert!(svg.contains("&lt;script&gt;&amp; <"), "{svg}");
    assert!(!svg.contains("NaN"), "{svg}");
}
