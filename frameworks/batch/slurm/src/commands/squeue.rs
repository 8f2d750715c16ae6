//! `squeue`.

use std::collections::BTreeSet;
use std::ffi::OsString;

use allotment_batch::condor::CondorPool;
use allotment_batch::summary::SummaryRequest;
use allotment_security::accounts::current_user;

use crate::args::{Options, OptionsEnd, own_variable};
use crate::listing::format::{self, Format};
use crate::listing::jobs::{self, JobRecord};
use crate::listing::queue_fields::{FIELDS, WITHOUT_DETAILS};
use crate::listing::{estimates, nodes};
use crate::{Invocation, SlurmError, hostlist, times};

const OPTIONS: &str = "account|A= all|a array|r cluster= clusters|M= federation Format|O= format|o= \
    hide iterate|i= job= jobs|j? json local long|l me name|n= noconvert noheader|h node= nodelist|w= \
    nodes= partition|p= partitions= priority|P qos|q= sibling sort|S= start state= states|t= user|u= \
    users= verbose|v";
const VARIABLES: &str = "SQUEUE_ACCOUNT=account SQUEUE_ARRAY=array SQUEUE_NAMES=name \
    SQUEUE_PARTITION=partition SQUEUE_QOS=qos SQUEUE_SORT=sort SQUEUE_STATES=states SQUEUE_USERS=user";
const DEFAULT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const UNFINISHED: [&str; 3] = ["PENDING", "RUNNING", "COMPLETING"];
/// How long a finished job is listed: Slurm's default `MinJobAge`.
pub(super) const MIN_JOB_AGE: u64 = 300;

pub(super) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let mut options = Options::parse(arguments, &[OPTIONS], OptionsEnd::Dashes)?;
    if invocation.answers_itself(&options, &[OPTIONS])? {
        return Ok(0);
    }
    options.add_defaults(VARIABLES, own_variable);
    options.check_cluster()?;
    let interval = options.count("iterate")?;
    loop {
        list(invocation, &options).await?;
        let Some(seconds) = interval else {
            return Ok(0);
        };
        invocation.output.line("")?;
        tokio::time::sleep(std::time::Duration::from_secs(seconds.into())).await;
    }
}

fn read_format(options: &Options) -> Result<Format<JobRecord>, SlurmError> {
    let (short, long) = (
        own_variable("SQUEUE_FORMAT"),
        own_variable("SQUEUE_FORMAT2"),
    );
    match (options.get("format"), options.get("Format")) {
        (Some(text), _) => Format::short(text, FIELDS),
        (_, Some(text)) => Format::long(text, FIELDS),
        _ if options.has("start") => Format::short(START, FIELDS),
        _ if options.has("long") => Format::short(LONG, FIELDS),
        _ => match (short, long) {
            (None, Some(text)) => Format::long(&text, FIELDS),
            (text, _) => Format::short(text.as_deref().unwrap_or(DEFAULT), FIELDS),
        },
    }
}

/// The filters that `squeue`, `sacct` and `scancel` share.
pub(super) fn retain_matching(
    records: &mut Vec<JobRecord>,
    options: &Options,
) -> Result<(), SlurmError> {
    let mut retain = |names: &[&str], value: fn(&JobRecord) -> String| {
        let wanted = options.list(names);
        if !wanted.is_empty() {
            records.retain(|job| {
                value(job)
                    .split(',')
                    .any(|it| wanted.iter().any(|w| w == it))
            });
        }
    };
    retain(&["account", "accounts"], |job| {
        job.cluster().account.clone().unwrap_or_default()
    });
    retain(&["partition", "partitions"], |job| {
        job.partition().to_owned()
    });
    retain(&["qos"], |job| job.label("qos", "normal"));
    retain(&["wckey", "wckeys"], |job| job.label("wckey", ""));
    if let Some(name) = options.last_of(&["node", "nodelist", "nodes"]) {
        let hosts = options
            .value(name, "a list such as n[1-3],m", hostlist::expand)?
            .unwrap_or_default();
        let is_named =
            |agent: &String| hosts.iter().any(|host| hostlist::is_same_host(host, agent));
        records.retain(|job| job.row.hosts.iter().any(is_named));
    }
    Ok(())
}

/// The owners that `--user` and `--me` select.
pub(super) fn owners(options: &Options) -> Vec<String> {
    let mut owners = jobs::user_names(options.list(&["user", "users", "uid"]));
    owners.extend(options.has("me").then(current_user));
    owners
}

pub(super) fn print_json(invocation: &Invocation<'_>, records: &[JobRecord]) -> anyhow::Result<()> {
    let jobs = Vec::from_iter(records.iter().map(JobRecord::to_json));
    invocation
        .output
        .line(&serde_json::json!({ "jobs": jobs }).to_string())
}

async fn add_estimates(pool: &dyn CondorPool, records: &mut [JobRecord]) -> anyhow::Result<()> {
    let request = SummaryRequest {
        ended_since: None,
        ..jobs::named(Vec::new())
    };
    let all = jobs::list(pool, &mut pool.connect_for_retries().await?, request).await?;
    let mut estimates = estimates::estimate(&all, &nodes::list(pool).await?.1, times::now());
    for job in records.iter_mut().filter(|it| it.started().is_none()) {
        let key = (
            job.cluster().id,
            job.row.indices.first().copied().unwrap_or(0),
        );
        if let Some((start, hosts)) = estimates.remove(&key) {
            (job.row.start, job.expected_hosts) = (Some(start), hosts);
        }
    }
    Ok(())
}

async fn list(invocation: &Invocation<'_>, options: &Options) -> anyhow::Result<()> {
    let (format, words) = (read_format(options)?, options.words()?);
    if let Some(word) = words.first().filter(|_| !options.has("jobs")) {
        return Err(SlurmError::Usage(format!("Unrecognized option: {word}")).into());
    }
    let ids = options
        .given
        .iter()
        .filter(|(name, _)| ["job", "jobs"].contains(name));
    let ids = jobs::parse_ids(ids.map(|it| &it.1).chain(&words).map(String::as_str))?;
    let mut states = jobs::parse_states(&options.list(&["state", "states"]))?;
    if states.is_empty() {
        states = BTreeSet::from_iter(UNFINISHED.into_iter().take(if options.has("start") {
            1
        } else {
            3
        }));
    }
    let lists_ended = states.iter().any(|state| !UNFINISHED.contains(state));
    let is_brief = format
        .columns
        .iter()
        .all(|it| WITHOUT_DETAILS.contains(it.field.0));
    let is_single = ids.len() == 1;
    let request = SummaryRequest {
        ended_since: match ids.is_empty() {
            true => lists_ended.then(|| times::now() - MIN_JOB_AGE),
            false => (lists_ended || is_single).then_some(0),
        },
        jobs: ids,
        owners: owners(options),
        names: options.list(&["name"]),
        unfinished: true,
        details: !is_brief || options.last_of(&["json", "qos", "sort"]).is_some(),
        site: false,
    };
    let must_exist = is_single && request.owners.is_empty() && request.names.is_empty();
    let pool = invocation.pool()?;
    let mut records =
        jobs::list_with_completing(&*pool, &mut pool.connect_for_retries().await?, request).await?;
    if must_exist && records.is_empty() {
        return Err(
            SlurmError::Verbatim("slurm_load_jobs error: Invalid job id specified".into()).into(),
        );
    }
    records.retain(|job| states.contains(job.state().0));
    retain_matching(&mut records, options)?;
    if options.has("array") {
        records = records.into_iter().flat_map(JobRecord::split).collect();
    }
    if options.has("start") {
        add_estimates(&*pool, &mut records).await?;
    }
    let order = |job: &JobRecord| (job.state().1, -job.priority());
    records.sort_by(|a, b| (a.partition(), order(a)).cmp(&(b.partition(), order(b))));
    let default_sort = options.has("start").then_some("S");
    format::sort(
        &mut records,
        options.get("sort").or(default_sort).unwrap_or_default(),
        FIELDS,
    )?;
    if options.has("json") {
        return print_json(invocation, &records);
    }
    let mut start = String::new();
    if !options.has("noheader") {
        start.extend(
            options
                .last_of(&["long", "iterate"])
                .map(|_| times::heading()),
        );
        let cluster = options.last_of(&["cluster", "clusters"]);
        start.extend(cluster.map(|_| format!("CLUSTER: {}\n", crate::CLUSTER_NAME)));
        start += &format.header();
    }
    format.print(invocation.output, start, &records)
}
