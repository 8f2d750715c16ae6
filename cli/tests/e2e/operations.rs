//! Executes `docs/install.md` and `docs/operations.md` verbatim: the commands are read from the
//! pages and run on three machines with their own names, disks, users and network.
//!
//! The units are the real ones. A shell script starts them, emulating systemd for the few settings
//! that matter here. Requires root.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use allotment_benches::faults::net::TunNetwork;

use crate::common::{FinishedCommand, eventually, finish, require_root, temp_dir, text};

const NAMES: [&str; 3] = ["one", "two", "three"];

/// A command line from the page.
#[derive(Debug, PartialEq)]
struct DocumentedCommand {
    /// The machine to run it on, or `each` for all.
    on: String,
    command: String,
}

/// The commands of the section that begins with this line.
fn section(page: &str, heading: &str) -> Vec<DocumentedCommand> {
    let (_, rest) = page.split_once(&format!("\n{heading}\n")).unwrap();
    let lines = rest.lines().take_while(|line| !line.starts_with("## "));
    let typed = lines.filter_map(|line| {
        let (on, command) = line.split_once("$ ")?;
        let machine = on == "each" || NAMES.contains(&on);
        machine.then(|| DocumentedCommand {
            on: on.to_owned(),
            command: command.trim().to_owned(),
        })
    });
    typed.collect()
}

/// Gives a machine its name, disks, users and network names. `$1`: its name, `$2`: its directory,
/// `$3`: the package, `$4`: the accompanying scripts.
const BOOT: &str = r#"
set -e
mount --make-rprivate /
hostname "$1"
mkdir -p "$2/etc" && cp -a /etc/. "$2/etc" && mount --bind "$2/etc" /etc
printf '127.0.0.1 localhost\n10.77.0.1 one\n10.77.0.2 two\n10.77.0.3 three\n' > /etc/hosts
mkdir "$2/over" && mount -t tmpfs tmpfs "$2/over" && mkdir "$2/over/up" "$2/over/work"
mount -t overlay overlay -o "lowerdir=/usr,upperdir=$2/over/up,workdir=$2/over/work" /usr
for disk in /var/lib /var/log /usr/local/bin /root; do mount -t tmpfs tmpfs $disk; done
cp "$4"/* /usr/local/bin
# A machine on which dpkg has installed nothing yet.
mkdir -p /var/lib/dpkg/info /var/lib/dpkg/updates
touch /var/lib/dpkg/status /var/lib/dpkg/available
cp "$3" /root/allot.deb
echo up > "$2/up"
exec sleep infinity
"#;

/// Starts and stops units as systemd would.
const SYSTEMCTL: &str = r#"#!/bin/sh
verb=$1; shift
for word; do
  case $word in
    --signal=*) signal=${word#--signal=SIG}; continue;;
    --job-mode=*) exit;;
    --*) continue;;
    allot.target) [ $verb = enable ] || $0 $verb $(ls /etc/allot-enabled); continue;;
    *.timer) continue;;
  esac
  unit=/usr/lib/systemd/system/$word.service
  pid=/var/log/$word.pid
  get() { sed -n "s/^$1=//p" $unit; }
  # A zombie has ended, whoever may collect it.
  runs() { [ -s $pid ] && grep -qs '^State:.[^Z]' /proc/$(cat $pid)/status; }
  case $verb in
    is-active) runs || exit 3;;
    disable) rm /etc/allot-enabled/$word;;
    restart) $0 stop $word; $0 start $word;;
    enable|start)
      if [ $verb = enable ]; then mkdir -p /etc/allot-enabled; touch /etc/allot-enabled/$word; fi
      if runs; then continue; fi
      user=$(get User); user=${user:-root}
      state=$(get StateDirectory)
      if [ "$state" ]; then mkdir -p /var/lib/$state && chown $user /var/lib/$state; fi
      command=$(get ExecStart | sed "s/%H/$(hostname)/g")
      setsid sh -c "set -a; . $(get EnvironmentFile); set +a
        exec setpriv --reuid=$user --regid=$user --clear-groups $command" \
        < /dev/null >> /var/log/$word.log 2>&1 &
      echo $! > $pid;;
    stop|kill)
      if runs; then kill -s ${signal:-TERM} $(cat $pid); fi
      while runs; do sleep 0.05; done;;
  esac
done
"#;

/// `scp FILE MACHINE:FILE`.
const SCP: &str = "#!/bin/sh\ncp -p \"$1\" \"$MACHINES/${2%%:*}${2#*:}\"\n";

/// The package, with the program under test.
fn package(directory: &Path) -> PathBuf {
    let out = directory.join("packages");
    let mut build = Command::new("bash");
    build
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../packaging/build.sh"
        ))
        .args([
            "--fast",
            "--no-wheel",
            "--no-rpm",
            "--program",
            env!("CARGO_BIN_EXE_allot"),
            "--out",
        ])
        .arg(&out);
    finish(&mut build).ok();
    let made = std::fs::read_dir(&out)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut debs = made.filter(|file| file.extension().is_some_and(|kind| kind == "deb"));
    debs.next().unwrap()
}

/// A running machine. It is stopped together with its network.
struct InstallTestMachine {
    name: &'static str,
    init: Child,
    /// The variables exported in its shell.
    exported: String,
}

struct InstallTestMachines {
    all: Vec<InstallTestMachine>,
    directory: PathBuf,
    _net: TunNetwork,
}

impl InstallTestMachines {
    fn boot(directory: &Path) -> Self {
        let scripts = directory.join("scripts");
        std::fs::create_dir(&scripts).unwrap();
        for (name, script) in [("systemctl", SYSTEMCTL), ("scp", SCP)] {
            use std::os::unix::fs::PermissionsExt as _;
            let file = scripts.join(name);
            std::fs::write(&file, script).unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
        }
        let package = package(directory);
        let net = TunNetwork::new(3, 1).unwrap();
        let boot = |(name, host): (&'static str, &allotment_benches::faults::net::TunHost)| {
            let disk = directory.join(name);
            let mut command = Command::new("unshare");
            command
                .args(["--mount", "--uts", "sh", "-c", BOOT, "boot", name])
                .args([&disk, &package, &scripts])
                .stdin(Stdio::null());
            let init = host.run(|| command.spawn()).unwrap().unwrap();
            eventually("a machine is up", || disk.join("up").exists().then_some(()));
            InstallTestMachine {
                name,
                init,
                exported: String::new(),
            }
        };
        Self {
            all: NAMES.into_iter().zip(&net.hosts).map(boot).collect(),
            directory: directory.to_owned(),
            _net: net,
        }
    }

    /// Runs a command on one machine, in a checkout of the repository.
    fn on(&self, name: &str, command: &str) -> FinishedCommand {
        let machine = self.all.iter().find(|machine| machine.name == name);
        let machine = machine.unwrap();
        let mut shell = Command::new("nsenter");
        shell
            .arg(format!("--target={}", machine.init.id()))
            .args(["--mount", "--uts", "--net"])
            .arg(concat!("--wd=", env!("CARGO_MANIFEST_DIR"), "/.."))
            .args(["sh", "-c", &format!("{}{command}", machine.exported)])
            .env_clear()
            .env("MACHINES", &self.directory)
            .env("HOME", "/root")
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        finish(&mut shell)
    }

    /// Runs the page's commands in order. Read-only commands are repeated until they succeed, as a
    /// person would do.
    fn follow(&mut self, typed: &[DocumentedCommand]) {
        assert!(!typed.is_empty(), "the page says nothing there");
        for DocumentedCommand { on, command } in typed {
            if command.starts_with("export ") {
                let machine = self.all.iter_mut().find(|machine| machine.name == on);
                machine.unwrap().exported += &format!("{command}; ");
                continue;
            }
            for name in NAMES.into_iter().filter(|name| on == "each" || on == name) {
                if command.starts_with("allot ") {
                    let mut last = String::new();
                    eventually(&format!("`{command}` succeeds"), || {
                        let ended = self.on(name, command);
                        last = format!("{}{}", ended.stdout, ended.stderr);
                        (ended.code == 0).then_some(())
                    });
                } else {
                    let ended = self.on(name, command);
                    assert_eq!(ended.code, 0, "{name}$ {command}\n{ended:?}");
                }
            }
        }
    }

    /// The rows of `allot KIND list` in that state, by a field.
    fn list(&self, kind: &str, state: &str, field: &str) -> Vec<String> {
        let listed = self.on("one", &format!("allot {kind} list --output=json"));
        let rows: Vec<serde_json::Value> = serde_json::from_str(&listed.stdout).unwrap_or_default();
        let rows = rows.iter().filter(|row| row["state"] == state);
        let mut found: Vec<_> = rows
            .map(|row| row[field].as_str().unwrap_or_default().to_owned())
            .collect();
        found.sort();
        found
    }

    fn wait_until_healthy(&self) {
        eventually("three masters vote", || {
            let check = self.on("one", "allot master check");
            (check.code == 0 && check.stdout.contains("3 voters")).then_some(())
        });
        eventually("all agents are there", || {
            let mut names = self.list("node", "registered", "hostname");
            names.sort();
            (names == ["one", "three", "two"]).then_some(())
        });
        eventually("every component tolerates the loss of a machine", || {
            let status = self.on("one", "allot status --output=json").stdout;
            let status: serde_json::Value = serde_json::from_str(&status).ok()?;
            let is_whole =
                status["state"] == "healthy" && status["components"].as_array()?.len() == 6;
            (is_whole && status["machine_failures_tolerated"] == 1).then_some(())
        });
    }
}

impl Drop for InstallTestMachines {
    fn drop(&mut self) {
        for machine in &mut self.all {
            if std::thread::panicking() {
                let logs = self.directory.join(machine.name).join("up");
                let log = Command::new("nsenter")
                    .arg(format!("--target={}", machine.init.id()))
                    .args(["--mount", "sh", "-c", "tail -n 20 /var/log/allot-*.log"])
                    .output();
                let log = log.map(|out| String::from_utf8_lossy(&out.stdout).into_owned());
                let log = log.unwrap_or_default();
                let _told = writeln!(std::io::stderr(), "{}: {log}", logs.display());
            }
            let _gone = machine.init.kill();
            let _gone = machine.init.wait();
        }
    }
}

#[test]
#[ignore = "needs root, iproute2 and dpkg"]
fn three_machines_become_a_cluster_by_following_the_page() {
    require_root();
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
    let page = std::fs::read_to_string(docs.join("operations.md")).unwrap();
    let install = std::fs::read_to_string(docs.join("install.md")).unwrap();
    let directory = temp_dir();
    let mut machines = InstallTestMachines::boot(directory.path());
    machines.follow(&section(&install, "## Set up a three-machine cluster"));
    machines.wait_until_healthy();

    // A second setup keeps the operator's settings, the login and the agent's identity.
    let again = "set -ex; echo ALLOT_LOG=info >> /etc/allot/env
        sed -i 's/--advertise=one/& --attributes=rack:7/' /etc/allot/env
        state() {
            cat /etc/allot/env /var/log/allot-*.pid; ls ~/.config/allot
            allot whoami --credentials /var/lib/allot/agent/credentials.pem
        }
        before=$(state); allot setup --roles agent,batch; [ \"$(state)\" = \"$before\" ]";
    machines.on("one", again).ok();
    let tokens = machines.on("one", "allot token list -o json").json();
    let mut tokens = tokens.as_array().unwrap().iter();
    let for_masters = tokens.find(|it| it["kind"] == "master").unwrap();
    assert_eq!(for_masters["uses_left"], 0);

    // Let systemd verify the units, if it is installed.
    let verified = machines.on(
        "one",
        "command -v systemd-analyze > /dev/null || exit 0\n\
         systemd-analyze verify /usr/lib/systemd/system/allot-*.service 2>&1 | grep allot- ; true",
    );
    assert_eq!(verified.ok(), "");

    let app = directory.path().join("app.json");
    let sleep = r#"{"id": "/sleep", "cmd": "sleep 1000", "cpus": 0.1, "mem": 16, "instances": 2}"#;
    std::fs::write(&app, sleep).unwrap();
    machines
        .on("one", &format!("allot app add {}", text(&app)))
        .ok();
    let tasks = eventually("the app runs", || {
        let tasks = machines.list("task", "TASK_RUNNING", "id");
        (tasks.len() == 2).then_some(tasks)
    });
    let cluster = |machines: &InstallTestMachines| {
        let check = machines.on("one", "allot master check").stdout;
        check.split(':').next().unwrap_or_default().to_owned()
    };
    let before = cluster(&machines);

    // The first machine's disk is replaced, with `--bootstrap` still in its settings.
    let emergencies = std::fs::read_to_string(docs.join("emergencies.md")).unwrap();
    machines.follow(&section(&emergencies, "## A master does not respond"));
    machines.wait_until_healthy();
    assert_eq!(cluster(&machines), before);
    assert_eq!(machines.list("task", "TASK_RUNNING", "id"), tasks);

    let backup = std::fs::read_to_string(docs.join("backup.md")).unwrap();
    machines.follow(&section(&backup, "## Take a backup"));
    machines.wait_until_healthy();
    assert_eq!(machines.list("task", "TASK_RUNNING", "id"), tasks);

    machines.follow(&section(&page, "## Decommission an agent"));
    eventually("the app runs on the other two", || {
        let nodes = machines.list("node", "registered", "hostname");
        let tasks = machines.list("task", "TASK_RUNNING", "id");
        (nodes == ["one", "two"] && tasks.len() == 2).then_some(())
    });
    machines.on("one", "allot app rm /sleep").ok();
    for name in ["one", "two"] {
        let end = "systemctl kill --kill-who=main --signal=SIGUSR1 allot-agent";
        machines.on(name, end).ok();
    }
    restore_under_another_name(&machines);
}

/// Loses the whole cluster, and restores the first machine's backup on the emptied third machine.
fn restore_under_another_name(machines: &InstallTestMachines) {
    let copy = "cp /root/cluster.backup $MACHINES";
    machines.on("one", copy).ok();
    for name in NAMES {
        machines.on(name, "systemctl stop allot.target").ok();
    }
    let restore = "set -e; rm -rf /var/lib/allot /etc/allot/* /etc/allot-enabled/*
        allot setup --name 10.77.0.3 --restore $MACHINES/cluster.backup";
    machines.on("three", restore).ok();
    // These credentials list only the old addresses.
    let whoami = machines.on("one", "allot --master 10.77.0.3:5050 whoami");
    assert!(whoami.ok().contains("user admin"));
    eventually("the app runs on the new agent", || {
        (machines.list("task", "TASK_RUNNING", "id").len() == 2).then_some(())
    });
    let end = "systemctl kill --kill-who=main --signal=SIGUSR1 allot-agent";
    machines.on("three", end).ok();
}

#[test]
fn commands_are_read_with_their_machines() {
    let page =
        "\n## A\n```\none$   ls  \n       # no\neach$  a $ b\n```\n### B\ntwo$ x\n## C\none$ y\n";
    let typed = |on: &str, command: &str| DocumentedCommand {
        on: on.to_owned(),
        command: command.to_owned(),
    };
    let found = section(page, "## A");
    assert_eq!(
        found,
        [
            typed("one", "ls"),
            typed("each", "a $ b"),
            typed("two", "x")
        ]
    );
}
