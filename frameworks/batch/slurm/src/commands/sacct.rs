//! `sacct`.

use std::collections::BTreeSet;
use std::ffi::OsString;

use allotment_batch::summary::{JobReference, SummaryRequest};
use allotment_security::accounts::current_user;

use super::squeue::{owners, print_json, retain_matching};
use crate::args::{Options, OptionsEnd, own_variable};
use crate::listing::account_fields::{self, AccountingRecord};
use crate::listing::format::Format;
use crate::listing::jobs::{self, JobRecord};
use crate::times::{self, Tense};
use crate::{Invocation, SlurmError, values};

const OPTIONS: &str = "accounts|A= allclusters|L allocations|X allusers|a array brief|b cluster= \
    clusters|M= delimiter= duplicates|D endtime|E= fields= format|o= help|h helpformat|e jobs|j= json \
    local long|l name= noconvert nodelist|N= noheader|n parsable|p parsable2|P partition|r= qos|q= \
    starttime|S= state|s= uid= units= user|u= verbose|v wckeys|W=";
const DEFAULT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF: &str = "JobID,State,ExitCode";
const LONG: &str = "JobID,JobIDRaw,JobName,Partition,MaxVMSize,MaxRSS,AveRSS,AveCPU,NTasks,AllocCPUS,\
    Elapsed,State,ExitCode,ReqMem,ReqTRES,AllocTRES";

/// The period and the states that are asked for.
struct Period {
    start: u64,
    end: u64,
    states: BTreeSet<&'static str>,
}

impl Period {
    fn read(options: &Options, has_ids: bool) -> Result<Self, SlurmError> {
        let now = times::now();
        let time = |name| {
            let expected = "a time such as 08:00, now-2days or 2027-01-31T08:00";
            options.value(name, expected, |text| {
                times::parse_time(text, now, Tense::Past)
            })
        };
        let states = jobs::parse_states(&options.list(&["state"]))?;
        let (start, end) = (time("starttime")?, time("endtime")?);
        let is_instant = !states.is_empty() && !has_ids;
        let default_start = match (has_ids, is_instant) {
            (true, _) => 0,
            (_, true) => end.unwrap_or(now),
            _ => times::parse_time("today", now, Tense::Past).unwrap_or(0),
        };
        // A job may be submitted by a clock that is ahead of this one.
        let end = end
            .or_else(|| start.filter(|_| is_instant))
            .filter(|end| *end != now);
        Ok(Self {
            start: start.unwrap_or(default_start),
            end: end.unwrap_or(u64::MAX),
            states,
        })
    }

    /// Whether a job was in one of the states, or in any, during the period.
    fn contains(&self, job: &JobRecord) -> bool {
        let overlaps =
            |from: u64, to: Option<u64>| from <= self.end && to.is_none_or(|to| to >= self.start);
        let (submitted, end) = (job.cluster().submitted, job.row.end);
        let is_asked = |state| self.states.contains(state);
        (self.states.is_empty() && overlaps(submitted, end))
            || (is_asked("PENDING") && overlaps(submitted, job.started().or(end)))
            || (is_asked("RUNNING") && job.started().is_some_and(|start| overlaps(start, end)))
            || (is_asked(job.state().0) && end.is_some_and(|end| overlaps(end, Some(end))))
    }
}

fn read_format(options: &Options) -> Result<Format<AccountingRecord>, SlurmError> {
    let preset = [("brief", BRIEF), ("long", LONG)]
        .into_iter()
        .filter(|it| options.has(it.0));
    let mut items = Vec::from_iter(preset.flat_map(|it| it.1.split(',')).map(str::to_owned));
    items.extend(options.list(&["format", "fields"]));
    if items.is_empty() {
        let list = own_variable("SACCT_FORMAT").unwrap_or_else(|| DEFAULT.to_owned());
        items.extend(list.split(',').map(str::to_owned));
    }
    let mut columns = Vec::new();
    for item in items.iter().flat_map(|item| item.split_whitespace()) {
        columns.extend(account_fields::columns(item)?);
    }
    if let Some(mode) = options.last_of(&["parsable", "parsable2"]) {
        for column in &mut columns {
            (column.width, column.suffix) = (0, options.get("delimiter").unwrap_or("|").to_owned());
        }
        columns
            .last_mut()
            .filter(|_| mode == "parsable2")
            .into_iter()
            .for_each(|it| it.suffix.clear());
    }
    Ok(Format::new(columns, "+"))
}

/// The jobs of `--jobs`, and the ids of those of which only a step is asked for.
fn read_ids(options: &Options) -> Result<(Vec<JobReference>, BTreeSet<u32>), SlurmError> {
    let (mut all, mut steps_only) = (Vec::new(), BTreeSet::new());
    let lists = options.given.iter().filter(|(name, _)| *name == "jobs");
    for text in lists.flat_map(|(_, list)| values::split_jobs(list)) {
        let (jobs, step) = values::jobs(text)
            .filter(|it| it.1.is_none_or(|step| step == "batch"))
            .ok_or_else(|| {
                SlurmError::Rejected(format!(
                    "Bad job/step specified: {text}; use 12, 12_3 or 12.batch, because numbered steps \
                     are not recorded"
                ))
            })?;
        steps_only.extend(jobs.iter().filter(|_| step.is_some()).map(|job| job.id));
        all.extend(jobs);
    }
    Ok((all, steps_only))
}

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    if options.has("helpformat") {
        return invocation
            .output
            .line(&Vec::from_iter(account_fields::names()).join("\n"))
            .map(|()| 0);
    }
    if let Some(word) = options.words()?.first() {
        return Err(SlurmError::Usage(format!("Unknown arguments: {word}")).into());
    }
    options.check_cluster()?;
    let (format, (ids, steps_only)) = (read_format(&options)?, read_ids(&options)?);
    let period = Period::read(&options, !ids.is_empty())?;
    let unit = options.value("units", "K, M, G, T or P", |text| {
        text.to_ascii_uppercase()
            .chars()
            .next()
            .filter(|unit| "KMGTP".contains(*unit))
    })?;
    let mut owners = owners(&options);
    if owners.is_empty()
        && ids.is_empty()
        && !options.has("allusers")
        && !nix::unistd::getuid().is_root()
    {
        owners.push(current_user());
    }
    let request = SummaryRequest {
        owners,
        names: options.list(&["name"]),
        ended_since: Some(period.start),
        ..jobs::named(ids)
    };
    let pool = invocation.pool()?;
    let mut jobs = jobs::list(&*pool, &mut pool.connect_for_retries().await?, request).await?;
    jobs.retain(|job| period.contains(job));
    retain_matching(&mut jobs, &options)?;
    if options.has("array") {
        jobs = jobs.into_iter().flat_map(JobRecord::split).collect();
    }
    if options.has("json") {
        return print_json(invocation, &jobs).map(|()| 0);
    }
    let mut records = Vec::new();
    for job in jobs {
        let has_step =
            job.started().is_some() && !options.has("allocations") && !job.settings().is_allocation;
        let has_job =
            !steps_only.contains(&job.cluster().id) && !steps_only.contains(&job.raw_id());
        let kinds = [has_job.then_some(false), has_step.then_some(true)]
            .into_iter()
            .flatten();
        records.extend(kinds.map(|is_step| AccountingRecord {
            job: job.clone(),
            is_step,
            unit,
        }));
    }
    let mut start = String::new();
    if !options.has("noheader") {
        let cut = |it: &crate::listing::format::Column<_>| match it.width {
            0 => it.field.2.to_owned(),
            width => format!("{:.width$}", it.field.2),
        };
        format.line(&mut start, format.columns.iter().map(cut));
        if options.last_of(&["parsable", "parsable2"]).is_none() {
            format.line(
                &mut start,
                format.columns.iter().map(|it| "-".repeat(it.width)),
            );
        }
    }
    format.print(invocation.output, start, &records).map(|()| 0)
}
