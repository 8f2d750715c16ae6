#!/usr/bin/env bash
# Tests the rolling upgrade of docs/upgrades.md on a secured cluster with three masters.
#
#   bash packaging/upgrade.sh            builds the last release from git, and the checkout
#   bash packaging/upgrade.sh OLD        takes the old binary, and builds the checkout
#   bash packaging/upgrade.sh OLD NEW    builds nothing
#
# Needs root. The checks are in upgrade-cluster.sh, which runs in its own network, PID and mount
# namespaces. If one fails, the components' logs are copied to target/upgrade/logs.
set -euo pipefail
release=a24cf5cb
old=${1:+$(realpath "$1")} new=${2:+$(realpath "$2")}
cd "$(dirname "$0")/.."
machine=$(uname -m)
. packaging/machine.sh
[ "$(id -u)" = 0 ] || { echo "$0: needs root for namespaces and task users" >&2; exit 1; }
need jq jq
need curl curl
need ip iproute2
need pgrep procps

target=${CARGO_TARGET_DIR:-target}
cache=$target/upgrade
mkdir -p "$cache"
if [ -z "$old" ]; then
    mkdir -p "$cache/$release"
    git archive "$release" | tar -x -C "$cache/$release"
    (cd "$cache/$release" && cargo build --locked --bin allot --target-dir target)
    old=$cache/$release/target/debug/allot
fi
if [ -z "$new" ]; then
    cargo build --locked --bin allot
    new=$target/debug/allot
fi

# The name of an agent's cgroups, as in `cgroup_name` in agent/src/edge/store.rs.
cgroup_name() {
    local byte hash=$((0xcbf29ce484222325))
    for byte in $(stat --printf '%d:%i:%n' "$1" | od -An -v -tu1); do
        hash=$(((hash ^ byte) * 0x100000001b3))
    done
    printf '%016x\n' "$hash"
}

# The kernel kills every process of the PID namespace with its first one. Cgroups and files remain.
# shellcheck disable=SC2317 # the trap calls it
clean_up() {
    local status=$? name
    trap '' INT TERM
    if [ -n "$cluster" ]; then
        pkill --signal KILL --parent "$cluster" || true
        wait "$cluster" || true
    fi
    while read -r name; do
        find /sys/fs/cgroup/{,*/}allotment{,-revocable}/"$name" -depth -type d -delete 2> /dev/null || true
    done < "$work/cgroups"
    rm -rf "$cache/logs"
    if [ "$status" != 0 ]; then
        cp -r "$work/logs" "$cache/logs"
        echo "the logs are in $cache/logs" >&2
    fi
    rm -rf "$work"
}

# Under /tmp, because the users' tasks must be able to reach it.
work=$(realpath "$(mktemp -d /tmp/allot-upgrade.XXXXXX)") cluster=''
chmod 755 "$work"
mkdir "$work"/{old,new,logs,tmp,agent1,agent2}
for agent in agent1 agent2; do cgroup_name "$work/$agent"; done > "$work/cgroups"
trap clean_up EXIT
trap 'exit 130' INT TERM
install -m 755 "$old" "$work/old/allot"
install -m 755 "$new" "$work/new/allot"

env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME="$work/root" \
    unshare --net --pid --mount-proc --kill-child bash packaging/upgrade-cluster.sh "$work" &
cluster=$!
status=0
wait "$cluster" || status=$?
cluster=''
exit "$status"
