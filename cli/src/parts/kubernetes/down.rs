//! `allot kubernetes rm`.

use std::time::Duration;

use allotment_kubernetes::installer::{self, UninstallOptions};
use serde_json::json;

use crate::components::duration;
use crate::context::CliContext;
use crate::conventions::{ForegroundArgs, RUN_IN_BACKGROUND};
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct KubernetesDownArgs {
    /// Also delete all Kubernetes objects and the control plane's keys
    #[arg(long)]
    delete_data: bool,
    /// Leave the claims' data on their nodes, for a later `restore`
    #[arg(long, requires = "delete_data")]
    keep_claims: bool,
    /// Wait this long for the pods to exit
    #[arg(long, value_parser = duration, default_value = "10m", value_name = "DURATION")]
    timeout: Duration,
    #[command(flatten)]
    foreground: ForegroundArgs,
}

pub(super) async fn run(ctx: &CliContext, args: &KubernetesDownArgs) -> anyhow::Result<()> {
    args.foreground.check(RUN_IN_BACKGROUND)?;
    let options = UninstallOptions {
        delete_data: args.delete_data,
        keep_claims: args.keep_claims,
        timeout: args.timeout,
    };
    installer::uninstall(ctx, &options).await?;
    output::done(
        ctx.output,
        json!({ "deleted_data": args.delete_data }),
        if args.delete_data {
            "Kubernetes is deleted"
        } else {
            "Kubernetes and its pods are stopped; `allot kubernetes add` resumes with the same objects and volumes"
        },
    )
}
