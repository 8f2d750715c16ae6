#!/bin/sh
# `store NAME` leaves data in every component, which nothing reads until `check NAME`: a held job with
# an input, a completed one with its output, a function, a pool and a secret.
set -e
name=$2 shared=$PWD/shared PATH=$PWD/condor:$PATH
mkdir -p "$name"
cd "$name"

retry() {
    for _ in $(seq 40); do "$@" 2> /dev/null && return; sleep 1; done
    "$@"
}

submit() {
    printf '%s\n' 'executable = /bin/cp' 'transfer_executable = false' 'transfer_input_files = original' \
        'requirements = Machine == "outside"' 'request_cpus = 0.1' 'request_memory = 32' 'request_disk = 1' \
        "$@" queue > job.sub
    said=$(condor_submit -spool -terse job.sub)
    echo "${said%%.*}"
}

if [ "$1" = store ]; then
    { echo "$name"; seq 3000; } > original
    submit "arguments = original $shared/$name" 'hold = true' > held
    submit 'arguments = original result' 'log = events' > completed
    printf 'def handler(event, context):\n    return "%s"\n' "$name" > "$name.py"
    allot function deploy "$name.py" --timeout 30s
    allot pool add "$name" --resources 'cpus:0.01;mem:1' --max 1
    echo "$name" | allot secret set "/$name"
    allot job wait "$(cat completed)"
else
    # A release whose response was lost cannot be repeated, so the copy is the proof.
    retry sh -c "allot job release $(cat held); cmp original $shared/$name"
    retry condor_transfer_data "$(cat completed)"
    cmp original result
    grep 'Job terminated' events
    retry allot function invoke "$name" > returned
    grep -x "\"$name\"" returned
    retry allot pool show "$name"
    retry allot secret list | grep "/$name"
    retry allot function rm "$name"
    retry allot pool rm "$name"
fi
