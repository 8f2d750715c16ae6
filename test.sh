#!/usr/bin/env bash
# Runs the checks and tests. docs/testing.md describes them.
#
#   bash test.sh             Tests every crate, and the core build as a whole. Needs Rust and a C
#                            compiler, and installs nothing.
#   bash test.sh --ci        Adds the lints and all tests of our own processes, and the slow groups
#                            that fit into 40 minutes. Needs root on Debian or Ubuntu. Installs its tools.
#   bash test.sh --full      Runs all slow groups.
#   bash test.sh --release   Adds the packages under systemd, an upgrade, all simulator seeds, and the soaks.
#
# ALLOT_TEST_STEPS=REGEX runs only the steps whose names match.
# ALLOT_TEST_LAST_RELEASE=/PATH names a binary of the last release, which --release otherwise builds.
set -uo pipefail
cd "$(dirname "$0")" || exit

case $#:${1:-} in
    0:) tier=quick;;
    1:--ci | 1:--full | 1:--release) tier=${1#--};;
    1:-h | 1:--help) sed -n '2,12s/^# \?//p' test.sh; exit;;
    *) echo "test.sh: unknown arguments \"$*\"; pass nothing, --ci, --full or --release" >&2; exit 2;;
esac
if [ $tier != quick ] && [ "$(id -u)" != 0 ]; then
    echo "test.sh: $1 needs root, but you are $(id -un); run it as root, or run \`bash test.sh\`" >&2
    exit 1
fi
if [ $tier != quick ] && [ -z "${CARGO_TARGET_DIR:-}" ]; then
    exec bash .ci/with-build-cache.sh bash test.sh "$1"
fi
tools=${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment
export PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin:$tools/cargo-deny/bin:$tools/cargo-nextest/bin
export PYTHONDONTWRITEBYTECODE=1
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
times=$target/test-times.tsv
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

# A step that is a group of .ci/groups.toml.
group_step() {
    local TIMEFORMAT=$'%0R\t%0U\t%0S\t'$1
    grep -qsF -- "$1:" "$work/deferred" || { time step "$@" 2>&3 3>&-; } 3>&2 2>> "$work/step-times"
}

release_step() { if [ $tier = release ]; then step "$@"; else skip "$1" 'needs --release'; fi; }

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
    if [ -s "$work/times" ]; then
        sort -rn "$work/times" > "$times"
        printf '\n== slowest tests\n%8s %8s\n' seconds CPU
        awk -F '\t' 'NR <= 15 { printf "%8.1f %8.1f  %s %s\n", $1, $2, $3, $4 }' "$times"
        echo "$times has the time of every test"
    fi
    printf '\n== summary\n'
    cat "$work/steps"
    [ ! -s "$work/deferred" ] || sed 's/^/deferred          /' "$work/deferred"
    if [ -s "$work/skipped" ]; then
        printf '\n%d tests were skipped; `bash test.sh --full` runs them:\n' "$(wc -l < "$work/skipped")"
        sort "$work/skipped" | uniq -c | sort -rn
    fi
    if grep -q '^FAILED' "$work/steps" || ! grep -q '^ok' "$work/steps"; then
        printf '\nFAILED after %s\n' "$(clock $SECONDS)"
        exit 1
    fi
    if [ $tier != quick ] && [ -z "${ALLOT_TEST_STEPS:-}" ]; then
        rm -f "$target/unfinished-groups"
        [ ! -e "$work/record" ] || mv "$work/record" "$target/last-passed"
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
    cargo test "$@" --locked --no-run --message-format=json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1\t\2|p' \
            > "$list" && [ -s "$list" ] || return
    if has_nextest; then
        cargo nextest list "$@" --cargo-quiet --list-type binaries-only --message-format json > "$list.json"
    fi
}

# `nextest SUITE PROFILE THREADS ARGUMENT...`. The profiles are in .config/nextest.toml.
nextest() {
    local host
    host=$(rustc -vV | sed -n 's/^host: //p' | tr a-z- A-Z_)
    env ALLOT_TEST_TIMES="$work/times" "CARGO_TARGET_${host}_RUNNER=.ci/timed.sh" \
        cargo nextest run --binaries-metadata "$work/$1.json" --profile "$2" --test-threads "$3" "${@:4}"
}

quick_tests() {
    if has_nextest; then
        nextest "$1" quick $threads
    else
        ALLOT_TEST_TIMES=$work/times bash .ci/without-nextest.sh "$work/$1" $threads 300
    fi
}

# Prints each ignored test's reason. A test binary shows it only when asked to run the test.
reasons_for_skipping() {
    local binary names
    cat "$@" | while IFS=$'\t' read -r _ binary; do
        mapfile -t names < <("$binary" --list --ignored --format terse | sed -n 's/: test$//p')
        [ ${#names[@]} = 0 ] || "$binary" --exact "${names[@]}" --color never |
            sed -n 's/^test .* \.\.\. ignored, //p; s/^test .* \.\.\. ignored$/no reason given/p'
    done
}

# The README's first command builds the same program. The next build replaces it, so this keeps a link.
build_core() {
    cargo build --locked --no-default-features && mkdir -p "$target/core" &&
        ln -f "$target/debug/allot" "$target/core/allot"
}

test_core() { bash cli/tests/core-build.sh "$target/core/allot"; }

choose_groups() {
    cargo nextest list --binaries-metadata "$work/all.json" --run-ignored=all --message-format json |
        python3 .ci/groups.py choose $tier "$target" "$work" $SECONDS
}

measure_groups() { python3 .ci/groups.py measure "$target" "$work" $((SECONDS - chosen_at)) $threads; }

# --- Lints ---------------------------------------------------------------------------------
lint_page() { (cd page && npm ci --silent --no-audit --no-fund && npm run --silent check); }

lint_python() {
    local tools=$target/python-tools directory
    [ -x "$tools/bin/mypy" ] ||
        { python3 -m venv "$tools" && "$tools/bin/pip" install --quiet ruff==0.13.0 mypy==1.18.1; } || return
    "$tools/bin/ruff" check --quiet --no-cache . || return
    set -- "$tools/bin/mypy" --strict --cache-dir="$target/mypy"
    "$@" .ci/*.py benches/publish.py || return
    for directory in .ci/api cli/tests/docker cli/tests/htcondor cli/tests/mesos examples/python \
        frameworks/functions/src/worker; do
        "$@" --exclude test_backups "$directory" || return
    done
    "$@" --config-file client/python/pyproject.toml client/python/{src,hatch_build.py} benches/src || return
    "$@" --ignore-missing-imports examples/functions examples/stacks
}

lint_workflows() { PATH=$tools/actionlint/bin:$PATH actionlint .github/workflows/*.yml; }

lint_rust() {
    cargo clippy --workspace --all-targets --features allotment-agent/benchmarks --quiet -- -D warnings
}

# Nearly all of the CLI's library is private.
lint_docs() {
    set -- env RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --quiet
    "$@" --workspace --exclude allotment-cli --lib --bins --examples &&
        "$@" --package allotment-cli --lib --document-private-items
}

check_api() { bash .ci/install.sh && bash .ci/semver.sh; }

# --- Background work -----------------------------------------------------------------------
beside_the_build() {
    step 'install tools' bash .ci/install.sh --without-api-check || return
    step 'download Spark' bash frameworks/spark/tests/wheel.sh
    step 'web UI lints and types' lint_page
    step 'Python lints and types' lint_python
    step 'GitHub workflow' lint_workflows
    step 'scripts of CI' python3 -m unittest discover --start-directory .ci/tests
    step 'Rust version and shared features' python3 .ci/manifests.py
    step 'no use of compat modules' python3 .ci/compat.py
    step 'licences, bans and sources' cargo deny --log-level error check licenses bans sources
    return 0
}

long_simulations() {
    build optimised --config .config/simulation.toml --tests "${simulated[@]/#/--package=}" &&
        nextest optimised simulation "$(nproc)" --run-ignored=only
}

# None of this depends on real time, so it can use the CPU time that the tests leave.
beside_the_tests() {
    step clippy lint_rust
    step 'documentation examples' timeout --verbose 3600 cargo test --workspace --doc --quiet
    # Cargo forgets a crate's HTML when it writes the JSON, so the other order would repeat work next time.
    step 'public Rust names and shapes' bash .ci/semver.sh --surface
    step rustdoc lint_docs
    step 'short simulations' nextest all simulation "$(nproc)" --filterset "$in_simulated"
    group_step 'public Rust API' check_api
    group_step 'long simulations' long_simulations
}

# --- Release checks ------------------------------------------------------------------------
packaged=$target/$(uname -m)-unknown-linux-musl/packaged/allot

# The second range starts at the simulator's SPARK_SEEDS.
all_seeds() { "$packaged" sim run --seeds 0..1000 && "$packaged" sim run --seeds 1000000000..1000000025; }
soak() { cargo run --quiet --package allotment-benches -- --allot "$packaged" "$@"; }

check_release() {
    release_step 'build the packages' \
        env ALLOT_BUILD_COMMIT="$(git rev-parse --short=12 HEAD 2> /dev/null)" bash packaging/build.sh || return
    release_step 'checksums of the packages' env -C target/packages sha256sum --check --strict SHA256SUMS
    release_step 'static binary on a bare kernel' bash packaging/check.sh
    release_step 'wheel in a new environment' bash packaging/check-wheel.sh
    release_step 'package under systemd' bash packaging/systemd.sh
    release_step 'RPM under systemd' bash packaging/systemd.sh --rpm
    release_step 'rolling upgrade and restore' bash packaging/upgrade.sh "${ALLOT_TEST_LAST_RELEASE:-}" "$packaged"
    release_step 'Ansible role and Heat template' bash packaging/systemd.sh --ansible
    release_step 'NFS, LDAP, RDMA and AppArmor' bash packaging/systemd.sh --site
    release_step '1,025 simulator seeds' all_seeds
    release_step 'soak with faults' soak faults
    release_step 'every fault of every disk' soak site --sick-disks --seeds 30
    release_step 'soak of pools' soak pools soak
}

# --- The run -------------------------------------------------------------------------------
simulated=(allotment-allocator allotment-sim)
in_simulated='package(allotment-allocator) | package(allotment-sim)'
# Unit tests compile a crate a second time. These crates are large and have integration tests.
large=(allotment-{agent,batch,framework-sdk,master,services,sim,stacks})
# Many tests mostly wait.
threads=$(($(nproc) + 1))

if [ $tier = quick ]; then
    step 'build the core' build_core || finish
    step 'stories of the core build' test_core
    step 'build the tests of small crates' \
        build small --tests --workspace --exclude=allotment-cli "${large[@]/#/--exclude=}" || finish
    step 'tests of small crates' quick_tests small
    step 'build the tests of large crates' build large --test it "${large[@]/#/--package=}" || finish
    step 'tests of large crates' quick_tests large
    reasons_for_skipping "$work/small" "$work/large" > "$work/skipped" 2> /dev/null
    skip "lints, large crates' unit tests, other end-to-end tests" 'need --ci'
    finish
fi

{ cargo fmt --version && cargo clippy --version; } &> /dev/null ||
    step 'install rustfmt and clippy' rustup component add rustfmt clippy || finish
has_nextest || step 'install nextest' bash .ci/install.sh --without-api-check || finish
in_background beside_the_build
step formatting cargo fmt --all --check
step 'build the core' build_core && step 'build the tests' build all --tests --workspace
built=$?
collect && [ $built = 0 ] || finish
step 'choose the slow groups' choose_groups || finish
chosen_at=$SECONDS

in_background beside_the_tests
renice -n 19 -g "$job" &> /dev/null
step 'stories of the core build' test_core
step tests nextest all default $threads --run-ignored=all \
    --filterset "not ($in_simulated | $(cat "$work/deferred-tests" 2> /dev/null || echo 'none()'))"
renice -n 0 -g "$job" &> /dev/null
collect
group_step 'cgroup v2 in a virtual machine' bash agent/tests/cgroup2/run.sh
[ -n "${ALLOT_TEST_STEPS:-}" ] || step "record the groups' times" measure_groups
check_release
skip 'security advisories' 'needs the internet; run `cargo deny check advisories`'
finish
