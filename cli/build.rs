//! Sets `ALLOT_VERSION` to the release, the commit if it is known, and the build profile.
//! `allot-bench` uses this script too.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Runs git on this checkout's own repository. Unpacked sources may lie inside an unrelated one.
fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    git.arg("--git-dir=../.git").args(arguments);
    let output = git.output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.trim().to_owned()).filter(|text| output.status.success() && !text.is_empty())
}

/// The checked-out commit.
fn head() -> Option<String> {
    // The reflog grows with every commit and checkout. Watching a missing file would rebuild the
    // crate every time.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    if let Some(log) = log.filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["rev-parse", "--short=12", "HEAD"])
}

/// The directory with the `ld.lld` of a toolchain from rustup.
fn bundled_linker() -> Option<PathBuf> {
    let mut rustc = Command::new(std::env::var_os("RUSTC")?);
    let output = rustc.args(["--print", "target-libdir"]).output().ok()?;
    let libraries = String::from_utf8(output.stdout).ok()?;
    Some(Path::new(libraries.trim()).with_file_name("bin/gcc-ld")).filter(|it| it.is_dir())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // This path is right for both packages.
    println!("cargo::rerun-if-changed=../cli/build.rs");

    // Packagers without a repository set it. An empty value keeps commits from causing a rebuild.
    println!("cargo::rerun-if-env-changed=ALLOT_BUILD_COMMIT");
    let commit = std::env::var("ALLOT_BUILD_COMMIT").ok().or_else(head);
    let commit = commit.filter(|commit| !commit.is_empty());
    let commit = commit.map(|commit| format!("commit {commit}, "));
    // `PROFILE` does not name custom profiles. `OUT_DIR` is below `PROFILE/build`.
    let out = std::env::var("OUT_DIR")?;
    let profile = out.rsplit('/').skip_while(|part| *part != "build").nth(1);
    println!(
        "cargo::rustc-env=ALLOT_VERSION={} ({}{} build)",
        env!("CARGO_PKG_VERSION"),
        commit.unwrap_or_default(),
        profile.unwrap_or("unknown")
    );
    // Relocating the unoptimised program takes a fifth of a short command's instructions, and the
    // tests run many. Optimised builds keep their randomised address.
    if profile == Some("debug") && std::env::var("TARGET")?.ends_with("-linux-gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
    // See `src/short_copies.rs`.
    if env!("CARGO_PKG_NAME") == "allotment-cli"
        && std::env::var("TARGET")? == "x86_64-unknown-linux-musl"
    {
        println!("cargo::rustc-link-arg-bins=-Wl,--wrap=memcpy,--wrap=memcmp");
        // Many crates instantiate the same generic functions, and GNU ld cannot merge them.
        if let Some(directory) = bundled_linker() {
            for argument in [
                &format!("-B{}", directory.display()),
                "-fuse-ld=lld",
                "-Wl,--icf=all",
            ] {
                println!("cargo::rustc-link-arg-bins={argument}");
            }
        }
    }
    Ok(())
}
