//! `allot kubernetes`: upstream's control plane as apps, and the framework that supplies its nodes.

mod backup;
mod config;
mod down;
mod forward;
mod pods;
mod status;
mod up;

use std::path::PathBuf;
use std::process::ExitCode;

use allotment_framework_sdk::runtime::{Descriptor, StartError};
use allotment_kubernetes::{KubernetesConfig, NAME};

use super::command::{PartCommand, PartCommands};
use super::{CliFuture, PartCode, WorkSource};
use crate::components::framework::FrameworkFlags;
use crate::components::{self, RunningComponent};
use crate::context::CliContext;

pub(super) static CODE: PartCode = PartCode {
    commands: Some(PartCommands::of::<KubernetesCommands>()),
    work: Some(WorkSource {
        list: |ctx| Box::pin(pods::work(ctx)),
        logs: |ctx, name, args| Box::pin(pods::logs(ctx, name, args)),
    }),
    ..PartCode::EMPTY
};

#[derive(Debug, clap::Subcommand)]
enum KubernetesCommands {
    /// Run Kubernetes workloads with kubectl and helm
    Kubernetes(KubernetesArgs),
}

impl PartCommand for KubernetesCommands {
    fn is_server(&self) -> bool {
        let Self::Kubernetes(args) = self;
        matches!(args.command, KubernetesCommand::Serve(_))
    }

    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode> {
        let Self::Kubernetes(args) = *self;
        Box::pin(run(ctx, args))
    }
}

/// Only for the defaults of the common flags: `allot local` and `allot setup` do not run it.
const DESCRIPTOR: Descriptor = Descriptor {
    name: NAME,
    about: "",
    port: 6447,
    is_port_fixed: true,
    unit: "",
    start: |_| {
        Box::pin(async {
            Err(StartError::Framework(anyhow::anyhow!(
                "run `allot kubernetes add`"
            )))
        })
    },
};

/// Arguments of `allot kubernetes`.
#[derive(Debug, clap::Args)]
pub(crate) struct KubernetesArgs {
    #[command(subcommand)]
    command: KubernetesCommand,
}

#[derive(Debug, clap::Subcommand)]
enum KubernetesCommand {
    /// Start or update the control plane, and write an administrator's kubeconfig
    ///
    /// Example: `allot kubernetes add --binaries /opt/kubernetes/bin`
    #[command(name = "add", alias = "up")]
    Up(up::KubernetesUpArgs),
    /// Stop the control plane and all pods; objects and volumes remain
    ///
    /// Example: `allot kubernetes rm`
    #[command(name = "rm", alias = "down")]
    Down(down::KubernetesDownArgs),
    /// Show the control plane's nodes, and whether their etcd and API server are ready
    ///
    /// Example: `allot kubernetes status`
    Status,
    /// Write a kubeconfig that uses your Allotment login and permissions
    ///
    /// Example: `allot kubernetes config --kubeconfig team.conf`
    Config(config::KubeconfigArgs),
    /// Print a token for kubectl, which runs this command by itself
    ///
    /// Example: `allot kubernetes token`
    Token {
        /// Also forward this port of 127.0.0.1 to a ready API server, and wait for a failover
        #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
        forward: Option<u16>,
    },
    /// Forward a local port to a ready API server; `allot kubernetes token` starts this by itself
    ///
    /// Example: `allot kubernetes forward 24680`
    Forward {
        /// The port of 127.0.0.1 in your kubeconfig
        #[arg(value_parser = clap::value_parser!(u16).range(1..))]
        port: u16,
    },
    /// Save all Kubernetes objects, including Secrets, to a file
    ///
    /// Example: `allot kubernetes backup objects.backup`
    Backup {
        /// The file to write
        file: PathBuf,
    },
    /// Replace all Kubernetes objects with those of a backup
    ///
    /// Example: `allot kubernetes restore objects.backup`
    Restore {
        /// A file from `allot kubernetes backup`
        file: PathBuf,
    },
    /// Run the framework; `allot kubernetes add` starts this as an app
    ///
    /// Example: `allot kubernetes serve --config framework.json --data data`
    #[command(mut_arg("port", |arg| arg.help("Listen on this port [default: 6447]")))]
    #[command(mut_arg("role", |arg| arg.help("Subscribe in this role [default: kubernetes]")))]
    Serve(Box<KubernetesServeArgs>),
}

#[derive(Debug, clap::Args)]
struct KubernetesServeArgs {
    /// Read the control plane's keys and addresses from this file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Keep the framework's certificate in this directory
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Run as the node with this number in a replicated control plane [default: run alone]
    #[arg(long, value_name = "NUMBER")]
    member: Option<u32>,
    #[command(flatten)]
    flags: FrameworkFlags,
}

/// Runs the command.
pub(crate) async fn run(ctx: &CliContext, args: KubernetesArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        KubernetesCommand::Up(args) => up::run(ctx, args).await?,
        KubernetesCommand::Down(args) => down::run(ctx, &args).await?,
        KubernetesCommand::Config(target) => config::for_user(ctx, &target).await?,
        KubernetesCommand::Status => status::run(ctx).await?,
        KubernetesCommand::Token { forward } => config::token(ctx, forward).await?,
        KubernetesCommand::Forward { port } => forward::serve(port).await?,
        KubernetesCommand::Backup { file } => backup::save(ctx, &file).await?,
        KubernetesCommand::Restore { file } => backup::restore(ctx, &file).await?,
        KubernetesCommand::Serve(args) => {
            let (launch, common) = args.flags.launch(ctx, &DESCRIPTOR, args.data).await?;
            let config = KubernetesConfig {
                launch,
                file: args.config,
                member: args.member,
            };
            let start = async |config| {
                allotment_kubernetes::start(config)
                    .await
                    .map(RunningComponent::Framework)
            };
            return components::serve(&common, config, start).await;
        }
    }
    Ok(ExitCode::SUCCESS)
}
