//! The table of shipped frameworks. It drives their subcommands, `allot local` and `allot setup`.
//!
//! To ship another one, add its crate to both `Cargo.toml` files and a row to [`parts::PARTS`].

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::LazyLock;

use allotment_framework_sdk::runtime::{Descriptor, Launch, Running, StartError};
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use futures_util::future::{BoxFuture, LocalBoxFuture};

use crate::components::cluster::LocalClusterSettings;
use crate::components::framework::FrameworkFlags;
use crate::components::{self, batch, services};
use crate::context::CliContext;
use crate::parts;

/// The shipped frameworks in this build, in the order in which `allot local` starts them.
pub(crate) static SHIPPED: LazyLock<Vec<&ShippedFramework>> = LazyLock::new(|| {
    let optional = parts::compiled().filter_map(|code| code.framework.as_ref());
    CORE.iter().chain(optional).collect()
});

/// The frameworks that every build has.
static CORE: [ShippedFramework; 2] = [
    ShippedFramework {
        descriptor: &allotment_services::DESCRIPTOR,
        command: Some(services::COMMAND),
        start_local: Some(services::start_local),
    },
    ShippedFramework {
        descriptor: &allotment_batch::DESCRIPTOR,
        command: Some(batch::COMMAND),
        start_local: Some(batch::start_local),
    },
];

/// A framework that is starting.
pub(crate) type FrameworkStartFuture = BoxFuture<'static, Result<Running, StartError>>;
type ExtensionRunFn = for<'a> fn(
    &'a CliContext,
    FrameworkFlags,
    &'a ArgMatches,
) -> LocalBoxFuture<'a, anyhow::Result<ExitCode>>;

/// One shipped framework. Only the descriptor is required.
#[derive(Debug)]
pub(crate) struct ShippedFramework {
    pub(crate) descriptor: &'static Descriptor,
    /// Flags and subcommands beyond the common [`FrameworkFlags`].
    pub(crate) command: Option<FrameworkCommandExtension>,
    /// Replaces the descriptor's `start` in `allot local`, to apply that command's own flags.
    pub(crate) start_local: Option<fn(Launch, &LocalClusterSettings) -> FrameworkStartFuture>,
}

/// A framework's own part of its subcommand.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameworkCommandExtension {
    pub(crate) augment: fn(Command) -> Command,
    pub(crate) run: ExtensionRunFn,
}

/// The names of all shipped frameworks, including those that this build leaves out.
pub(crate) fn all_names() -> impl Iterator<Item = &'static str> {
    names().chain(parts::absent_frameworks())
}

/// The names of the shipped frameworks in this build.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    SHIPPED.iter().map(|shipped| shipped.descriptor.name)
}

fn find(name: &str) -> Option<&'static ShippedFramework> {
    SHIPPED
        .iter()
        .copied()
        .find(|shipped| shipped.descriptor.name == name)
}

impl ShippedFramework {
    fn command(&self) -> Command {
        let Descriptor { name, about, .. } = self.descriptor;
        let mut command = FrameworkFlags::command(self.descriptor, Command::new(name));
        if let Some(extension) = self.command {
            command = (extension.augment)(command);
        }
        // The systemd units pass these, and an operator's flags follow them.
        let command = command.mut_args(|arg| match arg.get_id().as_str() {
            "data" | "replica" | "user" | "ip" => {
                let itself = arg.get_id().clone();
                arg.overrides_with(itself)
            }
            _ => arg,
        });
        command
            .about(about.lines().next().unwrap_or(about))
            .long_about(about)
    }
}

/// `allot NAME ...` for a shipped framework.
#[derive(Debug)]
pub(crate) struct FrameworkInvocation {
    shipped: &'static ShippedFramework,
    matches: ArgMatches,
}

impl FrameworkInvocation {
    /// Whether it runs the framework itself rather than one of its subcommands.
    pub(crate) fn is_server(&self) -> bool {
        self.matches.subcommand().is_none()
    }

    pub(crate) async fn run(self, ctx: &CliContext) -> anyhow::Result<ExitCode> {
        let flags = FrameworkFlags::from_arg_matches(&self.matches)?;
        if let Some(extension) = self.shipped.command {
            return (extension.run)(ctx, flags, &self.matches).await;
        }
        let descriptor = self.shipped.descriptor;
        let directory = allotment_operator::host::state_directory(descriptor.name)?;
        let (launch, common) = flags.launch(ctx, descriptor, directory).await?;
        components::serve(&common, launch, async |launch| {
            (descriptor.start)(launch)
                .await
                .map(components::RunningComponent::Framework)
        })
        .await
    }
}

impl FromArgMatches for FrameworkInvocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let chosen = matches.subcommand().and_then(|(name, matches)| {
            let (shipped, matches) = (find(name)?, matches.clone());
            Some(Self { shipped, matches })
        });
        chosen.ok_or_else(|| clap::Error::new(ErrorKind::InvalidSubcommand))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Subcommand for FrameworkInvocation {
    fn augment_subcommands(root: Command) -> Command {
        root.subcommands(SHIPPED.iter().map(|shipped| shipped.command()))
    }

    fn augment_subcommands_for_update(root: Command) -> Command {
        Self::augment_subcommands(root)
    }

    fn has_subcommand(name: &str) -> bool {
        find(name).is_some()
    }
}

/// The flags `--NAME-port` of `allot local`.
#[derive(Debug)]
pub(crate) struct FrameworkPortArgs(BTreeMap<&'static str, u16>);

/// clap needs names that live as long as the program.
static PORT_FLAGS: LazyLock<Vec<String>> =
    LazyLock::new(|| names().map(|name| format!("{name}-port")).collect());

impl FrameworkPortArgs {
    /// The ports that a framework tries in order, in a cluster whose master has `master_port`.
    pub(crate) fn of(&self, descriptor: &Descriptor, master_port: u16) -> Vec<u16> {
        match (self.0.get(descriptor.name), master_port) {
            (Some(port), _) => vec![*port],
            (None, 1..) if descriptor.is_port_fixed => vec![descriptor.port],
            (None, 5050) => vec![descriptor.port, 0],
            (None, _) => vec![0],
        }
    }
}

impl FromArgMatches for FrameworkPortArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = names().zip(PORT_FLAGS.iter());
        let flag_ports =
            flags.filter_map(|(name, flag)| Some((name, *matches.get_one::<u16>(flag)?)));
        Ok(Self(flag_ports.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl clap::Args for FrameworkPortArgs {
    fn augment_args(command: Command) -> Command {
        command.args(
            SHIPPED
                .iter()
                .zip(PORT_FLAGS.iter())
                .map(|(shipped, flag)| {
                    let Descriptor { name, port, .. } = shipped.descriptor;
                    let default = match shipped.descriptor.is_port_fixed {
                        true => format!("{port}, or 0 with --port 0"),
                        false => {
                            format!("{port} if it is free and the master uses 5050, otherwise 0")
                        }
                    };
                    Arg::new(flag.as_str())
                        .long(flag.as_str())
                        .value_name("PORT")
                        .value_parser(clap::value_parser!(u16))
                        .help(format!(
                            "Serve the {name} framework on this port [default: {default}]"
                        ))
                }),
        )
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
