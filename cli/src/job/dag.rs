//! `allot job dag`: runs a DAG in the foreground.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use allotment_batch::dag::runner;

use super::StdioOutput;
use crate::context::CliContext;
use crate::conventions::ForegroundArgs;
use crate::output::{self, OutputFormat};

/// Arguments of `allot job dag`.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct JobDagArgs {
    /// DAG file, in DAGMan syntax
    file: PathBuf,
    /// Allow at most this many nodes to have jobs in the queue; 0 means no limit [default: 0]
    #[arg(long, value_name = "N")]
    max_jobs: Option<usize>,
    /// Stop submitting nodes while this many of the DAG's jobs are idle; 0 means no limit
    /// [default: 0]
    #[arg(long, value_name = "N")]
    max_idle: Option<usize>,
    /// Run at most this many PRE scripts at a time [default: 20]
    #[arg(long, value_name = "N")]
    max_pre: Option<usize>,
    /// Run at most this many POST scripts at a time [default: 20]
    #[arg(long, value_name = "N")]
    max_post: Option<usize>,
    /// Run a node's POST script even if its PRE script failed
    #[arg(long)]
    always_run_post: bool,
    /// Read DAGMan settings from this file [default: the DAG's CONFIG file]
    #[arg(long, value_name = "FILE")]
    settings: Option<String>,
    /// Resume from this SAVE_POINT_FILE
    #[arg(long, value_name = "FILE", conflicts_with = "rescue")]
    load_save: Option<String>,
    /// Resume from this rescue file; 1 selects FILE.rescue001 [default: the latest]
    #[arg(long, value_name = "N")]
    rescue: Option<u32>,
    /// Start from the beginning and ignore earlier runs
    #[arg(long, conflicts_with = "rescue")]
    force: bool,
    /// Set the id that all jobs of the DAG share
    #[arg(long, default_value_t = 0, hide = true)]
    id: u32,
    /// Run this DAG file as part of the same DAG
    #[arg(long, value_name = "FILE", hide = true)]
    also: Vec<String>,
    /// Write FILE.dagman.out to this directory
    #[arg(long, value_name = "DIR", hide = true)]
    log_dir: Option<String>,
    /// Override DAGMAN_ALWAYS_RUN_POST with false
    #[arg(long, hide = true, conflicts_with = "always_run_post")]
    dont_always_run_post: bool,
    #[command(flatten)]
    foreground: ForegroundArgs,
}

pub(super) async fn run(ctx: &CliContext, args: JobDagArgs) -> anyhow::Result<ExitCode> {
    args.foreground.check("use `condor_submit_dag`")?;
    let file = args.file.to_string_lossy().into_owned();
    let args = runner::DagRunOptions {
        file: args.file,
        max_jobs: args.max_jobs,
        max_idle: args.max_idle,
        max_pre: args.max_pre,
        max_post: args.max_post,
        always_run_post: args.always_run_post,
        settings: args.settings,
        load_save: args.load_save,
        rescue: args.rescue,
        force: args.force,
        id: args.id,
        also: args.also,
        log_dir: args.log_dir,
        dont_always_run_post: args.dont_always_run_post,
    };
    let code = runner::run(ctx, Arc::new(StdioOutput), args).await?;
    if ctx.output != OutputFormat::Table {
        let result = serde_json::json!({ "file": file, "succeeded": code == ExitCode::SUCCESS });
        output::one(ctx.output, &result, &[])?;
    }
    Ok(code)
}
