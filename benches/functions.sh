#!/usr/bin/env bash
# Measures functions and maps beside their peers, on a private cluster without outside network. Needs root,
# and Debian's parallel and time.
# Usage: functions.sh ALLOT [cold|warm|rate|kills|memory|commands]...
set -euo pipefail
allot=$(realpath "${1:?usage: functions.sh ALLOT [cold|warm|rate|kills|memory|commands]...}")
shift
"$allot" --version
cd "$(dirname "$0")/.."
tools=$PWD/target/function-peers
if [ ! -x "$tools/bin/ray" ]; then
    /usr/bin/python3 -m venv "$tools"
    "$tools/bin/pip" install --quiet awslambdaric==4.2.3 functions-framework==3.10.3 ray==2.61.0
fi
cargo build --quiet --release --package allotment-map --example echo --target-dir "$tools/rust"
export PATH=${allot%/*}:$PATH
exec unshare --net sh -c 'ip link set lo up && exec "$@"' sh \
    "$tools/bin/python" benches/src/functions.py "$tools/rust/release/examples/echo" "$@"
