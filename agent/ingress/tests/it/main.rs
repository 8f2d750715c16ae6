//! The proxy between real clients and servers on the loopback network.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backends;
mod changes;
mod clients;
mod compat;
mod harness;
mod protocols;
mod requests;
mod traefik;
mod wire;
