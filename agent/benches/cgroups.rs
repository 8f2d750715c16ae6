//! The cgroup work of one short task: the launch path's direct writes beside `cgroups-rs`.
//!
//! Run it as root with `cargo bench -p allotment-agent --bench cgroups --features benchmarks`. Each case creates the cpu,
//! memory and pids groups, sets their limits, reads the peak and the OOM count, and removes them.

#![allow(clippy::unwrap_used, reason = "a benchmark stops at the first error")]

use std::hint::black_box;

use allotment_agent::containerizer::CgroupTrial;
use cgroups_rs::fs::cpu::CpuController;
use cgroups_rs::fs::hierarchies::{V1, V2, is_cgroup2_unified_mode};
use cgroups_rs::fs::memory::MemController;
use cgroups_rs::fs::pid::PidController;
use cgroups_rs::fs::{Cgroup, Hierarchy, MaxValue};
use criterion::{Criterion, criterion_group, criterion_main};

const MEMORY_BYTES: i64 = 64 << 20;

fn with_the_crate(hierarchy: Box<dyn Hierarchy>, path: &str) {
    let controllers = Some(["cpu", "memory", "pids"].map(str::to_owned).into());
    let group = Cgroup::new_with_specified_controllers(hierarchy, path, controllers).unwrap();
    let cpu: &CpuController = group.controller_of().unwrap();
    let memory: &MemController = group.controller_of().unwrap();
    let pids: &PidController = group.controller_of().unwrap();
    cpu.set_shares(1024).unwrap();
    memory.set_limit(MEMORY_BYTES).unwrap();
    // Not every kernel accounts for swap.
    let _ = memory.set_memswap_limit(if group.v2() { 0 } else { MEMORY_BYTES });
    pids.set_pid_max(MaxValue::Value(4096)).unwrap();
    black_box(memory.memory_stat());
    group.delete().unwrap();
}

fn short_task(criterion: &mut Criterion) {
    let agent = format!("bench-{}", std::process::id());
    let mut trial = CgroupTrial::new(&agent).expect("this benchmark needs root and cgroups");
    let mut names = (0_u64..).map(|number| number.to_string());
    let mut name = || names.next().unwrap();
    // The mounts are parsed once, which is the crate's best case.
    let (v1, is_v2) = (V1::new(), is_cgroup2_unified_mode());
    let hierarchy = || -> Box<dyn Hierarchy> {
        match is_v2 {
            true => Box::new(V2::new()),
            false => Box::new(v1.clone()),
        }
    };
    let mut group = criterion.benchmark_group("cgroups of a short task");
    group.bench_function("cgroups-rs", |b| {
        b.iter(|| with_the_crate(hierarchy(), &format!("allotment/{agent}/{}", name())));
    });
    for (case, reuse) in [("direct", false), ("direct, reusing groups", true)] {
        group.bench_function(case, |b| b.iter(|| trial.run(&name(), reuse).unwrap()));
    }
    group.finish();
}

criterion_group!(benches, short_task);
criterion_main!(benches);
