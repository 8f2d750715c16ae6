//! The built-in providers without a site. `cli/tests/e2e/providers` tests them at real ones.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod local;
mod options;

use std::path::Path;

use allotment_providers::contract::{ProviderMachine, ProviderRequest, VERSION};

const MACHINE: &str = "p-abcdef-1";

fn request(directory: &Path, options: &[(&str, &str)]) -> ProviderRequest {
    ProviderRequest {
        version: VERSION,
        pool: "p".into(),
        owner: "p-abcdef".into(),
        options: options.iter().map(|&(k, v)| (k.into(), v.into())).collect(),
        directory: directory.to_owned(),
        allot: "/bin/sh".into(),
        machine: Some(ProviderMachine {
            name: MACHINE.into(),
            cpus: 1,
            mem_mib: 128,
            token: Some("the-token".into()),
            ..ProviderMachine::default()
        }),
        id: Some(MACHINE.into()),
    }
}
