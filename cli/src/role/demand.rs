//! `allot role demand` and `allot role preemption`.

use std::time::Duration;

use allotment_proto::allot::{DemandView, GetDemandRequest, SetPreemptionRequest, WaitingView};

use crate::context::CliContext;
use crate::output::{self, TableCell, TableRow, WatchArgs};

/// A change of the preemption setting.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PreemptionCommand {
    /// Lend unused guarantees to other roles, and reclaim them by killing tasks
    #[command(after_help = "Example:\n  allot role preemption on --after 10s")]
    On {
        /// Preempt tasks once a guaranteed task has waited this long
        #[arg(long, value_parser = crate::components::duration, default_value = "30s", value_name = "DURATION")]
        after: Duration,
    },
    /// Keep unused guarantees idle, and kill no tasks
    Off,
}

async fn demand(ctx: &CliContext) -> anyhow::Result<DemandView> {
    let answer = ctx.operator().await?.get_demand(GetDemandRequest {}).await;
    Ok(answer.map_err(|status| ctx.refused(&status))?.into_inner())
}

/// Lists the pending demand.
pub(super) async fn list(ctx: &CliContext, watch: WatchArgs) -> anyhow::Result<()> {
    output::listing(ctx.output, watch, async || Ok(demand(ctx).await?.waiting)).await
}

/// Shows the preemption setting, after changing it if asked to.
pub(super) async fn preemption(
    ctx: &CliContext,
    change: Option<PreemptionCommand>,
) -> anyhow::Result<()> {
    let view = match change {
        None => demand(ctx).await?,
        Some(change) => {
            let after_seconds = match change {
                PreemptionCommand::On { after } => Some(after.as_secs_f64()),
                PreemptionCommand::Off => None,
            };
            let answer = ctx
                .operator()
                .await?
                .set_preemption(SetPreemptionRequest { after_seconds })
                .await;
            answer.map_err(|status| ctx.refused(&status))?.into_inner()
        }
    };
    let after = view.preempt_after_seconds;
    let text = after.map_or_else(
        || "off".to_owned(),
        |seconds| format!("on, after {seconds} s"),
    );
    output::one(
        ctx.output,
        &serde_json::json!({ "enabled": after.is_some(), "after_seconds": after }),
        &[("preemption", text.into())],
    )
}

impl TableRow for WaitingView {
    const COLUMNS: &'static [&'static str] = &[
        "ROLE",
        "FRAMEWORK",
        "NAME",
        ">COUNT",
        "NEEDS",
        "RUN TIME",
        "STATE",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let count = self.count.to_string();
        [
            self.role.as_str(),
            &self.framework_name,
            &self.key,
            &count,
            &self.needs,
            &self.run_time,
            self.state.as_deref().unwrap_or("-"),
        ]
        .map(TableCell::from)
        .into()
    }
}
