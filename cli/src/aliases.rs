//! HTCondor's commands, which are this program invoked under their names.
//!
//! [`allotment_batch::condor`] implements them. This file installs them and connects them to the
//! cluster, which Slurm's commands need too.

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_batch::condor::{self, Addresses, CondorPool, PoolConnector, TOOLS, TaskCommand};
use allotment_proto::allot::AgentView;
use allotment_security::Credentials;
use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use tonic::transport::Channel;

use crate::context::{CliContext, ConnectionArgs};
use crate::exit::CliError;
use crate::output;
use crate::queue::StdioOutput;
use crate::rpc::{self, PeerComponent};

/// Arguments of `allot install-condor` and `allot install-slurm`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    /// Install the commands in this directory, which should be in your PATH
    dir: PathBuf,
}

/// Runs `allot install-condor`.
pub(crate) fn install_condor(ctx: &CliContext, args: &InstallArgs) -> anyhow::Result<ExitCode> {
    install(
        ctx,
        args,
        &Vec::from_iter(TOOLS.iter().map(|(name, _)| *name)),
    )
}

/// Links each name to this program.
pub(crate) fn install(
    ctx: &CliContext,
    args: &InstallArgs,
    names: &[&str],
) -> anyhow::Result<ExitCode> {
    let program =
        std::env::current_exe().context("cannot determine the path of this executable")?;
    allotment_operator::host::create_directory(&args.dir)?;
    let dir = std::fs::canonicalize(&args.dir)?;
    let links = Vec::from_iter(names.iter().map(|name| dir.join(name)));
    if let Some(link) = links
        .iter()
        .find(|link| link.exists() && !link.is_symlink())
    {
        let text = format!(
            "{} already exists and is not a symbolic link; choose another directory, or remove it",
            link.display()
        );
        return Err(CliError::Usage(text).into());
    }
    for link in links {
        if link.is_symlink() {
            std::fs::remove_file(&link)?;
        }
        std::os::unix::fs::symlink(&program, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
    }
    if ctx.output != output::OutputFormat::Table {
        let result = serde_json::json!({ "directory": dir, "commands": names });
        return output::one(ctx.output, &result, &[]).map(|()| ExitCode::SUCCESS);
    }
    output::line(&format!(
        "installed {} commands in {}; add them to your PATH with `export PATH={}:$PATH`",
        names.len(),
        dir.display(),
        dir.display()
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Runs as the executable `name`, if that is one of HTCondor's.
pub(crate) fn try_condor(name: &str) -> Option<ExitCode> {
    let (_, tool) = TOOLS.iter().find(|(known, _)| *known == name)?;
    let arguments = std::env::args().skip(1).collect();
    let command = condor::run(*tool, arguments, &Environment, &StdioOutput);
    Some(run(Box::pin(command)))
}

/// Runs a command of another batch system, and reports a failure in its style.
pub(crate) fn run(command: LocalBoxFuture<'_, anyhow::Result<ExitCode>>) -> ExitCode {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return crate::exit::report(&error.into()),
    };
    match runtime.block_on(command) {
        Ok(code) => code,
        Err(error) if crate::exit::is_closed_pipe(&error) => ExitCode::SUCCESS,
        Err(error) => {
            output::error_bytes(
                format!("ERROR: {}\n", output::lines(&format!("{error:#}"))).as_bytes(),
            );
            ExitCode::FAILURE
        }
    }
}

/// Uses environment variables for the settings that a command's options omit.
pub(crate) struct Environment;

impl PoolConnector for Environment {
    fn pool(&self, addresses: Addresses) -> anyhow::Result<Box<dyn CondorPool>> {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        Ok(Box::new(CliContext::for_user(ConnectionArgs {
            master: addresses.master.or_else(|| variable("ALLOT_MASTER")),
            services: None,
            batch: addresses.batch.or_else(|| variable("ALLOT_BATCH")),
            credentials: std::env::var_os("ALLOT_CREDENTIALS"),
            output: output::OutputFormat::Table,
        })?))
    }

    fn job_channel<'a>(
        &self,
        url: &'a str,
        credentials: Credentials,
    ) -> LocalBoxFuture<'a, anyhow::Result<Channel>> {
        credentials.use_for_process();
        async move { Ok(rpc::connect(PeerComponent::Batch, url).await?) }.boxed_local()
    }
}

impl CondorPool for CliContext {
    fn masters(&self) -> &[String] {
        &self.masters
    }

    fn queue_url(&self) -> LocalBoxFuture<'_, anyhow::Result<String>> {
        async { Ok(self.batch_url().await?) }.boxed_local()
    }

    fn agents(&self) -> LocalBoxFuture<'_, anyhow::Result<Vec<AgentView>>> {
        allotment_operator::node::agents(self).boxed_local()
    }

    fn exec(&self, command: TaskCommand) -> LocalBoxFuture<'_, anyhow::Result<u8>> {
        Box::pin(async move {
            let mut tasks =
                allotment_operator::task::list(self, Some(&command.task), false).await?;
            tasks.retain(|task| task.id == command.task);
            let missing = || CliError::NotFound(format!("task {} has ended", command.task));
            let task = tasks.pop().ok_or_else(missing)?;
            crate::task_io::exec::run(&task, command.into()).await
        })
    }
}
