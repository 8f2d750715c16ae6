//! Has no code. Its manifest enables every dependency feature that the workspace uses.
//!
//! Cargo resolves features for the packages of one command, and compiles a dependency again for
//! each set. With this crate, `cargo run`, `cargo test --workspace` and `cargo test -p CRATE` share
//! one build. Libraries list it under `[dev-dependencies]`, so their users never compile it.
