//! The guide's `Cargo.toml`, unchanged, builds its examples outside of this checkout, and the guides
//! quote those examples correctly.

use std::path::Path;
use std::process::Command;

const GUIDE: &str = include_str!("../../../docs/writing-a-framework.md");

/// The first block of TOML.
fn cargo_toml() -> &'static str {
    let (_, block) = GUIDE.split_once("```toml\n").unwrap();
    block.split_once("```").unwrap().0
}

#[test]
fn the_rust_blocks_of_the_guides_are_excerpts_of_their_examples() {
    let sdk_guide = include_str!("../../../docs/sdk.md");
    let mapreduce = include_str!("../../../examples/frameworks/mapreduce.rs");
    let sweep = include_str!("../../../examples/frameworks/sweep.rs");
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    for (guide, example) in [(GUIDE, mapreduce), (sdk_guide, sweep)] {
        assert!(guide.contains("```rust\n"));
        for rest in guide.split("```rust\n").skip(1) {
            let (block, _) = rest.split_once("```").unwrap();
            let is_excerpt = words(example).contains(&words(block));
            assert!(is_excerpt, "the example lacks:\n{block}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_cargo_toml_of_the_guide_builds_its_examples_outside_of_the_checkout() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    // Not below the checkout, where a package would belong to its workspace.
    let outside = tempfile::tempdir().unwrap();
    let package = outside.path().join("mapreduce");
    // Dependencies from crates.io are compiled only by the first run.
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outside");
    std::fs::create_dir_all(package.join("src/bin")).unwrap();
    std::os::unix::fs::symlink(checkout, outside.path().join("allotment")).unwrap();
    std::fs::write(package.join("Cargo.toml"), cargo_toml()).unwrap();
    for (example, place) in [
        ("frameworks/mapreduce.rs", "src/main.rs"),
        ("frameworks/sweep.rs", "src/bin/sweep.rs"),
        ("frameworks/counters.rs", "src/bin/counters.rs"),
        ("executors/counter.rs", "src/bin/counter.rs"),
    ] {
        let example = checkout.join("examples").join(example);
        std::fs::copy(example, package.join(place)).unwrap();
    }
    // Uses the versions that are already available here. A user's cargo takes the newest.
    std::fs::copy(checkout.join("Cargo.lock"), package.join("Cargo.lock")).unwrap();

    let built = Command::new(env!("CARGO"))
        .args(["build", "--quiet", "--offline"])
        .current_dir(&package)
        .env("CARGO_TARGET_DIR", &target)
        // Debug information is half of the work and of the disk.
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .env("CARGO_INCREMENTAL", "0")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&built.stderr);
    assert!(built.status.success(), "{said}");

    for (program, expected) in [
        ("mapreduce", "usage: mapreduce MASTER"),
        ("sweep", "usage: sweep MASTER"),
        ("counters", "usage: counters MASTER"),
        // No agent started it.
        ("counter", "MESOS_FRAMEWORK_ID is not set"),
    ] {
        let ran = Command::new(target.join("debug").join(program))
            .env_remove("MESOS_FRAMEWORK_ID")
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&ran.stderr);
        assert!(said.contains(expected), "{said}");
    }
}
