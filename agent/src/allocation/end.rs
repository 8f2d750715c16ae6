//! When the batch job that contains the agent ends.

use std::time::Duration;

use allotment_types::Timestamp;

use super::{AllocationFactSource, JOB_AD, MACHINE_AD, SqueueError};

/// The agent leaves this long before its job ends, to have output collected. A short job loses a
/// fifth of its time instead.
const MARGIN: Duration = Duration::from_secs(60);

/// The end of the job and the name of its batch system, where variables or ClassAds state it.
pub(super) fn batch_job_end(
    facts: &impl AllocationFactSource,
    now: Timestamp,
) -> Option<(Timestamp, &'static str)> {
    if facts.is_slurm_job() {
        // Set since Slurm 23.02.
        let end = facts.number("SLURM_JOB_END_TIME")?;
        return Some((Timestamp::from_secs(end), "Slurm"));
    }
    let start = facts.ad_number(JOB_AD, "JobCurrentStartDate");
    let start = start.map_or(now, Timestamp::from_secs);
    // `MaxRuntime` is a convention of sites, and `GLIDEIN_ToDie` one of GlideinWMS.
    let durations = ["AllowedJobDuration", "AllowedExecuteDuration", "MaxRuntime"];
    let durations = durations.map(|name| facts.ad_number(JOB_AD, name).filter(|secs| *secs > 0));
    let ends = durations.into_iter().flatten();
    let ends = ends.map(|secs| start + Duration::from_secs(secs));
    let slot_end = facts.ad_number(MACHINE_AD, "GLIDEIN_ToDie");
    let end = ends.chain(slot_end.map(Timestamp::from_secs)).min()?;
    Some((end, "HTCondor"))
}

/// Reads the `[days-][hours:]minutes:seconds` of `squeue --format=%L`.
pub(super) fn parse_time_left(printed: &str) -> Result<Option<Duration>, SqueueError> {
    let text = printed.lines().next().unwrap_or_default().trim();
    if ["UNLIMITED", "NOT_SET"].contains(&text) {
        return Ok(None);
    }
    let parts: Result<Vec<u32>, _> = text.rsplit(['-', ':']).map(str::parse).collect();
    let parts = parts.ok().filter(|parts| (2..=4).contains(&parts.len()));
    let parts = parts.ok_or_else(|| SqueueError::Output {
        text: text.to_owned(),
    })?;
    let units = parts.into_iter().zip([1, 60, 3600, 86_400]);
    let secs = units.map(|(n, unit)| u64::from(n) * unit).sum();
    Ok(Some(Duration::from_secs(secs)))
}

/// The earlier of the configured lifetime and the job's end less the margin, with its origin.
pub(super) fn earliest(
    started: Timestamp,
    lifetime: Option<Duration>,
    job_end: Option<(Timestamp, &str)>,
) -> Option<(Timestamp, String)> {
    let configured = lifetime.map(|lifetime| (started + lifetime, "--lifetime".to_owned()));
    let job_deadline = job_end.map(|(end, system)| {
        let margin = MARGIN.min(end.since(started) / 5);
        (end - margin, format!("the time limit of its {system} job"))
    });
    configured.into_iter().chain(job_deadline).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(secs: u64) -> Timestamp {
        Timestamp::from_secs(secs)
    }

    #[test]
    fn slurm_counts_only_on_a_node_of_the_job() {
        let end = ("SLURM_JOB_END_TIME", "5000");
        assert_eq!(batch_job_end(&[end], at(0)), None);
        let inside = [end, ("SLURM_CPUS_ON_NODE", "2")];
        assert_eq!(batch_job_end(&inside, at(0)), Some((at(5000), "Slurm")));
    }

    #[test]
    fn htcondor_ends_with_the_job_or_its_slot() {
        let end = |job, slot| {
            let facts = [
                (JOB_AD, "/j"),
                (MACHINE_AD, "/m"),
                ("/j", job),
                ("/m", slot),
            ];
            batch_job_end(&facts, at(150)).map(|(end, _)| end)
        };
        let job = "JobCurrentStartDate = 100\nAllowedJobDuration = 600\n";
        assert_eq!(end(job, ""), Some(at(700)));
        assert_eq!(end(job, "GLIDEIN_ToDie = 400"), Some(at(400)));
        assert_eq!(end("maxruntime = 50", ""), Some(at(200)));
        assert_eq!(end("MaxRuntime = 2 * Hours", "Cpus = 1"), None);
    }

    #[test]
    fn every_form_of_squeue_is_read() {
        let secs = |text| parse_time_left(text).map(|left| left.map(|left| left.as_secs()));
        assert_eq!(secs("4:59\n").unwrap(), Some(299));
        assert_eq!(secs("1:00:00\n0:01\n").unwrap(), Some(3600));
        assert_eq!(secs("2-00:00:01").unwrap(), Some(172_801));
        assert_eq!(secs("UNLIMITED\n").unwrap(), None);
        for wrong in ["", "INVALID", "7", "1:2:3:4:5"] {
            assert!(secs(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_earlier_end_wins_and_only_a_job_gets_a_margin() {
        let end = |lifetime: Option<u64>, job: Option<u64>| {
            let lifetime = lifetime.map(Duration::from_secs);
            earliest(at(0), lifetime, job.map(|end| (at(end), "Slurm"))).map(|(end, _)| end)
        };
        assert_eq!(end(None, None), None);
        assert_eq!(end(Some(100), Some(3600)), Some(at(100)));
        assert_eq!(end(Some(3590), Some(3600)), Some(at(3540)));
        assert_eq!(end(None, Some(60)), Some(at(48)));
    }
}
