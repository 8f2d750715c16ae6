//! `allot events`: shows and follows cluster events.

use std::process::ExitCode;

use allotment_proto::allot::{ClusterEvent, EventsRequest};

use crate::context::CliContext;
use crate::output::{self, CellTone, OutputFormat, TableCell, TableRow};
use crate::view::tone;

/// Arguments of `allot events`.
#[derive(Debug, clap::Args)]
pub(crate) struct EventsArgs {
    /// Stream new events after printing the recent ones
    #[arg(long, short)]
    follow: bool,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: &EventsArgs) -> anyhow::Result<ExitCode> {
    let request = EventsRequest {
        replay: true,
        follow: Some(args.follow),
    };
    let answer = ctx.operator().await?.events(request).await;
    let mut events = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    let mut past = Vec::new();
    while let Some(event) = events.message().await.map_err(|s| ctx.refused(&s))? {
        if args.follow {
            print_event(ctx.output, &event)?;
        } else {
            past.push(event);
        }
    }
    if !args.follow {
        output::rows(ctx.output, &past)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints one event as it arrives: a line for humans, or a JSON line or YAML document for programs.
fn print_event(format: OutputFormat, event: &ClusterEvent) -> anyhow::Result<()> {
    match format {
        OutputFormat::Table => {
            let colours = output::colours_on_stdout();
            let kind = TableCell::new(format!("{:24}", event.kind), tone(&event.kind));
            output::line(&format!(
                "{}  {}  {}",
                TableCell::new(output::format_unix_time(event.time), CellTone::Dim)
                    .painted(colours),
                kind.painted(colours),
                TableCell::from(event.message.as_str()).painted(colours)
            ))
        }
        OutputFormat::Json => output::data_line(&serde_json::to_string(event)?),
        OutputFormat::Yaml => {
            output::bytes(format!("---\n{}", serde_yaml_ng::to_string(event)?).as_bytes())
        }
    }
}

impl TableRow for ClusterEvent {
    const COLUMNS: &'static [&'static str] = &["TIME", "EVENT", "WHAT"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            TableCell::new(output::format_unix_time(self.time), CellTone::Dim),
            TableCell::new(self.kind.as_str(), tone(&self.kind)),
            self.message.as_str().into(),
        ]
    }
}
