//! The top-level commands of the optional parts, and placeholders for those that were left out.

use std::fmt::Debug;
use std::process::ExitCode;

use allotment_operator::failure::left_out;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, Command, FromArgMatches, Subcommand};

use super::{CliFuture, OptionalPart, PARTS, absent_frameworks};
use crate::context::CliContext;
use crate::exit::CliError;

/// A parsed command of a part.
pub(crate) trait PartCommand: Debug {
    fn is_server(&self) -> bool {
        false
    }

    /// Whether it contacts a cluster with the user's credentials.
    fn uses_user_credentials(&self) -> bool {
        !self.is_server()
    }

    fn run(self: Box<Self>, ctx: &CliContext) -> CliFuture<'_, ExitCode>;
}

/// Adds a part's commands to the tree, and parses them.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartCommands {
    pub(super) augment: fn(Command) -> Command,
    parse: fn(&ArgMatches) -> Result<PartInvocation, clap::Error>,
}

impl PartCommands {
    pub(super) const fn of<C: Subcommand + PartCommand + 'static>() -> Self {
        Self {
            augment: C::augment_subcommands,
            parse: |matches| Ok(PartInvocation(Box::new(C::from_arg_matches(matches)?))),
        }
    }
}

/// A command of a part that this build leaves out.
#[derive(Debug)]
struct AbsentCommand(CliError);

impl PartCommand for AbsentCommand {
    fn uses_user_credentials(&self) -> bool {
        false
    }

    fn run(self: Box<Self>, _: &CliContext) -> CliFuture<'_, ExitCode> {
        Box::pin(std::future::ready(Err(self.0.into())))
    }
}

impl OptionalPart {
    /// The commands that this file parses. A compiled framework's is among the shipped ones.
    fn command_names(&self) -> impl Iterator<Item = &'static str> {
        let is_absent_framework = self.is_shipped_framework && self.code.is_none();
        (self.commands.iter().copied()).chain(is_absent_framework.then_some(self.feature))
    }

    /// Accepts any arguments, so that no usage error hides the reason.
    fn placeholder(&self, name: &'static str) -> Command {
        let anything = Arg::new("ARGUMENT")
            .num_args(0..)
            .value_parser(clap::value_parser!(std::ffi::OsString))
            .allow_hyphen_values(true)
            .hide(true);
        Command::new(name)
            .about(format!("Not in this build (feature `{}`)", self.feature))
            .after_help(left_out(&format!("`allot {name}`"), self.feature).to_string())
            .arg(anything)
    }
}

fn part_of(command: &str) -> Option<&'static OptionalPart> {
    (PARTS.iter()).find(|part| part.command_names().any(|name| name == command))
}

/// `allot NAME ...` for an optional part.
#[derive(Debug)]
pub(crate) struct PartInvocation(pub(crate) Box<dyn PartCommand>);

impl PartInvocation {
    /// A command of a part in this build. It builds no other part's.
    pub(crate) fn command_alone(name: &str) -> Option<Command> {
        let mut root = (part_of(name)?.code?.commands?.augment)(Command::default());
        root.find_subcommand_mut(name).map(std::mem::take)
    }
}

impl FromArgMatches for PartInvocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let unknown = || clap::Error::new(ErrorKind::InvalidSubcommand);
        let name = matches.subcommand_name().ok_or_else(unknown)?;
        let part = part_of(name).ok_or_else(unknown)?;
        match part.code(&format!("`allot {name}`")) {
            Ok(code) => (code.commands.ok_or_else(unknown)?.parse)(matches),
            Err(error) => Ok(Self(Box::new(AbsentCommand(error)))),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for PartInvocation {
    fn augment_subcommands(root: Command) -> Command {
        PARTS.iter().fold(root, |root, part| {
            match part.code.and_then(|code| code.commands) {
                Some(commands) => (commands.augment)(root),
                None => root.subcommands(part.command_names().map(|name| part.placeholder(name))),
            }
        })
    }

    fn augment_subcommands_for_update(root: Command) -> Command {
        Self::augment_subcommands(root)
    }

    fn has_subcommand(name: &str) -> bool {
        part_of(name).is_some()
    }
}

/// Says how to get the framework that a rejected `--spark-port` or `--roles spark` refers to.
pub(crate) fn suggest_feature(error: &mut clap::Error) {
    let is_rejected =
        |kind, text: &str| matches!(error.get(kind), Some(ContextValue::String(it)) if it == text);
    let absent = absent_frameworks().find(|name| {
        is_rejected(ContextKind::InvalidArg, &format!("--{name}-port"))
            || is_rejected(ContextKind::InvalidValue, name)
    });
    if let Some(name) = absent {
        let tip = left_out(&format!("the {name} framework"), name).to_string();
        error.remove(ContextKind::SuggestedArg);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
}
