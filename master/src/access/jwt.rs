//! Validates the tokens of OpenID providers (RFC 7519).
//!
//! `jsonwebtoken` checks the signature, issuer and audience. The times are checked here, because it
//! would read the system clock.

use allotment_proto::allot::{IssuerOptions, IssuerRecord};
use allotment_types::Timestamp;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation, dangerous};
use serde_json::Value;

/// The longest token: some providers list dozens of groups.
const TOKEN_MAX: usize = 16 * 1024;
/// The largest key set.
pub const KEYS_MAX: usize = 64 * 1024;
/// The longest user name.
const NAME_MAX: usize = 256;
/// The audience of WLCG tokens that are meant for every service.
const ANY_AUDIENCE: &str = "https://wlcg.cern.ch/jwt/v1/any";

/// Why a JSON Web Key Set was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeySetError {
    #[error(
        "the key set has no RSA, EC or Ed25519 public key, or exceeds {KEYS_MAX} bytes; use the \
         JSON at the provider's jwks_uri"
    )]
    Unusable,
}

/// The claims of a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OidcClaims {
    /// The value of the provider's name claim.
    pub name: String,
    /// From `groups` and `wlcg.groups`, without leading slashes.
    pub groups: Vec<String>,
    /// When it was issued (`iat`, else `nbf`), in seconds since the Unix epoch.
    pub issued_at: Option<u64>,
}

/// The purpose of a token, which decides its audience.
#[derive(Debug, Clone, Copy)]
pub enum OidcTokenPurpose<'a> {
    /// It came in an `Authorization` header.
    Bearer,
    /// It is the ID token of a login, which sent this nonce.
    Login(Option<&'a str>),
}

/// Why a token is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OidcTokenError {
    /// The provider may have rotated its keys.
    #[error("the OIDC token is not signed with a known key of its provider; get a new one")]
    Signature,
    /// Any other reason, as a predicate.
    #[error("the OIDC token {0}; get a new one")]
    Other(String),
}

fn invalid(reason: impl Into<String>) -> OidcTokenError {
    OidcTokenError::Other(reason.into())
}

/// A provider's options, with defaults for those that older versions stored none of.
pub fn options(issuer: &IssuerRecord) -> &IssuerOptions {
    static DEFAULTS: std::sync::LazyLock<IssuerOptions> =
        std::sync::LazyLock::new(IssuerOptions::default);
    issuer.options.as_ref().unwrap_or(&DEFAULTS)
}

/// The trusted provider that a token claims to be from. The token is not validated.
///
/// # Errors
/// It is malformed, or from another provider.
pub fn issuer_of<'a>(
    token: &str,
    issuers: &'a [IssuerRecord],
) -> Result<&'a IssuerRecord, OidcTokenError> {
    if token.len() > TOKEN_MAX {
        return Err(invalid(format!("is longer than {TOKEN_MAX} bytes")));
    }
    let claims: Value =
        dangerous::insecure_decode_claims(token).map_err(|_| invalid("is malformed"))?;
    let issuer = claims["iss"].as_str().unwrap_or_default();
    let known = issuers.iter().find(|known| known.issuer == issuer);
    known.ok_or_else(|| {
        invalid(format!(
            "is from {issuer:.200}, which is not a trusted provider"
        ))
    })
}

/// Validates a token against a provider and its current `keys`.
///
/// # Errors
/// The token is malformed, or its signature, audience, times, nonce or user name is invalid.
pub fn validate(
    token: &str,
    (issuer, keys): (&IssuerRecord, &str),
    purpose: OidcTokenPurpose<'_>,
    now: Timestamp,
) -> Result<OidcClaims, OidcTokenError> {
    let options = options(issuer);
    let mut audiences = vec![issuer.audience.as_str()];
    match purpose {
        OidcTokenPurpose::Bearer => {
            audiences.extend(options.any_audience().then_some(ANY_AUDIENCE))
        }
        OidcTokenPurpose::Login(_) => audiences = vec![options.client_id()],
    }
    let claims = verified(token, (&issuer.issuer, keys), &audiences)?;
    check_times(&claims, options.clock_skew_seconds(), now)?;
    if let OidcTokenPurpose::Login(Some(nonce)) = purpose
        && claims["nonce"] != nonce
    {
        return Err(invalid("belongs to another login"));
    }
    let claim = options.name_claim();
    if claim == "email" && claims["email_verified"] == false {
        return Err(invalid("has an unverified email address"));
    }
    let name = claims[claim]
        .as_str()
        .filter(|name| (1..=NAME_MAX).contains(&name.len()) && !name.contains(char::is_control));
    let name = name.ok_or_else(|| invalid(format!("has no valid claim `{claim}`")))?;
    let lists = ["groups", "wlcg.groups"].map(|claim| claims[claim].as_array());
    let groups = lists.into_iter().flatten().flatten();
    let groups =
        groups.filter_map(|group| Some(group.as_str()?.trim_start_matches('/').to_owned()));
    Ok(OidcClaims {
        name: name.to_owned(),
        groups: groups.collect(),
        issued_at: claims["iat"].as_u64().or_else(|| claims["nbf"].as_u64()),
    })
}

fn verified(
    token: &str,
    (issuer, keys): (&str, &str),
    audiences: &[&str],
) -> Result<Value, OidcTokenError> {
    super::signatures::install();
    let header = jsonwebtoken::decode_header(token).map_err(|_| invalid("is malformed"))?;
    let mut validation = Validation::new(header.alg);
    validation.set_issuer(&[issuer]);
    validation.set_audience(audiences);
    validation.set_required_spec_claims(&["iss", "aud"]);
    validation.validate_exp = false;
    let candidates = public_keys(keys).into_iter().filter(|(id, key)| {
        key.family() == header.alg.family() && (header.kid.is_none() || *id == header.kid)
    });
    for (_, key) in candidates {
        match jsonwebtoken::decode(token, &key, &validation).map_err(|error| error.into_kind()) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(ErrorKind::InvalidSignature) => {}
            Err(ErrorKind::InvalidAudience | ErrorKind::MissingRequiredClaim(_)) => {
                return Err(invalid(format!("is not for the audience {}", audiences[0])));
            }
            Err(_) => return Err(invalid("is malformed")),
        }
    }
    Err(OidcTokenError::Signature)
}

fn check_times(claims: &Value, skew: u32, now: Timestamp) -> Result<(), OidcTokenError> {
    let (seconds, skew) = (now.as_secs_f64(), f64::from(skew));
    let time = |name: &str| claims[name].as_f64();
    let expires = time("exp").ok_or_else(|| invalid("has no expiry time"))?;
    if expires + skew <= seconds {
        return Err(invalid(format!("expired {:.0} s ago", seconds - expires)));
    }
    let mut starts = ["nbf", "iat"].into_iter().filter_map(time);
    match starts.find(|start| *start > seconds + skew) {
        Some(start) => Err(invalid(format!(
            "is not valid for another {:.0} s, so the master's or the provider's clock is wrong",
            start - seconds
        ))),
        None => Ok(()),
    }
}

/// The signing keys of a JSON Web Key Set, with their ids. Keys of unknown types are skipped.
fn public_keys(set: &str) -> Vec<(Option<String>, DecodingKey)> {
    let set: Value = serde_json::from_str(set).unwrap_or_default();
    let keys = set["keys"].as_array().into_iter().flatten();
    keys.filter_map(|key| {
        let jwk: Jwk = serde_json::from_value(key.clone()).ok()?;
        let key = DecodingKey::from_jwk(&jwk).ok()?;
        let signs = key.family() != AlgorithmFamily::Hmac
            && jwk.common.public_key_use != Some(PublicKeyUse::Encryption);
        signs.then_some((jwk.common.key_id, key))
    })
    .collect()
}

/// The number of usable keys in a JSON Web Key Set.
///
/// # Errors
/// There are none, or the set is too large.
pub fn check_keys(text: &str) -> Result<usize, KeySetError> {
    let usable = public_keys(text).len();
    if text.len() > KEYS_MAX || usable == 0 {
        return Err(KeySetError::Unusable);
    }
    Ok(usable)
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{OidcClaims as Claims, OidcTokenError as Invalid, OidcTokenPurpose as Purpose};
