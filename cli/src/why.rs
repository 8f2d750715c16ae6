//! `allot why`: explains the state of an object by asking the component that is responsible for it.
//!
//! Apps (`/x`) go to the services framework, jobs (`12` or `12.3`) to the batch framework, and
//! `NAME/ID` to the framework of that name. A URL is looked up in the ingress. Anything else goes to the master, and then to every
//! framework.

use std::process::ExitCode;

use allotment_batch::internal::client::fetch;
use allotment_operator::why::{why_app, why_job};
use allotment_proto::allot::{JobId, JobSelection, WhyRequest, WhyResponse};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::explanations::{self, print_explanation};
use crate::output;
use crate::queue::{self, failures};

/// Arguments of `allot why`.
#[derive(Debug, clap::Args)]
pub(crate) struct WhyArgs {
    /// App (/web), job (12, 12.3 or `12_3`), work of any framework (NAME/ID, such as spark/word-count),
    /// URL of the ingress (`http://shop.example/cart`), task, framework, node or role. If the name is ambiguous, put the kind first: `allot why role web`
    #[arg(value_name = "[KIND] SUBJECT", num_args = 1..=2, required = true)]
    subject: Vec<String>,
}

/// The names that users type, with the kinds that the master distinguishes.
const KINDS: [(&str, &str); 5] = [
    ("framework", "framework"),
    ("node", "agent"),
    ("agent", "agent"),
    ("task", "task"),
    ("role", "role"),
];

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: &WhyArgs) -> anyhow::Result<ExitCode> {
    let (kind, subject) = match args.subject.as_slice() {
        [kind, subject] => {
            let known = KINDS.iter().find(|(name, _)| name == kind);
            let (_, kind) = known.ok_or_else(|| {
                CliError::Usage(format!(
                    "{kind:?} is not a valid kind; use framework, node, task or role, or omit it"
                ))
            })?;
            (Some((*kind).to_owned()), subject.as_str())
        }
        [subject] => (None, subject.as_str()),
        _ => return Err(CliError::Usage("specify one subject".to_owned()).into()),
    };
    if kind.is_some() {
        ask_master(ctx, subject, kind).await?;
    } else if subject.contains("://") {
        let answer = allotment_operator::ingress::why_url(ctx, subject).await?;
        print_explanation(
            ctx.output,
            &output::sanitize(subject),
            &answer,
            &answer.lines,
        )?;
    } else if subject.starts_with('/') {
        let answer = why_app(ctx, subject).await?;
        print_explanation(
            ctx.output,
            &format!("app {subject}"),
            &answer,
            &answer.lines,
        )?;
    } else if let Some(job_id) = job(subject) {
        why_jobs(ctx, job_id).await?;
    } else {
        why_anything(ctx, subject).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Explains one job, or a cluster by its first waiting job and by the causes of its failures.
async fn why_jobs(ctx: &CliContext, (cluster, proc): (u32, Option<u32>)) -> anyhow::Result<()> {
    let is_not_found =
        |error: &anyhow::Error| matches!(error.downcast_ref(), Some(CliError::NotFound(_)));
    let explained = match why_job(ctx, (cluster, proc)).await {
        Err(error) if proc.is_none() && is_not_found(&error) => None,
        explained => Some(explained?),
    };
    let mut selection = JobSelection::default();
    match proc {
        Some(proc) => selection.jobs.push(JobId { cluster, proc }),
        None => selection.clusters.push(cluster),
    }
    let is_active = explained
        .as_ref()
        .is_some_and(|(_, it)| it.job.ended_at.is_none() && it.job.hold_code.is_none());
    let mut batch = queue::connect(ctx).await?;
    let found = if proc.is_some() && is_active {
        failures::JobFailures::default()
    } else {
        failures::gather(&batch, &selection).await
    };
    let is_finished_array = explained.is_none() && found.n_finished > 1;
    let (id, mut answer) = match (explained, found.example) {
        (Some(explained), _) => explained,
        (None, Some(id)) => why_job(ctx, (id.cluster, Some(id.proc))).await?,
        // A cluster may be in the queue although none of its jobs is materialized yet.
        (None, None) => match why_job(ctx, (cluster, Some(0))).await {
            Err(error) if is_not_found(&error) => {
                return Err(CliError::NotFound(format!(
                    "cluster {cluster} not found in the queue or the history; see `allot job history`"
                ))
                .into());
            }
            first => first?,
        },
    };
    let mut title = format!("job {}.{}", id.cluster, id.proc);
    if is_finished_array {
        title = format!("cluster {cluster}");
        answer.lines = vec![format!(
            "{} job(s) finished, {} failed",
            found.n_finished, found.n_failed
        )];
    }
    // The queue states the exit code only of a finished job.
    let job = &answer.job;
    let is_described = job.ended_at.is_some()
        || (job.hold_code.is_some() && job.exit_code.or(job.exit_signal).is_none());
    answer
        .lines
        .extend(if is_described && found.n_finished + found.n_held == 1 {
            found.report.stderr_lines()
        } else {
            found.report.lines()
        });
    if found.n_finished > 0 && fetch::is_waiting(&mut batch, &selection).await {
        answer.lines.push(format!(
            "output waits in the cluster; run `allot job fetch {cluster}` where you submitted it"
        ));
    }
    let mut result = serde_json::json!(answer);
    result["failures"] = serde_json::json!(found.report);
    print_explanation(ctx.output, &title, &result, &answer.lines)
}

/// Explains a subject of unknown kind. The framework that it names is asked first, because a role
/// can also be called `NAME/ID`.
async fn why_anything(ctx: &CliContext, subject: &str) -> anyhow::Result<()> {
    let all = explanations::list(ctx).await?;
    let named = subject
        .split_once('/')
        .and_then(|(name, id)| Some((all.iter().find(|framework| framework.name == name)?, id)));
    if let Some((framework, id)) = named {
        let error = match framework.explain(Some(id)).await {
            Ok(items) if !items.is_empty() => {
                return explanations::print_explanations(ctx.output, &items);
            }
            Ok(_) => CliError::NotFound(format!(
                "framework {} has no workload named {id:?}; `allot why framework {0}` lists what \
                 is waiting or failing",
                framework.name
            ))
            .into(),
            Err(error) => error,
        };
        return ask_master(ctx, subject, None).await.map_err(|_| error);
    }
    match ask_master(ctx, subject, None).await {
        Err(error) if matches!(error.downcast_ref(), Some(CliError::NotFound(_))) => {
            match explanations::search(&all, subject).await.as_slice() {
                [] => Err(error),
                items => explanations::print_explanations(ctx.output, items),
            }
        }
        answered => answered,
    }
}

async fn ask_master(ctx: &CliContext, subject: &str, kind: Option<String>) -> anyhow::Result<()> {
    let request = WhyRequest {
        subject: subject.to_owned(),
        kind,
    };
    let answer = ctx.operator().await?.why(request).await;
    let mut answer: WhyResponse = answer.map_err(|s| ctx.refused(&s))?.into_inner();
    if answer.kind == "framework" {
        let all = explanations::list(ctx).await?;
        if let Some(framework) = all.iter().find(|framework| framework.id == answer.id) {
            answer.lines.extend(framework.problem_lines().await);
        }
    }
    let title = format!("{} {}", answer.kind, answer.id);
    print_explanation(ctx.output, &title, &answer, &answer.lines)
}

/// `12` is a cluster of jobs and `12.3` one job, as in HTCondor. Slurm calls it `12_3`.
fn job(subject: &str) -> Option<(u32, Option<u32>)> {
    allotment_batch::internal::client::parse(subject).ok()
}

#[cfg(test)]
mod tests {
    use super::job;

    #[test]
    fn only_numbers_name_jobs() {
        assert_eq!(job("12"), Some((12, None)));
        assert_eq!(job("12.3"), Some((12, Some(3))));
        for other in ["", "12.", ".3", "1.2.3", "web.1", "12a", "99999999999"] {
            assert_eq!(job(other), None, "{other}");
        }
    }
}
