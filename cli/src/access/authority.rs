//! `allot ca`: the certificate authority that signs the cluster's certificates.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{
    AuthorityView, CertifyAuthority, HolderView, RequestCertificate, RotateAuthority,
};
use allotment_security::site::certificates;

use super::{change, change_and_print, list, print_secret};
use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, CellTone, TableCell, TableRow};

/// Arguments of `allot ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct CaArgs {
    #[command(subcommand)]
    command: CaCommand,
}

#[derive(Debug, clap::Subcommand)]
enum CaCommand {
    /// List the trusted CAs
    Show,
    /// Create a new CA; components renew their certificates, and the old CA stays trusted
    Rotate,
    /// List the holders of certificates of an old CA, and the components that are locked out
    Holders,
    /// Print a certificate signing request, for your site's CA to sign the cluster's CA
    Request,
    /// Install the certificate that your site's CA issued for the cluster's CA
    ///
    /// Example: `allot ca certify cluster-ca.pem`
    Certify {
        /// PEM file with the certificate, followed by any intermediates
        file: PathBuf,
    },
    /// Stop trusting the old CA after a rotation
    #[command(after_help = "Example:\n  allot ca rotate && allot ca holders && allot ca retire")]
    Retire {
        /// CA id [default: the oldest]
        id: Option<String>,
        /// Lock out the holders of its certificates instead of failing
        #[arg(long)]
        force: bool,
    },
    /// Stop reporting a locked-out agent or framework that will not return
    ///
    /// Example: `allot ca forget NAME`
    Forget {
        /// Name from `allot ca holders`
        name: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: CaArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        CaCommand::Show => {
            output::rows(ctx.output, &list(ctx).await?.authorities)?;
            Ok(ExitCode::SUCCESS)
        }
        CaCommand::Rotate => change_and_print(ctx, Change::Rotate(RotateAuthority {})).await,
        CaCommand::Request => {
            let request = Change::RequestCertificate(RequestCertificate {});
            let advice = "have your CA sign it as an intermediate CA (CA:TRUE), then run `allot \
                ca certify FILE`";
            print_secret(ctx, "request", &change(ctx, request).await?, advice)
        }
        CaCommand::Certify { file } => {
            let chain = certificates(&file).map_err(|error| CliError::Usage(error.to_string()))?;
            let chain = chain.into_iter().map(Into::into).collect();
            change_and_print(ctx, Change::Certify(CertifyAuthority { chain })).await
        }
        CaCommand::Holders => {
            output::rows(ctx.output, &list(ctx).await?.holders)?;
            Ok(ExitCode::SUCCESS)
        }
        CaCommand::Forget { name } => change_and_print(ctx, Change::ForgetHolder(name)).await,
        CaCommand::Retire { id, force } => {
            let id = match id {
                Some(id) => id,
                None => {
                    let all = list(ctx).await?.authorities;
                    let oldest = all.into_iter().next_back().filter(|oldest| !oldest.signs);
                    let nothing = || {
                        CliError::Usage(
                            "the only CA is the active one and cannot be retired; run `allot ca \
                             rotate` first"
                                .to_owned(),
                        )
                    };
                    oldest.ok_or_else(nothing)?.id
                }
            };
            let retire = if force {
                Change::ForceRetire
            } else {
                Change::Retire
            };
            change_and_print(ctx, retire(id)).await
        }
    }
}

impl TableRow for AuthorityView {
    const COLUMNS: &'static [&'static str] = &["ID", "ACTIVE", "SINCE", "FINGERPRINT"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.id.as_str().into(),
            if self.signs { "yes" } else { "-" }.into(),
            output::format_unix_time(self.made_at).into(),
            self.fingerprint.as_str().into(),
        ]
    }
}

impl TableRow for HolderView {
    const COLUMNS: &'static [&'static str] = &["KIND", "NAME", "MACHINE", "CA", "STATE"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.kind.as_str().into(),
            self.name.as_str().into(),
            self.machine.as_deref().unwrap_or("-").into(),
            self.authority.as_deref().unwrap_or("unknown").into(),
            if self.locked_out {
                TableCell::new("locked out", CellTone::Bad)
            } else {
                TableCell::new("not renewed", CellTone::Busy)
            },
        ]
    }
}
