//! A proxy with the master's and the agent's parts played by the test.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use allotment_ingress::internal::Proxy;
use allotment_proto::allot::{NetworkEndpoint, NetworkPeer, NetworkSettings, NetworkUpdate};
use allotment_routes::internal::wire::node_entry::Value;
use allotment_routes::internal::wire::{
    Canary, HostCertificate, IngressSettings, NodeEntry, NodeSettings, NodeUpdate, PublishedRoutes,
    Route, ServedCertificate,
};
use axum::Router;
use axum::body::Body;
use axum::extract::Request;
use http::Response;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub(crate) const HOST: &str = "shop.example";
pub(crate) const HTTP_PORT: u16 = 18080;
pub(crate) const HTTPS_PORT: u16 = 18443;
pub(crate) const SERVICE: &str = "web.services.allot";

pub(crate) struct TestProxy {
    pub(crate) proxy: Proxy,
    /// Its own, so that its ports are free whatever else runs.
    pub(crate) address: Ipv4Addr,
    settings: IngressSettings,
    /// The route's tasks, and their ports.
    tasks: Vec<(String, u32)>,
    _logs: tempfile::TempDir,
}

/// A loopback address that no other test has.
pub(crate) fn own_address() -> Ipv4Addr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x80, low, NEXT.fetch_add(1, Ordering::Relaxed))
}

/// The part of the endpoint table about the proxy's own agent.
pub(crate) fn this_agent() -> NetworkUpdate {
    NetworkUpdate {
        settings: Some(NetworkSettings {
            agent_id: "here".into(),
            ..NetworkSettings::default()
        }),
        peers: vec![NetworkPeer {
            agent_id: "here".into(),
            address: Some(Ipv4Addr::LOCALHOST.into()),
            ..NetworkPeer::default()
        }],
        ..NetworkUpdate::default()
    }
}

/// Adds or changes a task of [`SERVICE`] on that agent.
pub(crate) fn task_update(task: &str, is_ready: bool) -> NetworkUpdate {
    NetworkUpdate {
        endpoints: vec![NetworkEndpoint {
            id: format!("framework/{task}"),
            agent_id: "here".into(),
            ready: Some(is_ready),
            names: vec![format!("tasks.{SERVICE}")],
            ..NetworkEndpoint::default()
        }],
        ..NetworkUpdate::default()
    }
}

impl TestProxy {
    pub(crate) async fn start() -> Self {
        let address = own_address();
        let logs = tempfile::tempdir().unwrap();
        let mut test = Self {
            proxy: Proxy::start(logs.path()).unwrap(),
            address,
            settings: IngressSettings {
                http_port: HTTP_PORT.into(),
                https_port: HTTPS_PORT.into(),
                listen_address: address.to_string(),
                ..IngressSettings::initial()
            },
            tasks: Vec::new(),
            _logs: logs,
        };
        test.proxy.apply_table(this_agent());
        test.configure(|_| {}).await;
        let complete = NodeUpdate {
            is_last: true,
            ..NodeUpdate::default()
        };
        test.proxy.apply(complete).await;
        assert_eq!(test.proxy.report().problems, Vec::<String>::new());
        test
    }

    /// A proxy that routes all of [`HOST`] to one server.
    pub(crate) async fn before(server: Router) -> Self {
        let mut test = Self::start().await;
        test.add_task("one", serve(server).await);
        test.route(|_| {}).await;
        test
    }

    pub(crate) async fn configure(&mut self, change: impl FnOnce(&mut IngressSettings)) {
        change(&mut self.settings);
        let settings = NodeSettings {
            ingress: Some(self.settings.clone()),
            groups: vec!["external".into()],
            ..NodeSettings::default()
        };
        let update = NodeUpdate {
            settings: Some(settings),
            ..NodeUpdate::default()
        };
        self.proxy.apply(update).await;
    }

    /// Adds a ready task. Routes that are set afterwards know its port.
    pub(crate) fn add_task(&mut self, task: &str, port: u16) {
        self.tasks.push((task.to_owned(), port.into()));
        self.set_ready(task, true);
    }

    pub(crate) fn set_ready(&mut self, task: &str, is_ready: bool) {
        self.proxy.apply_table(task_update(task, is_ready));
    }

    pub(crate) async fn route(&mut self, change: impl FnOnce(&mut Route)) {
        self.route_as("/web", None, change).await;
    }

    pub(crate) async fn route_as(
        &mut self,
        key: &str,
        canary: Option<Canary>,
        change: impl FnOnce(&mut Route),
    ) {
        let mut route = Route {
            service: SERVICE.into(),
            task_ports: self.tasks.iter().cloned().collect(),
            ..Route::for_host(HOST.into())
        };
        change(&mut route);
        let routes = PublishedRoutes {
            name: key.into(),
            team: "shop".into(),
            routes: vec![route],
            canary,
        };
        self.set(key, Some(Value::Routes(routes))).await;
    }

    pub(crate) async fn set(&mut self, key: &str, value: Option<Value>) {
        let key = key.to_owned();
        let update = NodeUpdate {
            entries: vec![NodeEntry { key, value }],
            ..NodeUpdate::default()
        };
        self.proxy.apply(update).await;
    }

    /// Serves a new certificate for [`HOST`], and returns it.
    pub(crate) async fn renew_certificate(&mut self) -> CertificateDer<'static> {
        let new = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let pem = (new.cert.pem() + &new.signing_key.serialize_pem()).into();
        let served = Value::Certificate(ServedCertificate { pem });
        self.set("certificate", Some(served)).await;
        let host = Value::HostCertificate(HostCertificate {
            host: HOST.into(),
            certificate: "certificate".into(),
        });
        self.set("host", Some(host)).await;
        new.cert.der().clone()
    }

    pub(crate) async fn connect(&self) -> TcpStream {
        TcpStream::connect((self.address, HTTP_PORT)).await.unwrap()
    }

    pub(crate) async fn connect_tls(
        &self,
        trusted: &CertificateDer<'static>,
        protocol: &str,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![protocol.into()];
        let stream = TcpStream::connect((self.address, HTTPS_PORT)).await?;
        let connector = TlsConnector::from(Arc::new(config));
        connector.connect(HOST.try_into().unwrap(), stream).await
    }

    pub(crate) async fn client(&self) -> TestClient {
        TestClient::on(self.connect().await).await
    }

    /// The status and the body.
    pub(crate) async fn get(&self, path: &str) -> (u16, String) {
        self.client().await.get(path).await
    }

    /// Sends text, and returns all that comes back before the proxy closes the connection.
    pub(crate) async fn exchange(&self, text: &str) -> String {
        let (mut stream, mut answer) = (self.connect().await, Vec::new());
        // The proxy may refuse a request before it has read all of it.
        let _ = stream.write_all(text.as_bytes()).await;
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }
}

/// One HTTP/1.1 connection.
pub(crate) struct TestClient(http1::SendRequest<Body>);

impl TestClient {
    pub(crate) async fn on(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        Self(sender)
    }

    pub(crate) async fn send(
        &mut self,
        request: http::request::Builder,
        body: Body,
    ) -> Response<Incoming> {
        let request = request.header("host", HOST).body(body).unwrap();
        self.0.ready().await.unwrap();
        self.0.send_request(request).await.unwrap()
    }

    pub(crate) async fn get(&mut self, path: &str) -> (u16, String) {
        read(self.send(Request::get(path), Body::empty()).await).await
    }
}

pub(crate) async fn read(response: Response<Incoming>) -> (u16, String) {
    let status = response.status().as_u16();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(body.into()).unwrap())
}

pub(crate) async fn listen() -> (TcpListener, u16) {
    let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)));
    let listener = listener.await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

pub(crate) async fn serve(server: Router) -> u16 {
    let (listener, port) = listen().await;
    tokio::spawn(async { axum::serve(listener, server).await });
    port
}

/// A server that answers with this text.
pub(crate) fn saying(text: &'static str) -> Router {
    Router::new().fallback(move || async move { text })
}

/// A server that answers with the request's target and headers, one a line.
pub(crate) fn mirror() -> Router {
    Router::new().fallback(async |request: Request| {
        let headers = request.headers().iter();
        let lines = headers.map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
        format!("{}\n{}", request.uri(), String::from_iter(lines))
    })
}
