//! The runner as a service of the runtime, and the task that owns its process.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::get;
use http::StatusCode;
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::{oneshot, watch};

use super::RunnerError;
use super::core::{RUN, RunnerCore, RunnerResponse};
use super::files::{self, SharedFiles};
use crate::Cluster;
use crate::runtime::{
    Access, Action, Context, Handle, Metric, Process, Replicated, Routes, Running, Service, Term,
};

/// How long the master has to confirm the teardown. It removes the framework later anyway.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// How many agents are tried for an address that other machines can reach.
const AGENTS_TRIED: usize = 3;

#[derive(Debug, Clone)]
pub(super) enum RunnerState {
    Starting,
    /// The latest term of this process. Its calls fail once the term has ended.
    Leading(Handle<RunnerCore>),
    Ended(RunnerError),
}

#[derive(Debug)]
pub(super) struct RunnerService {
    /// The run that this process has joined.
    pub(super) run: u64,
    pub(super) state: watch::Sender<RunnerState>,
    pub(super) files: Arc<SharedFiles>,
}

impl Service for RunnerService {
    type Framework = RunnerCore;
    type Storage = Replicated;
    /// The URL at which agents reach this process.
    type Edge = String;
    type State = ();

    const NAME: &'static str = "tasks";

    fn routes(routes: Routes<Self>) -> Routes<Self> {
        type RunnerProcessState = State<Arc<Process<RunnerService>>>;
        let download = async |State(process): RunnerProcessState,
                              Path(path): Path<(String, String)>| {
            let content = process.service.files.get(&path.0, &path.1).await;
            content.ok_or(StatusCode::NOT_FOUND)
        };
        routes.local(files::ROUTE, Access::Token, get(download))
    }

    async fn lead(&self, term: Term<'_, Self>) -> anyhow::Result<((), String, ())> {
        if RUN.read(term.stored)?.unwrap_or(0) != self.run {
            (self.state).send_replace(RunnerState::Ended(RunnerError::FinishedElsewhere));
            return Err(RunnerError::FinishedElsewhere.into());
        }
        self.state.send_replace(RunnerState::Leading(term.handle));
        let url = match term.process.config.credentials.are_there() {
            true => term.process.url.replacen("http://", "https://", 1),
            false => term.process.url.clone(),
        };
        Ok(((), url, ()))
    }

    async fn perform(
        &self,
        url: &mut String,
        action: Action<RunnerResponse>,
        context: &mut Context<Self>,
    ) {
        match action {
            Action::Call(mut call, extras) => {
                self.files.resolve(&mut call, url);
                context.call_with(call, extras);
            }
            Action::Respond(id, response) => context.respond(id, response),
        }
    }

    fn metrics(&self, core: Option<&RunnerCore>) -> Vec<Metric> {
        (core.map(|runner| runner.tasks.counts()).unwrap_or_default()).metrics()
    }
}

/// Reports a failure of the process, and stops it when the runner is finished or dropped.
pub(super) async fn supervise(
    mut running: Running,
    state: watch::Sender<RunnerState>,
    finished: oneshot::Receiver<()>,
) {
    tokio::select! {
        error = running.wait() => state.send_modify(|state| {
            if !matches!(state, RunnerState::Ended(_)) {
                *state = RunnerState::Ended(RunnerError::Stopped(Arc::new(error)));
            }
        }),
        finished = finished => if finished.is_ok() {
            // The process ends when the master has closed the subscription.
            let _ended = tokio::time::timeout(TEARDOWN_TIMEOUT, running.wait()).await;
        },
    }
    running.stop().await;
}

/// This machine's address on its route to a master, or else to an agent. It is the loopback address
/// only if they all are on this machine.
pub(super) async fn reachable_address(masters: &[String]) -> IpAddr {
    let mut urls = masters.to_vec();
    if let Ok(cluster) = Cluster::new(masters) {
        let agents = cluster.agents().await.unwrap_or_default();
        let ids = agents.iter().filter_map(|agent| agent.id.parse().ok());
        for id in ids.take(AGENTS_TRIED).collect::<Vec<_>>() {
            if let Ok(Some(location)) = cluster.locate_agent(&id).await {
                urls.push(location.url);
            }
        }
    }
    for url in urls {
        if let Some(address) = source_address(&url).await.filter(|ip| !ip.is_loopback()) {
            return address;
        }
    }
    Ipv4Addr::LOCALHOST.into()
}

/// The local address of the route to `url`. Connecting a UDP socket chooses a route and sends
/// nothing.
async fn source_address(url: &str) -> Option<IpAddr> {
    let authority = url.rsplit("://").next()?.split('/').next()?;
    let peer = lookup_host(authority).await.ok()?.next()?;
    let any: IpAddr = match peer.ip() {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await.ok()?;
    socket.connect(peer).await.ok()?;
    Some(socket.local_addr().ok()?.ip())
}
