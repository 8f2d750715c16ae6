//! The queue's accounts and their fair-share settings.

use std::process::ExitCode;

use allotment_batch::internal::client::account::{all, set};
use allotment_proto::allot::{AccountView, SetAccountRequest};

use super::connect;
use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow};

/// Arguments of `allot job account`.
#[derive(Debug, clap::Args)]
pub(super) struct JobAccountArgs {
    /// Account: a user, an accounting group or group.user [default: list all accounts]
    name: Option<String>,
    /// Set the priority factor; accounts start with 1000, and 2000 halves the share
    #[arg(long, value_name = "F", requires = "name")]
    factor: Option<f64>,
    /// Limit the account and those below it to this many cores; -1 removes the quota
    #[arg(
        long,
        value_name = "CORES",
        requires = "name",
        allow_negative_numbers = true
    )]
    quota: Option<f64>,
    /// Allow the account to exceed its quota with cores that no other account wants
    #[arg(long, value_name = "BOOL", requires = "name")]
    surplus: Option<bool>,
}

pub(super) async fn run(ctx: &CliContext, args: JobAccountArgs) -> anyhow::Result<ExitCode> {
    let mut batch = connect(ctx).await?;
    let changes = args.factor.is_some() || args.quota.is_some() || args.surplus.is_some();
    if let Some(name) = args.name.clone().filter(|_| changes) {
        let request = SetAccountRequest {
            name,
            factor: args.factor,
            quota: args.quota,
            surplus: args.surplus,
        };
        set(&mut batch, request).await?;
    }
    let mut accounts = all(&mut batch).await?;
    accounts.retain(|account| args.name.as_ref().is_none_or(|name| *name == account.name));
    output::rows(ctx.output, &accounts)?;
    Ok(ExitCode::SUCCESS)
}

impl TableRow for AccountView {
    const COLUMNS: &'static [&'static str] = &[
        "NAME",
        ">PRIORITY",
        ">FACTOR",
        ">CORES",
        ">CORE-HOURS",
        ">QUOTA",
        "SURPLUS",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            format!("{:.2}", self.priority).into(),
            self.factor.to_string().into(),
            self.cores.to_string().into(),
            format!("{:.2}", self.core_seconds / 3600.0).into(),
            self.quota
                .map_or_else(|| "-".to_owned(), |quota| quota.to_string())
                .into(),
            if self.surplus { "yes" } else { "-" }.into(),
        ]
    }
}
