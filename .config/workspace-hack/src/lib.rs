//! Has no code. Its manifest lists the dependencies whose features differ between Cargo commands.
//!
//! Cargo resolves features for the packages of one command, and compiles a dependency again for
//! each set. With this crate, `cargo run` with any features, `cargo test --workspace` and
//! `cargo test -p CRATE` share one build. Libraries list it under `[dev-dependencies]`, so their
//! users never compile it.
