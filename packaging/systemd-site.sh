#!/usr/bin/env bash
# The checks of `packaging/systemd.sh --site`: users from LDAP run jobs on two virtual machines with
# the services of site-services.sh. To add a check, write a function and list it at the end.
# shellcheck disable=SC2317,SC2016 # `check` calls the functions, and the guests expand the variables
set -u
[ $$ = 1 ] || { echo "$0: run it with \`packaging/systemd.sh --site\`, which isolates it" >&2; exit 2; }
work=$1 debian=$2 logs=$3 deb=$4
. packaging/checks.sh
. packaging/virtual-machines.sh
patience=${patience:-600} pause=3
names=(one two)
identity='uid=5001(user1) gid=5001(user1) groups=5001(user1),6000(physics)'

# --- The site ------------------------------------------------------------------------------
has_booted() { on "$1" systemctl is-active multi-user.target sssd autofs soft-roce | grep -cx active | grep -x 4; }

boots() {
    local name
    prepare_machines "$debian" packaging/site-services.sh
    for name in "${names[@]}"; do
        power_on "$name"
        eventually has_booted "$name"
    done
}

# The later checks prove something only on such machines.
is_a_site() {
    eventually prints "$identity" on "$1" id user1
    prints 0 on "$1" awk '/user1|physics/ { n++ } END { print n + 0 }' /etc/passwd /etc/group
    eventually prints 'nfs 700' on "user1@$1" sh -c 'echo $(stat -fc %T .) $(stat -c %a .)'
    rejected 'permission denied' on "$1" ls /home/user1
    rejected 'permission denied' on "user2@$1" ls /data/physics
    prints Yes on "$1" aa-enabled
    rejected 'not permitted' on "user1@$1" unshare --user true
    log_out "$1"
}

has_nodes() { prints "$1" query '[.[] | select(.state == "registered").hostname] | sort | join(" ")' on one allot node list; }

sets_up() {
    local name user
    for name in "${names[@]}"; do
        on "$name" dd of=allot.deb status=none < "$deb"
        on "$name" dpkg --install allot.deb
        on "$name" allot install-slurm /usr/local/bin
        on "$name" allot install-condor /usr/local/bin
    done
    on one allot setup --name one --roles master,agent,services,batch
    on two allot setup --name two --join "$(on one allot token add agent --uses 1)"
    eventually has_nodes 'one two'
    for user in user1 user2; do
        on "$user@one" allot login "$(on one allot user add "$user" run view)"
    done
    eventually prints $'one 1\ntwo 2' on user1@one sinfo --noheader --Node --format '%N %c'
}

# --- Jobs ----------------------------------------------------------------------------------
# `write FILE` saves its input as a program in user1's home directory.
write() { on user1@one sh -c 'cat > "$0" && chmod +x "$0"' "$1"; }

# `has FILE TEXT`: the file server has this file in user1's home directory, and user1 owns it.
has() { prints "$2" on one cat "/srv/home/user1/$1" && prints user1 on one stat --format %U "/srv/home/user1/$1"; }

# `unmount MACHINE` expires the automounts, so that the next job has to trigger them.
unmount() {
    log_out "$1"
    eventually prints '' on "$1" sh -c 'pkill -USR1 -x automount && sleep 1 && sed -n "/ nfs4 /p" /proc/mounts'
}

# `report.sh NAME` prints its machine and its user, and writes to a directory that needs the group physics.
write_report() {
    write report.sh << 'END'
#!/bin/sh -e
echo "$(hostname) $(id)"
echo "$1" >> "/data/physics/$1"
END
}

# `reported NAME MACHINE`: that job ran exactly once.
reported() { has "$1.out" "$2 $identity" && prints "$1" on one cat "/srv/data/physics/$1"; }

runs_sbatch() {
    unmount two
    on user1@one sbatch --wait --nodelist "$1" --output "sbatch-$1.out" report.sh "sbatch-$1"
    reported "sbatch-$1" "$1"
}

# `condor_submit NAME MACHINE LINE...` submits report.sh, unless the lines say otherwise.
condor_submit() {
    printf '%s\n' 'executable = report.sh' "arguments = $1" "output = $1.out" "error = $1.err" "log = $1.log" \
        "requirements = Machine == \"$2\"" 'request_memory = 128' "${@:3}" queue | on user1@one condor_submit -
}

# `condor_wait NAME`: the event log shows that the job succeeded, and that it was never held.
condor_wait() {
    eventually on one grep -E '^0(05|09|12) ' "/srv/home/user1/$1.log"
    on one cat "/srv/home/user1/$1.log" | tee "$work/log"
    grep -q 'return value 0' "$work/log"
    prints '' sed -n '/^012 /p' "$work/log"
    prints user1 on one stat --format %U "/srv/home/user1/$1.log"
}

# `runs_condor MACHINE TRANSFER`
runs_condor() {
    unmount two
    condor_submit "condor-$1-$2" "$1" "should_transfer_files = $2"
    condor_wait "condor-$1-$2"
    reported "condor-$1-$2" "$1"
}

submits_on_the_agent() {
    on user1@two sbatch --wait --nodelist one --output remote.out report.sh remote
    reported remote one
}

submits_from_the_group_directory() {
    on user1@one env -C /data/physics sbatch --wait --nodelist two --output here.out --wrap pwd
    prints /data/physics on one cat /srv/data/physics/here.out
    printf '%s\n' 'executable = /usr/bin/id' 'initialdir = /data/physics' 'output = id.out' 'log = id.log' queue |
        on user1@one condor_submit -
    on user1@one condor_wait /data/physics/id.log
    prints "$identity" on one cat /srv/data/physics/id.out
}

keeps_others_out() {
    rejected 'physics.*permission denied' on user2@one srun --nodelist two ls /data/physics
    rejected 'user1.*permission denied' on user2@one srun --nodelist two ls /home/user1
}

# --- RDMA ----------------------------------------------------------------------------------
# `exchanges PATTERN SERVER CLIENT`: rank 0 runs the server, and rank 1 the client, with the server's
# host as its last argument. Each prints a line that matches the pattern.
exchanges() {
    write rank.sh << END
#!/bin/bash -e
[ "\$(ulimit -l)" = unlimited ]
[ "\$SLURM_PROCID" = 1 ] || exec $2
for _ in {1..20}; do
    sleep 3
    $3 "\$(getent hosts "\$1" | cut -d' ' -f1)" && exit
done
exit 1
END
    on user1@one sbatch --wait --nodes 2 --output ranks.out \
        --wrap 'srun --label --kill-on-bad-exit ./rank.sh "$(scontrol show hostnames | head -n 1)"' ||
        { on user1@one cat ranks.out; false; }
    on user1@one cat ranks.out | tee "$work/ranks"
    grep "^0: .*$1" "$work/ranks"
    grep "^1: .*$1" "$work/ranks"
}

# --- AppArmor and user namespaces ----------------------------------------------------------
profile_applies() {
    echo allowed | write allowed
    prints allowed on user1@one srun --nodelist two confined-cat allowed
    rejected 'hosts: permission denied' on user1@one srun --nodelist two confined-cat /etc/hosts
}

runs_an_image() {
    unmount two
    condor_submit image two 'container_image = /data/images/busybox' 'executable = /bin/sh' \
        "arguments = \"-c 'cat /mark; id -u'\""
    condor_wait image
    has image.out $'in the image\n5001'
}

# `import_with_nfs DIRECTORY [FLAG...]`: each start of the service adds a line to two volumes.
import_with_nfs() {
    on one allot app import - --name shop "${@:2}" << END
services:
  db:
    image: 127.0.0.1:5000/busybox
    command: [sh, -c, 'echo x | tee -a /data/starts >> /logs/starts; trap exit TERM; sleep 9999 & wait']
    restart: always
    volumes: ['data:/data', 'logs:/logs:nocopy']
volumes:
  data: {driver_opts: {type: nfs, o: 'addr=one,nfsvers=4,rw', device: ':$1'}}
  logs: {driver_opts: {type: nfs4, o: 'addr=one,soft', device: ':/srv/data/logs'}}
END
}

mounts_nfs_volumes() {
    eventually rejected 'nfs-volumes one:/var/volumes/db' import_with_nfs /var/volumes/db
    on two systemd-run --unit registry busybox httpd -f -p 127.0.0.1:5000 -h /usr/local/share/registry
    on two sh -c 'echo ALLOT_AGENT_FLAGS=--nfs-volumes=one:/var/volumes,one:/srv/data/logs >> /etc/allot/env && systemctl restart allot-agent'
    eventually import_with_nfs /var/volumes/db --dry-run
    import_with_nfs /var/volumes/db --wait
    eventually prints $'x\nx' on one cat /var/volumes/db/{from-image,starts} /srv/data/logs/starts
    on two systemctl restart allot-agent
    on one allot app restart /shop/db
    eventually prints $'x\nx' on one cat /var/volumes/db/starts
    rejected 'one:/var/volumes/db' import_with_nfs /var/volumes/missing
    import_with_nfs /var/volumes/missing --force
    eventually on one sh -c 'allot why /shop/db | grep "check that the server exports this path"'
    on one allot app rm /shop/db --wait
    eventually prints '' on two ls /run/allot-nfs
    prints $'x\nx' on one cat /var/volumes/db/starts
}

explains_user_namespaces() {
    on two sh -c 'echo ALLOT_AGENT_FLAGS=--allow-user-namespaces >> /etc/allot/env && systemctl restart allot-agent'
    eventually on two sh -c 'journalctl --unit allot-agent | grep "WARN.*kernel.unprivileged_userns_clone"'
    rejected 'unshare.*not permitted' on user1@one srun --nodelist two unshare --user true
    on two sysctl kernel.unprivileged_userns_clone=1
    prints 0 on user1@one srun --nodelist two unshare --user --map-root-user id -u
    on two sysctl kernel.unprivileged_userns_clone=0
}

# --- The doctor ----------------------------------------------------------------------------
# The machines have no GPU. Each has one RDMA device, which is tested on the host and in the image.
doctor_passes() {
    on user1@one allot doctor --test-nodes --test-image /data/images/busybox --output json | tee "$work/doctor"
    prints '["GPU skipped"]' jq -c 'map(select(.status != "ok") | "\(.check) \(.status)") | unique' "$work/doctor"
    prints 4 jq 'map(select(.check == "RDMA")) | length' "$work/doctor"
}

# --- Reboots -------------------------------------------------------------------------------
# `boot_late MACHINE`: its components wait first for the accounts, and then for the home directories.
boot_late() {
    local unit
    power_on "$1"
    for unit in sssd autofs; do
        eventually prints start-pre on "$1" systemctl show --value --property SubState "$unit"
        # This is the time in which a component that did not wait would take the jobs.
        sleep 30
        prints $'inactive\n\ninactive' on "$1" systemctl show --value --property ActiveState allot-agent allot-batch
        on "$1" rm "/etc/late/$unit"
    done
    eventually has_nodes 'one two'
}

# `reboots MACHINE`: a job fills the machine, and one job of each kind waits behind it.
reboots() {
    local name=$1
    on user1@one sbatch --nodelist "$name" --exclusive --output "first-$name.out" \
        --wrap "[ -e started-$name ] || { touch started-$name; sleep 100000; }; ./report.sh first-$name"
    eventually on one test -e "/srv/home/user1/started-$name"
    on user1@one sbatch --nodelist "$name" --output "second-$name.out" report.sh "second-$name"
    condor_submit "third-$name" "$name"
    prints $'PENDING\nPENDING\nRUNNING' on user1@one sh -c 'squeue --noheader --format %T | sort'
    # Without its cache, SSSD knows no user until it has reached the server.
    on "$name" sh -c 'touch /etc/late/sssd /etc/late/autofs && rm /var/lib/sss/db/* /var/lib/sss/mc/*'
    shut_down "$name"
    boot_late "$name"
    condor_wait "third-$name"
    eventually prints '' on user1@one squeue --noheader
    reported "first-$name" "$name"
    reported "second-$name" "$name"
    reported "third-$name" "$name"
}

# A job that outlives the network keeps its home directory busy, and autofs waits three minutes for it.
unmounted_cleanly() {
    on "$1" journalctl --boot -1 > "$work/journal"
    grep 'Stopped autofs' "$work/journal"
    prints '' sed -n '/\(allot-.*\|autofs\)\.service.*timed out\|Failed unmounting home/p' "$work/journal"
}

# --- The run -------------------------------------------------------------------------------
trap save_journals EXIT
require 'two machines boot' boots
for name in "${names[@]}"; do
    require "$name has LDAP accounts, NFS with root_squash, AppArmor and no user namespaces for users" is_a_site "$name"
done
require 'allot setup joins them, and two users log in' sets_up
require 'the user writes a script' write_report
for name in "${names[@]}"; do
    check "sbatch runs a job on $name, with the user's groups and home directory" runs_sbatch "$name"
    check "so does condor_submit, with an event log" runs_condor "$name" IF_NEEDED
done
check 'so does a job without file transfer' runs_condor two NO
check 'the user also submits on the machine that has no queue' submits_on_the_agent
check 'jobs run in a directory that only a supplementary group may enter' submits_from_the_group_directory
check "another user's job cannot read these directories" keeps_others_out
pingpong='ibv_rc_pingpong --gid-idx 1 --iters 100 --chk'
check 'two ranks exchange RDMA messages' exchanges '100 iters in' "$pingpong" "$pingpong"
check 'two ranks connect through rdma_cm, and read and write remote memory' \
    exchanges 'ping data: rdma-ping-9' 'rping -s -C 10 -v' 'rping -c -C 10 -vV -a'
check 'an AppArmor profile confines a program in a job' profile_applies
check 'a job runs in an image on NFS' runs_an_image
check 'a Compose service mounts the NFS volumes that an agent allows' mounts_nfs_volumes
check 'allot doctor passes both nodes, and skips their GPUs' doctor_passes
check '--allow-user-namespaces names the kernel setting that defeats it' explains_user_namespaces
check 'no job is held or lost when the agent reboots, and accounts and mounts come late' reboots two
check 'its shutdown ended the job in time to unmount NFS' unmounted_cleanly two
check 'nor when the machine with the master, the queue and the servers does' reboots one
finish
