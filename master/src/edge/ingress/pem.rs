//! Certificates with their keys, in PEM: reading users', and issuing the cluster's.

use std::time::Duration;

use allotment_security::Authority;
use allotment_security::authority::{AuthorityError, LEAF_LIFE};
use allotment_security::credentials::{Key, Material};
use allotment_types::Timestamp;
use bytes::Bytes;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use webpki::EndEntityCert;

use super::super::health_metrics::expiry_secs;

/// Why a text is not a usable certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum CertificateError {
    #[error(
        "it has no certificate in PEM; store the chain and the key together: `cat fullchain.pem key.pem`"
    )]
    NoCertificate,
    #[error(
        "it has no unencrypted private key in PEM; store the chain and the key together: `cat fullchain.pem key.pem`"
    )]
    NoKey,
    #[error(
        "its key does not fit its first certificate ({0}); put the server's certificate first, with its own RSA, ECDSA or Ed25519 key"
    )]
    Mismatch(String),
    #[error("{0}")]
    Unavailable(String),
}

/// A chain with its key.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct HeldCertificate {
    pub(super) pem: Bytes,
    pub(super) leaf: CertificateDer<'static>,
    pub(super) expires_at: Timestamp,
}

impl std::fmt::Debug for HeldCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "HeldCertificate(until {})", self.expires_at.utc())
    }
}

impl HeldCertificate {
    /// Reads PEM as editors and `cat` leave it: with a byte order mark, indentation, or no line break
    /// between two files.
    pub(super) fn read(text: Bytes) -> Result<Self, CertificateError> {
        let text = String::from_utf8_lossy(&text)
            .replace('\u{feff}', "")
            .replace("-----BEGIN", "\n-----BEGIN");
        let pem = Bytes::from(Vec::from_iter(text.lines().map(str::trim)).join("\n") + "\n");
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let chain = chain.map_err(|_| CertificateError::NoCertificate)?;
        let leaf = chain
            .first()
            .cloned()
            .ok_or(CertificateError::NoCertificate)?;
        let expires_at = expiry_secs(&leaf)
            .map(Timestamp::from_secs)
            .ok_or(CertificateError::NoCertificate)?;
        let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| CertificateError::NoKey)?;
        CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider())
            .map_err(|error| CertificateError::Mismatch(error.to_string()))?;
        Ok(Self {
            pem,
            leaf,
            expires_at,
        })
    }

    /// Issues a server certificate, with the CA's `intermediates`.
    pub(super) fn issue(
        (authority, intermediates): (&Authority, &[Bytes]),
        host: &str,
        now: Timestamp,
    ) -> Result<Self, CertificateError> {
        let unavailable =
            |error: &dyn std::error::Error| CertificateError::Unavailable(error.to_string());
        let key = Key::make().map_err(|error| unavailable(&error))?;
        let signed: Result<_, AuthorityError> =
            authority.sign_for_host(key.public(), host, now, LEAF_LIFE);
        let leaf = signed.map_err(|error| unavailable(&error))?;
        let others = intermediates.iter().map(|der| der.to_vec().into());
        let material = Material {
            key: key.into_private(),
            chain: std::iter::once(leaf.clone()).chain(others).collect(),
            ..Material::default()
        };
        Ok(Self {
            pem: material.to_pem().into(),
            leaf,
            expires_at: now + LEAF_LIFE,
        })
    }

    /// Whether browsers accept it for a host, or for the names of a wildcard.
    pub(super) fn covers(&self, host: &str) -> bool {
        let name = ServerName::try_from(host.replacen("*.", "any-name-below.", 1));
        let leaf = EndEntityCert::try_from(&self.leaf);
        matches!((name, leaf), (Ok(name), Ok(leaf)) if leaf.verify_is_valid_for_subject_name(&name).is_ok())
    }

    /// When two thirds of its life have passed, as Let's Encrypt recommends.
    pub(super) fn renew_at(&self, issued_at: Timestamp) -> Timestamp {
        issued_at + (self.expires_at.since(issued_at) * 2 / 3).max(Duration::from_secs(1))
    }
}
