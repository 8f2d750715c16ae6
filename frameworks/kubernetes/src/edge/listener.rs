//! The leader's TLS server for the API server and the scheduler, behind the `relay`. Only the
//! control plane has a certificate for it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use allotment_framework_sdk::Sandboxes;
use allotment_framework_sdk::runtime::Handle;
use anyhow::Context as _;
use axum::Router;
use axum::routing::{any, get, post};
use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt as _};
use http::StatusCode;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Timeout, timeout};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::login::LoginTokenSigner;
use super::relay::LeaderRelay;
use super::streams::{exec, port_forward};
use super::{extender, login, logs, metrics_api};
use crate::core::{KubernetesCore, PodContainerTarget};
use crate::plane::FrameworkFile;
use crate::spec::NamespacedName;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const HANDSHAKES_MAX: usize = 256;
/// How often a silent stream checks whether its container has exited.
const RUN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The namespace, pod and container in a path.
pub(super) type ContainerName = (String, String, String);

/// The state shared by the handlers.
#[derive(Clone)]
pub(super) struct ControlPlaneHandlerState {
    pub(super) handle: Handle<KubernetesCore>,
    pub(super) sandboxes: Sandboxes,
    pub(super) signer: Arc<LoginTokenSigner>,
    pub(super) client: kube::Client,
    pub(super) readers: logs::OutputReaders,
    pub(super) samples: metrics_api::UsageSamples,
}

/// An error in the kubelet's format, which kubectl prints.
pub(super) type Rejection = (StatusCode, String);

pub(super) fn invalid(message: impl ToString) -> Rejection {
    (StatusCode::BAD_REQUEST, message.to_string())
}

impl ControlPlaneHandlerState {
    pub(super) async fn target(
        &self,
        (namespace, pod, container): ContainerName,
    ) -> Result<PodContainerTarget, Rejection> {
        let found = self
            .handle
            .peek(move |core| core.target(&(namespace, pod), &container))
            .await;
        found
            .map_err(|failure| (failure.status, failure.message))?
            .map_err(invalid)
    }

    pub(super) async fn network_target(
        &self,
        pod: NamespacedName,
    ) -> Result<PodContainerTarget, Rejection> {
        let found = self
            .handle
            .peek(move |core| core.network_target(&pod))
            .await;
        found
            .map_err(|failure| (failure.status, failure.message))?
            .map_err(invalid)
    }

    /// Ends a stream of a container's output once that run is over and the stream is silent. The
    /// agent itself ends it only with the task, which outlives restarts.
    pub(super) fn until_run_ends<T: Send + 'static>(
        self,
        name: ContainerName,
        run: &PodContainerTarget,
        items: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let n_restarts = run.n_restarts;
        let next = move |(site, name, mut items): (Self, ContainerName, BoxStream<'static, T>)| async move {
            let mut is_over = false;
            loop {
                match timeout(RUN_CHECK_INTERVAL, items.next()).await {
                    Ok(item) => return Some((item?, (site, name, items))),
                    Err(_) if is_over => return None,
                    Err(_) => {
                        let now = site.target(name.clone()).await;
                        is_over = now.is_ok_and(|it| it.is_waiting || it.n_restarts != n_restarts);
                    }
                }
            }
        };
        futures_util::stream::unfold((self, name, items), next).boxed()
    }
}

/// Binds a port, and returns the task that serves it for one term.
pub(super) async fn serve(
    file: &FrameworkFile,
    relay: &LeaderRelay,
    site: ControlPlaneHandlerState,
) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
    let tcp = tcp.context("cannot listen on 127.0.0.1")?;
    let target = relay.lead(tcp.local_addr()?);
    let listener = TlsListener {
        tcp,
        acceptor: acceptor(file)?,
        handshakes: FuturesUnordered::new(),
    };
    let router = Router::new()
        .route("/filter", post(extender::filter))
        .route("/bind", post(extender::bind))
        .route("/authenticate", post(login::review))
        .route("/containerLogs/{namespace}/{pod}/{container}", get(logs::read))
        .route("/exec/{namespace}/{pod}/{container}", any(exec::exec))
        .route("/attach/{namespace}/{pod}/{container}", any(exec::attach))
        .route("/portForward/{namespace}/{pod}", any(port_forward::forward))
        .merge(metrics_api::routes())
        .fallback(async || {
            let served = "Allotment's nodes serve only logs, exec, attach and port-forward; for usage, use the metrics API";
            (StatusCode::NOT_FOUND, served)
        })
        .with_state(site);
    Ok(async move {
        let _until_aborted = target;
        let _never_ends = axum::serve(listener, router).await;
    })
}

fn acceptor(file: &FrameworkFile) -> anyhow::Result<TlsAcceptor> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(
        file.internal_authority.as_bytes(),
    )?)?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let identity = file.server_identity.as_bytes();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier.build()?)
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(identity)?],
            PrivateKeyDer::from_pem_slice(identity)?,
        )?;
    Ok(Arc::new(config).into())
}

struct TlsListener {
    tcp: TcpListener,
    acceptor: TlsAcceptor,
    handshakes: FuturesUnordered<Timeout<Accept<TcpStream>>>,
}

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, ()) {
        loop {
            tokio::select! {
                (stream, _) = axum::serve::Listener::accept(&mut self.tcp), if self.handshakes.len() < HANDSHAKES_MAX => {
                    let _only_slower = stream.set_nodelay(true);
                    self.handshakes.push(timeout(HANDSHAKE_TIMEOUT, self.acceptor.accept(stream)));
                }
                Some(handshake) = self.handshakes.next() => {
                    if let Ok(Ok(stream)) = handshake {
                        return (stream, ());
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}
