//! The certificate authority (CA) of a cluster.
//!
//! Keys are P-256. The library's default is P-384, whose handshakes cost twenty times as much.
//! Certificates are backdated by an hour, for machines whose clock is behind.

use std::net::IpAddr;
use std::time::Duration;

use allotment_types::Timestamp;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    SerialNumber, SignatureAlgorithm,
};
use ring::digest;
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::CertificateDer;
use time::OffsetDateTime;

use crate::identity::Identity;

/// The validity of a CA certificate: longer than a cluster lives.
const ROOT_LIFE: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// The validity of every other certificate. It is renewed after half of this time.
pub const LEAF_LIFE: Duration = Duration::from_secs(90 * 24 * 3600);
/// How far a clock may be behind.
const BACKDATED: Duration = Duration::from_secs(3600);
/// The length of an uncompressed P-256 point.
const PUBLIC_KEY_LEN: usize = 65;

/// An error in signing or parsing a certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AuthorityError(String);

impl From<rcgen::Error> for AuthorityError {
    fn from(error: rcgen::Error) -> Self {
        Self(format!("cannot create a certificate: {error}"))
    }
}

/// The CA that signs the certificates of a cluster.
#[derive(Debug)]
pub struct Authority {
    id: String,
    certificate: CertificateDer<'static>,
    key: KeyPair,
}

/// The subject of a certificate.
#[derive(Debug, Clone)]
pub struct Leaf<'a> {
    /// The subject's public key, from [`crate::credentials::Key::public`].
    pub public_key: &'a [u8],
    /// The subject's identity.
    pub identity: &'a Identity,
    /// The host names and addresses at which the subject serves, for clients that do not check
    /// identities.
    pub hosts: &'a [String],
}

struct LeafPublicKey<'a>(&'a [u8]);

impl PublicKeyData for LeafPublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl Authority {
    /// Creates a new CA.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn make(now: Timestamp) -> Result<Self, AuthorityError> {
        let id = random_hex(8)?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params(&id, &key, now)?.self_signed(&key)?.der().clone();
        Ok(Self {
            id,
            certificate,
            key,
        })
    }

    /// Loads a persisted CA from its [`Self::id`], its [`Self::certificate`] and its [`Self::key`].
    ///
    /// # Errors
    /// The key is invalid.
    pub fn open(id: &str, certificate: &[u8], key: &[u8]) -> Result<Self, AuthorityError> {
        let key = KeyPair::try_from(key)?;
        Ok(Self {
            id: id.to_owned(),
            certificate: CertificateDer::from(certificate.to_vec()),
            key,
        })
    }

    /// The id that distinguishes it from other CAs.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The root certificate that all components trust.
    pub fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Its private key, in PKCS #8.
    pub fn key(&self) -> &[u8] {
        self.key.serialized_der()
    }

    fn issuer(&self, now: Timestamp) -> Result<Issuer<'static, &KeyPair>, AuthorityError> {
        Ok(Issuer::new(params(&self.id, &self.key, now)?, &self.key))
    }

    /// Signs a certificate that is valid from `now` for `lifetime`.
    ///
    /// # Errors
    /// The public key or a host is invalid.
    pub fn sign(
        &self,
        leaf: &Leaf<'_>,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        if leaf.public_key.len() != PUBLIC_KEY_LEN || leaf.public_key[0] != 4 {
            let problem = "the public key is not an uncompressed P-256 point";
            return Err(AuthorityError(problem.to_owned()));
        }
        let mut names = vec![SanType::URI(Ia5String::try_from(leaf.identity.to_uri())?)];
        for host in leaf.hosts {
            let host = host.trim_start_matches('[').trim_end_matches(']');
            names.push(match host.parse::<IpAddr>() {
                Ok(address) => SanType::IpAddress(address),
                Err(_) => SanType::DnsName(Ia5String::try_from(host)?),
            });
        }
        let mut params = CertificateParams::default();
        params.subject_alt_names = names;
        params.distinguished_name = DistinguishedName::new();
        let common_name = leaf.identity.to_string();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime)?;
        let signed = params.signed_by(&LeafPublicKey(leaf.public_key), &self.issuer(now)?)?;
        Ok(signed.der().clone())
    }

    /// Signs a certificate for a web server's host name or address. It has no identity and no client
    /// usage, so no member of the cluster accepts it as another.
    ///
    /// # Errors
    /// The host is not ASCII, or the key cannot sign.
    pub fn sign_for_host(
        &self,
        public_key: &[u8],
        host: &str,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let mut params = CertificateParams::new([host.to_owned()])?;
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, "Allotment ingress");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, now, lifetime)?;
        let signed = params.signed_by(&LeafPublicKey(public_key), &self.issuer(now)?)?;
        Ok(signed.der().clone())
    }

    /// A certificate signing request for this CA, in PEM (RFC 2986), for an external CA to sign.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn request(&self) -> Result<String, AuthorityError> {
        let request = ca_params(&self.id, &self.key).serialize_request(&self.key)?;
        Ok(request.pem()?)
    }

    /// Checks that the first certificate of `chain` certifies this CA, and that each further one
    /// signs the one before it.
    ///
    /// # Errors
    /// A description of the problem with the chain.
    pub fn is_certified_by(
        &self,
        chain: &[CertificateDer<'_>],
        now: Timestamp,
    ) -> Result<(), AuthorityError> {
        let invalid = |problem: &str| AuthorityError(format!("the certificate {problem}"));
        let (first, others) = chain.split_first().ok_or_else(|| invalid("is missing"))?;
        let own_fingerprint = crate::verify::fingerprint(&self.certificate);
        if crate::verify::fingerprint(first) != own_fingerprint {
            return Err(invalid(
                "is not for this CA's key; have your CA sign the request that `allot ca request` \
                 prints",
            ));
        }
        let top = others.last().unwrap_or(first);
        let probe = Identity {
            cluster: "probe".to_owned(),
            kind: crate::PrincipalKind::User,
            name: "probe".to_owned(),
        };
        let leaf = Leaf {
            public_key: self.key.public_key_raw(),
            identity: &probe,
            hosts: &[],
        };
        let signed = self.sign(&leaf, now, LEAF_LIFE)?;
        crate::verify::verify_chain(&signed, chain, top, now).map_err(|error| {
            invalid(&format!(
                "does not let this CA sign certificates ({error}); it must be a CA certificate \
                 (CA:TRUE), keep the name in the request, be valid today, and be followed by its \
                 chain in order"
            ))
        })
    }

    /// Cross-signs the next CA, so that a peer that trusts only this one also accepts the next
    /// one's certificates.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn vouch_for(
        &self,
        next: &Self,
        now: Timestamp,
    ) -> Result<CertificateDer<'static>, AuthorityError> {
        let params = params(&next.id, &next.key, now)?;
        let signed = params.signed_by(&next.key, &self.issuer(now)?)?;
        Ok(signed.der().clone())
    }
}

fn params(id: &str, key: &KeyPair, now: Timestamp) -> Result<CertificateParams, AuthorityError> {
    let mut params = ca_params(id, key);
    set_validity(&mut params, now, ROOT_LIFE)?;
    Ok(params)
}

fn ca_params(id: &str, key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    // The key identifier is computed as other CAs do, because clients compare it if one of them
    // signs this CA.
    let hash = digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, key.public_key_raw());
    params.key_identifier_method = KeyIdMethod::PreSpecified(hash.as_ref().to_vec());
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, format!("Allotment authority {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Sets the validity period and a random serial number. The library would derive the serial from
/// the key, which a renewal may keep.
fn set_validity(
    params: &mut CertificateParams,
    now: Timestamp,
    lifetime: Duration,
) -> Result<(), AuthorityError> {
    let mut serial = [0; 16];
    fill_random(&mut serial)?;
    // Keeps the number positive and at its full length.
    serial[0] = serial[0] & 0x3f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let time_value = |time_value: Timestamp| {
        let seconds = i64::try_from(time_value.as_millis() / 1000).unwrap_or(i64::MAX);
        OffsetDateTime::from_unix_timestamp(seconds)
            .map_err(|error| AuthorityError(format!("this machine's clock is wrong: {error}")))
    };
    params.not_before = time_value(now - BACKDATED)?;
    params.not_after = time_value(now + lifetime)?;
    Ok(())
}

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), AuthorityError> {
    let filled = SystemRandom::new().fill(bytes);
    filled.map_err(|_| AuthorityError("the system's random number generator failed".to_owned()))
}

/// Returns this many random bytes as hexadecimal digits.
///
/// # Errors
/// The system's random number generator fails.
pub fn random_hex(bytes: usize) -> Result<String, AuthorityError> {
    let mut random = vec![0; bytes];
    fill_random(&mut random)?;
    Ok(hex(&random))
}

/// Encodes bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _infallible = write!(text, "{byte:02x}");
        text
    })
}
