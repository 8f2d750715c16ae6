//! Shell completion of commands, flags and the names of objects in the cluster.
//!
//! `allot completions SHELL` prints a script that makes the shell call this binary at every TAB.
//! With [`VARIABLE`] set, the binary only prints completions. `names` queries the cluster.

mod names;

use std::path::Path;
use std::process::ExitCode;

use clap::{Arg, Command, ValueHint};
use clap_complete::engine::ArgValueCompleter;
use clap_complete::env::Shells;
use clap_complete::{CompleteEnv, Shell};

use crate::exit::CliError;
use crate::output;
use names::CompletionKind;

/// Arguments of `allot completions`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to print the script for
    shell: Shell,
}

/// The variable that names the requesting shell. It is specific to Allotment because the usual
/// `COMPLETE` may be set for other reasons.
const VARIABLE: &str = "ALLOT_COMPLETE";

/// The placeholder in the script for the command that locates this binary.
const BINARY_PLACEHOLDER: &str = "ALLOT_BINARY";

/// Handles a shell's completion request. Returns `false` if this is an ordinary command.
pub(crate) fn try_complete(command: fn() -> Command) -> bool {
    let completer = CompleteEnv::with_factory(|| {
        let mut command = command();
        // Adds `--help`.
        command.build();
        hide_flags(command)
    });
    let completer = completer.var(VARIABLE);
    let directory = std::env::current_dir().ok();
    // Errors are ignored, because a message would only disturb a user who is typing.
    completer
        .try_complete(std::env::args_os(), directory.as_deref())
        .unwrap_or(true)
}

/// Hides flags, so that they are offered only where nothing else fits or once a dash is typed.
fn hide_flags(command: Command) -> Command {
    let quiet = |arg: Arg| {
        let is_flag = !arg.is_positional();
        arg.hide(is_flag)
    };
    command.mut_args(quiet).mut_subcommands(hide_flags)
}

/// Prints the script on stdout.
pub(crate) fn run(args: &CompletionsArgs) -> anyhow::Result<ExitCode> {
    let shell = args.shell.to_string();
    let shells = Shells::builtins();
    let completer = shells.completer(&shell).ok_or_else(|| {
        let known: Vec<_> = shells.names().collect();
        CliError::Usage(format!(
            "{shell} is not supported; use one of {}",
            known.join(", ")
        ))
    })?;
    let mut script = Vec::new();
    completer.write_registration(VARIABLE, "allot", "allot", BINARY_PLACEHOLDER, &mut script)?;
    let script = String::from_utf8(script)?;
    let binary = binary(&shell, std::env::args().next().as_deref());
    output::text(&script.replace(BINARY_PLACEHOLDER, &binary))?;
    Ok(ExitCode::SUCCESS)
}

/// How the script calls this binary: as `allot` if that is installed, and otherwise by the path
/// that generated the script. A saved script therefore picks up a later installation.
fn binary(shell: &str, called: Option<&str>) -> String {
    let bare = || "allot".to_owned();
    let Some(called) = called.filter(|called| called.contains('/')) else {
        return bare();
    };
    let plain = |c: char| c.is_alphanumeric() || "/-_.+@".contains(c);
    let absolute = std::path::absolute(called).ok();
    let Some(path) = absolute.as_deref().and_then(Path::to_str) else {
        return bare();
    };
    match shell {
        // The path would need nested quoting.
        _ if !path.chars().all(plain) => bare(),
        "bash" => format!("$(type -P allot || echo {path})"),
        "zsh" => format!("$(whence -p allot || echo {path})"),
        _ => path.to_owned(),
    }
}

/// Adds a completer to `arg`, chosen by the argument's name.
pub(crate) fn with_completer(arg: Arg) -> Arg {
    let kind = match arg.get_id().as_str() {
        "node" => CompletionKind::Node,
        "framework" => CompletionKind::Framework,
        "task" => CompletionKind::Task,
        "role" => CompletionKind::Role,
        "app" => CompletionKind::App,
        "job" | "jobs" => CompletionKind::Job,
        "member" => CompletionKind::Master,
        "subject" => CompletionKind::Any,
        "file" => return arg.value_hint(ValueHint::FilePath),
        "command" => return arg.value_hint(ValueHint::AnyPath),
        _ => return arg,
    };
    if !arg.get_action().takes_values() {
        return arg;
    }
    arg.add(ArgValueCompleter::new(move |prefix: &std::ffi::OsStr| {
        names::complete(kind, prefix)
    }))
}

#[cfg(test)]
mod tests {
    use super::binary;

    #[test]
    fn a_script_uses_the_installed_binary_or_the_one_that_generated_it() {
        assert_eq!(binary("bash", Some("allot")), "allot");
        assert_eq!(
            binary("bash", Some("/opt/x/allot")),
            "$(type -P allot || echo /opt/x/allot)"
        );
        assert_eq!(binary("fish", Some("/opt/x/allot")), "/opt/x/allot");
        assert_eq!(binary("bash", Some("/it's mine/allot")), "allot");
    }
}
