#!/usr/bin/env bash
# Measures the Python executor beside Ray, Dask and the standard process pool, on a private cluster without outside
# network. Needs root, and the tools of .ci/install.sh.
# Usage: executor.sh ALLOT [calls|memory|start|large]...
set -euo pipefail
allot=$(realpath "${1:?usage: executor.sh ALLOT [calls|memory|start|large]...}")
shift
"$allot" --version
cd "$(dirname "$0")/.."
python=${XDG_CACHE_HOME:-$HOME/.cache}/allotment/python/bin/python
home=$(mktemp -d)
trap 'rm -rf "$home"' EXIT
"$python" -m pip install --quiet --no-deps --target "$home/site-packages" ./client/python
mkdir "$home/study"
env -i -C "$home/study" HOME="$home" TMPDIR="$home" PYTHONPATH="$home/site-packages" \
    PATH="${allot%/*}:${python%/*}:/usr/bin:/usr/sbin" \
    unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$python" -B "$PWD/benches/src/executor.py" "$@"
