//! New network namespaces.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};

use super::links::{self, ContainerLink};
use super::netlink::NetlinkSocket;
use crate::error::KernelNetworkError;

/// The network namespace of the thread that opens this path.
const THREAD_NAMESPACE_PATH: &str = "/proc/thread-self/ns/net";

/// Sysctls that programs in a container expect, whatever their user. Both are per namespace, so
/// they do not affect the host.
const SETTINGS: [(&str, &str); 2] = [
    ("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"),
    ("/proc/sys/net/ipv4/ping_group_range", "0 2147483647"),
];

/// Creates a namespace with loopback and, optionally, a link to the host.
///
/// The calling thread stays in the new namespace, so it must exit afterwards.
pub(super) fn enter(link: Option<&ContainerLink>) -> Result<OwnedFd, KernelNetworkError> {
    // Both are opened before `unshare`, so they keep referring to the host's namespace.
    let mut machine = NetlinkSocket::route().map_err(creation_error)?;
    let machine_namespace = open()?;
    unshare(CloneFlags::CLONE_NEWNET).map_err(creation_error)?;
    let namespace = open()?;
    apply_sysctls();
    let mut inside = NetlinkSocket::route().map_err(creation_error)?;
    let connected = match link {
        None => inside.request(&[links::loopback_up()]),
        Some(link) => connect(link, &mut inside, &mut machine, machine_namespace.as_fd()),
    };
    connected.map_err(connection_error)?;
    Ok(namespace)
}

/// Configures the calling process's new namespace as a container expects.
pub(super) fn set_up_current() -> Result<(), Errno> {
    apply_sysctls();
    NetlinkSocket::route()?.request(&[links::loopback_up()])
}

fn apply_sysctls() {
    for (setting, value) in SETTINGS {
        // Missing on some kernels, and read-only in some containers.
        let _ = std::fs::write(setting, value);
    }
}

/// Whether no socket is left in a namespace, not even one of a connection that is still closing.
///
/// The calling thread is in it afterwards.
pub(super) fn has_no_sockets(namespace: BorrowedFd<'_>) -> bool {
    let read = |file| std::fs::read_to_string(format!("/proc/thread-self/net/{file}"));
    setns(namespace, CloneFlags::CLONE_NEWNET).is_ok()
        && read("sockstat").is_ok_and(|counts| has_no_socket(&counts))
        && read("sockstat6").map_or(true, |counts| has_no_socket(&counts))
}

/// Parses lines such as `TCP: inuse 1 orphan 0 tw 3 alloc 4 mem 1`, in which some numbers are
/// host-wide.
fn has_no_socket(counts: &str) -> bool {
    let words: Vec<&str> = counts.split_whitespace().collect();
    let socket_counts = words
        .windows(2)
        .filter(|pair| matches!(pair[0], "inuse" | "tw"));
    socket_counts.into_iter().all(|pair| pair[1] == "0")
}

fn connect(
    link: &ContainerLink,
    inside: &mut NetlinkSocket,
    machine: &mut NetlinkSocket,
    machine_namespace: BorrowedFd<'_>,
) -> Result<(), Errno> {
    match links::connect(link, inside, machine, machine_namespace) {
        // The kernel destroys a namespace some time after its last process exits, and later still
        // if something inspects it. The address's previous holder may therefore still have its
        // link.
        Err(Errno::EEXIST) => {
            links::remove(machine, std::slice::from_ref(&link.name))?;
            links::connect(link, inside, machine, machine_namespace)
        }
        connected => connected,
    }
}

fn open() -> Result<OwnedFd, KernelNetworkError> {
    let file =
        File::open(THREAD_NAMESPACE_PATH).map_err(|error| KernelNetworkError::OpenNamespace {
            path: THREAD_NAMESPACE_PATH,
            error,
        })?;
    Ok(file.into())
}

fn creation_error(error: Errno) -> KernelNetworkError {
    match error {
        Errno::EPERM => KernelNetworkError::NotPermitted,
        error => KernelNetworkError::Call {
            action: "create a network namespace",
            error,
        },
    }
}

fn connection_error(error: Errno) -> KernelNetworkError {
    KernelNetworkError::Call {
        action: "connect a container's network to this machine",
        error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_that_is_closing_is_a_socket() {
        let quiet = "sockets: used 1\nTCP: inuse 0 orphan 7 tw 0 alloc 9 mem 2\nUDP: inuse 0 mem 0";
        assert!(has_no_socket(quiet));
        assert!(!has_no_socket(&quiet.replace("tw 0", "tw 1")));
        assert!(!has_no_socket(
            &quiet.replace("UDP: inuse 0", "UDP: inuse 2")
        ));
    }
}
