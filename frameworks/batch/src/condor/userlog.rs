//! `-userlog`: jobs as an event log describes them, without contacting the queue.

use std::collections::BTreeMap;
use std::path::Path;

use allotment_classads::ClassAd;
use allotment_proto::internal::allot::JobView;

use super::event_log::{EventLogReader, ParsedLogEvent, code};
use super::job_filter::JobFilter;
use super::log_state::LoggedJobStatus;
use crate::internal::client::user;
use crate::internal::core::job_ad;

/// The attributes that follow from events, or that HTCondor gives a placeholder.
const ATTRIBUTES: [&str; 30] = [
    "ClusterId",
    "Cmd",
    "CompletionDate",
    "EnteredCurrentStatus",
    "ExitBySignal",
    "ExitCode",
    "ExitSignal",
    "GlobalJobId",
    "HoldReason",
    "HoldReasonCode",
    "HoldReasonSubCode",
    "ImageSize",
    "JobCurrentStartDate",
    "JobPrio",
    "JobStatus",
    "LastRemoteHost",
    "MemoryUsage",
    "MyType",
    "NumJobStarts",
    "Owner",
    "ProcId",
    "QDate",
    "RemoteHost",
    "RemoteSysCpu",
    "RemoteUserCpu",
    "RemoteWallClockTime",
    "RemoveReason",
    "ResidentSetSize",
    "TargetType",
    "UserLog",
];

/// The selected jobs of a log, ordered by cluster and proc.
#[expect(clippy::cast_precision_loss, reason = "seconds")]
pub(super) fn jobs(file: &str, job_filter: &JobFilter) -> anyhow::Result<Vec<(JobView, ClassAd)>> {
    let mut reader = EventLogReader::open(Path::new(file))?;
    let (owner, mut jobs) = (user(), BTreeMap::new());
    while let Some(event) = reader.read()? {
        let Some(proc) = event
            .proc
            .filter(|proc| job_filter.names(event.cluster, *proc))
        else {
            continue;
        };
        let (id, time) = ((event.cluster, proc), event.time().unwrap_or(0) as f64);
        if event.code == code::SUBMITTED {
            jobs.remove(&id);
        }
        let job = jobs.entry(id).or_insert_with(|| JobView {
            cluster: event.cluster,
            proc,
            owner: owner.clone(),
            state: "idle".to_owned(),
            executable: "???".to_owned(),
            log: file.to_owned(),
            submitted_at: time,
            ..JobView::default()
        });
        apply(job, &event, time);
    }
    let names = ATTRIBUTES.map(str::to_owned);
    let jobs = jobs
        .into_values()
        .filter(|job| job_filter.has_state(&job.state));
    let jobs = jobs.map(|job| {
        let ad = job_ad::partial_from_view(&job, job_filter.now as f64, &names);
        (job, ad)
    });
    Ok(jobs
        .filter(|(job, ad)| job_filter.matches(job, ad))
        .collect())
}

fn apply(job: &mut JobView, event: &ParsedLogEvent, time: f64) {
    if job.ended_at.is_some() {
        return;
    }
    if let Some(status) = LoggedJobStatus::after(event) {
        job.state = match status {
            LoggedJobStatus::Idle => "idle",
            LoggedJobStatus::Running | LoggedJobStatus::Suspended => "running",
            LoggedJobStatus::Held => "held",
            LoggedJobStatus::Completed => "completed",
            LoggedJobStatus::Removed => "removed",
        }
        .to_owned();
        job.since = time;
        job.ended_at = (!status.is_active()).then_some(time);
    }
    let reason = || event.text.lines().nth(1).map(|line| line.trim().to_owned());
    match event.code {
        code::EXECUTING => {
            job.starts += 1;
            job.started_at = Some(time);
            let slot = event.after("SlotName: ").and_then(|s| s.split_once('@'));
            job.host = slot.map(|(_, host)| host.to_owned());
        }
        code::IMAGE_SIZE => {
            let mut lines = event.text.lines();
            let line = lines.find(|line| line.contains("ResidentSetSize"));
            let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
            job.max_rss_bytes = job.max_rss_bytes.max(kib.map(|n| n.saturating_mul(1024)));
        }
        code::TERMINATED => {
            job.exit_code = event.number("(return value ");
            job.exit_signal = event.number("(signal ");
            job.user_cpu_seconds = event.after("Usr ").and_then(cpu_seconds);
            job.system_cpu_seconds = event.after(", Sys ").and_then(cpu_seconds);
        }
        code::HELD => {
            job.reason = reason();
            job.hold_code = event.number("\n\tCode ");
            job.hold_subcode = event.number(" Subcode ");
        }
        code::ABORTED => job.reason = reason(),
        _ => {}
    }
}

/// Reads days and a time of day, such as `1 02:03:04`, at the start of `text`.
fn cpu_seconds(text: &str) -> Option<f64> {
    let parts = text
        .split([' ', ':', ','])
        .zip([86_400.0, 3600.0, 60.0, 1.0]);
    parts
        .map(|(n, unit)| Some(n.parse::<f64>().ok()? * unit))
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_fill_in_a_job() {
        let log = "001 (1.0.0) t Job executing on host: <h:1>\n\tSlotName: slot1@n1\n...\n\
                   012 (1.0.0) t Job was held.\n\tno file\n\tCode 13 Subcode 2\n...\n\
                   005 (1.0.0) t Job terminated.\n\t(0) Abnormal termination (signal 9)\n\
                   \t\tUsr 1 00:01:02, Sys 0 00:00:03  -  Run Remote Usage\n...\n";
        let (mut reader, mut job) = (EventLogReader::new(log.as_bytes()), JobView::default());
        while let Some(event) = reader.read().unwrap() {
            apply(&mut job, &event, 5.0);
        }
        assert_eq!((&*job.state, job.host()), ("completed", "n1"));
        assert_eq!(
            (job.reason(), job.hold_code, job.hold_subcode),
            ("no file", Some(13), Some(2))
        );
        assert_eq!((job.exit_code, job.exit_signal), (None, Some(9)));
        assert_eq!(job.user_cpu_seconds, Some(86_462.0));
    }
}
