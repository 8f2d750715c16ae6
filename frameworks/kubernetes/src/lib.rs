//! The Kubernetes framework: agents as nodes, and pods as task groups.
//!
//! Upstream's control plane runs unmodified. This crate replaces the kubelet, kube-proxy, the
//! cluster's DNS and a volume provisioner.
//!
//! - `spec`: converts Kubernetes objects to tasks and back; pure functions.
//! - [`core`]: the state and all decisions; pure.
//! - `edge`: the process, with its watches and servers.
//! - [`plane`]: the control plane's certificates, apps and backups, for `allot kubernetes`.
//! - [`installer`]: starts, changes and stops it. [`forwarder`]: kubectl's way to three API servers.

// The simulator compiles the models in `cluster_tests` too, so they name this crate.
#[cfg(test)]
extern crate self as allotment_kubernetes;

#[cfg(test)]
mod cluster_tests;
pub mod core;
mod edge;
pub mod forwarder;
pub mod installer;
pub mod plane;
mod spec;

pub use edge::{KubernetesConfig, KubernetesLogin, start};

/// The framework's name, and the role, app group and secret path of the control plane.
pub const NAME: &str = "kubernetes";

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{KubernetesConfig as Config, KubernetesLogin as Login};
