//! Verification of user-chosen passwords: a slow hash, a cache of successes and a rate limit on
//! failures.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use allotment_security::sealed;
use argon2::password_hash::SaltString;
use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::warn;

/// The maximum number of concurrent verifications: each takes a core for a tenth of a second.
const TRIED_AT_ONCE: usize = 2;
/// How long a successful verification is cached.
const REMEMBERED: Duration = Duration::from_secs(60);
/// The number of failed attempts for one name from one address after which that address is blocked.
const WRONG_MAX: u32 = 10;
/// How long the block lasts after the last failed attempt.
const WAIT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Passwords {
    tries: Semaphore,
    /// Successful verifications, keyed by the hash of name and password.
    right: Mutex<BTreeMap<Vec<u8>, Instant>>,
    /// Failed attempts, keyed by address and name. Attempts in progress count as failed.
    wrong: Mutex<BTreeMap<(String, String), Wrong>>,
}

#[derive(Debug)]
struct Wrong {
    n: u32,
    last: Instant,
}

/// The result of verifying a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tried {
    Right,
    Wrong,
    /// The password was not verified, because too many attempts failed.
    TooOften,
}

/// A name and a password, with the address of the client that presented them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) name: &'a str,
    pub(super) password: &'a str,
    pub(super) from: &'a str,
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self {
            tries: Semaphore::new(TRIED_AT_ONCE),
            right: Mutex::default(),
            wrong: Mutex::default(),
        }
    }

    /// Counts an attempt as failed until it succeeds. Returns false if too many have failed.
    fn begin(&self, claim: &Claim<'_>) -> bool {
        let mut wrong = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
        wrong.retain(|_, wrong| wrong.last.elapsed() < WAIT);
        let key = (claim.from.to_owned(), claim.name.to_owned());
        let last = Instant::now();
        let counted = wrong.entry(key).or_insert(Wrong { n: 0, last });
        if counted.n >= WRONG_MAX {
            return false;
        }
        counted.n += 1;
        counted.last = last;
        if counted.n == WRONG_MAX {
            warn!(
                name = claim.name,
                from = claim.from,
                "{WRONG_MAX} failed password attempts; further attempts from this address are \
                 blocked for a minute"
            );
        }
        true
    }

    /// Verifies a password. Takes the same time for an unknown name.
    pub(super) async fn try_out(&self, claim: Claim<'_>, hash: Option<String>) -> Tried {
        let Claim { name, password, .. } = claim;
        let of = hash.as_deref().unwrap_or_default();
        let known = sealed::hash(&[name, password, of].join("\0"));
        {
            let mut right = self.right.lock().unwrap_or_else(PoisonError::into_inner);
            right.retain(|_, since| since.elapsed() < REMEMBERED);
            if right.contains_key(&known) {
                return Tried::Right;
            }
        }
        if !self.begin(&claim) {
            return Tried::TooOften;
        }
        let Ok(_turn) = self.tries.acquire().await else {
            return Tried::Wrong;
        };
        let password = password.to_owned();
        let verified = tokio::task::spawn_blocking(move || is_right(&password, hash));
        if !verified.await.unwrap_or_default() {
            return Tried::Wrong;
        }
        let mut right = self.right.lock().unwrap_or_else(PoisonError::into_inner);
        right.insert(known, Instant::now());
        let mut wrong = self.wrong.lock().unwrap_or_else(PoisonError::into_inner);
        wrong.remove(&(claim.from.to_owned(), name.to_owned()));
        Tried::Right
    }
}

fn is_right(password: &str, hash: Option<String>) -> bool {
    let nobody = || hash_password("nobody has this one").unwrap_or_default();
    let (hash, exists) = hash.map_or_else(|| (nobody(), false), |hash| (hash, true));
    let parsed = PasswordHash::new(&hash);
    let verified = parsed.and_then(|h| Argon2::default().verify_password(password.as_bytes(), &h));
    exists && verified.is_ok()
}

/// Returns the hash to store for a user-chosen password.
pub(super) fn hash_password(password: &str) -> Option<String> {
    let random = uuid::Uuid::new_v4();
    let salt = SaltString::encode_b64(random.as_bytes()).ok()?;
    let hashed = Argon2::default().hash_password(password.as_bytes(), &salt);
    Some(hashed.ok()?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thousand_guesses_are_not_tried_and_lock_out_nobody_else() {
        let passwords = Passwords::new();
        let hash = hash_password("correct horse");
        let tries = async |password: &str, from: &str| {
            let name = "alice";
            let claim = Claim {
                name,
                password,
                from,
            };
            passwords.try_out(claim, hash.clone()).await
        };
        assert_eq!(tries("correct horse", "10.0.0.2").await, Tried::Right);
        let mut worth = BTreeMap::new();
        for n in 0..1000 {
            let tried = tries(&n.to_string(), "10.0.0.9").await;
            *worth.entry(format!("{tried:?}")).or_insert(0) += 1;
        }
        assert_eq!(worth["Wrong"], WRONG_MAX);
        assert_eq!(worth["TooOften"], 1000 - WRONG_MAX);
        assert_eq!(tries("correct horse", "10.0.0.2").await, Tried::Right);
        tokio::time::advance(REMEMBERED).await;
        assert_eq!(tries("correct horse", "10.0.0.2").await, Tried::Right);
        assert_eq!(tries("correct horse", "10.0.0.9").await, Tried::Right);
    }
}
