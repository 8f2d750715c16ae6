//! A host with one ordinary user, in its own network, mount, UTS and PID namespaces.

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};

use crate::clock;

/// The host's own directory. Programs in its `bin` come first in `PATH`.
pub const ROOT: &str = "/run/site";
/// The ordinary user, whose home is `home` in [`ROOT`].
pub const USER: &str = "tester";
/// Runs the command that follows as [`USER`].
pub(super) const AS_USER: &str = "setpriv --reuid=4321 --regid=4321 --clear-groups";

const PATH: &str = "/run/site/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Only a failure takes this long.
const DEADLINE: Duration = Duration::from_secs(60);

/// The host `login`. Dropping it kills its processes, and prints their logs during a panic.
#[derive(Debug)]
pub struct LoginHost {
    init: Child,
    directory: tempfile::TempDir,
}

impl LoginHost {
    /// Starts the host.
    pub fn boot() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("allot-site-").tempdir()?;
        let init = Command::new("unshare")
            .args(["--net", "--mount", "--uts", "--ipc", "--pid", "--fork"])
            .args(["--mount-proc", "--kill-child"])
            .args(["sh", "-c", include_str!("boot.sh"), "boot"])
            .arg(directory.path())
            .env("PATH", PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run `unshare`; install util-linux")?;
        let mut host = Self { init, directory };
        let stdout = host.init.stdout.take().context("no output")?;
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        ensure!(
            line == "up\n",
            "cannot boot the login host; this needs root and iproute2"
        );
        Ok(host)
    }

    /// Where a file in [`ROOT`] is outside the host.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Writes a file in [`ROOT`] that everyone can read and run.
    pub fn write(&self, name: &str, content: &str) -> anyhow::Result<()> {
        fs::write(self.path(name), content)?;
        Ok(fs::set_permissions(
            self.path(name),
            Permissions::from_mode(0o755),
        )?)
    }

    /// Shows a file or directory of this machine in [`ROOT`], read-only, where the user can reach it.
    pub fn mount(&self, source: &Path, name: &str) -> anyhow::Result<()> {
        let create = if source.is_dir() { "mkdir" } else { "touch" };
        let script = format!("{create} {name}; mount --bind -o ro \"$1\" {name}");
        self.root_with(&script, &[&source.to_string_lossy()])
            .map(drop)
    }

    /// Installs a site's client in `bin`. Its arguments are appended to `logs/commands`.
    pub(super) fn client(&self, name: &str, command: &str) -> anyhow::Result<()> {
        let script = format!(
            "#!/bin/sh\nprintf '%s\\n' \"{name} $*\" >> {ROOT}/logs/commands\nexec {command} \"$@\"\n"
        );
        self.root("touch logs/commands; chmod 666 logs/commands")?;
        self.write(&format!("bin/{name}"), &script)
    }

    /// The output of a script that must succeed, as root in [`ROOT`].
    pub fn root(&self, script: &str) -> anyhow::Result<String> {
        self.root_with(script, &[])
    }

    /// Runs a script as root, with arguments.
    pub fn root_with(&self, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = self.enter();
        command.args([
            "sh",
            "-ec",
            &format!("umask 022; cd {ROOT}\n{script}"),
            "sh",
        ]);
        output(command.args(arguments), script)
    }

    /// The output of a script that must succeed, as [`USER`] at home, after `~/.profile`.
    pub fn user(&self, script: &str) -> anyhow::Result<String> {
        let mut command = self.enter();
        command.args(AS_USER.split(' '));
        command.env("HOME", format!("{ROOT}/home"));
        command.env("USER", USER);
        let profile = "umask 022; cd; [ ! -e .profile ] || . ./.profile";
        command.args(["sh", "-ec", &format!("{profile}\n{script}")]);
        output(&mut command, script)
    }

    /// Repeats a script of the user until it succeeds, and returns its output.
    pub fn until(&self, script: &str) -> anyhow::Result<String> {
        let start = clock();
        loop {
            match self.user(script) {
                Err(_) if start.elapsed() < DEADLINE => {
                    std::thread::sleep(Duration::from_millis(300));
                }
                result => return result,
            }
        }
    }

    /// Starts a command in the background as root, with its output in `logs/NAME`.
    pub(super) fn daemon(&self, name: &str, command: &str) -> anyhow::Result<()> {
        self.root(&format!("setsid --fork {command} >> logs/{name} 2>&1"))
            .map(drop)
    }

    /// The end of every log.
    pub fn logs(&self) -> String {
        let script =
            "tail -n 25 logs/* home/*/*.log 2> /dev/null | cut -c -400; ps -ef | cut -c -300";
        self.root(script).unwrap_or_else(|error| error.to_string())
    }

    fn enter(&self) -> Command {
        let pid = self.init.id();
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={pid}"))
            .arg(format!("--pid=/proc/{pid}/ns/pid_for_children"))
            .args(["--net", "--mount", "--uts", "--ipc"])
            .args(["timeout", "--foreground", "--kill-after=5"])
            .arg(DEADLINE.as_secs().to_string())
            .env_clear()
            .env("PATH", PATH)
            .stdin(Stdio::null());
        command
    }
}

impl Drop for LoginHost {
    #[expect(clippy::print_stderr, reason = "it explains a failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        // This closes the input of `boot.sh`. Its exit kills every process in its namespace.
        let _gone = self.init.wait();
    }
}

fn output(command: &mut Command, script: &str) -> anyhow::Result<String> {
    let output = command.output().context("cannot run `nsenter`")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success(),
        "$ {script}\nfailed with {} and printed:\n{stdout}{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout.into_owned())
}
