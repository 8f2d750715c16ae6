//! `allot stack add`, `rollback` and `rm`: lock the stack, plan, confirm and apply.

use std::io::IsTerminal as _;

use allotment_stacks::edge::identity::StackCallerIdentity;
use allotment_stacks::edge::lease::StackLease;
use allotment_stacks::edge::session::StackSession;
use allotment_stacks::edge::{TemplateFiles, jobs, secrets};
use allotment_stacks::engine::{
    StackApplyOptions, StackGoal, StackGoalSource, StackOutcome, StackPlan, StackPlanAction,
    StackRun,
};
use allotment_stacks::placeholder::PlaceholderValues;
use allotment_stacks::template::Severity;
use allotment_stacks::{Stack, StackName, StackResourceKind};
use anyhow::{anyhow, ensure};

use super::template::{self, LoadedTemplate, TemplateFindings};
use super::{StackChangeFlags, StoredStackArgs, reporter, view};
use crate::context::CliContext;
use crate::conventions::RUN_IN_BACKGROUND;
use crate::exit::CliError;
use crate::output;

const REJECTED: &str = "nothing was changed, because the plan cannot be applied";

/// The state that `rollback` or `rm` returns the stack to.
#[derive(Clone, Copy)]
pub(super) enum RestoreTarget {
    Revision(Option<u32>),
    Nothing,
}

/// Runs `work` under the stack's lease, until it ends or the user interrupts it.
async fn locked(
    ctx: &CliContext,
    name: &StackName,
    identity: &StackCallerIdentity,
    work: impl AsyncFnOnce(&StackLease) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut interrupted = std::pin::pin!(crate::signals::shutdown_requested()?);
    let holder = identity
        .caller
        .name()
        .map_or_else(allotment_operator::host::user, str::to_owned);
    let lease = tokio::select! {
        lease = StackLease::acquire(ctx, name, &holder) => lease?,
        () = &mut interrupted => return Err(anyhow!("interrupted; nothing was changed")),
    };
    let ended = tokio::select! {
        ended = work(&lease) => ended,
        fault = lease.keep_renewing() => Err(fault.into()),
        () = interrupted => Err(anyhow!("interrupted; run the command again to resume, or undo it with `allot stack rollback {name}`")),
    };
    lease.release().await;
    ended
}

pub(super) async fn apply(
    ctx: &CliContext,
    args: &template::StackTemplateArgs,
    rolls_back: bool,
    pace: &StackChangeFlags,
) -> anyhow::Result<()> {
    pace.foreground.check(RUN_IN_BACKGROUND)?;
    let text = args.text()?;
    let identity = args.identity(ctx, &text).await?;
    let name = identity.qualify(&args.name())?;
    // Packing code can take longer than the lease lasts, so the template is read first.
    let known = secrets::load(ctx, &name).await?;
    let LoadedTemplate {
        goal,
        values,
        report,
        files,
    } = args.load(&text, &name, identity.is_secured, known.clone())?;
    report.check(Severity::Blocked, REJECTED)?;
    jobs::check(ctx, &goal.stack, &files.directory, &values)?;
    locked(ctx, &name, &identity, async |lease| {
        let is_current = secrets::load(ctx, &name).await? == known;
        ensure!(is_current, "stack {name} was changed by another command meanwhile; nothing was changed here, so run this one again");
        let mut session = StackSession::new(ctx, &name, files, Some(lease), reporter::terminal(ctx))?;
        let mut run = session.run(values, args.options(identity.caller.clone())).await?;
        run.rolls_back = rolls_back;
        perform(ctx, &mut run, &goal, report, pace).await
    })
    .await
}

pub(super) async fn restore(
    ctx: &CliContext,
    args: &StoredStackArgs,
    target: RestoreTarget,
) -> anyhow::Result<()> {
    args.pace.foreground.check(RUN_IN_BACKGROUND)?;
    let identity = StackCallerIdentity::find(ctx).await?;
    let name = identity.qualify(&args.stack)?;
    let work = async |lease: Option<&StackLease>| {
        let values = PlaceholderValues::new(secrets::load(ctx, &name).await?);
        let options = StackApplyOptions {
            caller: identity.caller.clone(),
            adopt: false,
            delete_volumes: args.delete_volumes,
        };
        let mut session = StackSession::new(
            ctx,
            &name,
            TemplateFiles::default(),
            lease,
            reporter::terminal(ctx),
        )?;
        let mut run = session.run(values, options).await?;
        // An apply that was killed early may have stored nothing but secrets.
        if run.state.head.is_none() && run.state.records.is_empty() && run.values.stored.is_empty()
        {
            return Err(view::not_found(&name).into());
        }
        let goal = match target {
            RestoreTarget::Nothing => StackGoal {
                stack: Stack::default(),
                source: StackGoalSource::Nothing,
            },
            RestoreTarget::Revision(number) => {
                let none = || {
                    CliError::Usage(format!(
                        "stack {name} has no earlier revision; remove it with `allot stack rm {name}`"
                    ))
                };
                let number = number
                    .or_else(|| run.state.rollback_target())
                    .ok_or_else(none)?;
                StackGoal {
                    stack: run.state.revision(run.cluster, number).await?,
                    source: StackGoalSource::Revision(number),
                }
            }
        };
        if lease.is_some() {
            return perform(
                ctx,
                &mut run,
                &goal,
                TemplateFindings::default(),
                &args.pace,
            )
            .await;
        }
        let (plan, mut report) = (run.plan(&goal).await, TemplateFindings::default());
        report.add(&plan);
        view::plan(
            ctx.output,
            &name,
            &goal,
            &plan,
            &report.findings,
            &run.values,
        )
    };
    match args.dry_run {
        true => work(None).await,
        false => locked(ctx, &name, &identity, async |lease| work(Some(lease)).await).await,
    }
}

async fn perform(
    ctx: &CliContext,
    run: &mut StackRun<'_, StackSession<'_>>,
    goal: &StackGoal,
    mut report: TemplateFindings,
    pace: &StackChangeFlags,
) -> anyhow::Result<()> {
    let (name, plan) = (run.state.name.clone(), run.plan(goal).await);
    report.add(&plan);
    report.check(Severity::Blocked, REJECTED)?;
    let text = view::plan_text(&name, &plan, &report.findings);
    output::text(&text)?;
    ensure!(
        pace.yes || is_confirmed(&plan).await,
        "cancelled; nothing was changed"
    );
    secrets::store(ctx, &name, &goal.stack, &mut run.values).await?;
    run.timeout = pace.timeout;
    let (outcome, is_removed) = (
        run.apply(goal, plan).await,
        goal.source == StackGoalSource::Nothing,
    );
    run.cluster.progress.end_wait();
    // A failed apply may leave secrets behind. The next successful one deletes them.
    let outcome = outcome?;
    if !run.values.stored.is_empty() {
        let mut in_use = run.secrets_in_use(!is_removed).await?;
        // A kept volume may need a generated password.
        if !is_removed || !run.state.records.is_empty() {
            in_use.extend(
                run.values
                    .generated_ids(goal.source == StackGoalSource::Template),
            );
        }
        run.cluster.may_write().await?;
        secrets::prune(ctx, &name, &run.values, &in_use).await?;
    }
    if is_removed {
        run.erase().await?;
    }
    run.learn_outputs(&goal.stack.outputs).await;
    view::result(
        ctx.output,
        &run.state,
        outcome == StackOutcome::Unchanged,
        &run.values,
    )
}

/// On a terminal, asks for confirmation before a resource is deleted or replaced.
async fn is_confirmed(plan: &StackPlan) -> bool {
    let mut steps = plan
        .steps
        .iter()
        .filter(|step| step.kind != StackResourceKind::Job);
    if !steps.any(|step| {
        matches!(
            step.action,
            StackPlanAction::Delete | StackPlanAction::Replace
        )
    }) || !std::io::stdin().is_terminal()
        || !std::io::stderr().is_terminal()
    {
        return true;
    }
    output::error_bytes(b"Continue? [y/N] ");
    let (sender, answer) = tokio::sync::oneshot::channel();
    // Not on the runtime's blocking pool, because Ctrl-C would then wait for the read.
    std::thread::spawn(move || sender.send(std::io::stdin().lines().next().and_then(Result::ok)));
    let answer = answer.await.ok().flatten().unwrap_or_default();
    matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}
