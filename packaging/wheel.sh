#!/usr/bin/env bash
# Makes the Python wheel with a static `allot`. Needs pip, which downloads the build backend.
#
#   bash packaging/wheel.sh PROGRAM MACHINE DIRECTORY
set -euo pipefail
[ $# = 3 ] || { echo "usage: packaging/wheel.sh PROGRAM MACHINE DIRECTORY" >&2; exit 2; }
ALLOT_WHEEL_PROGRAM=$(realpath "$1") ALLOT_WHEEL_MACHINE=$2 \
    python3 -m pip wheel --quiet --no-deps --wheel-dir "$3" "$(realpath "$(dirname "$0")/../client/python")"
