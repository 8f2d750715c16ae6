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
const CONCURRENT_VERIFICATIONS_MAX: usize = 2;
/// How long a successful verification is cached.
const CACHE_TTL: Duration = Duration::from_secs(60);
/// The number of failed attempts for one name from one address after which that address is blocked.
const FAILURES_MAX: u32 = 10;
/// How long the block lasts after the last failed attempt.
const LOCKOUT_DURATION: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct PasswordVerifier {
    permits: Semaphore,
    /// Successful verifications, keyed by the hash of name and password.
    verified: Mutex<BTreeMap<Vec<u8>, Instant>>,
    /// Failed attempts, keyed by address and name. Attempts in progress count as failed.
    failures: Mutex<BTreeMap<(String, String), FailedAttempts>>,
}

#[derive(Debug)]
struct FailedAttempts {
    n: u32,
    last: Instant,
}

/// The result of verifying a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PasswordVerdict {
    Correct,
    Incorrect,
    /// The password was not verified, because too many attempts failed.
    RateLimited,
}

/// A name and a password, with the address of the client that presented them.
#[derive(Debug, Clone, Copy)]
pub(super) struct PasswordAttempt<'a> {
    pub(super) name: &'a str,
    pub(super) password: &'a str,
    pub(super) from: &'a str,
}

impl PasswordVerifier {
    pub(super) fn new() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENT_VERIFICATIONS_MAX),
            verified: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    /// Counts an attempt as failed until it succeeds. Returns false if too many have failed.
    fn begin_attempt(&self, attempt: &PasswordAttempt<'_>) -> bool {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|_, failures| failures.last.elapsed() < LOCKOUT_DURATION);
        let key = (attempt.from.to_owned(), attempt.name.to_owned());
        let last = Instant::now();
        let counted = failures.entry(key).or_insert(FailedAttempts { n: 0, last });
        if counted.n >= FAILURES_MAX {
            return false;
        }
        counted.n += 1;
        counted.last = last;
        if counted.n == FAILURES_MAX {
            warn!(
                name = attempt.name,
                from = attempt.from,
                "{FAILURES_MAX} failed password attempts; further attempts from this address are \
                 blocked for a minute"
            );
        }
        true
    }

    /// Verifies a password. Takes the same time for an unknown name.
    pub(super) async fn verify(
        &self,
        attempt: PasswordAttempt<'_>,
        hash: Option<String>,
    ) -> PasswordVerdict {
        let PasswordAttempt { name, password, .. } = attempt;
        let stored_hash = hash.as_deref().unwrap_or_default();
        let cache_key = sealed::hash(&[name, password, stored_hash].join("\0"));
        {
            let mut cache = self.verified.lock().unwrap_or_else(PoisonError::into_inner);
            cache.retain(|_, since| since.elapsed() < CACHE_TTL);
            if cache.contains_key(&cache_key) {
                return PasswordVerdict::Correct;
            }
        }
        if !self.begin_attempt(&attempt) {
            return PasswordVerdict::RateLimited;
        }
        let Ok(_permit) = self.permits.acquire().await else {
            return PasswordVerdict::Incorrect;
        };
        let password = password.to_owned();
        let verified = tokio::task::spawn_blocking(move || matches_hash(&password, hash));
        if !verified.await.unwrap_or_default() {
            return PasswordVerdict::Incorrect;
        }
        let mut cache = self.verified.lock().unwrap_or_else(PoisonError::into_inner);
        cache.insert(cache_key, Instant::now());
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        failures.remove(&(attempt.from.to_owned(), name.to_owned()));
        PasswordVerdict::Correct
    }
}

fn matches_hash(password: &str, hash: Option<String>) -> bool {
    let dummy_hash = || hash_password("nobody has this one").unwrap_or_default();
    let (hash, exists) = hash.map_or_else(|| (dummy_hash(), false), |hash| (hash, true));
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
    async fn guesses_are_rate_limited_without_locking_out_others() {
        let passwords = PasswordVerifier::new();
        let hash = hash_password("correct horse");
        let tries = async |password: &str, from: &str| {
            let name = "alice";
            let attempt = PasswordAttempt {
                name,
                password,
                from,
            };
            passwords.verify(attempt, hash.clone()).await
        };
        assert_eq!(
            tries("correct horse", "10.0.0.2").await,
            PasswordVerdict::Correct
        );
        let mut verdicts = BTreeMap::new();
        for n in 0..1000 {
            let tried = tries(&n.to_string(), "10.0.0.9").await;
            *verdicts.entry(format!("{tried:?}")).or_insert(0) += 1;
        }
        assert_eq!(verdicts["Incorrect"], FAILURES_MAX);
        assert_eq!(verdicts["RateLimited"], 1000 - FAILURES_MAX);
        assert_eq!(
            tries("correct horse", "10.0.0.2").await,
            PasswordVerdict::Correct
        );
        tokio::time::advance(CACHE_TTL).await;
        assert_eq!(
            tries("correct horse", "10.0.0.2").await,
            PasswordVerdict::Correct
        );
        assert_eq!(
            tries("correct horse", "10.0.0.9").await,
            PasswordVerdict::Correct
        );
    }
}
