//! A secured cluster on three test hosts, for the tests and benchmarks of the cluster network.
//!
//! The hosts `one`, `two` and `three` are namespaces on a bridge, so that packets stay in the kernel.
//! The host `outside` has the bridge, a registry and a name server, and forwards nothing. Requires root.

mod host;
mod replicas;
mod requests;
mod traefik;

use std::fs::{self, Permissions};
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

pub use host::{HostCommandOutput, TestHost};
pub use replicas::{ReplicaHealth, ReplicatedFramework};
pub use requests::{Requests, Tally};
pub use traefik::{start_traefik, traefik_program};

use crate::clock;

/// The hosts that run agents.
pub const NAMES: [&str; 3] = ["one", "two", "three"];

/// An image with `curl`, `dig` and `getent`.
pub const TOOLS: &str = "nicolaka/netshoot:latest";

/// Only a failure takes this long.
const DEADLINE: Duration = Duration::from_secs(90);

/// *services* needs a second name, because only a master gets a certificate for `one`.
const HOSTS_FILE: &str = "127.0.0.1 localhost\n10.78.0.1 one marathon\n10.78.0.2 two\n\
                          10.78.0.3 three\n10.78.0.254 outside\n";

/// Knows one name, and denies all others.
const NAME_SERVER: &str = "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --no-hosts \
                           --host-record=outside.example,10.78.0.254 --address=/#/";

const REGISTRY_FLAGS: &str =
    "--insecure-registries outside:5000 --registry-mirror docker.io=outside:5000";

/// A busy machine must not cause elections.
const MASTER_FLAGS: &str = "--election-timeout 2s";

/// The hosts and everything that runs on them. Prints their logs if a panic drops it.
#[derive(Debug)]
pub struct ThreeHostCluster {
    /// In the order of [`NAMES`].
    pub hosts: Vec<TestHost>,
    /// The machine of the administrator and of external clients.
    pub outside: TestHost,
    allot: PathBuf,
    // Dropped after the hosts.
    directory: tempfile::TempDir,
}

impl ThreeHostCluster {
    /// Starts `n_masters` masters, three agents and *services*, with default network settings.
    pub fn start(allot: &Path, images: &[&str], n_masters: usize) -> anyhow::Result<Self> {
        let cluster = Self::boot(allot, images)?;
        let started = cluster.start_masters(n_masters).and_then(|()| {
            for name in NAMES {
                cluster.start_agent(name, "")?;
            }
            cluster.start_services("")
        });
        started.with_context(|| cluster.logs())?;
        Ok(cluster)
    }

    /// Boots the hosts, and fills the registry with `images`. See `images.sh` for their names.
    pub fn boot(allot: &Path, images: &[&str]) -> anyhow::Result<Self> {
        let directory = shared_directory()?;
        let address = Ipv4Addr::new(10, 78, 0, 254);
        let outside = TestHost::boot("outside", address, directory.path(), allot)?;
        // Without a fixed MAC address, a bridge takes that of one of its ports.
        outside.ok("ip link add lan address 02:00:00:00:00:fe type bridge
             ip address add 10.78.0.254/24 dev lan
             ip link set lan up")?;
        let registry = json!({
            "version": "0.1",
            "log": {"level": "error", "accesslog": {"disabled": true}},
            "http": {"addr": ":5000"},
            "storage": {"filesystem": {"rootdirectory": directory.path().join("registry")}},
        });
        fs::write(directory.path().join("registry.yml"), registry.to_string())?;
        outside.ok("docker-registry --version; dnsmasq --version")?;
        outside.start_unit("registry", "docker-registry serve registry.yml")?;
        outside.start_unit("dns", NAME_SERVER)?;
        let mut cluster = Self {
            hosts: Vec::new(),
            outside,
            allot: allot.to_owned(),
            directory,
        };
        cluster.boot_hosts()?;
        cluster.outside.until("curl -fsS 127.0.0.1:5000/v2/")?;
        let push = format!("bash bin/images 127.0.0.1:5000 {}", images.join(" "));
        cluster.outside.ok(&push)?;
        Ok(cluster)
    }

    fn boot_hosts(&mut self) -> anyhow::Result<()> {
        NAMES
            .into_iter()
            .try_for_each(|name| self.power_on(name).map(drop))
    }

    /// Boots a host that is off, without starting its units.
    pub fn power_on(&mut self, name: &str) -> anyhow::Result<&TestHost> {
        let found = (1..).zip(NAMES).find(|(_, it)| *it == name);
        let (n, name) = found.with_context(|| format!("there is no host {name}"))?;
        let address = Ipv4Addr::new(10, 78, 0, n);
        let host = TestHost::boot(name, address, self.directory.path(), &self.allot)?;
        host.connect_to(&self.outside)?;
        self.hosts.push(host);
        self.hosts.sort_by_key(|host| host.address);
        Ok(self.host(name))
    }

    /// Kills all processes of a host, and takes it out of `hosts`. Only its files survive.
    pub fn power_off(&mut self, name: &str) {
        self.hosts.retain(|host| host.name != name);
    }

    /// Starts masters on the first `n` hosts. The administrator's credentials go to `admin.pem`.
    pub fn start_masters(&self, n: usize) -> anyhow::Result<()> {
        self.start_masters_with(n, MASTER_FLAGS)
    }

    /// Like [`Self::start_masters`], with these flags instead of a longer election timeout.
    pub fn start_masters_with(&self, n: usize, flags: &str) -> anyhow::Result<()> {
        for (i, host) in self.hosts.iter().take(n).enumerate() {
            let command = master_command(host, flags);
            if i == 0 {
                host.start_unit("allot-master", &format!("{command} --secure"))?;
                host.until("cp $HOME/master/admin.pem admin.pem; allot node list")?;
            } else {
                self.join(host, "allot-master", &command, "master")?;
            }
        }
        if n > 1 {
            let check = format!("allot master check | grep '{n} voters'");
            self.outside.until(&check)?;
        }
        Ok(())
    }

    /// Starts one of three masters again with an empty directory, and waits until it votes.
    pub fn replace_master(&self, name: &str) -> anyhow::Result<()> {
        let host = self.host(name);
        let command = master_command(host, MASTER_FLAGS);
        self.join(host, "allot-master", &command, "master")?;
        let check = "allot master check > masters; grep '3 voters' masters";
        self.outside.until(check).map(drop)
    }

    /// Starts a host's agent with additional flags, and waits until it is registered. It joins the
    /// cluster the first time. Containers may mount the directory `shared`.
    pub fn start_agent(&self, name: &str, flags: &str) -> anyhow::Result<()> {
        self.start_agent_with(name, "cpus:4;mem:8192", flags)
    }

    /// Like [`Self::start_agent`], with these cores and this memory.
    pub fn start_agent_with(&self, name: &str, size: &str, flags: &str) -> anyhow::Result<()> {
        let host = self.host(name);
        let command = format!(
            "allot agent --ip 0.0.0.0 --work-dir $HOME/agent --host-path-volumes $PWD/shared \
             --resources '{size};disk:8192;ports:[31000-31999]' {REGISTRY_FLAGS} {flags}"
        );
        if self.path(name).join("agent").exists() {
            host.start_unit("allot-agent", &command)?;
        } else {
            self.join(host, "allot-agent", &command, "agent")?;
        }
        self.wait_for_agent(name)
    }

    /// Waits until a host's agent serves and is registered.
    pub fn wait_for_agent(&self, name: &str) -> anyhow::Result<()> {
        let line = format!(
            "busybox nc {name} 5051 < /dev/null; allot node list | grep ' {name}  *registered'"
        );
        self.outside.until(&line).map(drop)
    }

    /// Starts *services* on `one`, with additional flags.
    pub fn start_services(&self, flags: &str) -> anyhow::Result<()> {
        let command = format!(
            "allot services --ip 0.0.0.0 --advertise http://marathon:8080 --leader-lease 5s \
             {REGISTRY_FLAGS} {flags}"
        );
        let one = self.host("one");
        self.join(one, "allot-services", &command, "program services")?;
        self.outside.until("allot app list").map(drop)
    }

    /// Starts a component with a join token. Its later starts have none.
    pub(crate) fn join(
        &self,
        host: &TestHost,
        unit: &str,
        command: &str,
        kind: &str,
    ) -> anyhow::Result<()> {
        let token = self.outside.ok(&format!("allot token add {kind}"))?;
        // The log may have the line of an earlier start.
        let n_ready = format!("$(cat $HOME/{unit}.log 2> /dev/null | grep -c ^ready || true)");
        let n_before = host.ok(&format!("echo {n_ready}"))?;
        host.start_unit(unit, &format!("{command} --join '{}'", token.trim()))?;
        host.until(&format!("[ {n_ready} -gt {} ]", n_before.trim()))?;
        host.write_unit(unit, command)
    }

    /// Cuts the power of all three hosts, and boots them again. Only their files survive.
    pub fn reboot(&mut self) -> anyhow::Result<()> {
        self.hosts.clear();
        self.boot_hosts()?;
        self.hosts.iter().try_for_each(TestHost::start_all_units)
    }

    /// Cuts the power of one host, and boots it again.
    pub fn reboot_host(&mut self, name: &str) -> anyhow::Result<()> {
        self.power_off(name);
        self.power_on(name)?.start_all_units()
    }

    /// Installs another binary on all hosts. Running processes keep the old one.
    pub fn install(&mut self, allot: &Path) -> anyhow::Result<()> {
        allot.clone_into(&mut self.allot);
        for host in self.hosts.iter().chain([&self.outside]) {
            host.ok(&format!("mount --bind '{}' bin/allot", allot.display()))?;
        }
        Ok(())
    }

    /// Puts Kubernetes and helm into `bin`, from `ALLOT_TEST_KUBERNETES` or the directory that
    /// `.ci/install.sh` fills. Other accounts may be unable to reach that.
    pub fn add_kubernetes_programs(&self) -> anyhow::Result<()> {
        let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
        let home = variable("HOME").unwrap_or_else(|| "/var/tmp".into());
        let cache = variable("XDG_CACHE_HOME").unwrap_or_else(|| home.join(".cache"));
        let directory = variable("ALLOT_TEST_KUBERNETES")
            .unwrap_or_else(|| cache.join("allotment/kubernetes/bin"));
        for name in
            "etcd kube-apiserver kube-controller-manager kube-scheduler kubectl helm".split(' ')
        {
            let from = directory.join(name).canonicalize().with_context(|| {
                format!("{} has no {name}; install micromamba and run .ci/install.sh, or set ALLOT_TEST_KUBERNETES", directory.display())
            })?;
            let to = self.path("bin").join(name);
            fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop))?;
        }
        Ok(())
    }

    /// # Panics
    /// If `name` is not in [`NAMES`].
    pub fn host(&self, name: &str) -> &TestHost {
        let found = self.hosts.iter().find(|host| host.name == name);
        found.unwrap_or_else(|| panic!("there is no host {name}"))
    }

    /// A path in the directory in which all commands start.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// The unfinished tasks whose ids start with `prefix`, as `allot task list` prints them.
    pub fn tasks(&self, prefix: &str) -> anyhow::Result<Vec<Value>> {
        let listed = self.outside.ok("allot task list --output json")?;
        let mut tasks: Vec<Value> = serde_json::from_str(&listed)?;
        tasks.retain(|task| task["id"].as_str().is_some_and(|id| id.starts_with(prefix)));
        Ok(tasks)
    }

    /// Drains a host that has an instance of `app`, and activates it again when it is empty.
    pub fn drain_an_instance(&self, app: &str) -> anyhow::Result<()> {
        let tasks = self.tasks(&format!("{app}."))?;
        let name = tasks.first().and_then(|task| task["hostname"].as_str());
        let name = name.with_context(|| format!("{app} has no instance"))?;
        self.outside.ok(&format!("allot node drain {name}"))?;
        self.wait_until_empty(name)?;
        let activate = format!("allot node activate {name}");
        self.outside.ok(&activate).map(drop)
    }

    /// Waits until a host has no tasks.
    pub fn wait_until_empty(&self, name: &str) -> anyhow::Result<()> {
        until(|| {
            let mut tasks = self.tasks("")?;
            tasks.retain(|task| task["hostname"] == name);
            let ids: Vec<_> = tasks.iter().map(|task| task["id"].to_string()).collect();
            ensure!(ids.is_empty(), "{name} still runs {}", ids.join(", "));
            Ok(())
        })
    }

    /// The first address of a name, as a container resolves it. Needs the image [`TOOLS`].
    pub fn resolve(&self, name: &str) -> anyhow::Result<Ipv4Addr> {
        let line = format!("allot run --cpus 0.1 --image {TOOLS} -- getent ahostsv4 {name}");
        let printed = self.outside.until(&line)?;
        let first = printed.split_whitespace().next().unwrap_or_default();
        first.parse().with_context(|| format!("{name}: {printed}"))
    }

    /// The cluster's state, and each host's routes, rules and most recent log lines.
    pub fn logs(&self) -> String {
        let state = "for view in network 'node list' 'app list' 'task list --all --wide'; do
                timeout 5 allot $view || true
            done";
        let local = "ip -brief address; ip route; nft list ruleset; tail -v -n 40 $HOME/*.log";
        let hosts = self.hosts.iter().chain([&self.outside]);
        let views = hosts.map(|host| (host, local));
        let views = views.chain([(&self.outside, state)]);
        let parts = views.map(|(host, line)| match host.run(line) {
            Ok(printed) => format!("--- {}\n{}{}", host.name, printed.stdout, printed.stderr),
            Err(error) => format!("--- {}\n{error:#}\n", host.name),
        });
        parts.collect()
    }
}

impl Drop for ThreeHostCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let _best_effort = writeln!(std::io::stderr(), "{}", self.logs());
        }
        // An agent that leaves the cluster removes its cgroups, which outlive namespaces.
        let leave = "timeout 15 systemctl kill --signal=USR1 allot-agent";
        std::thread::scope(|scope| {
            for host in &self.hosts {
                scope.spawn(move || drop(host.run(leave)));
            }
        });
    }
}

/// Repeats `attempt` until it succeeds. After the deadline, returns its last error.
pub fn until<T>(mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let start = clock();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > DEADLINE => {
                return Err(error.context(format!("still failing after {DEADLINE:?}")));
            }
            Err(_) => crate::back_off(start),
        }
    }
}

/// Whether `text` contains this address, and not only a longer one.
pub fn mentions(text: &str, address: Ipv4Addr) -> bool {
    let mut words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    words.any(|word| word.parse() == Ok(address))
}

fn master_command(host: &TestHost, flags: &str) -> String {
    let name = host.name;
    format!("allot master --ip 0.0.0.0 --hostname {name} --data $HOME/master {flags}")
}

fn shared_directory() -> anyhow::Result<tempfile::TempDir> {
    // Function workers have their own /tmp.
    let directory = tempfile::Builder::new()
        .prefix("allot-hosts-")
        .tempdir_in("/var/tmp")?;
    let path = |name: &str| directory.path().join(name);
    for (name, mode) in [("", 0o755), ("bin", 0o755), ("shared", 0o777)] {
        fs::create_dir_all(path(name))?;
        fs::set_permissions(path(name), Permissions::from_mode(mode))?;
    }
    for (name, content) in [
        ("hosts", HOSTS_FILE),
        ("resolv.conf", "nameserver 10.78.0.254\n"),
        ("bin/allot", ""),
        ("bin/images", include_str!("images.sh")),
        ("bin/systemctl", include_str!("systemctl.sh")),
    ] {
        fs::write(path(name), content)?;
        fs::set_permissions(path(name), Permissions::from_mode(0o755))?;
    }
    Ok(directory)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{HostCommandOutput as Printed, TestHost as Host, ThreeHostCluster as Cluster};
