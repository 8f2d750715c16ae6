//! One endpoint change among 50 and among 5,000 services, until it is in nftables and on disk.
//!
//! `cargo bench -p allotment-network --bench endpoints`, as root; in a network namespace of its own.

#![allow(clippy::unwrap_used, reason = "a measurement stops at the first error")]

#[path = "../tests/it/support/mod.rs"]
mod support;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use allotment_network::{ClusterSettings, Networks};
use allotment_proto::allot::{NetworkEndpoint, NetworkPeer, NetworkUpdate};
use criterion::{Criterion, criterion_group, criterion_main};
use support::{NetworkTestSite, needs_root, rows, settings};

fn vip(service: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 214, 0, 1).to_bits() + service)
}

/// Each service has three instances.
fn instance(n: u32) -> NetworkEndpoint {
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 213, 2, 0).to_bits() + n);
    NetworkEndpoint {
        agent_id: "1".to_owned(),
        names: vec![format!("tasks.s{}.allot", n / 3)],
        ..rows::endpoint(address, &[rows::on_vip(vip(n / 3), 0)])
    }
}

fn one_change(criterion: &mut Criterion) {
    needs_root();
    for n_services in [50, 5000] {
        let site = NetworkTestSite::new();
        let mut settings = settings(site.directory.path());
        settings.cluster = Some(ClusterSettings {
            address: Some(Ipv4Addr::LOCALHOST),
            is_root: true,
            standby: Vec::new(),
        });
        let networks = site.wait(Networks::open(settings, &BTreeSet::new()));
        let networks = networks.unwrap();
        let service = |n| rows::service(&format!("s{n}.allot"), vip(n), &[]);
        site.wait(networks.follow(vec![NetworkUpdate {
            peers: vec![NetworkPeer {
                agent_id: "1".to_owned(),
                ..NetworkPeer::default()
            }],
            services: (0..n_services).map(service).collect(),
            endpoints: (0..3 * n_services).map(instance).collect(),
            ..rows::reset(1)
        }]));
        let mut turn = 0;
        criterion.bench_function(&format!("endpoint change/{n_services} services"), |bench| {
            bench.iter(|| {
                let changed = NetworkEndpoint {
                    ready: Some(turn % 2 == 1),
                    ..instance(turn / 2 % (3 * n_services))
                };
                turn += 1;
                site.wait(networks.follow(vec![rows::endpoints([changed])]));
            });
        });
        assert_eq!(networks.reports().unwrap().borrow().problems, [""; 0]);
    }
}

criterion_group!(benches, one_change);
criterion_main!(benches);
