//! Prints functions, their logs and their failed events.

use std::time::Duration;

use allotment_functions::LogPage;
use allotment_functions::definition::{Code, Definition, FailedEvent, FunctionView};

use crate::function_client::api::FunctionsApi;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};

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

pub(super) async fn logs(api: &FunctionsApi, name: &str, follow: bool) -> anyhow::Result<()> {
    let mut after = 0;
    loop {
        let page: LogPage = api.get(&format!("{name}/logs?after={after}")).await?;
        // awslambdaric separates the lines of a traceback with carriage returns.
        output::text(&page.text.replace("\r\n", "\n").replace('\r', "\n"))?;
        if !follow {
            return Ok(());
        }
        after = page.next;
        tokio::time::sleep(FOLLOW_EVERY).await;
    }
}
