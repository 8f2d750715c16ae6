#!/usr/bin/env bash
# Measures plans of 1,000 resources beside aws-sam-translator, on a private cluster. Needs root and .ci/install.sh.
# Usage: stacks.sh ALLOT
set -euo pipefail
allot=$(realpath "${1:?usage: stacks.sh ALLOT}")
[ "${2:-}" = inside ] || exec unshare --net bash "$0" "$allot" inside
"$allot" --version
ip link set lo up
python=${XDG_CACHE_HOME:-$HOME/.cache}/allotment/templates/bin/python
work=$(mktemp -d)
cd "$work"
export XDG_CONFIG_HOME=$work AWS_DEFAULT_REGION=us-east-1 AWS_EC2_METADATA_DISABLED=true
"$allot" local --agents 0 --data "$work/data" > log 2>&1 &
trap 'kill $!; wait; rm -rf "$work"' EXIT
until "$allot" function list &> /dev/null; do kill -0 $!; sleep 0.2; done

printf 'Transform: AWS::Serverless-2016-10-31\nResources:\n' > large.yaml
for n in $(seq 500); do
    echo "  A$n: {Type: 'Allot::App', Properties: {cmd: sleep $n, instances: 0}}
  F$n:
    Type: AWS::Serverless::Function
    Properties: {Runtime: python3.11, Handler: index.h, InlineCode: 'h = lambda *_: $n',
      Environment: {Variables: {PEER: !GetAtt A$n.Host}}, Events: {E: {Type: Schedule, Properties: {Schedule: rate(1 day)}}}}"
done >> large.yaml

# Prints the median time of three runs of a command, and its peak memory.
measure() {
    "$python" -c '
import resource, subprocess, sys, timeit
times = timeit.repeat(lambda: subprocess.run(sys.argv[2:], check=True, capture_output=True), number=1, repeat=3)
print(f"{sys.argv[1]}: {sorted(times)[1]:.2f} s, {resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss >> 10} MiB")' "$@"
}
measure 'plan of a new stack' "$allot" stack plan large.yaml
"$allot" stack apply large.yaml > /dev/null
measure 'plan of the applied stack' "$allot" stack plan large.yaml
measure 'aws-sam-translator' "$python" -c '
from samtranslator.translator.transform import transform
from samtranslator.yaml_helper import yaml_parse
transform(yaml_parse(open("large.yaml").read()), {}, None)'
