//! The process that answers DNS queries while the agent restarts.
//!
//! It holds the server's sockets as its standard output and error, and waits for its standard
//! input to close. It then reads the table from disk and serves it, until the file `dns` names
//! another server or the gateway is gone.

use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use super::server::{DnsDataSource, serve};
use crate::assignments::NetworkAssignments;
use crate::cluster::journal;
use crate::cluster::table::LocalEndpointTable;
use crate::kernel::{self, Netfilter};
use crate::names::AgentNetworkNames;
use crate::store::NetworkStateStore;

/// Names the UDP socket to which port 53 is redirected.
const FILE: &str = "dns";
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The agent's side of the process. Dropping it makes the process take over.
#[derive(Debug)]
pub(in crate::cluster) struct StandbyDnsProcess {
    directory: PathBuf,
    udp: UdpSocket,
    tcp: TcpListener,
    child: Option<Child>,
}

impl StandbyDnsProcess {
    pub(super) fn new(directory: &Path, udp: UdpSocket, tcp: TcpListener) -> Self {
        Self {
            directory: directory.to_owned(),
            udp,
            tcp,
            child: None,
        }
    }

    /// Starts the process unless it is running, which stops that of an earlier agent. Call it only
    /// after port 53 is redirected to these sockets.
    pub(in crate::cluster) fn keep_running(&mut self, command: &[OsString]) -> io::Result<()> {
        let Some((program, arguments)) = command.split_first() else {
            return Ok(());
        };
        if let Some(child) = &mut self.child
            && child.try_wait()?.is_none()
        {
            return Ok(());
        }
        std::fs::write(
            self.directory.join(FILE),
            self.udp.local_addr()?.to_string(),
        )?;
        let child = Command::new(program)
            .args(arguments)
            .arg(&self.directory)
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(self.udp.try_clone()?))
            .stderr(OwnedFd::from(self.tcp.try_clone()?))
            // A separate process group, so that Ctrl-C reaches only the agent.
            .process_group(0)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    pub(in crate::cluster) fn stop(mut self) {
        // The file and the process may both be missing.
        let _ = std::fs::remove_file(self.directory.join(FILE));
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[derive(Debug)]
struct PersistedDnsSource(LocalEndpointTable, NetworkAssignments);

impl DnsDataSource for PersistedDnsSource {
    fn with_table(&self, read: &mut dyn FnMut(&LocalEndpointTable)) {
        read(&self.0);
    }

    fn search_of(&self, client: IpAddr) -> Vec<String> {
        self.1.search_of(client)
    }
}

/// Runs the standby DNS server for the network state in the given directory.
///
/// # Errors
/// An I/O error, for example if the standard streams are not the server's sockets.
pub fn standby_main(directory: &Path) -> io::Result<()> {
    let udp = UdpSocket::from(io::stdout().as_fd().try_clone_to_owned()?);
    let tcp = TcpListener::from(io::stderr().as_fd().try_clone_to_owned()?);
    let SocketAddr::V4(local_address) = udp.local_addr()? else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    io::copy(&mut io::stdin(), &mut io::sink())?;
    let saved = PersistedDnsSource(
        journal::read(directory),
        NetworkAssignments::new(NetworkStateStore::peek(directory), 0),
    );
    let names = AgentNetworkNames::of(directory);
    let is_needed = || {
        let named = std::fs::read_to_string(directory.join(FILE));
        named.is_ok_and(|named| named == local_address.to_string())
            && kernel::has_link(names.agent())
    };
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(async {
        let _served = serve(udp, tcp, Arc::new(saved))?;
        while is_needed() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        // Let in-flight queries finish.
        tokio::time::sleep(CHECK_INTERVAL).await;
        // A client that keeps its socket would otherwise stay with this port.
        Ok(Netfilter::default().forget_flows(*local_address.ip(), Some(local_address.port()))?)
    })
}
