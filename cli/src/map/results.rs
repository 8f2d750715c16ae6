//! Prints a map's results on stdout, and its failures and progress on stderr.

use std::borrow::Cow;
use std::io::{IsTerminal as _, Write as _};

use allotment_functions::link::{CallOutcome, MapFunctionStatus};
use allotment_functions::map::Consumer;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::Value;

use super::inputs::{MapInputLabel, MapMode};
use crate::context::CliContext;
use crate::function_client::api::FunctionsApi;
use crate::output::{self, OutputFormat};

pub(super) struct MapResultPrinter {
    ctx: CliContext,
    mode: MapMode,
    pub(super) bar: ProgressBar,
    status: MapFunctionStatus,
    n_results: u64,
    n_failed: u64,
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Turns the counter into a bar, once the number of inputs is known.
pub(super) fn show_total(bar: &ProgressBar, total: u64) {
    bar.set_style(style(
        "{bar:30} {human_pos}/{human_len}, {eta} left  {wide_msg}",
    ));
    bar.set_length(total);
}

fn quoted(bytes: &[u8]) -> Cow<'_, str> {
    Value::from(String::from_utf8_lossy(bytes))
        .to_string()
        .into()
}

/// A function's result as one line of JSON. A result that is not JSON becomes a string.
fn json_line(payload: &[u8]) -> Cow<'_, str> {
    let is_json = |text: &&str| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
    match str::from_utf8(payload).ok().filter(is_json) {
        Some(text) if text.contains(['\n', '\r']) => text.replace(['\n', '\r'], "").into(),
        Some(text) => text.into(),
        None => quoted(payload),
    }
}

impl MapResultPrinter {
    pub(super) fn new(ctx: CliContext, mode: MapMode, total: Option<u64>) -> Self {
        let bar = ProgressBar::no_length()
            .with_style(style("{spinner} {human_pos} done in {elapsed}  {wide_msg}"));
        if let Some(total) = total {
            show_total(&bar, total);
        }
        Self {
            ctx,
            mode,
            bar,
            status: MapFunctionStatus::default(),
            n_results: 0,
            n_failed: 0,
        }
    }

    pub(super) fn check_success(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.n_failed == 0,
            "{} of {} inputs failed",
            self.n_failed,
            self.n_results
        );
        Ok(())
    }

    fn render(
        &self,
        label: &MapInputLabel,
        outcome: &CallOutcome,
        out: &mut Vec<u8>,
    ) -> std::io::Result<()> {
        if self.ctx.output == OutputFormat::Json {
            let (field, value) = match self.mode {
                _ if outcome.is_error => {
                    ("error", Value::from(outcome.summary()).to_string().into())
                }
                MapMode::Function => ("result", json_line(&outcome.payload)),
                MapMode::Command | MapMode::SharedCommand => ("result", quoted(&outcome.payload)),
            };
            return writeln!(
                out,
                r#"{{"input":{},"{field}":{value}}}"#,
                Value::from(label.to_string())
            );
        }
        match self.mode {
            MapMode::Function => writeln!(out, "{}", json_line(&outcome.payload)),
            MapMode::Command | MapMode::SharedCommand if outcome.is_error => Ok(()),
            MapMode::Command | MapMode::SharedCommand => out.write_all(&outcome.payload),
        }
    }

    fn print(&self, out: &[u8]) -> anyhow::Result<()> {
        match !out.is_empty() && std::io::stdout().is_terminal() {
            true => self.bar.suspend(|| output::bytes(out)),
            false => output::bytes(out),
        }
    }
}

impl Consumer<MapInputLabel> for MapResultPrinter {
    async fn url(&mut self) -> anyhow::Result<String> {
        Ok(FunctionsApi::find(&self.ctx).await?.url)
    }

    fn on_results(&mut self, results: Vec<(MapInputLabel, CallOutcome)>) -> anyhow::Result<()> {
        anyhow::ensure!(!self.bar.is_finished(), "the map was interrupted");
        let mut out = Vec::new();
        for (label, outcome) in results {
            self.n_results += 1;
            self.n_failed += u64::from(outcome.is_error);
            self.render(&label, &outcome, &mut out)?;
            if outcome.is_error || !outcome.log.is_empty() {
                self.print(&std::mem::take(&mut out))?;
                self.bar.suspend(|| {
                    output::error_bytes(&outcome.log);
                    if outcome.is_error {
                        output::print_error(&format!(
                            "input {label} failed: {}",
                            outcome.summary()
                        ));
                    }
                });
            }
        }
        self.print(&out)
    }

    fn on_progress(&mut self, finished: u64, status: &MapFunctionStatus) {
        self.bar.set_position(finished);
        if *status == self.status {
            return;
        }
        if let Some(problem) = &status.problem {
            self.bar
                .suspend(|| output::note(&format!("waiting: {problem}")));
        }
        self.bar.set_message(format!("workers: {}", status.workers));
        self.status = status.clone();
    }
}
