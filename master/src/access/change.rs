//! Operator changes to the access table.

use std::time::Duration;

use allotment_proto::allot::change_access_request::Change;
use allotment_proto::allot::{
    AuthorityRecord, ChangeRights, MakeToken, PrincipalRecord, TokenRecord,
};
use allotment_security::identity::{check_name, split_generation};
use allotment_security::rights::ANONYMOUS;
use allotment_security::{Grant, PrincipalKind, sealed};
use allotment_types::Timestamp;

use super::AccessChangeError;
use super::{AccessControl, GROUP, oidc};

/// The default lifetime of a token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The maximum lifetime of a token. One that never expires ends up forgotten in some file.
const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// How many tokens, principals and removed names the table holds: it is one value of the store.
const ROWS_MAX: usize = 5000;

/// The longest name of a provider's group.
const GROUP_NAME_MAX: usize = 200;

/// The inputs that the edge prepares for a change, because pure code cannot generate random numbers
/// or spend time hashing passwords.
#[derive(Debug, Clone, Default)]
pub struct AccessChangeInputs {
    /// The id and secret of a new token.
    pub token: (String, String),
    /// The hash of the password that was given.
    pub password: Option<String>,
    /// A new CA, signed by the current one.
    pub authority: Option<AuthorityRecord>,
    /// The clients that recently connected in plaintext.
    pub plaintext_clients: Vec<String>,
    /// The cluster's client secret at an OpenID provider, sealed.
    pub client_secret: Option<bytes::Bytes>,
}

/// The result of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessChangeOutcome {
    /// A message for the operator.
    pub message: String,
    /// Whether a token was created from the supplied id and secret.
    pub made_token: bool,
}

impl AccessChangeOutcome {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self {
            message: message.into(),
            made_token: false,
        }
    }
}

fn normalize_permissions(rights: &[String]) -> Result<Vec<String>, AccessChangeError> {
    let parsed = rights.iter().map(|right| right.parse::<Grant>());
    parsed
        .map(|grant| grant.map(|grant| grant.to_string()))
        .collect::<Result<_, _>>()
        .map_err(|reason| AccessChangeError::InvalidPermission { reason })
}

impl AccessControl {
    /// Applies a change requested by `by`, atomically.
    ///
    /// # Errors
    /// The reason why the change is invalid, and how to fix it.
    pub fn change(
        &mut self,
        change: Change,
        by: &str,
        now: Timestamp,
        inputs: AccessChangeInputs,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let mut changed = self.clone();
        let outcome = changed.apply(change, by, now, inputs)?;
        *self = changed;
        Ok(outcome)
    }

    fn apply(
        &mut self,
        change: Change,
        by: &str,
        now: Timestamp,
        inputs: AccessChangeInputs,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        if !self.is_secured() && !matches!(change, Change::Secure(_)) {
            return Err(AccessChangeError::NotSecured);
        }
        let seconds = now.as_millis() / 1000;
        self.table.tokens.retain(|token| token.ends_at > seconds);
        match change {
            Change::Secure(_) if self.is_secured() => Err(AccessChangeError::AlreadySecured),
            Change::Secure(_) => {
                let authority = inputs.authority.ok_or(AccessChangeError::MissingNewCa)?;
                *self = Self::with_first_ca(authority, true);
                Ok(AccessChangeOutcome::new(
                    "created the cluster's CA; plaintext and unauthenticated requests are \
                     accepted until you run `allot secure require`",
                ))
            }
            Change::Require(require) => {
                self.require_authentication(require.force(), &inputs.plaintext_clients)
            }
            Change::MakeToken(make) => self.make_token(make, by, now, inputs),
            Change::RemoveToken(id) => {
                let before = self.table.tokens.len();
                self.table.tokens.retain(|token| token.id != id);
                if self.table.tokens.len() == before {
                    return Err(AccessChangeError::TokenNotFound { id });
                }
                Ok(AccessChangeOutcome::new(format!("token {id} is revoked")))
            }
            Change::Grant(rights) => self.grant(&rights, now),
            Change::Revoke(rights) => self.revoke(&rights),
            Change::Remove(name) => self.remove(name, seconds),
            Change::AddTeam(team) => self.add_team(team, now),
            Change::RemoveTeam(team) => self.remove_team(&team),
            Change::SetPassword(set) => {
                let principal = self.principal_mut(&set.name)?;
                if [ANONYMOUS, GROUP].contains(&&*principal.kind) {
                    return Err(AccessChangeError::PasswordNotAllowed);
                }
                if set.password.is_some() {
                    principal.password = inputs.password;
                    return Ok(AccessChangeOutcome::new(format!(
                        "{} has a new password",
                        set.name
                    )));
                }
                let (_, secret) = &inputs.token;
                principal.token = Some(sealed::hash(secret).into());
                Ok(AccessChangeOutcome {
                    message: format!("{} has a new token; earlier ones are revoked", set.name),
                    made_token: true,
                })
            }
            Change::Rotate(_) => {
                let authority = inputs.authority.ok_or(AccessChangeError::MissingNewCa)?;
                let id = authority.id.clone();
                self.table.authorities.insert(0, authority);
                // Existing tokens carry the old CA's fingerprint.
                let n_tokens = std::mem::take(&mut self.table.tokens).len();
                Ok(AccessChangeOutcome::new(format!(
                    "CA {id} now signs all new certificates, and {n_tokens} join tokens were \
                     revoked. Running components renew their certificates now, and users with \
                     their next command; when `allot ca holders` lists no holders, run `allot ca \
                     retire`"
                )))
            }
            Change::Retire(id) | Change::ForceRetire(id) => self.retire(&id),
            Change::ForgetHolder(name) => self.forget_holder(&name).map(AccessChangeOutcome::new),
            // This changes nothing in the table; the holder of the CA key answers it.
            Change::RequestCertificate(_) => Err(AccessChangeError::MissingSigningRequest),
            Change::Certify(certify) => {
                let signing_ca = self.table.authorities.first_mut();
                signing_ca.ok_or(AccessChangeError::NoCa)?.certified = certify.chain;
                Ok(AccessChangeOutcome::new(
                    "clients that trust the CA that signed this cluster's CA will also trust its \
                     certificates: those of the masters in a minute, others as they are renewed, \
                     within 45 days",
                ))
            }
            Change::TrustIssuer(trust) => self.trust(trust, inputs.client_secret),
            Change::ForgetIssuer(issuer) => self.distrust(&issuer),
        }
    }

    fn principal_mut(&mut self, name: &str) -> Result<&mut PrincipalRecord, AccessChangeError> {
        let mut principals = self.table.principals.iter_mut();
        principals
            .find(|principal| principal.name == name)
            .ok_or_else(|| {
                let truncated: String = name.chars().take(100).collect();
                AccessChangeError::PrincipalNotFound { name: truncated }
            })
    }

    fn require_authentication(
        &mut self,
        force: bool,
        plaintext_clients: &[String],
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        if !plaintext_clients.is_empty() && !force {
            return Err(AccessChangeError::PlaintextClients {
                clients: plaintext_clients.join(", "),
            });
        }
        self.principal_mut(ANONYMOUS)?.rights.clear();
        Ok(AccessChangeOutcome::new(
            "plaintext and unauthenticated requests are now rejected; to undo this, run `allot \
             user grant anonymous administer`",
        ))
    }

    pub(super) fn make_token(
        &mut self,
        make: MakeToken,
        by: &str,
        now: Timestamp,
        inputs: AccessChangeInputs,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let kind: PrincipalKind = make
            .kind
            .parse()
            .map_err(|reason| AccessChangeError::InvalidKind { reason })?;
        let rights = normalize_permissions(&make.rights)?;
        let lifetime = make.seconds.map_or(TOKEN_LIFETIME, Duration::from_secs);
        if lifetime.is_zero() || lifetime > TOKEN_LIFETIME_MAX {
            return Err(AccessChangeError::TokenLifetime);
        }
        if self.table.tokens.len() >= ROWS_MAX || self.table.principals.len() >= ROWS_MAX {
            return Err(table_full_message());
        }
        match (kind, &make.name) {
            (_, Some(name)) => check_new_name(name)?,
            (PrincipalKind::User | PrincipalKind::Program, None) => {
                return Err(AccessChangeError::NameRequired { kind });
            }
            (PrincipalKind::Agent | PrincipalKind::Master, None) => {}
        }
        if let (PrincipalKind::User | PrincipalKind::Program, Some(name)) = (kind, &make.name) {
            self.ensure_principal(kind, name, rights, now)?;
        } else if !rights.is_empty() {
            return Err(AccessChangeError::PermissionsNotAllowed { kind });
        }
        if let Some(name) = &make.name {
            self.table.removed.retain(|removed| removed != name);
        }
        let (id, secret) = inputs.token;
        // A person redeems a token once; a machine token is shared by many machines.
        let is_single_use =
            matches!(kind, PrincipalKind::User | PrincipalKind::Program) || make.name.is_some();
        self.table.tokens.push(TokenRecord {
            id,
            secret: sealed::hash(&secret).into(),
            kind: kind.to_string(),
            name: make.name.clone(),
            ends_at: (now + lifetime).as_millis() / 1000,
            uses_left: make.uses.or_else(|| is_single_use.then_some(1)),
            made_by: by.to_owned(),
        });
        let holder = make.name.as_deref().unwrap_or("its holder");
        Ok(AccessChangeOutcome {
            message: format!(
                "created a token that enrolls {holder} as {}",
                with_article(kind)
            ),
            made_token: true,
        })
    }

    /// Lets an agent or a built-in framework on a master's machine enroll with that master's token.
    /// Returns whether the table changed.
    ///
    /// # Errors
    /// The token is not a master token, or a user presents it.
    pub fn enroll_with_master_token(
        &mut self,
        token_kind: PrincipalKind,
        kind: PrincipalKind,
        name: Option<&str>,
        now: Timestamp,
    ) -> Result<bool, AccessChangeError> {
        if token_kind != PrincipalKind::Master || kind == PrincipalKind::User {
            return Err(AccessChangeError::WrongTokenKind {
                actual: with_article(token_kind),
                requested: with_article(kind),
                kind,
            });
        }
        if kind != PrincipalKind::Program {
            return Ok(false);
        }
        let name = name.ok_or(AccessChangeError::ServiceAccountNameRequired)?;
        check_new_name(name)?;
        let before = self.table.principals.clone();
        let rights = allotment_proto::pools::service_permissions(name);
        let rights = rights.map(ToOwned::to_owned).to_vec();
        self.ensure_principal(kind, name, rights, now)?;
        Ok(self.table.principals != before)
    }

    /// Adds a principal. An existing one keeps its permissions and gains these.
    fn ensure_principal(
        &mut self,
        kind: PrincipalKind,
        name: &str,
        rights: Vec<String>,
        now: Timestamp,
    ) -> Result<(), AccessChangeError> {
        if name == ANONYMOUS {
            return Err(AccessChangeError::AnonymousReserved);
        }
        if let Ok(existing) = self.principal_mut(name) {
            if existing.kind != kind.as_str() {
                return Err(AccessChangeError::NameTaken {
                    name: name.to_owned(),
                    kind: existing.kind.clone(),
                });
            }
            existing.rights.extend(rights);
            existing.rights.sort_unstable();
            existing.rights.dedup();
            return Ok(());
        }
        self.table.principals.push(PrincipalRecord {
            name: name.to_owned(),
            kind: kind.to_string(),
            rights,
            made_at: now.as_millis() / 1000,
            ..PrincipalRecord::default()
        });
        Ok(())
    }

    pub(super) fn grant(
        &mut self,
        request: &ChangeRights,
        now: Timestamp,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        let rights = normalize_permissions(&request.rights)?;
        let group = group_of(&request.name);
        if group.is_some() && self.principal_mut(&request.name).is_err() {
            if group.is_none_or(|group| group.is_empty() || group.len() > GROUP_NAME_MAX) {
                return Err(AccessChangeError::GroupNameLength {
                    limit: GROUP_NAME_MAX,
                });
            }
            if self.table.principals.len() >= ROWS_MAX {
                return Err(table_full_message());
            }
            self.table.principals.push(PrincipalRecord {
                name: request.name.clone(),
                kind: GROUP.to_owned(),
                made_at: now.as_millis() / 1000,
                ..PrincipalRecord::default()
            });
        }
        let principal = self.principal_mut(&request.name)?;
        principal.rights.extend(rights);
        principal.rights.sort_unstable();
        principal.rights.dedup();
        Ok(permissions_outcome(principal))
    }

    fn revoke(&mut self, request: &ChangeRights) -> Result<AccessChangeOutcome, AccessChangeError> {
        let rights = normalize_permissions(&request.rights)?;
        let principal = self.principal_mut(&request.name)?;
        if let Some(right) = rights
            .iter()
            .find(|right| !principal.rights.contains(right))
        {
            return Err(AccessChangeError::NotGranted {
                name: request.name.clone(),
                permission: right.clone(),
                granted: format_permissions(&principal.rights),
            });
        }
        principal.rights.retain(|right| !rights.contains(right));
        let outcome = permissions_outcome(principal);
        self.check_administrator_remains()?;
        Ok(outcome)
    }

    fn remove(
        &mut self,
        name: String,
        seconds: u64,
    ) -> Result<AccessChangeOutcome, AccessChangeError> {
        if name == ANONYMOUS {
            return Err(AccessChangeError::RemoveAnonymous);
        }
        let is_group = group_of(&name).is_some();
        let has_session = self
            .table
            .sessions
            .iter()
            .any(|session| session.name == name);
        if !is_group && !has_session {
            check_name(&name).map_err(|reason| AccessChangeError::InvalidName { reason })?;
        }
        let before = self.table.principals.len();
        self.table
            .principals
            .retain(|principal| principal.name != name);
        self.table
            .tokens
            .retain(|token| token.name.as_ref() != Some(&name));
        self.table.access_keys.retain(|key| key.view.owner != name);
        let existed = self.table.principals.len() < before;
        self.check_administrator_remains()?;
        if is_group && !existed {
            return Err(AccessChangeError::GroupNotFound { name });
        }
        if !is_group {
            self.table.sessions.retain(|session| session.name != name);
            let revoked = self.table.revocations.entry(name.clone()).or_default();
            (revoked.generation, revoked.at) = (revoked.generation.saturating_add(1), seconds);
        }
        if !existed && !self.table.removed.contains(&name) {
            // This is an agent's certificate; agents are not listed as principals.
            if self.table.removed.len() >= ROWS_MAX {
                self.table.removed.remove(0);
            }
            self.table.removed.push(name.clone());
        }
        Ok(AccessChangeOutcome::new(format!(
            "{name} is removed, and all their credentials are revoked permanently"
        )))
    }

    /// Checks that an administrator remains, so that the last change can be undone.
    fn check_administrator_remains(&self) -> Result<(), AccessChangeError> {
        let administer = Grant::Do(
            allotment_security::Right::Administer,
            allotment_security::rights::Scope::Cluster,
        );
        let administer = administer.to_string();
        if self
            .table
            .principals
            .iter()
            .any(|p| p.rights.contains(&administer))
        {
            return Ok(());
        }
        Err(AccessChangeError::LastAdministrator)
    }

    fn retire(&mut self, id: &str) -> Result<AccessChangeOutcome, AccessChangeError> {
        let at = self.table.authorities.iter().position(|a| a.id == id);
        match at {
            None => Err(AccessChangeError::CaNotFound { id: id.to_owned() }),
            Some(0) => Err(AccessChangeError::CaActive { id: id.to_owned() }),
            Some(at) => {
                self.table.authorities.remove(at);
                Ok(AccessChangeOutcome::new(format!(
                    "CA {id} and its certificates are no longer trusted"
                )))
            }
        }
    }
}

/// Checks that a certificate for this name cannot be taken for another principal's.
fn check_new_name(name: &str) -> Result<(), AccessChangeError> {
    check_name(name).map_err(|reason| AccessChangeError::InvalidName { reason })?;
    // Room for a generation.
    let is_short = name.len() + 14 <= allotment_security::identity::NAME_MAX;
    if split_generation(name).1 > 0 || name.starts_with(oidc::SESSION) || !is_short {
        return Err(AccessChangeError::ReservedName {
            name: name.to_owned(),
        });
    }
    Ok(())
}

fn table_full_message() -> AccessChangeError {
    AccessChangeError::TableFull { limit: ROWS_MAX }
}

/// The OpenID group that a principal name refers to, if any.
fn group_of(name: &str) -> Option<&str> {
    name.strip_prefix(GROUP)?.strip_prefix(':')
}

fn with_article(kind: PrincipalKind) -> &'static str {
    match kind {
        PrincipalKind::Master => "a master",
        PrincipalKind::Agent => "an agent",
        PrincipalKind::Program => "a program",
        PrincipalKind::User => "a user",
    }
}

fn format_permissions(rights: &[String]) -> String {
    if rights.is_empty() {
        "none".to_owned()
    } else {
        rights.join(", ")
    }
}

fn permissions_outcome(principal: &PrincipalRecord) -> AccessChangeOutcome {
    AccessChangeOutcome::new(format!(
        "permissions of {}: {}",
        principal.name,
        format_permissions(&principal.rights)
    ))
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{AccessChangeInputs as Fresh, AccessChangeOutcome as Done};
