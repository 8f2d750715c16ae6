//! `allot stack`: flags and output. [`allotment_stacks::edge`] acts on the cluster.
//!
//! - `template`: the flags and files of a template. `change`: apply, rollback and rm.
//! - `view`, `reporter`: the output.

mod change;
mod reporter;
mod template;
mod view;

use std::process::ExitCode;
use std::time::Duration;

use allotment_stacks::StackName;

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode};
use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::ForegroundArgs;
use crate::output::WatchArgs;

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<StacksCommands>()),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum StacksCommands {
    /// Deploy a whole site from a TOSCA, CloudFormation or Heat template
    Stack(StackArgs),
}

impl PartCommand for StacksCommands {
    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        let Self::Stack(args) = *self;
        Box::pin(run(ctx, args))
    }
}

/// Arguments of `allot stack`.
#[derive(Debug, clap::Args)]
pub(crate) struct StackArgs {
    #[command(subcommand)]
    command: StackCommand,
}

#[derive(Debug, clap::Subcommand)]
enum StackCommand {
    /// Show what applying a TOSCA, CloudFormation or Heat template would change
    ///
    /// Example: `allot stack add --dry-run site.yaml --input team=physics`
    #[command(hide = true)]
    Plan {
        #[command(flatten)]
        template: template::StackTemplateArgs,
        /// Plan for an empty cluster, without connecting to one; missing inputs are listed, and are
        /// not an error
        #[arg(long)]
        offline: bool,
    },
    /// Create or update a stack from a template, and wait until it is healthy
    ///
    /// Run it again to resume after an interruption.
    ///
    /// Example: `allot stack add site.yaml --input team=physics`
    #[command(name = "add", aliases = ["apply", "update"])]
    Apply {
        #[command(flatten)]
        template: template::StackTemplateArgs,
        /// Show the plan, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// Plan for an empty cluster, without connecting to one; missing inputs are listed, and are
        /// not an error
        #[arg(long, requires = "dry_run")]
        offline: bool,
        /// Leave the resources as they are after a failure, so that you can inspect them
        #[arg(long)]
        no_rollback: bool,
        #[command(flatten)]
        pace: StackChangeFlags,
    },
    /// List stacks
    ///
    /// Example: `allot stack list`
    List {
        /// List only this team's stacks [default: all that you may change]
        team: Option<String>,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a stack's status, resources, drift, outputs and revisions
    ///
    /// Example: `allot stack show site`
    Show {
        /// Name of the stack, as NAME or TEAM/NAME
        stack: StackName,
    },
    /// Return to an earlier revision, or undo an unfinished apply
    ///
    /// Example: `allot stack rollback site --to 3`
    Rollback {
        #[command(flatten)]
        stored: StoredStackArgs,
        /// Return to this revision [default: the previous one; the latest after an unfinished apply]
        #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u32).range(1..))]
        to: Option<u32>,
    },
    /// Delete a stack and its resources; buckets and volumes are kept
    ///
    /// Example: `allot stack rm site`
    Rm {
        #[command(flatten)]
        stored: StoredStackArgs,
    },
}

/// The flags of the commands that need no template.
#[derive(Debug, clap::Args)]
struct StoredStackArgs {
    /// Name of the stack, as NAME or TEAM/NAME
    stack: StackName,
    /// Show the plan, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Destroy the persistent volumes of the apps that are deleted or replaced
    #[arg(long)]
    delete_volumes: bool,
    #[command(flatten)]
    pace: StackChangeFlags,
}

#[derive(Debug, clap::Args)]
struct StackChangeFlags {
    /// Wait this long for the resources of one stage to become healthy, finish or stop
    #[arg(long, value_parser = duration, default_value = "10m", value_name = "DURATION")]
    timeout: Duration,
    /// Do not ask on a terminal before deleting or replacing resources
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    foreground: ForegroundArgs,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: StackArgs) -> anyhow::Result<ExitCode> {
    use futures_util::FutureExt as _;
    let command = match &args.command {
        StackCommand::Plan { template, offline }
        | StackCommand::Apply {
            template,
            offline,
            dry_run: true,
            ..
        } => template::plan(ctx, template, *offline).boxed_local(),
        StackCommand::Apply {
            template,
            no_rollback,
            pace,
            ..
        } => change::apply(ctx, template, !no_rollback, pace).boxed_local(),
        StackCommand::List { team, watch } => {
            view::list(ctx, team.as_deref(), *watch).boxed_local()
        }
        StackCommand::Show { stack } => view::show(ctx, stack).boxed_local(),
        StackCommand::Rollback { stored, to } => {
            change::restore(ctx, stored, change::RestoreTarget::Revision(*to)).boxed_local()
        }
        StackCommand::Rm { stored } => {
            change::restore(ctx, stored, change::RestoreTarget::Nothing).boxed_local()
        }
    };
    command.await.map(|()| ExitCode::SUCCESS)
}
