//! Container networks against the kernel, in network namespaces of their own.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod bridge;
mod cluster;
mod cni;
mod compat;
mod forwarding;
mod hosts;
mod resolver;
mod restart;
mod spares;
mod support;
