use super::*;

fn at(text: &str) -> Timestamp {
    let time: jiff::Timestamp = format!("{text}Z").parse().unwrap();
    Timestamp::from_secs(time.as_second().try_into().unwrap())
}

/// The first times after `from`, in UTC.
fn times(expression: &str, zone: Option<&str>, from: &str, n: usize) -> Vec<Timestamp> {
    let schedule = Schedule::new(Timetable::parse(expression, zone).unwrap(), at(from));
    let all = std::iter::successors(schedule.first_due(), |time| schedule.next_after(*time));
    all.take(n).collect()
}

#[test]
fn expressions_name_their_times() {
    // A Wednesday.
    let (origin, now) = (at("2025-01-01T10:00"), at("2025-01-01T10:07"));
    for (expression, next) in [
        ("*/5 * * * *", "2025-01-01T10:10"),
        (" 30 2 * * MON-FRI\n", "2025-01-02T02:30"),
        ("0 0 20 * 5", "2025-01-03T00:00"),
        ("0 0 * * 7", "2025-01-05T00:00"),
        ("15 */10 * * * *", "2025-01-01T10:10:15"),
        ("@monthly", "2025-02-01T00:00"),
        ("@every 1m50s", "2025-01-01T10:07:20"),
        ("@every 2d", "2025-01-03T10:00"),
        ("R/2024-01-31T08:00:00Z/P1M", "2025-01-31T08:00"),
        ("R3//PT5M", "2025-01-01T10:10"),
        ("rate(5 minutes)", "2025-01-01T10:10"),
        ("rate(1 day)", "2025-01-02T10:00"),
        ("cron(0/15 * * * ? *)", "2025-01-01T10:15"),
        ("cron(0 8 ? * 1 *)", "2025-01-05T08:00"),
        ("cron(0 8 ? * MON-FRI *)", "2025-01-02T08:00"),
        ("cron(0 8 L * ? *)", "2025-01-31T08:00"),
        ("cron(0 8 ? * 6L *)", "2025-01-31T08:00"),
        ("cron(0 8 ? * 3#2 2026)", "2026-01-13T08:00"),
    ] {
        let timetable = Timetable::parse(expression, None).unwrap();
        assert_eq!(
            timetable.next_after(origin, now),
            Some(at(next)),
            "{expression}"
        );
    }
    assert_eq!(times("R2//PT5M", None, "2025-01-01T10:00", 9).len(), 2);
    assert_eq!(times("0 0 30 2 *", None, "2025-01-01T10:00", 1), []);
}

#[test]
fn errors_quote_the_input() {
    for wrong in [
        "",
        "* * * *",
        "61 * * * *",
        "@every 10ms",
        "@every 1mo",
        "@reboot",
        "R/x/PT1M",
        "R//PT0S",
        "cron(0 8 * * *)",
        "cron(0 8 * * * *)",
        "rate(0 days)",
    ] {
        let error = Timetable::parse(wrong, None).unwrap_err();
        assert!(
            error.to_string().contains(wrong) && !error.is_about_zone(),
            "{error}"
        );
    }
    assert!(Timetable::parse_eventbridge("*/5 * * * *").is_err());
    for (expression, zone) in [("@daily", "Mars/Olympus"), ("@every 1h", "UTC")] {
        assert!(
            Timetable::parse(expression, Some(zone))
                .unwrap_err()
                .is_about_zone()
        );
    }
}

#[test]
fn summer_time_neither_drops_nor_repeats_a_run() {
    let berlin = |expression: &str, from: &str| times(expression, Some("Europe/Berlin"), from, 3);
    // The clock jumps from 02:00 to 03:00 at 01:00 UTC.
    assert_eq!(
        berlin("30 2 * * *", "2025-03-29T00:00"),
        ["2025-03-29T01:30", "2025-03-30T01:00", "2025-03-31T00:30"].map(at)
    );
    // It goes back from 03:00 to 02:00 at 01:00 UTC.
    assert_eq!(
        berlin("30 2 * * *", "2025-10-25T00:00"),
        ["2025-10-25T00:30", "2025-10-26T00:30", "2025-10-27T01:30"].map(at)
    );
    for day in ["2025-03-30", "2025-10-26"] {
        let hourly = ["00:30", "01:30", "02:30"].map(|time| at(&format!("{day}T{time}")));
        assert_eq!(berlin("30 * * * *", &format!("{day}T00:00")), hourly);
    }
}

#[test]
fn a_daily_run_happens_on_every_day_of_a_year_in_any_zone() {
    for zone in [
        "America/New_York",
        "America/Santiago",
        "Australia/Lord_Howe",
        "Europe/Dublin",
    ] {
        for (hour, minute) in [(0, 0), (0, 30), (1, 30), (2, 0), (2, 15), (3, 0), (23, 30)] {
            let expression = format!("{minute} {hour} * * *");
            let all = times(&expression, Some(zone), "2025-01-01T12:00", 366);
            for pair in all.windows(2) {
                let hours = pair[1].since(pair[0]).as_secs() / 3600;
                assert!((23..=25).contains(&hours), "{zone} {expression}: {pair:?}");
            }
        }
    }
}

/// Runs a schedule of every 10 s until 200 s, with runs that take `run_secs` and no decisions during
/// `outage`. Returns when the started runs were due, and the number of skipped ones.
fn play(
    overlap: &str,
    missed: &str,
    run_secs: u64,
    outage: std::ops::Range<u64>,
) -> (Vec<u64>, u32) {
    let timetable = Timetable::parse("@every 10s", None).unwrap();
    let schedule = Schedule::new(timetable, Timestamp::ZERO);
    let schedule = schedule.with_policies(overlap.parse().unwrap(), missed.parse().unwrap());
    let schedule = schedule.unwrap();
    let (mut due, mut since, mut started, mut n_skipped) = (schedule.first_due(), None, vec![], 0);
    for now in (0..=200)
        .filter(|now| !outage.contains(now))
        .map(Timestamp::from_secs)
    {
        since = since.filter(|since| now.since(*since).as_secs() < run_secs);
        while let Some(firing) = schedule.advance(&mut due, now, since) {
            assert_eq!(firing.replaces, overlap == "replace" && since.is_some());
            n_skipped += firing.skipped.map_or(0, |skipped| skipped.count);
            if let Some(time) = firing.start {
                started.push(time.since(Timestamp::ZERO).as_secs());
                since = Some(now);
            }
        }
    }
    (started, n_skipped)
}

#[test]
fn a_failover_loses_no_run() {
    for overlap in ["skip", "queue", "replace", "allow"] {
        let all: Vec<u64> = (10..=200).step_by(10).collect();
        assert_eq!(play(overlap, "once", 1, 15..44), (all, 0), "{overlap}");
    }
}

#[test]
fn an_outage_follows_the_policy_for_missed_runs() {
    let recent = (90..=200).step_by(10);
    let with = |early: &[u64]| {
        early
            .iter()
            .copied()
            .chain(recent.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(play("allow", "once", 1, 15..145), (with(&[10, 20]), 6));
    assert_eq!(play("allow", "skip", 1, 15..145), (with(&[10]), 7));
    assert_eq!(
        play("skip", "all", 1, 15..145),
        ((10..=200).step_by(10).collect(), 0)
    );
}

#[test]
fn long_runs_follow_the_policy_for_overlap() {
    assert_eq!(
        play("skip", "once", 15, 0..0),
        ((10..=200).step_by(20).collect(), 10)
    );
    assert_eq!(
        play("queue", "all", 15, 0..0),
        ((10..=130).step_by(10).collect(), 0)
    );
    assert_eq!(play("replace", "once", 15, 0..0).0.len(), 20);
}

#[test]
fn a_long_outage_is_skipped_in_one_decision() {
    let schedule = Schedule::new(
        Timetable::parse("* * * * * *", None).unwrap(),
        Timestamp::ZERO,
    );
    let (mut due, now) = (schedule.first_due(), Timestamp::from_secs(1_000_000_000));
    let firing = schedule.advance(&mut due, now, None).unwrap();
    assert_eq!(firing.skipped.unwrap().count, MISSED_COUNT_MAX);
    assert!(now.since(due.unwrap()) <= MISSED_AFTER);
}
