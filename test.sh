#!/usr/bin/env bash
# Runs the checks and tests. docs/testing.md describes them.
#
#   bash test.sh          Needs Rust and a C compiler, and installs nothing. Skips the tests that are
#                         slow or need more, and lists them by reason.
#   bash test.sh --full   Needs root on Debian or Ubuntu. Installs its tools and runs everything.
set -uo pipefail
cd "$(dirname "$0")" || exit

case $#:${1:-} in
    0:) full=false;;
    1:--full) full=true;;
    1:-h | 1:--help) sed -n '2,6s/^# \?//p' test.sh; exit;;
    *) echo "test.sh: unknown arguments \"$*\"; run \`bash test.sh\` or \`bash test.sh --full\`" >&2; exit 2;;
esac
if $full && [ "$(id -u)" != 0 ]; then
    echo "test.sh: --full needs root, but you are $(id -un); run it as root, or run \`bash test.sh\`" >&2
    exit 1
fi
export PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin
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
    printf '\n== %s\n' "$name"
    "$@" || result=FAILED
    record $result "$(clock $((SECONDS - start)))" "$name"
    [ $result = ok ]
}

skip() { record skipped '' "$1: $2"; }

# `cargo_step NAME SUBCOMMAND ARGUMENT...` is a step whose cargo subcommand may be absent.
cargo_step() {
    if cargo "$2" --version &> /dev/null; then step "$1" cargo "${@:2}"; else skip "$1" "needs cargo-$2"; fi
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
    if grep -q '^FAILED' "$work/steps"; then
        printf '\nFAILED after %s\n' "$(clock $SECONDS)"
        exit 1
    fi
    printf '\npassed in %s\n' "$(clock $SECONDS)"
    exit 0
}

# --- Tests ---------------------------------------------------------------------------------
has_nextest() { cargo nextest --version &> /dev/null; }

# Lists the test binaries, so that running them needs no cargo, whose lock the lints hold.
build() {
    cargo test --workspace --tests --no-run --message-format=json-render-diagnostics |
        sed -n 's|.*"manifest_path":"\([^"]*\)/Cargo.toml".*"profile":{[^}]*"test":true}.*"executable":"\([^"]*\)".*|\1\t\2|p' \
            > "$work/binaries" && [ -s "$work/binaries" ] || return
    if has_nextest; then
        cargo nextest list --workspace --tests --cargo-quiet --list-type binaries-only --message-format json \
            > "$work/binaries.json"
    fi
}

run_tests() {
    # Many tests mostly wait.
    local threads=$(($(nproc) + 1)) flags=(--profile quick)
    if has_nextest; then
        if $full; then flags=(--run-ignored all); fi
        cargo nextest run --binaries-metadata "$work/binaries.json" --test-threads $threads "${flags[@]}"
    elif $full; then
        bash .ci/without-nextest.sh "$work/binaries" $threads 900 --include-ignored
    else
        bash .ci/without-nextest.sh "$work/binaries" $threads 180
    fi
}

# Prints each ignored test's reason. A test binary shows it only when asked to run the test.
reasons_for_skipping() {
    local binary names
    while IFS=$'\t' read -r _ binary; do
        mapfile -t names < <("$binary" --list --ignored --format terse | sed -n 's/: test$//p')
        [ ${#names[@]} = 0 ] || "$binary" --exact "${names[@]}" --color never |
            sed -n 's/^test .* \.\.\. ignored, //p; s/^test .* \.\.\. ignored$/no reason given/p'
    done < "$work/binaries"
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

lint_rust() {
    cargo_step clippy clippy --workspace --all-targets --quiet -- -D warnings
    if $full; then
        # With the examples, dependencies have the features that clippy has checked them with.
        step rustdoc env RUSTDOCFLAGS='-D warnings' cargo doc --workspace --lib --bins --examples --no-deps --quiet
        cargo_step 'licences, bans and sources' deny --log-level error check licenses bans sources
    fi
}

# Runs beside the build.
prepare() {
    step 'install tools' bash .ci/install.sh || return
    step 'download Spark' bash frameworks/spark/tests/wheel.sh
    step 'web UI lints and types' lint_page
    step 'Python lints and types' lint_python
    return 0
}

# --- The run -------------------------------------------------------------------------------
if $full; then
    { cargo fmt --version && cargo clippy --version; } &> /dev/null ||
        step 'install rustfmt and clippy' rustup component add rustfmt clippy || finish
    in_background prepare
fi
cargo_step formatting fmt --all --check
step 'build the tests' build
built=$?
if $full; then collect || finish; fi
[ $built = 0 ] || finish

if $full; then
    # The lints use the CPU time that the tests leave.
    in_background lint_rust
    renice -n 19 -g "$job" &> /dev/null
    step tests run_tests
    renice -n 0 -g "$job" &> /dev/null
    collect
else
    step tests run_tests
    lint_rust
fi
step 'documentation examples' timeout --verbose 900 cargo test --workspace --doc --quiet
if $full; then
    step 'cgroup v2 in a virtual machine' bash agent/tests/cgroup2/run.sh
else
    reasons_for_skipping > "$work/skipped"
    for name in rustdoc 'licences, bans and sources' 'web UI lints and types' 'Python lints and types' \
        'cgroup v2 in a virtual machine'; do
        skip "$name" 'needs --full'
    done
fi
finish
