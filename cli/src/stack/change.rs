//! `allot stack apply`, `rollback` and `rm`: lock the stack, plan, confirm and apply.

use std::io::IsTerminal as _;

use allotment_stacks::edge::identity::Identity;
use allotment_stacks::edge::lease::Lease;
use allotment_stacks::edge::session::Session;
use allotment_stacks::edge::{Files, jobs, secrets};
use allotment_stacks::engine::{Action, Goal, Options, Outcome, Plan, Run, Source};
use allotment_stacks::placeholder::Values;
use allotment_stacks::template::Severity;
use allotment_stacks::{Kind, Stack, StackName};
use anyhow::{anyhow, ensure};

use super::template::{self, Loaded, Report};
use super::{Pace, Stored, reporter, view};
use crate::context::Context;
use crate::exit::Failure;
use crate::output::{self, Format};

const REJECTED: &str = "nothing was changed, because the plan cannot be applied";

/// The state that `rollback` or `rm` returns the stack to.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Revision(Option<u32>),
    Nothing,
}

/// Runs `work` under the stack's lease, until it ends or the user interrupts it.
async fn locked(
    ctx: &Context,
    name: &StackName,
    identity: &Identity,
    work: impl AsyncFnOnce(&Lease) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut interrupted = std::pin::pin!(crate::signals::ended()?);
    let who = identity
        .caller
        .name()
        .map_or_else(allotment_operator::host::user, str::to_owned);
    let lease = tokio::select! {
        lease = Lease::acquire(ctx, name, &who) => lease?,
        () = &mut interrupted => return Err(anyhow!("interrupted; nothing was changed")),
    };
    let ended = tokio::select! {
        ended = work(&lease) => ended,
        fault = lease.keep() => Err(fault.into()),
        () = interrupted => Err(anyhow!("interrupted; run the command again to resume, or undo it with `allot stack rollback {name}`")),
    };
    lease.release().await;
    ended
}

pub(super) async fn apply(
    ctx: &Context,
    args: &template::Args,
    rolls_back: bool,
    pace: &Pace,
) -> anyhow::Result<()> {
    let text = args.text()?;
    let identity = args.identity(ctx, &text).await?;
    let name = identity.qualify(&args.name())?;
    // Packing code can take longer than the lease lasts, so the template is read first.
    let known = secrets::load(ctx, &name).await?;
    let Loaded {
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
        let mut session = Session::new(ctx, &name, files, Some(lease), reporter::terminal(ctx))?;
        let mut run = session.run(values, args.options(identity.caller.clone())).await?;
        run.rolls_back = rolls_back;
        perform(ctx, &mut run, &goal, report, pace).await
    })
    .await
}

pub(super) async fn restore(ctx: &Context, args: &Stored, target: Target) -> anyhow::Result<()> {
    let identity = Identity::find(ctx).await?;
    let name = identity.qualify(&args.stack)?;
    let work = async |lease: Option<&Lease>| {
        let values = Values::new(secrets::load(ctx, &name).await?);
        let options = Options {
            caller: identity.caller.clone(),
            adopt: false,
            delete_volumes: args.delete_volumes,
        };
        let mut session =
            Session::new(ctx, &name, Files::default(), lease, reporter::terminal(ctx))?;
        let mut run = session.run(values, options).await?;
        // An apply that was killed early may have stored nothing but secrets.
        if run.state.head.is_none() && run.state.records.is_empty() && run.values.stored.is_empty()
        {
            return Err(view::not_found(&name).into());
        }
        let goal = match target {
            Target::Nothing => Goal {
                stack: Stack::default(),
                source: Source::Nothing,
            },
            Target::Revision(number) => {
                let none = || {
                    Failure::Usage(format!(
                        "stack {name} has no earlier revision; remove it with `allot stack rm {name}`"
                    ))
                };
                let number = number
                    .or_else(|| run.state.rollback_target())
                    .ok_or_else(none)?;
                Goal {
                    stack: run.state.revision(run.cluster, number).await?,
                    source: Source::Revision(number),
                }
            }
        };
        if lease.is_some() {
            return perform(ctx, &mut run, &goal, Report::default(), &args.pace).await;
        }
        let (plan, mut report) = (run.plan(&goal).await, Report::default());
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
    ctx: &Context,
    run: &mut Run<'_, Session<'_>>,
    goal: &Goal,
    mut report: Report,
    pace: &Pace,
) -> anyhow::Result<()> {
    let (name, plan) = (run.state.name.clone(), run.plan(goal).await);
    report.add(&plan);
    report.check(Severity::Blocked, REJECTED)?;
    let text = view::plan_text(&name, &plan, &report.findings);
    match ctx.output {
        Format::Table => output::text(&text)?,
        _ => output::error_bytes(text.as_bytes()),
    }
    ensure!(
        pace.yes || is_confirmed(&plan).await,
        "cancelled; nothing was changed"
    );
    secrets::store(ctx, &name, &goal.stack, &mut run.values).await?;
    run.timeout = pace.timeout;
    let (outcome, is_removed) = (run.apply(goal, plan).await, goal.source == Source::Nothing);
    run.cluster.progress.end_wait();
    // A failed apply may leave secrets behind. The next successful one deletes them.
    let outcome = outcome?;
    if !run.values.stored.is_empty() {
        let in_use = run.secrets_in_use(!is_removed).await?;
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
        outcome == Outcome::Unchanged,
        &run.values,
    )
}

/// On a terminal, asks for confirmation before a resource is deleted or replaced.
async fn is_confirmed(plan: &Plan) -> bool {
    let mut steps = plan.steps.iter().filter(|step| step.kind != Kind::Job);
    if !steps.any(|step| matches!(step.action, Action::Delete | Action::Replace))
        || !std::io::stdin().is_terminal()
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
