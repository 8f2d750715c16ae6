//! AWS Signature Version 4 in the `Authorization` header: signing and verification.
//!
//! A server first reads the [`Signature`], then obtains the [`signing_key`] of its scope, and at last
//! calls [`Signature::verify`] with the body. Presigned URLs and unsigned or chunked payloads are
//! rejected.

mod canonical;
#[cfg(test)]
mod tests;

use std::time::Duration;

use allotment_types::Timestamp;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use ring::hmac;

use crate::authority::hex;
use crate::sealed;
use canonical::sha256;

/// The scheme in `Authorization`.
pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The services of Lambda's API, whose signing keys the masters give out.
pub const SERVICES: [&str; 2] = ["lambda", "logs"];
/// The service of API Gateway's clients. The masters give out its signing keys too.
pub const GATEWAY_SERVICE: &str = "execute-api";
/// How far a request's time may be from the server's.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(15 * 60);

/// The prefix of the error for an unknown or revoked key. The three texts are AWS's, and clients
/// match them.
pub const UNKNOWN_KEY: &str = "The security token included in the request is invalid";
/// The prefix of the error for a signature that is wrong, malformed or of an unsupported kind.
pub const MISMATCH: &str = "The request signature we calculated does not match";
/// The prefix of the error for a request whose time is too far from the server's.
pub const EXPIRED: &str = "Signature expired";

const DATE: &str = "x-amz-date";
const CONTENT_SHA256: &str = "x-amz-content-sha256";
const SESSION_TOKEN: &str = "x-amz-security-token";
/// The longest key id, region or service, in bytes.
const PART_LEN_MAX: usize = 128;
/// Headers that HTTP libraries and proxies change.
const UNSIGNED: [HeaderName; 6] = [
    header::AUTHORIZATION,
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::EXPECT,
    header::TRANSFER_ENCODING,
    header::USER_AGENT,
];

/// The credentials of a client.
#[derive(Clone, PartialEq, Eq)]
pub struct AccessKey {
    /// `AWS_ACCESS_KEY_ID`.
    pub id: String,
    /// `AWS_SECRET_ACCESS_KEY`.
    pub secret: String,
    /// `AWS_SESSION_TOKEN`, for temporary credentials.
    pub session_token: Option<String>,
}

impl std::fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AccessKey({})", self.id)
    }
}

/// The scope for which one signing key is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scope<'a> {
    /// `YYYYMMDD` in UTC.
    pub date: &'a str,
    /// Any region name.
    pub region: &'a str,
    /// Such as `lambda` or `s3`.
    pub service: &'a str,
}

impl Scope<'_> {
    /// Whether the date is that of yesterday, today or tomorrow.
    pub fn is_current(&self, now: Timestamp) -> bool {
        const DAY: u64 = 24 * 3600;
        let now = now.as_millis() / 1000;
        let days = [now.saturating_sub(DAY), now, now + DAY];
        days.iter()
            .any(|day| date_of(&format_amz_date(*day)) == self.date)
    }
}

impl std::fmt::Display for Scope<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{}/{}/{}/aws4_request",
            self.date, self.region, self.service
        )
    }
}

/// The reason why a signed request is rejected. It starts with [`MISMATCH`] or [`EXPIRED`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Rejected(String);

fn mismatch(reason: impl std::fmt::Display) -> Rejected {
    Rejected(format!("{MISMATCH} the signature you provided: {reason}"))
}

/// Seconds since the Unix epoch as `YYYYMMDDTHHMMSSZ`, which sorts like the time.
fn format_amz_date(seconds: u64) -> String {
    Timestamp::from_secs(seconds).utc().replace(['-', ':'], "")
}

fn date_of(time: &str) -> &str {
    time.get(..8).unwrap_or_default()
}

fn is_amz_date(text: &str) -> bool {
    let digit_or_same = |byte: u8| if byte.is_ascii_digit() { b'0' } else { byte };
    text.bytes().map(digit_or_same).eq(*b"00000000T000000Z")
}

fn mac(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

/// The key that signs within `scope`. It does not reveal `secret`.
pub fn signing_key(secret: &str, scope: Scope<'_>) -> Vec<u8> {
    let parts = [scope.date, scope.region, scope.service, "aws4_request"];
    let initial_key = format!("AWS4{secret}").into_bytes();
    (parts.iter()).fold(initial_key, |key, part| mac(&key, part).as_ref().to_vec())
}

fn signature(key: &[u8], time: &str, scope: Scope<'_>, canonical_request: &[u8]) -> String {
    let hash = sha256(canonical_request);
    hex(mac(key, &format!("{ALGORITHM}\n{time}\n{scope}\n{hash}")).as_ref())
}

/// Signs a request whose URI is absolute and percent-encoded.
///
/// Adds `Host` unless it is set, `x-amz-date`, `x-amz-content-sha256`, the session token and
/// `Authorization`. A value with control characters cannot be a header and is left out, so the
/// server rejects the request.
pub fn sign(
    head: &mut Parts,
    body: &[u8],
    key: &AccessKey,
    region: &str,
    service: &str,
    now: Timestamp,
) {
    let set = |headers: &mut HeaderMap, name: &'static str, value: &str| {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    };
    let (time, body_hash) = (format_amz_date(now.as_millis() / 1000), sha256(body));
    if let Some(host) = canonical::host(&head.uri)
        && !head.headers.contains_key(header::HOST)
    {
        set(&mut head.headers, "host", host);
    }
    set(&mut head.headers, DATE, &time);
    set(&mut head.headers, CONTENT_SHA256, &body_hash);
    if let Some(token) = &key.session_token {
        set(&mut head.headers, SESSION_TOKEN, token);
    }
    let names = head.headers.keys().filter(|name| !UNSIGNED.contains(name));
    let mut names: Vec<&str> = names.map(HeaderName::as_str).collect();
    names.sort_unstable();
    let names = names.join(";");
    let scope = Scope {
        date: date_of(&time),
        region,
        service,
    };
    let request = canonical::CanonicalRequest {
        method: &head.method,
        uri: &head.uri,
        headers: &head.headers,
        signed_headers: &names,
        service,
        body_hash: &body_hash,
    };
    let canonical = request.with_query(&canonical::query(&head.uri));
    let signature = signature(&signing_key(&key.secret, scope), &time, scope, &canonical);
    let authorization = format!(
        "{ALGORITHM} Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
        key.id
    );
    set(&mut head.headers, "authorization", &authorization);
}

/// Whether a request carries a signature, in `Authorization` or in its URL.
pub fn is_signed(head: &Parts) -> bool {
    match head.headers.get(header::AUTHORIZATION) {
        Some(value) => value.as_bytes().starts_with(ALGORITHM.as_bytes()),
        None => {
            let mut pairs = head.uri.query().unwrap_or_default().split('&');
            pairs.any(|pair| pair.split_once('=') == Some(("X-Amz-Algorithm", ALGORITHM)))
        }
    }
}

/// A well-formed and recent signature, which has not been verified yet.
#[derive(Debug, Clone, Copy)]
pub struct Signature<'a> {
    /// The id of the access key.
    pub key_id: &'a str,
    /// Selects the signing key.
    pub scope: Scope<'a>,
    time: &'a str,
    signed_headers: &'a str,
    value: &'a str,
    headers: &'a HeaderMap,
}

impl<'a> Signature<'a> {
    /// Reads the signature of a request that [`is_signed`].
    ///
    /// # Errors
    /// It is malformed, of an unsupported kind, or further than [`CLOCK_SKEW_MAX`] from `now`.
    pub fn read(headers: &'a HeaderMap, now: Timestamp) -> Result<Self, Rejected> {
        let text = |name: &str| headers.get(name)?.to_str().ok();
        if !headers.contains_key(header::AUTHORIZATION) {
            return Err(mismatch(
                "presigned URLs are not supported; sign the request's `Authorization` header",
            ));
        }
        if let Some(kind) = text(CONTENT_SHA256)
            && (kind == "UNSIGNED-PAYLOAD" || kind.starts_with("STREAMING-"))
        {
            return Err(mismatch(format_args!(
                "{kind:.60} is not supported; sign the SHA-256 hash of the whole body"
            )));
        }
        let time = text(DATE).filter(|time| is_amz_date(time)).ok_or_else(|| {
            mismatch("`x-amz-date` is missing or invalid; send it as YYYYMMDDTHHMMSSZ")
        })?;
        let parsed = text("authorization").and_then(|value| Self::parse(value, time, headers));
        let signature = parsed.ok_or_else(|| {
            mismatch(format_args!(
                "`Authorization` is malformed; send `{ALGORITHM} \
                 Credential=KEY/DATE/REGION/SERVICE/aws4_request, SignedHeaders=..., Signature=...`"
            ))
        })?;
        signature.check(now).map(|()| signature)
    }

    fn parse(authorization: &'a str, time: &'a str, headers: &'a HeaderMap) -> Option<Self> {
        let fields = authorization.strip_prefix(ALGORITHM)?.strip_prefix(' ')?;
        let field = |name| {
            fields
                .split(',')
                .find_map(|field| field.trim().strip_prefix(name))
        };
        let mut parts = field("Credential=")?
            .strip_suffix("/aws4_request")?
            .splitn(4, '/');
        let mut part = || parts.next().filter(|part| part.len() <= PART_LEN_MAX);
        Some(Self {
            key_id: part()?,
            scope: Scope {
                date: part()?,
                region: part()?,
                service: part()?,
            },
            time,
            signed_headers: field("SignedHeaders=")?,
            value: field("Signature=")?,
            headers,
        })
    }

    fn check(&self, now: Timestamp) -> Result<(), Rejected> {
        let names = self.signed_headers.split(';');
        if !names.clone().is_sorted_by(|a, b| a < b) {
            return Err(mismatch(
                "`SignedHeaders` is invalid; list each header once, in order",
            ));
        }
        for required in ["host", DATE] {
            if !names.clone().any(|name| name == required) {
                return Err(mismatch(format_args!(
                    "the header `{required}` is not signed; add it to `SignedHeaders`"
                )));
            }
        }
        if self.scope.date != date_of(self.time) {
            return Err(mismatch(format_args!(
                "the date in `Credential` is {:?}; use the date of `x-amz-date`, {}",
                self.scope.date, self.time
            )));
        }
        let (now, skew) = (now.as_millis() / 1000, CLOCK_SKEW_MAX.as_secs());
        if !(&*format_amz_date(now.saturating_sub(skew))..=&*format_amz_date(now + skew))
            .contains(&self.time)
        {
            return Err(Rejected(format!(
                "{EXPIRED}: the request's time {} is more than 15 minutes from the server's time \
                 {}; correct the clock",
                self.time,
                format_amz_date(now)
            )));
        }
        Ok(())
    }

    /// Verifies it with the signing key of its scope. `uri` is the URI as the client sent it.
    ///
    /// # Errors
    /// It was made with another secret or for another request.
    pub fn verify(
        &self,
        signing_key: &[u8],
        method: &Method,
        uri: &Uri,
        body: &[u8],
    ) -> Result<(), Rejected> {
        let request = canonical::CanonicalRequest {
            method,
            uri,
            headers: self.headers,
            signed_headers: self.signed_headers,
            service: self.scope.service,
            body_hash: &sha256(body),
        };
        let presented_hash = sealed::hash(self.value);
        let matches = |query: &str| {
            let canonical = request.with_query(query);
            sealed::is_of(
                &signature(signing_key, self.time, self.scope, &canonical),
                &presented_hash,
            )
        };
        // botocore signs the query of a ready-made URL without encoding it again.
        if matches(&canonical::query(uri)) || matches(&canonical::query_as_sent(uri)) {
            return Ok(());
        }
        Err(mismatch(format_args!(
            "check the secret of the access key {}, and that no proxy changes the request's host, \
             path or body",
            self.key_id
        )))
    }
}
