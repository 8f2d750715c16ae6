//! `allot kubernetes status`.

use allotment_kubernetes::installer::{self, PlaneNodeStatus};

use crate::context::CliContext;
use crate::output::{self, CellTone, TableCell, TableRow};

impl TableRow for PlaneNodeStatus {
    const COLUMNS: &'static [&'static str] = &[
        "NODE",
        "AGENT",
        "ETCD",
        "API",
        "SERVER",
        "APP",
        "CONTROLLERS",
        "SCHEDULER",
        "FRAMEWORK",
    ];

    fn cells(&self) -> Vec<TableCell> {
        let tone = |is_good| {
            if is_good {
                CellTone::Good
            } else {
                CellTone::Bad
            }
        };
        let ready =
            |is_ready| TableCell::new(if is_ready { "ready" } else { "down" }, tone(is_ready));
        let running = |runs| TableCell::new(if runs { "running" } else { "down" }, tone(runs));
        vec![
            self.node.as_str().into(),
            TableCell::new(&self.agent_state, tone(self.agent_state == "registered")),
            ready(self.etcd_ready),
            ready(self.api_server_ready),
            self.server.as_str().into(),
            self.etcd_app.as_str().into(),
            running(self.controller_manager_running),
            running(self.scheduler_running),
            running(self.framework_running),
        ]
    }
}

pub(super) async fn run(ctx: &CliContext) -> anyhow::Result<()> {
    output::rows(ctx.output, &installer::status(ctx).await?)
}
