//! The `allot` binary. Its code is in the library.

#[cfg(all(target_arch = "x86_64", target_env = "musl"))]
mod short_copies;

use std::process::ExitCode;

/// The allocator is replaced because masters and agents create many small messages on several
/// threads, and glibc grows each thread's heap with repeated `mprotect` calls: a fifth of a
/// leader's time.
///
/// Run in sequence on two cores, `allot-bench masters rate` reached 35,700 launches per second with
/// glibc, 53,600 with mimalloc and 60,600 with jemalloc, which uses a tenth more memory at rest.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    allotment_cli::main()
}
