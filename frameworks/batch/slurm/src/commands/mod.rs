//! One file for each command. `allocation` is what `salloc` and `srun` share, `show` and `update`
//! are parts of `scontrol`, and `associations` has `sacctmgr` and `sshare`.

mod allocation;
mod associations;
mod sacct;
mod salloc;
mod sbatch;
mod scancel;
mod scontrol;
mod seff;
mod show;
mod sinfo;
mod squeue;
mod srun;
mod update;

use std::ffi::OsString;

use futures_util::FutureExt as _;

use crate::Invocation;

pub(crate) async fn run(
    invocation: &Invocation<'_>,
    arguments: Vec<OsString>,
) -> anyhow::Result<u8> {
    let command = match invocation.tool {
        "sacct" => sacct::run(invocation, arguments).boxed_local(),
        "salloc" => salloc::run(invocation, arguments).boxed_local(),
        "sbatch" => sbatch::run(invocation, arguments).boxed_local(),
        "scancel" => scancel::run(invocation, arguments).boxed_local(),
        "scontrol" => scontrol::run(invocation, arguments).boxed_local(),
        "seff" => seff::run(invocation, arguments).boxed_local(),
        "sinfo" => sinfo::run(invocation, arguments).boxed_local(),
        "squeue" => squeue::run(invocation, arguments).boxed_local(),
        "srun" => srun::run(invocation, arguments).boxed_local(),
        _ => associations::run(invocation, arguments).boxed_local(),
    };
    command.await
}
