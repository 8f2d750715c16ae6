//! Access control: the table of principals and permissions in the registry, and all changes to it.
//!
//! - this file: authenticates callers by their credentials. [`change`]: changes by operators.
//! - [`rotation`]: the holders of certificates of an old CA.
//! - [`oidc`]: OpenID providers and login sessions. [`jwt`], `signatures`: their tokens.
//! - `teams`: teams and their members. `machines`: the agents of pools.
//! - [`keys`]: access keys for AWS clients.
//!
//! This module is pure: random numbers, the time and password verification come from the caller.
//! The table is one value of the store, in a namespace that frameworks cannot access, so that
//! masters of earlier versions replicate it too.

pub mod change;
mod error;
pub mod jwt;
pub mod keys;
mod machines;
pub mod oidc;
pub mod rotation;
mod signatures;
mod teams;

use std::collections::BTreeSet;

use allotment_proto::allot::{AccessTable, AuthorityRecord, PrincipalRecord, TokenRecord};
use allotment_security::authority::hex;
use allotment_security::identity::{certificate_name, split_generation};
use allotment_security::rights::{ANONYMOUS, Scope};
use allotment_security::{Caller, Denied, Grant, Identity, PrincipalKind, Right, sealed};
use allotment_types::Timestamp;
use bytes::Bytes;
use prost::Message as _;

pub use error::AccessChangeError;

/// The store namespace of the table.
pub const NAMESPACE: &str = "allotment/access";
/// The store namespace of secrets.
pub const SECRETS_NAMESPACE: &str = "allotment/secrets";
/// The table's key.
pub const KEY: &str = "table";
/// The built-in administrator. Every master keeps this user's certificate in its data directory,
/// since read access to that directory gives full control anyway.
pub const ADMIN: &str = "admin";

/// The principal kind of an OpenID provider's group, and the prefix of its name.
pub const GROUP: &str = "group";

/// The maximum number of owned namespaces.
const NAMESPACES_MAX: usize = 1000;

/// The access table. If it is empty, the cluster is not secured and every caller has full access.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct AccessControl {
    table: AccessTable,
}

fn all_permissions() -> Vec<Grant> {
    vec![
        Grant::Do(Right::Administer, Scope::Cluster),
        Grant::RunAs("*".to_owned()),
    ]
}

fn parse_grants(rights: &[String]) -> Vec<Grant> {
    // Only permissions that parsed successfully are ever stored.
    rights
        .iter()
        .filter_map(|right| right.parse().ok())
        .collect()
}

impl AccessControl {
    /// Decodes the table from its stored form.
    ///
    /// # Errors
    /// The value is corrupt, or a later version wrote something that this one cannot read.
    pub fn decode(value: Bytes) -> Result<Self, prost::DecodeError> {
        let table = AccessTable::decode(value)?;
        Ok(Self { table })
    }

    /// Encodes the table for the store.
    pub fn encode(&self) -> Bytes {
        self.table.encode_to_vec().into()
    }

    /// The initial table of a cluster that gets a CA. The user [`ADMIN`] has all permissions, and
    /// with `allow_anonymous` so do unauthenticated callers.
    pub fn with_first_ca(authority: AuthorityRecord, allow_anonymous: bool) -> Self {
        let made_at = authority.made_at;
        let permissions: Vec<String> = all_permissions().iter().map(ToString::to_string).collect();
        let principal = |name: &str, kind: &str, rights| PrincipalRecord {
            name: name.to_owned(),
            kind: kind.to_owned(),
            rights,
            made_at,
            ..PrincipalRecord::default()
        };
        let anonymous = if allow_anonymous {
            permissions.clone()
        } else {
            Vec::new()
        };
        let principals = vec![
            principal(ANONYMOUS, ANONYMOUS, anonymous),
            principal(ADMIN, PrincipalKind::User.as_str(), permissions),
        ];
        Self {
            table: AccessTable {
                authorities: vec![authority],
                principals,
                ..AccessTable::default()
            },
        }
    }

    /// Whether permissions are enforced.
    pub fn is_secured(&self) -> bool {
        !self.table.authorities.is_empty()
    }

    /// Whether unauthenticated callers still have full access.
    pub fn allows_anonymous_admin(&self) -> bool {
        !self.is_secured()
            || self
                .anonymous()
                .can(Right::Administer, allotment_security::Object::Cluster)
    }

    /// The trusted CAs, starting with the one that signs.
    pub fn authorities(&self) -> &[AuthorityRecord] {
        &self.table.authorities
    }

    /// The intermediate certificates that chain a certificate of the signing CA to the other CAs,
    /// and to any external CA that signed them.
    pub fn intermediates(&self) -> Vec<Bytes> {
        let authorities = self.table.authorities.iter();
        let others = authorities.flat_map(|a| a.vouched.iter().chain(&a.certified));
        others.cloned().collect()
    }

    /// The caller for unauthenticated requests.
    pub fn anonymous(&self) -> Caller {
        if !self.is_secured() {
            return Caller::anybody();
        }
        let found = self.principal(ANONYMOUS);
        Caller::anonymous(
            found
                .map(|found| parse_grants(&found.rights))
                .unwrap_or_default(),
        )
    }

    fn principal(&self, name: &str) -> Option<&PrincipalRecord> {
        let mut principals = self.table.principals.iter();
        principals.find(|principal| principal.name == name)
    }

    /// The caller identified by a valid certificate.
    ///
    /// # Errors
    /// The principal has since been removed.
    pub fn by_certificate(&self, identity: &Identity) -> Result<Caller, Denied> {
        if let (PrincipalKind::User, Some(id)) =
            (identity.kind, identity.name.strip_prefix(oidc::SESSION))
        {
            return self.by_session(id);
        }
        let (name, generation) = split_generation(&identity.name);
        let removed = || {
            Denied::because(format!(
                "{identity} was removed from the cluster, which revoked these credentials; ask an \
                 administrator for a new token (`allot {} add`)",
                match identity.kind {
                    PrincipalKind::User => "user",
                    PrincipalKind::Master | PrincipalKind::Agent | PrincipalKind::Program =>
                        "token",
                }
            ))
        };
        match identity.kind {
            PrincipalKind::Master => Ok(Caller::of(identity, all_permissions())),
            _ if generation != self.generation(name) => Err(removed()),
            PrincipalKind::Agent if self.table.removed.iter().any(|r| r == name) => Err(removed()),
            PrincipalKind::Agent if self.is_released(name) => Err(removed()),
            PrincipalKind::Agent => Ok(Caller::of(identity, Vec::new())),
            PrincipalKind::Program | PrincipalKind::User => {
                let found = self.principal(name);
                let found = found.filter(|found| found.kind == identity.kind.as_str());
                let found = found.ok_or_else(removed)?;
                Ok(Caller::of(identity, parse_grants(&found.rights)))
            }
        }
    }

    fn generation(&self, name: &str) -> u32 {
        let revoked = self.table.revocations.get(name);
        revoked.map_or(0, |revoked| revoked.generation)
    }

    /// The name in a new certificate of this principal. It changes with every removal, so that
    /// earlier certificates stay revoked if the name is added again.
    pub fn certificate_name(&self, principal: &str) -> String {
        certificate_name(principal, self.generation(principal))
    }

    /// The caller identified by a bearer token. When the token is used as a password, `name` must
    /// match too.
    pub fn by_token(&self, name: Option<&str>, token: &str) -> Option<Caller> {
        let mut principals = self.table.principals.iter();
        let found = principals.find(|principal| {
            let hashed = principal.token.as_deref().unwrap_or_default();
            name.is_none_or(|name| name == principal.name) && sealed::is_of(token, hashed)
        })?;
        self.by_name(&found.name)
    }

    /// The password hash of a principal.
    pub fn password_of(&self, name: &str) -> Option<&str> {
        self.principal(name)?.password.as_deref()
    }

    /// The caller for a user or service account that has authenticated in some other way.
    pub fn by_name(&self, name: &str) -> Option<Caller> {
        let found = self.principal(name)?;
        let kind = found.kind.parse().ok()?;
        Some(Caller::new(kind, name, parse_grants(&found.rights)))
    }

    /// Redeems a join token. Returns the kind and name that it grants, and whether the table
    /// changed.
    ///
    /// # Errors
    /// The token is invalid. An unknown id and a wrong secret give the same message.
    pub fn redeem(
        &mut self,
        id: &str,
        secret: &str,
        now: Timestamp,
    ) -> Result<(PrincipalKind, Option<String>, bool), Denied> {
        let seconds = now.as_millis() / 1000;
        let mut tokens = self.table.tokens.iter_mut();
        let found = tokens.find(|token| token.id == id && sealed::is_of(secret, &token.secret));
        let invalid = |reason: &str| {
            Denied::because(format!(
                "the token {id} {reason}; an administrator can create another with `allot token \
                 add`, or `allot user add` for a person"
            ))
        };
        let Some(token) = found else {
            return Err(invalid("does not belong to this cluster, or was removed"));
        };
        if token.ends_at <= seconds {
            let ended = Timestamp::from_secs(token.ends_at).utc();
            return Err(invalid(&format!("expired at {ended}")));
        }
        let kind = token.kind.parse().map_err(Denied::because)?;
        let name = token.name.clone();
        match &mut token.uses_left {
            Some(0) => Err(invalid("has no uses left")),
            Some(left) => {
                *left -= 1;
                Ok((kind, name, true))
            }
            None => Ok((kind, name, false)),
        }
    }

    /// Whether the caller owns a store namespace. `false` means that it has no owner yet.
    ///
    /// # Errors
    /// It belongs to, or is reserved for, another principal, or the namespace limit is reached.
    pub fn owns_namespace(&self, caller: &Caller, namespace: &str) -> Result<bool, Denied> {
        if caller.can(Right::Administer, allotment_security::Object::Cluster) {
            return Ok(true);
        }
        let name = caller.name().unwrap_or(ANONYMOUS);
        match self.table.namespaces.get(namespace) {
            Some(owner) if owner == name => Ok(true),
            Some(owner) => Err(Denied::because(format!(
                "store namespace {namespace:?} belongs to {owner}, not to {name}; a framework \
                 must use a namespace of its own"
            ))),
            None if self.is_reserved_for_another(caller, namespace) => {
                Err(Denied::because(format!(
                    "store namespace {namespace:?} is reserved for the framework or user of that \
                     name; choose another"
                )))
            }
            None if self.table.namespaces.len() >= NAMESPACES_MAX => Err(Denied::because(format!(
                "the limit of {NAMESPACES_MAX} owned store namespaces is reached; use one of \
                 yours"
            ))),
            None => Ok(false),
        }
    }

    /// Keeps a user from claiming the namespace of a framework that has not started yet.
    fn is_reserved_for_another(&self, caller: &Caller, namespace: &str) -> bool {
        let is_known = ["services", "batch", "spark", "pools", "functions"].contains(&namespace)
            || self.principal(namespace).is_some();
        is_known
            && caller.name() != Some(namespace)
            && caller.kind() == Some(PrincipalKind::User)
            && !caller.can(Right::Run, allotment_security::Object::Cluster)
    }

    /// Records the caller as the owner of a namespace.
    pub fn claim_namespace(&mut self, caller: &Caller, namespace: &str) {
        let name = caller.name().unwrap_or(ANONYMOUS).to_owned();
        self.table.namespaces.insert(namespace.to_owned(), name);
    }

    /// The join tokens that are valid or expired recently.
    pub fn tokens(&self) -> &[TokenRecord] {
        &self.table.tokens
    }

    /// All principals.
    pub fn principals(&self) -> &[PrincipalRecord] {
        &self.table.principals
    }

    /// The names whose certificates are revoked.
    pub fn removed(&self) -> BTreeSet<&str> {
        self.table.removed.iter().map(String::as_str).collect()
    }
}

/// The fingerprint of an authority, as tokens carry it.
pub fn fingerprint(authority: &AuthorityRecord) -> String {
    let certificate = authority.certificate.to_vec().into();
    let known = allotment_security::verify::fingerprint(&certificate);
    known.unwrap_or_else(|| hex(&authority.certificate))
}

// Release 0.1.0 has this name.
#[doc(hidden)]
pub use self::AccessControl as Access;

#[cfg(test)]
mod tests;
