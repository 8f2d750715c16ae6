//! Errors of container networks.

use std::io;
use std::path::PathBuf;

use nix::errno::Errno;
use tokio::task::JoinError;

use crate::assignments::HOST_NUMBERS;
use crate::request::HostPortMapping;
use crate::subnet::Subnet;

/// Why an agent's networks could not be opened, or a container could not be attached.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ContainerNetworkError {
    /// The agent's address pool holds no /24.
    #[error("{pool} is too small for an agent's containers; give it a range of /24 or more")]
    PoolTooSmall {
        /// The configured pool.
        pool: Subnet,
    },
    /// The container's id is not usable as a file name.
    #[error("{container:?} is not a valid container name")]
    InvalidContainerName {
        /// The container's id.
        container: String,
    },
    /// Isolation between teams needs the cluster network.
    #[error(
        "cannot close the container to other teams on an agent that runs with \
         --no-cluster-network; use another agent"
    )]
    ClosedWithoutCluster,
    /// Isolation between teams needs the built-in bridge.
    #[error(
        "cannot close a container on the CNI network {network} to other teams; use the bridge \
         network"
    )]
    ClosedOnCniNetwork {
        /// The network's name.
        network: String,
    },
    /// The task that installs the isolation rules did not finish.
    #[error("closing the container to other teams was aborted")]
    CloseAborted,
    /// A container with only loopback asked for published ports.
    #[error("a container without a network has no ports to publish; use the bridge network")]
    PortsWithoutNetwork,
    /// The namespace's file descriptor cannot be duplicated.
    #[error("cannot duplicate the network namespace's file descriptor: {0}")]
    DuplicateNamespace(io::Error),
    /// A task panicked or was cancelled.
    #[error("the network operation was aborted: {0}")]
    Aborted(JoinError),
    /// The request is invalid.
    #[error(transparent)]
    Invalid(#[from] AttachRequestError),
    /// Other containers hold the port or all addresses.
    #[error(transparent)]
    Conflict(#[from] AttachConflictError),
    /// A host port cannot be bound.
    #[error(transparent)]
    Port(#[from] HostPortError),
    /// The kernel rejected a change.
    #[error(transparent)]
    Kernel(#[from] KernelNetworkError),
    /// A CNI network is missing, or its plugin failed.
    #[error(transparent)]
    Cni(#[from] CniError),
    /// The network state cannot be read or written.
    #[error(transparent)]
    Store(#[from] NetworkStoreError),
}

/// Why a request for an address and ports can never succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AttachRequestError {
    /// The container is already attached.
    #[error("container {container} already has a network")]
    AlreadyAttached {
        /// The container's id.
        container: String,
    },
    /// A mapping has port 0.
    #[error("port 0 is not a valid port; specify both the host port and the container port")]
    PortZero,
    /// Two mappings need the same host port.
    #[error("host port {port} is requested twice; publish one of them on another host port")]
    DuplicatePort {
        /// The mapping.
        port: HostPortMapping,
    },
}

/// Why a request for an address and ports must wait for another container to exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AttachConflictError {
    /// Another container has the host port.
    #[error(
        "host port {port} is already mapped to container {holder}; use another port, or stop \
         that container first"
    )]
    PortMapped {
        /// The mapping.
        port: HostPortMapping,
        /// The other container's id.
        holder: String,
    },
    /// The subnet has no free address.
    #[error(
        "all {} addresses of {subnet} are assigned to containers; wait for one to exit, or use \
         another machine or the host's network",
        HOST_NUMBERS.count()
    )]
    AddressesExhausted {
        /// The agent's subnet.
        subnet: Subnet,
    },
}

/// Why a host port cannot be bound.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HostPortError {
    /// Another process has the port.
    #[error(
        "host port {port} is in use by {holder}; stop it, or remove the port from the agent's \
         resources"
    )]
    InUse {
        /// The mapping.
        port: HostPortMapping,
        /// The process's name and id, if known.
        holder: String,
    },
    /// The host does not have the mapping's address.
    #[error(
        "cannot publish {port}: this machine does not have that address; use one that it has, or \
         constrain the task to the agent that has it"
    )]
    AddressUnavailable {
        /// The mapping.
        port: HostPortMapping,
    },
    /// The agent has reached its limit on file descriptors.
    #[error("the agent has too many open files to bind port {port}; raise its limit (ulimit -n)")]
    TooManyOpenFiles {
        /// The mapping.
        port: HostPortMapping,
    },
    /// A system call failed for another reason.
    #[error("cannot bind host port {port}: {}", error.desc())]
    Bind {
        /// The mapping.
        port: HostPortMapping,
        /// The cause.
        error: Errno,
    },
}

/// Why a namespace, interface, route or firewall rule could not be set up.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KernelNetworkError {
    /// The thread that creates a namespace did not start or did not finish.
    #[error("cannot start a thread to create the network namespace")]
    Spawn,
    /// The agent may not create network namespaces.
    #[error(
        "the agent has no permission to create network namespaces: run it as root, or use the \
         host's network"
    )]
    NotPermitted,
    /// The namespace's file cannot be opened.
    #[error("cannot open {path}: {error}")]
    OpenNamespace {
        /// The file in `/proc`.
        path: &'static str,
        /// The cause.
        error: io::Error,
    },
    /// A system call or netlink request failed.
    #[error("cannot {action}: {}", error.desc())]
    Call {
        /// The step that failed.
        action: &'static str,
        /// The cause.
        error: Errno,
    },
    /// Existing routes cover the whole pool.
    #[error(
        "every subnet of {pool} overlaps an existing route on this machine; give the agent \
         another address range for its containers"
    )]
    NoFreeSubnet {
        /// The configured pool.
        pool: Subnet,
    },
    /// The gateway's interface cannot be created.
    #[error("cannot create the network interface {name} for containers: {}", error.desc())]
    CreateInterface {
        /// The interface's name.
        name: String,
        /// The cause.
        error: Errno,
    },
    /// Interfaces cannot be removed.
    #[error("cannot remove {}: {}", names.join(", "), error.desc())]
    RemoveInterfaces {
        /// The interfaces' names.
        names: Vec<String>,
        /// The cause.
        error: Errno,
    },
}

/// Why a CNI network could not be set up or removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CniError {
    /// No configuration file defines the network.
    #[error(
        "network {name} not found on this agent; available networks: {}{}",
        available.join(", "), suffixes(skipped)
    )]
    UnknownNetwork {
        /// The requested network.
        name: String,
        /// The networks that the agent has.
        available: Vec<String>,
        /// Why files that might define it were skipped.
        skipped: Vec<CniConfigError>,
    },
    /// No plugin directory has the plugin.
    #[error(
        "the CNI plugin {plugin} is not installed; searched in {}",
        list(directories)
    )]
    NotInstalled {
        /// The plugin's name.
        plugin: String,
        /// The plugin directories.
        directories: Vec<PathBuf>,
    },
    /// The plugin did not start.
    #[error("the CNI plugin {plugin} cannot be started: {error}")]
    Spawn {
        /// The plugin's name.
        plugin: String,
        /// The cause.
        error: io::Error,
    },
    /// The plugin's output cannot be collected.
    #[error("the CNI plugin {plugin} failed while the agent waited for it: {error}")]
    Wait {
        /// The plugin's name.
        plugin: String,
        /// The cause.
        error: io::Error,
    },
    /// The plugin ran for too long.
    #[error("the CNI plugin {plugin} did not respond within {seconds} s")]
    TimedOut {
        /// The plugin's name.
        plugin: String,
        /// The limit.
        seconds: u64,
    },
    /// The plugin exited with an error.
    #[error("the CNI plugin {plugin} failed: {message}")]
    Failed {
        /// The plugin's name.
        plugin: String,
        /// Its error message, or else its exit status.
        message: String,
    },
}

fn suffixes(errors: &[CniConfigError]) -> String {
    errors.iter().map(|error| format!("; {error}")).collect()
}

fn list(paths: &[PathBuf]) -> String {
    let paths = paths.iter().map(|path| path.display().to_string());
    paths.collect::<Vec<_>>().join(", ")
}

/// Why the CNI configuration directory, or a file in it, was skipped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CniConfigError {
    /// The directory cannot be listed.
    #[error("cannot read the directory {}: {error}", path.display())]
    ReadDirectory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file cannot be read.
    #[error("{} cannot be read: {error}", path.display())]
    ReadFile {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file is not a valid configuration.
    #[error("{} {error}", path.display())]
    Parse {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: CniParseError,
    },
}

/// Why a text is not a CNI configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CniParseError {
    /// The text is not a JSON object.
    #[error("is not a JSON object: {0}")]
    NotAnObject(serde_json::Error),
    /// The network has no name.
    #[error("has no \"name\"")]
    NoName,
    /// The list of plugins is empty or invalid.
    #[error("has no plugin, or a plugin without a \"type\"")]
    NoPlugin,
}

/// Why the network state on disk cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkStoreError {
    /// The state directory cannot be created.
    #[error("cannot use the directory {} for network state: {error}", path.display())]
    Open {
        /// The directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The container records cannot be read.
    #[error("cannot read the directory {}: {error}", path.display())]
    Read {
        /// Their directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {}: {error}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
}
