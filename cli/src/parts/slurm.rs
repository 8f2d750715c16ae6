//! Slurm's commands, which are this program invoked under their names.

use std::process::ExitCode;

use allotment_agent::containerizer::WrapperStarter;

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode};
use crate::aliases::{self, Environment, InstallArgs};
use crate::context::CliContext;
use crate::queue::StdioOutput;

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<SlurmCommands>()),
    run_internal: Some(|arguments| allotment_slurm::node_main(&arguments).into()),
    starter: Some(WrapperStarter::new(
        allotment_slurm::STARTER,
        allotment_slurm::starter_input,
    )),
    run_executable: Some(run_tool),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum SlurmCommands {
    /// Install Slurm-compatible commands, such as `sbatch`, for the batch queue
    ///
    /// Example: `allot install-slurm ~/.local/bin`
    InstallSlurm(InstallArgs),
}

impl PartCommand for SlurmCommands {
    fn uses_user_credentials(&self) -> bool {
        false
    }

    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        let Self::InstallSlurm(args) = *self;
        Box::pin(async move { aliases::install(ctx, &args, allotment_slurm::COMMANDS) })
    }
}

fn run_tool(tool: &'static str) -> ExitCode {
    aliases::run(Box::pin(async move {
        let arguments = std::env::args_os().skip(1).collect();
        let code = allotment_slurm::run(tool, arguments, &Environment, &StdioOutput);
        code.await.map(ExitCode::from)
    }))
}

#[cfg(test)]
mod tests {
    use crate::parts::PARTS;

    #[test]
    fn every_command_of_slurm_is_registered() {
        let part = PARTS.iter().find(|part| part.feature == "slurm").unwrap();
        assert_eq!(part.executables, allotment_slurm::COMMANDS);
    }
}
