#!/usr/bin/env bash
# Installs the wheel as an ordinary user outside the checkout, and runs the demo and an executor. It then installs
# the pure package from a git URL. Needs root.
#
#   bash packaging/check-wheel.sh                  checks the wheel of packaging/build.sh
#   bash packaging/check-wheel.sh --program FILE   makes a wheel of this program first
set -euo pipefail
checkout=$(realpath "$(dirname "$0")/..")
home=$(mktemp -d -p /var/tmp)
trap 'rm -rf "$home"' EXIT
if [ "${1:-}" = --program ]; then
    strip -o "$home/program" "$2"
    bash "$checkout/packaging/wheel.sh" "$home/program" "$(uname -m)" "$home"
else
    cp "$checkout"/target/packages/allotment-*"$(uname -m)".whl "$home"
fi
cd "$home"
python3 -m pip download --quiet --dest dependencies cloudpickle hatchling
mkdir -p repository/client
cp -r "$checkout/client/python" repository/client

cat > example.py << 'END'
import allotment_batch
from allotment import Executor

with Executor.local(cpus=2, mem="4g", gpus=0.25) as pool:
    assert list(pool.map(lambda rate: rate * 2, [1, 2, 3])) == [2, 4, 6]
END
cat > steps.sh << 'END'
python3 -m venv venv
venv/bin/pip install --quiet allotment-*.whl
venv/bin/allot demo --exit
venv/bin/python example.py

git -C repository init --quiet
git -C repository add .
git -C repository -c user.name=test -c user.email=test@localhost commit --quiet --message test
cp venv/bin/allot .
venv/bin/pip uninstall --quiet --yes allotment
venv/bin/pip install --quiet "git+file://$HOME/repository#subdirectory=client/python"
venv/bin/python example.py 2>&1 | grep "cannot find the program 'allot'"
ALLOT_PROGRAM=$HOME/allot venv/bin/python example.py
[ -z "$(find . -name 'allot-local-*')" ]
END
chown -R daemon .
unshare --net sh -c 'ip link set lo up && exec "$@"' sh setpriv --reuid daemon --regid daemon --clear-groups \
    env -i HOME="$home" TMPDIR="$home" PATH=/usr/bin:/bin PIP_NO_INDEX=1 PIP_FIND_LINKS="$home/dependencies" sh -e steps.sh
echo "the wheel and the git URL work"
