//! Prints functions, their logs and their failed events.

use std::time::Duration;

use allotment_functions::LogPage;
use allotment_functions::internal::definition::{Code, Definition, FailedEvent, FunctionView};

use crate::context::CliContext;
use crate::exit::usage;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};
use crate::parts::functions::client::api::FunctionsApi;
use crate::task_io::logs::LogArgs;
use crate::task_io::untimed::UntimedLog;
use crate::work::{WorkItem, WorkKind};

const FOLLOW_EVERY: Duration = Duration::from_millis(250);

/// A short description of a function's code.
pub(super) fn code(definition: &Definition) -> String {
    match &definition.code {
        Code::Image { name, .. } => name.clone(),
        Code::Zip(_) if definition.handler.is_empty() => definition.runtime.clone(),
        Code::Zip(_) => format!("{} ({})", definition.handler, definition.runtime),
    }
}

fn list(items: impl IntoIterator<Item: ToString>) -> TableCell {
    let items: Vec<_> = items.into_iter().map(|it| it.to_string()).collect();
    if items.is_empty() {
        TableCell::new("-", CellTone::Dim)
    } else {
        items.join(", ").into()
    }
}

impl TableRow for FunctionView {
    const COLUMNS: &'static [&'static str] = &[
        "NAME", "ROLE", "CODE", ">WORKERS", ">WAITING", ">FAILED", "TRIGGERS", "NOTE",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            list(&self.definition.role),
            code(&self.definition).into(),
            self.workers.to_string().into(),
            self.waiting.to_string().into(),
            self.failed_events.to_string().into(),
            list(&self.definition.triggers),
            TableCell::new(self.problem.as_deref().unwrap_or_default(), CellTone::Busy),
        ]
    }
}

impl TableRow for FailedEvent {
    const COLUMNS: &'static [&'static str] =
        &["REQUEST", "ACCEPTED", ">ATTEMPTS", "ERROR", "EVENT"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.request_id.as_str().into(),
            output::format_unix_time(self.accepted).into(),
            self.attempts.to_string().into(),
            TableCell::new(&self.error, CellTone::Bad),
            console::truncate_str(&self.payload, 200, "…").into(),
        ]
    }
}

pub(super) fn show(format: OutputFormat, view: &FunctionView) -> anyhow::Result<()> {
    let definition = &view.definition;
    let limit = definition
        .workers_max
        .map(|n| format!(" of at most {n}"))
        .unwrap_or_default();
    let size = format!(
        "{} cores, {} MiB",
        definition.worker_cpus(),
        definition.memory_mib
    );
    let retries = format!(
        "{}, the first after {} s",
        definition.retries, definition.retry_delay_secs
    );
    let fields = [
        ("name", view.name.as_str().into()),
        ("role", list(&definition.role)),
        ("code", code(definition).into()),
        ("modified", output::format_unix_time(view.modified).into()),
        ("worker size", size.into()),
        ("timeout", format!("{} s", definition.timeout_secs).into()),
        ("retries", retries.into()),
        ("variables", list(definition.environment.keys())),
        ("triggers", list(&definition.triggers)),
        ("URL", list(view.urls.values())),
        ("workers", format!("{}{limit}", view.workers).into()),
        ("waiting", view.waiting.to_string().into()),
        ("failed events", view.failed_events.to_string().into()),
        ("note", list(view.problem.iter().chain(&view.url_problem))),
    ];
    output::one(format, view, &fields)
}

pub(super) async fn failed(
    format: OutputFormat,
    api: &FunctionsApi,
    name: &str,
) -> anyhow::Result<()> {
    let mut all = Vec::new();
    loop {
        let page: Vec<FailedEvent> = api
            .get(&format!("{name}/failed?skip={}", all.len()))
            .await?;
        if page.is_empty() {
            return output::rows(format, &all);
        }
        all.extend(page);
    }
}

pub(super) async fn logs(
    ctx: &CliContext,
    api: &FunctionsApi,
    name: &str,
    args: LogArgs,
) -> anyhow::Result<()> {
    if args.stderr || args.stdout {
        return Err(usage(
            "a function has one log for stdout and stderr; omit --stderr and --stdout",
        ));
    }
    let (mut log, mut after) = (
        UntimedLog::new(args, ctx.output, ("function", name.to_owned()))?,
        None,
    );
    loop {
        let page: LogPage = api
            .get(&format!("{name}/logs?after={}", after.unwrap_or(0)))
            .await?;
        // awslambdaric separates the lines of a traceback with carriage returns.
        let text = page.text.replace("\r\n", "\n").replace('\r', "\n");
        if after.is_none() {
            log.count(text.as_bytes());
        }
        log.print(text.as_bytes())?;
        if !args.follow {
            return log.finish();
        }
        after = Some(page.next);
        tokio::time::sleep(FOLLOW_EVERY).await;
    }
}

pub(super) fn work_item(view: &FunctionView, has_unique_name: bool) -> WorkItem {
    let kind = if view.definition.is_executor() {
        WorkKind::Python
    } else if view.definition.temporary {
        WorkKind::Map
    } else {
        WorkKind::Function
    };
    let state = match (view.workers, view.waiting) {
        (0, 0) => "idle",
        (0, _) => "waiting",
        _ => "running",
    };
    let name = if has_unique_name {
        view.name.clone()
    } else {
        view.reference()
    };
    WorkItem {
        running: view.workers as u64,
        waiting: view.waiting as u64,
        role: view.definition.role.clone(),
        alias: (!has_unique_name).then(|| view.name.clone()),
        description: code(&view.definition),
        why: view.problem.clone(),
        ..WorkItem::new(kind, &name, state)
    }
}
