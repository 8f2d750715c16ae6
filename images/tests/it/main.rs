//! Integration tests of the image store and the registry client. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod compat;
mod faults;
mod registry;

/// Fails a test that needs root and was started without it.
#[track_caller]
fn require_root() {
    let uid = nix::unistd::geteuid();
    assert!(uid.is_root(), "this test needs root, but runs as uid {uid}");
}
