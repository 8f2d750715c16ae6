//! Netlink sockets: several messages in one batch, with a response to each.
//!
//! The sockets block. A response takes microseconds, or as long as others hold the kernel's link
//! lock, so callers run on a dedicated thread.

use std::os::fd::{AsRawFd, OwnedFd};

use netlink_packet_core::{
    Emitable, ErrorBuffer, NLM_F_DUMP as DUMP, NLMSG_DONE as DONE, NLMSG_ERROR as ERROR,
    NetlinkBuffer, NetlinkHeader,
};
pub(super) use netlink_packet_core::{
    NLM_F_ACK as ACK, NLM_F_CREATE as CREATE, NLM_F_EXCL as EXCLUSIVE, NLM_F_REPLACE as REPLACE,
    NLM_F_REQUEST as REQUEST,
};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, setsockopt, socket,
    sockopt,
};

const HEADER: usize = 16;

/// One message, without its header.
#[derive(Debug, Clone)]
pub(super) struct NetlinkRequest {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) payload: Vec<u8>,
}

impl NetlinkRequest {
    fn write(&self, sequence: u32, to: &mut Vec<u8>) {
        let mut header = NetlinkHeader::default();
        header.length = u32::try_from(HEADER + self.payload.len()).unwrap_or(u32::MAX);
        header.message_type = self.kind;
        header.flags = self.flags;
        header.sequence_number = sequence;
        let mut bytes = [0; HEADER];
        header.emit(&mut bytes);
        to.extend(bytes);
        to.extend(&self.payload);
        to.resize(to.len().next_multiple_of(4), 0);
    }
}

/// A netlink socket, bound to the network namespace in which it was opened.
#[derive(Debug)]
pub(super) struct NetlinkSocket {
    socket: OwnedFd,
    sent: u32,
}

impl NetlinkSocket {
    /// A socket for links, addresses and routes.
    pub(super) fn route() -> Result<Self, Errno> {
        Self::open(SockProtocol::NetlinkRoute)
    }

    /// A socket for nftables and conntrack.
    pub(super) fn netfilter() -> Result<Self, Errno> {
        // For a table with hundreds of thousands of backends, which is one transaction.
        const TRANSACTION_MAX: usize = 32 << 20;
        let opened = Self::open(SockProtocol::NetlinkNetFilter)?;
        // A process that may not set this may not change tables either.
        let _ = setsockopt(&opened.socket, sockopt::SndBufForce, &TRANSACTION_MAX);
        let _ = setsockopt(&opened.socket, sockopt::RcvBufForce, &TRANSACTION_MAX);
        Ok(opened)
    }

    fn open(protocol: SockProtocol) -> Result<Self, Errno> {
        let kind = SockType::Raw;
        let socket = socket(
            AddressFamily::Netlink,
            kind,
            SockFlag::SOCK_CLOEXEC,
            protocol,
        )?;
        Ok(Self { socket, sent: 0 })
    }

    /// Sends all messages and waits for their acknowledgements.
    ///
    /// # Errors
    /// The first error. The other messages were applied, unless they form one transaction.
    pub(super) fn request(&mut self, messages: &[NetlinkRequest]) -> Result<(), Errno> {
        self.exchange(messages).map(drop)
    }

    /// Sends all messages in one batch, and returns the bodies of the responses.
    ///
    /// # Errors
    /// As with [`NetlinkSocket::request`].
    pub(super) fn exchange(&mut self, messages: &[NetlinkRequest]) -> Result<Vec<Vec<u8>>, Errno> {
        let first = self.send(messages)?;
        let wants_answer = |message: &&NetlinkRequest| message.flags & ACK != 0;
        let mut n_missing = messages.iter().filter(wants_answer).count();
        let mut outcome = Ok(());
        let mut bodies = Vec::new();
        while n_missing > 0 {
            for part in parts(&self.receive()?) {
                if part.sequence < first {
                    continue;
                }
                if part.kind != ERROR {
                    bodies.push(part.body);
                    continue;
                }
                let message = messages.get((part.sequence - first) as usize);
                n_missing = match message.filter(wants_answer) {
                    Some(_) => n_missing - 1,
                    // The transaction itself was rejected, so no further responses follow.
                    None => 0,
                };
                if let Some(reason) = errno(&part.body) {
                    outcome = outcome.and(Err(reason));
                }
            }
        }
        outcome.map(|()| bodies)
    }

    /// Dumps all objects of one kind and returns their bodies.
    pub(super) fn list_all(&mut self, mut query: NetlinkRequest) -> Result<Vec<Vec<u8>>, Errno> {
        query.flags = REQUEST | DUMP;
        let first = self.send(&[query])?;
        let mut entries = Vec::new();
        loop {
            for part in parts(&self.receive()?) {
                match part.kind {
                    _ if part.sequence < first => {}
                    DONE => return Ok(entries),
                    ERROR => return errno(&part.body).map_or(Ok(entries), Err),
                    _ => entries.push(part.body),
                }
            }
        }
    }

    /// The index of a link. This takes no kernel lock.
    pub(super) fn link_index(&self, link: &str) -> Result<u32, Errno> {
        let number = rustix::net::netdevice::name_to_index(&self.socket, link);
        number.map_err(|error| Errno::from_raw(error.raw_os_error()))
    }

    /// Sends the messages and returns the first one's sequence number.
    fn send(&mut self, messages: &[NetlinkRequest]) -> Result<u32, Errno> {
        let first = self.sent;
        let mut bytes = Vec::new();
        for message in messages {
            message.write(self.sent, &mut bytes);
            self.sent += 1;
        }
        send(self.socket.as_raw_fd(), &bytes, MsgFlags::empty())?;
        Ok(first)
    }

    fn receive(&self) -> Result<Vec<u8>, Errno> {
        // The kernel sends at most 32 KiB of a dump at once. Errors echo the request, which may be
        // truncated here, but that part is never read.
        let mut bytes = vec![0; 64 << 10];
        loop {
            match recv(self.socket.as_raw_fd(), &mut bytes, MsgFlags::empty()) {
                Err(Errno::EINTR) => {}
                Ok(length) => {
                    bytes.truncate(length);
                    return Ok(bytes);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// One message from the kernel.
#[derive(Debug)]
struct NetlinkReply {
    kind: u16,
    sequence: u32,
    body: Vec<u8>,
}

/// Splits a received buffer into messages.
fn parts(mut bytes: &[u8]) -> Vec<NetlinkReply> {
    let mut parts = Vec::new();
    while bytes.len() >= HEADER {
        // Not `new_checked`, which would drop a truncated error message.
        let header = NetlinkBuffer::new(bytes);
        let length = (header.length() as usize).clamp(HEADER, bytes.len());
        parts.push(NetlinkReply {
            kind: header.message_type(),
            sequence: header.sequence_number(),
            body: bytes[HEADER..length].to_vec(),
        });
        let next = length.next_multiple_of(4);
        bytes = bytes.get(next..).unwrap_or_default();
    }
    parts
}

/// The error in an acknowledgement, or `None` on success.
fn errno(body: &[u8]) -> Option<Errno> {
    let code = ErrorBuffer::new_checked(body).ok()?.code()?;
    Some(Errno::from_raw(code.get().saturating_neg()))
}
