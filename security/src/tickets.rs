//! TLS session tickets, with which a server recognizes a client that authenticated to another
//! server of its kind.
//!
//! When a leader dies, all agents connect to the next one at once. A ticket from any master saves
//! half of the handshake. A ticket's contents are sealed with the masters' secret. Connection keys
//! are freshly generated each time, so the secret cannot decrypt past connections.

use std::sync::{Arc, OnceLock};

use rustls::server::ProducesTickets;

use crate::sealed::Seal;

/// The name under which tickets are sealed.
const NAME: &str = "ticket";
/// The longest lifetime that the protocol allows.
const LIFETIME: u32 = 7 * 24 * 3600;

/// Issues no tickets until it has a secret.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tickets(Arc<OnceLock<Seal>>);

impl Tickets {
    /// Only the first secret takes effect.
    pub(crate) fn share(&self, secret: &str) {
        if let Some(seal) = Seal::of(secret) {
            let _ = self.0.set(seal);
        }
    }
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        self.0.get().is_some()
    }

    fn lifetime(&self) -> u32 {
        LIFETIME
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.get()?.close(NAME, plain).ok()
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.0.get()?.open(NAME, cipher)
    }
}
