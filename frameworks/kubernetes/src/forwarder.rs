//! A loopback port on a user's machine that leads to a ready API server.
//!
//! A kubeconfig names only one server, so for three nodes it names this port. TLS passes through
//! unchanged: the forwarder has no credentials, and the client still verifies the API server.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::plane::probe::ApiServerProbe;

/// Above apps' service ports, and below node ports and the ports of outgoing connections.
const PORTS: Range<u16> = 20001..30000;
/// Twice a token's life. A client that returns later needs a new token, and the command that
/// prints it starts the forwarder again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Clients give up on a TLS handshake after this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(250);

/// The forwarder's file. It is read for each connection, because nodes can be replaced.
#[derive(Debug, Serialize, Deserialize)]
pub struct ForwarderTargets {
    /// The API servers' URLs.
    pub servers: Vec<String>,
    /// The certificate of their CA, in PEM.
    pub authority: String,
}

/// A loopback port that is free now. It is random, so that a machine's users get different ones.
///
/// # Errors
/// No port can be bound.
pub fn free_port() -> anyhow::Result<u16> {
    let mut random = [0; 2];
    let _only_less_spread = SystemRandom::new().fill(&mut random);
    let first = usize::from(u16::from_le_bytes(random));
    let mut ports = PORTS.cycle().skip(first).take(PORTS.len());
    ports
        .find(|port| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok())
        .with_context(|| format!("no port in {PORTS:?} is free on 127.0.0.1"))
}

/// Whether something listens on the port. This keeps an idle forwarder running.
pub async fn touch(port: u16) -> bool {
    let connected = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
    connected.is_ok()
}

/// Forwards connections to the [`ForwarderTargets`] in `file`, until it has had none for ten minutes.
///
/// # Errors
/// The file cannot be read, or the port is taken.
pub async fn serve(port: u16, file: &Path) -> anyhow::Result<()> {
    read(file).await?;
    let mut listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| {
            format!("cannot listen on 127.0.0.1:{port}; run `allot kubernetes config` to choose another port")
        })?;
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            (client, _) = axum::serve::Listener::accept(&mut listener) => {
                connections.push(forward(client, file));
            }
            Some(result) = connections.next() => {
                if let Err(error) = result {
                    tracing::warn!(error = format!("{error:#}"), "connection not forwarded");
                }
            }
            () = sleep(IDLE_TIMEOUT), if connections.is_empty() => return Ok(()),
        }
    }
}

async fn read(file: &Path) -> anyhow::Result<ForwarderTargets> {
    let read = async {
        let targets: ForwarderTargets = serde_json::from_slice(&tokio::fs::read(file).await?)?;
        ensure!(!targets.servers.is_empty(), "it names no server");
        Ok(targets)
    };
    read.await.with_context(|| {
        format!(
            "cannot read {}; kubectl writes it and starts this process through `allot kubernetes token`",
            file.display()
        )
    })
}

async fn forward(client: TcpStream, file: &Path) -> anyhow::Result<()> {
    // `touch` sends nothing.
    if client.peek(&mut [0]).await? == 0 {
        return Ok(());
    }
    let targets = read(file).await?;
    let servers = targets.servers.iter();
    let attempts = servers.map(|server| connect_when_ready(server, &targets.authority).boxed());
    let connected = timeout(CONNECT_TIMEOUT, select_ok(attempts)).await;
    let server = connected.context("no API server is ready")??.0;
    pipe(client, server).await;
    Ok(())
}

async fn connect_when_ready(server: &str, authority: &str) -> anyhow::Result<TcpStream> {
    let probe = ApiServerProbe::new(server, authority).await?;
    while !probe.is_ready().await {
        sleep(RETRY).await;
    }
    Ok(TcpStream::connect(server.trim_start_matches("https://")).await?)
}

/// Copies in both directions until either side closes. TLS has no use for half-closed connections,
/// and a failed machine would never close its half.
pub(crate) async fn pipe(mut client: TcpStream, mut server: TcpStream) {
    let _only_slower = (client.set_nodelay(true), server.set_nodelay(true));
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }
}
