#!/usr/bin/env bash
# Runs a command in a copy of this checkout, with a target directory that outlives the checkout.
#
# Cargo compares paths and modification times, and a new clone has other ones. So all checkouts on
# this machine are copied to one directory, one at a time. A file is written only if its checksum
# differs, and then gets the current time, so Cargo rebuilds exactly what differs.
set -euo pipefail
checkout=$(realpath "$(dirname "$0")/..")
# It is not in root's home, because the tests run its binaries as other users.
cache=${ALLOT_TEST_BUILD_CACHE:-/var/cache/allotment/build}
export CARGO_TARGET_DIR=$cache/target
umask 022
mkdir -p "$cache/source" "$CARGO_TARGET_DIR"
exec 9> "$cache/lock"
flock --nonblock 9 || { echo "waiting for another run that uses $cache" >&2; flock 9; }

command -v rsync > /dev/null || { apt-get update -qq && apt-get install -y -qq rsync > /dev/null; }
rsync --recursive --links --perms --chmod=u+w,a+rX --checksum --delete --force \
    --exclude=/.git --exclude=/target --exclude=node_modules/ "$checkout/" "$cache/source/"
# The API check and the rotation read the checkout's history.
rm -rf "$cache/source/.git"
if repository=$(git -C "$checkout" rev-parse --resolve-git-dir "$checkout/.git" 2> /dev/null); then
    echo "gitdir: $repository" > "$cache/source/.git"
fi
# With the commit in the version, a change to the manual would rebuild the CLI and its tests.
export ALLOT_BUILD_COMMIT=${ALLOT_BUILD_COMMIT-}

cd "$cache/source"
# A process that outlives its test must not keep the lock.
"$@" 9>&-
