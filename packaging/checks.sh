# shellcheck shell=bash
# The test harness of systemd-guest.sh and upgrade.sh. Do not use `set -e` around it.
#
# A check is a command or function. It runs in a subshell and fails at its first failing command.
# Bash ignores failures inside conditions, so join the commands of a function that you pass to
# `eventually` or `rejected` with `&&`.

passed=0 failed=0

# `check DESCRIPTION COMMAND...` prints one line, and the command's output if it fails.
check() {
    local description=$1 log status
    shift
    log=$(mktemp)
    (
        set -eEu -o pipefail
        shopt -s inherit_errexit
        trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR
        "$@"
    ) < /dev/null > "$log" 2>&1
    status=$?
    if [ "$status" = 0 ]; then
        passed=$((passed + 1))
        echo "ok      $description"
    else
        failed=$((failed + 1))
        echo "FAILED  $description"
        tail -n 30 "$log" | sed 's/^/        /'
    fi
    rm -f "$log"
    return "$status"
}

# `require DESCRIPTION COMMAND...` is a check that all later checks depend on.
require() {
    check "$@"
    # Not `check || ...`: that would be a condition, in which failures are ignored.
    local status=$?
    [ "$status" = 0 ] || finish
}

# Prints the totals and exits.
finish() {
    echo "$passed passed, $failed failed"
    exit $((failed > 0 || passed == 0))
}

# `eventually COMMAND...` repeats the command until it succeeds. The limit only ends a hung test.
eventually() {
    local output end=$((SECONDS + ${patience:-120}))
    until output=$("$@" 2>&1); do
        if [ "$SECONDS" -ge "$end" ]; then
            printf 'gave up waiting for: %s\n%s\n' "$*" "$output" >&2
            return 1
        fi
        sleep "${pause:-0.5}"
    done
}

# `prints EXPECTED COMMAND...`: the command succeeds and prints exactly this.
prints() {
    local expected=$1 output
    shift
    output=$("$@") && [ "$output" = "$expected" ] && return
    printf '%s\nexpected: %s\nprinted:  %s\n' "$*" "$expected" "$output" >&2
    return 1
}

# `rejected PATTERN COMMAND...`: the command fails, with output that matches the extended regex.
rejected() {
    local pattern=$1 output
    shift
    ! output=$("$@" 2>&1) && grep -Eiq -- "$pattern" <<< "$output" && return
    printf '%s\nexpected a failure with: %s\nprinted: %s\n' "$*" "$pattern" "$output" >&2
    return 1
}

# `query FILTER COMMAND...` runs an allot command and applies a jq filter to its JSON.
query() {
    local filter=$1 output
    shift
    output=$("$@" --output json) && jq --raw-output --compact-output --sort-keys "$filter" <<< "$output"
}
