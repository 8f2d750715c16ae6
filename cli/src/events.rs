//! `allot events`: shows and follows cluster events.

use std::process::ExitCode;

use allotment_proto::allot::{ClusterEvent, EventsRequest};

use crate::context::Context;
use crate::output::{self, Cell, Format, Row, Tone};
use crate::view::tone;

/// Arguments of `allot events`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stream new events after printing the recent ones
    #[arg(long, short)]
    follow: bool,
}

/// Runs the command.
pub(crate) async fn run(ctx: &Context, args: &Args) -> anyhow::Result<ExitCode> {
    let request = EventsRequest {
        replay: true,
        follow: Some(args.follow),
    };
    let answer = ctx.operator().await?.events(request).await;
    let mut events = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    let mut past = Vec::new();
    while let Some(event) = events.message().await.map_err(|s| ctx.refused(&s))? {
        if args.follow {
            tell(ctx.output, &event)?;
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
fn tell(format: Format, event: &ClusterEvent) -> anyhow::Result<()> {
    match format {
        Format::Table => {
            let colours = output::colours_on_stdout();
            let kind = Cell::new(format!("{:24}", event.kind), tone(&event.kind));
            output::line(&format!(
                "{}  {}  {}",
                Cell::new(output::clock(event.time), Tone::Dim).painted(colours),
                kind.painted(colours),
                Cell::from(event.message.as_str()).painted(colours)
            ))
        }
        Format::Json => output::line(&serde_json::to_string(event)?),
        Format::Yaml => output::text(&format!("---\n{}", serde_yaml_ng::to_string(event)?)),
    }
}

impl Row for ClusterEvent {
    const COLUMNS: &'static [&'static str] = &["TIME", "EVENT", "WHAT"];

    fn cells(&self) -> Vec<Cell> {
        vec![
            Cell::new(output::clock(self.time), Tone::Dim),
            Cell::new(self.kind.as_str(), tone(&self.kind)),
            self.message.as_str().into(),
        ]
    }
}
