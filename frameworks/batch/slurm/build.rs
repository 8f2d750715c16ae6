//! Compiles `src/starter/` as a program of its own, which the library embeds. Cargo cannot make a
//! library depend on a binary.

use std::env::{var, var_os};
use std::process::Command;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=src/starter");
    let flags = var("CARGO_ENCODED_RUSTFLAGS")?;
    // Instrumentation would write profiles into the sandboxes of jobs.
    let is_inherited = |flag: &&str| !flag.is_empty() && *flag != "-Cinstrument-coverage";
    let mut rustc = Command::new(var_os("RUSTC").ok_or("RUSTC is not set")?);
    rustc
        .args([
            "src/starter/mod.rs",
            "--crate-name=starter",
            "--edition=2024",
        ])
        .args(["--target", &var("TARGET")?, "--out-dir", &var("OUT_DIR")?])
        .args(flags.split('\x1f').filter(is_inherited))
        .args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .args(["-Copt-level=3", "-Clto", "-Cpanic=abort", "-Cstrip=symbols"])
        // The same files are linted as a module of the library.
        .arg("--cap-lints=allow");
    match rustc.status()?.success() {
        true => Ok(()),
        false => Err(format!("cannot compile the starter: {rustc:?} failed").into()),
    }
}
