"""Checks the Cargo manifests against the lock file, without compiling anything.

- The stated Rust version is one with which every locked dependency builds.
- Every common Cargo command uses the same features of a dependency, so that they share one build.
- The core build contains no optional part.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

HACK = ".config/workspace-hack/Cargo.toml"
# The pages that state the Rust version.
PAGES = ["README.md", "docs/install.md"]
TESTED_ALONE = "agent batch framework-sdk functions kubernetes master pools services spark stacks"
# The features of these crates select the optional parts.
WITH_PARTS = {"allotment_backup", "allotment_cli"}
NOT_IN_CORE = {
    *(f"allotment_{part}" for part in "functions kubernetes pools sim slurm spark stacks".split()),
    "k8s_openapi",
    "kube",
}


def cargo(*arguments: str) -> Any:
    # `--unit-graph` is unstable. It only prints, so the variable reaches no compiler.
    environment = os.environ | {"RUSTC_BOOTSTRAP": "1"}
    return json.loads(subprocess.check_output(["cargo", *arguments, "--locked"], env=environment))


def version_key(version: str) -> list[int]:
    return ([int(part) for part in version.split(".")] + [0, 0])[:3]


def version_problems(packages: list[dict[str, Any]], pages: dict[str, str]) -> list[str]:
    stated = min((it["rust_version"] or "0" for it in packages if not it["source"]), key=version_key)
    problems = [
        f"Cargo.toml states Rust {stated}, but {it['name']} {it['version']} needs "
        f"{it['rust_version']}; raise rust-version, or lock an older release"
        for it in packages
        if it["source"] and version_key(it["rust_version"] or "0") > version_key(stated)
    ]
    for page, text in pages.items():
        found = set(re.findall(r"Rust (1\.\d+)", text))
        if found != {stated}:
            problems.append(f"{page} states Rust {', '.join(sorted(found)) or 'nowhere'}; write {stated}")
    return problems


def libraries(host: str, *command: str) -> dict[tuple[str, str, str], set[str]]:
    """The features of each library that a command compiles, by name, package and section."""
    units = cargo(*command, "--target", host, "-Zunstable-options", "--unit-graph")["units"]
    return {
        (
            unit["target"]["name"],
            unit["pkg_id"].rpartition("#")[2],
            "dependencies" if unit["platform"] else "build-dependencies",
        ): set(unit["features"])
        for unit in units
        if unit["mode"] == "build" and {"lib", "proc-macro"} & set(unit["target"]["kind"])
    }


def feature_problems(host: str) -> list[str]:
    whole = libraries(host, "test", "--workspace", "--tests")
    core = "build --no-default-features"
    tests = (f"test --tests --package allotment-{name}" for name in TESTED_ALONE.split())
    problems = []
    for command in [core, "build", *tests]:
        for key, features in libraries(host, *command.split()).items():
            name, package, section = key
            if command == core and name in NOT_IN_CORE:
                problems.append(f"`cargo {core}` compiles {name}; make it an optional dependency")
            if name not in WITH_PARTS and (missing := whole.get(key, features) - features):
                problems.append(
                    f"`cargo {command}` compiles {package} again, without {sorted(missing)}; "
                    f"add them to [{section}] in {HACK}"
                )
    return problems


def main() -> None:
    os.chdir(Path(__file__).parent.parent)
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    packages = cargo("metadata", "--format-version=1", "--filter-platform", host)["packages"]
    pages = {page: Path(page).read_text() for page in PAGES}
    if problems := version_problems(packages, pages) + feature_problems(host):
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
