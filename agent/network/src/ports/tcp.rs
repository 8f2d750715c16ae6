//! The TCP proxy.

use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::Targets;

/// The maximum number of concurrent connections for one port. Others wait in the kernel's backlog,
/// as for any busy server. Each costs the agent two descriptors and 16 KiB.
const CONNECTIONS_MAX: usize = 1024;

/// The delay before retrying when this process has no descriptor left.
const PAUSE: Duration = Duration::from_millis(100);

/// Proxies incoming connections to `to`. Dropping this future closes them.
pub(super) async fn proxy(listener: TcpListener, to: Targets) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => drop(connections.spawn(connect(client, to.clone()))),
                Err(_) => tokio::time::sleep(PAUSE).await,
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

/// The first of the targets that accepts a connection.
async fn connect_to_target(to: &Targets) -> Option<TcpStream> {
    /// The connect timeout for each target but the last. It allows for one retransmission.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
    let candidates = to.next();
    let (last, others) = candidates.split_last()?;
    for other in others {
        if let Ok(Ok(server)) =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(other)).await
        {
            return Some(server);
        }
    }
    TcpStream::connect(last).await.ok()
}

async fn connect(mut client: TcpStream, to: Targets) {
    let Some(mut server) = connect_to_target(&to).await else {
        // Reset, so that the client sees a refused connection and not an empty response.
        let _ = client.set_zero_linger();
        return;
    };
    // The endpoints have already coalesced small packets if they want that.
    let _ = client.set_nodelay(true);
    let _ = server.set_nodelay(true);
    // After an error on one side, the other side is closed as well.
    let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
}
