//! `allot secure`: migrates a plaintext cluster to one that requires TLS and authentication.

use std::process::ExitCode;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{ClearView, RequireProof, SecureCluster};

use super::{change_and_print, list};
use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow};

/// Arguments of `allot secure`.
#[derive(Debug, clap::Args)]
pub(crate) struct SecureArgs {
    #[command(subcommand)]
    command: SecureCommand,
}

#[derive(Debug, clap::Subcommand)]
enum SecureCommand {
    /// Create the cluster's CA; plaintext and unauthenticated requests are still accepted
    Begin,
    /// Show the progress, and the clients that still connect in plaintext
    Status,
    /// Reject plaintext and unauthenticated requests
    ///
    /// Example: `allot secure require --force`
    Require {
        /// Proceed even if clients connected in plaintext during the last day; they are locked out
        #[arg(long)]
        force: bool,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: SecureArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        SecureCommand::Begin => change_and_print(ctx, Change::Secure(SecureCluster {})).await,
        SecureCommand::Require { force } => {
            let force = Some(force);
            change_and_print(ctx, Change::Require(RequireProof { force })).await
        }
        SecureCommand::Status => {
            let view = list(ctx).await?;
            let anonymous = view.principals.iter().find(|p| p.kind == "anonymous");
            let allows_anonymous =
                anonymous.is_none_or(|p| p.rights.iter().any(|r| r == "administer"));
            output::note(match (view.secured, allows_anonymous) {
                (false, _) => {
                    "this cluster is not secured: anyone who can reach a port has full access; \
                     run `allot secure begin` to secure it"
                }
                (true, true) => {
                    "this cluster has a CA but still accepts plaintext and unauthenticated \
                     requests; once all clients use TLS, run `allot secure require`"
                }
                (true, false) => "this cluster requires TLS and authentication",
            });
            output::rows(ctx.output, &view.clear)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

impl TableRow for ClearView {
    const COLUMNS: &'static [&'static str] = &["ADDRESS", "KIND", "NAME", "LAST SEEN"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.address.as_str().into(),
            self.kind.as_str().into(),
            self.name.as_str().into(),
            output::format_unix_time(self.last).into(),
        ]
    }
}
