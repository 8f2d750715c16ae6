//! `condor_userprio`: fair-share accounts and their usage, best priority first.

use std::process::ExitCode;

use allotment_proto::internal::allot::SetAccountRequest;
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::CondorPool;
use super::args::{CondorArgs, OptionArity};
use crate::internal::client::{BatchClientError, CommandOutput, account};

/// The options of `condor_userprio`.
pub(super) const OPTIONS: &[(&str, OptionArity)] = &[
    ("allusers", OptionArity::Nothing),
    ("all", OptionArity::Nothing),
    ("setfactor", OptionArity::Words(2)),
    ("setceiling", OptionArity::Words(2)),
    ("usage", OptionArity::Nothing),
    ("grouporder", OptionArity::Nothing),
];

pub(super) async fn run(
    ctx: &dyn CondorPool,
    output: &dyn CommandOutput,
    args: &CondorArgs,
) -> anyhow::Result<ExitCode> {
    let mut batch = ctx.connect().await?;
    if let Some((_, [name, factor])) = args.occurrences("setfactor").next_back() {
        let number = factor.parse().map_err(|_| {
            BatchClientError::Usage(format!(
                "{factor:?} is not a valid priority factor; use a number of at least 1"
            ))
        })?;
        let request = SetAccountRequest {
            name: name.split('@').next().unwrap_or(name).to_owned(),
            factor: Some(number),
            ..SetAccountRequest::default()
        };
        account::set(&mut batch, request).await?;
        output.line(&format!(
            "The priority factor of {name} was set to {number:.6}"
        ))?;
        return Ok(ExitCode::SUCCESS);
    }
    if let Some((_, [name, cores])) = args.occurrences("setceiling").next_back() {
        let quota = cores.parse().map_err(|_| {
            BatchClientError::Usage(format!(
                "{cores:?} is not a valid number of cores; use -1 for no ceiling"
            ))
        })?;
        let request = SetAccountRequest {
            name: name.split('@').next().unwrap_or(name).to_owned(),
            quota: Some(quota),
            ..SetAccountRequest::default()
        };
        account::set(&mut batch, request).await?;
        output.line(&format!("The ceiling of {name} was set to {cores}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut accounts = account::all(&mut batch).await?;
    if args.has_option("grouporder") {
        accounts.sort_by(|a, b| a.name.cmp(&b.name));
    }
    let now = Timestamp::now().to_zoned(TimeZone::system());
    let width = accounts.iter().map(|account| account.name.chars().count());
    let width = width.max().unwrap_or(0).max(18);
    let line = format!("{:-<width$} ------------ --------- ------ ------------", "");
    let mut text = format!(
        "Last Priority Update: {}\n{:<width$}    Effective   Priority   Res   Total Usage\n\
         {:<width$}     Priority    Factor   In Use (wghted-hrs)\n{line}\n",
        now.strftime("%m/%d %H:%M"),
        "",
        "User Name"
    );
    let (mut cores, mut hours) = (0.0, 0.0);
    for account in &accounts {
        // A group's usage includes that of its members, so only top-level accounts are summed.
        if !account.name.contains('.') {
            cores += account.cores;
        }
        hours += account.core_seconds / 3600.0;
        text += &format!(
            "{:<width$} {:>12.2} {:>9.2} {:>6} {:>12.2}\n",
            account.name,
            account.priority,
            account.factor,
            account.cores,
            account.core_seconds / 3600.0
        );
    }
    text += &format!(
        "{line}\n{:<width$} {:>12} {:>9} {cores:>6} {hours:>12.2}\n",
        format!("Number of users: {}", accounts.len()),
        "",
        ""
    );
    output.text(&text)?;
    Ok(ExitCode::SUCCESS)
}
