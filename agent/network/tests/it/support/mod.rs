//! A host, its neighbour and containers, all as network namespaces that a test creates.
//!
//! Nothing here touches the network of the machine that runs the tests.

#![allow(dead_code, reason = "each test program uses a part of it")]
#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a test may panic"
)]

pub(crate) mod rows;

use std::collections::BTreeSet;
use std::fs::File;
use std::future::Future;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use allotment_network::{
    AgentNetworkSettings, AttachedNetwork, HostPortMapping, NetworkAttachRequest, Networks,
    Protocol, RequestedNetwork,
};
use nix::sched::{CloneFlags, setns, unshare};
use tempfile::TempDir;
use tokio::runtime::Runtime;

pub(crate) const MACHINE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
pub(crate) const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));

/// Fails the test unless it can create namespaces.
pub(crate) fn needs_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root");
}

/// A network namespace.
pub(crate) struct TestNetworkNamespace(pub(crate) OwnedFd);

impl TestNetworkNamespace {
    pub(crate) fn new() -> Self {
        let make = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            Self(File::open("/proc/thread-self/ns/net").unwrap().into())
        };
        let made = std::thread::spawn(make).join().unwrap();
        made.sh("ip link set lo up");
        made
    }

    /// Runs `work` in the namespace, on a dedicated thread.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let inside = || {
                setns(self.0.as_fd(), CloneFlags::CLONE_NEWNET).unwrap();
                work()
            };
            scope.spawn(inside).join().unwrap()
        })
    }

    /// Runs a shell script in the namespace and returns its output.
    pub(crate) fn sh(&self, script: &str) -> String {
        let output = self.run(|| Command::new("sh").args(["-ec", script]).output().unwrap());
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{script}: {errors}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A path by which `ip` can refer to the namespace.
    pub(crate) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Serves a TCP and UDP port that responds with the client's source address.
    pub(crate) fn greet(&self, port: u16) {
        self.greet_at(SocketAddr::from(([0, 0, 0, 0], port)));
    }

    pub(crate) fn greet_at(&self, address: SocketAddr) {
        let (tcp, udp) = self.run(|| {
            let tcp = TcpListener::bind(address).unwrap();
            (tcp, UdpSocket::bind(address).unwrap())
        });
        std::thread::spawn(move || {
            for client in tcp.incoming() {
                let mut client = client.unwrap();
                let from = client.peer_addr().unwrap().ip().to_string();
                let _ = client.write_all(from.as_bytes());
            }
        });
        std::thread::spawn(move || {
            loop {
                let mut question = [0; 100];
                let (_, from) = udp.recv_from(&mut question).unwrap();
                let _ = udp.send_to(from.ip().to_string().as_bytes(), from);
            }
        });
    }

    /// The source address that a `greet` server sees for this namespace, or `None` if it is
    /// unreachable.
    pub(crate) fn ask(
        &self,
        protocol: Protocol,
        to: impl Into<IpAddr>,
        port: u16,
    ) -> Option<IpAddr> {
        const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);
        let to = SocketAddr::new(to.into(), port);
        let ask = || -> std::io::Result<String> {
            let mut answer = String::new();
            match protocol {
                Protocol::Tcp => {
                    let mut server = TcpStream::connect_timeout(&to, RESPONSE_TIMEOUT)?;
                    server.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                    server.read_to_string(&mut answer)?;
                }
                Protocol::Udp => {
                    let any: IpAddr = match to {
                        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                        SocketAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
                    };
                    let socket = UdpSocket::bind((any, 0))?;
                    socket.connect(to)?;
                    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
                    socket.send(b"?")?;
                    let mut bytes = [0; 100];
                    let length = socket.recv(&mut bytes)?;
                    answer = String::from_utf8_lossy(&bytes[..length]).into_owned();
                }
            }
            Ok(answer)
        };
        self.run(ask).ok()?.parse().ok()
    }
}

/// A host that runs agents, with a neighbour on the same link.
pub(crate) struct NetworkTestSite {
    pub(crate) machine: TestNetworkNamespace,
    pub(crate) client: TestNetworkNamespace,
    pub(crate) directory: TempDir,
    runtime: Option<Runtime>,
}

impl NetworkTestSite {
    /// The host filters addresses as strictly as real hosts do.
    pub(crate) fn new() -> Self {
        let machine = TestNetworkNamespace::new();
        let client = TestNetworkNamespace::new();
        machine.sh(&format!(
            "echo 0 > /proc/sys/net/ipv4/ip_forward
             echo 1 > /proc/sys/net/ipv4/conf/all/rp_filter
             echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore
             ip link add wire type veth peer name wire netns {}
             ip addr add {MACHINE}/24 dev wire
             ip link set wire up
             ip route add default via {CLIENT}",
            client.path()
        ));
        client.sh(&format!(
            "ip addr add {CLIENT}/24 dev wire; ip link set wire up"
        ));
        let runtime = machine.run(|| {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            runtime.worker_threads(2).enable_all().build().unwrap()
        });
        Self {
            machine,
            client,
            directory: tempfile::tempdir().unwrap(),
            runtime: Some(runtime),
        }
    }

    /// Waits for an agent operation. All of the agent's threads are in the host's namespace.
    pub(crate) fn wait<T: Send>(&self, work: impl Future<Output = T> + Send) -> T {
        let runtime = self.runtime.as_ref().unwrap();
        self.machine.run(|| runtime.block_on(work))
    }

    pub(crate) fn open(&self, live: &[&str]) -> Networks {
        let live: BTreeSet<String> = live.iter().map(|name| (*name).to_owned()).collect();
        self.wait(Networks::open(settings(self.directory.path()), &live))
            .unwrap()
    }

    /// A container with a `greet` server on port 80.
    pub(crate) fn container(
        &self,
        networks: &Networks,
        request: NetworkAttachRequest,
    ) -> NetworkTestContainer {
        let AttachedNetwork {
            namespace,
            addresses,
            ..
        } = self.wait(networks.attach(request)).unwrap();
        let namespace = TestNetworkNamespace(namespace);
        namespace.greet(80);
        NetworkTestContainer {
            namespace,
            address: addresses[0],
        }
    }

    /// The agents' links on the machine.
    pub(crate) fn links(&self) -> Vec<String> {
        let links = self.machine.sh("ip -o link");
        let names = links
            .lines()
            .filter_map(|line| line.split([':', '@']).nth(1));
        let names = names.map(|name| name.trim().to_owned());
        names.filter(|name| name.starts_with("allot")).collect()
    }

    /// Waits until an asynchronous kernel operation has completed.
    pub(crate) fn until(&self, what: &str, mut done: impl FnMut() -> bool) {
        for _ in 0..200 {
            if done() {
                return;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("never: {what}; links: {:?}", self.links());
    }
}

/// The settings of an agent with this state directory.
pub(crate) fn settings(directory: &Path) -> AgentNetworkSettings {
    AgentNetworkSettings {
        directory: directory.join("network"),
        pool: AgentNetworkSettings::POOL.parse().unwrap(),
        cni_config_dir: Some(directory.join("net.d")),
        cni_plugin_dirs: vec![directory.join("plugins"), "/usr/lib/cni".into()],
        cluster: None,
    }
}

impl Drop for NetworkTestSite {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) struct NetworkTestContainer {
    pub(crate) namespace: TestNetworkNamespace,
    pub(crate) address: IpAddr,
}

pub(crate) fn request(
    container: &str,
    network: RequestedNetwork,
    ports: &[(u16, u16)],
) -> NetworkAttachRequest {
    let both = |&(host_port, container_port): &(u16, u16)| {
        [Protocol::Tcp, Protocol::Udp].map(|protocol| HostPortMapping {
            host_port,
            container_port,
            protocol,
            host_ip: None,
        })
    };
    NetworkAttachRequest {
        container: container.to_owned(),
        network,
        ports: ports.iter().flat_map(both).collect(),
        hostname: None,
        labels: Default::default(),
        scope: Default::default(),
    }
}
