//! Integration tests of the master. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod compat;
mod core;
mod masters;
mod mesos;
// As a dependency, that crate would rebuild the simulator after every change to the master.
#[path = "../../../benches/src/port.rs"]
#[expect(unreachable_pub, reason = "public in its own crate")]
mod port;
mod wire;
