//! Integration tests of the SDK. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod compat;
mod compat_0a7d05c;
mod compat_a24cf5cb;
mod compat_d03e755d;
mod driver;
mod election;
mod fake_master;
mod fence;
mod harness;
mod master;
mod outside;
mod sandboxes;
mod scripted;
mod session;
mod signatures;
mod storage;
mod sweep;
