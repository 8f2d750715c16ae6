//! Renders plans, results and stacks as text, JSON or YAML.

use std::collections::BTreeMap;

use allotment_stacks::edge::identity::StackCallerIdentity;
use allotment_stacks::edge::session::{self, StackSession};
use allotment_stacks::edge::{TemplateFiles, lease, secrets};
use allotment_stacks::engine::{
    HEADS, Observed, StackApplyOptions, StackGoal, StackGoalSource, StackHead, StackPlan,
    StackPlanAction, StackPlanStep, StackResourceHealth, StackResourcePhase, StackState,
    StackStatus, lease_key,
};
use allotment_stacks::placeholder::PlaceholderValues;
use allotment_stacks::template::{Severity, TemplateFinding};
use allotment_stacks::{Stack, StackName, StackResourceKind};
use serde::Serialize;
use serde_json::{Value, json};

use super::reporter;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat, TableCell, TableRow, WatchArgs};

const SECTIONS: [(&[Severity], &str); 4] = [
    (&[Severity::Provided], "Provided by the cluster"),
    (&[Severity::NoEffect], "Without effect"),
    (&[Severity::Note], "Notes"),
    (
        &[Severity::Missing, Severity::Blocked],
        "Apply would be rejected",
    ),
];

pub(super) fn not_found(name: &StackName) -> CliError {
    CliError::NotFound(format!("stack {name} not found; see `allot stack list`"))
}

/// An enum's name in JSON, with spaces.
fn word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().replace('_', " ")
}

/// Joins lines, escaping control characters from templates or servers so that each stays one line.
fn text(lines: impl IntoIterator<Item = String>) -> String {
    lines
        .into_iter()
        .map(|line| output::sanitize(line.trim_end()) + "\n")
        .collect()
}

fn section(title: &str, lines: impl IntoIterator<Item = String>) -> Vec<String> {
    let lines: Vec<String> = lines.into_iter().map(|line| format!("  {line}")).collect();
    if lines.is_empty() {
        lines
    } else {
        [vec![String::new(), format!("{title}:")], lines].concat()
    }
}

fn changes(step: &StackPlanStep) -> impl Iterator<Item = String> {
    let side = |value: &Value| {
        if value.is_null() {
            "(none)".to_owned()
        } else {
            format!("{:.200}", value.to_string())
        }
    };
    step.changes
        .iter()
        .map(move |it| format!("    {}: {} -> {}", it.path, side(&it.from), side(&it.to)))
}

pub(super) fn plan_text(
    name: &StackName,
    plan: &StackPlan,
    findings: &[TemplateFinding],
) -> String {
    let mut counts: BTreeMap<StackPlanAction, usize> = BTreeMap::new();
    plan.steps
        .iter()
        .for_each(|step| *counts.entry(step.action).or_default() += 1);
    let counts: Vec<String> = counts
        .iter()
        .map(|(action, n)| {
            if *action == StackPlanAction::Unchanged {
                format!("{n} unchanged")
            } else {
                format!("{n} to {}", word(action))
            }
        })
        .collect();
    let mut lines = vec![format!(
        "Stack {name}: {}",
        if counts.is_empty() {
            "no resources".to_owned()
        } else {
            counts.join(", ")
        }
    )];
    let steps = plan
        .steps
        .iter()
        .filter(|step| step.action != StackPlanAction::Unchanged);
    let width = steps
        .clone()
        .map(|step| step.name.len())
        .max()
        .unwrap_or(0)
        .min(40);
    for step in steps {
        let drift = match step.action {
            _ if !step.drift => "",
            StackPlanAction::Create => "drift: it was deleted outside the stack; ",
            _ => "drift: it was changed outside the stack; ",
        };
        let detail = format!("{drift}{}", step.detail);
        lines.push(format!(
            "  {:7}  {:8}  {:width$}  {}",
            word(step.action),
            step.kind,
            step.name,
            detail.trim_end_matches("; ")
        ));
        lines.extend(changes(step).map(|line| format!("  {line}")));
    }
    for (severities, title) in SECTIONS {
        lines.extend(section(
            title,
            findings
                .iter()
                .filter(|it| severities.contains(&it.severity))
                .map(TemplateFinding::to_string),
        ));
    }
    text(lines)
}

fn display_outputs(
    outputs: &BTreeMap<String, String>,
    values: &PlaceholderValues,
) -> BTreeMap<String, String> {
    outputs
        .iter()
        .map(|(name, value)| (name.clone(), values.show(value)))
        .collect()
}

fn outputs_text(outputs: &BTreeMap<String, String>) -> String {
    text(section(
        "Outputs",
        outputs
            .iter()
            .map(|(name, value)| format!("{name} = {value}")),
    ))
}

pub(super) fn plan(
    format: OutputFormat,
    name: &StackName,
    goal: &StackGoal,
    plan: &StackPlan,
    findings: &[TemplateFinding],
    values: &PlaceholderValues,
) -> anyhow::Result<()> {
    let outputs = display_outputs(&goal.stack.outputs, values);
    if format == OutputFormat::Table {
        return output::text(&(plan_text(name, plan, findings) + &outputs_text(&outputs)));
    }
    let resources = goal.stack.resources.iter().map(|it| {
        json!({"id": it.id, "kind": it.kind, "name": it.name, "level": it.level, "definition": values.show_all(&it.spec)})
    });
    let document = json!({
        "stack": name.to_string(),
        "can_apply": findings.iter().all(|it| it.severity > Severity::Blocked),
        "steps": plan.steps, "findings": findings, "outputs": outputs, "resources": resources.collect::<Value>(),
    });
    output::one(format, &document, &[])
}

pub(super) fn result(
    format: OutputFormat,
    state: &StackState,
    is_unchanged: bool,
    values: &PlaceholderValues,
) -> anyhow::Result<()> {
    let (name, revision) = (&state.name, state.current());
    let outputs = revision
        .map(|it| display_outputs(&it.outputs, values))
        .unwrap_or_default();
    let number = revision.map(|it| it.number);
    if format != OutputFormat::Table {
        let document = json!({"stack": name.to_string(), "revision": number, "changed": !is_unchanged, "outputs": outputs});
        return output::one(format, &document, &[]);
    }
    let sentence = match number {
        None if state.head.is_none() => "is removed".to_owned(),
        None => "is empty".to_owned(),
        Some(number) if is_unchanged => {
            format!("is already at revision {number}; nothing has changed")
        }
        Some(number) => format!("is at revision {number}"),
    };
    output::text(&format!(
        "stack {name} {sentence}\n{}",
        outputs_text(&outputs)
    ))
}

#[derive(Serialize)]
struct StackListRow {
    name: String,
    status: StackStatus,
    revision: Option<u32>,
    applied_at: Option<f64>,
    applied_by: Option<String>,
}

impl TableRow for StackListRow {
    const COLUMNS: &'static [&'static str] = &["NAME", "STATUS", ">REVISION", "APPLIED", "BY"];

    fn cells(&self) -> Vec<TableCell> {
        let known = [
            self.revision.map(|it| it.to_string()),
            self.applied_at.map(output::format_unix_time),
            self.applied_by.clone(),
        ];
        let known = known
            .into_iter()
            .map(|it| it.unwrap_or_else(|| "-".to_owned()));
        [self.name.clone(), word(self.status)]
            .into_iter()
            .chain(known)
            .map(TableCell::from)
            .collect()
    }
}

pub(super) async fn list(
    ctx: &CliContext,
    team: Option<&str>,
    watch: WatchArgs,
) -> anyhow::Result<()> {
    let (identity, store) = (StackCallerIdentity::find(ctx).await?, session::store(ctx)?);
    let teams = team.map_or_else(|| identity.teams(), |team| [team.to_owned()].into());
    let prefixes: Vec<String> = match team {
        None if identity.is_administrator() => vec![HEADS.to_owned()],
        _ => teams.iter().map(|team| format!("{HEADS}{team}/")).collect(),
    };
    let stacks = async || {
        let mut rows = Vec::new();
        for prefix in &prefixes {
            for entry in store.list(prefix).await? {
                let mut head: StackHead = serde_json::from_slice(&entry.value).unwrap_or_default();
                let name = entry.key[HEADS.len()..].trim_start_matches("-/").to_owned();
                let last = head.revisions.pop();
                let (revision, applied_at) = last.as_ref().map(|it| (it.number, it.at)).unzip();
                rows.push(StackListRow {
                    name,
                    status: head.status,
                    revision,
                    applied_at,
                    applied_by: last.map(|it| it.by),
                });
            }
        }
        Ok(rows)
    };
    output::listing(ctx.output, watch, stacks).await
}

#[derive(Serialize)]
struct StackResourceRow {
    kind: StackResourceKind,
    name: String,
    id: String,
    phase: StackResourcePhase,
    health: StackResourceHealth,
    drift: bool,
}

impl TableRow for StackResourceRow {
    const COLUMNS: &'static [&'static str] = &["KIND", "NAME", "IN TEMPLATE", "STATE"];

    fn cells(&self) -> Vec<TableCell> {
        let state = match (&self.health, self.phase) {
            (_, StackResourcePhase::Kept) => "kept".to_owned(),
            (StackResourceHealth::Ready, StackResourcePhase::Done)
                if self.kind == StackResourceKind::Job =>
            {
                "finished".to_owned()
            }
            (StackResourceHealth::Ready, StackResourcePhase::Done) => "ready".to_owned(),
            (StackResourceHealth::Ready, phase) => word(phase),
            (StackResourceHealth::Waiting(reason) | StackResourceHealth::Failed(reason), _) => {
                reason.clone()
            }
        };
        let state = if self.drift {
            format!("drifted; {state}")
        } else {
            state
        };
        [
            self.kind.to_string(),
            self.name.clone(),
            self.id.clone(),
            state,
        ]
        .map(TableCell::from)
        .into()
    }
}

pub(super) async fn show(ctx: &CliContext, name: &StackName) -> anyhow::Result<()> {
    let identity = StackCallerIdentity::find(ctx).await?;
    let name = identity.qualify(name)?;
    let (values, locked_by) = (
        PlaceholderValues::new(secrets::load(ctx, &name).await?),
        lease::holder(&session::store(ctx)?, &lease_key(&name)).await?,
    );
    let locked_by = locked_by.map(|entry| String::from_utf8_lossy(&entry.value).into_owned());
    let mut session = StackSession::new(
        ctx,
        &name,
        TemplateFiles::default(),
        None,
        reporter::terminal(ctx),
    )?;
    let mut run = session
        .run(
            values,
            StackApplyOptions {
                caller: identity.caller,
                adopt: false,
                delete_volumes: false,
            },
        )
        .await?;
    let head = run.state.head.clone().ok_or_else(|| not_found(&name))?;
    let revision = run.state.current().cloned().unwrap_or_default();
    // The drift is the plan that would restore the last applied state.
    let applied = run
        .state
        .records
        .values()
        .filter(|it| it.phase == StackResourcePhase::Done)
        .map(|it| it.resource.clone());
    let stack = Stack {
        resources: applied.collect(),
        outputs: revision.outputs.clone(),
        ..Stack::default()
    };
    let (plan, live) = run
        .survey(&StackGoal {
            stack,
            source: StackGoalSource::Revision(revision.number),
        })
        .await;
    let drifted: BTreeMap<_, _> = plan
        .steps
        .iter()
        .filter(|it| it.drift)
        .map(|it| ((it.kind, it.name.clone()), it))
        .collect();
    let rows = run.state.records.iter().map(|(key, record)| {
        let health = match (live.resources.get(key), live.unavailable.get(&key.0)) {
            (
                Some(Observed {
                    health: StackResourceHealth::Waiting(reason),
                    ..
                }),
                _,
            )
            | (_, Some(reason)) => StackResourceHealth::Waiting(run.values.scrub(reason)),
            (
                Some(Observed {
                    health: StackResourceHealth::Failed(reason),
                    ..
                }),
                _,
            ) => StackResourceHealth::Failed(run.values.scrub(reason)),
            (None, _) if !matches!(key.0, StackResourceKind::Job | StackResourceKind::Bucket) => {
                StackResourceHealth::Failed("it does not exist".to_owned())
            }
            _ => StackResourceHealth::Ready,
        };
        StackResourceRow {
            kind: key.0,
            name: key.1.clone(),
            id: record.resource.id.clone(),
            phase: record.phase,
            health,
            drift: drifted.contains_key(key),
        }
    });
    let (rows, outputs): (Vec<_>, _) = (
        rows.collect(),
        display_outputs(&revision.outputs, &run.values),
    );
    let revisions: Vec<Value> = head
        .revisions
        .iter()
        .map(|it| json!({"number": it.number, "by": it.by, "at": it.at, "restores": it.restores}))
        .collect();
    let document = json!({
        "stack": name.to_string(), "status": head.status, "error": head.error, "locked_by": locked_by, "revision": revision.number,
        "description": revision.description, "resources": rows, "drift": drifted.values().collect::<Vec<_>>(), "outputs": outputs, "revisions": revisions,
    });
    let is_unfinished = !matches!(
        head.status,
        StackStatus::Complete | StackStatus::RolledBack | StackStatus::Failed
    );
    let status = word(head.status)
        + if is_unfinished && locked_by.is_none() {
            " (interrupted; run the command again)"
        } else {
            ""
        };
    let fields = [
        ("stack", Some(name.to_string())),
        (
            "description",
            Some(revision.description).filter(|it| !it.is_empty()),
        ),
        ("status", Some(status)),
        ("locked by", locked_by),
        ("error", head.error),
    ];
    let fields: Vec<_> = fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?.into())))
        .collect();
    output::one(ctx.output, &document, &fields)?;
    if ctx.output != OutputFormat::Table {
        return Ok(());
    }
    output::line("")?;
    output::rows(ctx.output, &rows)?;
    let drift = drifted.values().flat_map(|step| {
        [format!("{} {}", step.kind, step.name)]
            .into_iter()
            .chain(changes(step))
    });
    let history = head.revisions.iter().map(|it| {
        let restores = it
            .restores
            .map(|number| format!("; rollback to {number}"))
            .unwrap_or_default();
        format!(
            "{}  {} by {}{restores}",
            it.number,
            output::format_unix_time(it.at),
            it.by
        )
    });
    output::text(
        &(text(section("Drift, and what an apply would restore", drift))
            + &outputs_text(&outputs)
            + &text(section("Revisions", history))),
    )
}
