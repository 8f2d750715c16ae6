//! Errors of changes to the access table.

use allotment_security::PrincipalKind;
use allotment_security::rights::ANONYMOUS;

use super::jwt::KeySetError;
use super::oidc::ProviderUrlError;

/// Why a change to the access table was rejected.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AccessChangeError {
    #[error(
        "this cluster is not secured: anyone who can reach it has full access; run `allot \
         secure begin` to secure it"
    )]
    NotSecured,
    #[error("this cluster already has a CA; see `allot secure status`")]
    AlreadySecured,
    #[error("no CA was created")]
    MissingNewCa,
    #[error("token {id:?} not found; see `allot token list`")]
    TokenNotFound { id: String },
    #[error("only users and service accounts have passwords")]
    PasswordNotAllowed,
    #[error("no certificate signing request was created")]
    MissingSigningRequest,
    #[error("there is no CA")]
    NoCa,
    #[error("{name:?} not found; see `allot user list`")]
    PrincipalNotFound { name: String },
    #[error(
        "these clients connected in plaintext during the last day and would be locked out: \
         {clients}; give them tokens first (`allot token add`), or use --force"
    )]
    PlaintextClients { clients: String },
    #[error(
        "a token must be valid for between a second and a year; choose a duration in that range"
    )]
    TokenLifetime,
    #[error("a {kind} requires a name; specify one")]
    NameRequired { kind: PrincipalKind },
    #[error("a {kind} needs no permissions: it has the ones it needs built in")]
    PermissionsNotAllowed { kind: PrincipalKind },
    #[error(
        "the token is for {actual}, not for {requested}; create one with `allot token add \
         {kind}`"
    )]
    WrongTokenKind {
        actual: &'static str,
        requested: &'static str,
        kind: PrincipalKind,
    },
    #[error("a service account requires a name; specify one")]
    ServiceAccountNameRequired,
    #[error("{ANONYMOUS} is reserved for unauthenticated requests; choose another name")]
    AnonymousReserved,
    #[error("{name} is already a {kind}; choose another name")]
    NameTaken { name: String, kind: String },
    #[error("a group name must be 1 to {limit} bytes long")]
    GroupNameLength { limit: usize },
    #[error(
        "{name} was not granted {permission}; revoke one of the granted permissions: {granted}"
    )]
    NotGranted {
        name: String,
        permission: String,
        granted: String,
    },
    #[error("revoke its permissions instead, with `allot user revoke`")]
    RemoveAnonymous,
    #[error("{name} not found; see `allot user list`")]
    GroupNotFound { name: String },
    #[error("the cluster would have no administrator; grant `administer` to another user first")]
    LastAdministrator,
    #[error("CA {id:?} not found; see `allot ca show`")]
    CaNotFound { id: String },
    #[error("CA {id} is the active one and cannot be retired; run `allot ca rotate` first")]
    CaActive { id: String },
    #[error(
        "the name {name} is reserved or longer than 114 characters; choose one that neither \
         starts with `session+` nor ends with `+gen` and a number"
    )]
    ReservedName { name: String },
    #[error(
        "the limit of {limit} entries is reached; remove some with `allot token rm` or `allot \
         user rm`"
    )]
    TableFull { limit: usize },
    #[error("the limit of {limit} machines in pools is reached; lower their maximums")]
    TooManyMachines { limit: usize },
    #[error("the audience or name claim is empty; give a value")]
    EmptyAudienceOrClaim,
    #[error(
        "a clock skew of {clock_skew} s or a session of {session} s is out of range; use at \
         most an hour, and a second to 30 days"
    )]
    ProviderTimes { clock_skew: u32, session: u64 },
    #[error("{issuer:.200} is not a trusted provider; see `allot user providers`")]
    ProviderNotFound { issuer: String },
    #[error(
        "\"{team:.100}\" is not a valid team name; start with a letter, and use at most {limit} \
         lowercase letters, digits and inner hyphens"
    )]
    InvalidTeamName { team: String, limit: usize },
    #[error("{team} is the name of a built-in framework; choose another team name")]
    ReservedTeamName { team: String },
    #[error("the limit of {limit} teams is reached; remove one with `allot team rm`")]
    TooManyTeams { limit: usize },
    #[error("team {team} would get the same Unix user id as team {other}; choose another name")]
    TeamUserIdConflict { team: String, other: String },
    #[error("team \"{team:.100}\" not found; see `allot team list`")]
    TeamNotFound { team: String },
    #[error("{name:.100} is not a member of team {team}; see `allot team list`")]
    NotTeamMember { name: String, team: String },
    #[error("{name:?} is not locked out; see `allot ca holders`")]
    NotLockedOut { name: String },
    #[error(
        "cannot retire CA {id}, because these have not renewed their certificates: {holders}; \
         start the components and let the users run any command, or pass --force to lock them \
         out"
    )]
    CaInUse { id: String, holders: String },
    #[error("{reason}")]
    InvalidName { reason: String },
    #[error("{reason}")]
    InvalidKind { reason: String },
    #[error("{reason}")]
    InvalidPermission { reason: String },
    #[error(transparent)]
    ProviderUrl(#[from] ProviderUrlError),
    #[error(transparent)]
    KeySet(#[from] KeySetError),
}
