//! `allot token`: the join tokens for machines, service accounts and users.

use std::process::ExitCode;
use std::time::Duration;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{MakeToken, TokenView};
use allotment_security::{Grant, PrincipalKind};

use super::{change, change_and_print, list, print_secret};
use crate::components::duration;
use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow, WatchArgs};

/// Arguments of `allot token`.
#[derive(Debug, clap::Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TokenCommand {
    /// Create a join token and print it
    ///
    /// Example: `allot token add agent --for 1h --uses 10`
    Add {
        /// Kind of identity that the token grants: agent, master, program (service account) or user
        kind: PrincipalKind,
        /// Name of the identity; required for programs and users
        name: Option<String>,
        /// Grant this permission to a program or user, as in `allot user add` (repeatable)
        #[arg(long = "may", value_name = "PERMISSION")]
        rights: Vec<Grant>,
        /// Keep the token valid for this long [default: 24h]
        #[arg(long = "for", value_parser = duration, value_name = "DURATION")]
        life: Option<Duration>,
        /// Allow this many uses [default: 1 with a name, otherwise unlimited]
        #[arg(long, value_name = "N")]
        uses: Option<u32>,
    },
    /// List valid tokens
    ///
    /// Example: `allot token list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Revoke a token; credentials already issued with it stay valid
    ///
    /// Example: `allot token rm TOKEN_ID`
    Rm {
        /// Token id from `allot token list`
        id: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: TokenArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        TokenCommand::Add {
            kind,
            name,
            mut rights,
            life: lifetime,
            uses,
        } => {
            if kind == PrincipalKind::Program && rights.is_empty() {
                // By default a framework can view the cluster and run its users' workloads.
                rights = allotment_proto::pools::service_permissions(
                    name.as_deref().unwrap_or_default(),
                )
                .iter()
                .filter_map(|r| r.parse().ok())
                .collect();
            }
            let make = Change::MakeToken(MakeToken {
                kind: kind.to_string(),
                name,
                rights: rights.iter().map(ToString::to_string).collect(),
                seconds: lifetime.map(|lifetime| lifetime.as_secs()),
                uses,
            });
            let done = change(ctx, make).await?;
            print_secret(
                ctx,
                "token",
                &done,
                match kind {
                    PrincipalKind::Agent => "start the machine with `allot agent --join TOKEN`",
                    PrincipalKind::Master => "start it with `allot master --join TOKEN`",
                    PrincipalKind::Program => {
                        "start it with --join TOKEN, as in `allot batch --join TOKEN`; \
                         a custom framework logs in with `allot login TOKEN \
                         --credentials FILE`"
                    }
                    PrincipalKind::User => "log in with `allot login TOKEN`",
                },
            )
        }
        TokenCommand::List { watch } => {
            let tokens = async || Ok(list(ctx).await?.tokens);
            output::listing(ctx.output, watch, tokens).await?;
            Ok(ExitCode::SUCCESS)
        }
        TokenCommand::Rm { id } => change_and_print(ctx, Change::RemoveToken(id)).await,
    }
}

impl TableRow for TokenView {
    const COLUMNS: &'static [&'static str] = &["ID", "KIND", "NAME", ">USES", "EXPIRES", "BY"];

    fn cells(&self) -> Vec<TableCell> {
        let uses = self
            .uses_left
            .map_or_else(|| "any".to_owned(), |n| n.to_string());
        vec![
            self.id.as_str().into(),
            self.kind.as_str().into(),
            self.name.as_deref().unwrap_or("-").into(),
            uses.into(),
            output::format_unix_time(self.ends_at).into(),
            self.made_by.as_str().into(),
        ]
    }
}
