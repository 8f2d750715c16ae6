//! `allot role`: the roles that share the cluster, their current shares, and their weights and
//! quotas.

mod demand;
mod max_time;

use std::process::ExitCode;

use allotment_operator::role::roles;
use allotment_proto::allot::{RoleView, SetQuotaRequest, SetWeightRequest};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, TableCell, TableRow, WatchArgs};
use crate::values::{QuotaAmounts, amounts};
use crate::view;

/// Arguments of `allot role`.
#[derive(Debug, clap::Args)]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
}

#[derive(Debug, clap::Subcommand)]
enum RoleCommand {
    /// List roles
    ///
    /// Example: `allot role list --watch`
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a role
    ///
    /// Example: `allot role show eng/web`
    Show {
        /// Role name, such as eng/web
        role: String,
    },
    /// Set a role's fair-share weight and rescind the offers to competing roles
    ///
    /// Example: `allot role weight eng 2`
    Weight {
        /// Role name, such as eng/web
        role: String,
        /// New weight, at least 0.001; a role's weight is 1 until you set it
        weight: f64,
    },
    /// List the tasks that are waiting for resources, with the reasons
    ///
    /// Example: `allot role demand --watch`
    Demand {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show, enable or disable preemption for quota guarantees
    ///
    /// Example: `allot role preemption off`
    Preemption {
        #[command(subcommand)]
        change: Option<demand::PreemptionCommand>,
    },
    /// Manage the longest run times of roles
    MaxTime {
        #[command(subcommand)]
        command: max_time::MaxTimeCommand,
    },
    /// Manage the resource limits and guarantees of roles
    Quota {
        #[command(subcommand)]
        command: QuotaCommand,
    },
}

#[derive(Debug, clap::Subcommand)]
enum QuotaCommand {
    /// Show a role's quota, or all quotas
    ///
    /// Example: `allot role quota show eng`
    Show {
        /// Role name, such as eng/web [default: all roles with a quota]
        role: Option<String>,
    },
    /// Set a role's quota, replacing the previous one
    ///
    /// Example: `allot role quota set eng --limit cpus=8,mem=16g --guarantee cpus=2`
    Set {
        /// Role name, such as eng/web
        role: String,
        /// Limit the role and its subroles to these amounts, such as cpus=8,mem=16384 [default: no
        /// limit]
        #[arg(long, value_parser = amounts, value_name = "AMOUNTS")]
        limit: Option<QuotaAmounts>,
        /// Guarantee these amounts to the role, such as cpus=2 [default: no guarantee]
        #[arg(long, value_parser = amounts, value_name = "AMOUNTS")]
        guarantee: Option<QuotaAmounts>,
        /// Set the limit even if the role uses more; it gets nothing new until it is below the
        /// limit
        #[arg(long)]
        force: bool,
    },
    /// Remove a role's quota
    ///
    /// Example: `allot role quota rm eng`
    Rm {
        /// Role name, such as eng/web
        role: String,
    },
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: RoleArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        RoleCommand::List { watch } => {
            output::listing(ctx.output, watch, async || roles(ctx).await).await?;
        }
        RoleCommand::Show { role } => show(ctx, &find(ctx, &role).await?)?,
        RoleCommand::Weight { role, weight } => {
            let request = SetWeightRequest { role, weight };
            let answer = ctx.operator().await?.set_weight(request).await;
            let set = answer.map_err(|status| ctx.refused(&status))?;
            show(ctx, &set.into_inner())?;
        }
        RoleCommand::Demand { watch } => demand::list(ctx, watch).await?,
        RoleCommand::Preemption { change } => demand::preemption(ctx, change).await?,
        RoleCommand::MaxTime { command } => max_time::run(ctx, command).await?,
        RoleCommand::Quota { command } => quota(ctx, command).await?,
    }
    Ok(ExitCode::SUCCESS)
}

async fn quota(ctx: &CliContext, command: QuotaCommand) -> anyhow::Result<()> {
    let request = match command {
        QuotaCommand::Show { role: Some(role) } => return show(ctx, &find(ctx, &role).await?),
        QuotaCommand::Show { role: None } => {
            let mut roles = roles(ctx).await?;
            roles.retain(|role| !role.guarantees.is_empty() || !role.limits.is_empty());
            let quotas: Vec<QuotaRow> = roles.into_iter().map(QuotaRow).collect();
            return output::rows(ctx.output, &quotas);
        }
        QuotaCommand::Set {
            role,
            limit,
            guarantee,
            force,
        } => {
            if limit.is_none() && guarantee.is_none() {
                return Err(CliError::Usage(format!(
                    "the quota of role {role} would be empty; pass --limit or --guarantee, or \
                     remove it with `allot role quota rm {role}`"
                ))
                .into());
            }
            SetQuotaRequest {
                role,
                guarantees: guarantee.map_or_else(Vec::new, |amounts| amounts.0),
                limits: limit.map_or_else(Vec::new, |amounts| amounts.0),
                force: Some(force),
            }
        }
        QuotaCommand::Rm { role } => {
            let known = find(ctx, &role).await?;
            if known.guarantees.is_empty() && known.limits.is_empty() {
                return Err(CliError::NotFound(format!(
                    "role {role} has no quota; see `allot role quota show`"
                ))
                .into());
            }
            SetQuotaRequest {
                role,
                ..Default::default()
            }
        }
    };
    let answer = ctx.operator().await?.set_quota(request).await;
    let set = answer.map_err(|status| ctx.refused(&status))?.into_inner();
    for warning in &set.warnings {
        output::note(warning);
    }
    show(ctx, &set.role)
}

async fn find(ctx: &CliContext, name: &str) -> anyhow::Result<RoleView> {
    let roles = roles(ctx).await?.into_iter();
    let found = roles.into_iter().find(|role| role.name == name);
    found.ok_or_else(|| {
        CliError::NotFound(format!(
            "role {name:?} not found: no framework, reservation, weight or quota refers to it; \
             see `allot role list`"
        ))
        .into()
    })
}

fn show(ctx: &CliContext, role: &RoleView) -> anyhow::Result<()> {
    let frameworks = if role.frameworks.is_empty() {
        "-".to_owned()
    } else {
        role.frameworks.join(", ")
    };
    output::one(
        ctx.output,
        role,
        &[
            ("role", role.name.as_str().into()),
            ("weight", output::format_decimal(role.weight).into()),
            ("share", view::percent(role.dominant_share).into()),
            ("guarantee", view::scalars(&role.guarantees).into()),
            ("limit", view::scalars(&role.limits).into()),
            ("consumed", view::scalars(&role.consumed).into()),
            ("allocated", view::resources(&role.allocated).into()),
            ("offered", view::resources(&role.offered).into()),
            ("frameworks", frameworks.into()),
        ],
    )
}

impl TableRow for RoleView {
    const COLUMNS: &'static [&'static str] = &[
        "ROLE",
        ">WEIGHT",
        ">FRAMEWORKS",
        ">CPUS",
        ">MEM",
        ">SHARE",
        "OFFERED",
        "GUARANTEE",
        "LIMIT",
    ];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.name.as_str().into(),
            output::format_decimal(self.weight).into(),
            self.frameworks.len().to_string().into(),
            output::format_decimal(view::scalar(&self.allocated, "cpus")).into(),
            output::mib(view::scalar(&self.allocated, "mem")).into(),
            view::percent(self.dominant_share).into(),
            view::resources(&self.offered).into(),
            view::scalars(&self.guarantees).into(),
            view::scalars(&self.limits).into(),
        ]
    }
}

/// A role's row in the quota table.
#[derive(Debug, serde::Serialize)]
#[serde(transparent)]
struct QuotaRow(RoleView);

impl TableRow for QuotaRow {
    const COLUMNS: &'static [&'static str] = &["ROLE", "GUARANTEE", "LIMIT", "CONSUMED"];

    fn cells(&self) -> Vec<TableCell> {
        vec![
            self.0.name.as_str().into(),
            view::scalars(&self.0.guarantees).into(),
            view::scalars(&self.0.limits).into(),
            view::scalars(&self.0.consumed).into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::amounts;

    #[test]
    fn amounts_are_names_and_numbers() {
        let read = amounts("cpus=8, mem=16384").unwrap().0;
        let read: Vec<_> = read.iter().map(|s| (s.name.as_str(), s.value)).collect();
        assert_eq!(read, [("cpus", 8.0), ("mem", 16384.0)]);
        assert_eq!(amounts("disk=1g").unwrap().0[0].value, 1024.0);
        for wrong in ["", "cpus", "cpus=", "=4", "cpus=-1", "cpus=NaN", "cpus=4g"] {
            assert!(amounts(wrong).is_err(), "{wrong}");
        }
    }
}
