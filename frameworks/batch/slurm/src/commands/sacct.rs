//! `sacct`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::rc::Rc;

use allotment_batch::summary::{JobReference, SummaryRequest};
use allotment_security::accounts::current_user;

use super::squeue::{owners, retain_matching};
use crate::args::{Options, OptionsEnd, own_variable};
use crate::listing::account_fields::{self, AccountingRecord, JobPart};
use crate::listing::format::{Column, Format};
use crate::listing::jobs::{self, JobRecord};
use crate::step_records::StepRecord;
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

/// The steps of jobs, by their ids, of which only those are asked for.
type NamedSteps = BTreeMap<u32, BTreeSet<String>>;

/// The jobs and steps of `--jobs`.
fn read_ids(options: &Options) -> Result<(Vec<JobReference>, NamedSteps), SlurmError> {
    let (mut all, mut steps, mut whole) = (Vec::new(), NamedSteps::new(), BTreeSet::new());
    let lists = options.given.iter().filter(|(name, _)| *name == "jobs");
    let is_step = |step: &str| ["batch", "extern"].contains(&step) || step.parse::<u32>().is_ok();
    for text in lists.flat_map(|(_, list)| values::split_jobs(list)) {
        let (jobs, step) = values::jobs(text)
            .filter(|it| it.1.is_none_or(is_step))
            .ok_or_else(|| {
                SlurmError::Rejected(format!(
                    "Bad job/step specified: {text}; use 12, 12_3, 12.0 or 12.batch"
                ))
            })?;
        for job in &jobs {
            match step {
                Some(step) => steps.entry(job.id).or_default().insert(step.to_owned()),
                None => whole.insert(job.id),
            };
        }
        all.extend(jobs);
    }
    steps.retain(|id, _| !whole.contains(id));
    Ok((all, steps))
}

fn with_steps((job, steps): (&JobRecord, Vec<StepRecord>)) -> serde_json::Value {
    let steps = steps.iter().map(|step| {
        let hosts = step.node_numbers().filter_map(|it| job.row.hosts.get(it));
        let usage = step.total_usage();
        serde_json::json!({
            "id": step.id,
            "name": step.name,
            "nodes": crate::hostlist::compress(&Vec::from_iter(hosts)),
            "tasks": step.tasks,
            "cpus": step.cpus,
            "start_time": step.start,
            "end_time": step.end.map(|it| it.0).or(job.row.end),
            "exit_code": step.end.map(|it| it.1.exit.shell_code()),
            "cpu_milliseconds": usage.map(|it| it.cpu[0].saturating_add(it.cpu[1])),
            "max_rss_kib": usage.map(|it| it.rss),
        })
    });
    let mut json = job.to_json();
    json["steps"] = steps.collect();
    json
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
    let (format, (ids, named_steps)) = (read_format(&options)?, read_ids(&options)?);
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
    let mut batch = pool.connect_for_retries().await?;
    let mut jobs = jobs::list(&*pool, &mut batch, request).await?;
    jobs.retain(|job| period.contains(job));
    retain_matching(&mut jobs, &options)?;
    if options.has("array") {
        jobs = jobs.into_iter().flat_map(JobRecord::split).collect();
    }
    if options.has("json") {
        let steps = jobs::steps(&batch, &jobs).await?;
        let jobs = Vec::from_iter(jobs.iter().zip(steps).map(with_steps));
        let text = serde_json::json!({ "jobs": jobs }).to_string();
        return invocation.output.line(&text).map(|()| 0);
    }
    let mut records = Vec::new();
    let needs_steps =
        |it: &Column<_>| it.field.1.ends_with("CPU") || it.field.1 == "DerivedExitCode";
    let lists_steps = !options.has("allocations");
    let mut steps = match lists_steps || format.columns.iter().any(needs_steps) {
        true => jobs::steps(&batch, &jobs).await?.into_iter(),
        false => Vec::new().into_iter(),
    };
    for job in jobs {
        let steps: Rc<[_]> = steps.next().unwrap_or_default().into();
        let has_script = job.started().is_some() && !job.settings().is_allocation;
        let parts = has_script.then_some(JobPart::Script).into_iter();
        let parts = parts.chain((0..steps.len()).map(JobPart::Step));
        let parts = [JobPart::Whole]
            .into_iter()
            .chain(parts.filter(|_| lists_steps));
        let named = (named_steps.get(&job.raw_id())).or_else(|| named_steps.get(&job.cluster().id));
        let own = parts.map(|part| AccountingRecord {
            job: job.clone(),
            steps: steps.clone(),
            part,
            unit,
        });
        records.extend(own.filter(|record| {
            named.is_none_or(|named| record.step_id().is_some_and(|id| named.contains(&id)))
        }));
    }
    let mut start = String::new();
    if !options.has("noheader") {
        let cut = |it: &Column<_>| match it.width {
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
