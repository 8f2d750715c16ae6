//! Secrets at rest, encrypted with a key that is derived from another secret.
//!
//! A value sealed under one name cannot be opened under another. So write access to the store is
//! not enough to move a secret to a place where it would be revealed.
//!
//! To *seal* (`close`) a value is to encrypt and authenticate it, and to *open* it is to decrypt
//! it.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{digest, hkdf};

use crate::authority::{AuthorityError, fill_random};

/// An encryption key. It opens values that were sealed with the same secret.
pub struct Seal(LessSafeKey);

impl std::fmt::Debug for Seal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Seal")
    }
}

impl Seal {
    /// Derives the key from an unguessable secret, the masters' own.
    pub fn of(secret: &str) -> Option<Self> {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, b"allotment registry");
        let pseudorandom_key = salt.extract(secret.as_bytes());
        let key = pseudorandom_key.expand(&[b"seal 1"], &AES_256_GCM).ok()?;
        Some(Self(LessSafeKey::new(UnboundKey::from(key))))
    }

    /// Encrypts a value and binds it to this name.
    ///
    /// # Errors
    /// The system's random number generator fails.
    pub fn close(&self, name: &str, plaintext: &[u8]) -> Result<Vec<u8>, AuthorityError> {
        let mut nonce = [0; NONCE_LEN];
        fill_random(&mut nonce)?;
        let mut sealed = plaintext.to_vec();
        let name = Aad::from(name.as_bytes());
        let encrypted =
            self.0
                .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), name, &mut sealed);
        // Fails only for 64 GiB or more.
        encrypted.map_err(|_| rcgen::Error::RingUnspecified)?;
        Ok([&nonce[..], &sealed].concat())
    }

    /// Decrypts a value that was sealed under this name with the same secret.
    pub fn open(&self, name: &str, sealed: &[u8]) -> Option<Vec<u8>> {
        let (nonce, sealed) = sealed.split_at_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        let mut plaintext = sealed.to_vec();
        let name = Aad::from(name.as_bytes());
        let len = self
            .0
            .open_in_place(nonce, name, &mut plaintext)
            .ok()?
            .len();
        plaintext.truncate(len);
        Some(plaintext)
    }
}

/// The stored form of a random secret. The secret cannot be guessed, so a single hash is enough.
pub fn hash(secret: &str) -> Vec<u8> {
    digest::digest(&digest::SHA256, secret.as_bytes())
        .as_ref()
        .to_vec()
}

/// Whether `presented` is the secret with this [`hash`]. The comparison takes constant time.
pub fn is_of(presented: &str, hashed: &[u8]) -> bool {
    let presented = hash(presented);
    let mut differs = u8::from(presented.len() != hashed.len());
    for (a, b) in presented.iter().zip(hashed) {
        differs |= a ^ b;
    }
    std::hint::black_box(differs) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_value_opens_only_with_its_secret_and_name() {
        let seal = Seal::of("a secret of the masters").unwrap();
        let sealed = seal.close("authority", b"key").unwrap();
        assert_eq!(seal.open("authority", &sealed).unwrap(), b"key");
        assert_eq!(seal.open("other", &sealed), None);
        assert_eq!(seal.open("authority", &sealed[..20]), None);
        let other = Seal::of("another secret").unwrap();
        assert_eq!(other.open("authority", &sealed), None);
        assert_ne!(seal.close("authority", b"key").unwrap(), sealed);
    }

    #[test]
    fn a_secret_is_verified_by_its_hash() {
        let kept = hash("word");
        assert!(is_of("word", &kept));
        assert!(!is_of("Word", &kept) && !is_of("word", &kept[1..]) && !is_of("word", &[]));
    }
}
