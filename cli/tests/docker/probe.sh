#!/bin/sh
# Prints what a container observes as key=value lines. A repeated key makes a list.
#
# Cases ask for more with these variables:
#   PROBE_PATHS       files and directories to inspect and write to
#   PROBE_DEVICES     devices to open
#   PROBE_SYSCTLS     paths below /proc/sys
#   PROBE_PRIVILEGES  run the setuid and file-capability programs, and ping

can() {
    key=$1
    shift
    if ("$@") >/dev/null 2>&1; then echo "$key=yes"; else echo "$key=no"; fi
}

lines() {
    [ -r "$2" ] || return 0
    while read -r line || [ -n "$line" ]; do
        case $line in '' | '#'*) ;; *) echo "$1=$line" ;; esac
    done <"$2"
}

create() { : >"$1/.probe" && rm "$1/.probe"; }
append() { : >>"$1"; }
open_for_reading() { : <"$1"; }
run_copy() { cp /bin/helper "$1/.helper" && "$1/.helper" copy; status=$?; rm -f "$1/.helper"; return $status; }

process() {
    for argument; do echo "arguments=<$argument>"; done
    echo "cwd=$(pwd -P)"
    echo "cwd.owner=$(stat -c '%u:%g %a' .)"
    echo "umask=$(umask)"
    [ $$ = 1 ] && echo pid.is_1=yes || echo pid.is_1=no
    for kind in pid ipc uts net; do echo "namespace.$kind=$(readlink /proc/self/ns/$kind)"; done
    echo "stdin=$(stat -L -c %F /proc/self/fd/0)"
    echo "descriptors=$(echo $(ls /proc/self/fd))"
    tr '\n\0' '~\n' </proc/$$/environ | sed 's/^/env./'
    sed -n 's/^\(Uid\|Gid\|Groups\|Cap...\|NoNewPrivs\|Seccomp\|SigBlk\|SigIgn\):/status.\1=/p' /proc/self/status
    sed -n 's/^Max /limit=/p' /proc/self/limits
}

network() {
    echo "hostname=$(hostname)"
    lines etc.hostname /etc/hostname
    lines etc.hosts /etc/hosts
    lines etc.resolv /etc/resolv.conf
    ip -o -4 address show dev eth0 2>/dev/null | awk '{ sub("/.*", "", $4); print "address=" $4 }'
    echo "default_route=$(ip route | grep -c ^default)"
    can loopback_up grep -q 0x9 /sys/class/net/lo/flags
    for name in net/ipv4/ip_unprivileged_port_start net/ipv4/ping_group_range $PROBE_SYSCTLS; do
        lines "sysctl.$name" "/proc/sys/$name"
    done
}

files() {
    sed 's/^/mountinfo=/' /proc/self/mountinfo
    for directory in / /tmp /dev /dev/shm; do can "writable.$directory" create $directory; done
    can writable.sandbox create "${MESOS_SANDBOX:-/missing}"
    for file in /etc/hosts /etc/hostname /etc/resolv.conf; do can "writable.$file" append $file; done
    stat -c 'mode.%n=%u:%g %a' / /tmp /dev /dev/shm /etc/hosts /etc/hostname /etc/resolv.conf /home/app /mnt
    echo "shm.kib=$(df -k /dev/shm | awk 'NR == 2 { print $2 }')"
    can masked.timer_list test -z "$(head -c 1 /proc/timer_list 2>/dev/null)"
    can masked.firmware test -z "$(ls /sys/firmware 2>/dev/null)"
    stat -c 'device=%n %F %t:%T %a' /dev/* | grep -v /dev/ptmx
    stat -L -c 'device=%n %F %t:%T %a' /dev/ptmx
    for path in $PROBE_PATHS; do
        [ -e "$path" ] || { echo "path.$path=missing"; continue; }
        stat -c "path.$path=%F %u:%g %a" "$path"
        if [ -d "$path" ]; then
            find "$path" -mindepth 1 | sort | xargs -r stat -c "path.$path.entries=%n %u:%g %a"
            can "path.$path.writable" create "$path"
            can "path.$path.executable" run_copy "$path"
        else
            lines "path.$path.content" "$path"
            can "path.$path.writable" append "$path"
        fi
    done
    for path in $PROBE_DEVICES; do
        can "open.$path.read" open_for_reading "$path"
        can "open.$path.write" eval "[ -c $path ] && append $path"
    done
}

cgroups() {
    top=/sys/fs/cgroup
    for file in $top/memory.max $top/memory/memory.limit_in_bytes; do lines cgroup.memory $file; done
    for file in $top/pids.max $top/pids/pids.max; do lines cgroup.pids $file; done
    lines cgroup.cpu_weight $top/cpu.weight
    lines cgroup.cpu_shares $top/cpu/cpu.shares
    lines cgroup.cpu_quota $top/cpu.max
    lines cgroup.cpu_quota $top/cpu/cpu.cfs_quota_us
}

privileges() {
    helper plain
    [ -n "$PROBE_PRIVILEGES" ] || return 0
    for copy in setuid setgid cap_net_raw cap_net_bind_service; do
        "helper-$copy" "$copy" 2>/dev/null || echo "$copy.ids=cannot run"
    done
    can ping ping -c 1 -W 5 127.0.0.1
    can chown eval 'touch /tmp/owned && chown 12:34 /tmp/owned'
    can su su app -c true </dev/null
    can mknod mknod /tmp/null c 1 3
    can mknod.usable eval '[ -c /tmp/null ] && append /tmp/null'
}

PATH=/bin
process "$@"
network
files
cgroups
privileges
