"""Prints the manifest of a package that depends on a release's libraries. .ci/semver.sh runs it.

Usage: cargo metadata ... | manifest.py CHECKOUT [CRATE...]

The metadata is the release's. Without a CRATE, the package depends on every library.
"""

import json
import sys
from pathlib import Path

HEADER = """\
[workspace]

[package]
name = "release-user"
edition = "2024"

[lib]
path = "unused.rs"

[dependencies]"""

NO_API = {"allotment-cli", "allotment-workspace-hack"}


def main() -> None:
    checkout = Path(sys.argv[1])
    selected = {f"allotment-{crate}" for crate in sys.argv[2:]}
    print(HEADER)
    for package in json.load(sys.stdin)["packages"]:
        name = package["name"]
        is_library = any("lib" in target["kind"] for target in package["targets"])
        if name in selected or (not selected and is_library and name not in NO_API):
            path = json.dumps(str(Path(package["manifest_path"]).parent))
            # The tests for allocator modules are part of that API.
            features = json.dumps(["conformance"] if name == "allotment-allocator" else [])
            print(f"{name} = {{ path = {path}, features = {features} }}")
    print("\n[dependencies.allotment-workspace-hack]")
    print(f"path = {json.dumps(str(checkout / '.config/workspace-hack'))}\n")
    manifest = (checkout / "Cargo.toml").read_text()
    print(*(f"[{table}" for table in manifest.split("\n[") if table.startswith("profile.")), sep="\n")


if __name__ == "__main__":
    main()
