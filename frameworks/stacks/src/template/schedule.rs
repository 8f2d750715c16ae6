//! A job with a schedule.

use allotment_batch::schedule_api::check_name;
use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::schedule::{Schedule, Timetable};
use serde_json::json;

use super::context::TemplateContext;
use super::fields::TemplateFields;
use crate::{StackJob, StackResourceKind, StackSchedule, placeholder};

/// Reads the properties that only a job with a schedule has.
pub(super) fn read(f: &mut TemplateFields<'_>, schedule: &str, job: StackJob) -> StackSchedule {
    StackSchedule {
        schedule: schedule.trim().to_owned(),
        time_zone: f.text("time_zone"),
        overlap: f
            .one_of("overlap", &["skip", "queue", "replace", "allow"])
            .map(str::to_owned),
        missed: f
            .one_of("missed", &["once", "all", "skip"])
            .map(str::to_owned),
        job,
    }
}

fn problem(name: &str, it: &StackSchedule) -> Option<String> {
    if it.job.submit.is_some() {
        return Some(
            "a submit file cannot be repeated; use `command`, or the file's cron_* commands"
                .to_owned(),
        );
    }
    if let Err(error) = check_name(name) {
        return Some(error.to_string());
    }
    // The queue checks values that are known only during the apply.
    if !placeholder::all(&json!([it.schedule, it.time_zone])).is_empty() {
        return None;
    }
    let timetable = match Timetable::parse(&it.schedule, it.time_zone.as_deref()) {
        Ok(timetable) => timetable,
        Err(error) => return Some(error.to_string()),
    };
    let overlap = it.overlap.as_ref().and_then(|text| text.parse().ok());
    let missed = it.missed.as_ref().and_then(|text| text.parse().ok());
    let schedule = Schedule::new(timetable, Timestamp::default());
    let error = schedule
        .with_policies(overlap.unwrap_or_default(), missed.unwrap_or_default())
        .err();
    error.map(|error| error.to_string())
}

pub(super) fn create(cx: &TemplateContext, line: usize, name: String, schedule: &StackSchedule) {
    if let Some(problem) = problem(&name, schedule) {
        cx.refuse(line, format!("schedule: {problem}"));
    }
    cx.create(StackResourceKind::Schedule, name, json!(schedule));
}
