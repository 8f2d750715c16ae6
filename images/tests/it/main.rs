//! Integration tests of the image store and the registry client. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod faults;
mod registry;
