//! The token with which a machine or a user joins.
//!
//! Its form is `ALLOT-1-FINGERPRINT-ID-SECRET@HOST:PORT`. The fingerprint is the CA's, so that an
//! enrolling client can verify the master before it sends the secret. The id is public: listings
//! show it.
//!
//! `Invitation` is the released name for this join token.

use std::fmt;
use std::str::FromStr;

use crate::authority::{AuthorityError, random_hex};

/// The prefix of every token. The number is the format's version.
const PREFIX: &str = "ALLOT-1-";
const ID_LEN: usize = 8;
const SECRET_LEN: usize = 32;
const FINGERPRINT_LEN: usize = 64;

/// A join token, and the masters that redeem it.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// The fingerprint of the cluster's CA.
    pub fingerprint: String,
    /// The token's public id.
    pub id: String,
    /// The token's secret.
    pub secret: String,
    /// The `host:port` of each master.
    pub masters: Vec<String>,
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Invitation({}, {:?})", self.id, self.masters)
    }
}

impl Invitation {
    /// Creates a token for the cluster whose CA has this fingerprint.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn make(fingerprint: String, masters: Vec<String>) -> Result<Self, AuthorityError> {
        Ok(Self {
            fingerprint,
            id: random_hex(ID_LEN / 2)?,
            secret: random_hex(SECRET_LEN / 2)?,
            masters,
        })
    }

    /// Whether a text looks like a token, even a damaged one.
    pub fn is_meant(text: &str) -> bool {
        let prefix = text.trim().get(..PREFIX.len() - 2);
        prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(&PREFIX[..PREFIX.len() - 2]))
    }
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            fingerprint,
            id,
            secret,
            masters,
        } = self;
        let masters = masters.join(",");
        write!(f, "{PREFIX}{fingerprint}-{id}-{secret}@{masters}")
    }
}

impl FromStr for Invitation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if !Self::is_meant(text) {
            return Err(
                "this is not a valid token; copy the whole token, which starts with \
                ALLOT-1-"
                    .to_owned(),
            );
        }
        let (token, masters) = text.split_once('@').ok_or_else(|| {
            "the token has no master address; give it as ALLOT-1-...@HOST:PORT".to_owned()
        })?;
        let token = token.to_ascii_lowercase();
        let truncated_error = || {
            "the token is truncated or mistyped; copy the whole token, from ALLOT-1- to the port"
                .to_owned()
        };
        let Some(rest) = token.strip_prefix(&PREFIX.to_ascii_lowercase()) else {
            return Err(
                "the token is from a later version of Allotment; install that version".to_owned(),
            );
        };
        let parts: Vec<&str> = rest.split('-').collect();
        let &[fingerprint, id, secret] = parts.as_slice() else {
            return Err(truncated_error());
        };
        let is_hex =
            |text: &str, len| text.len() == len && text.bytes().all(|b| b.is_ascii_hexdigit());
        if !is_hex(fingerprint, FINGERPRINT_LEN)
            || !is_hex(id, ID_LEN)
            || !is_hex(secret, SECRET_LEN)
        {
            return Err(truncated_error());
        }
        let masters = masters.split(',').map(|master| {
            let master = master.trim().trim_end_matches('/');
            let master = master
                .split_once("://")
                .map_or(master, |(_, authority)| authority);
            let port = master.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            match port {
                Some(Ok(1..)) => Ok(master.to_owned()),
                _ => Err(format!(
                    "the token's address {master:?} is not a valid HOST:PORT; copy the whole \
                     token"
                )),
            }
        });
        Ok(Self {
            fingerprint: fingerprint.to_owned(),
            id: id.to_owned(),
            secret: secret.to_owned(),
            masters: masters.collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_damage_is_reported() {
        let masters = vec!["a:5050".to_owned(), "b:5050".to_owned()];
        let made = Invitation::make("ab".repeat(32), masters).unwrap();
        let text = made.to_string();
        assert_eq!(text.parse(), Ok(made.clone()));
        assert_eq!(
            format!(" {}\n", text.to_uppercase().replace("A:5050,B", "a:5050,b")).parse(),
            Ok(made.clone())
        );
        let of = |text: &str| text.parse::<Invitation>().unwrap_err();
        assert!(of(&text.replace('@', "0@")).contains("truncated"));
        assert!(of(text.split('@').next().unwrap()).contains("HOST:PORT"));
        assert!(of(&text.replace("ALLOT-1", "ALLOT-2")).contains("later version"));
        assert!(of("SWMTKN-1-x").contains("ALLOT-1-"));
        assert!(!format!("{made:?}").contains(&made.secret));
    }
}
