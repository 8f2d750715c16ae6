//! `condor_status`: the agents as machines.

use std::collections::BTreeMap;
use std::process::ExitCode;

use allotment_classads::{AdEnvironment, AdExpression, AdValue, ClassAd};
use allotment_proto::internal::allot::{AgentView, ListClustersRequest, ResourcesView};
use allotment_types::Resources;
use jiff::Timestamp;

use super::args::{CondorArgs, OptionArity};
use super::print::{self, AdPrinter};
use super::tables::format_duration;
use super::{CondorPool, hostname};
use crate::internal::client::CommandOutput;
use crate::internal::client::QueueCalls as _;
use crate::internal::core::{machine, scalar};

/// The options of `condor_status`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("constraint", OptionArity::Words(1)),
    ("compact", OptionArity::Nothing),
    ("total", OptionArity::Nothing),
    ("avail", OptionArity::Nothing),
    ("claimed", OptionArity::Nothing),
    ("any", OptionArity::Nothing),
    ("available", OptionArity::Nothing),
    ("startd", OptionArity::Nothing),
    ("wide", OptionArity::Nothing),
    ("schedd", OptionArity::Nothing),
    ("submitters", OptionArity::Nothing),
];

fn resources(view: &ResourcesView) -> Resources {
    let scalars = view.scalars.iter();
    let scalars = scalars.map(|scalar| format!("{}:{}", scalar.name, scalar.value));
    let text: Vec<String> = scalars.collect();
    text.join(";").parse().unwrap_or_default()
}

/// With `is_remainder` it describes what is free, as HTCondor's partitionable slot does.
fn machine_ad(agent: &AgentView, is_remainder: bool) -> ClassAd {
    let attributes = agent.attributes.iter();
    let attributes = attributes.filter_map(|attribute| attribute.split_once(':'));
    let attributes = attributes.map(|(name, value)| (name.to_owned(), scalar(value.trim())));
    let mut names = agent
        .attributes
        .iter()
        .filter_map(|pair| pair.split_once(':'));
    let is_relayed = names.any(|(name, _)| name == allotment_proto::pools::RELAY);
    let is_local = (agent.url.contains("//127.") && !is_relayed) || agent.hostname == hostname();
    let total = resources(&agent.total);
    let free = resources(&agent.free).plus(&resources(&agent.offered));
    let available = if is_remainder { &free } else { &total };
    let has_room = is_remainder && free.cpus().whole() > 0 && free.mem().whole() > 0;
    let mut ad = machine((&agent.hostname, is_local), (available, &total), attributes);
    let (state, activity) = match (agent.activity.as_deref(), agent.tasks_live) {
        (Some(_), _) if agent.activity.as_deref() != Some("active") => ("Drained", "Retiring"),
        (_, 0) => ("Unclaimed", "Idle"),
        _ if has_room => ("Unclaimed", "Idle"),
        _ => ("Claimed", "Busy"),
    };
    let mut put = |name: &str, value: AdValue| ad.insert(name, AdExpression::Literal(value));
    put("State", AdValue::Text(state.into()));
    put("Activity", AdValue::Text(activity.into()));
    put("LoadAvg", AdValue::Real(0.0));
    #[expect(clippy::cast_possible_truncation, reason = "seconds")]
    put("EnteredCurrentActivity", AdValue::Int(agent.since as i64));
    put("MyAddress", AdValue::Text(agent.url.as_str().into()));
    ad
}

/// Ads with the job counts of the queue, or of each submitter if `by_owner` is set.
async fn queue_ads(ctx: &dyn CondorPool, by_owner: bool) -> anyhow::Result<Vec<ClassAd>> {
    let (batch, host) = (ctx.connect().await?, hostname());
    let answer = batch.queue().list_clusters(ListClustersRequest {}).await;
    let mut counts: BTreeMap<String, [u32; 3]> = (!by_owner)
        .then(|| (host.clone(), [0; 3]))
        .into_iter()
        .collect();
    for cluster in answer
        .map_err(|s| batch.call_error(&s))?
        .into_inner()
        .clusters
    {
        let [running, idle, held] = counts
            .entry(if by_owner {
                cluster.owner.clone()
            } else {
                host.clone()
            })
            .or_default();
        *running += cluster.running;
        *idle += cluster.idle.saturating_sub(cluster.unmaterialized());
        *held += cluster.held;
    }
    let address = format!("<{}>", super::config_val::address(&batch.url));
    let version = super::version();
    let ads = counts.into_iter().map(|(name, counts)| {
        let mut ad = ClassAd::default();
        for (name, text) in [
            ("MyType", if by_owner { "Submitter" } else { "Scheduler" }),
            ("Name", &name),
            ("Machine", &host),
            ("MyAddress", &address),
            ("CondorVersion", version.lines().next().unwrap_or_default()),
        ] {
            ad.insert(name, AdExpression::Literal(AdValue::Text(text.into())));
        }
        for (state, count) in ["Running", "Idle", "Held"].into_iter().zip(counts) {
            for name in [format!("{state}Jobs"), format!("Total{state}Jobs")] {
                ad.insert(&name, AdExpression::Literal(AdValue::Int(count.into())));
            }
        }
        ad
    });
    Ok(ads.collect())
}

pub(super) async fn list(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let constraint = print::constraint(args)?;
    let now = Timestamp::now().as_second();
    let environment = AdEnvironment {
        now,
        ..AdEnvironment::default()
    };
    let lists_queue = args.has_option("schedd") || args.has_option("submitters");
    let lists_available = args.has_option("avail") || args.has_option("available");
    let ads = if lists_queue {
        queue_ads(ctx, args.has_option("submitters")).await?
    } else {
        let agents = ctx.agents().await?;
        agents
            .iter()
            .filter(|agent| agent.state == "registered")
            .map(|agent| machine_ad(agent, lists_available))
            .collect()
    };
    let text = |ad: &ClassAd, name: &str| match ad.get(name) {
        Some(AdExpression::Literal(AdValue::Text(text))) => text.to_string(),
        Some(other) => other.to_string(),
        None => String::new(),
    };
    let mut ads: Vec<ClassAd> = ads
        .into_iter()
        .filter(|ad| {
            let holds = |constraint: &AdExpression| {
                let value = constraint.evaluate(ad, None, &environment);
                value.as_bool() == Some(true)
            };
            let state = text(ad, "State");
            let is_named =
                |word: &String| text(ad, "Machine") == *word || text(ad, "Name") == *word;
            constraint.as_ref().is_none_or(holds)
                && (!lists_available || state == "Unclaimed")
                && (!args.has_option("claimed") || state == "Claimed")
                && (args.positional.is_empty() || args.positional.iter().any(is_named))
        })
        .collect();
    ads.truncate(args.number("limit")?.unwrap_or(usize::MAX));
    if let Some(mut printer) = AdPrinter::from_args(args, now) {
        printer.print(output, &ads)?;
        printer.end(output)?;
        return Ok(ExitCode::SUCCESS);
    }
    if ads.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let names = ads.iter().map(|ad| text(ad, "Name").chars().count());
    let width = names.max().unwrap_or(0).max(4);
    if lists_queue {
        let row = |[name, machine, running, idle, held]: [String; 5]| {
            format!("{name:<width$} {machine:<18} {running:>11} {idle:>10} {held:>10}\n")
        };
        let columns = ["Name", "Machine", "RunningJobs", "IdleJobs", "HeldJobs"];
        let rows: String = ads
            .iter()
            .map(|ad| row(columns.map(|name| output.sanitize(&text(ad, name)))))
            .collect();
        output.text(&format!("{}\n{rows}", row(columns.map(str::to_owned))))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut out = String::new();
    if !args.has_option("total") {
        out.push_str(&format!(
            "{:<width$} {:<10} {:<6} {:<9} {:<8} LoadAv {:<6}  ActvtyTime\n\n",
            "Name", "OpSys", "Arch", "State", "Activity", "Mem"
        ));
        for ad in &ads {
            let since = ad.get("EnteredCurrentActivity");
            let since = since.and_then(|since| since.to_string().parse::<i64>().ok());
            out.push_str(&format!(
                "{:<width$} {:<10} {:<6} {:<9} {:<8}  0.000 {:<6}  {:>10}\n",
                text(ad, "Name"),
                text(ad, "OpSys"),
                text(ad, "Arch"),
                text(ad, "State"),
                text(ad, "Activity"),
                text(ad, "Memory"),
                format_duration(now - since.unwrap_or(now)),
            ));
        }
    }
    let in_state = |state: &str| ads.iter().filter(|ad| text(ad, "State") == state).count();
    let arch = ads.first().map(|ad| text(ad, "Arch")).unwrap_or_default();
    let counts = format!(
        "{:>5} {:>5} {:>7} {:>9} {:>7} {:>10} {:>6} {:>8} {:>6}",
        ads.len(),
        0,
        in_state("Claimed"),
        in_state("Unclaimed"),
        0,
        0,
        in_state("Drained"),
        0,
        0
    );
    let kind = format!("{arch}/LINUX");
    out.push_str(&format!(
        "\n{:>14} Total Owner Claimed Unclaimed Matched Preempting  Drain Backfill BkIdle\n\n{kind:>14} {counts}\n\n\
         {:>14} {counts}\n",
        "", "Total"
    ));
    output.text(&out)?;
    Ok(ExitCode::SUCCESS)
}
