#!/usr/bin/env bash
# The three-machine checks of packaging/upgrade.sh. They upgrade the package under work in every
# framework, and then restore the old release's backup on three other machines.
# shellcheck disable=SC2317,SC2329 # `check` calls the functions.
set -u
[ $$ = 1 ] || { echo "$0: run packaging/upgrade.sh instead" >&2; exit 2; }
work=$1 debian=$2 logs=$3/upgrade new=$4 old=$5
kubernetes=${ALLOT_TEST_KUBERNETES:?run packaging/upgrade.sh instead}
spark=$(bash frameworks/spark/tests/wheel.sh) || exit
. packaging/checks.sh
. packaging/containers.sh
address+=([five]=5 [six]=6)
patience=${patience:-300} pause=2
registry=10.79.0.254:5000
mkdir -p "$logs"

# Commands run on the machine $here.
here=one
allot() { on "$here" allot "$@"; }
kubectl() { on "$here" /opt/kubectl "$@"; }
as_alice() { on "$here" runuser --user alice -- env -C /home/alice HOME=/home/alice "$@"; }
is_redundant() { prints 1 query .machine_failures_tolerated allot status; }

# --- Machines ------------------------------------------------------------------------------
prepares() {
    local root=$work/debian
    cp -L "$kubernetes"/{etcd,kubectl,kube-{apiserver,controller-manager,scheduler}} "$root/opt"
    cp -r "$spark"/lib/python3*/site-packages/pyspark "$root/opt/spark"
    cp examples/functions/hello.py packaging/upgrade/* "$root/test"
    chmod -R a+rX "$root"/{opt,test}
    cp "$old" "$root/root/old.deb"
    cp "$new" "$root/root/new.deb"
    chroot "$root" useradd --create-home alice
    # Slurm's commands need a shared file system.
    cp -a "$root/home" "$work"

    ip link set lo up
    ip address add "${registry%:*}/24" dev lan
    echo "{version: 0.1, http: {addr: '$registry'}, storage: {filesystem: {rootdirectory: '$work/registry'}}}" > "$work/registry.yml"
    docker-registry serve "$work/registry.yml" &> "$logs/registry.log" &
    install -D "$(command -v busybox)" "$work/image/bin/sleep"
    tar -czf "$work/image.tar.gz" -C "$work/image" bin
    eventually env no_proxy='*' NO_PROXY='*' \
        skopeo copy --dest-tls-verify=false "tarball:$work/image.tar.gz" "docker://$registry/sleep:1"
}

# `sets_up VERSION FIRST SECOND THIRD [FLAG...]` passes the flags to the first machine's setup.
sets_up() {
    local name flags="--resources=cpus:8;mem:8192 --attributes=FileSystemDomain:site --insecure-registries=$registry"
    for name in "${@:2:3}"; do
        mkdir -p "$work/$name/data"
        boot "$name"
        on "$name" dpkg --install "/root/$1.deb"
        on "$name" allot install-slurm /usr/bin
        printf '%s\n' "ALLOT_AGENT_FLAGS='$flags'" ALLOT_BATCH_FLAGS=--file-system-domain=site > "$(path_on "$name" /etc/allot/env)"
    done
    [ ! -e "$work/old.backup" ] || cp "$work/old.backup" "$(path_on "$2" /root)"
    on "$2" allot setup --name "$2" "${@:5}"
    for name in "$3" "$4"; do
        on "$name" allot setup --name "$name" --join "$(allot token add master --for 15m --uses 7)"
    done
    allot kubernetes add --binaries /opt --node "$2,$3,$4"
    eventually is_redundant
}

# --- Work ----------------------------------------------------------------------------------
# Each kind of work is one process, `sleep NUMBER`. The files in packaging/upgrade use these numbers too.
declare -A number=([app]=90001 [job]=90002 [sbatch]=90003 [pod]=90004 [pool]=90005 [stack]=90006 [spark]=90007)
pid_of() { pgrep --exact --full "[a-z/]*sleep ${number[$1]}"; }
runs_once() { [[ $(pid_of "$1") =~ ^[0-9]+$ ]]; }
is_same_process() { prints "$(< "$work/$1.pid")" pid_of "$1"; }

remember() {
    eventually runs_once "$1" || { allot ps --wide | grep -v /kubernetes/; as_alice sh -c 'tail ./*.out'; return 1; }
    pid_of "$1" > "$work/$1.pid"
}

starts_an_app() {
    on one sh -c 'printf hunter2 > key; allot secret set /key --file key'
    jq -n --arg cmd "test \$KEY = hunter2 && exec sleep ${number[app]}" '{id: "/web", $cmd, cpus: 0.1, mem: 32,
        env: {KEY: {secret: "key"}}, secrets: {key: {source: "/key"}}}' | allot app add - --wait
    remember app
}

starts_jobs() {
    as_alice allot login "$(allot user add alice run view)"
    as_alice allot job run --cpus 0.1 --mem 32 --stdout job.out -- /bin/sh -c "sleep ${number[job]}; echo finished"
    prints 2 as_alice sbatch --parsable --mem 128 --wrap "srun sh -c 'sleep ${number[sbatch]}; true' && srun echo finished"
    prints 3 as_alice sbatch --parsable --mem 128 --array 1-2 --dependency afterok:2 --wrap true
    remember job
    remember sbatch
}

# Spark verifies the framework's certificate, which on a master's machine names only localhost.
starts_spark() {
    local conf
    conf=$(as_alice allot spark conf --url https://localhost:7070 --driver-host "10.79.0.${address[$here]}" --dir "spark-$here")
    on "$here" systemd-run --unit driver --remain-after-exit --uid alice --working-directory /home/alice \
        --setenv SPARK_HOME=/opt/spark --setenv SPARK_CONF_DIR="$conf" \
        /opt/spark/bin/spark-submit /test/wait.py
    remember spark
}

starts_a_pod() {
    kubectl create configmap kept --from-literal=key=value
    kubectl create deployment sleeper --image "$registry/sleep:1" -- /bin/sleep "${number[pod]}"
    remember pod
}

# A local pool's agent runs only the tasks of the controller's account.
starts_a_pool() {
    allot pool add small --resources 'cpus:0.1;mem:64' --attributes site:pool --max 2
    jq -n --arg cmd "exec sleep ${number[pool]}" '{id: "/pooled", $cmd, cpus: 0.1, mem: 32, user: "allot",
        constraints: [["site", "IS", "pool"]]}' | allot app add -
    remember pool
}

starts_a_stack() {
    allot stack add site.yaml --input "image=$registry/sleep:1"
    remember stack
}

starts_functions() {
    allot function add hello.py --timeout 60s
    allot function add event.py --timeout 2h
    allot function invoke event '{}' --no-wait
    eventually function_answers
}

function_answers() { prints '{"greeting": "Hello, world!"}' allot function invoke hello '{"name": "world"}'; }

backs_up() {
    allot backup /root/old.backup
    cp "$(path_on one /root/old.backup)" "$work"
}

# --- Checks of a running cluster -------------------------------------------------------------
upgrades() {
    local unit pid
    on "$1" dpkg --install /root/new.deb
    eventually is_redundant
    for unit in master agent services batch spark pools functions; do
        pid=$(on "$1" systemctl show --value --property MainPID "allot-$unit")
        prints /usr/bin/allot on "$1" readlink "/proc/$pid/exe"
    done
}

# The framework is an app, so the package does not restart it.
upgrades_kubernetes() {
    local pid pids
    allot kubernetes add
    eventually is_redundant
    pids=$(pgrep --full '^[^ ]*allot .*kubernetes serve')
    for pid in $pids; do cmp "/proc/$pid/exe" "$(path_on one /usr/bin/allot)"; done
}

nothing_restarted() {
    local kind status=0
    for kind in "${!number[@]}"; do is_same_process "$kind" || status=1; done
    return $status
}

# `accepts_work NAME` also reads the state that the old release stored.
accepts_work() {
    jq -n --arg id "/$1" '{$id, cmd: "exec sleep 1000", cpus: 0.1, mem: 32}' | allot app add - --wait
    allot app rm "/$1" --wait
    as_alice allot job run --cpus 0.1 --mem 32 --wait -- /bin/true
    as_alice sbatch --wait --mem 128 --wrap 'srun true'
    prints RUNNING as_alice squeue --noheader --jobs 2 --format %T
    eventually function_answers
    prints value kubectl get configmap kept --output 'jsonpath={.data.key}'
    kubectl run "$1" --restart Never --image "$registry/sleep:1" --command -- /bin/sleep 0
    eventually prints Succeeded kubectl get pod "$1" --output 'jsonpath={.status.phase}'
    allot pool show small
    allot spark list
    allot stack show site
}

jobs_finish() {
    kill "$(pid_of job)" "$(pid_of sbatch)"
    as_alice allot job wait 1 2 3
    eventually prints finished as_alice cat job.out
    eventually prints 1 as_alice grep -cx finished slurm-2.out
}

spark_finishes() {
    kill "$(pid_of spark)"
    eventually prints exited on "$here" systemctl show --value --property SubState driver
    prints 4950 as_alice cat sum
}

event_has_run() { allot function logs event | grep 'the event has run'; }

# `event_finishes MACHINE...`
event_finishes() {
    local name
    for name; do on "$name" touch /test/finish; done
    eventually event_has_run
}

stack_changes() {
    allot stack add site.yaml --input "image=$registry/sleep:1"
    is_same_process stack
    allot stack add site.yaml --input "image=$registry/sleep:1" --input seconds=1000 --yes
    eventually rejected '' pid_of stack
    allot stack rollback site
    eventually runs_once stack
}

# `saves_journals MACHINE...` fails if a component panicked.
saves_journals() {
    local name
    for name; do on "$name" journalctl --no-hostname --merge > "$logs/$name-journal.log"; done
    for name; do rejected '^$' grep panicked "$logs/$name-journal.log"; done
}

# `finish_work MACHINE...`
finish_work() {
    check '  the jobs finish, with their output and their dependants' jobs_finish
    check '  the Spark application finishes' spark_finishes
    check '  the event that the old release queued finishes' event_finishes "$@"
    check '  the stack is updated and rolled back' stack_changes
    check '  the new release writes a verified backup' allot backup /root/new.backup
    check '  no component panicked' saves_journals "$@"
}

# --- The restore ---------------------------------------------------------------------------
restores() {
    local name
    for name in one two three; do
        power_off "$name"
        wipe_disk "$name"
    done
    rm -f "$work"/home/alice/{*.out,sum}
    sets_up new four five six --restore /root/old.backup
    as_alice allot --master four:5050 whoami | grep 'user alice'
}

prepare_machines "$debian"
trap 'remove_machines "$logs"' EXIT
require 'the machines have Spark, Kubernetes and an image registry' prepares
require 'the old release runs every component on three machines' sets_up old one two three
require '  an app with a secret' starts_an_app
require '  a job, an sbatch script in a step, and an array that depends on it' starts_jobs
require '  a Kubernetes deployment' starts_a_pod
require '  a function, and an unfinished event' starts_functions
require '  a pool that has grown for an app' starts_a_pool
require '  a stack' starts_a_stack
check '  a Spark application in a task' starts_spark
require 'the old release writes a backup' backs_up
# The first machine has the leaders and the client, so it is upgraded last.
for machine in three two one; do
    require "upgrade machine $machine" upgrades "$machine"
    check '  the cluster has its state and accepts work' accepts_work "after-$machine"
    check '  no work was restarted' nothing_restarted
done
check 'upgrade the Kubernetes framework' upgrades_kubernetes
check '  the cluster has its state and accepts work' accepts_work after-kubernetes
check '  no work was restarted' nothing_restarted
finish_work one two three

here=four
require "the new release restores the old one's backup on three other machines" restores
for kind in app job sbatch pod pool stack; do check "  the work runs again: $kind" remember "$kind"; done
check '  a new Spark application starts, because the driver was lost with its machine' starts_spark
check '  the cluster has its state and accepts work' accepts_work restored
finish_work four five six
finish
