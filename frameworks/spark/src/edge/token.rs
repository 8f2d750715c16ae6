//! Bearer tokens for Spark, whose client cannot read the keys of the cluster's certificates.
//!
//! Any caller that presents a certificate gets one. Like a certificate, a token carries an identity
//! and no permissions. It is valid only for this framework.

use std::time::Duration;

use allotment_framework_sdk::Timestamp;
use allotment_framework_sdk::security::PrincipalKind;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac;

/// The store key of the signing secret.
pub(super) const KEY: &str = "secret";
/// Distinguishes these tokens from those of the masters.
pub(super) const PREFIX: &str = "allot-spark.";
/// The same lifetime as certificates.
const TOKEN_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

pub(super) fn secret() -> anyhow::Result<Vec<u8>> {
    let random = ring::rand::generate::<[u8; 32]>(&ring::rand::SystemRandom::new());
    let random = random
        .map_err(|_| anyhow::anyhow!("the system's random number generator is unavailable"))?;
    Ok(random.expose().to_vec())
}

#[derive(Debug)]
pub(super) struct SparkTokenSigner(hmac::Key);

impl SparkTokenSigner {
    pub(super) fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    pub(super) fn sign(&self, kind: PrincipalKind, name: &str, now: Timestamp) -> String {
        let claim = format!("{} {kind} {name}", (now + TOKEN_LIFETIME).as_millis());
        let tag = hmac::sign(&self.0, claim.as_bytes());
        format!("{PREFIX}{}.{}", BASE64.encode(&claim), BASE64.encode(tag))
    }

    /// The token's identity, if it is currently valid.
    pub(super) fn verify(&self, token: &str, now: Timestamp) -> Option<(PrincipalKind, String)> {
        let (claim, tag) = token.strip_prefix(PREFIX)?.split_once('.')?;
        let claim = BASE64.decode(claim).ok()?;
        hmac::verify(&self.0, &claim, &BASE64.decode(tag).ok()?).ok()?;
        let (until, principal) = str::from_utf8(&claim).ok()?.split_once(' ')?;
        let (kind, name) = principal.split_once(' ')?;
        (now.as_millis() < until.parse().ok()?).then_some((kind.parse().ok()?, name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_for_its_name_lifetime_and_framework() {
        let (signer, now) = (SparkTokenSigner::new(b"one"), Timestamp::from_secs(1));
        let [alice, admin] =
            ["alice", "admin"].map(|name| signer.sign(PrincipalKind::User, name, now));
        assert_eq!(
            signer.verify(&alice, now),
            Some((PrincipalKind::User, "alice".to_owned()))
        );
        assert_eq!(signer.verify(&alice, now + TOKEN_LIFETIME), None);
        assert_eq!(SparkTokenSigner::new(b"other").verify(&alice, now), None);
        let mixed = [
            admin.rsplit_once('.').unwrap().0,
            alice.rsplit_once('.').unwrap().1,
        ]
        .join(".");
        assert_eq!(signer.verify(&mixed, now), None);
    }
}
