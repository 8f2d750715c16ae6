#!/usr/bin/env bash
# Makes what people install, in target/packages: one static program, a .deb, an RPM, a .tar.gz,
# a Python wheel, a container image and their checksums.
#
#   bash packaging/build.sh                    builds the program, too; needs musl-gcc (musl-tools)
#   bash packaging/build.sh --machine aarch64  for another kind of machine; docs/reference/operations.md has the tools
#   bash packaging/build.sh --program FILE     packs a program that was built before
#   bash packaging/build.sh --out DIR          puts everything elsewhere
#   bash packaging/build.sh --no-wheel         leaves out the wheel, which needs pip and a package index
#   bash packaging/build.sh --no-rpm           leaves out the RPM, which needs rpmbuild
#   bash packaging/build.sh --benchmarks       also builds allot-bench, beside the program
#   bash packaging/build.sh --fast             compresses less
set -euo pipefail
umask 022
cd "$(dirname "$0")/.."

out=target/packages program='' compression=xz level=6 has_wheel=true has_rpm=true machine=$(uname -m)
has_benchmarks=false
while [ $# -gt 0 ]; do
    case $1 in
        --program) program=$2; shift 2;;
        --machine) machine=$2; shift 2;;
        --out) out=$2; shift 2;;
        --no-wheel) has_wheel=false; shift;;
        --no-rpm) has_rpm=false; shift;;
        --benchmarks) has_benchmarks=true; shift;;
        --fast) compression=gzip level=1; shift;;
        *) echo "packaging/build.sh: unknown argument $1; see the usage at the top of this script" >&2; exit 2;;
    esac
done

# --- The program ---------------------------------------------------------------------------
. packaging/machine.sh
if $has_wheel && ! python3 -m pip --version &> /dev/null; then
    echo "packaging/build.sh: the wheel needs pip; install python3-pip, or pass --no-wheel" >&2
    exit 1
fi
! $has_rpm || need rpmbuild 'rpm, or pass --no-rpm'
if [ -z "$program" ]; then
    target=$machine-unknown-linux-musl
    if [ -z "$emulator" ]; then
        cc=musl-gcc
        need "$cc" musl-tools
    else
        cc=$machine-linux-musl-gcc
        need "$cc" "musl-dev:$arch, after dpkg --add-architecture $arch"
    fi
    need "${cross}gcc" "gcc-${machine/_/-}-linux-gnu"
    config=(--config "target.$target.linker='${cross}gcc'")
    if [ ! -d "$(rustc --print target-libdir --target "$target")" ]; then
        need "${cross}g++" "g++${cross:+-${machine/_/-}-linux-gnu}, or run \`rustup target add $target\`"
        sysroot=$(bash packaging/musl-sysroot.sh "$machine")
        config+=(--config "target.$target.rustflags=['--sysroot=$sysroot']")
    fi
    export "CC_${target//-/_}=$cc"
    config+=(--profile packaged --locked --target "$target")
    # The CLI's library is the largest crate, so it is optimised for size. A profile cannot do that for it
    # alone, because the level of its binary also applies to the link-time optimisation of all crates.
    cargo rustc "${config[@]}" --package allotment-cli --bin allot \
        --config 'profile.packaged.package.allotment-cli.opt-level="z"' -- -Copt-level=3
    ! $has_benchmarks || cargo build "${config[@]}" --package allotment-benches
    program=${CARGO_TARGET_DIR:-target}/$target/packaged/allot
fi
mkdir -p "$out"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# --- The files of a package ----------------------------------------------------------------
root=$work/root
mkdir -p "$root"/usr/{bin,lib/systemd/system,share/{man/man1,doc/allot/examples}} "$root/etc/allot"
mkdir -p "$root"/usr/share/{bash-completion/completions,zsh/vendor-completions,fish/vendor_completions.d}
install -m 755 "$program" "$root/usr/bin/allot"
"${cross}strip" "$root/usr/bin/allot" 2> /dev/null || true
allot=$root/usr/bin/allot
${emulator:+"$emulator"} "$allot" manual --all "$root/usr/share/man/man1"
gzip -9n "$root"/usr/share/man/man1/*
# By their bare name the scripts find what is installed.
complete() { (cd "$root/usr/bin" && PATH="$PWD:$PATH" && ${emulator:+"$emulator"} allot completions "$1"); }
complete bash > "$root/usr/share/bash-completion/completions/allot"
complete zsh > "$root/usr/share/zsh/vendor-completions/_allot"
complete fish > "$root/usr/share/fish/vendor_completions.d/allot.fish"
install -m 644 packaging/systemd/* frameworks/*/allot-*.service "$root/usr/lib/systemd/system"
install -m 644 examples/*.{json,sub,sh} "$root/usr/share/doc/allot/examples"
install -D -m 644 -t "$root/usr/share/allot/monitoring" packaging/monitoring/*
install -m 644 LICENSE "$root/usr/share/doc/allot/copyright"

# Both packages run these scripts, which take dpkg's arguments.
mkdir "$work/scripts"
frameworks=$(basename --multiple frameworks/*/allot-*.service | xargs)
for script in postinst prerm postrm; do
    sed "s/@FRAMEWORKS@/$frameworks/" "packaging/scripts/$script" > "$work/scripts/$script"
done

# --- allot_VERSION_ARCH.deb ----------------------------------------------------------------
mkdir "$root/DEBIAN"
cat > "$root/DEBIAN/control" << END
Package: allot
Version: $version
Architecture: $arch
Maintainer: The Allotment authors <allotment@localhost>
Section: admin
Priority: optional
Recommends: squashfs-tools
Installed-Size: $(du -sk "$root/usr" | cut -f1)
Description: Many frameworks, one cluster
 A two-level scheduler in the style of Apache Mesos, with frameworks that support
 Marathon's API and HTCondor's submit files. \`allot setup\` creates a cluster or
 joins a machine to one.
END
install -m 755 "$work"/scripts/* "$root/DEBIAN"
dpkg-deb --root-owner-group -Z"$compression" -z"$level" --build "$root" "$out/allot_${version}_$arch.deb" > /dev/null
rm -r "$root/DEBIAN"

# --- allot-VERSION-1.MACHINE.rpm -----------------------------------------------------------
if $has_rpm; then
    # A single percent sign would start a macro.
    sed -i 's/%/%%/g' "$work"/scripts/*
    rpmbuild -bb --quiet --target "$machine-linux" --dbpath "$work/rpm/database" \
        --define "_topdir $work/rpm" --define "_sourcedir $work" --define "_tmppath $work" \
        --define "allot_version ${version//-/\~}" --define "_binary_payload w$level.${compression:0:2}dio" \
        packaging/allot.spec > /dev/null
    mv "$work"/rpm/RPMS/*/*.rpm "$out"
fi

# --- allot-VERSION-MACHINE.tar.gz ----------------------------------------------------------
name=allot-$version-$machine
cp -r "$root/usr" "$work/$name"
tar --owner=0 --group=0 --numeric-owner -C "$work" -I "gzip -$level" -cf "$out/$name.tar.gz" "$name"

# --- allot-VERSION-MACHINE.oci.tar: an image with the program and nothing else ---------------
layer=$work/layer image=$work/image
mkdir -p "$layer/usr/bin" "$layer/tmp" "$image/blobs/sha256"
cp "$allot" "$layer/usr/bin/allot"
chmod 1777 "$layer/tmp"
# `blob FILE` moves a file to where images keep it, and says what it is.
blob() {
    local digest
    digest=$(sha256sum "$1" | cut -d' ' -f1)
    size=$(stat -c %s "$1")
    mv "$1" "$image/blobs/sha256/$digest"
    described="\"digest\":\"sha256:$digest\",\"size\":$size"
}
tar --owner=0 --group=0 --numeric-owner --sort=name --mtime=@0 -C "$layer" -cf "$work/layer.tar" .
diff=sha256:$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
gzip -n "-$level" "$work/layer.tar"
blob "$work/layer.tar.gz"
layers="{\"mediaType\":\"application/vnd.oci.image.layer.v1.tar+gzip\",$described}"
printf '{"architecture":"%s","os":"linux","config":{"Entrypoint":["/usr/bin/allot"],"Env":["PATH=/usr/bin"]},"rootfs":{"type":"layers","diff_ids":["%s"]}}' \
    "$arch" "$diff" > "$work/config"
blob "$work/config"
config="{\"mediaType\":\"application/vnd.oci.image.config.v1+json\",$described}"
manifest=application/vnd.oci.image.manifest.v1+json
printf '{"schemaVersion":2,"mediaType":"%s","config":%s,"layers":[%s]}' \
    "$manifest" "$config" "$layers" > "$work/manifest"
blob "$work/manifest"
printf '{"schemaVersion":2,"manifests":[{"mediaType":"%s",%s,"annotations":{"org.opencontainers.image.ref.name":"%s"}}]}' \
    "$manifest" "$described" "$version" > "$image/index.json"
echo '{"imageLayoutVersion":"1.0.0"}' > "$image/oci-layout"
tar -C "$image" -cf "$out/$name.oci.tar" .

# --- allotment-VERSION-py3-none-PLATFORM.whl -------------------------------------------------
! $has_wheel || bash packaging/wheel.sh "$allot" "$machine" "$out"

# --- SHA256SUMS ----------------------------------------------------------------------------
# It lists every package in the directory, so that builds for several architectures share one file.
(cd "$out" && shopt -s nullglob && sha256sum allot*.{deb,rpm,tar.gz,oci.tar,whl} > SHA256SUMS)

ls -lh "$out" | awk 'NR > 1 { print $5, $9 }'
