//! Runs a site's command-line client.

use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};

/// Below the controller's 60 s, so that the error names the client.
const TIMEOUT: Duration = Duration::from_secs(50);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The size of an excerpt: enough for an error and its causes, and short enough for `pool show`.
const EXCERPT_LINES: usize = 5;
const EXCERPT_CHARS: usize = 450;

/// Runs the command with `input` on stdin, and returns its stdout.
pub(crate) fn run(command: &mut Command, input: &str) -> anyhow::Result<String> {
    run_within(command, input, TIMEOUT)
}

/// Runs the command with a custom timeout.
pub(crate) fn run_within(
    command: &mut Command,
    input: &str,
    timeout: Duration,
) -> anyhow::Result<String> {
    let program = command.get_program().display().to_string();
    // Unnamed files, not pipes: a client may open /dev/stdin twice, or leave a daemon behind.
    let file = || tempfile::tempfile().context("cannot create a temporary file; check TMPDIR");
    let (mut stdin, stdout, stderr) = (file()?, file()?, file()?);
    stdin.write_all(input.as_bytes())?;
    stdin.rewind()?;
    let mut child = command
        .stdin(stdin)
        .stdout(stdout.try_clone()?)
        .stderr(stderr.try_clone()?)
        .spawn()
        .with_context(|| format!("cannot run {program}; install it in the controller's PATH"))?;
    if !wait_until(timeout, || !matches!(child.try_wait(), Ok(None))) {
        child.kill()?;
        child.wait()?;
        bail!("{program} did not finish within {} s", timeout.as_secs());
    }
    let status = child.wait()?;
    if status.success() {
        return read(stdout);
    }
    match excerpt(&read(stderr)?).or(excerpt(&read(stdout)?)) {
        Some(message) if message.starts_with(&program) => bail!("{message}"),
        Some(message) => bail!("{program}: {message}"),
        None => bail!("{program} failed with {status}"),
    }
}

/// Parses a client's output.
pub(crate) fn json<T: serde::de::DeserializeOwned>(program: &str, text: &str) -> anyhow::Result<T> {
    serde_json::from_str(text).with_context(|| unexpected(program, text))
}

/// The error for output that cannot be parsed.
pub(crate) fn unexpected(program: &str, text: &str) -> String {
    let text = excerpt(text).unwrap_or_default();
    format!("unexpected output from {program}: {text:?}")
}

/// The end of an agent's log, without the lines of a normal start, which would read like a cause.
pub(crate) fn log_excerpt(log: &str) -> Option<String> {
    let is_routine = |line: &str| line.starts_with("note: ") || line.starts_with("ready agent ");
    let lines: Vec<_> = log.lines().filter(|line| !is_routine(line)).collect();
    excerpt(&lines.join("\n"))
}

/// The last lines of a text, as one line.
pub(crate) fn excerpt(text: &str) -> Option<String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut lines: Vec<_> = lines.rev().take(EXCERPT_LINES).collect();
    lines.reverse();
    let line = lines.join(" | ").replace(char::is_control, " ");
    let excess = line.chars().count().saturating_sub(EXCERPT_CHARS);
    (!line.is_empty()).then(|| line.chars().skip(excess).collect())
}

/// Polls `condition`, and returns whether it held before the timeout.
pub(crate) fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    for _ in 0..timeout.as_millis() / POLL_INTERVAL.as_millis() {
        if condition() {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    condition()
}

fn read(mut file: File) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_the_end_of_the_text_on_one_bounded_line() {
        assert_eq!(excerpt(" \n\n"), None);
        let text = "1\n2\n\n3\n4\n5\x1b[m\n6\n";
        assert_eq!(excerpt(text).unwrap(), "2 | 3 | 4 | 5 [m | 6");
        let long = excerpt(&format!("{}end", "é".repeat(5000))).unwrap();
        assert_eq!(long.chars().count(), EXCERPT_CHARS);
        assert!(long.ends_with("end"));
    }

    #[test]
    fn the_log_of_a_killed_agent_gives_no_cause() {
        let log = "note: tasks run without cgroups\nready agent http://127.0.0.1:1\n";
        assert_eq!(log_excerpt(log), None);
        assert_eq!(log_excerpt(&format!("{log}error: a")).unwrap(), "error: a");
    }

    #[test]
    fn a_client_that_fails_or_hangs_is_named() {
        let sh = |script: &str, timeout| {
            let ran = run_within(&mut Command::new("sh"), script, timeout);
            ran.unwrap_err().to_string()
        };
        assert_eq!(sh("echo a; echo no >&2; exit 1", TIMEOUT), "sh: no");
        assert_eq!(sh("exit 3", TIMEOUT), "sh failed with exit status: 3");
        let hung = sh("exec sleep 600", Duration::ZERO);
        assert_eq!(hung, "sh did not finish within 0 s");
    }
}
