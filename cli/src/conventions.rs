//! The spellings that all commands share. `docs/cli.md` lists them for users.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command};

use crate::exit::CliError;

/// Each verb with its other spellings.
const VERBS: [(&str, &[&str]); 3] = [
    ("add", &["create"]),
    ("list", &["ls"]),
    ("rm", &["remove", "delete"]),
];

/// Each flag with its other spellings.
const FLAGS: [(&str, &[&str]); 7] = [
    ("cpus", &["cpu"]),
    ("mem", &["memory"]),
    ("gpus", &["gpu"]),
    ("instances", &["replicas"]),
    ("node", &["agent"]),
    ("retries", &["max-retries"]),
    ("no-wait", &["detach"]),
];

/// The components whose names users mistake for that of a client command.
const CLIENTS: [(&str, &str); 5] = [
    ("functions", "function"),
    ("pools", "pool"),
    ("services", "app"),
    ("batch", "job"),
    ("agent", "node"),
];

fn other_spellings(
    table: &[(&str, &'static [&'static str])],
    name: &str,
) -> &'static [&'static str] {
    let row = table.iter().find(|(usual, _)| *usual == name);
    row.map_or(&[], |(_, others)| others)
}

/// Adds the other spellings of a verb as hidden aliases.
pub(crate) fn with_verb_aliases(command: Command) -> Command {
    let others = other_spellings(&VERBS, command.get_name());
    command.aliases(others)
}

/// Adds the other spellings of a flag as hidden aliases.
pub(crate) fn with_flag_aliases(arg: Arg) -> Arg {
    let others = other_spellings(&FLAGS, arg.get_long().unwrap_or_default());
    arg.aliases(others)
}

/// Adds a tip to the error of a line such as `allot functions list`.
pub(crate) fn suggest_client(root: &Command, words: &[String], error: &mut clap::Error) {
    let is_unknown = matches!(
        error.kind(),
        ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand
    );
    let tip = words.windows(2).find_map(|pair| {
        let (component, client) = CLIENTS.iter().find(|(name, _)| *name == pair[0])?;
        let verb = root
            .find_subcommand(client)?
            .find_subcommand(&pair[1])?
            .get_name();
        Some(format!(
            "`allot {component}` starts a server; the client command is `allot {client} {verb}`"
        ))
    });
    if let Some(tip) = tip.filter(|_| is_unknown) {
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
}

/// `--wait` and `--no-wait`, of a command that waits by default or not.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitArgs<const WAITS: bool> {
    #[arg(long, help = format!("Wait until the work is complete{}", default_if(WAITS)))]
    wait: bool,
    #[arg(
        long,
        short_alias = 'd',
        conflicts_with = "wait",
        help = format!("Return as soon as the work is accepted{}", default_if(!WAITS))
    )]
    no_wait: bool,
}

const fn default_if(is_default: bool) -> &'static str {
    if is_default { " (the default)" } else { "" }
}

impl<const WAITS: bool> WaitArgs<WAITS> {
    pub(crate) const fn waits(self) -> bool {
        self.wait || (WAITS && !self.no_wait)
    }
}

/// `--wait` and `--no-wait`, of a command that does the work itself and so cannot return earlier.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ForegroundArgs {
    #[arg(long, hide = true)]
    wait: bool,
    #[arg(long, short_alias = 'd', hide = true, conflicts_with = "wait")]
    no_wait: bool,
}

impl ForegroundArgs {
    /// Rejects `--no-wait`, with the alternative.
    pub(crate) fn check(self, alternative: &str) -> Result<(), CliError> {
        match self.no_wait {
            true => Err(CliError::Usage(format!(
                "--no-wait is not possible, because this command does the work itself; {alternative}"
            ))),
            false => Ok(()),
        }
    }
}

/// The alternative to `--no-wait` for a command that can be repeated.
pub(crate) const RUN_IN_BACKGROUND: &str = "run it in the background of your shell";

#[cfg(test)]
mod tests;
