# shellcheck shell=bash
# For build.sh and check.sh: what follows from $machine, the kind of machine that a package is for.
#
#   arch       its name for Debian and in images
#   cross      what stands before `gcc` and `strip`; empty for this machine
#   emulator   runs its programs here; empty for this machine

# The workspace's version, which is in the packages' file names.
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)

# `need PROGRAM PACKAGE`
need() {
    command -v "$1" > /dev/null || { echo "$0: needs $1; install $2" >&2; exit 1; }
}

case $machine in
    x86_64 | amd64) machine=x86_64 arch=amd64;;
    aarch64 | arm64) machine=aarch64 arch=arm64;;
    "$(uname -m)") arch=$machine;;
    *) echo "$0: unsupported architecture '$machine'; use x86_64 or aarch64" >&2; exit 2;;
esac
cross='' emulator=''
if [ "$machine" != "$(uname -m)" ]; then
    cross=$machine-linux-gnu- emulator=qemu-$machine
    need "$emulator" qemu-user
fi
