#!/bin/sh
# Prints what a job sees. With PROBE_WRITES, it also creates those files.
if [ . -ef "${_CONDOR_SCRATCH_DIR:-/nonexistent}" ]; then
    echo "cwd: sandbox"
    find -L . -type f ! -name '.*' ! -name '_condor_*' | sort | sed 's/^\.\//sees: /'
else
    echo "cwd: $(pwd)"
fi
for argument; do printf 'argument: [%s]\n' "$argument"; done
env | grep '^MY_' | sort
sed 's/^/stdin: /'
for path in $PROBE_WRITES; do
    mkdir -p "$(dirname "$path")" && echo "written to $path" >"$path"
done
