#!/usr/bin/env bash
# Tests the rolling upgrade of docs/upgrades.md from the last release, in two parts:
#
#   --components   restarts one process at a time, under old and new leaders (upgrade-cluster.sh), and
#                  uses the options of jobs, routes and workers across versions (upgrade-options.sh)
#   --machines     upgrades the package on three machines with work in every framework, and restores
#                  their backup on three others (systemd-upgrade.sh)
#
# Both run unless the first argument selects one. An empty OLD or NEW is built.
#
#   bash packaging/upgrade.sh            builds the last release from git, and the checkout
#   bash packaging/upgrade.sh OLD        takes the old binary, and builds the checkout
#   bash packaging/upgrade.sh OLD NEW    builds nothing
#
# Needs root on x86_64 Debian, and the tools of .ci/install.sh. Each part runs in its own network, PID
# and mount namespaces. After a failure, the logs are in target/upgrade/logs or target/systemd/upgrade.
set -euo pipefail
release=9139f939
part=both
case ${1:-} in
    --components | --machines) part=${1#--}; shift;;
esac
for program; do
    [ -z "$program" ] || [ -x "$program" ] ||
        { echo "$0: $program is not a program; see the usage at the top of this script" >&2; exit 2; }
done
old=${1:+$(realpath "$1")} new=${2:+$(realpath "$2")}
cd "$(dirname "$0")/.."
machine=$(uname -m)
. packaging/machine.sh
[ "$(id -u)" = 0 ] || { echo "$0: needs root for namespaces and task users" >&2; exit 1; }
need jq jq
need curl curl
need ip iproute2
need pgrep procps
if [ "$part" != components ]; then
    need docker-registry docker-registry
    need skopeo skopeo
    need busybox busybox-static
    export ALLOT_TEST_KUBERNETES=${ALLOT_TEST_KUBERNETES:-${XDG_CACHE_HOME:-$HOME/.cache}/allotment/kubernetes/bin}
    need "$ALLOT_TEST_KUBERNETES/kube-apiserver" 'it with .ci/install.sh, or set ALLOT_TEST_KUBERNETES'
fi

target=${CARGO_TARGET_DIR:-target}
cache=$target/upgrade
mkdir -p "$cache/$release"
git archive "$release" | tar -x -C "$cache/$release"
if [ -z "$old" ]; then
    (cd "$cache/$release" && CARGO_INCREMENTAL=0 ALLOT_BUILD_COMMIT=$release cargo build --locked --bin allot --target-dir target)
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
    if [ "$status" != 0 ] && [ "$part" != machines ]; then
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

echo "from $("$old" --version) to $("$new" --version)"
status=0
if [ "$part" != machines ]; then
    for checks in upgrade-cluster.sh upgrade-options.sh; do
        env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME="$work/root" \
            unshare --net --pid --mount-proc --kill-child bash "packaging/$checks" "$work" &
        cluster=$!
        wait "$cluster" || status=$?
        cluster=''
    done
fi
if [ "$part" != components ]; then
    # The old package gets the units and maintainer scripts of its own release.
    bash "$cache/$release/packaging/build.sh" --fast --no-wheel --no-rpm --program "$work/old/allot" \
        --out "$work/old" > /dev/null
    bash packaging/build.sh --fast --no-wheel --no-rpm --program "$work/new/allot" --out "$work/new" > /dev/null
    bash packaging/systemd.sh --upgrade "$work"/new/*.deb "$work"/old/*.deb || status=$?
fi
exit "$status"
