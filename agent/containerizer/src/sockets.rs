//! Proves that the other end of a TCP connection to the agent belongs to a container.
//!
//! `/proc/PID/net/tcp` maps both addresses of a connection to the inode of its socket, and
//! `/proc/PID/fd` shows which process holds that inode. Everything here blocks.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use nix::unistd::Pid;

use super::sys::tree::descendants;

const ESTABLISHED: &str = "01";
/// The agent in `/proc`. A network namespace belongs to a thread, and `self` is the main thread.
const AGENT: &str = "thread-self";

/// An established connection that the agent has accepted.
#[derive(Debug)]
pub struct AcceptedConnection {
    local_socket: ProcTcpSocket,
    /// The inode of the other end, if that is in the agent's network namespace.
    peer_inode: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcTcpSocket {
    local: SocketAddr,
    remote: SocketAddr,
    inode: u64,
}

impl AcceptedConnection {
    /// Looks up the connection of one of this process' sockets.
    pub fn from_inode(inode: u64) -> Option<Self> {
        let local_socket = established_sockets(AGENT).find(|socket| socket.inode == inode)?;
        let peer_inode = local_socket.other_end(AGENT);
        Some(Self {
            local_socket,
            peer_inode,
        })
    }

    /// Whether a process below `init` holds the other end. `address` is the container's own.
    pub fn comes_from(&self, init: i32, address: Option<IpAddr>) -> bool {
        // Addresses such as 127.0.0.1 exist in every network namespace, so a container's own table
        // counts only for connections from the address that it was given.
        let has_own_network = address == Some(self.local_socket.remote.ip());
        if self.peer_inode.is_none() && !has_own_network {
            return false;
        }
        let processes = descendants(Pid::from_raw(init), &BTreeSet::new());
        let find_in_container = || self.local_socket.other_end(&processes.first()?.to_string());
        let Some(peer_inode) = self.peer_inode.or_else(find_in_container) else {
            return false;
        };
        // If our end was closed meanwhile, `peer_inode` may be a new connection from the same port.
        processes
            .iter()
            .any(|pid| process_holds_socket(*pid, peer_inode))
            && established_sockets(AGENT).any(|socket| socket == self.local_socket)
    }
}

impl ProcTcpSocket {
    /// The inode of the socket at the other end, in the network namespace of a process.
    fn other_end(&self, process: &str) -> Option<u64> {
        let is_peer = |other: &Self| (other.local, other.remote) == (self.remote, self.local);
        established_sockets(process)
            .find(is_peer)
            .map(|other| other.inode)
    }
}

/// The established TCP sockets in the network namespace of a process.
fn established_sockets(process: &str) -> impl Iterator<Item = ProcTcpSocket> + use<> {
    let tables = ["tcp", "tcp6"].map(|table| format!("/proc/{process}/net/{table}"));
    let files = tables
        .into_iter()
        .filter_map(|table| File::open(table).ok());
    let lines = files.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
    lines.filter_map(|line| parse_socket_line(&line))
}

fn parse_socket_line(line: &str) -> Option<ProcTcpSocket> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let (local, remote) = (
        parse_address(fields.next()?)?,
        parse_address(fields.next()?)?,
    );
    fields.next().filter(|state| *state == ESTABLISHED)?;
    let inode = fields.nth(5)?.parse().ok()?;
    Some(ProcTcpSocket {
        local,
        remote,
        inode,
    })
}

/// The kernel prints an address as 32-bit words in the host's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::with_capacity(16);
    for word in words.as_bytes().chunks(8) {
        let word = u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => IpAddr::from(v4),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

fn process_holds_socket(pid: i32, inode: u64) -> bool {
    let name = format!("socket:[{inode}]");
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"));
    let mut descriptors = descriptors.into_iter().flatten().flatten();
    descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|to| to == Path::new(&name)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_connection_comes_from_the_tree_that_holds_its_other_end() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = || {
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (server, _) = listener.accept().unwrap();
            let inode = nix::sys::stat::fstat(&server).unwrap().st_ino;
            (client, server, inode)
        };
        let (client, server, inode) = connect();
        let mut cat = Command::new("cat")
            .stdin(OwnedFd::from(client))
            .spawn()
            .unwrap();
        let (_client, _server, other) = connect();
        let this = i32::try_from(std::process::id()).unwrap();
        let connection = AcceptedConnection::from_inode(inode).unwrap();
        assert!(connection.comes_from(this, None));
        assert!(
            !AcceptedConnection::from_inode(other)
                .unwrap()
                .comes_from(this, None)
        );
        drop(server);
        assert!(!connection.comes_from(this, None), "it is closed");
        cat.wait().unwrap();
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn mapped_addresses_equal_their_ipv4_form() {
        let expected = "127.0.0.1:5051".parse().ok();
        assert_eq!(parse_address("0100007F:13BB"), expected);
        assert_eq!(
            parse_address("0000000000000000FFFF00000100007F:13BB"),
            expected
        );
        assert_eq!(parse_address("local_address"), None);
    }
}
