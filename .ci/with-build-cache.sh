#!/usr/bin/env bash
# Runs a command with a target directory that all checkouts on this machine share, one at a time.
# It is not in root's home, because the tests run its binaries as other users.
set -euo pipefail
export CARGO_TARGET_DIR=/var/cache/allotment/target
install -d -m 755 "${CARGO_TARGET_DIR%/*}" "$CARGO_TARGET_DIR"
exec 9> "$CARGO_TARGET_DIR.lock"
flock --nonblock 9 || { echo "waiting for another run that uses $CARGO_TARGET_DIR" >&2; flock 9; }

# Cargo compares modification times, so it would take another checkout's crates for this one's.
checkout=$(stat --format '%n %i %W' "$PWD")
if [ "$(cat "$CARGO_TARGET_DIR/checkout" 2> /dev/null)" != "$checkout" ]; then
    find "$CARGO_TARGET_DIR" -regextype posix-extended \
        -regex '.*/((\.fingerprint|build|deps)/(lib)?allotment[-_][^/]*|debug/incremental)' -prune -exec rm -rf {} +
    echo "$checkout" > "$CARGO_TARGET_DIR/checkout"
fi
# A process that outlives its test must not keep the lock.
"$@" 9>&-
