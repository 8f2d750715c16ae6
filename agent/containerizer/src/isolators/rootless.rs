//! Containers with their own image, network or host name on an agent that is not root.
//!
//! Any user can be root of a user namespace and control the objects created in it: mounts, a host
//! name, an unconnected network. The namespace has a single user, mapped to the agent's. So calls
//! that change a process's user or a file's owner report success without effect
//! ([`super::seccomp`]).

use std::fs;
use std::io::{Read, Write};
use std::os::fd::RawFd;
use std::process::{Child, Command, Stdio};

use allotment_network::rootless::{PortProxies, set_up_namespace};
use allotment_network::{HostPortMapping, Protocol};
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::Signal;
use nix::unistd::{getegid, geteuid, getpid};

use super::super::protocol::messages::{LaunchRequest, LauncherSetup, RootlessPort};
use super::super::sys;
use super::super::sys::{Fork, SpawnStage};
use super::capabilities::CapabilitiesIsolator;
use super::error::{IsolateError, RootlessProbeError};
use super::filesystem::make_mounts_slave;
use super::mount_paths::to_errno;
use super::root::RootFs;
use super::spec::{IsolationSpec, Mounts};
use super::volumes::VolumeIsolator;
use super::{Isolate, namespaces};
use crate::isolation::Isolator;

/// The namespaces that a rootless container gets by default.
const NAMESPACES: CloneFlags = CloneFlags::CLONE_NEWNS
    .union(CloneFlags::CLONE_NEWIPC)
    .union(CloneFlags::CLONE_NEWUTS);

/// The isolator for rootless containers.
#[derive(Debug)]
pub(super) struct RootlessIsolator {
    capabilities: CapabilitiesIsolator,
    host_paths: VolumeIsolator,
}

impl RootlessIsolator {
    /// Checks whether this machine allows unprivileged users to run such containers.
    ///
    /// # Errors
    /// The reason why not.
    pub(super) fn probe(set_up: &LauncherSetup) -> Result<Self, RootlessProbeError> {
        let wanted = Isolator::FilesystemLinux;
        if !set_up.isolators.iter().any(|name| name == wanted.name()) {
            return Err(RootlessProbeError::IsolatorDisabled { isolator: wanted });
        }
        let trial = || {
            let namespace = UserNamespace {
                uid: 0,
                gid: 0,
                namespaces: NAMESPACES | CloneFlags::CLONE_NEWNET,
                proxies: PortProxies::default(),
                slirp_program: None,
            };
            namespace.enter().map_or_else(|errno| errno as i32, |()| 0)
        };
        namespaces::try_once(CloneFlags::empty(), trial)
            .map_err(|cause| RootlessProbeError::UserNamespaces { cause })?;
        Ok(Self {
            capabilities: CapabilitiesIsolator::in_user_namespace(set_up)?,
            host_paths: VolumeIsolator::new(Isolator::VolumeHostPath, set_up),
        })
    }

    /// Adds the container's settings to `spec`.
    ///
    /// # Errors
    /// The reason why the request cannot be met.
    pub(super) fn isolate(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        let Some(requested) = &launch.rootless else {
            return Ok(());
        };
        let host_ipc = launch.confinement.as_ref().is_some_and(|c| c.host_ipc);
        let mut new_namespaces = NAMESPACES;
        new_namespaces.set(CloneFlags::CLONE_NEWIPC, !host_ipc);
        new_namespaces.set(CloneFlags::CLONE_NEWNET, requested.network);
        let ports: Vec<HostPortMapping> = requested.ports.iter().filter_map(mapping).collect();
        spec.user_namespace = Some(UserNamespace {
            uid: requested.uid,
            gid: requested.gid,
            namespaces: new_namespaces,
            proxies: PortProxies::bind(&ports)?,
            slirp_program: requested.way_out.clone(),
        });
        self.capabilities.isolate(launch, spec)?;
        let root = launch.root.as_ref();
        let root = root.map(|root| RootFs::new(launch, root));
        let shm_bytes = launch.confinement.as_ref().and_then(|c| c.shm_bytes);
        let default = (root.is_some() && !host_ipc)
            .then(|| crate::spec::image::default_shm_bytes(launch.memory_bytes));
        spec.mounts = Some(Mounts {
            own_proc: false,
            protect_proc: false,
            shm_bytes: shm_bytes.or(default),
            tmp: None,
            project: None,
            volumes: Vec::new(),
            account_files: None,
            dev: None,
            root,
            cloned_by_init: true,
        });
        self.host_paths.isolate(launch, spec)
    }

    /// Adds the settings for an additional process in a rootless container.
    ///
    /// # Errors
    /// The reason why the request cannot be met.
    pub(super) fn enter(
        &mut self,
        launch: &LaunchRequest,
        spec: &mut IsolationSpec,
    ) -> Result<(), IsolateError> {
        match launch.rootless {
            Some(_) => self.capabilities.isolate(launch, spec),
            None => Ok(()),
        }
    }

    /// Whether rootless mode provides the features of this isolator.
    pub(super) const fn replaces(isolator: Isolator) -> bool {
        matches!(
            isolator,
            Isolator::FilesystemLinux
                | Isolator::NamespacesIpc
                | Isolator::NamespacesUts
                | Isolator::LinuxCapabilities
                | Isolator::VolumeHostPath
        )
    }
}

fn mapping(port: &RootlessPort) -> Option<HostPortMapping> {
    Some(HostPortMapping {
        host_ip: port.host_ip.as_deref().map(str::parse).transpose().ok()?,
        host_port: port.host.try_into().ok()?,
        container_port: port.container.try_into().ok()?,
        protocol: if port.udp {
            Protocol::Udp
        } else {
            Protocol::Tcp
        },
    })
}

/// A user namespace to create, together with the container's other namespaces.
#[derive(Debug)]
pub(in super::super) struct UserNamespace {
    /// The ids of the namespace's single user.
    uid: u32,
    gid: u32,
    namespaces: CloneFlags,
    /// The host ports that are forwarded into its network.
    proxies: PortProxies,
    /// The program that provides outbound connectivity.
    slirp_program: Option<String>,
}

impl UserNamespace {
    /// A user namespace with only a mount namespace, in which this process is root.
    pub(in super::super) fn for_mounts() -> Self {
        Self {
            uid: 0,
            gid: 0,
            namespaces: CloneFlags::CLONE_NEWNS,
            proxies: PortProxies::default(),
            slirp_program: None,
        }
    }

    /// Moves this process, which must be single-threaded, into the namespace.
    ///
    /// # Errors
    /// The errno of the failed call.
    pub(in super::super) fn enter(&self) -> Result<(), Errno> {
        // Start the helper outside the namespace, where it has the host's network.
        let mut slirp = self
            .slirp_program
            .as_deref()
            .map(SlirpProcess::spawn)
            .transpose()?;
        let (uid, gid) = (geteuid(), getegid());
        unshare(CloneFlags::CLONE_NEWUSER | self.namespaces)?;
        let maps = [
            // The kernel requires this before `gid_map`. Otherwise a process could drop groups that
            // deny it access.
            ("setgroups", "deny".to_owned()),
            ("uid_map", format!("{} {uid} 1", self.uid)),
            ("gid_map", format!("{} {gid} 1", self.gid)),
        ];
        for (file, text) in maps {
            fs::write(format!("/proc/self/{file}"), text).map_err(to_errno)?;
        }
        make_mounts_slave()?;
        if self.namespaces.contains(CloneFlags::CLONE_NEWNET) {
            set_up_namespace()?;
        }
        slirp.as_mut().map_or(Ok(()), SlirpProcess::connect)
    }

    /// Starts a process that forwards connections to the container's ports and exits with this one.
    ///
    /// # Errors
    /// The failed stage and the errno.
    pub(in super::super) fn spawn_port_proxy(self) -> Result<(), (SpawnStage, Errno)> {
        let proxies = self.proxies;
        if proxies.is_empty() {
            return Ok(());
        }
        match sys::fork_into(CloneFlags::empty()) {
            Ok(Fork::Parent(_)) => Ok(()),
            Err(errno) => Err((SpawnStage::Network, errno)),
            Ok(Fork::Child) => {
                let _ = prctl::set_pdeathsig(Signal::SIGKILL);
                let _ = prctl::set_name(c"allot-ports");
                let inherited_fds: Vec<RawFd> =
                    [0, 1, 2].into_iter().chain(proxies.descriptors()).collect();
                sys::close_all_but(inherited_fds);
                let _ = proxies.serve();
                sys::exit_now(1)
            }
        }
    }
}

/// A `slirp4netns` process, which forwards a container's outbound traffic as the agent's user.
#[derive(Debug)]
struct SlirpProcess(Child);

/// Waits for the network namespace, and ignores the signals that ask the container to stop.
const SCRIPT: &str = "trap '' TERM INT; read -r _ && exec \"$0\" --configure --mtu=65520 \
                      --disable-host-loopback --ready-fd=1 \"$1\" eth0";

impl SlirpProcess {
    /// Starts the helper for the network namespace that this process is about to create.
    fn spawn(program: &str) -> Result<Self, Errno> {
        let child = Command::new("/bin/sh")
            .args(["-c", SCRIPT, program])
            .arg(getpid().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn();
        child.map(Self).map_err(to_errno)
    }

    /// Returns when the network has outbound connectivity.
    fn connect(&mut self) -> Result<(), Errno> {
        let Self(child) = self;
        // The helper proceeds when it reads this newline.
        let written = child.stdin.take().map(|mut input| input.write_all(b"\n"));
        written.transpose().map_err(to_errno)?;
        let mut ready = [0];
        let answer = child
            .stdout
            .take()
            .map(|mut output| output.read(&mut ready));
        match answer {
            Some(Ok(1)) => Ok(()),
            _ => Err(Errno::ENETUNREACH),
        }
    }
}
