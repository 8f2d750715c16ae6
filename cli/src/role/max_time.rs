//! `allot role max-time`: the longest run times of roles.

use std::time::Duration;

use allotment_proto::allot::limits_client::LimitsClient;
use allotment_proto::allot::{GetLimitsRequest, SetMaxRunTimeRequest};
use allotment_proto::limits::{UsageLimits, time_text};
use allotment_types::Role;

use crate::context::{CliContext, limits_answer};
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow};

#[derive(Debug, clap::Subcommand)]
pub(super) enum MaxTimeCommand {
    /// Show the longest run time that applies to a role, or all that are set
    ///
    /// Example: `allot role max-time show eng`
    Show {
        /// Role name, such as eng/web [default: all roles with a longest run time]
        role: Option<Role>,
    },
    /// Limit how long new tasks run in a role and its subroles; services are exempt
    ///
    /// Example: `allot role max-time set eng 12h`
    Set {
        /// Role name, such as eng/web
        role: Role,
        /// Longest run time, such as 90s, 20m or 2h
        #[arg(value_name = "DURATION", value_parser = crate::workload::time_limit)]
        time: Duration,
    },
    /// Remove a role's longest run time
    ///
    /// Example: `allot role max-time rm eng`
    Rm {
        /// Role name, such as eng/web
        role: Role,
    },
}

/// Runs `allot role max-time`.
pub(super) async fn run(ctx: &CliContext, command: MaxTimeCommand) -> anyhow::Result<()> {
    let mut client = LimitsClient::new(ctx.leader().await?);
    let limits = limits_answer(ctx, client.get_limits(GetLimitsRequest::default()).await)?;
    let mut request = SetMaxRunTimeRequest::default();
    let role = match command {
        MaxTimeCommand::Show { role } => return show_roles(ctx, &limits, role),
        MaxTimeCommand::Set { role, time } => {
            request.seconds = Some(time.as_millis().div_ceil(1000).try_into()?);
            role
        }
        MaxTimeCommand::Rm { role } if limits.max_run_seconds.contains_key(role.as_str()) => role,
        MaxTimeCommand::Rm { role } => {
            let message = format!(
                "no longest run time is set on role {role}; see `allot role max-time show`"
            );
            return Err(CliError::NotFound(message).into());
        }
    };
    request.role = role.to_string();
    let limits = limits_answer(ctx, client.set_max_run_time(request).await)?;
    show_roles(ctx, &limits, Some(role))
}

fn show_roles(ctx: &CliContext, limits: &UsageLimits, only: Option<Role>) -> anyhow::Result<()> {
    let all = limits
        .max_run_seconds
        .keys()
        .filter_map(|name| Role::parse(name).ok());
    let roles = only.map_or_else(|| all.collect(), |role| vec![role]);
    let rows = roles.iter().map(|role| {
        let limit = limits.max_run_time(role);
        MaxTimeRow {
            role: role.to_string(),
            max_time_seconds: limit.as_ref().map(|it| it.time.as_secs()),
            set_on: limit.map(|it| it.role.to_string()),
        }
    });
    output::rows(ctx.output, &Vec::from_iter(rows))
}

#[derive(Debug, serde::Serialize)]
struct MaxTimeRow {
    role: String,
    max_time_seconds: Option<u64>,
    /// The role itself, or an ancestor with a shorter limit.
    set_on: Option<String>,
}

impl TableRow for MaxTimeRow {
    const COLUMNS: &'static [&'static str] = &["ROLE", ">MAX-TIME", "SET-ON"];

    fn cells(&self) -> Vec<TableCell> {
        let time = self
            .max_time_seconds
            .map(Duration::from_secs)
            .map(time_text);
        vec![
            self.role.as_str().into(),
            time.as_deref().unwrap_or("-").into(),
            self.set_on.as_deref().unwrap_or("-").into(),
        ]
    }
}
