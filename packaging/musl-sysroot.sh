#!/usr/bin/env bash
# Builds Rust's standard library for musl, for a toolchain that lacks that target.
# Prints the sysroot, which is cached. Needs musl-tools, g++, and either rust-src or micromamba.
#
#   bash packaging/musl-sysroot.sh [MACHINE]    another machine needs its musl-dev and its g++ instead
set -euo pipefail
machine=${1:-$(uname -m)}
target=$machine-unknown-linux-musl
read -r _ version commit _ < <(rustc --version | tr -d '()')
sysroot=${XDG_CACHE_HOME:-${HOME:-/var/tmp}/.cache}/allotment/musl-$machine-$version-$commit
[ ! -d "$sysroot" ] || { echo "$sysroot"; exit; }

mkdir -p "${sysroot%/*}"
work=$(mktemp -d "$sysroot.XXXXXX")
trap 'rm -rf "$work"' EXIT
source=$(rustc --print sysroot)/lib/rustlib/src/rust
if [ ! -d "$source" ]; then
    command -v micromamba > /dev/null ||
        { echo "$0: Rust has neither $target nor its sources; run \`rustup target add $target\`" >&2; exit 1; }
    micromamba create --quiet --yes --prefix "$work/source" --channel conda-forge "rust-src=$version" >&2
    source=$work/source/lib/rustlib/src/rust
fi

# The same files as in rustup's target: the C runtime, LLVM's unwinder, and the Rust libraries.
lib=$work/sysroot/lib/rustlib/$target/lib
mkdir -p "$lib/self-contained"
cd "$work"
gnu=$machine-linux-gnu
libgcc=$("$gnu-gcc" -print-libgcc-file-name)
cp "/usr/lib/$machine-linux-musl/"{libc.a,*crt*.o} "${libgcc%/*}"/crt{begin,end}{,S}.o "$lib/self-contained"
unwind=$source/src/llvm-project/libunwind
flags=(-c -O2 -w -fPIC -funwind-tables -fvisibility=hidden -U_FORTIFY_SOURCE -DNDEBUG -D_LIBUNWIND_IS_NATIVE_ONLY "-I$unwind/include")
"$machine-linux-musl-gcc" "${flags[@]}" -fexceptions "$unwind"/src/{UnwindLevel1*.c,UnwindRegisters*.S}
"$gnu-g++" "${flags[@]}" -nostdinc -isystem "/usr/include/$machine-linux-musl" -fno-exceptions -fno-rtti "$unwind/src/libunwind.cpp"
"$gnu-ar" crs "$lib/self-contained/libunwind.a" ./*.o
# mimalloc calls this GCC helper. rustup's target has it from compiler-rt, which rust-src lacks.
"$gnu-ar" x "$libgcc" _popcountsi2.o
"$gnu-ar" rs "$lib/self-contained/libc.a" _popcountsi2.o
RUSTC_BOOTSTRAP=1 RUSTFLAGS="-Zforce-unstable-if-unmarked -Cembed-bitcode=yes -Clinker=$gnu-gcc -L$lib/self-contained" \
    cargo build --quiet --release --locked --manifest-path "$source/library/sysroot/Cargo.toml" \
    --features backtrace,panic-unwind --target "$target" --target-dir build >&2
cp "build/$target/release/deps/"*.rlib "$lib"
mv sysroot "$sysroot"
echo "$sysroot"
