#!/usr/bin/env bash
# Whether the packed program needs nothing but a kernel: it runs a cluster and a task in an empty root,
# and the demo in a virtual machine whose disk holds it and busybox. Takes root.
#
#   bash packaging/build.sh && bash packaging/check.sh
#   bash packaging/check.sh aarch64     for another kind of machine, the virtual one alone
set -euo pipefail
cd "$(dirname "$0")/.."
machine=${1:-$(uname -m)}
. packaging/machine.sh
case $machine in
    aarch64) board=virt cpu=cortex-a72 console=ttyAMA0 qemu='qemu-system-arm';;
    *) board=q35 cpu=max console=ttyS0 qemu='qemu-system-x86';;
esac
need "qemu-system-$machine" "$qemu"
need cpio cpio
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tar -xzf "target/packages/allot-$version-$machine.tar.gz" -C "$work" --wildcards '*/bin/allot'
program=$(echo "$work"/allot-*/bin/allot)
size=$(stat -c %s "$program")
echo "the binary is $((size / 1000000)) MB"
# The size of 0.2.0, rounded up.
[ "$size" -le 105000000 ] || { echo "$0: the limit is 105 MB; find the growth with cargo-bloat" >&2; exit 1; }

# --- An empty root ---------------------------------------------------------------------------
root=$work/root
mkdir -p "$root"/{proc,sys,dev,tmp}
cp "$program" "$root/allot"
[ -n "$emulator" ] || unshare --net --mount --pid --fork sh -euc '
    ip link set lo up
    mount -t proc proc "$1/proc"
    mount --rbind /dev "$1/dev"
    chroot "$1" /allot local --data /data > "$1/tmp/log" 2>&1 &
    for _ in $(seq 100); do grep -q "ready batch" "$1/tmp/log" && break; sleep 0.1; done
    answer=$(chroot "$1" /allot run --cpus 0.1 --mem 64 -- /allot --version)
    echo "in an empty root: $answer"
    [ "${answer#allot }" != "$answer" ]
' sh "$root"

# --- A machine with a kernel ------------------------------------------------------------------
# Both out of Debian's packages: nothing of them is installed here.
debian=${CARGO_TARGET_DIR:-target}/bare-$machine
if [ ! -e "$debian" ]; then
    linux=$(apt-cache depends "linux-image-cloud-$arch:$arch" | sed -n 's/.*Depends: \(linux-image-[0-9][^:]*\).*/\1/p')
    (cd "$work" && apt-get download -qq "$linux:$arch" "busybox-static:$arch")
    for package in "$work"/*.deb; do dpkg-deb --extract "$package" "$work/debian"; done
    mv "$work/debian" "$debian"
fi
rm -rf "$root" && mkdir -p "$root"/{disk,bin}
cp "$program" "$root/bin/allot"
find "$debian" \( -path '*/bin/busybox' -o -name 'overlay.ko*' \) -exec cp {} "$root/bin" \;
# Containers from images cannot leave the kernel's first file system.
cat > "$root/init" << 'END'
#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t tmpfs -o mode=755 disk /disk
cp -a /bin /disk
exec switch_root /disk /bin/sh /bin/check
END
cat > "$root/bin/check" << 'END'
export PATH=/bin
mkdir -m 1777 /proc /sys /dev /tmp /etc
echo '127.0.0.1 localhost' > /etc/hosts
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup2 /sys/fs/cgroup
insmod /bin/overlay.ko*
ip link set lo up
allot local --data /data > /tmp/log 2>&1 &
until grep -q 'ready batch' /tmp/log; do sleep 1; done
task() { allot run --cpus 0.1 --mem 64 -- "$@" 2>&1; }
echo "in a bare machine: $(task allot --version)"
echo "the seccomp filter rejects: $(unshare -U true && task unshare -U true)"
kill $! && wait
{ allot demo --exit 2>&1 && echo 'the demo passed'; } | cat
poweroff -f
END
chmod +x "$root/init"
(cd "$root" && find . | cpio --quiet -o -H newc | gzip -1) > "$work/disk"
# One core: busybox reads a pipe byte by byte, and waking a second emulated core each time takes minutes.
# norandmaps and -icount keep the demo within its timeouts on a slow or busy host, as in systemd.sh.
timeout 1800 "qemu-system-$machine" -machine "$board,accel=tcg" -cpu "$cpu" -smp 1 -m 4096 -nic none \
    -icount shift=0 -nographic -no-reboot -kernel "$debian"/boot/vmlinuz-* -initrd "$work/disk" \
    -append "console=$console quiet norandmaps mitigations=off panic=-1" < /dev/null | tee "$work/console"
grep -q 'in a bare machine: allot ' "$work/console"
grep -q 'rejects: .*not permitted' "$work/console"
grep -q 'the demo passed' "$work/console"
