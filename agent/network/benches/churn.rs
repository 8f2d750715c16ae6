//! Container churn: the latency of an attachment, and attachments per second.
//!
//! Run `cargo bench -p allotment-network --bench churn` as root. It uses private network
//! namespaces.

#![allow(clippy::unwrap_used, reason = "a measurement stops at what is refused")]
#![allow(clippy::disallowed_methods, reason = "a measurement reads the clock")]
#![allow(clippy::print_stdout, reason = "and says what it found")]

#[path = "../tests/it/support/mod.rs"]
mod support;

use std::sync::Arc;
use std::time::{Duration, Instant};

use allotment_network::{Networks, RequestedNetwork};
use support::{NetworkTestSite, needs_root, request};
use tokio::task::JoinSet;

const N_ATTACHED: usize = 1280;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AfterDetach {
    Remove,
    Reuse,
}

/// Attaches and detaches containers one after another, and returns the time that each took.
async fn attach_and_detach(
    networks: Arc<Networks>,
    network: RequestedNetwork,
    (worker, n_each): (usize, usize),
    after: AfterDetach,
) -> Vec<Duration> {
    let mut took = Vec::new();
    for n in 0..n_each {
        let name = format!("{worker}-{n}");
        let began = Instant::now();
        let attached = networks.attach(request(&name, network.clone(), &[])).await;
        took.push(began.elapsed());
        drop(attached.unwrap());
        match after {
            AfterDetach::Remove => networks.detach(&name).await,
            AfterDetach::Reuse => networks.detach_unchanged(&name).await,
        }
    }
    took
}

fn main() {
    needs_root();
    println!("network           at a time  p50        p99        a second");
    for (title, network, after) in [
        ("none", RequestedNetwork::None, AfterDetach::Remove),
        ("bridge", RequestedNetwork::Bridge, AfterDetach::Remove),
        (
            "bridge, again",
            RequestedNetwork::Bridge,
            AfterDetach::Reuse,
        ),
    ] {
        for n_workers in [1, 64] {
            let site = NetworkTestSite::new();
            let networks = Arc::new(site.open(&[]));
            let n_each = N_ATTACHED / n_workers;
            let began = Instant::now();
            let mut took = site.wait(async {
                let mut workers = JoinSet::new();
                for worker in 0..n_workers {
                    let networks = networks.clone();
                    let part = (worker, n_each);
                    workers.spawn(attach_and_detach(networks, network.clone(), part, after));
                }
                workers.join_all().await.concat()
            });
            let rate = took.len() as f64 / began.elapsed().as_secs_f64();
            took.sort();
            let [p50, p99] = [50, 99].map(|percent| took[took.len() * percent / 100]);
            println!("{title:<17} {n_workers:>9}  {p50:<9.1?}  {p99:<9.1?}  {rate:.0}");
        }
    }
}
