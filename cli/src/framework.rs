//! `allot framework`: lists and removes the frameworks that receive offers.

use std::process::ExitCode;

use allotment_operator::framework::{find, frameworks};
use allotment_proto::allot::{FrameworkView, RemoveFrameworkRequest};
use serde_json::json;

use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::view;

/// Arguments of `allot framework`.
#[derive(Debug, clap::Args)]
pub(crate) struct FrameworkArgs {
    #[command(subcommand)]
    command: FrameworkCommand,
}

#[derive(Debug, clap::Subcommand)]
enum FrameworkCommand {
    /// List frameworks
    ///
    /// Example: `allot framework list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Remove a framework permanently and kill its tasks
    ///
    /// Example: `allot framework rm sweep`
    Rm {
        /// Framework id, id prefix or name
        framework: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: FrameworkArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        FrameworkCommand::List { watch } => {
            output::listing(ctx.output, watch, async || frameworks(ctx).await).await?;
        }
        FrameworkCommand::Rm { framework } => {
            let found = find(ctx, &framework).await?;
            let request = RemoveFrameworkRequest {
                framework_id: found.id.clone(),
            };
            let answer = ctx.operator().await?.remove_framework(request).await;
            answer.map_err(|status| ctx.refused(&status))?;
            let message = format!(
                "framework {} ({}) removed; killing {} active tasks",
                found.id, found.name, found.tasks_live
            );
            let result =
                json!({ "id": found.id, "name": found.name, "tasks_killed": found.tasks_live });
            output::done(ctx.output, result, &message)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

impl TableRow for FrameworkView {
    const COLUMNS: &'static [&'static str] = &[
        "ID", "NAME", "ROLES", "STATE", ">FOR", ">TASKS", ">OFFERS", ">CPUS", ">MEM", ">SHARE",
        "URL",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            self.name.as_str().into(),
            self.roles.join(",").into(),
            view::state(&self.state),
            output::age(self.since).into(),
            self.tasks_live.to_string().into(),
            self.offers_outstanding.to_string().into(),
            output::format_decimal(view::scalar(&self.allocated, "cpus")).into(),
            output::mib(view::scalar(&self.allocated, "mem")).into(),
            view::percent(self.dominant_share).into(),
            self.webui_url.as_deref().unwrap_or("-").into(),
        ]
    }
}
