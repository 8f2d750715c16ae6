# shellcheck shell=bash
# Machines for systemd-site.sh: Debian under QEMU, on one bridge, reached over SSH.
#
# The caller runs in its own network and PID namespaces, so the bridge leads nowhere else. It sets
# $work to an empty directory, and $logs to the directory for consoles and journals.

declare -A address=([one]=1 [two]=2) cores=([one]=1 [two]=2) memory=([one]=3072 [two]=2048)

# `prepare_machines DEBIAN_TAR SCRIPT`: the script configures the root file system, from inside it.
prepare_machines() {
    local root=${work:?}/root name
    mkdir "$root"
    tar -xpf "$1" --numeric-owner -C "$root"
    rm -f "$root"/etc/{hostname,resolv.conf,apt/sources.list}
    : > "$root/etc/machine-id"
    echo '127.0.0.1 localhost' > "$root/etc/hosts"
    for name in "${!address[@]}"; do
        echo "10.79.0.${address[$name]} $name" >> "$root/etc/hosts"
        printf '[Match]\nHost=%s\nName=eth0\n[Network]\nAddress=10.79.0.%s/24\nLinkLocalAddressing=no\n' \
            "$name" "${address[$name]}" > "$root/etc/systemd/network/$name.network"
    done
    chroot "$root" systemctl --quiet enable systemd-networkd.service
    chroot "$root" systemctl --quiet mask serial-getty@ttyS0.service getty.target timers.target e2scrub_reap.service

    ssh-keygen -q -t ed25519 -N '' -f "$work/key"
    install -m 644 "$work/key.pub" "$root/etc/ssh/test_key"
    echo 'AuthorizedKeysFile /etc/ssh/test_key' > "$root/etc/ssh/sshd_config.d/test.conf"
    echo "* $(cat "$root/etc/ssh/ssh_host_ed25519_key.pub")" > "$work/known_hosts"
    {
        for name in "${!address[@]}"; do printf 'Host %s\nHostName 10.79.0.%s\n' "$name" "${address[$name]}"; done
        cat << END
Host *
IdentityFile $work/key
IdentityAgent none
UserKnownHostsFile $work/known_hosts
BatchMode yes
KexAlgorithms curve25519-sha256
ConnectTimeout 60
ControlMaster auto
ControlPath $work/%n-%r.ssh
ControlPersist yes
END
    } > "$work/ssh_config"

    chroot "$root" bash -euo pipefail < "$2"
    cp "$root"/boot/vmlinuz-* "$work/kernel"
    cp "$root"/boot/initrd.img-* "$work/initrd"
    mke2fs -q -t ext4 -d "$root" "$work/disk" 16G
    rm -rf "$root"
    ip link add lan up type bridge
    ip address add 10.79.0.254/24 dev lan
}

# `power_on MACHINE` returns at once. The machines must agree on the time, so they run without -icount.
power_on() {
    local name=$1
    if [ ! -e "$work/$name.disk" ]; then
        cp --sparse=always "$work/disk" "$work/$name.disk"
        ip tuntap add dev "$name" mode tap
        ip link set dev "$name" up master lan
        : > "${logs:?}/$name-console.log"
    fi
    qemu-system-x86_64 -machine q35 -accel tcg,thread=single -cpu Westmere -smp "${cores[$name]}" -m "${memory[$name]}" \
        -nodefaults -display none -no-reboot -daemonize -pidfile "$work/$name.pid" \
        -kernel "$work/kernel" -initrd "$work/initrd" -device virtio-rng-pci \
        -drive "file=$work/$name.disk,format=raw,if=virtio,cache=unsafe" \
        -nic "tap,ifname=$name,script=no,downscript=no,model=virtio-net-pci,mac=52:54:00:00:00:0${address[$name]}" \
        -chardev "file,id=console,path=$logs/$name-console.log,append=on" -serial chardev:console \
        -append "root=/dev/vda rw console=ttyS0 quiet norandmaps mitigations=off panic=-1 net.ifnames=0 systemd.hostname=$name"
}

# `on [USER@]MACHINE COMMAND...` runs a command in the user's home directory. The default user is root.
on() {
    local login=$1
    [[ $login == *@* ]] || login=root@$login
    shift
    timeout "${patience:-120}" ssh -F "$work/ssh_config" "$login" "${*@Q}"
}

# `log_out MACHINE` closes the connections of all users.
log_out() {
    local socket
    for socket in "$work/$1"-*.ssh; do
        [ ! -e "$socket" ] || ssh -F "$work/ssh_config" -q -S "$socket" -O exit "$1"
    done
}

# `shut_down MACHINE` stops it in order. With -no-reboot, QEMU exits when the guest reboots.
shut_down() {
    on "$1" systemd-run --quiet --on-active=2 --timer-property AccuracySec=1 systemctl reboot
    log_out "$1"
    eventually test ! -e "$work/$1.pid"
}

# The machines end with the PID namespace.
save_journals() {
    local name
    for name in "${!address[@]}"; do
        [ ! -e "$work/$name.pid" ] || on "$name" journalctl --no-hostname --merge > "$logs/$name-journal.log" 2>&1
    done
}
