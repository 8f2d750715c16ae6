#!/usr/bin/env bash
# Installs the package as a user would, and runs test modules against a queue. It writes to the current directory.
#
#   ALLOT_PROGRAM=... ALLOT_MASTER=... ALLOT_BATCH=... run.sh VENV MODULE...
#
# VENV keeps the packages of requirements.txt between runs. A second run waits while the first installs them.
set -euo pipefail
: "${ALLOT_PROGRAM:?}" "${ALLOT_MASTER:?}" "${ALLOT_BATCH:?}"
tests=$(dirname "$(realpath "$0")")
venv=$(realpath "$1")
shift

exec 9>"$venv.lock"
flock 9
if ! cmp -s "$tests/requirements.txt" "$venv/requirements.txt"; then
    python3 -m venv --clear "$venv"
    "$venv/bin/pip" install --quiet --requirement "$tests/requirements.txt"
    cp "$tests/requirements.txt" "$venv"
fi
exec 9>&-

"$venv/bin/pip" install --quiet --no-index --no-build-isolation --upgrade --target site "$tests/.."
export PATH=$PWD/site/bin:$venv/bin:$PATH PYTHONPATH=$PWD/site:$tests PYTHONDONTWRITEBYTECODE=1
export XDG_CONFIG_HOME=$PWD/config XDG_CACHE_HOME=$PWD/cache
unset ALLOT_CREDENTIALS
exec python -m unittest "$@"
