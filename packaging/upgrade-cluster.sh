#!/usr/bin/env bash
# The checks of packaging/upgrade.sh, which runs this file in new namespaces with a work directory.
# To add a check, write a function and list it in `step` or at the end.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
[ $$ = 1 ] || { echo "$0: run packaging/upgrade.sh instead" >&2; exit 2; }
. packaging/checks.sh
work=$1
cd "$work" || exit
patience=120
masters=(master1 master2 master3)
declare -A address=(
    [master1]=127.0.0.11 [master2]=127.0.0.12 [master3]=127.0.0.13
    [agent1]=127.0.0.21 [agent2]=127.0.0.22 [services]=127.0.0.31 [batch]=127.0.0.32
)
export ALLOT_MASTER=127.0.0.11:5050,127.0.0.12:5050,127.0.0.13:5050
home=$work/home/user1
resources='cpus:4;mem:4096;disk:4096;ports:[31000-31099]'

# --- Commands and components. VERSION is `old` or `new`. -----------------------------------
# `admin VERSION ARGUMENT...`
admin() { timeout "$patience" "$work/$1/allot" --credentials "$work/admin.pem" "${@:2}"; }

# `as USER VERSION ARGUMENT...`
as() {
    env -C "$work/home/$1" HOME="$work/home/$1" USER="$1" setpriv --reuid "$1" --regid "$1" --clear-groups \
        timeout "$patience" "$work/$2/allot" "${@:3}"
}

# `start COMPONENT VERSION [FLAG...]`
start() {
    local name=$1 version=$2 flags
    shift 2
    case $name in
        master?) flags=(master --data "$work/$name");;
        agent?) flags=(agent --work-dir "$work/$name" --hostname "$name" --resources "$resources");;
        services) flags=(services --user nobody --credentials "$work/services.pem");;
        batch) flags=(batch --data "$work/batch" --credentials "$work/batch.pem");;
    esac
    echo "--- $version" >> "logs/$name"
    ALLOT_LOG=info "$work/$version/allot" "${flags[@]}" --ip "${address[$name]}" "$@" >> "logs/$name" 2>&1 &
    echo $! > "$name.pid"
}

is_gone() { [ ! -e "/proc/$1/exe" ]; }

stop() {
    kill -TERM "$(< "$1.pid")"
    eventually is_gone "$(< "$1.pid")"
}

version_of() { basename "$(dirname "$(readlink "/proc/$(< "$1.pid")/exe")")"; }

leader() {
    local found name
    found=$(query '.[] | select(.leader).address' admin old master list) || return
    for name in "${masters[@]}"; do
        [ "$found" != "${address[$name]}:5050" ] || { echo "$name"; return; }
    done
    return 1
}

followers() { printf '%s\n' "${masters[@]}" | grep -vx "$(leader)"; }
leader_is() { prints "$1" version_of "$(leader)"; }
has_three_voters() { admin old master check && prints 3 query '[.[] | select(.role == "voter")] | length' admin old master list; }

is_healthy() {
    has_three_voters &&
        prints '["registered","registered"]' query '[.[].state]' admin old node list &&
        prints '["batch","services"]' query '[.[] | select(.state == "connected").name] | sort' admin old framework list &&
        admin old app list && admin old job list
}

# `submit VERSION NAME COMMAND` submits a job of user1 that records each of its runs.
submit() {
    as user1 "$1" job run --cpus 0.1 --mem 32 --name "$2" --stdout "jobs/$2.out" --log "jobs/$2.log" -- \
        /bin/sh -c "echo $2 >> $home/runs; echo begin $2; $3; echo end $2"
    echo "$2" >> submitted
}

# `restart COMPONENT VERSION`, while one job exits during the downtime and another spans it.
restart() {
    local name=$1-$RANDOM$RANDOM
    submit old "$name-exits" "until [ -e $work/$name.down ]; do sleep 0.1; done"
    submit old "$name-spans" "until [ -e $work/$name.up ]; do sleep 0.1; done"
    eventually prints 2 grep -c "^$name-" "$home/runs"
    stop "$1"
    touch "$name.down"
    eventually rejected '' pgrep --full "echo begin $name-exits"
    start "$1" "$2"
    eventually prints "$2" version_of "$1"
    eventually is_healthy
    touch "$name.up"
}

# --- The old cluster -----------------------------------------------------------------------
# The accounts exist only in this mount namespace.
prepares() {
    local number
    ip link set lo up
    grep -v '^user[123]:' /etc/passwd > passwd
    grep -v '^user[123]:' /etc/group > group
    for number in 1 2 3; do
        echo "user$number:x:6100$number:6100$number::$work/home/user$number:/bin/sh" >> passwd
        echo "user$number:x:6100$number:" >> group
        install -d -o "6100$number" -g "6100$number" "home/user$number" "home/user$number/jobs"
    done
    mount --bind passwd /etc/passwd
    mount --bind group /etc/group
    rejected 'differ|EOF' cmp old/allot new/allot
}

starts_the_cluster() {
    local name
    start master1 old --secure
    eventually test -s master1/admin.pem
    cp master1/admin.pem admin.pem
    eventually admin old master check
    for name in master2 master3; do start "$name" old --join "$(admin old token add master)"; done
    eventually has_three_voters
    for name in agent1 agent2; do start "$name" old --join "$(admin old token add agent)"; done
    for name in services batch; do start "$name" old --join "$(admin old token add program "$name")"; done
    eventually is_healthy
}

adds_users() {
    as user1 old login "$(admin old user add user1 view run:eng run:/eng run:/batch)"
    cp "$home/.config/allot/credentials.pem" user1.pem
    admin old user password user1 > user1.password
    as user2 old login "$(admin old user add user2 view)"
    admin old user rm user2
    admin old user add user3 view > unused-token
    admin old role quota set eng --limit cpus=4,mem=2g --guarantee cpus=0.5
    admin old role weight eng 2
    admin old job account user1 --factor 2000
}

# Long tasks wait for this lock, so each is one `flock` process with a stable pid.
wait_at_gate="flock --shared $work/gate true"
long_processes() { pgrep --list-full --exact --full "$wait_at_gate"; }
long_tasks() { query '[.[] | select(.state == "TASK_RUNNING") | [.id, .agent_id]] | sort' admin old task list; }

starts_work() {
    local number
    echo '{"id": "/eng", "enforceRole": true, "apps": []}' | admin old app add -
    jq -n --arg cmd "exec $wait_at_gate" '{id: "/eng/web", $cmd, cpus: 0.1, mem: 32, user: "user1",
        constraints: [["hostname", "UNIQUE"]]}' | as user1 old app add - --wait
    as user1 old app scale /eng/web 2 --wait
    jq -n --arg cmd "exec $wait_at_gate" '{id: "/plain", $cmd, cpus: 0.1, mem: 32}' | admin old app add - --wait
    submit old finished true
    as user1 old job wait 1
    as user1 old job run --cpus 1000 --name held -- /bin/true
    as user1 old job hold 2 --reason 'kept for the upgrade'
    for number in 1 2 3 4; do submit old "long$number" "$wait_at_gate"; done
    eventually prints 7 pgrep --count --exact --full "$wait_at_gate"
    eventually prints 7 query '[.[] | select(.state == "TASK_RUNNING")] | length' admin old task list
    long_processes > processes
    long_tasks > tasks
    # upgrade.sh deletes the cgroups with these names.
    grep -Ff cgroups "/proc/$(awk 'NR == 1 { print $1 }' processes)/cgroup"
}

# `stored VERSION` prints the data that the old cluster stored.
stored() {
    admin "$1" master check | grep -Eo '[0-9a-f]{8}[0-9a-f-]{8,}' | sort -u &&
        query '[.[] | [.id, .address]] | sort' admin "$1" master list &&
        query '[.[].id] | sort' admin "$1" node list &&
        query '[.[] | select(.name == ("batch", "services")).id] | sort' admin "$1" framework list &&
        query '[.[] | select(.name == ("user1", "user3")) | [.name, .rights]]' admin "$1" user list &&
        query '.[] | select(.name == "eng") | [.weight, .limits, .guarantees]' admin "$1" role list &&
        query '[.[] | select(.id == ("/eng/web", "/plain")) | [.id, .version, .instances, .cmd, .user, .role]]' \
            admin "$1" app list &&
        query '[.[].version]' admin "$1" app versions /eng/web &&
        query '.[] | [.name, .factor]' admin "$1" job account user1 &&
        query '.[] | [.batch_name, .owner, .state, .exit_code]' admin "$1" job history 1 &&
        query '[.batch_name, .owner, .state, .reason]' admin "$1" job show 2.0
}

# --- After every step ----------------------------------------------------------------------
tasks_are_unchanged() {
    eventually prints "$(< tasks)" long_tasks
    prints "$(< processes)" long_processes
}

# `accepts_writes VERSION`: to the registry, to services and to the queue, and tasks start.
accepts_writes() {
    local name=$1-$steps
    admin "$1" role weight "written-$name" 3
    admin "$1" user add "written-$name" view
    jq -n --arg id "/eng/written-$name" '{$id, cmd: "exec sleep 1000", cpus: 0.1, mem: 32, user: "user1"}' |
        as user1 "$1" app add - --wait
    as user1 "$1" app scale "/eng/written-$name" 0 --wait
    echo "written-$name" >> written
    submit "$1" "$name" true
    eventually grep -x "end $name" "$home/jobs/$name.out"
    prints user1 as user1 "$1" run --role eng --cpus 0.1 --mem 32 -- id -un
}

# `status_of_apps PASSWORD`
status_of_apps() {
    curl --silent --show-error --max-time "$patience" --output /dev/null --write-out '%{http_code}' \
        --cacert user1.pem --user "user1:$1" "https://${address[services]}:8080/v2/apps"
}

credentials_work() {
    local version
    for version in old new; do
        # A copy, because commands may rewrite the file.
        cp user1.pem tmp/user1.pem
        "$version/allot" --credentials tmp/user1.pem whoami | grep 'user user1'
        rejected 'operate' as user1 "$version" role weight eng 9
        rejected 'user2|revoked' as user2 "$version" node list
    done
    prints 200 status_of_apps "$(< user1.password)"
}

data_is_there() {
    local version
    for version in old new; do prints "$(< stored)" stored "$version"; done
}

# `step DESCRIPTION COMMAND...` changes the cluster, and then checks it.
steps=0
step() {
    steps=$((steps + 1))
    require "$@"
    check '  the old CLI writes and runs tasks' accepts_writes old
    check '  the new CLI writes and runs tasks' accepts_writes new
    check '  old certificates, permissions and passwords apply' credentials_work
    check '  stored data is unchanged' data_is_there
    check '  no task was restarted' tasks_are_unchanged
}

# --- The upgrade ---------------------------------------------------------------------------
backs_up() {
    stored old | tee stored
    cp stored logs/stored
    admin old master backup registry.backup
    test -s registry.backup
    stop batch
    tar cpf batch.tar batch
    start batch old
    eventually is_healthy
}

# `running VERSION COMPONENT...` prints those of the components that run the version.
running() {
    local version=$1 name
    shift
    for name; do
        if [ "$(version_of "$name")" = "$version" ]; then echo "$name"; fi
    done
}

# `upgrades_a_follower VERSION`, where the leader has that version afterwards.
upgrades_a_follower() {
    local names
    mapfile -t names < <(followers)
    restart "$(running old "${names[@]}" | sed -n 1p)" new
    leader_is "$1"
}

hands_over_to_new() {
    restart "$(running old "${masters[@]}")" old
    leader_is new
}

# The old master must win this election, because the other candidate has missed a write.
elects_the_old_master() {
    local first second
    first=$(leader)
    second=$(running new "${masters[@]}" | grep -vx "$first")
    stop "$second"
    admin old role weight missed 2
    stop "$first"
    start "$second" new
    # A write proves a quorum. Without one, the old master would soon step down and could lose to the first.
    eventually admin old role weight missed 3
    leader_is old
    start "$first" new
    eventually is_healthy
    leader_is old
}

upgrades_the_leader() {
    restart "$(running old "${masters[@]}")" new
    prints '' running old "${masters[@]}"
}

# --- At the end ----------------------------------------------------------------------------
all_writes_are_there() {
    local filter='[.[] | (.name // .id) | ltrimstr("/eng/") | select(startswith("written-"))] | sort[]' kind
    prints $((2 * steps)) grep -c '' written
    for kind in role user app; do prints "$(LC_ALL=C sort written)" query "$filter" admin new "$kind" list; done
}

old_token_works() {
    as user3 new login "$(< unused-token)"
    as user3 new node list
}

jobs_finish_once() {
    local name
    as user1 new app rm /eng/web --wait
    admin new app rm /plain --wait
    as user1 new job rm 2
    flock --unlock "$gate"
    eventually prints 0 query length admin new job list --all
    prints "$(sort submitted)" sort "$home/runs"
    while read -r name; do
        prints "begin $name"$'\n'"end $name" cat "$home/jobs/$name.out"
        prints user1 stat --format %U "$home/jobs/$name.out"
        eventually prints 1 grep -c '^005 ' "$home/jobs/$name.log"
    done < submitted
    prints "$(sort submitted)" query '[.[] | select(.state == "completed").batch_name] | sort[]' \
        admin new job history --limit 1000
}

exec {gate}> gate
flock "$gate"
require 'the test has its own network and Unix accounts, and two different binaries' prepares
require 'the old release runs three masters, two agents, services and batch' starts_the_cluster
require 'it has users, a password, a quota and a weight' adds_users
require 'it runs apps and jobs' starts_work
step 'back up the registry and the queue' backs_up
step 'upgrade the first follower: an old master leads an old and a new one' upgrades_a_follower old
step 'upgrade the second follower: an old master leads two new ones' upgrades_a_follower old
step 'restart the old leader: a new master leads an old and a new one' hands_over_to_new
step 'fail back: the old master leads again, on a log that a new one wrote' elects_the_old_master
step 'upgrade the leader' upgrades_the_leader
for component in agent1 agent2 services batch; do
    step "upgrade $component" restart "$component" new
done
check 'every component runs the new release' prints "$(printf '%s\n' "${!address[@]}")" running new "${!address[@]}"
check 'every write of every step is stored' all_writes_are_there
check 'a login token of the old release works' old_token_works
check 'every job ran once, and its output and termination event arrived once' jobs_finish_once
check 'no component panicked' rejected '^$' grep -r panicked logs
finish
