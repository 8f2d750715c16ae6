#!/usr/bin/env bash
# End-to-end stories on the build without optional parts, which the README's first command makes.
# They are a script so that `bash test.sh` need not compile the whole CLI.
#
#   bash cli/tests/core-build.sh ALLOT
set -u
checkout=$(realpath "$(dirname "$0")/../..")
. "$checkout/packaging/checks.sh"
home=$(mktemp -d) && mkdir "$home/bin" && ln -s "$(realpath "$1")" "$home/bin/allot" || exit
cp -r "$checkout/examples" "$home" && cd "$home" || exit
unset "${!ALLOT_@}" "${!XDG_@}"
export HOME=$home PATH=$home/bin:$PATH ALLOT_SHUTDOWN_DELAY=0s
pause=0.1 cluster=''
trap 'stop_cluster; rm -rf "$home"' EXIT

# It listens on free ports, because the reader may have a cluster of their own.
start_cluster() {
    # The background shell may truncate the file too late to hide the previous cluster's lines.
    : > ready
    allot local --port 0 "$@" > ready 2> notes < /dev/null &
    cluster=$!
    eventually grep -q '^ready batch' ready || cat notes
    ALLOT_MASTER=$(sed -n 's/^ready master //p' ready)
    export ALLOT_MASTER
}

stop_cluster() {
    [ -z "$cluster" ] || { kill -INT "$cluster" && wait "$cluster"; }
    cluster=''
}

# `shows PATTERN COMMAND...`: the command succeeds, and its whole output matches the glob.
shows() {
    local pattern=$1 output
    shift
    # shellcheck disable=SC2053
    output=$("$@" 2>&1) && [[ $output == $pattern ]] && return
    printf '%s\nexpected: %s\nprinted:  %s\n' "$*" "$pattern" "$output" >&2
    return 1
}

quick_start() {
    local steps step
    steps=$'\n'$(sed -n '/^## Quick start/,/^## /{/^```console/,/^```$/{/^```/!p}}' "$checkout/README.md")
    [[ $steps == $'\n$ allot'* ]]
    while [ -n "$steps" ]; do
        steps=${steps#$'\n$ '}
        step=${steps%%$'\n$ '*}
        steps=${steps#"$step"}
        step=${step//…/*}
        shows "${step#*$'\n'}" timeout 120 sh -c "${step%%$'\n'*}"
    done
}

web_ui() {
    local address=${ALLOT_MASTER#http://}
    exec 3<> "/dev/tcp/${address/://}"
    printf 'GET /ui/ HTTP/1.0\r\nhost: %s\r\n\r\n' "$address" >&3
    shows 'HTTP/1.? 200*<title>*' cat <&3
}

has_the_work() {
    eventually shows '*/web*running*' allot ps
    eventually shows '*hello*' allot run --cpus 0.1 --mem 32 -- echo hello
    shows '*1.53*' allot job history
}

# `lacks FEATURE COMMAND...`
lacks() {
    local status=0
    "${@:2}" > printed 2>&1 || status=$?
    shows "*feature \`$1\`*cargo build*" cat printed
    [ $status = 2 ]
}

absent_parts() {
    lacks functions allot function list
    lacks functions allot map -j2 echo ::: $'\xff'
    lacks functions allot functions --port 0
    lacks functions allot function-worker -- true
    lacks functions allot logs function hello
    lacks kubernetes allot kubernetes add --binaries bin
    lacks pools allot pool
    lacks pools allot pools provider slurm list
    lacks sim allot -o json sim run --seeds 0..1
    lacks slurm allot install-slurm bin
    lacks slurm allot job-node
    lacks spark allot spark conf
    lacks spark allot local --spark-port 0
    lacks spark allot setup --roles master,spark
    lacks stacks allot stack plan site.yaml
    ln -s allot bin/sbatch
    lacks slurm sbatch --wrap true
    shows '*kubernetes*Not in this build*' allot --help
    shows '*feature `stacks`*cargo build*' allot stack --help
}

# A backup that silently lacked Kubernetes would look complete.
backup_with_kubernetes() {
    echo '{}' | allot secret add /kubernetes/installation
    rejected 'feature `kubernetes`' allot backup partial.tar.gz
}

check 'the demo runs to its end' timeout 300 allot demo --exit

start_cluster --data cluster
require "the README's quick start prints what it shows" quick_start
check 'the master serves the web UI' web_ui
check 'a wrong file is rejected' rejected 'wordcount\.sub' allot app add examples/wordcount.sub
check 'a command that was left out says how to get it' absent_parts
check 'a backup is made' allot backup backup.tar.gz
check 'a backup reports the Kubernetes that it cannot save' backup_with_kubernetes

stop_cluster
mkdir cluster/functions
start_cluster --data cluster
check 'a restart keeps apps and jobs' has_the_work
check 'the data of an absent framework is reported' grep -q 'feature `functions`' notes

stop_cluster
start_cluster --data restored --restore backup.tar.gz
check 'a restore has the apps and jobs' has_the_work
finish
