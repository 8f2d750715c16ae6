//! One task at a time, from the master's launch message to the terminal update.
//!
//! `cargo bench -p allotment-agent --bench single`. `launch` measures many at a time.

#![allow(
    clippy::unwrap_used,
    reason = "a measurement stops at what the machine refuses"
)]

#[path = "../tests/it/support/mod.rs"]
mod support;

use criterion::{Criterion, criterion_group, criterion_main};
use support::{AgentTestCluster, modes, program};

fn launches(criterion: &mut Criterion) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for mode in modes() {
        let mut cluster = runtime.block_on(AgentTestCluster::start(mode));
        let mut n = 0;
        criterion.bench_function(&format!("true, {mode:?}"), |bencher| {
            bencher.iter(|| {
                n += 1;
                let id = format!("t{n}");
                runtime.block_on(async {
                    cluster
                        .master
                        .launch(vec![program(&id, &["/bin/true"])])
                        .await;
                    cluster.master.end(&id).await
                })
            });
        });
        runtime.block_on(cluster.agent.stop());
    }
}

criterion_group!(benches, launches);
criterion_main!(benches);
