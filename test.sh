#!/usr/bin/env bash
# Runs the checks and tests. docs/testing.md describes them.
#
#   bash test.sh             Needs Rust and a C compiler, and installs nothing. Skips the tests that
#                            are slow or need more, and lists them by reason.
#   bash test.sh --full      Needs root on Debian or Ubuntu. Installs its tools, and runs every test.
#   bash test.sh --release   Adds the packages under systemd, all simulator seeds, and the soaks.
#
# ALLOT_TEST_STEPS=REGEX runs only the steps whose names match.
set -uo pipefail
cd "$(dirname "$0")" || exit

case $#:${1:-} in
    0:) full=false release=false;;
    1:--full) full=true release=false;;
    1:--release) full=true release=true;;
    1:-h | 1:--help) sed -n '2,9s/^# \?//p' test.sh; exit;;
    *) echo "test.sh: unknown arguments \"$*\"; pass nothing, --full or --release" >&2; exit 2;;
esac
if $full && [ "$(id -u)" != 0 ]; then
    echo "test.sh: $1 needs root, but you are $(id -un); run it as root, or run \`bash test.sh\`" >&2
    exit 1
fi
if $full && [ -z "${CARGO_TARGET_DIR:-}" ]; then
    exec bash .ci/with-build-cache.sh bash test.sh "$1"
fi
export PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment/cargo-deny/bin
target=${CARGO_TARGET_DIR:-target}
work=$(mktemp -d) || exit
job=''
trap '[ -z "$job" ] || kill -- "-$job" 2> /dev/null; rm -rf "$work"' EXIT

# --- Steps ---------------------------------------------------------------------------------
record() { printf '%-8s %7s  %s\n' "$@" >> "$work/steps"; }
clock() { printf '%d:%02d' $(($1 / 60)) $(($1 % 60)); }

# `step NAME COMMAND...` records the command's result and time.
step() {
    local name=$1 start=$SECONDS result=ok
    shift
    [[ $name =~ ${ALLOT_TEST_STEPS:-.} ]] || { skip "$name" 'not in ALLOT_TEST_STEPS'; return; }
    printf '\n== %s\n' "$name"
    "$@" || result=FAILED
    record $result "$(clock $((SECONDS - start)))" "$name"
    [ $result = ok ]
}

skip() { record skipped '' "$1: $2"; }

full_step() { if $full; then step "$@"; else skip "$1" 'needs --full'; fi; }
release_step() { if $release; then step "$@"; else skip "$1" 'needs --release'; fi; }

# `cargo_step NAME SUBCOMMAND ARGUMENT...`: only the quick run may lack the subcommand.
cargo_step() {
    if $full || cargo "$2" --version &> /dev/null; then step "$1" cargo "${@:2}"; else skip "$1" "needs cargo-$2"; fi
}

# Starts a function in its own process group. `collect` waits for it and prints its output.
in_background() {
    set -m
    "$1" < /dev/null > "$work/background" 2>&1 &
    job=$!
    set +m
}

collect() {
    wait "$job"
    local status=$?
    job=''
    cat "$work/background"
    return $status
}

finish() {
    printf '\n== summary\n'
    cat "$work/steps"
    if [ -s "$work/skipped" ]; then
        printf '\n%d tests were skipped; `bash test.sh --full` runs them:\n' "$(wc -l < "$work/skipped")"
        sort "$work/skipped" | uniq -c | sort -rn
    fi
    if grep -q '^FAILED' "$work/steps" || ! grep -q '^ok' "$work/steps"; then
        printf '\nFAILED after %s\n' "$(clock $SECONDS)"
        exit 1
    fi
    printf '\npassed in %s\n' "$(clock $SECONDS)"
    exit 0
}

# --- Tests ---------------------------------------------------------------------------------
has_nextest() { cargo nextest --version &> /dev/null; }

# `build SUITE CARGO_ARGUMENT...` also lists the test binaries, so that running them needs no cargo,
# whose lock the lints hold.
build() {
    local list=$work/$1
    shift
    cargo test "$@" --locked --tests --no-run --message-format=json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1\t\2|p' \
            > "$list" && [ -s "$list" ] || return
    if has_nextest; then
        cargo nextest list "$@" --tests --cargo-quiet --list-type binaries-only --message-format json > "$list.json"
    fi
}

# `run_tests SUITE THREADS SECONDS`. The suite's profile in .config/nextest.toml has the same time limit.
run_tests() {
    local all=''
    if $full; then all=yes; fi
    if has_nextest; then
        cargo nextest run --binaries-metadata "$work/$1.json" --profile "$1" --test-threads "$2" ${all:+--run-ignored=all}
    else
        bash .ci/without-nextest.sh "$work/$1" "$2" "$3" ${all:+--include-ignored}
    fi
}

# Prints each ignored test's reason. A test binary shows it only when asked to run the test.
reasons_for_skipping() {
    local binary names
    while IFS=$'\t' read -r _ binary; do
        mapfile -t names < <("$binary" --list --ignored --format terse | sed -n 's/: test$//p')
        [ ${#names[@]} = 0 ] || "$binary" --exact "${names[@]}" --color never |
            sed -n 's/^test .* \.\.\. ignored, //p; s/^test .* \.\.\. ignored$/no reason given/p'
    done < "$work/quick"
}

# --- Lints ---------------------------------------------------------------------------------
lint_page() { (cd page && npm ci --silent --no-audit --no-fund && npm run --silent check); }

lint_python() {
    local tools=$target/python-tools directory
    [ -x "$tools/bin/mypy" ] ||
        { python3 -m venv "$tools" && "$tools/bin/pip" install --quiet ruff==0.13.0 mypy==1.18.1; } || return
    "$tools/bin/ruff" check --quiet --no-cache . || return
    for directory in benches/src cli/tests/docker cli/tests/htcondor cli/tests/mesos examples/python \
        frameworks/batch/python/src frameworks/functions/src/worker; do
        "$tools/bin/mypy" --strict --cache-dir=/dev/null "$directory" || return
    done
    "$tools/bin/mypy" --strict --cache-dir=/dev/null --ignore-missing-imports examples/functions examples/stacks
}

# The files that a cargo command builds or reuses. Their names depend on the features.
artifacts() { cargo "$@" --quiet --message-format=json | grep -o '"filenames":[^]]*' | sort -u; }

# Fails if `cargo run` or a framework's tests need anything that the workspace's tests do not build.
lint_shared_build() {
    local framework
    artifacts test --tests --no-run --workspace "${simulated[@]/#/--exclude=}" > "$work/shared" &&
        artifacts build > "$work/alone" || return
    for framework in batch functions kubernetes pools services spark stacks; do
        artifacts test --tests --no-run --package "allotment-$framework" >> "$work/alone" || return
    done
    sort -u "$work/alone" | comm -23 - "$work/shared" | grep . || return 0
    echo 'these crates are compiled twice; add the features that differ to .config/workspace-hack/Cargo.toml' >&2
    return 1
}

check_rust() {
    step 'commands share one build' lint_shared_build
    step 'documentation examples' timeout --verbose 3600 cargo test --workspace --doc --quiet
    cargo_step clippy clippy --workspace --all-targets --features allotment-agent/benchmarks --quiet -- -D warnings
    full_step rustdoc env RUSTDOCFLAGS='-D warnings' cargo doc --workspace --lib --bins --examples --no-deps --quiet
    full_step 'public Rust API' bash .ci/semver.sh
    full_step 'licences, bans and sources' cargo deny --log-level error check licenses bans sources
}

# --- Background work -----------------------------------------------------------------------
beside_the_build() {
    full_step 'install tools' bash .ci/install.sh || return
    full_step 'download Spark' bash frameworks/spark/tests/wheel.sh
    full_step 'web UI lints and types' lint_page
    full_step 'Python lints and types' lint_python
    return 0
}

# None of this depends on real time, so it can use the CPU time that the tests leave.
beside_the_tests() {
    local built=true
    step 'build the simulations' build simulation --config .config/simulation.toml "${simulated[@]/#/--package=}" ||
        built=false
    check_rust
    if $built; then step simulations run_tests simulation "$(nproc)" 3600; fi
}

# --- Release checks ------------------------------------------------------------------------
packaged=$target/$(uname -m)-unknown-linux-musl/release/allot

# The second range starts at the simulator's SPARK_SEEDS.
all_seeds() { "$packaged" sim run --seeds 0..1000 && "$packaged" sim run --seeds 1000000000..1000000025; }
soak() { cargo run --quiet --package allotment-benches -- --allot "$packaged" "$@"; }

check_release() {
    release_step 'build the packages' bash packaging/build.sh || return
    release_step 'static binary on a bare kernel' bash packaging/check.sh
    release_step 'package under systemd' bash packaging/systemd.sh
    release_step 'Ansible role and Heat template' bash packaging/systemd.sh --ansible
    release_step '1,025 simulator seeds' all_seeds
    release_step 'soak with faults' soak faults
    release_step 'soak of pools' soak pools soak
}

# --- The run -------------------------------------------------------------------------------
simulated=(allotment-allocator allotment-sim)
# Many tests mostly wait.
threads=$(($(nproc) + 1))

if $full; then
    { cargo fmt --version && cargo clippy --version; } &> /dev/null ||
        step 'install rustfmt and clippy' rustup component add rustfmt clippy || finish
    in_background beside_the_build
    cargo_step formatting fmt --all --check
    step 'build the tests' build default --workspace "${simulated[@]/#/--exclude=}"
    built=$?
    collect && [ $built = 0 ] || finish

    in_background beside_the_tests
    renice -n 19 -g "$job" &> /dev/null
    step tests run_tests default $threads 900
    renice -n 0 -g "$job" &> /dev/null
    collect
else
    cargo_step formatting fmt --all --check
    step 'build the tests' build quick --workspace || finish
    step tests run_tests quick $threads 300
    [ ! -e "$work/quick" ] || reasons_for_skipping > "$work/skipped"
    check_rust
    beside_the_build
fi
full_step 'cgroup v2 in a virtual machine' bash agent/tests/cgroup2/run.sh
check_release
skip 'security advisories' 'needs the internet; run `cargo deny check advisories`'
skip 'rolling upgrade' 'builds the last release; run `bash packaging/upgrade.sh`'
finish
