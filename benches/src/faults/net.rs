//! A network of hosts on one machine, controlled by this process.
//!
//! Each host is a network namespace with one interface. Every packet passes through this process,
//! whose `PacketRules` decide what happens to it. A bridge with `tc` would do the same on kernels
//! with `netem` and packet actions, but not every kernel has them, and this needs only
//! `/dev/net/tun`, `ip` and root. The namespaces are anonymous and end with their processes.

use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, ensure};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::runtime::Runtime;
use tokio_tun::Tun;

use super::rules::{HostId, PacketRules, PacketVerdict};

/// The Ethernet MTU.
const PACKET_LEN_MAX: usize = 1500;

/// One host.
#[derive(Debug)]
pub struct TunHost {
    /// 10.77.0.1 and so on.
    pub address: Ipv4Addr,
    namespace: File,
}

/// All hosts and the links between them.
#[derive(Debug)]
pub struct TunNetwork {
    /// In the order of their addresses.
    pub hosts: Vec<TunHost>,
    rules: Arc<Mutex<PacketRules>>,
    // Forwards packets until it is dropped.
    _switch: Runtime,
}

impl TunNetwork {
    /// Hosts 10.77.0.1 and so on.
    pub fn new(n_hosts: u8, seed: u64) -> anyhow::Result<Self> {
        let switch = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        let (mut hosts, mut links) = (Vec::new(), Vec::new());
        for n in 1..=n_hosts {
            let address = Ipv4Addr::new(10, 77, 0, n);
            let (host, link) = std::thread::scope(|scope| {
                let made = scope.spawn(|| make_host(address, &switch)).join();
                made.unwrap_or_else(|_| Err(anyhow::anyhow!("it panicked")))
            })
            .with_context(|| format!("cannot create host {address}"))?;
            hosts.push(host);
            links.push(Arc::new(link));
        }
        let rules = Arc::new(Mutex::new(PacketRules::new(seed)));
        for from in 0..links.len() {
            switch.spawn(forward_packets(from, links.clone(), Arc::clone(&rules)));
        }
        Ok(Self {
            hosts,
            rules,
            _switch: switch,
        })
    }

    /// Changes the rules for future packets.
    pub(super) fn change(&self, how: impl FnOnce(&mut PacketRules)) {
        how(&mut self.rules.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Creates a namespace with one interface. The calling thread stays in that namespace.
fn make_host(address: Ipv4Addr, switch: &Runtime) -> anyhow::Result<(TunHost, Tun)> {
    unshare(CloneFlags::CLONE_NEWNET).context("a network namespace requires root")?;
    let namespace = File::open("/proc/thread-self/ns/net")?;
    let lo = Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .output();
    let lo = lo.context("`ip` is missing; install iproute2")?;
    ensure!(
        lo.status.success(),
        "{}",
        String::from_utf8_lossy(&lo.stderr)
    );
    let _here = switch.enter();
    let links = Tun::builder()
        .name("host0")
        .address(address)
        .netmask(Ipv4Addr::new(255, 255, 255, 0))
        .up()
        .build();
    let links = links.context("an interface requires /dev/net/tun")?;
    let link = links
        .into_iter()
        .next()
        .context("no interface was created")?;
    Ok((TunHost { address, namespace }, link))
}

/// Forwards the packets that one host sends, until the runtime ends.
async fn forward_packets(from: HostId, links: Vec<Arc<Tun>>, rules: Arc<Mutex<PacketRules>>) {
    let mut packet = vec![0; PACKET_LEN_MAX];
    while let Some(link) = links.get(from)
        && let Ok(len) = link.recv(&mut packet).await
    {
        let Some((to, packet)) = packet.get(..len).and_then(address) else {
            continue;
        };
        let Some(link) = links.get(to) else {
            continue;
        };
        let verdict = {
            let mut rules = rules.lock().unwrap_or_else(PoisonError::into_inner);
            rules.judge(from, to)
        };
        match verdict {
            PacketVerdict::Lose => {}
            // A host that is gone receives nothing.
            PacketVerdict::Pass => drop(link.send(packet).await),
            PacketVerdict::Delay(delay) => {
                let (link, packet) = (Arc::clone(link), packet.to_vec());
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    drop(link.send(&packet).await);
                });
            }
        }
    }
}

/// The destination host of an IPv4 packet.
fn address(packet: &[u8]) -> Option<(HostId, &[u8])> {
    let to: &[u8; 4] = packet.get(16..20)?.try_into().ok()?;
    match (packet.first()? >> 4, to) {
        (4, [10, 77, 0, n]) => Some((HostId::from(n.checked_sub(1)?), packet)),
        _ => None,
    }
}

impl TunHost {
    /// Runs a closure on this host: the sockets that it opens and the processes that it starts
    /// belong to the host.
    pub fn run<T: Send>(&self, act: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
        std::thread::scope(|scope| {
            let done = scope.spawn(|| {
                self.enter()?;
                Ok(act())
            });
            done.join()
                .unwrap_or_else(|_| Err(anyhow::anyhow!("what ran on {} panicked", self.address)))
        })
    }

    /// Moves the calling thread to this host.
    pub(super) fn enter(&self) -> anyhow::Result<()> {
        setns(&self.namespace, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("cannot enter host {}", self.address))
    }

    /// Another handle to the same host.
    pub(super) fn try_clone(&self) -> anyhow::Result<Self> {
        let namespace = self.namespace.try_clone()?;
        let address = self.address;
        Ok(Self { address, namespace })
    }

    /// Sends SIGKILL to every process on the host, like a power cut: components, launchers and
    /// tasks.
    pub(super) fn kill_all(&self) -> anyhow::Result<()> {
        let space = format!("net:[{}]", self.namespace.metadata()?.ino());
        let own = std::process::id();
        for entry in std::fs::read_dir("/proc")?.flatten() {
            let pid = entry.file_name().to_str().and_then(|pid| pid.parse().ok());
            // The process may have exited in the meantime.
            let Ok(found) = std::fs::read_link(entry.path().join("ns/net")) else {
                continue;
            };
            if let Some(pid) = pid
                && found.to_str() == Some(&space)
                && own.cast_signed() != pid
            {
                let _gone = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
        }
        Ok(())
    }
}

impl Drop for TunNetwork {
    fn drop(&mut self) {
        for host in &self.hosts {
            let _best_effort = host.kill_all();
        }
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{TunHost as Host, TunNetwork as Net};
