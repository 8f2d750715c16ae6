#!/usr/bin/env bash
# Tests the packages under systemd and cgroup v2.
#
#   bash packaging/systemd.sh [DEB]                  one virtual machine without a network
#   bash packaging/systemd.sh --cluster [DEB [OLD]]  three containers, which are lost in turn
#   bash packaging/systemd.sh --restore [DEB]        three containers, which are restored on three others
#   bash packaging/systemd.sh --ansible [DEB]        containers that Ansible, and then Heat's engine, set up
#   bash packaging/systemd.sh --site [DEB]           two virtual machines with NFS, LDAP, RDMA and AppArmor
#   bash packaging/systemd.sh --upgrade DEB OLD      three containers with work in every framework; see upgrade.sh
#   bash packaging/systemd.sh --rpm [RPM]            one container, in which rpm and dnf install the RPM
#
# DEB and RPM default to the packages that packaging/build.sh wrote. OLD is an earlier package, from
# which --cluster upgrades a fourth container.
#
# Needs root on x86_64 Debian. The checks are in the other systemd-*.sh. The guests' root file system
# is built from this machine's apt sources and cached in target/systemd, next to the logs of the last run.
set -euo pipefail
is_cluster=false cluster_checks=cluster
case ${1:-} in
    --cluster | --restore | --ansible | --site | --upgrade | --rpm) is_cluster=true cluster_checks=${1#--}; shift;;
esac
package=${1:+$(realpath "$1")} old=${2:+$(realpath "$2")}
$is_cluster || [ -z "$old" ] || { echo "$0: a second package needs --cluster" >&2; exit 2; }
[ "$cluster_checks" != upgrade ] || [ -f "$old" ] || { echo "$0: --upgrade needs a new and an old package" >&2; exit 2; }
cd "$(dirname "$0")/.."
machine=x86_64
. packaging/machine.sh
[ "$(id -u)" = 0 ] || { echo "$0: needs root to build the guest's file system" >&2; exit 1; }
need mmdebstrap mmdebstrap
if $is_cluster; then
    need ip iproute2
    need jq jq
fi
[ "$cluster_checks" != site ] || need ssh openssh-client
if ! $is_cluster || [ "$cluster_checks" = site ]; then
    need qemu-system-x86_64 qemu-system-x86
    need mke2fs e2fsprogs
fi
[ "$cluster_checks" != rpm ] || package=${package:-target/packages/allot-${version//-/\~}-1.$machine.rpm}
package=${package:-target/packages/allot_${version}_$arch.deb}
[ -f "$package" ] || { echo "$0: no package at $package; run packaging/build.sh" >&2; exit 1; }

cache=${CARGO_TARGET_DIR:-target}/systemd
mkdir -p "$cache"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# --- Debian, cached ------------------------------------------------------------------------
suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
packages=systemd,systemd-sysv,dbus,libpam-systemd,kmod,procps,iproute2,jq,passwd,login
[ "$cluster_checks" != ansible ] || packages+=,openssh-server,ansible-core,python3-apt,curl
[ "$cluster_checks" != rpm ] || packages+=,rpm,dnf,ansible-core
[ "$cluster_checks" != upgrade ] || packages+=,python3,default-jre-headless
if [ "$cluster_checks" = site ]; then
    # Debian's cloud kernel has no Soft-RoCE.
    packages+=,linux-image-$arch,initramfs-tools,zstd,udev,openssh-server,apparmor,busybox-static,squashfs-tools
    packages+=,nfs-kernel-server,autofs,slapd,sssd-ldap,libnss-sss,libpam-sss
    packages+=,rdma-core,ibverbs-providers,ibverbs-utils,rdmacm-utils
fi
debian=$cache/$suite-$(cksum <<< "$packages" | cut -d' ' -f1).tar
if [ ! -e "$debian" ]; then
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Origin: Debian' "Codename: $suite" | sed -n 1p)
    [ -n "$mirror" ] || { echo "$0: apt has no Debian source for $suite; run apt-get update" >&2; exit 1; }
    echo "building $debian"
    mmdebstrap --quiet --variant=apt --include="$packages" "$suite" "$work/debian.tar" "deb $mirror $suite main"
    mv "$work/debian.tar" "$debian"
fi
if $is_cluster; then
    unshare --net --mount --pid --fork --mount-proc --kill-child \
        bash "packaging/systemd-$cluster_checks.sh" "$work" "$debian" "$cache" "$package" "$old"
    exit
fi
if [ ! -e "$cache/kernel" ]; then
    linux=$(apt-cache depends "linux-image-cloud-$arch" | sed -n 's/.*Depends: \(linux-image-[0-9].*\)/\1/p')
    (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root "$linux")
    dpkg-deb --extract "$work"/linux-image-*.deb "$work/kernel"
    mv "$work/kernel" "$cache/kernel"
fi

# --- The guest's disk ----------------------------------------------------------------------
root=$work/root
mkdir "$root"
tar -xpf "$debian" --numeric-owner -C "$root"
modules=$(find "$cache/kernel" -type d -path '*/lib/modules/*' -prune)
mkdir -p "$root/usr/lib/modules"
cp -a "$modules" "$root/usr/lib/modules"
chroot "$root" depmod "${modules##*/}"
echo one > "$root/etc/hostname"
printf '127.0.0.1 localhost\n127.0.1.1 one\n' > "$root/etc/hosts"
rm -f "$root/etc/resolv.conf" "$root/etc/apt/sources.list"
cp "$package" "$root/root/allot.deb"
cp packaging/{checks,systemd-guest}.sh "$root/root"
# The kernel's command line sets $boot. Serial port 1 carries the results, and port 2 the journal.
cat > "$root/etc/systemd/system/checks.service" << 'END'
[Unit]
After=multi-user.target
SuccessAction=reboot
FailureAction=reboot

[Service]
User=root
ExecStart=/bin/sh -c 'bash /root/systemd-guest.sh $boot > /dev/ttyS1 2>&1'
ExecStopPost=/bin/sh -c 'journalctl --boot --no-hostname > /dev/ttyS2'

[Install]
WantedBy=multi-user.target
END
chroot "$root" systemctl --quiet enable checks.service
# Without udev, a getty would wait for its device.
chroot "$root" systemctl --quiet mask serial-getty@ttyS0.service getty.target timers.target
mke2fs -q -t ext4 -d "$root" "$work/disk" 16G > /dev/null
rm -rf "$root"

# --- Two boots -----------------------------------------------------------------------------
# The kernel has NVMe and ext4 built in, so it needs no initramfs. -no-reboot turns a reboot into an exit.
# With norandmaps, QEMU translates a program once instead of at every start. With -icount, the
# guest's clock counts instructions, so a busy host does not trigger the cluster's timeouts.
for boot in first second; do
    timeout --foreground 7200 nice -n 19 qemu-system-x86_64 -machine q35,accel=tcg -cpu Westmere -smp 1 -m 3072 \
        -icount shift=1 -nodefaults -nic none -display none -no-reboot \
        -kernel "$cache"/kernel/boot/vmlinuz-* \
        -drive "file=$work/disk,format=raw,if=none,id=disk,cache=unsafe" -device nvme,drive=disk,serial=disk \
        -serial "file:$cache/$boot-console.log" -serial stdio -serial "file:$cache/$boot-journal.log" \
        -append "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet norandmaps mitigations=off panic=-1 systemd.setenv=boot=$boot" \
        < /dev/null | sed -u 's/\r//' | tee "$work/$boot" | sed -u '/^[0-9]* passed, [0-9]* failed$/d'
    grep -q '^[0-9]* passed, [0-9]* failed$' "$work/$boot" ||
        echo "FAILED  the $boot boot runs all of its checks" | tee -a "$work/$boot"
done

passed=$(cat "$work"/{first,second} | grep -c '^ok ' || true)
failed=$(cat "$work"/{first,second} | grep -c '^FAILED ' || true)
[ "$failed" = 0 ] || echo "the guest's console and journal are in $cache"
echo "$passed passed, $failed failed"
[ "$failed" = 0 ] && [ "$passed" -gt 0 ]
