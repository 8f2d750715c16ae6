//! `condor_rm`, `condor_hold`, `condor_release`, `condor_vacate_job`, `condor_prio`, `condor_qedit`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use allotment_classads::{AdExpression, ClassAd};
use allotment_proto::internal::allot::{
    EditJobsRequest, JobActionRequest, JobActionResponse, JobClusterView, JobId, JobSelection,
    JobSpec, JobVariable, JobVariables, ListJobsRequest,
};

use super::args::{CondorArgs, OptionArity};
use super::job_filter::{JobFilter, for_each_page, last_finished, left_in_queue};
use super::{CondorPool, Tool};
use crate::internal::client::QueueCalls as _;
use crate::internal::client::{BatchClientError, BatchConnection, CommandOutput, parse, user};
use crate::internal::submit::edit;

/// The options of these commands.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("all", OptionArity::Nothing),
    ("constraint", OptionArity::Words(1)),
    ("reason", OptionArity::Words(1)),
    ("subcode", OptionArity::Words(1)),
    ("forcex", OptionArity::Nothing),
    ("fast", OptionArity::Nothing),
    ("p", OptionArity::Words(1)),
    ("owner", OptionArity::Words(1)),
];

/// The phrases for an action, as programs expect them in the output: for example "marked for
/// removal" and "find/remove".
fn action_phrases(tool: Tool) -> (&'static str, &'static str, &'static str) {
    match tool {
        Tool::Remove => (
            "marked for removal",
            "have been marked for removal",
            "remove",
        ),
        Tool::Hold => ("held", "have been held", "hold"),
        Tool::Release => ("released", "have been released", "release"),
        Tool::Vacate => ("vacated", "have been vacated", "vacate"),
        _ => ("changed", "have been changed", "change"),
    }
}

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    tool: Tool,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    for (option, only) in [
        ("fast", Tool::Vacate),
        ("subcode", Tool::Hold),
        ("p", Tool::Prio),
    ] {
        if args.has_option(option) && tool != only {
            return Err(
                BatchClientError::Usage(format!("this command has no option -{option}")).into(),
            );
        }
    }
    if let Some(owner) = args.value("owner") {
        let text = format!("-owner is not supported; use -constraint 'Owner == \"{owner}\"'");
        return Err(BatchClientError::Usage(text).into());
    }
    let mut names = BTreeSet::new();
    let changes = match tool {
        Tool::Prio => Some(priority(args)?),
        Tool::Qedit => {
            let items = attributes(args)?;
            names.extend(items.iter().map(|item| item.name.clone()));
            let changes = JobSpec {
                attributes: Some(JobVariables { items }),
                ..JobSpec::default()
            };
            Some(
                edit::resolve_attributes(changes)
                    .map_err(|error| BatchClientError::Usage(error.to_string()))?,
            )
        }
        _ => None,
    };
    let rest: Vec<String> = match (tool, &changes) {
        (Tool::Prio, _) => args
            .positional
            .iter()
            .filter(|word| !word.starts_with(['+', '-']))
            .cloned()
            .collect(),
        (Tool::Qedit, _) => args.positional.iter().take(1).cloned().collect(),
        _ => args.positional.clone(),
    };
    let mut batch = ctx.connect().await?;
    let mut act = JobActionRun {
        tool,
        changes,
        names,
        reason: Some(reason(tool, args)),
        all_done: true,
        is_relative: tool == Tool::Prio && !args.has_option("p"),
        is_forced: args.has_option("forcex"),
        is_fast: args.has_option("fast"),
        subcode: args.number("subcode")?.map(u32::try_from).transpose()?,
    };
    if args.has_option("constraint") || args.has_option("all") {
        let constraint = args.value("constraint").map(str::to_owned);
        let selection = if constraint.is_some() {
            let mut job_filter = JobFilter::from_args(args, false)?;
            if tool == Tool::Qedit {
                // The positional arguments of `condor_qedit` are attributes and values, not a
                // selection.
                (job_filter.selection, job_filter.owners) = (None, Vec::new());
            }
            select_matching(&mut batch, output, tool, job_filter).await?
        } else {
            JobSelection {
                all: Some(true),
                ..JobSelection::default()
            }
        };
        let matching = constraint.map(|text| format!(" matching constraint ({text})"));
        let target = ActionTarget::All(matching.unwrap_or_default());
        act.apply(&mut batch, output, selection, &target).await?;
        return Ok(act.exit_code());
    }
    if rest.is_empty() {
        let text = "specify jobs, such as 12 or 12.3, or use -constraint or -all";
        return Err(BatchClientError::Usage(text.to_owned()).into());
    }
    let names_job = rest.iter().any(|it| matches!(parse(it), Ok((_, Some(_)))));
    let mut factories = BTreeMap::new();
    if tool == Tool::Remove && names_job {
        // A user may have the right to remove jobs, but not to list them.
        let clusters = list_clusters(&mut batch).await.into_iter().flatten();
        let clusters = clusters.filter(|it| it.unmaterialized() > 0);
        factories.extend(clusters.map(|it| (it.cluster, it.total)));
    }
    for word in &rest {
        let mut selection = JobSelection::default();
        let target = match parse(word) {
            Ok((cluster, None)) => {
                selection.clusters.push(cluster);
                ActionTarget::All(format!(" in cluster {cluster}"))
            }
            Ok((cluster, Some(proc))) => {
                // As in HTCondor, a job that is not materialized is not found.
                selection.jobs.push(JobId { cluster, proc });
                if factories.get(&cluster).is_some_and(|total| proc < *total)
                    && !is_materialized(&mut batch, &selection).await?
                {
                    output.note(&format!(
                        "job {word} is not materialized yet; remove it with `allot job rm {word}`"
                    ));
                    selection.jobs.clear();
                }
                ActionTarget::Job(format!("{cluster}.{proc}"))
            }
            Err(_) => {
                selection = select_by_owner(&mut batch, tool, word).await?;
                ActionTarget::All(format!(" of user \"{word}\""))
            }
        };
        for removed in &selection.clusters {
            factories.remove(removed);
        }
        act.apply(&mut batch, output, selection, &target).await?;
    }
    Ok(act.exit_code())
}

/// The reason as HTCondor records it.
fn reason(tool: Tool, args: &CondorArgs) -> String {
    let via = match tool {
        Tool::Hold => "via condor_hold",
        Tool::Release => "via condor_release",
        Tool::Vacate => "via condor_vacate_job",
        _ => "via condor_rm",
    };
    let reason = args.value("reason").unwrap_or(via);
    format!("{reason} (by user {})", crate::internal::client::user())
}

/// The selected jobs, as HTCondor's messages name them.
enum ActionTarget {
    /// The id of one job.
    Job(String),
    /// The text that follows "All jobs".
    All(String),
}

struct JobActionRun {
    tool: Tool,
    changes: Option<JobSpec>,
    /// The attributes that `condor_qedit` sets.
    names: BTreeSet<String>,
    reason: Option<String>,
    all_done: bool,
    is_forced: bool,
    is_fast: bool,
    subcode: Option<u32>,
    /// `condor_prio +5`.
    is_relative: bool,
}

impl JobActionRun {
    fn exit_code(&self) -> ExitCode {
        if self.all_done {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    }

    async fn apply(
        &mut self,
        batch: &mut BatchConnection,
        output: &dyn CommandOutput,
        selection: JobSelection,
        target: &ActionTarget,
    ) -> anyhow::Result<()> {
        let (job_phrase, jobs_phrase, verb) = match self.tool {
            Tool::Vacate if self.is_fast => {
                ("fast-vacated", "have been fast-vacated", "fast-vacate")
            }
            tool => action_phrases(tool),
        };
        let (success, failure) = match target {
            ActionTarget::Job(id) => (
                format!("Job {id} {job_phrase}"),
                format!("Job {id} not found\n"),
            ),
            ActionTarget::All(rest) => (
                format!("All jobs{rest} {jobs_phrase}"),
                format!("Couldn't find/{verb} all jobs{rest}\n"),
            ),
        };
        let action_request = |selection| JobActionRequest {
            selection,
            reason: self.reason.clone(),
            hold_subcode: self.subcode,
            fast: Some(self.is_fast),
            discard_output: Some(self.is_forced),
            discard_spooled: Some(true),
        };
        let is_nothing = selection == JobSelection::default();
        let answer = match (&self.changes, self.tool) {
            _ if is_nothing => Ok(tonic::Response::new(JobActionResponse::default())),
            (Some(changes), _) if self.is_relative => {
                let changed = add_to_priority(batch, selection.clone(), changes.priority())
                    .await?
                    .into();
                Ok(tonic::Response::new(JobActionResponse {
                    changed,
                    ..JobActionResponse::default()
                }))
            }
            (Some(changes), _) => {
                let changes = changes.clone();
                let request = EditJobsRequest {
                    selection: selection.clone(),
                    changes,
                };
                batch.queue().edit_jobs(request).await
            }
            (None, Tool::Remove) => {
                batch
                    .queue()
                    .remove_jobs(action_request(selection.clone()))
                    .await
            }
            (None, Tool::Hold) => {
                batch
                    .queue()
                    .hold_jobs(action_request(selection.clone()))
                    .await
            }
            (None, Tool::Release) => {
                batch
                    .queue()
                    .release_jobs(action_request(selection.clone()))
                    .await
            }
            (None, _) => {
                batch
                    .queue()
                    .vacate_jobs(action_request(selection.clone()))
                    .await
            }
        };
        let mut matched = 0;
        let done = match answer {
            Ok(answer) => {
                let answer = answer.into_inner();
                answer.notes.iter().for_each(|note| output.note(note));
                matched = answer.changed + answer.unchanged;
                // An edit also succeeds if the jobs already had the value.
                answer.changed > 0 || (self.changes.is_some() && answer.unchanged > 0)
            }
            // A removed job leaves the queue immediately, so `-forcex` has nothing left to do.
            Err(status) if status.code() == tonic::Code::NotFound => {
                self.is_forced && last_finished(batch, selection).await?.is_some()
            }
            Err(status) => return Err(batch.call_error(&status)),
        };
        if !done {
            self.all_done = false;
            output.error_bytes(failure.as_bytes());
            return Ok(());
        }
        if matches!(self.tool, Tool::Qedit | Tool::Prio) {
            return self.names.iter().try_for_each(|name| {
                output.line(&format!(
                    "Set attribute \"{name}\" for {matched} matching jobs."
                ))
            });
        }
        output.line(&success)
    }
}

/// Whether the selected job is in the queue or has left it.
async fn is_materialized(batch: &mut BatchConnection, job: &JobSelection) -> anyhow::Result<bool> {
    let request = ListJobsRequest {
        selection: Some(job.clone()),
        ..ListJobsRequest::default()
    };
    let listed = batch.queue().list_jobs(request).await;
    let listed = listed.map_err(|s| batch.call_error(&s))?.into_inner();
    Ok(!listed.jobs.is_empty() || last_finished(batch, job.clone()).await?.is_some())
}

async fn list_clusters(batch: &mut BatchConnection) -> tonic::Result<Vec<JobClusterView>> {
    let request = allotment_proto::internal::allot::ListClustersRequest {};
    Ok(batch
        .queue()
        .list_clusters(request)
        .await?
        .into_inner()
        .clusters)
}

async fn select_matching(
    batch: &mut BatchConnection,
    output: &dyn CommandOutput,
    tool: Tool,
    mut job_filter: JobFilter,
) -> anyhow::Result<JobSelection> {
    job_filter.limit_attributes(None);
    let mut selection = JobSelection::default();
    if tool == Tool::Remove {
        let completed = left_in_queue(batch, &job_filter).await?;
        selection
            .jobs
            .extend(completed.iter().map(|(job, _)| JobId {
                cluster: job.cluster,
                proc: job.proc,
            }));
    }
    let clusters = list_clusters(batch)
        .await
        .map_err(|s| batch.call_error(&s))?;
    let factories = clusters.iter().filter(|view| view.unmaterialized() > 0);
    let factories: BTreeSet<u32> = factories.map(|view| view.cluster).collect();
    let mut whole_clusters = BTreeSet::new();
    for_each_page(batch, &job_filter, |jobs| {
        for (job, ad) in jobs {
            if factories.contains(&job.cluster) && job_filter.matches(&job, &cluster_ad(&ad)) {
                whole_clusters.insert(job.cluster);
            } else {
                selection.jobs.push(JobId {
                    cluster: job.cluster,
                    proc: job.proc,
                });
            }
        }
        Ok(true)
    })
    .await?;
    let names = job_filter.constraint.iter().flat_map(AdExpression::names);
    let mut names = names.map(|name| {
        SHARED_ATTRIBUTES
            .iter()
            .any(|it| it.eq_ignore_ascii_case(name))
    });
    let (is_per_job, user) = (names.any(|is_shared| !is_shared), user());
    let is_skipped = |it: &&JobClusterView| {
        is_per_job
            && it.unmaterialized() > 0
            && it.owner == user
            && !whole_clusters.contains(&it.cluster)
    };
    for skipped in job_filter.clusters(&clusters).filter(is_skipped) {
        output.note(&format!(
            "the constraint was not applied to {} job(s) of cluster {} that are not materialized; \
             name the whole cluster, or remove single jobs with `allot job rm`",
            skipped.unmaterialized(),
            skipped.cluster
        ));
    }
    selection.clusters.extend(whole_clusters);
    Ok(selection)
}

/// The attributes that all jobs of a cluster share.
const SHARED_ATTRIBUTES: [&str; 6] = [
    "ClusterId",
    "DAGManJobId",
    "JobBatchName",
    "Owner",
    "QDate",
    "User",
];

/// A constraint that this ad satisfies also selects the jobs that are not yet materialized.
fn cluster_ad(job: &ClassAd) -> ClassAd {
    let mut ad = ClassAd::default();
    for name in SHARED_ATTRIBUTES {
        if let Some(value) = job.get(name) {
            ad.insert(name, value.clone());
        }
    }
    ad
}

async fn select_by_owner(
    batch: &mut BatchConnection,
    tool: Tool,
    owner: &str,
) -> anyhow::Result<JobSelection> {
    let clusters = list_clusters(batch)
        .await
        .map_err(|s| batch.call_error(&s))?;
    let owned = clusters.iter().filter(|cluster| cluster.owner == owner);
    let mut owned: BTreeSet<u32> = owned.map(|cluster| cluster.cluster).collect();
    if tool == Tool::Remove {
        let completed =
            left_in_queue(batch, &JobFilter::from_args(&CondorArgs::default(), false)?).await?;
        owned.extend(
            completed
                .iter()
                .filter(|(job, _)| job.owner == owner)
                .map(|(job, _)| job.cluster),
        );
    }
    Ok(JobSelection {
        clusters: owned.into_iter().collect(),
        ..JobSelection::default()
    })
}

/// Adds to the priority of each job.
async fn add_to_priority(
    batch: &mut BatchConnection,
    selection: JobSelection,
    by: i32,
) -> anyhow::Result<bool> {
    let mut job_filter = JobFilter::from_args(&CondorArgs::default(), false)?;
    job_filter.selection = Some(selection);
    job_filter.limit_attributes(None);
    let mut raised: BTreeMap<i32, JobSelection> = BTreeMap::new();
    for_each_page(batch, &job_filter, |jobs| {
        for (job, _) in jobs {
            raised
                .entry(job.priority.saturating_add(by))
                .or_default()
                .jobs
                .push(JobId {
                    cluster: job.cluster,
                    proc: job.proc,
                });
        }
        Ok(true)
    })
    .await?;
    let is_any = !raised.is_empty();
    for (priority, selection) in raised {
        let changes = JobSpec {
            priority: Some(priority),
            ..JobSpec::default()
        };
        batch
            .queue()
            .edit_jobs(EditJobsRequest { selection, changes })
            .await
            .map_err(|s| batch.call_error(&s))?;
    }
    Ok(is_any)
}

/// Parses `condor_prio -p 5 12` and the older form `condor_prio +5 12`.
fn priority(args: &CondorArgs) -> Result<JobSpec, BatchClientError> {
    let text = args.value("p").or_else(|| {
        let mut rest = args.positional.iter().map(String::as_str);
        rest.find(|word| word.starts_with(['+', '-']))
    });
    let priority = text.and_then(|text| text.trim_start_matches('+').parse().ok());
    let wrong = || {
        BatchClientError::Usage("give a priority with -p, as in condor_prio -p 5 12.3".to_owned())
    };
    Ok(JobSpec {
        priority: Some(priority.ok_or_else(wrong)?),
        ..JobSpec::default()
    })
}

/// `condor_qedit 12.3 RequestMemory 2048 Stage '"two"'`.
fn attributes(args: &CondorArgs) -> Result<Vec<JobVariable>, BatchClientError> {
    let named = usize::from(!args.has_option("constraint"));
    let rest = args.positional.get(named..).unwrap_or_default();
    let mut pairs: Vec<(String, String)> = Vec::new();
    let mut rest = rest.iter();
    while let Some(word) = rest.next() {
        match word
            .split_once('=')
            .filter(|(name, _)| !name.trim().is_empty())
        {
            Some((name, value)) => pairs.push((name.trim().to_owned(), value.trim().to_owned())),
            None => {
                let value = rest.next().ok_or_else(|| {
                    BatchClientError::Usage(format!(
                        "{word} needs a value, as in condor_qedit 12.3 {word} 5"
                    ))
                })?;
                pairs.push((word.clone(), value.clone()));
            }
        }
    }
    if pairs.is_empty() {
        let text = "specify an attribute and its value, as in condor_qedit 12.3 RequestMemory 2048";
        return Err(BatchClientError::Usage(text.to_owned()));
    }
    let item = |(name, value)| JobVariable { name, value };
    Ok(pairs.into_iter().map(item).collect())
}
