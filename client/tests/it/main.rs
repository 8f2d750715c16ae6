//! Integration tests of the client. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod cluster;
mod guard;
