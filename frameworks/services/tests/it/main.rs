//! Integration tests of the services framework. One binary, so that they link once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod containers;
mod fields;
mod python_client;
mod rest;
mod rolling;
mod scenarios;
mod validation;
