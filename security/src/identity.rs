//! The names in certificates. They carry an identity, but never permissions.
//!
//! A *principal* is a master, an agent, a service account (`Program`) or a user. Its *generation*
//! counts how often a principal of that name was removed.

use std::fmt;
use std::str::FromStr;

/// The longest name, in bytes.
pub const NAME_MAX: usize = 128;

/// The kind of a principal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PrincipalKind {
    /// A master of the cluster.
    Master,
    /// An agent.
    Agent,
    /// A service account: a framework, or any other program that serves.
    Program,
    /// A person.
    User,
}

/// The former name of [`PrincipalKind`].
pub use self::PrincipalKind as Kind;

impl PrincipalKind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Master, Self::Agent, Self::Program, Self::User];

    /// The kind's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Master => "master",
            Self::Agent => "agent",
            Self::Program => "program",
            Self::User => "user",
        }
    }
}

impl fmt::Display for PrincipalKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for PrincipalKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        found.ok_or_else(|| "the kind must be master, agent, program or user".to_owned())
    }
}

/// The identity of a principal in a cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Identity {
    /// The cluster whose CA issued the certificate.
    pub cluster: String,
    /// The kind of the principal.
    pub kind: PrincipalKind,
    /// The name in the certificate. [`Self::principal`] is the name without its generation.
    pub name: String,
}

const SCHEME: &str = "allot://";

/// Separates a name from its generation. Older versions accept it as part of a name, and so pass
/// the generation on to the masters.
const GENERATION: &str = "+gen";

/// The name in certificates of a principal that was removed `generation` times.
pub fn certificate_name(principal: &str, generation: u32) -> String {
    match generation {
        0 => principal.to_owned(),
        _ => format!("{principal}{GENERATION}{generation}"),
    }
}

/// The inverse of [`certificate_name`].
pub fn split_generation(name: &str) -> (&str, u32) {
    let parts = name.rsplit_once(GENERATION);
    let parsed = parts.and_then(|(principal, digits)| Some((principal, digits.parse().ok()?)));
    parsed.filter(|parsed| parsed.1 > 0).unwrap_or((name, 0))
}

impl Identity {
    /// The name that permissions are granted to.
    pub fn principal(&self) -> &str {
        split_generation(&self.name).0
    }

    /// The URI in a certificate: `allot://CLUSTER/user/alice`.
    pub fn to_uri(&self) -> String {
        format!("{SCHEME}{}/{}/{}", self.cluster, self.kind, self.name)
    }

    /// Parses the URI in a certificate.
    pub fn parse(uri: &str) -> Option<Self> {
        let mut parts = uri.strip_prefix(SCHEME)?.split('/');
        let (cluster, kind, name) = (parts.next()?, parts.next()?, parts.next()?);
        let is_whole = parts.next().is_none() && check_name(name).is_ok();
        Some(Self {
            cluster: cluster.to_owned(),
            kind: kind.parse().ok()?,
            name: name.to_owned(),
        })
        .filter(|_| is_whole)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.principal())
    }
}

/// Validates a principal's name. Names appear in certificates, headers and file names, so their
/// characters are restricted.
///
/// # Errors
/// A message that states the allowed characters.
pub fn check_name(name: &str) -> Result<(), String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._@+-".contains(c);
    let begins = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if begins && name.len() <= NAME_MAX && name.chars().all(plain) {
        return Ok(());
    }
    let truncated: String = name.chars().take(NAME_MAX).collect();
    Err(format!(
        "{truncated:?} is not a valid name; start with a letter or digit and use letters, digits and \
         ._@+- after it, {NAME_MAX} at most"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_identities_round_trip_through_a_uri() {
        let alice = Identity {
            cluster: "c-1".to_owned(),
            kind: PrincipalKind::User,
            name: "alice@lab.example".to_owned(),
        };
        assert_eq!(Identity::parse(&alice.to_uri()), Some(alice));
        for wrong in [
            "allot://c/user/",
            "allot://c/king/a",
            "allot://c/user/a/b",
            "http://c/user/a",
            "allot://c/user/.a",
            "allot://c/user/a%2fb",
        ] {
            assert_eq!(Identity::parse(wrong), None, "{wrong}");
        }
        assert!(check_name("a b").unwrap_err().contains("letters, digits"));
    }
}
