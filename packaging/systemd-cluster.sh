#!/usr/bin/env bash
# The checks of `packaging/systemd.sh --cluster`: follows the three-machine guide, and then loses each
# machine in turn. To add a check, write a function and list it at the end.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
[ $$ = 1 ] || { echo "$0: run it with \`packaging/systemd.sh --cluster\`, which isolates it" >&2; exit 2; }
work=$1 debian=$2 logs=$3 deb=$4 old=$5
. packaging/checks.sh
. packaging/containers.sh
patience=${patience:-150} pause=1
names=(one two three)
replicated=(batch functions pools)
units=(allot-{master,agent,services,batch,spark,pools,functions})

# `note TEXT` prints a measurement, also from inside a check.
exec 3>&1
note() { echo "        $*" >&3; }

# --- The manual ----------------------------------------------------------------------------
boot_new() {
    boot "$1"
    cp "${2:-$deb}" "$(path_on "$1" /root/allot.deb)"
}

# `follow PAGE HEADING` runs the commands of a section, each on the machine in its prompt.
follow() {
    local lines line prompt command name from to
    mapfile -t lines < <(sed -n "/^## $2\$/,/^## /p" "docs/$1" | grep -E '^(one|two|three|each)\$ ')
    [ "${#lines[@]}" -gt 0 ]
    for line in "${lines[@]}"; do
        read -r prompt command <<< "$line"
        for name in "${names[@]}"; do
            [ "$prompt" = 'each$' ] || [ "$prompt" = "$name\$" ] || continue
            case $command in
                scp\ *)
                    read -r _ from to <<< "$command"
                    cp -p "$(path_on "$name" "$from")" "$(path_on "${to%%:*}" "${to#*:}")"
                    ;;
                'allot status') eventually on "$name" allot status ;;
                *) on "$name" sh -c "$command" ;;
            esac
        done
    done
}

# `status MACHINE FILTER` queries `allot status`, whatever its exit code.
status() { { on "$1" allot status --output json || true; } | jq --raw-output --compact-output "$2"; }

is_redundant() {
    on "$1" allot status &&
        prints '[1,3,6,[3]]' status "$1" \
            '[.machine_failures_tolerated, .agents.responding, (.components | length), ([.components[].replicas | length] | unique)]'
}

follows_the_guide() {
    local name
    for name in "${names[@]}"; do boot_new "$name"; done
    follow install.md 'Set up a three-machine cluster'
    eventually is_redundant one
    on one allot status > "$logs/status.txt"
    prints '' on one systemd-analyze verify --man=no allot.target "${units[@]/%/.service}"
    prints 'allot root allot root allot allot root' users_of one
}

pids_of() { on "$1" systemctl show --value --property MainPID "${units[@]}" | xargs; }
users_of() {
    local pid
    for pid in $(pids_of "$1"); do on "$1" ps -o user= -p "$pid"; done | xargs
}

user_sees_the_status() {
    on three allot login "$(on one allot user add viewer view)" --credentials viewer.pem
    prints '["healthy",1,"never"]' query '[.state, .machine_failures_tolerated, .last_backup.state]' \
        on three allot status --credentials viewer.pem
    prints 9 query length on three allot replica list --credentials viewer.pem
    rejected administer on three allot replica rm batch two --credentials viewer.pem
}

agents() { query '[.[] | {id, certificate}] | sort' on one allot node list; }

second_setup_only_adds() {
    local before
    on two sh -c 'echo ALLOT_LOG=info >> /etc/allot/env; chmod 600 /etc/allot/env'
    state() { agents && pids_of two && on two sh -c 'cat /etc/allot/env /etc/allot/secret; stat -c %a /etc/allot/env'; }
    on two allot setup --join "$(on one allot token add master --uses 1)"
    before=$(state)
    on two allot setup --join "$(on one allot token add master --uses 1)"
    on two allot setup --roles batch
    prints "$before" state
    rejected 'not a|invalid' on two allot setup --roles bogus
}

# --- The target ----------------------------------------------------------------------------
# `controls_units MACHINE`: the target restarts, stops and starts all units, and a task survives.
controls_units() {
    local name=$1 task before pid
    task_pid() { on "$name" pgrep --exact --full 'sleep 100001'; }
    jq -n --arg host "$name" '{id: "/pinned", cmd: "exec sleep 100001", cpus: 0.1, mem: 16,
        constraints: [["hostname", "IS", $host]], unreachableStrategy: "disabled"}' |
        on "$name" allot app add - --wait
    eventually task_pid
    task=$(task_pid) before=$(pids_of "$name")
    on "$name" systemctl restart allot.target
    eventually on "$name" allot status
    for pid in $(pids_of "$name"); do [[ $pid != 0 && " $before " != *" $pid "* ]]; done
    on "$name" systemctl stop allot.target
    prints '0 0 0 0 0 0 0' pids_of "$name"
    prints "$task" task_pid
    on "$name" systemctl start allot.target
    eventually on "$name" allot status
    prints "$task" task_pid
    on "$name" allot app rm /pinned
}

upgrades_to_the_target() {
    boot_new four "$old"
    on four dpkg --install /root/allot.deb
    on four allot setup --name four
    eventually on four allot job run --cpus 0.1 --mem 16 --wait -- /bin/true
    cp "$deb" "$(path_on four /root/allot.deb)"
    on four dpkg --install /root/allot.deb
    on four systemctl is-active allot.target
    eventually on four allot status
    prints 1 query length on four allot job history
    controls_units four
    on four apt-get --yes remove allot
    prints '' on four find /etc/systemd/system -type l -name 'allot*'
    power_off four
}

# --- Losing a machine ----------------------------------------------------------------------
# Jobs and events wait until /test/open exists on their machine, and then record themselves there.
deploys_a_function() {
    mkdir "$(path_on one /test/record)"
    cat > "$(path_on one /test/record/bootstrap)" << 'END'
#!/usr/bin/perl
use IO::Socket::INET;
sub request {
    my $api = IO::Socket::INET->new($ENV{AWS_LAMBDA_RUNTIME_API}) or die;
    print $api "$_[0] /2018-06-01/runtime/invocation/$_[1] HTTP/1.1\r\n",
        "Host: api\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    local $/;
    return <$api>;
}
while (my ($id, $event) = request('GET', 'next') =~ /aws-request-id: (\S+).*"(event-[\w-]+)"/is) {
    sleep 1 until -e '/test/open';
    system "echo $event >> /test/done";
    request('POST', "$id/response");
}
END
    on one chmod 755 record/bootstrap
    on one allot function deploy record record --runtime provided --timeout 600s --retry-delay 1s
}

submit_job() {
    on "$1" allot job run --cpus 0.1 --mem 16 -- \
        /bin/sh -c "until [ -e /test/open ]; do sleep 1; done; echo $2 >> /test/done" &&
        echo "$2" >> "$work/acknowledged"
}
submit_event() { on "$1" allot function invoke record --async "\"$2\"" && echo "$2" >> "$work/acknowledged"; }

# `submits_work LEADER CLIENT`
submits_work() {
    local name n
    for name in "${replicated[@]}"; do on "$2" allot replica lead "$name" "$1"; done
    prints "[\"$1\"]" query '[.[] | select(.state == "leader").machine] | unique' on "$2" allot replica list
    for name in "${names[@]}"; do on "$name" rm -f open; done
    for n in 1 2 3 4 5; do
        submit_job "$2" "job-$1-$n"
        submit_event "$2" "event-$1-$n"
    done
}

# `serves_without LOST CLIENT`
serves_without() {
    local start
    power_off "$1"
    start=$SECONDS
    eventually submit_job "$2" "job-$1-after"
    note "a job was accepted $((SECONDS - start)) s after the loss"
    eventually submit_event "$2" "event-$1-after"
    eventually on "$2" allot app list
    eventually on "$2" allot pool list
    eventually prints '["degraded",0,true,["agents","batch","functions","master","pools"]]' status "$2" \
        '[.state, .machine_failures_tolerated, all(.components[]; .is_available), ([.problems[] | select(.severity == "error").component] | unique)]'
    start=$SECONDS
    rejected "$1:9618 does not respond" on "$2" allot status
    note "allot status took $((SECONDS - start)) s"
    { on "$2" allot status || true; } > "$logs/status-without-$1.txt"
}

# `missing PREFIX` prints the acknowledged jobs or events that have not run.
missing() {
    { cat "$work"/*/disk/test/done 2> /dev/null || true; } >> "$work/done"
    grep "^$1" "$work/acknowledged" | { grep -vxFf "$work/done" || true; }
}

# `runs_the_events LOST`
runs_the_events() {
    local name
    for name in "${names[@]}"; do [ "$name" = "$1" ] || on "$name" touch open; done
    eventually prints '' missing event
}

returns() {
    boot "$1"
    on "$1" touch open
    eventually is_redundant "$1"
}

returns_with_an_empty_disk() {
    local agent
    agent=$(query '.[] | select(.hostname == "one").id' on two allot node list)
    wipe_disk one
    boot_new one
    on one touch open
    on one dpkg --install /root/allot.deb
    follow operations.md 'Replace a lost machine'
    rejected "allot node rm $agent" on two allot status
    on two allot node rm "$agent"
    eventually is_redundant one
}

# A reused job number would leave fewer entries in the history than were acknowledged.
completes_the_jobs() {
    eventually prints '' missing job
    eventually prints 0 query length on "$1" allot job list
    test "$(query '[.[] | select(.exit_code == 0).cluster] | unique | length' on "$1" allot job history --limit 100)" \
        -ge "$(grep -c ^job "$work/acknowledged")"
    prints '' sh -c "cat $work/*/disk/test/done | grep ^job | sort | uniq --repeated"
}

rejoins_without_its_data() {
    local agent
    agent=$(query '.[] | select(.hostname == "two").id' on one allot node list)
    on two systemctl stop allot.target
    on two rm -rf /var/lib/allot
    on two systemctl start allot.target
    eventually on two allot setup
    on one allot node rm "$agent"
    eventually is_redundant two
}

prepare_machines "$debian"
trap 'remove_machines "$logs"' EXIT
[ -z "$old" ] || check 'an upgraded machine keeps its queue, and gets the target' upgrades_to_the_target
require 'the guide sets up three machines, of which any one may fail' follows_the_guide
check 'a user with view sees the status, and cannot remove a replica' user_sees_the_status
check 'a second setup changes no setting, identity or process' second_setup_only_adds
check 'the target restarts, stops and starts all units, and a task survives' controls_units three
require 'a function is deployed' deploys_a_function
for pair in 'one two' 'two three' 'three one'; do
    read -r lost client <<< "$pair"
    require "$lost leads, and acknowledges jobs and events" submits_work "$lost" "$client"
    require "the cluster serves without $lost, and reports it" serves_without "$lost" "$client"
    require 'every acknowledged event runs' runs_the_events "$lost"
    if [ "$lost" = one ]; then
        require 'one returns with an empty disk' returns_with_an_empty_disk
    else
        require "$lost returns" returns "$lost"
    fi
    require 'every acknowledged job completes once' completes_the_jobs "$client"
done
check 'two rejoins after losing /var/lib/allot' rejoins_without_its_data
finish
