//! The process around the core.
//!
//! - `http`: what is served; `rights`: to whom; `token`: how Spark says who it is; `proxy`: the way on
//!   to the process that leads.
//! - `leadership`: leading and standing by; `driver`: the loop that owns the core while it leads.
//! - `metrics`: what its name says.

mod driver;
mod http;
mod leadership;
mod metrics;
mod proxy;
mod rights;
mod token;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::default_role::DefaultRole;
use allotment_framework_sdk::security::{Incoming, refuse_foreign_pages};
use allotment_framework_sdk::{Cluster, Store};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::error;

pub use self::http::Site;
use self::leadership::Phase;
use crate::config::{Config, ConfigError};

/// How long a clean stop waits for connections: watches that are passed on never end.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the role did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings cannot work.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The port cannot be had.
    #[error(
        "cannot listen on {0}: {1}; stop what uses it, or give another port (0 picks a free one)"
    )]
    Listen(SocketAddr, std::io::Error),
}

/// A process that serves.
#[derive(Debug)]
pub struct Running {
    url: String,
    stop: watch::Sender<bool>,
    phase: watch::Receiver<Phase>,
    /// `None` once its end was told.
    main: Option<JoinHandle<anyhow::Result<()>>>,
    server: JoinHandle<()>,
}

/// Starts to serve. Until a master is reached, requests are answered 503.
///
/// # Errors
/// The settings cannot work, or the port is taken.
pub async fn start(mut config: Config) -> Result<Running, StartError> {
    config.validate()?;
    let store = Store::new(&config.masters, &config.name).map_err(ConfigError::from)?;
    let cluster = Cluster::new(&config.masters).map_err(ConfigError::from)?;
    let taken = |error| StartError::Listen(config.listen, error);
    let listener = tokio::net::TcpListener::bind(config.listen)
        .await
        .map_err(taken)?;
    let url = format!("http://{}", listener.local_addr().map_err(taken)?);
    let advertised = config.advertised_url.as_deref().unwrap_or(&url);
    config.advertised_url = Some(advertised.trim_end_matches('/').to_owned());

    let (stop, stopped) = watch::channel(false);
    let (phase, phases) =
        watch::channel(Phase::Waiting("the masters were not asked yet".to_owned()));
    let service = http::Service::new(config.clone(), cluster.clone(), phases.clone());
    let router =
        http::router(Arc::new(service)).layer(axum::middleware::from_fn(refuse_foreign_pages));
    let incoming = Incoming::new(listener, config.credentials.clone());
    let served = incoming.serve(router, Box::pin(leadership::told(stopped.clone())));
    let server = tokio::spawn(async move {
        if let Err(error) = served.await {
            error!(%error, "HTTP is no longer served");
        }
    });
    let process = leadership::Process {
        role: DefaultRole::new(config.role.clone(), config.role_if_new.clone()),
        config,
        store,
        cluster,
        phase,
    };
    Ok(Running {
        url,
        stop,
        phase: phases,
        main: Some(tokio::spawn(process.run(stopped))),
        server,
    })
}

impl Running {
    /// Where it serves, for example `http://127.0.0.1:7070`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits until Spark is answered, here or by the process that leads. False when it died before,
    /// and [`Self::wait`] says why.
    pub async fn serves(&mut self) -> bool {
        self.phase
            .wait_for(|phase| !matches!(phase, Phase::Waiting(_)))
            .await
            .is_ok()
    }

    /// Stops serving and gives leadership up; executors and drivers run on.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        if let Some(main) = self.main {
            let _ = main.await;
        }
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.server).await;
    }

    /// Waits until it dies by itself, and says why.
    pub async fn wait(&mut self) -> anyhow::Error {
        let ended = match &mut self.main {
            Some(main) => main.await.unwrap_or_else(|panic| Err(panic.into())),
            None => Ok(()),
        };
        self.main = None;
        ended
            .err()
            .unwrap_or_else(|| anyhow::anyhow!("the Spark framework was stopped"))
    }
}
