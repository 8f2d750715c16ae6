#!/usr/bin/env bash
# The checks of `packaging/systemd.sh --rpm`: rpm installs, upgrades and erases the package in a
# container with systemd. The container runs Debian, so this tests neither RHEL nor SELinux.
# shellcheck disable=SC2317,SC2329 # `check` calls the functions.
set -u
[ $$ = 1 ] || { echo "$0: run it with \`packaging/systemd.sh --rpm\`, which isolates it" >&2; exit 2; }
work=$1 debian=$2 logs=$3/rpm package=$4
. packaging/checks.sh
. packaging/containers.sh
units=(allot-{master,agent,services,batch,pools,functions})
mkdir -p "$logs"

# rpm only warns about some failed scriptlets.
transaction() {
    on one rpm "$@" 2>&1 | tee "$work/output"
    rejected '^$' grep 'scriptlet failed' "$work/output"
}

task() { pgrep --exact --full 'sleep 9999'; }
main_pid() { on one systemctl show --value --property MainPID "$1"; }

# `build NAME VERSION` builds a package from the rest of a spec on stdin, as /test/NAME.rpm.
build() {
    { printf '%s\n' "Name: $1" "Version: $2" 'Release: 1' 'Summary: Test' 'License: none' 'AutoReqProv: no'; cat; } \
        > "$(path_on one /test/spec)"
    on one rpmbuild -bb --quiet --define '_rpmdir /test' --define "_rpmfilename $1.rpm" \
        --define '_binary_payload w0.gzdio' --define '__os_install_post %{nil}' --define '_build_id_links none' spec
}

prepares() {
    boot one
    cp "$package" "$(path_on one /root/allot.rpm)"
    cp -r packaging/ansible "$(path_on one /test)"
    # RHEL's shell is bash. This empty package stands for its base system in rpm's database.
    on one ln -sf bash /bin/sh
    printf '%s\n' 'Provides: /bin/sh coreutils glibc-common grep shadow-utils system-release' %description %files | build base 9
    transaction --install base.rpm
}

installs() {
    transaction --install /root/allot.rpm
    on one rpm --verify allot
    on one getent passwd allot allot-task
    on one ls /usr/share/{licenses/allot/LICENSE,zsh/site-functions/_allot,man/man1/allot.1.gz}
    rejected '^$' pgrep --exact allot
}

runs_an_app() {
    on one allot setup --name one
    echo '{"id": "/web", "cpus": 0.1, "mem": 32, "cmd": "exec sleep 9999"}' | on one allot app add - --wait
    eventually task
}

# The later version has the installed package's files and scriptlets.
builds_a_later_version() {
    on one rpm --query --list allot > "$(path_on one /test/files)"
    {
        printf '%s\n' %description %install 'tar -c --no-recursion -T /test/files | tar -x -C %{buildroot}' '%files -f /test/files'
        on one rpm --query allot --queryformat '@post\n%{POSTIN}\n@preun\n%{PREUN}\n@postun\n%{POSTUN}\n' | sed 's/%/%%/g; s/^@/%/'
    } | build allot 999
}

# `replaces RPM_ARGUMENT...`
replaces() {
    local before unit
    local -A pids
    before=$(task)
    on one systemctl stop allot-spark
    for unit in "${units[@]}"; do pids[$unit]=$(main_pid "$unit"); done
    transaction "$@"
    for unit in "${units[@]}"; do
        on one systemctl is-active "$unit"
        on one systemctl is-enabled "$unit"
        [ "$(main_pid "$unit")" != "${pids[$unit]}" ]
    done
    prints 0 main_pid allot-spark
    eventually on one allot run --cpus 0.1 --mem 32 -- true
    prints "$before" task
}

erases() {
    transaction --erase allot
    rejected '^$' task
    eventually rejected '^$' pgrep '^allot'
    prints '' on one find /usr /etc/systemd -name '*allot*'
    on one ls /etc/allot/env /var/lib/allot/master/admin.pem
}

playbook() {
    on one env -C ansible LC_ALL=C.UTF-8 ansible-playbook --inventory inventory.ini --connection local site.yml
}

ansible_installs() {
    printf '%s\n' '[allotment_masters]' 'one allotment_package=/root/allot.rpm' '[allotment_agents]' \
        > "$(path_on one /test/ansible/inventory.ini)"
    playbook
    on one rpm --verify allot
    eventually on one allot run --cpus 0.1 --mem 32 -- true
    playbook | grep 'changed=0 '
}

prepare_machines "$debian"
trap 'remove_machines "$logs"' EXIT
require 'a machine has systemd and rpm' prepares
require 'an installation creates the files and users, and starts nothing' installs
require 'the machine is set up and runs an app' runs_an_app
require 'a later version is built' builds_a_later_version
check 'a reinstallation restarts only the running components, and no task' replaces --reinstall /root/allot.rpm
check 'so does an upgrade' replaces --upgrade allot.rpm
check 'so does a downgrade' replaces --upgrade --oldpackage /root/allot.rpm
require 'a removal stops the tasks and components, and keeps the data' erases
check 'the Ansible role installs it with dnf, and a second run changes nothing' ansible_installs
finish
