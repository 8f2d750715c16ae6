//! One test host: its own network, processes, host name and boot id, on this machine's file system.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};

use super::{DEADLINE, until};

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A running host. Dropping it kills its processes and destroys its links and rules.
#[derive(Debug)]
pub struct TestHost {
    /// Its host name, and the name of its home directory.
    pub name: &'static str,
    /// Its address on the bridge.
    pub address: Ipv4Addr,
    directory: PathBuf,
    init: Child,
}

/// The result of a command.
#[derive(Debug)]
pub struct HostCommandOutput {
    /// The exit code: 124 after a timeout, and -1 after a signal.
    pub code: i32,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl TestHost {
    pub(super) fn boot(
        name: &'static str,
        address: Ipv4Addr,
        directory: &Path,
        allot: &Path,
    ) -> anyhow::Result<Self> {
        let home = directory.join(name);
        // The process ids of the previous boot.
        let _absent = fs::remove_dir_all(home.join("run"));
        fs::create_dir_all(home.join("run"))?;
        fs::create_dir_all(home.join("units"))?;
        let init = Command::new("unshare")
            .args(["--net", "--mount", "--uts", "--pid", "--fork"])
            .args(["--mount-proc", "--kill-child"])
            .args(["sh", "-c", include_str!("boot.sh"), "boot", name])
            .args([directory, allot])
            .env("PATH", PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run `unshare`; install util-linux")?;
        let mut host = Self {
            name,
            address,
            directory: directory.to_owned(),
            init,
        };
        let stdout = host.init.stdout.take().context("no output")?;
        let mut line = String::new();
        BufReader::new(stdout).read_line(&mut line)?;
        ensure!(
            line == "up\n",
            "cannot boot the test host {name}; this needs root and iproute2"
        );
        Ok(host)
    }

    /// Connects `eth0` to the bridge of `switch`, and routes everything else there.
    pub(super) fn connect_to(&self, switch: &Self) -> anyhow::Result<()> {
        // The link of the previous boot may still exist, so the name is a new one.
        let (pid, address) = (self.init.id(), self.address);
        let link = format!(
            "ip link add port{pid} type veth peer name eth0 netns {pid}
             ip link set port{pid} master lan up"
        );
        // Only the network namespace is entered, because `pid` is a process id of this machine.
        let status = Command::new("nsenter")
            .arg(format!("--target={}", switch.init.id()))
            .args(["--net", "sh", "-ec", &link])
            .env("PATH", PATH)
            .status()?;
        ensure!(status.success(), "`{link}` failed: {status}");
        let [.., n] = address.octets();
        let configure = format!(
            "ip link set eth0 address 02:00:00:00:00:{n:02x} up
             ip address add {address}/24 dev eth0
             ip route add default via {}",
            switch.address
        );
        self.ok(&configure).map(drop)
    }

    /// A shell script on this host, as root with the administrator's credentials. It starts in the
    /// shared directory, and stops at the first command that fails.
    pub fn command(&self, script: &str) -> Command {
        self.enter(&["sh", "-ec"], script)
    }

    fn enter(&self, shell: &[&str], script: &str) -> Command {
        let (pid, directory) = (self.init.id(), self.directory.display());
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--target={pid}"))
            .arg(format!("--pid=/proc/{pid}/ns/pid_for_children"))
            .args(["--net", "--mount", "--uts"])
            .args(shell)
            .arg(format!("cd '{directory}'\n{script}"))
            .env_clear()
            .env("PATH", format!("{directory}/bin:{PATH}"))
            .env("HOME", self.directory.join(self.name))
            .env("ALLOT_MASTER", "one:5050")
            .env("ALLOT_CREDENTIALS", self.directory.join("admin.pem"))
            .stdin(Stdio::null());
        command
    }

    /// Runs a script like [`TestHost::command`], with a timeout.
    pub fn run(&self, script: &str) -> anyhow::Result<HostCommandOutput> {
        let seconds = DEADLINE.as_secs().to_string();
        let shell = ["timeout", "--kill-after=5", &seconds, "sh", "-ec"];
        let output = self.enter(&shell, script).output()?;
        Ok(HostCommandOutput {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// The output of a script that must succeed.
    pub fn ok(&self, script: &str) -> anyhow::Result<String> {
        let printed = self.run(script)?;
        ensure!(
            printed.code == 0,
            "{}$ {script}\nexited with {} and printed:\n{}{}",
            self.name,
            printed.code,
            printed.stdout,
            printed.stderr
        );
        Ok(printed.stdout)
    }

    /// The script must succeed, and print something that contains `expected`.
    pub fn says(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        self.check(script, true, expected)
    }

    /// The script must fail, and name this cause.
    pub fn fails(&self, script: &str, cause: &str) -> anyhow::Result<()> {
        self.check(script, false, cause)
    }

    fn check(&self, script: &str, must_succeed: bool, expected: &str) -> anyhow::Result<()> {
        let printed = self.run(script)?;
        ensure!(
            (printed.code == 0) == must_succeed
                && format!("{}{}", printed.stdout, printed.stderr).contains(expected),
            "`{script}` should {} and print {expected:?}: {printed:#?}",
            if must_succeed { "succeed" } else { "fail" }
        );
        Ok(())
    }

    /// Repeats a script until it succeeds and prints something that contains `expected`.
    pub fn awaits(&self, script: &str, expected: &str) -> anyhow::Result<()> {
        until(|| self.says(script, expected))
    }

    /// Repeats a script until it succeeds, and returns its output.
    pub fn until(&self, script: &str) -> anyhow::Result<String> {
        until(|| self.ok(script))
    }

    /// Starts a command in the background, under a name that this host's `systemctl` accepts.
    pub fn start_unit(&self, unit: &str, command: &str) -> anyhow::Result<()> {
        self.write_unit(unit, command)?;
        self.ok(&format!("systemctl start {unit}")).map(drop)
    }

    /// Starts every unit that is not running, as a boot does.
    pub fn start_all_units(&self) -> anyhow::Result<()> {
        self.ok("systemctl start $(ls $HOME/units)").map(drop)
    }

    /// Its home directory, with the file systems that are mounted only on this host.
    pub(crate) fn home(&self) -> PathBuf {
        let (pid, directory) = (self.init.id(), self.directory.display());
        format!("/proc/{pid}/root{directory}/{}", self.name).into()
    }

    pub(super) fn write_unit(&self, unit: &str, command: &str) -> anyhow::Result<()> {
        let file = self.directory.join(self.name).join("units").join(unit);
        Ok(fs::write(file, format!("exec {command}\n"))?)
    }

    /// The container address of this host's oldest nginx.
    pub fn nginx_address(&self) -> anyhow::Result<Ipv4Addr> {
        let printed = self.ok("pid=$(pgrep -o -x nginx)
             nsenter --target=$pid --net ip -4 -brief address show eth0")?;
        let mut words = printed.split([' ', '/']);
        let address = words.find_map(|word| word.parse().ok());
        address.with_context(|| format!("nginx has no address: {printed}"))
    }

    /// The agent's load balancer table, as `nft` lists it, without the set of all its own addresses.
    pub fn balancer_table(&self) -> anyhow::Result<String> {
        self.ok("table=$(nft list tables | grep -e '-lb$'); nft list $table | sed '/set itself/,/^\t}/d'")
    }

    pub(super) fn network_namespace(&self) -> anyhow::Result<File> {
        Ok(File::open(format!("/proc/{}/ns/net", self.init.id()))?)
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        // This closes the input of `boot.sh`. Its exit kills every process in its namespace.
        let _gone = self.init.wait();
    }
}
