//! Generated projects, checked against Git, against a shell, and against ledgers.

#![expect(
    clippy::unwrap_used,
    reason = "a helper that fails should fail its test"
)]

mod choice;
mod common;
mod conflicts;
mod packs;
mod released;
mod round_trip;
mod selection;
