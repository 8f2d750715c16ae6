//! The Kubernetes framework.
