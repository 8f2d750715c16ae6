//! The connection pool behind downloads and image pulls: hyper's client with TLS and proxies.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use allotment_images::DownloadClient;
use allotment_images::web::WebTransportError;
use allotment_security::Credentials;
use allotment_security::proxy::{ProxyConnector, error_chain};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

use super::trust::FetchTlsError;
use super::{FetcherSettings, Proxies, trust};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

type FetchConnectionPool = Client<HttpsConnector<ProxyConnector>, Full<Bytes>>;

/// The pool and the CA file's modification time. The pool is created at first use, and again when
/// that file changes, as the agent's credentials do in a CA rotation.
type CachedConnectionPool = Mutex<Option<(Option<SystemTime>, FetchConnectionPool)>>;

/// An HTTP client with these settings' proxies and certificate authorities.
pub(crate) fn web(settings: FetcherSettings, cluster: Credentials) -> DownloadClient {
    let proxies = Arc::new(settings.proxies.unwrap_or_else(Proxies::from_environment));
    let cached = CachedConnectionPool::default();
    DownloadClient::new(move |mut request| {
        let pool = pool(&cached, settings.authorities.as_deref(), &cluster, &proxies);
        let authorized = proxies.authorize(&mut request);
        Box::pin(async move {
            authorized.map_err(WebTransportError::new)?;
            let pool = pool.map_err(WebTransportError::new)?;
            let response = pool.request(request).await;
            let response = response.map_err(with_causes)?;
            Ok(response.map(|body| body.map_err(with_causes).boxed()))
        })
    })
}

fn pool(
    cached: &CachedConnectionPool,
    authorities: Option<&std::path::Path>,
    cluster: &Credentials,
    proxies: &Arc<Proxies>,
) -> Result<FetchConnectionPool, FetchTlsError> {
    let modified = authorities.and_then(|file| file.metadata().ok()?.modified().ok());
    let mut cached = cached.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, pool)) = cached.as_ref().filter(|(at, _)| *at == modified) {
        return Ok(pool.clone());
    }
    let connector = HttpsConnectorBuilder::new()
        .with_tls_config(trust::config(authorities, cluster)?)
        .https_or_http()
        .enable_http1()
        .wrap_connector(ProxyConnector::new(Arc::clone(proxies)));
    let pool = Client::builder(TokioExecutor::new()).build(connector);
    *cached = Some((modified, pool.clone()));
    Ok(pool)
}

/// An error of hyper, displayed with the causes that its own text omits.
#[derive(Debug, thiserror::Error)]
#[error("{}", error_chain(error.as_ref()))]
struct HttpClientError {
    error: BoxError,
}

fn with_causes(error: impl Into<BoxError>) -> WebTransportError {
    let error = error.into();
    WebTransportError::new(HttpClientError { error })
}
