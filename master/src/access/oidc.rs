//! Trusted OpenID providers, the users that they identify, and login sessions.

use allotment_proto::allot::{IssuerRecord, PrincipalRecord, SessionRecord, TrustIssuer};
use allotment_security::{Caller, Denied, PrincipalKind, sealed};
use allotment_types::Timestamp;
use bytes::Bytes;

use super::AccessChangeError;
use super::change::AccessChangeOutcome;
use super::jwt::{self, OidcClaims};
use super::{ADMIN, AccessControl, GROUP, parse_grants};

/// Starts the certificate name of a session. A provider's user names need not be valid in one.
pub const SESSION: &str = "session+";
/// The table is one value of the store. Beyond this, the oldest session ends.
const SESSIONS_MAX: usize = 2000;
const SESSIONS_PER_USER_MAX: usize = 10;
const SESSION_SECONDS_MAX: u64 = 30 * 24 * 3600;
const CLOCK_SKEW_MAX: u32 = 3600;

/// Why an OpenID provider's URL was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProviderUrlError {
    #[error("the provider's URL {url:.200} is not valid; use one that starts with https://")]
    NotHttps { url: String },
}

/// Checks that a provider's URL uses HTTPS, or does not leave this machine.
///
/// # Errors
/// It does neither.
pub fn check_url(url: &str) -> Result<(), ProviderUrlError> {
    let uri: http::Uri = url.parse().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let address = host.parse::<std::net::IpAddr>();
    let is_local = host == "localhost" || address.is_ok_and(|address| address.is_loopback());
    match uri.scheme_str() {
        Some("https") => Ok(()),
        Some("http") if is_local => Ok(()),
        _ => Err(ProviderUrlError::NotHttps {
            url: url.to_owned(),
        }),
    }
}

impl AccessControl {
    /// The trusted providers.
    pub fn issuers(&self) -> &[IssuerRecord] {
        &self.table.issuers
    }

    pub(super) fn trust(
        &mut self,
        trust: TrustIssuer,
        client_secret: Option<Bytes>,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        check_url(&trust.issuer)?;
        let n_keys = jwt::check_keys(&trust.keys)?;
        let record = IssuerRecord {
            issuer: trust.issuer,
            audience: trust.audience,
            keys: trust.keys,
            options: trust.options,
            client_secret,
        };
        let (issuer, options) = (&record.issuer, jwt::options(&record));
        if record.audience.is_empty() || options.name_claim().is_empty() {
            return Err(AccessChangeError::EmptyAudienceOrClaim);
        }
        if options.clock_skew_seconds() > CLOCK_SKEW_MAX
            || !(1..=SESSION_SECONDS_MAX).contains(&options.session_seconds())
        {
            return Err(AccessChangeError::ProviderTimes {
                clock_skew: options.clock_skew_seconds(),
                session: options.session_seconds(),
            });
        }
        let done = AccessChangeOutcome::new(format!(
            "{issuer} is trusted with {n_keys} keys; users are named by the claim `{}`",
            options.name_claim()
        ));
        self.table.issuers.retain(|known| known.issuer != *issuer);
        self.table.issuers.push(record);
        Ok(done)
    }

    pub(super) fn distrust(
        &mut self,
        issuer: &str,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let before = self.table.issuers.len();
        self.table.issuers.retain(|known| known.issuer != issuer);
        if self.table.issuers.len() == before {
            return Err(AccessChangeError::ProviderNotFound {
                issuer: issuer.to_owned(),
            });
        }
        self.table
            .sessions
            .retain(|session| session.issuer != issuer);
        Ok(AccessChangeOutcome::new(format!(
            "{issuer} is no longer trusted, and its sessions have ended"
        )))
    }

    /// The user that a valid token of `issuer` names.
    ///
    /// # Errors
    /// They have no permissions here, or were removed after the token was issued.
    pub fn by_claims(&self, issuer: &IssuerRecord, claims: &OidcClaims) -> Result<Caller, Denied> {
        let name = &claims.name;
        // Users can often choose the values of other claims.
        if name == ADMIN && jwt::options(issuer).name_claim() != "sub" {
            return Err(Denied::because(format!(
                "the name {ADMIN} is reserved; use another account at the provider"
            )));
        }
        let removed = self.table.revocations.get(name);
        if removed.is_some_and(|removed| claims.issued_at.is_none_or(|at| at <= removed.at)) {
            return Err(Denied::because(format!(
                "user {name} was removed after this token was issued; get a new one"
            )));
        }
        self.provider_user(name, &claims.groups)
    }

    fn group(&self, name: &str) -> Option<&PrincipalRecord> {
        self.principal(&format!("{GROUP}:{name}"))
    }

    fn provider_user(&self, name: &str, groups: &[String]) -> Result<Caller, Denied> {
        let groups: Vec<_> = groups.iter().filter_map(|name| self.group(name)).collect();
        let principal = self.principal(name);
        let is_user =
            principal.is_none_or(|principal| principal.kind == PrincipalKind::User.as_str());
        if !is_user || principal.is_none() && groups.is_empty() {
            return Err(Denied::because(format!(
                "user {name:?} has no permissions here; an administrator can run `allot user add \
                 NAME`, or `allot user grant {GROUP}:NAME` for one of the user's groups"
            )));
        }
        let rights = principal.into_iter().chain(groups).flat_map(|p| &p.rights);
        let mut rights: Vec<String> = rights.cloned().collect();
        rights.sort_unstable();
        rights.dedup();
        Ok(Caller::new(
            PrincipalKind::User,
            name,
            parse_grants(&rights),
        ))
    }

    /// Starts a session after a login, and returns its end. `cookie` is a browser's secret.
    ///
    /// # Errors
    /// As [`Self::by_claims`].
    pub fn start_session(
        &mut self,
        (issuer, claims): (&IssuerRecord, &OidcClaims),
        (id, cookie): (&str, Option<&str>),
        now: Timestamp,
    ) -> Result<u64, Denied> {
        self.by_claims(issuer, claims)?;
        let groups = claims.groups.iter().filter(|g| self.group(g).is_some());
        let ends_at = now.as_millis() / 1000 + jwt::options(issuer).session_seconds();
        let session = SessionRecord {
            id: id.to_owned(),
            issuer: issuer.issuer.clone(),
            name: claims.name.clone(),
            groups: groups.cloned().collect(),
            ends_at,
            secret: cookie.map(|cookie| sealed::hash(cookie).into()),
        };
        let sessions = &mut self.table.sessions;
        let user_sessions = (0..sessions.len()).filter(|at| sessions[*at].name == claims.name);
        let user_sessions: Vec<usize> = user_sessions.collect();
        if user_sessions.len() >= SESSIONS_PER_USER_MAX {
            sessions.remove(user_sessions[0]);
        } else if sessions.len() >= SESSIONS_MAX {
            sessions.remove(0);
        }
        sessions.push(session);
        Ok(ends_at)
    }

    /// The user of the session with this id.
    pub(super) fn by_session(&self, id: &str) -> Result<Caller, Denied> {
        let mut sessions = self.table.sessions.iter();
        let session = sessions.find(|session| session.id == id);
        let session = session.ok_or_else(|| {
            Denied::because("your session has ended; log in again with `allot login --oidc`")
        })?;
        self.provider_user(&session.name, &session.groups)
    }

    /// The user of a browser's session.
    pub fn by_cookie(&self, cookie: &str) -> Option<Caller> {
        let hash = Some(Bytes::from(sealed::hash(cookie)));
        let session = self.table.sessions.iter().find(|s| s.secret == hash)?;
        self.by_session(&session.id).ok()
    }

    /// Ends the sessions that have expired, and the one with this cookie. Returns whether any ended.
    pub fn end_sessions(&mut self, cookie: Option<&str>, now: Timestamp) -> bool {
        let hash = cookie.map(|cookie| Bytes::from(sealed::hash(cookie)));
        let before = self.table.sessions.len();
        self.table.sessions.retain(|session| {
            session.ends_at > now.as_millis() / 1000 && (hash.is_none() || session.secret != hash)
        });
        self.table.sessions.len() < before
    }
}
