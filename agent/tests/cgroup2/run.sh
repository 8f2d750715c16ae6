#!/usr/bin/env bash
# Runs the isolation tests on a machine with cgroup v2 alone: Debian's kernel under qemu.
#
#   bash agent/tests/cgroup2/run.sh              what depends on the version of cgroups
#   bash agent/tests/cgroup2/run.sh all          all of isolation, hardening and mounts, too
#
# The machine this is written on has the controllers in v1 hierarchies, which the kernel gives to
# one version only. The virtual machine has the test binaries as its payload and no disk, no
# network and no other programs than those that the tests call. Needs root nowhere; installs
# nothing: it says which packages are missing. Uses no KVM, so that it runs anywhere.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# --- What is needed ------------------------------------------------------------------------
missing=()
command -v qemu-system-x86_64 >/dev/null || missing+=(qemu-system-x86)
command -v busybox >/dev/null || missing+=(busybox-static)
command -v cpio >/dev/null || missing+=(cpio)
if [ ${#missing[@]} -gt 0 ]; then
    echo "cgroup2: needs the packages ${missing[*]}: apt-get install --no-install-recommends ${missing[*]}" >&2
    exit 1
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cache=${CARGO_TARGET_DIR:-target}/cgroup2
mkdir -p "$cache"

# The kernel and overlayfs, out of its package: nothing of it is installed on this machine.
if [ ! -e "$cache/overlay.ko" ]; then
    package=$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/.*Depends: \(linux-image-[0-9].*\)/\1/p' | head -1)
    (cd "$work" && apt-get download -qq "$package")
    dpkg-deb --fsys-tarfile "$work"/linux-image-*.deb | tar -x -C "$work" --wildcards './boot/vmlinuz-*' '*/overlay.ko*'
    mv "$work"/boot/vmlinuz-* "$cache/vmlinuz"
    module=$(find "$work" -name 'overlay.ko*')
    case $module in *.xz) xz -d "$module" ;; esac
    mv "${module%.xz}" "$cache/overlay.ko"
fi

# --- The tests and the programs that they call -----------------------------------------------
root=$work/root
mkdir -p "$root"/{bin,dev,etc,proc,sys,tmp,tests,usr/bin,lib64}
built=$(cargo test --package allotment-agent --test it --no-run --message-format=json 2>/dev/null |
    grep '/agent/Cargo.toml"' | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
with_libraries() {
    cp -L "$1" "$2"
    { ldd "$1" 2>/dev/null || true; } | grep -o '/[^ ]*' | while read -r library; do
        mkdir -p "$root$(dirname "$library")"
        [ -e "$root$library" ] || cp -L "$library" "$root$library"
    done
}
for binary in $built; do
    name=$(basename "$binary" | sed 's/-[0-9a-f]*$//')
    with_libraries "$binary" "$root/tests/$name"
    strip "$root/tests/$name"
done
for program in sh cat chmod cp cut dd env find grep head id ln ls mkdir mknod mount mv nsenter \
    readlink rm rmdir seq setpriv setsid sleep sort tail tar touch tr true unshare wc; do
    with_libraries "$(type -P "$program")" "$root/usr/bin/$program"
done
cp "$cache/overlay.ko" "$root/"
ln -s ../usr/bin/sh "$root/bin/sh"
ln -s ../usr/bin/true "$root/bin/true"
cp "$(command -v busybox)" "$root/bin/busybox"
printf 'root:x:0:0:root:/:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/sh\n' > "$root/etc/passwd"
printf 'root:x:0:\nnogroup:x:65534:\n' > "$root/etc/group"
echo cgroup2 > "$root/etc/hostname"

# Without KVM every test counts: by default those that meet a control file, and one each that
# enters a container and shares one.
filters='exceeds_its_memory host_oom fork_bomb limits_ cpu_quotas groups_and contained_task io_weight'
[ "${1:-}" = all ] && filters='.'
others='^session::.*(is_isolated|sessions_end_with_their_task)|^pods::.*share_a_pid_namespace'
[ "${1:-}" = all ] && others+='|^(hardening|mounts)::'
tests=$("$root/tests/it" --list | sed -n 's/: test$//p' |
    grep -E "^isolation::.*(${filters// /|})|$others" | xargs)
cat > "$root/init" <<EOF
#!/bin/busybox sh
b=/bin/busybox
# An image needs pivot_root, which the initramfs itself does not allow.
if [ ! -e /moved ]; then
    \$b mkdir /moved && \$b mount --bind / /moved && cd /moved && \$b mount --move . /
    exec \$b chroot . /init
fi
\$b insmod /overlay.ko
\$b mount -t proc proc /proc
\$b mount -t sysfs sys /sys
\$b mount -t cgroup2 cgroup2 /sys/fs/cgroup
\$b mount -t devtmpfs dev /dev
\$b mkdir -p /dev/pts /dev/shm
\$b mount -t devpts devpts /dev/pts
\$b mount -t tmpfs shm /dev/shm
\$b mount -t tmpfs -o mode=1777 tmp /tmp
\$b ip link set lo up
export PATH=/usr/bin:/bin HOME=/ ALLOT_TEST_LAUNCHER=/tests/allotment-launcher RUST_BACKTRACE=0
echo "controllers: \$(\$b cat /sys/fs/cgroup/cgroup.controllers)"
/tests/it --test-threads=2 --include-ignored --exact $tests < /dev/null && echo cgroup2-all-passed
\$b poweroff -f
EOF
chmod +x "$root/init"
(cd "$root" && find . | cpio -o -H newc --quiet) | gzip -1 > "$work/initramfs"

# --- The machine ---------------------------------------------------------------------------
# With a thread per CPU, QEMU 7.2 can freeze when the kernel patches its own code, as it does for the
# first CPU quota.
timeout 540 qemu-system-x86_64 -machine q35 -accel tcg,thread=single -cpu max -smp 2 -m 1536 \
    -kernel "$cache/vmlinuz" -initrd "$work/initramfs" -no-reboot -nographic -nic none \
    -append "console=ttyS0 quiet panic=-1" < /dev/null | tee "$work/log" | tr -d '\r'
grep -q cgroup2-all-passed "$work/log" || { echo "cgroup2: a test failed" >&2; exit 1; }
