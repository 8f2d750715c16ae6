#!/usr/bin/env bash
# Runs every check and test. Needs Rust and gcc; installs what else it needs.
#
#   bash test.sh
#
# Takes root for the tests of cgroups, namespaces and users; without root those parts have
# nothing to test and the plain-process tests run alone.
set -euo pipefail
cd "$(dirname "$0")"

step() { printf '\n== %s\n' "$*"; }

# --- What a bare Debian lacks -------------------------------------------------------------
# python3-venv: the htcondor wheel, which reads our event logs and expands submit files.
# util-linux: setpriv, to run the plain-process tests without root.
# iproute2: `ip`, for tests on a network of namespaces.
# nftables, containernetworking-plugins, iptables: to look at containers' networks from outside,
# and plugins that are not ours.
# docker-registry, skopeo, umoci, buildah, mmdebstrap: container images that are not ours, and who serves them.
# haproxy: a load balancer that follows the event stream of services.
# chromium, a font, tmux, prometheus: the page, `allot top`, the alert rules. npm: lints and types of the page.
# default-jre-headless: Apache Spark.
# libnss-extrausers: accounts that only getent finds.
# openssl: a server for health checks over HTTPS.
# qemu, busybox, cpio, binutils: a virtual machine with cgroup v2 (agent/tests/cgroup2/run.sh).
need=()
python3 -c 'import venv, ensurepip' 2>/dev/null || need+=(python3 python3-venv)
command -v setpriv >/dev/null || need+=(util-linux)
command -v ip >/dev/null || need+=(iproute2)
command -v nft >/dev/null || need+=(nftables)
[ -x /usr/lib/cni/bridge ] || need+=(containernetworking-plugins)
command -v iptables >/dev/null || need+=(iptables)
command -v docker-registry >/dev/null || need+=(docker-registry)
command -v skopeo >/dev/null || need+=(skopeo)
command -v umoci >/dev/null || need+=(umoci)
command -v buildah >/dev/null || need+=(buildah)
command -v mmdebstrap >/dev/null || need+=(mmdebstrap)
[ -d /var/lib/extrausers ] || need+=(libnss-extrausers)
command -v curl >/dev/null || need+=(curl)
command -v haproxy >/dev/null || need+=(haproxy)
command -v "${CHROMIUM:-chromium}" >/dev/null || need+=(chromium fonts-dejavu-core)
command -v tmux >/dev/null || need+=(tmux)
command -v promtool >/dev/null || need+=(prometheus)
command -v npm >/dev/null || need+=(npm)
command -v java >/dev/null || need+=(default-jre-headless)
command -v openssl >/dev/null || need+=(openssl)
command -v qemu-system-x86_64 >/dev/null || need+=(qemu-system-x86)
command -v busybox >/dev/null || need+=(busybox-static)
command -v unsquashfs >/dev/null || need+=(squashfs-tools)
command -v cpio >/dev/null || need+=(cpio)
command -v strip >/dev/null || need+=(binutils)
if [ ${#need[@]} -gt 0 ]; then
    if [ "$(id -u)" != 0 ]; then
        echo "test.sh needs ${need[*]}; install them (apt-get install ${need[*]}) and run it again" >&2
        exit 1
    fi
    step "apt-get install ${need[*]}"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${need[@]}"
fi

# Spark's wheel is 450 MB: it comes while everything is compiled. Its test waits for it, and
# tries again and says why if this fails.
nice bash frameworks/spark/tests/wheel.sh >/dev/null 2>&1 &

step "formatting"
cargo fmt --all --check

step "lints"
cargo clippy --workspace --all-targets --quiet -- -D warnings

step "lints and types of the page"
(cd page && npm ci --silent --no-audit --no-fund && npm run --silent check)

step "lints and types of Python"
tools=${CARGO_TARGET_DIR:-target}/python-tools
[ -x "$tools/bin/mypy" ] || { python3 -m venv "$tools" && "$tools/bin/pip" install --quiet ruff==0.13.0 mypy==1.18.1; }
"$tools/bin/ruff" check --quiet --no-cache .
"$tools/bin/mypy" --strict --cache-dir=/dev/null benches/src
"$tools/bin/mypy" --strict --cache-dir=/dev/null cli/tests/docker
"$tools/bin/mypy" --strict --cache-dir=/dev/null cli/tests/htcondor
"$tools/bin/mypy" --strict --cache-dir=/dev/null frameworks/batch/python/src

step "documentation"
RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --quiet

if command -v cargo-deny >/dev/null; then
    step "licences, bans, sources"
    cargo deny --log-level error check licenses bans sources
fi

step "tests"
# The tests of teams need several Unix users.
skip=()
[ "$(id -u)" = 0 ] || skip=(-- --skip teams::as_root)
if command -v cargo-nextest >/dev/null; then
    cargo nextest run --workspace --no-fail-fast "${skip[@]}"
else
    cargo test --workspace --no-fail-fast "${skip[@]}"
fi

step "isolation on cgroup v2, in a virtual machine"
bash agent/tests/cgroup2/run.sh

step "documentation examples"
cargo test --workspace --doc --quiet

echo
echo "all checks passed"
