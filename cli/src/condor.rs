//! HTCondor's commands, which are this program invoked under their names.
//!
//! [`allotment_batch::condor`] implements them. This file installs them and connects them to the
//! cluster.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::ExitCode;

use allotment_batch::condor::{self, Addresses, CondorPool, PoolConnector, TOOLS, Tool};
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

/// The command that this process was started as.
pub(crate) fn invoked_tool(program: Option<OsString>) -> Option<Tool> {
    let program = PathBuf::from(program?);
    let name = program.file_name()?.to_str()?;
    let found = TOOLS.iter().find(|(known, _)| *known == name);
    found.map(|(_, tool)| *tool)
}

/// Arguments of `allot install-condor`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallCondorArgs {
    /// Install the commands in this directory, which should be in your PATH
    dir: PathBuf,
}

/// Runs `allot install-condor`.
pub(crate) fn install(args: &InstallCondorArgs) -> anyhow::Result<ExitCode> {
    let program =
        std::env::current_exe().context("cannot determine the path of this executable")?;
    allotment_operator::host::create_directory(&args.dir)?;
    let dir = std::fs::canonicalize(&args.dir)?;
    for (name, _) in TOOLS {
        let link = dir.join(name);
        let is_ours = std::fs::read_link(&link).is_ok();
        if link.exists() && !is_ours {
            let text = format!(
                "{} already exists and is not a symbolic link; choose another directory, or \
                 remove it",
                link.display()
            );
            return Err(CliError::Usage(text).into());
        }
        if is_ours {
            std::fs::remove_file(&link)?;
        }
        std::os::unix::fs::symlink(&program, &link)
            .with_context(|| format!("cannot create {}", link.display()))?;
    }
    output::line(&format!(
        "installed {} commands in {}; add them to your PATH with `export PATH={}:$PATH`",
        TOOLS.len(),
        dir.display(),
        dir.display()
    ))?;
    Ok(ExitCode::SUCCESS)
}

/// Runs the command that this process was started as.
pub(crate) async fn run(tool: Tool) -> ExitCode {
    let arguments = std::env::args().skip(1).collect();
    match condor::run(tool, arguments, &Environment, &StdioOutput).await {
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
struct Environment;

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

    fn enter(&self, task: &str, rest: &[String]) -> anyhow::Error {
        let mut command = match std::env::current_exe() {
            Ok(program) => std::process::Command::new(program),
            Err(error) => return error.into(),
        };
        command.arg0("allot");
        command.args(["task", "exec", "--interactive"]);
        if std::io::IsTerminal::is_terminal(&std::io::stdin()) {
            command.arg("--tty");
        }
        command.args([task, "--"]);
        if rest.is_empty() {
            command.arg("/bin/sh");
        } else {
            command.args(rest);
        }
        if !self.master.is_empty() {
            command.env("ALLOT_MASTER", &self.master);
        }
        command.exec().into()
    }
}
