//! Starts and stops a framework process.

use std::sync::Arc;
use std::time::Duration;

use allotment_client::enroll::{leader_known_to, renew};
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, warn};

use super::config::{Config, StartError};
use super::process::{Process, Status};
use super::routes::Routes;
use super::service::Service;
use super::storage::Storage;
use super::{builtin, leadership};
use crate::security::{Credentials, Incoming};

/// How long a clean stop waits for connections. Forwarded streams never end by themselves.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A framework process that serves. Dropping it stops the process.
#[derive(Debug)]
pub struct Running {
    name: &'static str,
    url: String,
    stop: watch::Sender<bool>,
    status: watch::Receiver<Status>,
    /// `None` once its result was returned.
    main: Option<JoinHandle<anyhow::Result<()>>>,
    server: JoinHandle<()>,
}

/// Starts a framework process, and returns as soon as it listens. Until a process leads, requests
/// get 503.
///
/// # Errors
/// The settings are invalid, or the port is taken.
pub async fn serve<S: Service>(
    service: S,
    location: <S::Storage as Storage>::Location,
    config: Config,
) -> Result<Running, StartError> {
    config.validate()?;
    let address = config.listen;
    let unavailable = |error| StartError::Listen(address, error);
    let listener = TcpListener::bind(address).await.map_err(unavailable)?;
    let url = format!("http://{}", listener.local_addr().map_err(unavailable)?);
    let advertised = config.advertised_url.as_deref().unwrap_or(&url);
    let advertised = advertised.trim_end_matches('/').to_owned();
    let incoming = Incoming::new(listener, config.credentials.clone());
    let process = Arc::new(Process::new(service, config, advertised)?);

    let (stop, stopped) = watch::channel(false);
    let credentials = process.config.credentials.clone();
    if credentials.are_there() && credentials.hosts().is_empty() {
        let (url, stopped) = (process.url.clone(), stopped.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = certify_host(&credentials, &url) => {}
                () = stop_requested(stopped) => {}
            }
        });
    }
    let router = builtin::add(S::routes(Routes::new(Arc::clone(&process)))).into_router();
    let background = S::run_in_background(Arc::clone(&process), router.clone());
    let background_stop = stop_requested(stopped.clone());
    tokio::spawn(async move {
        tokio::select! {
            () = background => {}
            () = background_stop => {}
        }
    });
    let server_stop = Box::pin(stop_requested(stopped.clone()));
    let served = match S::KEEPS_HEADER_CASE {
        true => incoming.serve_with_header_case(router, server_stop),
        false => incoming.serve(router, server_stop),
    };
    let server = tokio::spawn(async move {
        if let Err(error) = served.await {
            error!(%error, "the HTTP server failed");
        }
    });
    let status = process.status();
    let main = tokio::spawn(async move {
        let mut outcome = FinalStatus {
            process: &process,
            reason: "the process failed unexpectedly".to_owned(),
        };
        let result = leadership::run(&process, &location, stopped).await;
        outcome.reason = match &result {
            Ok(()) => "the process has stopped".to_owned(),
            Err(error) => format!("the process has failed: {error:#}"),
        };
        result
    });
    Ok(Running {
        name: S::NAME,
        url,
        stop,
        status,
        main: Some(main),
        server,
    })
}

/// Renews a certificate from `allot login`, which names no host, so that HTTPS clients accept it.
fn certify_host<'a>(credentials: &'a Credentials, url: &'a str) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let uri = url.parse::<http::Uri>().unwrap_or_default();
        let hosts = uri.host().into_iter().chain(["localhost", "127.0.0.1"]);
        credentials.set_hosts(hosts.map(str::to_owned).collect());
        let leader = loop {
            match leader_known_to(credentials).await {
                Ok(leader) => break leader,
                Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
            }
        };
        if let Err(reason) = renew(credentials, leader, credentials.hosts()).await {
            warn!(
                reason,
                "cannot add this host to the certificate; HTTPS clients may reject it"
            );
        }
    })
}

/// Sets the final status, also after a panic.
struct FinalStatus<'a, S: Service> {
    process: &'a Process<S>,
    reason: String,
}

impl<S: Service> Drop for FinalStatus<'_, S> {
    fn drop(&mut self) {
        let reason = std::mem::take(&mut self.reason);
        self.process.set_status(Status::Stopped(reason));
    }
}

/// Returns when the process is asked to stop.
pub(super) async fn stop_requested(mut stop: watch::Receiver<bool>) {
    let _dropped = stop.wait_for(|stop| *stop).await;
}

impl Running {
    /// The framework's [name](Service::NAME).
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// The URL that it listens on, such as `http://127.0.0.1:8080`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits until requests are served, by this process or by the leader. Returns false if the
    /// process failed before that. [`Self::wait`] then returns the reason.
    pub async fn serves(&mut self) -> bool {
        let known = |status: &Status| !matches!(status, Status::Waiting(_));
        let status = self.status.wait_for(known).await;
        status.is_ok_and(|status| !matches!(*status, Status::Stopped(_)))
    }

    /// The reason why there is no leader, if there is none.
    pub(crate) fn waiting_reason(&self) -> Option<String> {
        match &*self.status.borrow() {
            Status::Waiting(reason) => Some(reason.clone()),
            Status::Standby(_) | Status::Leading | Status::Stopped(_) => None,
        }
    }

    /// Finishes the current commit, gives up leadership and stops serving. Tasks keep running.
    pub async fn stop(mut self) {
        self.stop.send_replace(true);
        if let Some(main) = self.main.take() {
            let _failed = main.await;
        }
        let _late = tokio::time::timeout(DRAIN_TIMEOUT, &mut self.server).await;
        self.server.abort();
    }

    /// Waits until the process fails, and returns the error.
    pub async fn wait(&mut self) -> anyhow::Error {
        let result = match &mut self.main {
            Some(main) => main.await.unwrap_or_else(|panic| Err(panic.into())),
            None => Ok(()),
        };
        self.main = None;
        let stopped = || anyhow::anyhow!("the {} framework was stopped", self.name);
        result.err().unwrap_or_else(stopped)
    }
}
