//! Machine hours in a week of bursts, on a pool and on a fixed cluster (`docs/scheduling-studies.md`).
//!
//! The test runs one day. With `ALLOT_WEEK_PLOT=FILE` it runs the week for every setting, prints a
//! table and writes the plot.

use std::fmt::Write as _;

use allotment_pools::core::PoolSpec;
use fastrand::Rng;

use super::site::{AutoscalingSite, spec};
use crate::contention::users::UserWorkKind;

const HOUR: f64 = 3600.0;
const DAY: f64 = 24.0 * HOUR;
/// The pool's maximum, and the size of the fixed cluster.
const CORES: u32 = 64;
const BOOT_SECONDS: f64 = 60.0;
/// Cores per agent, and the idle time in seconds. The first has the default idle time.
const SETTINGS: [(u32, u64); 2] = [(8, 300), (8, 60)];

/// When each burst arrives, and the run times of its one-core jobs.
///
/// A weekday has three bursts between 8 and 18 o'clock, and a day of the weekend has one. A burst
/// has 20 to 1,000 jobs of typically 5 to 60 minutes, both log-uniform. Each job takes between half
/// and one and a half times that.
fn bursts(days: u32) -> Vec<(f64, Vec<u64>)> {
    let mut rng = Rng::with_seed(1);
    let mut bursts = Vec::new();
    for day in 0..days {
        for _ in 0..if day < 5 { 3 } else { 1 } {
            let at = f64::from(day) * DAY + (8.0 + 10.0 * rng.f64()) * HOUR;
            let (n_jobs, typical) = (
                20.0 * 50_f64.powf(rng.f64()),
                300.0 * 12_f64.powf(rng.f64()),
            );
            let jobs = (0_u32..).take_while(|n| f64::from(*n) < n_jobs);
            let seconds = jobs
                .map(|_| std::time::Duration::from_secs_f64(typical * (0.5 + rng.f64())).as_secs());
            bursts.push((at, seconds.collect()));
        }
    }
    bursts.sort_by(|a, b| a.0.total_cmp(&b.0));
    bursts
}

/// Core hours, and spans of (start, end, cores) for the plot.
struct WeekOutcome {
    work: f64,
    machines: f64,
    mean_wait_seconds: f64,
    used: Vec<(f64, f64, f64)>,
    held: Vec<(f64, f64, f64)>,
}

/// Without an idle time, the cluster is fixed.
fn run(days: u32, cores: u32, idle_secs: Option<u64>) -> WeekOutcome {
    let n_fixed = if idle_secs.is_some() {
        0
    } else {
        CORES / cores
    };
    let mut site = AutoscalingSite::with(0, &vec![cores.into(); n_fixed as usize], 2.0);
    if let Some(idle_secs) = idle_secs {
        site.pool(
            "std",
            PoolSpec {
                idle_secs,
                ..spec(cores.into(), CORES / cores)
            },
        )
        .boot_seconds = BOOT_SECONDS;
    }
    let mut submitted = Vec::new();
    for (at, jobs) in bursts(days) {
        site.advance(at - site.cluster.now());
        for seconds in jobs {
            site.cluster
                .submit(&UserWorkKind::Job.of("job", 1, 1).lasting(seconds, false));
            submitted.push(site.cluster.now());
        }
    }
    while site.outcomes().0 < submitted.len() || site.n_alive("") > 0 {
        assert!(
            site.cluster.now() < f64::from(days + 1) * DAY,
            "the work does not end"
        );
        site.advance(600.0);
    }
    assert_eq!(site.outcomes(), (submitted.len(), 0));
    let runs = site.cluster.runs.iter();
    let used: Vec<_> = runs.map(|run| (run.start, run.due, 1.0)).collect();
    let instances = site.provider.instances.iter();
    let held = instances.filter_map(|it| Some((it.agent?.0, it.ended?, f64::from(cores))));
    let fixed = idle_secs
        .is_none()
        .then(|| (0.0, f64::from(days) * DAY, f64::from(CORES)));
    let held: Vec<_> = held.chain(fixed).collect();
    let hours = |spans: &[(f64, f64, f64)]| {
        spans
            .iter()
            .map(|(from, to, n)| (to - from) * n / HOUR)
            .sum()
    };
    let waited = used.iter().map(|span| span.0).sum::<f64>() - submitted.iter().sum::<f64>();
    WeekOutcome {
        work: hours(&used),
        machines: hours(&held),
        mean_wait_seconds: waited / submitted.len() as f64,
        used,
        held,
    }
}

/// The mean number of cores in each ten minutes of the week, as a filled area.
fn area(spans: &[(f64, f64, f64)], bottom: f64, colour: &str) -> String {
    let mut points = format!("50,{bottom}");
    for step in 0..1008 {
        let (from, to) = (f64::from(step) * 600.0, f64::from(step + 1) * 600.0);
        let overlaps = spans
            .iter()
            .map(|(start, end, n)| (end.min(to) - start.max(from)).max(0.0) * n);
        let y = bottom - overlaps.sum::<f64>() / 600.0 * 2.0;
        write!(
            points,
            " {:.1},{y:.0}",
            50.0 + f64::from(step) * 700.0 / 1008.0
        )
        .unwrap();
    }
    format!("<polygon fill=\"{colour}\" points=\"{points} 750,{bottom}\"/>\n")
}

fn plot(panels: [(&str, &WeekOutcome); 2]) -> String {
    let mut svg = "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 770 400\" \
                   font-family=\"sans-serif\" font-size=\"12\">\n\
                   <rect width=\"770\" height=\"400\" fill=\"white\"/>\n"
        .to_owned();
    let text = |x: f64, y: f64, text: &str| format!("<text x=\"{x}\" y=\"{y}\">{text}</text>\n");
    for ((title, outcome), bottom) in panels.into_iter().zip([165.0, 345.0]) {
        let title = format!(
            "{title}: {:.0} core hours for {:.0} of work",
            outcome.machines, outcome.work
        );
        svg += &(text(50.0, bottom - 138.0, &title)
            + &text(30.0, bottom - 122.0, "64")
            + &text(36.0, bottom, "0"));
        svg += &(area(&outcome.held, bottom, "#f2a541") + &area(&outcome.used, bottom, "#1b6ca8"));
        for (day, x) in ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"]
            .into_iter()
            .zip((88..).step_by(100))
        {
            svg += &text(f64::from(x), bottom + 15.0, day);
        }
    }
    svg + &text(
        50.0,
        388.0,
        "Cores. Blue: used by jobs. Orange: running but unused.",
    ) + "</svg>\n"
}

#[test]
#[ignore = "slow"]
fn a_pool_costs_little_more_than_its_work() {
    let Some(file) = std::env::var_os("ALLOT_WEEK_PLOT") else {
        let day = run(1, 8, Some(300));
        assert!(
            (1.0..1.5).contains(&(day.machines / day.work)),
            "{} for {}",
            day.machines,
            day.work
        );
        return;
    };
    let settings = SETTINGS.map(|(cores, idle)| (cores, Some(idle)));
    let outcomes = [(8, None)].into_iter().chain(settings).map(|(cores, idle)| {
        let week = run(7, cores, idle);
        println!(
            "{cores} cores, idle {idle:?}: {} jobs, {:.0} core hours for {:.0} ({:.3}), mean wait {:.0} s",
            week.used.len(), week.machines, week.work, week.machines / week.work, week.mean_wait_seconds
        );
        week
    });
    let outcomes: Vec<WeekOutcome> = outcomes.collect();
    let panels = [
        ("Fixed cluster", &outcomes[0]),
        ("Pool of 8-core agents", &outcomes[1]),
    ];
    std::fs::write(file, plot(panels)).unwrap();
}
