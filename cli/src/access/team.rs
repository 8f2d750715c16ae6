//! `allot team`: a role, app group, accounting group, secret path and permissions under one name.

use std::process::ExitCode;

use allotment_operator::access::{TeamRow, create_group, teams_of};
use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{MakeToken, SetQuotaRequest, SetWeightRequest, TeamMembers};
use allotment_security::private;
use serde_json::json;

use super::{change, change_and_print, list};
use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::values::{QuotaAmounts, amounts};

/// Arguments of `allot team`.
#[derive(Debug, clap::Args)]
pub(crate) struct TeamArgs {
    #[command(subcommand)]
    command: TeamCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TeamCommand {
    /// Create a team, or add members to it; prints a login token for each new user
    ///
    /// Example: `allot team add eng user1 user2 --limit cpus=8,mem=16g`
    Add(TeamAddArgs),
    /// List the teams and their members
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Remove members from a team, or the whole team; its apps, jobs, secrets and quota remain
    ///
    /// Example: `allot team rm eng user2`
    Rm {
        /// The team's name
        team: String,
        /// The members to remove [default: all, and the team]
        members: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
struct TeamAddArgs {
    /// The name of the team, and of its role, app group, accounting group and secret path
    team: String,
    /// Users, who are created if needed, or `group:NAME` of an OpenID provider
    members: Vec<String>,
    /// Limit the team's resources, such as cpus=8,mem=16g [default: unchanged; none for a new team]
    #[arg(long, value_parser = amounts, value_name = "AMOUNTS")]
    limit: Option<QuotaAmounts>,
    /// Guarantee the team these resources [default: unchanged; none for a new team]
    #[arg(long, value_parser = amounts, value_name = "AMOUNTS")]
    guarantee: Option<QuotaAmounts>,
    /// Weight the team's fair share [default: unchanged; 1 for a new team]
    #[arg(long)]
    weight: Option<f64>,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: TeamArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        TeamCommand::Add(args) => add(ctx, args).await?,
        TeamCommand::List { watch } => {
            output::listing(ctx.output, watch, async || Ok(teams_of(&list(ctx).await?))).await?;
        }
        TeamCommand::Rm { team, members } => {
            return change_and_print(ctx, Change::RemoveTeam(TeamMembers { team, members })).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Every step can be repeated, so a command that failed halfway can be run again.
async fn add(ctx: &CliContext, args: TeamAddArgs) -> anyhow::Result<()> {
    let known = list(ctx).await?.principals;
    let is_new =
        |name: &&String| !name.starts_with("group:") && known.iter().all(|p| p.name != **name);
    let new: Vec<&String> = args.members.iter().filter(is_new).collect();
    for name in &new {
        allotment_security::identity::check_name(name).map_err(crate::exit::CliError::Usage)?;
    }
    let with = |members: Vec<String>| {
        let team = args.team.clone();
        Change::AddTeam(TeamMembers { team, members })
    };
    let done = change(ctx, with(Vec::new())).await?;
    set_share(ctx, &args).await?;
    let mut tokens = serde_json::Map::new();
    for name in new {
        let make = MakeToken {
            kind: "user".to_owned(),
            name: Some(name.clone()),
            ..MakeToken::default()
        };
        let token = change(ctx, Change::MakeToken(make)).await?;
        private::restrict_stdout();
        if ctx.output == output::OutputFormat::Table {
            output::line(&format!("{name} {}", token.token()))?;
        }
        tokens.insert(name.clone(), token.token().into());
    }
    if !args.members.is_empty() {
        change(ctx, with(args.members.clone())).await?;
    }
    match ctx.output {
        output::OutputFormat::Table => output::note(&done.message),
        format => output::done(
            format,
            json!({ "team": args.team, "tokens": tokens }),
            &done.message,
        )?,
    }
    if let Err(error) = create_group(ctx, &args.team).await {
        output::note(&format!(
            "the app group /{} was not created: {error:#}. Members' apps there still run in the \
             team's role; run this command again to enforce it for everyone",
            args.team
        ));
    }
    Ok(())
}

async fn set_share(ctx: &CliContext, args: &TeamAddArgs) -> anyhow::Result<()> {
    let role = || args.team.clone();
    if let Some(weight) = args.weight {
        let request = SetWeightRequest {
            role: role(),
            weight,
        };
        let set = ctx.operator().await?.set_weight(request).await;
        set.map_err(|status| ctx.refused(&status))?;
    }
    if args.limit.is_none() && args.guarantee.is_none() {
        return Ok(());
    }
    let mut roles = allotment_operator::role::roles(ctx).await?.into_iter();
    let before = roles
        .find(|known| known.name == args.team)
        .unwrap_or_default();
    let request = SetQuotaRequest {
        role: role(),
        limits: args
            .limit
            .clone()
            .map_or(before.limits, |amounts| amounts.0),
        guarantees: args
            .guarantee
            .clone()
            .map_or(before.guarantees, |amounts| amounts.0),
        force: None,
    };
    let set = ctx.operator().await?.set_quota(request).await;
    let set = set.map_err(|status| ctx.refused(&status))?.into_inner();
    set.warnings
        .iter()
        .for_each(|warning| output::note(warning));
    Ok(())
}

impl TableRow for TeamRow {
    const COLUMNS: &'static [&'static str] = &["NAME", "UNIX USER", "MEMBERS"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            self.unix_user.as_str().into(),
            self.members.join(", ").into(),
        ]
    }
}
