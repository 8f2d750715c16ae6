#!/usr/bin/env bash
# Checks that the options of jobs, routes and workers mean the same in every mixture of two releases.
# packaging/upgrade.sh runs this file in new namespaces, with a work directory.
#
# A story uses each option, and restarts the cluster on its data halfway. It is told with each
# version as the client, as the first cluster and as the second. The old release alone is the oracle.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
[ $$ = 1 ] || { echo "$0: run packaging/upgrade.sh instead" >&2; exit 2; }
. packaging/checks.sh
work=$1
patience=120

# An ordinary user needs no cgroups, which would outlive the namespaces.
as_nobody() { setpriv --reuid nobody --regid nogroup --clear-groups env HOME="$PWD/../home" USER=nobody "$@"; }
run() { as_nobody env PATH="$PWD/../bin:$PATH" timeout "$patience" "$@"; }

start() {
    as_nobody "$work/$1/allot" local --data ../data --ingress-port 8081 --resources 'cpus:4;mem:4096;ports:[31000-31099]' \
        >> "$work/logs/options-$name" 2>&1 &
    eventually run allot job list
    eventually run allot app list
    eventually run allot function list
}

stop() {
    pkill --full "^$work/(old|new)/allot local" || return 0
    eventually rejected '' pgrep --full "^$work/(old|new)/allot local"
}

# The options of every job in the queue, as HTCondor's and Slurm's commands show them.
options() {
    run condor_q -allusers -af ClusterId ProcId JobStatus ArrayIndices ArrayThrottle Dependencies \
        RemoveIfUnsatisfiable TimeLimit ContainerWorkdir SlurmNodes SlurmMail 'isString(ProjectSnapshot)' PeriodicRemove
    run squeue --array --noheader --sort i --format '%i %j %T %l %E %D'
}

status_of() { curl --silent --max-time "$patience" --output /dev/null --write-out '%{http_code}\n' --header 'Host: slow.test' "127.0.0.1:8081/$1"; }

submits() {
    run sbatch --quiet --hold --job-name first --time 5 --nodes 1-2 --mem 32 --mail-type END --wrap 'echo "$SLURM_JOB_NAME" > first.out'
    run sbatch --quiet --hold --job-name lifted --time 5 --mem 32 --wrap true
    run sbatch --quiet --job-name array --array 2-6:2%1 --dependency afterok:1 --mem 32 --output 'array-%a.out' --wrap 'echo "$SLURM_ARRAY_TASK_ID"'
    run allot job run --no-wait --name project --dependency afterok:1 --time 1h -- sh script.sh
    run allot job run --no-wait --name late --dependency afterok:1 --time 1h --no-project -- sleep 999
    run allot job run --no-wait --name image --dependency afternotok:1 --no-project --image 127.0.0.1:1/none --workdir /inside -- true
    run scontrol update JobId=1 TimeLimit=7
    run scontrol update JobId=2 TimeLimit=UNLIMITED
    run condor_qedit 7.0 TimeLimit 1
    run condor_qedit 3.4 PeriodicRemove false
    jq -n --arg cmd "exec python3 $PWD/slow.py" '{id: "/slow", $cmd, cpus: 0.1, mem: 64, portDefinitions: [{port: 0}],
        labels: {ALLOT_INGRESS_HOSTS: "slow.test", ALLOT_INGRESS_TIMEOUT: "2s"}}' | run allot app add - --wait
}

# `story CLIENT FIRST SECOND` prints what a user sees.
story() {
    name=$1-$2-$3
    stop >&2
    install -d -o nobody "$work/$name"/{,bin,home,data,files}
    cd "$work/$name/files"
    echo 'echo from the project > result.txt' > script.sh
    cat > slow.py << 'END'
import http.server, os, time
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        time.sleep(int(self.path[1:]))
        self.send_response(204)
        self.end_headers()
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
END
    ln -s "$work/$1/allot" ../bin/allot
    run allot install-slurm ../bin >&2
    run allot install-condor ../bin >&2

    start "$2" >&2
    submits >&2
    options
    stop >&2
    start "$3" >&2
    options
    run scontrol release 1 2
    eventually prints '' run squeue --noheader >&2
    run sacct --allocations --noheader --parsable2 --starttime 2020-01-01 --format JobID,JobName,State,Timelimit
    tail first.out array-?.out result.txt
    eventually prints 204 status_of 0 >&2
    status_of 20
    run allot map --no-project --constraint hostname=localhost echo ::: mapped
    # No agent matches, so a worker would start only if the constraint were lost.
    run timeout 5 allot map --no-project --constraint hostname=elsewhere echo ::: misplaced || echo "waited: $?"
}

records() {
    story old old old > "$work/expected"
    cat "$work/expected"
    grep -q '^7|late|TIMEOUT' "$work/expected"
    grep -qx mapped "$work/expected"
    grep -qx 504 "$work/expected"
    grep -qx 'waited: 124' "$work/expected"
}

agrees() {
    story "$@" > "$work/found"
    diff "$work/expected" "$work/found"
}

ip link set lo up
require 'the old release tells the story' records
for versions in {old,new}' '{old,new}' '{old,new}; do
    read -r client first second <<< "$versions"
    [ "$versions" = 'old old old' ] ||
        check "the $client CLI sees the same on the $first cluster, restarted as the $second one" agrees "$client" "$first" "$second"
done
finish
