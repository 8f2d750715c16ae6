#!/usr/bin/env bash
# The checks of `packaging/systemd.sh --restore`: backs up three machines, loses all of them, and
# restores the cluster on three others by docs/backup.md. With ALLOT_TEST_KUBERNETES, a directory
# with Kubernetes' programs, the cluster also has a control plane.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
[ $$ = 1 ] || { echo "$0: run it with \`packaging/systemd.sh --restore\`, which isolates it" >&2; exit 2; }
work=$1 debian=$2 logs=$3/restore deb=$4 kubernetes=${ALLOT_TEST_KUBERNETES:-}
. packaging/checks.sh
. packaging/containers.sh
address+=([five]=5 [six]=6)
patience=${patience:-200} pause=1
mkdir -p "$logs"

boot_new() {
    boot "$1"
    cp "$deb" "$(path_on "$1" /root/allot.deb)"
    on "$1" useradd --create-home alice
    [ -n "$kubernetes" ] || return 0
    cp -L "$kubernetes"/{etcd,kubectl,kube-{apiserver,controller-manager,scheduler}} "$(path_on "$1" /opt)"
}

# `follow PAGE HEADING MACHINE...` runs the commands of a section, each on the machine in its prompt.
follow() {
    local lines line prompt command name from to
    mapfile -t lines < <(sed -n "/^## $2\$/,/^## /p" "docs/$1" | grep -E '^[a-z]+\$ ')
    [ "${#lines[@]}" -gt 0 ]
    for line in "${lines[@]}"; do
        read -r prompt command <<< "$line"
        for name in "${@:3}"; do
            [ "$prompt" = 'each$' ] || [ "$prompt" = "$name\$" ] || continue
            case $command in
                scp\ *)
                    read -r _ from to <<< "$command"
                    cp -p "$(path_on "$name" "$from")" "$(path_on "${to%%:*}" "${to#*:}")"
                    ;;
                'allot status') grows_kubernetes "$name" && eventually is_redundant "$name" ;;
                *) on "$name" sh -c "$command" 2>&1 | tee -a "$logs/commands.txt" ;;
            esac
        done
    done
}

# A restore starts the control plane on one node.
grows_kubernetes() { [ -z "$kubernetes" ] || [ "$1" != four ] || eventually on four allot kubernetes up --node four,five,six; }
is_redundant() { prints 1 query .machine_failures_tolerated on "$1" allot status; }
as_alice() { on "$1" runuser --user alice -- env -C /home/alice HOME=/home/alice "${@:2}"; }
kubectl() { on "$1" /opt/kubectl "${@:2}"; }

# The ids of the running tasks of the app and the job.
tasks() {
    query '[.[] | select(.state == "TASK_RUNNING" and (.id | startswith("kubernetes") | not)) | .id] | sort' \
        on "$1" allot task list
}
runs_the_work() { prints 3 jq length <<< "$(tasks "$1")"; }

has_work() {
    local name
    : > "$logs/commands.txt"
    for name in one two three; do boot_new "$name"; done
    follow install.md 'Set up a three-machine cluster' one two three
    as_alice one allot login "$(on one allot user add alice run view)"
    cp -a "$(path_on one /home/alice)" "$work/alice"
    on one sh -c 'printf hunter2 > key; allot secret set /key --file key'
    # shellcheck disable=SC2016 # the task expands it
    echo '{"id": "/web", "instances": 2, "cpus": 0.1, "mem": 16, "cmd": "test $KEY = hunter2 && sleep 9999",
           "env": {"KEY": {"secret": "key"}}, "secrets": {"key": {"source": "/key"}}}' > "$(path_on one /test/web.json)"
    on one allot app add web.json
    on one allot pool add big --resources 'cpus:64;mem:1g' --max 1
    as_alice one allot job run --cpus 0.1 -- /bin/sleep 9999
    on one allot install-condor /usr/bin
    printf '%s\n' 'executable = /bin/grep' 'arguments = spooled input' 'transfer_input_files = input' \
        'transfer_executable = false' 'request_cpus = 0.1' 'hold = true' queue > "$(path_on one /test/spooled.sub)"
    as_alice one sh -c 'echo spooled > input; condor_submit -spool /test/spooled.sub'
    eventually runs_the_work one
    [ -n "$kubernetes" ] || return 0
    on one allot kubernetes up --binaries /opt --node one,two,three
    kubectl one create configmap kept --from-literal=key=value
}

takes_a_backup() {
    rejected administer as_alice one allot backup mine.backup
    follow backup.md 'Take a backup' one
    prints 3 query '[.parts[] | select(.kind == "audit-log")] | length' on one allot backup --verify /root/cluster.backup
    cp "$(path_on one /root/cluster.backup)" "$work"
    as_alice one allot job run --cpus 0.1 -- /bin/true | grep 'cluster 3\.'
}

backups() { on two ls /var/backups/allot | sed 's/^allot-[^.]*//' | xargs; }
last_backup() { on two allot store get allotment/backups last --credentials /var/lib/allot/master/admin.pem; }

the_timer_keeps_encrypted_backups() {
    local before
    prints '' on two systemd-analyze verify --man=no allot{,-volume}-backup.{service,timer}
    on two sh -c 'echo a long passphrase > /etc/allot/passphrase
        printf "%s\n" ALLOT_BACKUP_KEEP=1 "ALLOT_BACKUP_FLAGS=--passphrase-file=/etc/allot/passphrase" >> /etc/allot/env'
    on two systemctl enable --now allot-backup.timer
    on two systemctl start allot-backup
    on two systemctl start allot-backup
    prints .backup backups
    before=$(last_backup)
    rejected 'is encrypted' on two allot backup --verify "$(jq --raw-output .file <<< "$before")"
    power_off three
    eventually rejected 'audit log of three' on one allot backup /root/incomplete
    on two systemctl start allot-backup
    prints '.backup .partial.backup' backups
    prints "$before" last_backup
}

restores_on_new_machines() {
    local name
    for name in one two three; do
        [ ! -e "$work/$name/parent" ] || power_off "$name"
        wipe_disk "$name"
    done
    for name in four five six; do
        boot_new "$name"
        on "$name" dpkg --install /root/allot.deb
    done
    cp "$work/cluster.backup" "$(path_on four /root)"
    head -c 2000 "$work/cluster.backup" > "$(path_on four /root/cut)"
    rejected truncated on four allot setup --name four --restore /root/cut
    follow backup.md 'Restore a cluster' four five six
    rejected 'overwrites nothing' on four allot setup --name four --restore /root/cluster.backup
}

the_work_runs_again() {
    eventually runs_the_work four
    prints '["five","four","six"]' query '[.[].hostname] | sort' on four allot node list
    on four allot pool show big
    on four allot audit --user alice --denied | grep alice
}

the_user_is_known() {
    cp -a "$work/alice/." "$(path_on five /home/alice)"
    as_alice five allot --master four:5050 whoami | grep 'user alice'
    as_alice five allot job release 2
    as_alice five allot job wait 2
    as_alice five allot job run --cpus 0.1 --wait -- /bin/true | grep 'cluster 1000003\.'
}

kubernetes_has_its_objects() {
    on four allot kubernetes config
    prints value kubectl four get configmap kept --output 'jsonpath={.data.key}'
}

keeps_the_agents() {
    local before name
    before=$(tasks four)
    on four allot backup /root/second.backup
    for name in four five six; do
        on "$name" systemctl stop allot.target
        on "$name" rm -r /var/lib/allot/{master,batch,functions,pools}
    done
    on four allot setup --name four --restore /root/second.backup --keep-agents
    for name in five six; do on "$name" systemctl start allot.target; done
    eventually is_redundant four
    eventually prints "$before" tasks four
}

secures_a_local_cluster() {
    local name
    for name in four five six; do power_off "$name"; done
    boot_new one
    on one dpkg --install /root/allot.deb
    on one systemd-run --unit local allot local --data /test/local
    eventually on one allot pool list
    echo '{"id": "/web", "cpus": 0.1, "mem": 16, "cmd": "sleep 9999"}' > "$(path_on one /test/web.json)"
    on one allot app add web.json
    on one allot backup /root/local.backup
    on one systemctl stop local
    on one allot setup --name one --restore /root/local.backup
    rejected 'allot login' as_alice one allot --master one:5050 node list
    eventually prints 1 query '[.[] | select(.state == "TASK_RUNNING")] | length' on one allot task list
}

prepare_machines "$debian"
trap 'remove_machines "$logs"' EXIT
require 'three machines run an app, jobs and a pool' has_work
require 'an administrator backs them up, and a user cannot' takes_a_backup
check 'the timer keeps encrypted backups, and a partial one displaces none' the_timer_keeps_encrypted_backups
require 'three new machines are restored, of which any one may fail' restores_on_new_machines
check 'the app and the job run on the new agents' the_work_runs_again
check "a user's credentials and spooled job work, and job numbers leave a gap" the_user_is_known
[ -z "$kubernetes" ] || check 'Kubernetes has its objects' kubernetes_has_its_objects
check 'a restore on the same machines keeps the running tasks' keeps_the_agents
check 'the backup of a plaintext local cluster becomes a secured one' secures_a_local_cluster
finish
