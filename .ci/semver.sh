#!/usr/bin/env bash
# Fails if the public Rust API breaks a program that compiles against the baseline release.
# CONTRIBUTING.md has the rule. Needs cargo-semver-checks, Python 3 and the baseline's commit.
set -euo pipefail

baseline=a24cf5cb
# The SDK and the crates that it re-exports, the allocator module API, and the map.
frozen=(framework-sdk types proto client security allocator master map)
# The master's modules that only the simulator and the tests use. Its entry point is the rest.
master_internals=(access core edge replica)

# Cargo runs this script as rustdoc. Only rustdoc gets RUSTC_BOOTSTRAP, which JSON output needs:
# build scripts watch that variable, so giving it to Cargo would rebuild the dependencies.
if [ -n "${SEMVER_JSON:-}" ]; then
    [[ " $* " != *' allotment_workspace_hack '* ]] || exit 0
    arguments=()
    while [ $# -gt 0 ]; do
        if [ "$1" = -o ]; then arguments+=(-o "$SEMVER_JSON") && shift; else arguments+=("$1"); fi
        shift
    done
    RUSTC_BOOTSTRAP=1 exec rustdoc "${arguments[@]}" -Z unstable-options --output-format json \
        --document-private-items --document-hidden-items --cap-lints allow
fi

self=$(realpath "$0")
cd "$(dirname "$self")/.."
cache=${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment
export PATH=$cache/cargo-semver-checks/bin:$PATH
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
tool=$(cargo semver-checks --version 2> /dev/null) ||
    { echo "semver.sh: cargo-semver-checks is not installed; run \`bash .ci/install.sh\`" >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# `describe DIRECTORY CARGO_ARGUMENT...` writes one JSON file for each frozen crate.
describe() {
    mkdir "$1"
    # The flag differs on every run, so Cargo never takes earlier output for current.
    SEMVER_JSON=$1 RUSTDOC=$self RUSTDOCFLAGS="--cfg=run_$$_$RANDOM" \
        cargo doc --quiet --locked --no-deps --lib "${frozen[@]/#/--package=allotment-}" "${@:2}"
    python3 - "$1/allotment_master.json" "${master_internals[@]}" <<'PYTHON'
import json, pathlib, sys
path = pathlib.Path(sys.argv[1])
crate = json.loads(path.read_bytes())
for item in crate["index"].values():
    if item["name"] in sys.argv[2:] and "module" in item["inner"] and item["visibility"] == "public":
        if len(crate["paths"][str(item["id"])]["path"]) == 2:
            item["visibility"] = "crate"
path.write_text(json.dumps(crate))
PYTHON
}

# The format of the JSON depends on the toolchain, and its contents on this script.
known=$cache/semver/$({ rustdoc --version; echo "$tool"; cat "$self"; } | sha256sum | cut -c-16)
if [ ! -d "$known" ]; then
    git cat-file -e "$baseline^{commit}" 2> /dev/null ||
        { echo "semver.sh: commit $baseline is not in this clone; run \`git fetch --unshallow\`" >&2; exit 1; }
    echo "describing the API of $baseline"
    mkdir -p "$work/source" "$cache/semver"
    git archive "$baseline" | tar -x -C "$work/source"
    # With a wrapper, Cargo keeps these crates apart from the checkout's, and shares the dependencies.
    (cd "$work/source" && RUSTC_WORKSPACE_WRAPPER=$(command -v env) \
        describe "$work/baseline" --features allotment-allocator/conformance)
    mv -T "$work/baseline" "$known.$$"
    mv -T "$known.$$" "$known"
fi

# The last package selects the features of the whole workspace, whose dependencies Clippy has checked.
describe "$work/current" --package allotment-workspace-hack

status=0
for crate in "${frozen[@]}"; do
    file=allotment_${crate//-/_}.json
    sum=$(sha256sum < "$work/current/$file")
    if [ "$sum" = "$(cat "$known/$crate.passed" 2> /dev/null)" ]; then
        echo "allotment-$crate: unchanged since it last passed"
        continue
    fi
    # From 0.1 to 0.2 every break would be allowed, so the release type is fixed.
    if cargo semver-checks --release-type minor \
        --baseline-rustdoc "$known/$file" --current-rustdoc "$work/current/$file" &> "$work/report"; then
        echo "$sum" > "$known/$crate.passed"
        echo "allotment-$crate: compatible with $baseline"
    else
        cat "$work/report"
        echo "allotment-$crate: not compatible with $baseline; add a new type instead (CONTRIBUTING.md)" >&2
        status=1
    fi
done
exit $status
