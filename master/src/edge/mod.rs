//! The I/O layer around the core: sockets, disk and clock.
//!
//! [`start`] opens the data directory (`data_dir`), joins a cluster if configured to (`join`),
//! binds the port, and runs two loops. `replica` owns this master's copy of the registry and takes
//! part in leader election. `driver` owns the core while this master is the leader (`leadership`).
//!
//! A server (`grpc`, `agent_stream`, `operator`, `store`, `http`, `masters`) communicates with the
//! loops through bounded queues (`outbox`), and `access` authenticates every request. The web UI
//! can share the port (`mount`). `schedulers` receives framework calls from gRPC and from Mesos'
//! HTTP APIs (`mesos`). `relay` carries connections to agents behind NAT, and `ingress`
//! serves routes and certificates to its nodes. All decisions are made in
//! [`crate::internal::core`] and [`crate::internal::replica`].
//!
//! `scrub` looks for damage to the files, `spare_copy` protects the small ones, and `recovery` brings
//! back a master that its disk has stopped.

pub(crate) mod access;
mod agent_stream;
mod backup_files;
mod claims;
mod clock;
mod data_dir;
mod defaults;
mod driver;
mod grpc;
mod handover;
mod health_metrics;
mod http;
mod ingress;
mod join;
mod legacy_registry;
mod limits;
mod masters;
mod mesos;
mod mount;
mod operator;
mod outbox;
mod proposal_batcher;
mod recovery;
mod relay;
mod replica;
mod role_metrics;
mod schedulers;
mod scrub;
mod spare_copy;
mod store;
mod timings;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use allotment_allocator::{Allocator, Drf};
use allotment_client::disk::DiskMonitor;
use allotment_client::enroll::EnrollmentRequest;
use allotment_proto::VERSION;
use allotment_proto::convert::domain_to_wire;
use allotment_proto::mesos::{Address, MasterInfo};
use allotment_raft::MemberError;
use allotment_raft::store::RaftStoreError;
use allotment_security::{Credentials, Incoming, Invitation};
use axum::Router;
use axum::middleware::from_fn_with_state;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tonic::transport::Server;

use super::config::{FailureDetection, MasterConfig, MasterConfigError};
use crate::internal::core::{CoreConfig, DetectionConfig};
use access::audit::MasterAuditLog;
use access::cert_renewal::{MasterCertificateRenewer, MasterSealingKeys};
use access::gate::gate;
use access::{AccessService, Security};
pub use backup_files::BACKUP_FILE_METADATA;
use clock::MasterClock;
use data_dir::{MasterDataDir, MemberDiskState};
pub use data_dir::{RegistryError, back_up_directory, restore, restore_edited, verify_backup};
use driver::{CoreLoop, CoreLoopEvent};
use grpc::CoreService;
use handover::LeaderHandover;
pub use join::JoinError;
use masters::MastersService;
pub use mount::{HttpVisitor, WebUiMount};
pub use recovery::MasterDisk;
use replica::{
    MasterCredentials, MasterTransport, RaftThread, ReplicaHandle, ReplicaLoopParts, ToReplica,
};
use schedulers::Schedulers;

/// Windows of 1 MiB per stream and 4 MiB per connection let a burst of launches or updates through
/// without a round trip for every 64 KiB.
const STREAM_WINDOW: u32 = 1024 * 1024;
const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// HTTP/2 pings detect half-open connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a clean shutdown waits for another master to take over. It is shorter than the time
/// that master would need to detect the loss itself.
const RESIGN_GRACE: Duration = Duration::from_millis(500);
/// How long a clean shutdown waits for requests in flight.
const DRAIN_GRACE: Duration = Duration::from_secs(2);
/// How long a clean shutdown waits for connections to close.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// How long a follower may take to get the registry from its leader.
const REGISTRY_WAIT: Duration = Duration::from_secs(5);

/// An error that prevents a master from starting.
#[derive(Debug, thiserror::Error)]
pub enum MasterStartError {
    /// The settings are inconsistent.
    #[error("invalid master configuration")]
    Config(#[source] MasterConfigError),
    /// The registry cannot be used.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// The port cannot be bound.
    #[error(
        "the master cannot listen on {listen}; stop the process that uses this address, or \
         choose another port (0 selects a free one)"
    )]
    Bind {
        /// The requested address.
        listen: SocketAddr,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
    /// The cluster cannot be joined.
    #[error("this master cannot join the cluster")]
    Join(#[source] JoinError),
    /// A component of the master exited during startup.
    #[error("the master failed during startup: {0}")]
    Died(String),
}

/// The former name of [`MasterStartError`].
pub use self::MasterStartError as StartError;

/// The reason that a running master stopped on its own.
#[derive(Debug, thiserror::Error)]
pub enum MasterRunError {
    /// The registry log cannot be written.
    #[error(
        "the master stopped because it cannot write its registry; fix the disk and restart it: \
         no acknowledged write is lost"
    )]
    Log(#[source] RaftStoreError),
    /// This master's copy of the registry conflicts with those of the other masters.
    #[error("the master stopped because its copy of the registry cannot be trusted")]
    Member(#[source] MemberError),
    /// An operator removed this master from the cluster.
    #[error(
        "this master was removed from the cluster; start it with --join to rejoin as a new member"
    )]
    Removed,
    /// This master lost its data directory and bootstrapped a new cluster, while its previous
    /// cluster is still running.
    #[error(
        "this master bootstrapped cluster {ours}, but cluster {theirs} (leader {leader}) lists \
         {here} as a member: the data directory was lost or replaced; to rejoin, start it with \
         --join {masters} --secret-file FILE, where FILE is a copy of `secret` from the data \
         directory of one of those masters"
    )]
    Claimed {
        /// The id of the cluster that this master bootstrapped.
        ours: String,
        /// This master's address in the other cluster, as `host:port`.
        here: String,
        /// The id of the cluster that this master belongs to.
        theirs: String,
        /// That cluster's leader, as `host:port`.
        leader: String,
        /// That cluster's masters, separated by commas.
        masters: String,
    },
    /// A component of the master failed. This is a bug.
    #[error("the master failed: {0}")]
    Died(String),
}

/// The former name of [`MasterRunError`].
pub use self::MasterRunError as RunError;

/// A running master. Dropping it stops the master immediately, like a crash.
#[derive(Debug)]
pub struct RunningMaster {
    url: String,
    secret: Option<String>,
    events: mpsc::Sender<CoreLoopEvent>,
    handle: ReplicaHandle,
    handover: LeaderHandover,
    shutdown: Option<oneshot::Sender<()>>,
    core: JoinHandle<Result<(), MasterRunError>>,
    replica: JoinHandle<Result<(), MasterRunError>>,
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    certificate_renewer: JoinHandle<()>,
    ingress_controller: JoinHandle<()>,
    scrubber: JoinHandle<()>,
    has_certificate: bool,
    _raft: RaftThread,
}

/// The former name of [`RunningMaster`].
pub use self::RunningMaster as Running;

/// Starts a master with the default allocation module, and returns once it is serving.
///
/// A single master is the leader by then. A master in a larger cluster serves as soon as it can
/// report the leader.
///
/// # Errors
/// [`MasterStartError`] if the settings are inconsistent, the port is in use, the data directory is
/// unusable or the cluster cannot be joined.
pub async fn start(config: MasterConfig) -> Result<RunningMaster, MasterStartError> {
    start_with(config, || Box::new(Drf::default())).await
}

/// Starts a master with a custom allocation module. `make_allocator` creates a new instance each
/// time this master becomes the leader.
///
/// # Errors
/// See [`start`].
pub async fn start_with(
    config: MasterConfig,
    make_allocator: impl Fn() -> Box<dyn Allocator> + Send + Sync + 'static,
) -> Result<RunningMaster, MasterStartError> {
    start_with_page(config, Box::new(make_allocator), |_| Router::new()).await
}

/// Starts a master that also serves the web UI on its port. `page` builds the routes `/` and
/// `/ui/…`.
///
/// # Errors
/// See [`start`].
pub async fn start_with_page(
    config: MasterConfig,
    make_allocator: Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>,
    page: impl FnOnce(WebUiMount) -> Router,
) -> Result<RunningMaster, MasterStartError> {
    MasterDisk::new(config).start(make_allocator, page).await
}

/// Starts the server of a prepared master, given the web UI's routes.
type StartServerFn =
    Box<dyn FnOnce(Router) -> BoxFuture<'static, Result<RunningMaster, MasterStartError>> + Send>;

/// Neither generic nor `async`, so that the server is compiled here and not in each caller's crate.
fn prepare_boxed(
    config: MasterConfig,
    disk: DiskMonitor,
    make_allocator: Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>,
) -> BoxFuture<'static, Result<(WebUiMount, StartServerFn), MasterStartError>> {
    Box::pin(prepare(config, disk, make_allocator))
}

/// Opens the data directory, joins or bootstraps a cluster, and starts the replica loop and the
/// core's loop. The returned function starts the server.
async fn prepare(
    config: MasterConfig,
    disk: DiskMonitor,
    make_allocator: Box<dyn Fn() -> Box<dyn Allocator> + Send + Sync>,
) -> Result<(WebUiMount, StartServerFn), MasterStartError> {
    config.validate().map_err(MasterStartError::Config)?;
    let mut config = config;
    let OpenedDataDir {
        directory,
        member_state,
        mut secret,
        certificates,
    } = open(&config, disk.clone()).await?;
    let bind = |source| MasterStartError::Bind {
        listen: config.listen,
        source,
    };
    let listener = listen(config.listen).map_err(bind)?;
    let bound = listener.local_addr().map_err(bind)?;
    let host = advertised_host(&config, bound);
    let address = format!("{host}:{}", bound.port());
    let hosts = certificate_hosts(&host, bound.ip());
    if let Some(invitation) = config.invitation.take() {
        if member_state.is_none() {
            secret = enroll(&directory, &invitation, &certificates, &hosts).await?;
        }
        config.join = invitation.masters;
    }
    if member_state.is_none() && certificates.are_there() {
        // The data directory was lost. The addresses of the cluster's masters are stored with the
        // certificate.
        let known_masters = certificates.material().map(|material| material.masters);
        let known_masters = known_masters
            .into_iter()
            .flatten()
            .filter(|master| *master != address);
        config.join.extend(known_masters);
    }
    let transport = MasterTransport {
        allows_plaintext: Arc::new(AtomicBool::new(!certificates.are_there())),
        certificates: certificates.clone(),
    };
    let should_bootstrap = config.join.is_empty()
        || (config.bootstrap || config.secure)
            && member_state.is_none()
            && !join::cluster_exists(&config.join, &address, &transport).await;
    let mut member = match member_state {
        Some(member) if config.join.is_empty() => member,
        None if should_bootstrap => {
            directory.bootstrap(&address, defaults::initial_registry(&config))?
        }
        member_state => {
            let (masters, secret) = (&config.join, secret.clone());
            let joined = join::join(
                &directory,
                member_state,
                masters,
                &address,
                secret,
                transport.clone(),
            );
            joined.await.map_err(MasterStartError::Join)?
        }
    };
    if let Some(cluster) = &config.succeeds {
        directory.add_predecessor(&mut member.identity, cluster)?;
    }
    let secret = if config.bootstrap || config.secure {
        Some(directory.ensure_secret(config.secret.as_deref())?)
    } else {
        secret
    };

    if let Some(secret) = &secret {
        certificates.share_tickets(secret);
    }
    let clock = MasterClock::start();
    let credentials = MasterCredentials {
        cluster_id: member.identity.cluster_id.clone(),
        secret: secret.clone(),
        id: member.identity.id(),
        address: address.clone(),
        predecessor_clusters: member.identity.succeeds.clone(),
        transport: transport.clone(),
    };
    let parts = ReplicaLoopParts {
        clock,
        directory,
        disk_state: member,
        credentials: credentials.clone(),
        election_timeout: config.election_timeout,
        may_have_other_cluster: config.bootstrap || !bound.ip().is_loopback(),
    };
    let raft = RaftThread::start().map_err(|source| RegistryError::Thread { source })?;
    let (replica, handle, replica_events) = raft.within(|| replica::prepare(parts))?;
    let is_sole_voter = handle.view.borrow().is_sole_voter;
    let replica = raft.spawn(replica.run());
    let (events, queue) = mpsc::channel(driver::QUEUE_MAX);
    let driver = CoreLoop::new(
        clock,
        (core_config(&config, &host, bound), config.failure_detection),
        make_allocator,
        handle.lease.clone(),
        handle.inbox.clone(),
    );
    let core = tokio::spawn(driver.run(queue, replica_events));

    let (shutdown, shutdown_requested) = oneshot::channel::<()>();
    let audit = MasterAuditLog::open(&config.data_dir);
    let security = Security::new(handle.table.clone(), certificates.clone(), audit)
        .with_plaintext_from(&config.mesos_plaintext_from);
    let service = CoreService::new(events.clone(), handle.view.clone(), &credentials, &security);
    let access = AccessService {
        core: service.clone(),
        security: security.clone(),
        keys: MasterSealingKeys {
            cluster: credentials.cluster_id.clone(),
            secret: secret.clone(),
            generated_secret: Arc::new((config.data_dir.clone(), tokio::sync::OnceCell::new())),
        },
        view: handle.view.clone(),
    };
    let renewer = MasterCertificateRenewer {
        service: access.clone(),
        view: handle.view.clone(),
        directory: config.data_dir.clone(),
        hosts,
        name: format!("{:x}", credentials.id),
        should_create_ca: config.secure,
        allows_plaintext: transport.allows_plaintext,
    };
    let (handover, keys) = (service.handover.clone(), access.keys.clone());
    let masters = MastersService::new(
        handle.clone(),
        (credentials, access.clone()),
        handover.clone(),
        (&config.data_dir, disk.clone()),
    );
    let gate = from_fn_with_state(security.clone(), gate);
    let schedulers = Schedulers::new(access.clone(), &config.rate_limits);
    let api = mesos::MesosApi::new(
        schedulers.clone(),
        handle.inbox.clone(),
        &config,
        (&host, bound),
    );
    let relay =
        relay::RelayService::server(service.clone(), relay::RelayPorts::new(&config, &host));
    let ingress = ingress::IngressService::new(access.clone());
    let health = health_metrics::HealthMetrics {
        ingress: ingress.clone(),
        core: service.clone(),
        replica: handle.inbox.clone(),
        data_dir: config.data_dir.as_path().into(),
        certificates: certificates.clone(),
        disk: disk.clone(),
    };
    let routes = http::router(schedulers, masters, access, api, health);
    let routes = routes.layer(from_fn_with_state(disk.clone(), recovery::check_health));
    let routes = routes.route_service(ingress::PATH, ingress.server());
    let gated = routes.route_service(relay::PATH, relay).layer(gate.clone());
    let mount = WebUiMount {
        core: service,
        security,
        view: handle.view.clone(),
        authenticated_routes: gated.clone(),
    };
    let serve = move |page: Router| async move {
        let router = gated.merge(page.layer(gate));
        let routes = tonic::service::Routes::from(router);
        let has_certificate = certificates.are_there();
        let scrubber = tokio::spawn(scrub::run(config.data_dir, disk, handle.clone(), keys));
        let incoming = Incoming::new(listener, certificates);
        let serving = Server::builder()
            .accept_http1(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, async {
                // Dropping the sender stops the server, too.
                let _ = shutdown_requested.await;
            });
        let server = tokio::spawn(serving);
        let mut running = RunningMaster {
            url: format!("http://{address}"),
            secret,
            events,
            handle,
            handover,
            shutdown: Some(shutdown),
            core,
            replica,
            server,
            certificate_renewer: tokio::spawn(renewer.run()),
            ingress_controller: tokio::spawn(ingress.run()),
            scrubber,
            has_certificate,
            _raft: raft,
        };
        if is_sole_voter && let Err(error) = running.wait_for_leadership().await {
            running.close_port().await;
            return Err(error);
        }
        Ok(running)
    };
    Ok((mount, Box::new(|page| Box::pin(serve(page)))))
}

/// This master's certificate file, in the data directory.
const CERTIFICATE_FILE: &str = "credentials.pem";

/// The locked data directory and its contents.
struct OpenedDataDir {
    directory: MasterDataDir,
    member_state: Option<MemberDiskState>,
    secret: Option<String>,
    certificates: Credentials,
}

async fn open(config: &MasterConfig, disk: DiskMonitor) -> Result<OpenedDataDir, MasterStartError> {
    let config = config.clone();
    let opened = tokio::task::spawn_blocking(move || {
        let directory = MasterDataDir::lock(&config.data_dir)?;
        scrub::repair_small_files(&config.data_dir, &disk);
        let secret = directory.secret(config.secret.as_deref())?;
        let member_state = directory.open()?;
        let certificates = read_certificates(&config);
        Ok(OpenedDataDir {
            directory,
            member_state,
            secret,
            certificates,
        })
    });
    opened
        .await
        .map_err(|join| MasterStartError::Died(join.to_string()))?
        .map_err(MasterStartError::Registry)
}

/// Blocks. If the file is unusable, a new certificate is issued as soon as the registry is loaded.
fn read_certificates(config: &MasterConfig) -> Credentials {
    let file = config.credentials.clone();
    let file = file.unwrap_or_else(|| config.data_dir.join(CERTIFICATE_FILE));
    Credentials::read(&file).unwrap_or_else(|_| Credentials::kept_in(&file))
}

/// The hostnames and addresses to include in this master's certificate.
fn certificate_hosts(host: &str, bound: IpAddr) -> Vec<String> {
    let mut hosts = vec![
        host.to_owned(),
        "localhost".to_owned(),
        "127.0.0.1".to_owned(),
    ];
    if !bound.is_unspecified() {
        hosts.push(bound.to_string());
    }
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Presents a join token to obtain a certificate and the masters' shared secret.
async fn enroll(
    directory: &MasterDataDir,
    invitation: &Invitation,
    certificates: &Credentials,
    hosts: &[String],
) -> Result<Option<String>, MasterStartError> {
    let refused = |reason: String| MasterStartError::Join(JoinError::Token(reason));
    let request = EnrollmentRequest {
        hosts: hosts.to_vec(),
        name: None,
    };
    let enrolled = allotment_client::enroll::enroll(invitation, request).await;
    let enrolled = enrolled.map_err(refused)?;
    let secret = enrolled.secret.ok_or_else(|| {
        refused("it is not a master token; create one with `allot token add master`".to_owned())
    })?;
    let stored_secret = directory.secret(Some(&secret))?;
    let renewed = certificates.renew(enrolled.material);
    renewed.map_err(|error| refused(error.to_string()))?;
    Ok(stored_secret)
}

/// The listen backlog, as large as the kernel allows (`net.core.somaxconn`).
///
/// Agents and frameworks that lose their leader all connect to another master at once, and those
/// that find the accept queue full retry only after a second.
const BACKLOG: u32 = 65_535;

fn listen(address: SocketAddr) -> std::io::Result<tokio::net::TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
        SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
    };
    // Lets a restarted master bind its port while connections of the old process linger.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn advertised_host(config: &MasterConfig, address: SocketAddr) -> String {
    if let Some(hostname) = &config.hostname {
        return hostname.clone();
    }
    match address.ip() {
        ip if ip.is_unspecified() => Ipv4Addr::LOCALHOST.to_string(),
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    }
}

fn core_config(config: &MasterConfig, host: &str, address: SocketAddr) -> CoreConfig {
    let ip = match address.ip() {
        IpAddr::V4(ip) if !ip.is_unspecified() => ip,
        IpAddr::V4(_) | IpAddr::V6(_) => Ipv4Addr::LOCALHOST,
    };
    let port = address.port();
    let info = MasterInfo {
        id: uuid::Uuid::new_v4().to_string(),
        // In network byte order, regardless of the host's.
        ip: u32::from_ne_bytes(ip.octets()),
        port: port.into(),
        pid: Some(format!("master@{ip}:{port}")),
        hostname: Some(host.to_owned()),
        version: Some(VERSION.to_owned()),
        address: Some(Address {
            hostname: Some(host.to_owned()),
            ip: Some(ip.to_string()),
            port: port.into(),
        }),
        domain: config.domain.as_ref().map(domain_to_wire),
        capabilities: Vec::new(),
    };
    CoreConfig {
        info,
        heartbeat_interval: config.heartbeat_interval,
        agent_ping_interval: config.agent_ping_interval,
        agent_ping_misses: config.agent_ping_misses,
        agent_timeout: config.agent_timeout,
        detection: DetectionConfig {
            announces: true,
            is_fast: config.failure_detection == FailureDetection::Fast,
        },
        offer_timeout: config.offer_timeout,
        allocation_coalesce: config.allocation_coalesce,
        allocation_interval: config.allocation_interval,
        preempt_after: config.preempt_after,
        network: config.network.clone(),
    }
}

impl RunningMaster {
    /// The master's URL, `http://host:port`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Whether other masters can join, which requires a secret.
    pub fn is_joinable(&self) -> bool {
        self.secret.is_some()
    }

    /// Whether the cluster has a certificate authority (CA).
    pub fn is_secured(&self) -> bool {
        self.handle.table.borrow().access.is_secured()
    }

    /// Like [`Self::is_secured`], but a master that has just joined or restarted first waits for
    /// the registry. `None` if it stops before that.
    pub fn learn_if_secured(&self) -> BoxFuture<'static, Option<bool>> {
        let (mut view, mut table) = (self.handle.view.clone(), self.handle.table.clone());
        let has_certificate = self.has_certificate;
        Box::pin(async move {
            let has_leader = view.wait_for(|view| view.leading || view.leader.is_some());
            let leads = has_leader.await.ok()?.leading;
            let patience = if leads { Duration::ZERO } else { REGISTRY_WAIT };
            let secured = table.wait_for(|table| table.access.is_secured());
            Some(has_certificate || tokio::time::timeout(patience, secured).await.is_ok())
        })
    }

    /// Waits until this master is the leader.
    async fn wait_for_leadership(&mut self) -> Result<(), MasterStartError> {
        let mut view = self.handle.view.clone();
        tokio::select! {
            // An error means that the replica exited, which the other arm reports.
            Ok(_) = view.wait_for(|view| view.leading) => Ok(()),
            ended = &mut self.replica => Err(MasterStartError::Died(match ended {
                Ok(Ok(())) => "its replica stopped".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(join) => join.to_string(),
            })),
        }
    }

    /// Shuts down cleanly.
    ///
    /// Leadership moves to another master if there is one. The streams of frameworks and agents are
    /// closed, and they keep their state. All committed records are on disk.
    pub async fn stop(mut self) {
        // Without a quorum, requests in flight are never answered.
        let _ = tokio::time::timeout(DRAIN_GRACE, self.handover.drain()).await;
        self.resign().await;
        let (done, stopped) = oneshot::channel();
        if self.events.send(CoreLoopEvent::Stop(done)).await.is_ok() {
            // An error means that the event loop has already exited.
            let _ = stopped.await;
        }
        self.handover.end();
        drop(self.shutdown.take());
        // A finished server task may already have been awaited by `wait`.
        if !self.server.is_finished()
            && tokio::time::timeout(STOP_GRACE, &mut self.server)
                .await
                .is_err()
        {
            tracing::debug!("closing connections that were still open at shutdown");
            self.close_port().await;
        }
        let (done, written) = oneshot::channel();
        if self.handle.inbox.send(ToReplica::Stop(done)).await.is_ok() {
            // An error means that the replica has already exited.
            let _ = written.await;
        }
    }

    /// Returns once the port is released, so that another master can bind it.
    async fn close_port(&mut self) {
        self.server.abort();
        // An error only means that the task was aborted.
        let _ = (&mut self.server).await;
    }

    /// Transfers leadership, so that the other masters need not wait for an election timeout.
    async fn resign(&self) {
        let mut view = self.handle.view.clone();
        let has_successors = {
            let view = view.borrow();
            view.leading && !view.is_sole_voter
        };
        if !has_successors || self.handle.inbox.send(ToReplica::Resign).await.is_err() {
            return;
        }
        // Clients that wait here are redirected to the successor. Without a successor, this master
        // remains the leader until it stops.
        let own_address = self.url.trim_start_matches("http://");
        let succeeded =
            view.wait_for(|view| !view.leading && view.leader_seen_from(own_address).is_some());
        let _ = tokio::time::timeout(RESIGN_GRACE, succeeded).await;
    }

    /// Waits until the master stops on its own, and returns the reason.
    pub async fn wait(&mut self) -> MasterRunError {
        let to_error =
            |ended: Result<Result<(), MasterRunError>, tokio::task::JoinError>| match ended {
                Ok(Ok(())) => None,
                Ok(Err(error)) => Some(error),
                Err(join) => Some(MasterRunError::Died(join.to_string())),
            };
        tokio::select! {
            // Prefer the replica's error: the core's loop exits whenever the replica does.
            biased;
            ended = &mut self.replica => {
                to_error(ended).unwrap_or_else(|| MasterRunError::Died("its replica stopped".to_owned()))
            }
            ended = &mut self.core => match to_error(ended) {
                Some(error) => error,
                // The core exited because the replica is exiting, and the replica will report the
                // reason.
                None => match tokio::time::timeout(STOP_GRACE, &mut self.replica).await {
                    Ok(ended) => to_error(ended)
                        .unwrap_or_else(|| MasterRunError::Died("its replica stopped".to_owned())),
                    Err(_) => MasterRunError::Died("its event loop stopped".to_owned()),
                },
            },
            ended = &mut self.server => match ended {
                Ok(Ok(())) => MasterRunError::Died("its server stopped".to_owned()),
                Ok(Err(error)) => MasterRunError::Died(error.to_string()),
                Err(join) => MasterRunError::Died(join.to_string()),
            },
        }
    }
}

impl Drop for RunningMaster {
    fn drop(&mut self) {
        self.handover.end();
        self.core.abort();
        self.replica.abort();
        self.server.abort();
        self.certificate_renewer.abort();
        self.ingress_controller.abort();
        self.scrubber.abort();
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{HttpVisitor as Visitor, WebUiMount as Mount};
