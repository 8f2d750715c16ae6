# shellcheck shell=bash
# Machines for systemd-cluster.sh: containers that boot Debian's systemd, on one bridge.
#
# The caller runs in its own network, mount and PID namespaces, and sets $work to an empty directory.
# A machine's files outlive `power_off`, including writes that were never synced.
# If $work/home exists, the machines share it as /home. If $work/MACHINE/data exists, it is that
# machine's /var/lib/allot, because container images do not work on the overlay of its root.

declare -A address=([one]=1 [two]=2 [three]=3 [four]=4)

# `prepare_machines DEBIAN_TAR`
prepare_machines() {
    mkdir "${work:?}/debian"
    tar -xpf "$1" --numeric-owner -C "$work/debian"
    rm -f "$work/debian/etc/resolv.conf"
    {
        echo '127.0.0.1 localhost'
        for name in "${!address[@]}"; do echo "10.79.0.${address[$name]} $name"; done
    } > "$work/debian/etc/hosts"
    chroot "$work/debian" systemctl --quiet mask getty.target systemd-journald-audit.socket \
        apt-daily.timer apt-daily-upgrade.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer
    install -d -m 1777 "$work/debian/test"
    mount -t tmpfs tmpfs /run
    ip link add lan up type bridge
    cgroups=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)
    cgroups=$(mktemp -d "$cgroups$(sed -n 's/^0:://p' /proc/self/cgroup)/allot-systemd.XXXX")
}

# Runs as the first process of a machine. Kernel settings and devices that it would share with the
# host are read-only or absent.
start_systemd() {
    local name=$1 root=$2/root node
    mount -t overlay overlay -o "lowerdir=$2/../debian,upperdir=$2/disk,workdir=$2/overlay" "$root"
    cd "$root" || return
    [ ! -d "$2/../home" ] || mount --bind "$2/../home" home
    [ ! -d "$2/data" ] || mount --bind --mkdir "$2/data" var/lib/allot
    mount -t proc proc proc
    mount --bind proc/sys proc/sys
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,ro proc/sys
    mount -t sysfs -o ro sysfs sys
    mount -t cgroup2 cgroup2 sys/fs/cgroup
    mount -t tmpfs -o mode=755 tmpfs dev
    for node in null zero full random urandom tty; do cp -a "/dev/$node" dev; done
    mkdir dev/pts
    mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
    ln -s pts/ptmx dev/ptmx
    echo "$name" > etc/hostname
    pivot_root . mnt
    umount --lazy /mnt
    exec env -i container=other setpriv --bounding-set -sys_module,-sys_time,-sys_rawio,-syslog /sbin/init
}

boot() {
    local name=$1
    mkdir -p "$work/$name"/{disk,overlay,root} "$cgroups/$name"
    ip netns add "$name"
    ip link add "$name" up master lan type veth peer eth0 netns "$name"
    ip -n "$name" address add "10.79.0.${address[$name]}/24" dev eth0
    ip -n "$name" link set eth0 up
    (
        echo 0 > "$cgroups/$name/cgroup.procs"
        exec nsenter --net="/run/netns/$name" unshare --pid --fork --mount --uts --ipc --cgroup \
            bash -ec "$(declare -f start_systemd); start_systemd $name $work/$name"
    ) < /dev/null > "$work/$name/console" 2>&1 &
    echo $! > "$work/$name/parent"
    eventually on "$name" systemctl is-active multi-user.target
}

init_of() { pgrep --parent "$(cat "$work/$1/parent")"; }

# `on MACHINE COMMAND...` runs a command as root, in /test.
on() {
    local init
    init=$(init_of "$1") || return
    shift
    nsenter --target "$init" --mount --uts --ipc --net --pid --root \
        env -i -C /test HOME=/root PATH=/usr/sbin:/usr/bin timeout "${patience:-120}" "$@"
}

# `path_on MACHINE FILE`: where a file of a running machine is on the host.
path_on() { echo "/proc/$(init_of "$1")/root$2"; }

# Cuts the network first, so that no peer is told that its connections have closed.
power_off() {
    ip link delete "$1"
    kill -KILL "$(init_of "$1")"
    eventually find "$cgroups/$1" -depth -type d -delete
    ip netns delete "$1"
    rm "$work/$1/parent"
}

wipe_disk() { rm -rf "${work:?}/$1"; }

# `remove_machines DIRECTORY` saves the journals there.
remove_machines() {
    local name
    for name in "${!address[@]}"; do
        [ -e "$work/$name/parent" ] || continue
        { cat "$work/$name/console"; on "$name" journalctl --no-hostname --merge; } > "$1/$name-journal.log" 2>&1
        power_off "$name"
    done
    find "$cgroups" -depth -type d -delete
}
