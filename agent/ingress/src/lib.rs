//! The ingress on an agent: a reverse proxy in a process of its own, and the agent's link to it.
//! See `docs/design/ingress.md`.
//!
//! In the agent:
//! - `node`: starts the proxy, and passes it the endpoint table and the master's routes.
//! - `control`: the socket between the two.
//!
//! In the proxy, for changes:
//! - `process`: its start, privileges and exit. `proxy`: applies commands.
//! - `routing`: the state that requests read. `listeners`: its ports. `tls`: its certificates.
//!
//! In the proxy, for requests, which stay on one worker thread:
//! - `connection`: a client's connection. `forward`: one request, with its retries.
//! - `streams`: the bytes below hyper. `escape`: targets that hyper would reject.
//! - `headers`: what backends and clients are told. `body`: bodies, with their limits.
//! - `balance`: the choice of a backend. `backend`: its connections and health.
//! - `exchange`: a request's record, for `counters` and the `access_log`.

mod access_log;
mod backend;
mod balance;
mod body;
mod clock;
#[cfg_attr(clippy, deprecated = "only for released programs; use `internal`")]
mod compat;
mod connection;
mod control;
mod counters;
mod escape;
mod exchange;
mod forward;
mod headers;
mod listeners;
mod node;
mod process;
mod proxy;
mod refusal;
mod routing;
mod streams;
mod tls;

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

#[cfg_attr(clippy, expect(deprecated, reason = "the released paths"))]
pub use compat::Proxy;
pub use node::{IngressNode, IngressNodeSettings};
pub use process::proxy_main;

/// The product's own code. It is not offered, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::proxy::Proxy;
}

// No update leaves these values half-changed, so a panic of one request does not spread.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

fn write<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}
