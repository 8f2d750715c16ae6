//! The POSIX shell scripts that start an agent on another host.
//!
//! Every value is quoted. The token reaches its file through a here-document, never an argument.

use std::fmt::Write as _;

use allotment_types::shell::quote;
use anyhow::{Context as _, bail, ensure};

use crate::client;
use crate::contract::ProviderMachine;
use crate::options::ProviderOptions;

/// The time that a site's limit allows beyond the agent's lifetime, for its start and exit.
const MARGIN_SECS: u64 = 300;
/// The prefix of the agent's last lines on a cloud instance's console.
const CONSOLE_PREFIX: &str = "allot-agent: ";

/// The time limit to request from the site, in seconds.
pub(crate) fn time_limit(machine: &ProviderMachine) -> Option<u64> {
    Some(machine.lifetime_secs?.saturating_add(MARGIN_SECS))
}

/// Creates `$dir` in the option `work-dir`, or else in the shell expression `default`.
pub(crate) fn scratch(
    options: ProviderOptions<'_>,
    default: &str,
    machine: &ProviderMachine,
) -> anyhow::Result<String> {
    let parent = options.path("work-dir")?;
    let parent = parent.map_or_else(|| default.to_owned(), quote);
    // Tasks of other users must be able to enter it.
    Ok(format!(
        "dir=$(trap '' TERM INT; mktemp -d {parent}/allot-{}.XXXXXX) && chmod 711 \"$dir\" || exit\n",
        machine.name
    ))
}

/// Writes `content` and a newline to the private file `$dir/NAME`.
pub(crate) fn private_file(name: &str, content: &str) -> String {
    format!(
        "(umask 077; content={}; cat > \"$dir/{name}\" <<END\n$content\nEND\n) || exit\n",
        quote(content)
    )
}

/// Runs the option `setup`, and replaces the shell with the agent. `$dir` must exist, and `allot`
/// is a shell word.
pub(crate) fn agent(
    options: ProviderOptions<'_>,
    allot: &str,
    machine: &ProviderMachine,
) -> anyhow::Result<String> {
    let mut script = String::new();
    let mut command = vec![allot.to_owned()];
    command.extend(machine.arguments.iter().map(|argument| quote(argument)));
    command.push("--work-dir \"$dir/agent\"".to_owned());
    if let Some(token) = &machine.token {
        script += &private_file("token", token);
        command.push("--join \"$dir/token\"".to_owned());
    }
    // The arguments are set first, so the setup script is free to use `dir`.
    writeln!(script, "set -- {}", command.join(" "))?;
    if let Some(path) = options.path("setup")? {
        let setup = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {path}, the file of option setup"))?;
        writeln!(script, "allot_setup() {{ eval {}; }}", quote(&setup))?;
        script += "allot_setup || { echo \"the setup script failed with status $?\"; exit 1; }\n";
    }
    Ok(script + "exec \"$@\"\n")
}

/// The user data of a cloud instance, which powers off when its agent exits or cannot start.
pub(crate) fn user_data(
    options: ProviderOptions<'_>,
    machine: &ProviderMachine,
) -> anyhow::Result<String> {
    let mut script = "#!/bin/sh\n".to_owned();
    if let Some(limit) = time_limit(machine) {
        writeln!(script, "shutdown -h +{}", limit.div_ceil(60))?;
    }
    let (download, allot) = binary(options)?;
    write!(
        script,
        "log=$(mktemp)\n(\n{}{download}{}) < /dev/null > \"$log\" 2>&1\n\
         echo \"exit status $?\" >> \"$log\"\n\
         tail -n 5 \"$log\" | sed 's/^/{CONSOLE_PREFIX}/'\n\
         shutdown -h now || poweroff -f\n",
        scratch(options, "/var/tmp", machine)?,
        agent(options, &allot, machine)?
    )?;
    Ok(script)
}

/// The last lines of the agent in the console output of an instance.
pub(crate) fn console_log(console: &str) -> Option<String> {
    let lines = console.lines();
    let lines = lines.filter_map(|line| Some(line.split_once(CONSOLE_PREFIX)?.1));
    client::log_excerpt(&lines.collect::<Vec<_>>().join("\n"))
}

/// The commands that download `allot`, if any, and the shell word that runs it.
fn binary(options: ProviderOptions<'_>) -> anyhow::Result<(String, String)> {
    let (allot, url) = (options.path("allot")?, options.get("allot-url"));
    match (allot, url, options.get("allot-sha256")) {
        (_, None, None) => Ok((String::new(), quote(allot.unwrap_or("allot")))),
        (None, Some(url), Some(hash)) => {
            ensure!(
                hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "invalid value {hash:?} for option allot-sha256; use the 64 digits from sha256sum"
            );
            let download = format!(
                "curl --fail --silent --show-error --location --globoff --retry 5 \
                 --output \"$dir/allot\" --url {} || exit\n\
                 echo \"{hash}  $dir/allot\" | sha256sum -c || exit\n\
                 chmod 755 \"$dir/allot\"\n",
                quote(url)
            );
            Ok((download, "\"$dir/allot\"".to_owned()))
        }
        (Some(_), Some(_), _) => bail!("options allot and allot-url conflict; remove one"),
        _ => bail!("options allot-url and allot-sha256 need each other; set both"),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use super::*;
    use crate::contract::ProviderRequest;

    const AWKWARD: &str = "a b'c\"$(echo d)`echo e`\\ $HOME;*";

    fn run(setup: &str) -> (anyhow::Result<String>, tempfile::TempDir) {
        let parent = tempfile::Builder::new().prefix(AWKWARD).tempdir().unwrap();
        let path = parent.path().to_str().unwrap();
        std::fs::write(parent.path().join("setup"), setup).unwrap();
        let options = [
            ("work-dir".into(), path.into()),
            ("setup".into(), format!("{path}/setup")),
        ];
        let request = ProviderRequest {
            options: options.into(),
            ..ProviderRequest::default()
        };
        let print = r#"printf '%s\n' "$GREETING" "$0"; cat "$4""#;
        let machine = ProviderMachine {
            name: "m-1".into(),
            arguments: vec!["-c".into(), print.into(), AWKWARD.into()],
            token: Some(format!("{AWKWARD}\nEND\nlast")),
            ..ProviderMachine::default()
        };
        let options = ProviderOptions::new(&request, &["work-dir", "setup"]).unwrap();
        let script = scratch(options, "/nowhere", &machine).unwrap()
            + &agent(options, "sh", &machine).unwrap();
        (client::run(&mut Command::new("sh"), &script), parent)
    }

    #[test]
    fn paths_arguments_and_the_token_reach_the_agent_unchanged() {
        let (printed, parent) = run("dir=/other; set -- x\nexport GREETING='hi'");
        let expected = format!("hi\n{AWKWARD}\n{AWKWARD}\nEND\nlast\n");
        assert_eq!(printed.unwrap(), expected);
        let entries = std::fs::read_dir(parent.path()).unwrap();
        let mut tokens = entries.filter_map(|e| e.unwrap().path().join("token").metadata().ok());
        assert_eq!(tokens.next().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn no_agent_starts_after_a_failed_setup() {
        let error = run("(exit 7)").0.unwrap_err().to_string();
        assert_eq!(error, "sh: the setup script failed with status 7");
    }

    #[test]
    fn the_agents_lines_are_found_among_those_of_the_console() {
        let console = "[ 9.1] cloud-init[7]: allot-agent: error: no\r\n\
                       [ 9.2] cloud-init[7]: allot-agent: exit status 1\r\nreboot: Power down\r\n";
        assert_eq!(console_log(console).unwrap(), "error: no | exit status 1");
        assert_eq!(console_log("reboot: Power down"), None);
    }
}
