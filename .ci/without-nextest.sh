#!/usr/bin/env bash
# Runs each test in its own process with a time limit, which `cargo test` cannot do.
#
#   without-nextest.sh BINARIES THREADS SECONDS
#
# BINARIES has one line per test binary: its crate's directory, a tab, and its path.
set -euo pipefail
binaries=$1 threads=$2
export limit=$3 timed=$PWD/.ci/timed.sh
results=$(mktemp)
export results
trap 'rm -f "$results"' EXIT

names() { "$@" --list --format terse | sed -n 's/: test$//p' | LC_ALL=C sort; }

list_tests() {
    local crate binary all skipped name
    while IFS=$'\t' read -r crate binary; do
        all=$(names "$binary")
        skipped=$(names "$binary" --ignored)
        for name in $(LC_ALL=C comm -23 <(echo "$all") <(echo "$skipped")); do
            printf '%s\0' "$crate" "$binary" "$name"
        done
    done < "$binaries"
}

run_one() {
    local crate=$1 binary=$2 name=$3 log result=PASS line
    log=$(mktemp)
    cd "$crate" || return
    CARGO_MANIFEST_DIR=$crate timeout --kill-after 10 "$limit" \
        "$timed" "$binary" --exact "$name" --nocapture < /dev/null > "$log" 2>&1 &
    # `timeout` has its own process group, which Ctrl-C does not reach.
    trap 'kill $!' INT TERM
    wait $! || if [ $SECONDS -ge "$limit" ]; then result=TIMEOUT; else result=FAIL; fi
    printf -v line '%7s [%4ds] %s %s' $result $SECONDS "${crate##*/}" "$name"
    echo "$line" >> "$results"
    if [ $result = PASS ]; then echo "$line"; else printf '%s\n%s\n' "$line" "$(sed 's/^/    /' "$log")"; fi
    rm -f "$log"
}
export -f run_one

list_tests | xargs -0 -n 3 -P "$threads" bash -c 'run_one "$@"' run_one
printf '\n%d tests run: %d passed\n' "$(wc -l < "$results")" "$(grep -c '^ *PASS ' "$results")"
! grep -v '^ *PASS ' "$results"
