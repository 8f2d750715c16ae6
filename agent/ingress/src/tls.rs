//! The certificates of the HTTPS port. A change affects only new connections.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

use allotment_routes::route::{ANY_HOST, wildcard_of};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsAcceptor;

use crate::{read, write};

#[derive(Debug, Default)]
pub(crate) struct CertificateStore {
    by_key: RwLock<BTreeMap<String, Arc<CertifiedKey>>>,
    /// The key of each host's certificate.
    hosts: RwLock<BTreeMap<String, String>>,
}

impl CertificateStore {
    pub(crate) fn acceptor(self: &Arc<Self>) -> Result<TlsAcceptor, rustls::Error> {
        let mut config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::<Self>::clone(self));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.ticketer = ring::Ticketer::new()?;
        Ok(Arc::new(config).into())
    }

    /// The master has checked the certificate with the same library.
    pub(crate) fn set_certificate(&self, key: &str, pem: Option<&[u8]>) {
        let parsed = pem.and_then(|pem| {
            let chain = CertificateDer::pem_slice_iter(pem)
                .collect::<Result<_, _>>()
                .ok()?;
            let key = PrivateKeyDer::from_pem_slice(pem).ok()?;
            CertifiedKey::from_der(chain, key, &ring::default_provider()).ok()
        });
        match parsed {
            Some(parsed) => write(&self.by_key).insert(key.to_owned(), Arc::new(parsed)),
            None => write(&self.by_key).remove(key),
        };
    }

    pub(crate) fn set_host(&self, host: &str, key: Option<&str>) {
        match key {
            Some(key) => write(&self.hosts).insert(host.to_owned(), key.to_owned()),
            None => write(&self.hosts).remove(host),
        };
    }
}

impl ResolvesServerCert for CertificateStore {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (hosts, by_key) = (read(&self.hosts), read(&self.by_key));
        let find = |host: &str| by_key.get(hosts.get(host)?).cloned();
        let named = hello
            .server_name()
            .and_then(|name| find(name).or_else(|| find(&wildcard_of(name)?)));
        named.or_else(|| find(ANY_HOST))
    }
}
