//! The process around the core: HTTP, the session with the master, the store, probes.
//!
//! - `http`: what is served; `proxy`: the way on to the process that leads.
//! - `about`: what a process tells of itself.
//! - `leadership`: leading, following and what lies between.
//! - `driver`: the one loop that owns the core, while this process leads.
//! - `state`: the way into the masters' store.
//! - `rights`: who may do what to which apps; `stream`: the event stream.
//! - `probe`, `tls`, `registries`, `secrets`, `metrics`, `traces`: what their names say.

mod about;
mod driver;
mod http;
mod leadership;
mod metrics;
mod probe;
mod proxy;
mod registries;
mod rights;
mod secrets;
mod state;
mod stream;
mod tls;
mod traces;

use std::net::SocketAddr;
use std::sync::Arc;

use allotment_framework_sdk::cluster::Cluster;
use allotment_framework_sdk::default_role::DefaultRole;

use allotment_framework_sdk::security::{Guard, Incoming, SecretReader, refuse_foreign_pages};
use allotment_framework_sdk::{Capability, Store, Terms};

use allotment_images::Tags;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::error;

use self::http::{Phase, Service};
use crate::config::{Config, ConfigError};
use crate::core::answer::Answer;
use crate::core::why::AgentRoom;
use crate::core::{Request, Settings, Stats};

/// Requests that wait for the loop; further ones wait in their connections.
const MESSAGES_MAX: usize = 1024;

/// What reaches the loop beside the master's events.
#[derive(Debug)]
enum Message {
    Request {
        request: Request,
        reply: oneshot::Sender<Answer>,
    },
    Agents(Vec<AgentRoom>),
    /// Another process is to lead.
    Abdicate(oneshot::Sender<Answer>),
    Stats(oneshot::Sender<Snapshot>),
}

/// What `/metrics` and `/v2/info` ask the loop for.
#[derive(Debug)]
struct Snapshot {
    stats: Stats,
    framework: Option<String>,
}

/// Why the role did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The settings cannot work.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The port cannot be had.
    #[error(
        "cannot listen on {address}: {source}; stop what uses it, or give another port (0 picks a \
         free one)"
    )]
    Listen {
        /// What was asked for.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// The SDK refused the settings.
    #[error("the settings do not describe a framework")]
    Framework(#[source] allotment_framework_sdk::ConfigError),
}

/// A services process that serves.
#[derive(Debug)]
pub struct Running {
    url: String,
    stop: watch::Sender<bool>,
    phase: watch::Receiver<Phase>,
    main: JoinHandle<anyhow::Result<()>>,
    server: JoinHandle<()>,
}

/// Starts to serve; returns once HTTP is answered. The master may still be away: until it is
/// reached, requests for apps are answered 503.
///
/// # Errors
/// [`StartError`] when the settings cannot work or the port is taken.
pub async fn start(config: Config) -> Result<Running, StartError> {
    start_with(config, None).await
}

/// The same with somebody who can ask registries what tags of images mean: all instances of an app
/// then run the same image. Without, agents ask by themselves.
///
/// # Errors
/// As [`start`].
pub async fn start_with(config: Config, tags: Option<Tags>) -> Result<Running, StartError> {
    config.validate()?;
    let masters: Vec<String> = config.master.split(',').map(str::to_owned).collect();
    let store = Store::new(&masters, &config.name).map_err(StartError::Framework)?;
    let cluster = Cluster::new(&masters).map_err(StartError::Framework)?;
    let address = SocketAddr::new(config.ip, config.port);
    let listen = |source| StartError::Listen { address, source };
    let listener = tokio::net::TcpListener::bind(address)
        .await
        .map_err(listen)?;
    let local = listener.local_addr().map_err(listen)?;
    let url = format!("http://{local}");
    let advertised = config.advertised_url.as_deref().unwrap_or(&url);
    let advertised = advertised.trim_end_matches('/').to_owned();

    let (stop, stopped) = watch::channel(false);
    let (phase, phases) =
        watch::channel(Phase::Waiting("the masters were not asked yet".to_owned()));
    let (sender, messages) = mpsc::channel(MESSAGES_MAX);
    let metrics = metrics::Metrics::default();
    let hub = stream::Hub::new();
    let role = DefaultRole::new(config.role.clone(), config.role_if_new.clone());
    let service = Arc::new(Service {
        role: role.clone(),
        messages: sender,
        phase: phases.clone(),
        cluster: Some(cluster),
        metrics: metrics.clone(),
        settings: Settings::from(&config),
        address: proxy::place(&advertised).to_owned(),
        proxy: proxy::Proxy::new(&config.credentials),
        guard: Guard::new(config.credentials.clone()),
        is_secured: config.credentials.are_there(),
        hub: hub.clone(),
        stop: stopped.clone(),
    });
    let incoming = Incoming::new(listener, config.credentials.clone());
    let mut server_stop = stopped.clone();
    let server = tokio::spawn(async move {
        let router = http::router(service).layer(axum::middleware::from_fn(refuse_foreign_pages));
        let stop = Box::pin(async move {
            let _ = server_stop.wait_for(|stop| *stop).await;
        });
        if let Err(error) = incoming.serve(router, stop).await {
            error!(%error, "HTTP is no longer served");
        }
    });
    let stored = SecretReader::new(config.credentials.clone(), masters.clone());
    let subscription = allotment_framework_sdk::Config {
        masters,
        name: config.name.clone(),
        user: config.user.clone(),
        roles: vec![config.role.clone()],
        failover_timeout: config.failover_timeout,
        webui_url: Some(advertised.clone()),
        suppressed: true,
        capabilities: [Capability::Gpus, Capability::RegionAware].into(),
        ..Default::default()
    };
    subscription.validate().map_err(StartError::Framework)?;
    let terms = Terms {
        key: state::LEADER.to_owned(),
        lease: config.leader_lease,
        url: advertised,
        alone: config.alone,
    };
    let main = tokio::spawn(async move {
        let registries = registries::Registries::new(tags);
        let process = leadership::Process {
            role,
            settings: Settings {
                asks_tags: registries.can_be_asked(),
                ..Settings::from(&config)
            },
            store,
            subscription,
            outside: driver::Outside {
                secrets: secrets::Secrets::new(Some(stored), config.secrets_dir.clone()),
                registries,
            },
        };
        let channels = driver::Channels {
            messages,
            phase: phase.clone(),
            metrics,
            hub,
        };
        let ended = process.run(terms, channels, stopped).await;
        if let Err(error) = &ended {
            error!(error = format!("{error:#}"), "the services framework ends");
            let _ = phase.send(Phase::Dead(format!(
                "the services framework ended: {error:#}"
            )));
        }
        ended
    });
    Ok(Running {
        url,
        stop,
        phase: phases,
        main,
        server,
    })
}

impl Running {
    /// Where it serves, for example `http://127.0.0.1:8080`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Waits until requests for apps are answered, by this process or by the one that leads; both
    /// take a master. False when the role died before that, and [`Self::wait`] says why.
    pub async fn serves(&mut self) -> bool {
        let phase = self
            .phase
            .wait_for(|phase| !matches!(phase, Phase::Waiting(_)));
        phase
            .await
            .is_ok_and(|phase| !matches!(*phase, Phase::Dead(_)))
    }

    /// Stops serving and gives leadership up; apps keep running and the next process takes them
    /// over.
    pub async fn stop(self) {
        let _ = self.stop.send(true);
        let _ = self.main.await;
        let _ = self.server.await;
    }

    /// Waits until the role dies by itself, and says why.
    pub async fn wait(&mut self) -> anyhow::Error {
        match (&mut self.main).await {
            Ok(Err(error)) => error,
            Ok(Ok(())) => anyhow::anyhow!("the services framework was stopped"),
            Err(error) => anyhow::anyhow!("the services framework ended unexpectedly: {error}"),
        }
    }
}
