#!/usr/bin/env bash
# The checks of `packaging/systemd.sh --ansible`. The role sets up machines over SSH. Then Heat's engine
# creates the cluster template, with new machines as its servers.
# shellcheck disable=SC2317 # `check` calls the functions
set -u
[ $$ = 1 ] || { echo "$0: run it with \`packaging/systemd.sh --ansible\`, which isolates it" >&2; exit 2; }
work=$1 debian=$2 logs=$3 deb=$(realpath "$4")
. packaging/checks.sh
. packaging/containers.sh
patience=${patience:-300} pause=1
archive=$(compgen -G "$(dirname "$deb")/allot-*-$(uname -m).tar.gz" | tail -n 1)
host=10.79.0.254

# `play ARGUMENT...` runs the shipped playbook and inventory. `four` is an agent that installs the archive.
play() {
    local name
    sed "s|/root/allot.deb|$deb|; /^\[allotment_agents/a four allotment_package=$archive" \
        packaging/ansible/inventory.ini > "$work/inventory.ini"
    mkdir -p "$work/host_vars"
    for name in "${!address[@]}"; do echo "ansible_host: 10.79.0.${address[$name]}" > "$work/host_vars/$name.yml"; done
    LC_ALL=C.UTF-8 HOME=$work ANSIBLE_PIPELINING=true ansible-playbook --inventory "$work/inventory.ini" --user root \
        --private-key "$work/key" --ssh-common-args '-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null' \
        --extra-vars ansible_become=false "$@" packaging/ansible/site.yml | tee "$logs/ansible.log"
}

# `is_healthy MACHINE`: three masters and four agents, of which any one may fail.
is_healthy() {
    prints '["healthy",1,4]' query '[.state, .machine_failures_tolerated, .agents.responding]' on "$1" allot status
}

rejects_bad_variables() {
    rejected 'set it to a .deb' play --extra-vars allotment_package=allot.zip
    rejected 'set it to a list' play --extra-vars '{"allotment_roles": ["agent", "bogus"]}'
}

creates_a_secured_cluster() {
    play
    eventually is_healthy one
    on two allot run --cpus 0.1 --mem 32 -- true
    rejected 'credentials|login' on four allot --master one:5050 node list
    prints '' sh -c "grep -rlF '$(on one allot token add agent --for 1s | cut -c 1-24)' $work/*/disk/var/cache $logs/ansible.log || true"
}

state() {
    local name
    for name in "${!address[@]}"; do on "$name" sh -c 'pgrep --exact allot --parent 1; cat /etc/allot/env'; done
}

changes_nothing() {
    local before
    before=$(state)
    play "$@"
    prints 4 grep -c 'changed=0 .*failed=0' "$logs/ansible.log"
    prints "$before" state
}

survives_a_reboot() {
    local name
    for name in "${!address[@]}"; do power_off "$name"; done
    for name in "${!address[@]}"; do boot "$name"; done
    eventually is_healthy one
    changes_nothing
}

replaces_the_first_master() {
    local agent
    agent=$(query '.[] | select(.hostname == "one").id' on two allot node list)
    power_off one
    wipe_disk one
    boot one
    play --limit one
    on two allot node rm "$agent"
    eventually is_healthy one
}

# Stands for cloud-init, whose packages the machines already have.
heat_creates_a_cluster() {
    local name machines=''
    for name in one two three four; do
        power_off "$name"
        wipe_disk "$name"
        boot "$name"
        machines+=" $(init_of "$name")"
    done
    # shellcheck disable=SC2086 # one argument for each machine
    /usr/bin/python3 -B cli/tests/stacks/heat_cluster.py "$host" "$deb" $machines
    eventually is_healthy one
    prints '' query '.[] | select(.uses_left > 0)' on one allot token list
}

prepare_machines "$debian"
trap 'remove_machines "$logs"' EXIT
ip link set lo up
ip address add $host/24 dev lan
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
install -D -m 600 "$work/key.pub" "$work/debian/root/.ssh/authorized_keys"
for name in "${!address[@]}"; do boot "$name"; done
check 'bad variables are named' rejects_bad_variables
require 'the role creates a secured cluster, from the package and the archive' creates_a_secured_cluster
check 'a second run changes nothing' changes_nothing
check 'check mode reports no change' changes_nothing --check
check 'the cluster survives a reboot, and a third run changes nothing' survives_a_reboot
check 'a first master with an empty disk joins the same cluster' replaces_the_first_master
check "Heat's engine creates a secured cluster, and no token has uses left" heat_creates_a_cluster
finish
