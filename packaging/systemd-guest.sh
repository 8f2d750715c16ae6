#!/usr/bin/env bash
# The checks of packaging/systemd.sh, which runs this file inside its virtual machine: with `first`
# on the first boot and `second` after the reboot. To add a check, write a function and list it at the end.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
if [ ! -e /etc/systemd/system/checks.service ] || [ ! -e /root/allot.deb ]; then
    echo "$0: installs and purges packages, so it runs only in the guest of packaging/systemd.sh" >&2
    exit 2
fi
# shellcheck source=packaging/checks.sh
. /root/checks.sh
patience=240 pause=2
units=(allot-master allot-agent allot-services allot-batch)

# `as USER COMMAND...` runs a command in the user's home directory.
as() {
    local user=$1
    shift
    env -i -C "/home/$user" HOME="/home/$user" USER="$user" PATH=/usr/bin \
        setpriv --reuid "$user" --regid "$user" --init-groups timeout "$patience" "$@"
}

# --- Installation --------------------------------------------------------------------------
has_systemd_and_cgroup2() {
    prints systemd cat /proc/1/comm
    prints cgroup2fs stat --file-system --format %T /sys/fs/cgroup
}

installs() {
    dpkg --install /root/allot.deb
    id allot
    id allot-task
    systemd-analyze verify --man=no "${units[@]/%/.service}" allot-spark.service allot-pools.service allot-functions.service
    prints '' pgrep_or_none '^allot'
}

# `pgrep_or_none ARGUMENT...` lists processes, and also succeeds if there are none.
pgrep_or_none() { pgrep --list-full "$@" || [ $? = 1 ]; }

is_healthy() {
    local unit
    for unit in "${units[@]}"; do
        systemctl is-active "$unit" || return
    done
    allot master check &&
        prints registered query '.[].state' allot node list &&
        prints '["batch","services"]' query '[.[] | select(.state == "connected").name] | sort' allot framework list &&
        allot app list && allot job list
}

sets_up() {
    prints 'one runs master, agent, services, batch' allot setup --name one --roles master,agent,services,batch
    eventually is_healthy
    prints one timeout "$patience" allot run --cpus 0.1 --mem 32 -- hostname
}

# docs/two-teams.md, step 5. It is not needed if the packaged queue already runs as root.
opens_the_queue() {
    if [ "$(systemctl show --value --property User allot-batch)" = allot ]; then
        mkdir /etc/systemd/system/allot-batch.service.d
        cat > /etc/systemd/system/allot-batch.service.d/override.conf << 'END'
[Service]
User=root
ExecStart=
ExecStart=/usr/bin/allot batch --ip 0.0.0.0 --credentials /etc/allot/keys/batch.pem --data /var/lib/allot/batch $ALLOT_BATCH_FLAGS
END
        systemctl daemon-reload
        systemctl restart allot-batch
    fi
    eventually is_healthy
    prints root ps -o user= -p "$(systemctl show --value --property MainPID allot-batch)"
}

# --- An ordinary user ----------------------------------------------------------------------
logs_in() {
    useradd --create-home user1
    allot role quota set eng --limit cpus=4,mem=8g
    echo '{"id": "/eng", "enforceRole": true, "apps": []}' | allot app add -
    as user1 allot login "$(allot user add user1 run:eng run:/eng run:/batch)"
    as user1 allot whoami | grep 'user user1'
}

cannot_read_keys() {
    local user file
    for user in user1 allot-task; do
        for file in /etc/allot/secret /etc/allot/keys/*.pem /var/lib/allot/master/admin.pem \
            /var/lib/allot/agent/credentials.pem; do
            test -s "$file"
            rejected 'permission denied' runuser -u "$user" -- cat "$file"
        done
    done
}

runs_a_command() { prints user1 as user1 allot run --role eng --cpus 0.1 --mem 32 -- id -un; }

runs_a_job() {
    rm -f /home/user1/id.out
    as user1 allot job run --cpus 0.1 --stdout id.out --wait -- /usr/bin/id -un
    prints user1 cat /home/user1/id.out
    prints user1 stat --format %U /home/user1/id.out
}

# The app and the long job are `sleep` processes of user1, told apart by their argument.
app_pid() { pgrep --uid user1 --exact --full 'sleep 100001'; }
job_pid() { pgrep --uid user1 --exact --full 'sleep 100002'; }

runs_an_app() {
    echo '{"id": "/eng/worker", "cmd": "echo started; exec sleep 100001", "cpus": 0.1, "mem": 48, "user": "user1"}' |
        as user1 allot app add - --wait
    eventually app_pid
}

# `starts_a_long_job NAME`: the job prints a line before and after its `sleep`.
starts_a_long_job() {
    as user1 allot job run --cpus 0.1 --stdout "$1.out" -- /bin/sh -c 'echo before; sleep 100002; echo after'
    eventually job_pid
}

# `finishes_the_long_job NAME`
finishes_the_long_job() {
    kill "$(job_pid)"
    eventually prints $'before\nafter' cat "/home/user1/$1.out"
}

# --- cgroup v2 -----------------------------------------------------------------------------
app_has_limits() {
    local group
    group=/sys/fs/cgroup$(sed -n 's/^0:://p' "/proc/$(app_pid)/cgroup")
    [[ $group == /sys/fs/cgroup/allot-tasks.service/allotment/* ]]
    prints $((48 << 20)) cat "$group/memory.max"
    test "$(cat "$group/cpu.weight")" -lt 100
    test "$(cat "$group/pids.max")" -gt 0
}

enforces_memory() {
    local allocate=(dd if=/dev/zero of=/dev/null bs=100M count=1)
    as user1 allot run --role eng --cpus 0.1 --mem 200 -- "${allocate[@]}"
    rejected 'memory' as user1 allot run --role eng --cpus 0.1 --mem 32 -- "${allocate[@]}"
}

# --- Restarts ------------------------------------------------------------------------------
running_tasks() { query '[.[] | select(.state == "TASK_RUNNING").id] | sort' allot task list; }
main_pid() { systemctl show --value --property MainPID "$1"; }

# `keeps_tasks COMMAND...`: afterwards the cluster is healthy and has the same tasks and processes.
keeps_tasks() {
    local app job tasks
    app=$(app_pid)
    job=$(job_pid)
    eventually prints 2 query length allot task list
    tasks=$(running_tasks)
    prints 2 jq length <<< "$tasks"
    "$@"
    eventually is_healthy
    eventually prints "$tasks" running_tasks
    prints "$app" app_pid
    prints "$job" job_pid
    app_has_limits
}

# `replacing UNITS COMMAND...`: the command gives each of the units a new process.
replacing() {
    local unit names
    local -A before
    read -ra names <<< "$1"
    shift
    for unit in "${names[@]}"; do before[$unit]=$(main_pid "$unit"); done
    "$@"
    for unit in "${names[@]}"; do eventually has_other_pid "$unit" "${before[$unit]}"; done
}
has_other_pid() { [ "$(main_pid "$1")" != "$2" ] && [ "$(main_pid "$1")" != 0 ]; }

# systemd rewrites the root cgroup's controllers when no unit needs them.
reload_without_agent() {
    systemctl stop allot-agent
    systemctl daemon-reload
    app_has_limits
    systemctl start allot-agent
}

# --- After the reboot ----------------------------------------------------------------------
stopped_cleanly() {
    journalctl --boot -1 > /root/journal
    grep 'Stopped allot-master' /root/journal
    prints '' sed -n '/allot-.*\(timed out\|Failed with result .timeout\)/p' /root/journal
}

app_returns() {
    eventually app_pid
    eventually prints 1 query '.[].tasksRunning' as user1 allot app list
    app_has_limits
}

shows_the_app() {
    prints running query '.[] | select(.name == "/eng/worker").state' as user1 allot ps
    prints 2 grep -c started <(as user1 allot logs /eng/worker)
}

interrupted_job_in_history() {
    query '.[] | select(.output | endswith("/interrupted.out")) | {state, starts, exit_code, exit_signal}' \
        allot job history
}
job_runs_or_has_ended() { job_pid || interrupted_job_in_history | grep .; }

# A shutdown sends SIGTERM to every process. That is not the job's own exit.
job_runs_again() {
    eventually job_runs_or_has_ended
    prints '' interrupted_job_in_history
    finishes_the_long_job interrupted
}

backs_up_a_volume() {
    echo kept > /root/row
    tar -c -C /root row | allot volume import 0/rows - --to one
    systemd-analyze verify --man=no allot-volume-backup.timer
    systemctl start allot-volume-backup.service
    prints kept tar -xOf /var/backups/allot-volumes/0_rows@one/*.tar --wildcards '*row'
}

nothing_runs() { prints '' pgrep_or_none '^allot' && prints '' pgrep_or_none --uid user1; }

# `removes`: tasks, processes, cgroups and units go, and the data stays.
removes() {
    app_pid
    apt-get --yes remove allot
    eventually nothing_runs
    test ! -e /usr/bin/allot
    prints '' find /sys/fs/cgroup -path '/sys/fs/cgroup/*allotment*/*' -type d
    prints '' find /etc/systemd/system -type l -name 'allot-*'
    test -s /etc/allot/secret
    test -s /var/lib/allot/master/admin.pem
}

installs_again() {
    dpkg --install /root/allot.deb
    systemctl enable --now "${units[@]}"
    app_returns
}

removes_with_stopped_agent() {
    systemctl stop allot-agent
    removes
}

purges() {
    apt-get --yes purge allot
    test ! -e /etc/allot
    prints kept find /var/lib/allot -name row -exec cat {} +
    test ! -e /var/lib/allot/master
    prints '' sed -n '\,/var/lib/allot,p' /proc/mounts
}

case $1 in
    first)
        require 'the guest runs systemd with cgroup v2' has_systemd_and_cgroup2
        require 'dpkg installs the package and starts nothing' installs
        require 'allot setup starts a master, an agent, services and batch' sets_up
        require 'the queue runs as root, for several users' opens_the_queue
        require 'a user logs in' logs_in
        check 'users and tasks cannot read the keys' cannot_read_keys
        check 'the user runs a command' runs_a_command
        check 'the user runs a job and owns its output' runs_a_job
        require 'the user runs an app' runs_an_app
        check 'the app has memory, CPU and process limits' app_has_limits
        check 'a task is killed above its memory limit, and not below it' enforces_memory
        require 'the user starts a long job' starts_a_long_job long
        for unit in "${units[@]}"; do
            check "tasks survive systemctl restart $unit" keeps_tasks replacing "$unit" systemctl restart "$unit"
        done
        check 'systemd restarts a killed agent, and tasks survive' \
            keeps_tasks replacing allot-agent systemctl kill --kill-whom=main --signal=SIGKILL allot-agent
        check 'limits survive daemon-reload while the agent is stopped' keeps_tasks reload_without_agent
        check 'reinstalling restarts every unit, and tasks survive' \
            keeps_tasks replacing "${units[*]}" dpkg --install /root/allot.deb
        check 'the long job delivers its output once' finishes_the_long_job long
        check 'the user starts a job for the reboot to interrupt' starts_a_long_job interrupted
        ;;
    second)
        require 'the cluster is healthy after a reboot' eventually is_healthy
        check 'no unit had to be killed at shutdown' stopped_cleanly
        check 'the app returns' app_returns
        check 'allot ps lists it, and allot logs has its output of both boots' shows_the_app
        check 'the interrupted job runs again' job_runs_again
        check 'the user is still logged in' runs_a_command
        check "the timer's service exports a volume" backs_up_a_volume
        check 'apt remove stops everything and keeps the data' removes
        check 'the app returns when the package is installed again' installs_again
        check 'apt remove also kills the tasks of a stopped agent' removes_with_stopped_agent
        check 'apt purge deletes all data but the volumes' purges
        ;;
esac
finish
