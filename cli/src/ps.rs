//! `allot ps` and `allot logs`, which dispatch to the commands of all frameworks.

mod others;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use allotment_operator::{access, task};
use clap::ValueEnum as _;
use futures_util::FutureExt as _;
use futures_util::future::join_all;

use crate::context::CliContext;
use crate::exit::{CliError, usage};
use crate::explanations::{self, FrameworkEndpoint};
use crate::output::{self, WatchArgs};
use crate::parts::{OptionalPart, PARTS};
use crate::task_io::logs::{LogArgs, print_task_log};
use crate::work::{WorkItem, WorkKind};
use crate::{app, job};

/// How long one framework may delay the list.
const FRAMEWORK_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `allot ps`.
#[derive(Debug, clap::Args)]
pub(crate) struct PsArgs {
    /// Also list the work of other users that you may view
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    watch: WatchArgs,
}

/// Arguments of `allot logs`.
#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    /// Name from `allot ps`, job (12.3) or task id. If the name is ambiguous, put the kind first:
    /// `allot logs function web`
    #[arg(value_name = "[KIND] NAME", num_args = 1..=2, required = true)]
    subject: Vec<String>,
    #[command(flatten)]
    log: LogArgs,
}

/// The work of one shipped framework, with the reasons why it waits or fails. `None` for others.
async fn work_of(
    ctx: &CliContext,
    framework: &FrameworkEndpoint,
) -> Option<anyhow::Result<Vec<WorkItem>>> {
    let listing = match framework.name.as_str() {
        "services" => app::work(ctx).boxed_local(),
        "batch" => async {
            // An earlier queue has no schedules.
            let (jobs, schedules) = tokio::join!(job::work(ctx), job::schedule_work(ctx));
            Ok([jobs?, schedules.unwrap_or_default()].concat())
        }
        .boxed_local(),
        name => {
            let has_framework = |part: &&OptionalPart| {
                part.feature == name && (part.is_shipped_framework || !part.work_kinds.is_empty())
            };
            let part = PARTS.iter().find(has_framework)?;
            match part.code("its client").map(|code| code.work) {
                Ok(Some(work)) => (work.list)(ctx),
                Err(error) if !part.work_kinds.is_empty() => return Some(Err(error.into())),
                _ => return Some(Ok(Vec::new())),
            }
        }
    };
    if !framework.is_connected {
        return Some(Err(anyhow::anyhow!(
            "it is disconnected; see `allot status`"
        )));
    }
    let (items, problems) = tokio::join!(
        tokio::time::timeout(FRAMEWORK_TIMEOUT, listing),
        framework.try_explain(None)
    );
    let items =
        items.unwrap_or_else(|_| Err(anyhow::anyhow!("it does not respond; see `allot status`")));
    let problems = problems.into_iter().rev().map(|it| (it.id.clone(), it));
    let mut problems = BTreeMap::from_iter(problems);
    let explained = |mut item: WorkItem| {
        if let Some(problem) = problems.remove(&item.name) {
            item.why = item.why.or(Some(problem.headline));
            if item.state != "running" || problem.state != "waiting" {
                item.state = problem.state;
            }
        }
        item
    };
    Some(items.map(|items| items.into_iter().map(explained).collect()))
}

/// All work that the caller may view. A framework that fails is reported, and hides no other.
async fn gather(ctx: &CliContext) -> anyhow::Result<Vec<WorkItem>> {
    let mut frameworks = BTreeMap::new();
    for framework in explanations::list(ctx).await? {
        frameworks
            .entry(framework.name.clone())
            .or_insert(framework);
    }
    let listings = join_all(frameworks.values().map(|it| work_of(ctx, it))).await;
    let (mut all, mut shipped) = (Vec::new(), Vec::new());
    for (name, listing) in frameworks.keys().zip(listings) {
        shipped.extend(listing.is_some().then_some(name.as_str()));
        match listing {
            Some(Ok(items)) => all.extend(items),
            Some(Err(error)) => output::note(&format!("the work of {name} is missing: {error:#}")),
            None => {}
        }
    }
    all.extend(others::work(ctx, &shipped).await?);
    all.sort_by_key(|item| item.kind);
    Ok(all)
}

/// Runs `allot ps`.
pub(crate) async fn list(ctx: &CliContext, args: PsArgs) -> anyhow::Result<ExitCode> {
    let caller = access::caller_of(&access::who_am_i(ctx).await?);
    // An administrator's jobs have the name of their Unix user.
    let users = [
        caller.name().map(str::to_owned),
        Some(allotment_operator::host::user()),
    ];
    let is_administrator = caller.can(
        allotment_security::Right::Operate,
        allotment_security::Object::Cluster,
    );
    let users = &users[..if is_administrator || caller.name().is_none() {
        2
    } else {
        1
    }];
    let chosen = async || {
        let mut items = gather(ctx).await?;
        items.retain(|item| {
            !item.has_ended
                && (args.all
                    || users
                        .iter()
                        .flatten()
                        .any(|user| item.belongs_to(user, &caller)))
        });
        Ok(items)
    };
    output::listing(ctx.output, args.watch, chosen).await?;
    Ok(ExitCode::SUCCESS)
}

/// The kind and name of the work that a user means by `name`.
fn select(
    items: &[WorkItem],
    kind: Option<WorkKind>,
    name: &str,
) -> Result<Option<(WorkKind, String)>, CliError> {
    let mut found = Vec::from_iter(
        items
            .iter()
            .filter(|it| kind.is_none_or(|kind| kind == it.kind) && it.is_called(name)),
    );
    if found.iter().any(|it| !it.has_ended) {
        found.retain(|it| !it.has_ended);
    }
    match found[..] {
        [] => Ok(None),
        [only] => Ok(Some((only.kind, only.name.clone()))),
        // Spark chooses the latest of the runs with one name.
        _ if found.iter().all(|it| it.kind == WorkKind::Spark) => {
            Ok(Some((WorkKind::Spark, name.to_owned())))
        }
        _ => {
            let choices = found
                .iter()
                .take(5)
                .map(|it| format!("`allot logs {} {}`", it.kind.name(), it.name));
            Err(CliError::Usage(format!(
                "{name:?} is the name of {} workloads; use {}",
                found.len(),
                Vec::from_iter(choices).join(" or ")
            )))
        }
    }
}

async fn resolve(ctx: &CliContext, subject: &[String]) -> anyhow::Result<(WorkKind, String)> {
    let (kind, name) = match subject {
        [kind, name] => {
            let known =
                Vec::from_iter(WorkKind::value_variants().iter().map(|it| it.name())).join(", ");
            let unknown = |_| {
                usage(format!(
                    "{kind:?} is not a valid kind; use one of {known}, or omit it"
                ))
            };
            (
                Some(WorkKind::from_str(kind, true).map_err(unknown)?),
                name.as_str(),
            )
        }
        _ => (None, subject[0].as_str()),
    };
    // `allot why` names work in this form.
    let (kind, name) = match (kind, name.split_once('/')) {
        (None, Some(("", _))) => (Some(WorkKind::App), name),
        (None, Some(("spark", id))) => (Some(WorkKind::Spark), id),
        (None, Some(("functions", id))) => (Some(WorkKind::Function), id),
        (None, Some(("kubernetes", id))) => (Some(WorkKind::Pod), id),
        _ => (kind, name),
    };
    let is_job_id = allotment_batch::internal::client::parse(name).is_ok();
    let selected = match kind {
        None | Some(WorkKind::Job) if is_job_id => Some((WorkKind::Job, name.to_owned())),
        None | Some(WorkKind::Job | WorkKind::Pod | WorkKind::Run | WorkKind::Framework) => {
            select(&gather(ctx).await?, kind, name)?
        }
        Some(kind) => Some((kind, name.to_owned())),
    };
    let missing = || CliError::NotFound(format!("no work is named {name:?}; see `allot ps --all`"));
    match selected {
        Some(found) => Ok(found),
        None if kind.is_some() => Err(missing().into()),
        None => match task::find(ctx, name).await {
            Err(error) if matches!(error.downcast_ref(), Some(CliError::NotFound(_))) => {
                Err(missing().into())
            }
            found => Ok((WorkKind::Task, found?.id)),
        },
    }
}

/// Runs `allot logs`.
pub(crate) async fn logs(
    ctx: &CliContext,
    LogsArgs { subject, log }: LogsArgs,
) -> anyhow::Result<ExitCode> {
    let (kind, name) = resolve(ctx, &subject).await?;
    match kind {
        WorkKind::App => return app::logs(ctx, &name, log).await,
        WorkKind::Job => return job::logs(ctx, &name, log).await,
        WorkKind::Schedule => return job::schedule_logs(ctx, &name, log).await,
        WorkKind::Function | WorkKind::Map | WorkKind::Python | WorkKind::Spark | WorkKind::Pod => {
            for part in PARTS.iter().filter(|part| part.work_kinds.contains(&kind)) {
                let code = part.code(&format!("`allot logs {}`", kind.name()))?;
                if let Some(work) = code.work {
                    return (work.logs)(ctx, &name, log)
                        .await
                        .map(|()| ExitCode::SUCCESS);
                }
            }
        }
        WorkKind::Run | WorkKind::Framework => others::logs(ctx, &name, log).await?,
        WorkKind::Task => print_task_log(&task::find(ctx, &name).await?, log, ctx.output).await?,
    }
    Ok(ExitCode::SUCCESS)
}
