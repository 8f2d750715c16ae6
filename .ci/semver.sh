#!/usr/bin/env bash
# Fails if the public Rust API breaks a program that compiles against a release, or grows outside the
# API crates. CONTRIBUTING.md has the rules. Needs cargo-semver-checks, Python 3 and the releases' commits.
#
#   bash .ci/semver.sh                    Checks the checkout.
#   bash .ci/semver.sh --surface          Checks only the lists in .ci/api, which needs only Python 3.
#   bash .ci/semver.sh --record COMMIT    Writes a release's names and shapes to .ci/api/COMMIT.txt.
set -euo pipefail

# The API crates of each release: the SDK and the crates that it re-exports, the allocator module
# API, the map, and since 0.2.0 the test cluster.
declare -A frozen
frozen[a24cf5cb]='framework-sdk types proto client security allocator master map'
frozen[d03e755d]="${frozen[a24cf5cb]} test-cluster"
frozen[9139f939]=${frozen[d03e755d]}
# Only these may gain public names.
read -ra api_crates <<< "${frozen[9139f939]}"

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

fail() { echo "semver.sh: $1" >&2; exit 1; }

self=$(realpath "$0")
cd "$(dirname "$self")/.."
cache=${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment
export PATH=$cache/cargo-semver-checks/bin:$PATH
CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# `describe DIRECTORY CARGO_ARGUMENT...` writes one JSON file for each selected crate.
describe() {
    mkdir "$1"
    # The flag differs on every run, so Cargo never takes earlier output for current.
    SEMVER_JSON=$1 RUSTDOC=$self RUSTDOCFLAGS="--cfg=run_$$_$RANDOM" \
        cargo doc --quiet --no-deps --lib "${@:2}"
    python3 .ci/api/prune.py "$1"/*.json
}

# `describe_release COMMIT DIRECTORY [CRATE...]` describes these crates of a release, or all of them.
describe_release() {
    local source=$work/source-$1 user=$work/user-$1 packages
    git cat-file -e "$1^{commit}" 2> /dev/null ||
        fail "commit $1 is not in this clone; run \`git fetch --unshallow\`"
    echo "describing the API of $1"
    mkdir "$source" "$user"
    git archive "$1" | tar -x -C "$source"
    # One lock file cannot hold two packages with the same name and version.
    sed -i '0,/^version = .*/s//version = "0.0.0"/' "$source/Cargo.toml"
    # A package that uses the release has the checkout's versions, features and profiles. Cargo then
    # compiles only the release's own crates, and takes their dependencies from the checkout's build.
    cp Cargo.lock "$user"
    cargo metadata --no-deps --format-version=1 --manifest-path "$source/Cargo.toml" |
        python3 .ci/api/manifest.py "$PWD" "${@:3}" > "$user/Cargo.toml"
    mapfile -t packages < <(sed -n 's/^\([a-z-]*\) = { path .*/--package=\1@0.0.0/p' "$user/Cargo.toml")
    CARGO_INCREMENTAL=0 describe "$2" --manifest-path "$user/Cargo.toml" "${packages[@]}"
}

# Brings the description of every library in $current up to date. The command line's library is no API.
describe_checkout() {
    local crate package metadata file packages=()
    local -A sums=()
    mkdir -p "$current"
    cargo check --quiet --locked --workspace --exclude allotment-cli --lib \
        --message-format=json-render-diagnostics | python3 .ci/api/libraries.py > "$work/libraries"
    # A crate needs no new description while the compiler's metadata for it stays the same.
    while read -r crate package metadata; do
        sums[$crate]=$(cat "$metadata" "$self" .ci/api/prune.py | sha256sum)
        [ "${sums[$crate]}" = "$(cat "$current/$crate.sum" 2> /dev/null)" ] || packages+=("--package=$package")
    done < "$work/libraries"
    for file in "$current"/*.json; do
        [ -v "sums[$(basename "$file" .json)]" ] || rm -f "$file" "${file%.json}.sum"
    done
    [ ${#packages[@]} != 0 ] || return 0
    # The last package selects the features of the whole workspace.
    describe "$work/changed" --locked "${packages[@]}" --package allotment-workspace-hack
    for file in "$work/changed"/*.json; do
        crate=$(basename "$file" .json)
        mv "$file" "$current"
        echo "${sums[$crate]}" > "$current/$crate.sum"
    done
}

case $#:${1:-} in
    0: | 1:--surface) ;;
    2:--record)
        describe_release "$2" "$work/release"
        python3 .ci/api/surface.py "$work/release" --record > "$work/list"
        mv "$work/list" ".ci/api/$2.txt"
        exit;;
    *) fail "unknown arguments \"$*\"; pass nothing, --surface or --record COMMIT";;
esac

status=0

# --- Every crate keeps its released names and shapes, and only the API crates add any -------
current=$CARGO_TARGET_DIR/api
describe_checkout
lists=()
for release in "${!frozen[@]}"; do lists+=(".ci/api/$release.txt"); done
python3 .ci/api/surface.py "$current" --check "${lists[@]}" --api "${api_crates[@]}" || status=1
[ "${1:-}" != --surface ] || exit $status

# --- The API crates stay compatible --------------------------------------------------------
tool=$(cargo semver-checks --version 2> /dev/null) ||
    fail 'cargo-semver-checks is not installed; run `bash .ci/install.sh`'
# The format of the JSON depends on the toolchain, and its contents on these scripts.
known=$cache/semver/$({ rustdoc --version; echo "$tool"; cat "$self" .ci/api/{manifest,prune,workspace}.py; } | sha256sum | cut -c-16)
mkdir -p "$known/passed"
for release in "${!frozen[@]}"; do
    [ ! -d "$known/$release" ] || continue
    # shellcheck disable=SC2086 # The value is a list of crates.
    describe_release "$release" "$work/$release" ${frozen[$release]}
    python3 .ci/api/prune.py --offered "$work/$release"/*.json
    mv -T "$work/$release" "$known/$release.$$"
    mv -T "$known/$release.$$" "$known/$release"
done

# `is_compatible CRATE FILE` compares the crate with each release in which it is frozen.
is_compatible() {
    local release result=0
    for release in "${!frozen[@]}"; do
        [[ " ${frozen[$release]} " = *" $1 "* ]] || continue
        # From 0.1 to 0.2 every break would be allowed, so the release type is fixed.
        if cargo semver-checks --release-type minor --current-rustdoc "$2" \
            --baseline-rustdoc "$known/$release/${2##*/}" &> "$work/report"; then
            echo "allotment-$1: compatible with $release"
        else
            cat "$work/report"
            echo "allotment-$1: not compatible with $release; add a new type instead (CONTRIBUTING.md)" >&2
            result=1
        fi
    done
    return $result
}

for crate in "${api_crates[@]}"; do
    file=$work/allotment_${crate//-/_}.json
    cp "$current/${file##*/}" "$file"
    python3 .ci/api/prune.py --offered "$file"
    passed=$known/passed/$crate-$(< "$file.sum")
    if [ -e "$passed" ]; then
        echo "allotment-$crate: has the API that last passed"
    elif is_compatible "$crate" "$file"; then
        touch "$passed"
    else
        status=1
    fi
done
exit $status
