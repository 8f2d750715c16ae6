//! Rows of the endpoint table, as a master sends them.

use std::net::Ipv4Addr;

use allotment_proto::allot::{
    Ipv4Range, NetworkBackend, NetworkEndpoint, NetworkFrontend, NetworkService, NetworkSettings,
    NetworkUpdate,
};

pub(crate) fn range(address: [u8; 4], prefix_length: u32) -> Ipv4Range {
    Ipv4Range {
        address: u32::from_be_bytes(address),
        prefix_length,
    }
}

/// The first update of agent `n`, whose subnet is 10.213.n.0/24.
pub(crate) fn reset(n: u8) -> NetworkUpdate {
    NetworkUpdate {
        reset: Some(true),
        settings: Some(NetworkSettings {
            zones: Vec::new(),
            agent_id: n.to_string(),
            subnet: Some(range([10, 213, n, 0], 24)),
            vip_ranges: vec![range([10, 214, 0, 0], 16)],
            tunnel_port: 4789,
        }),
        ..NetworkUpdate::default()
    }
}

pub(crate) fn on_vip(vip: Ipv4Addr, port: u32) -> NetworkFrontend {
    NetworkFrontend {
        address: vip.into(),
        port,
        ..NetworkFrontend::default()
    }
}

pub(crate) fn published(port: u32, is_udp: bool) -> NetworkFrontend {
    NetworkFrontend {
        address: 0,
        port,
        is_udp: Some(is_udp),
        is_published: Some(true),
    }
}

pub(crate) fn service(name: &str, vip: Ipv4Addr, ports: &[NetworkFrontend]) -> NetworkService {
    NetworkService {
        name: name.to_owned(),
        vip: Some(vip.into()),
        names: vec![name.to_owned()],
        published: ports.to_vec(),
    }
}

/// A ready container of the team `a` that listens on port 80, with its address as its id.
pub(crate) fn endpoint(address: Ipv4Addr, frontends: &[NetworkFrontend]) -> NetworkEndpoint {
    let backend = |frontend: &NetworkFrontend| NetworkBackend {
        frontend: *frontend,
        port: (frontend.port != 0).then_some(80),
        host_port: None,
    };
    NetworkEndpoint {
        id: address.to_string(),
        agent_id: address.octets()[2].to_string(),
        address: Some(address.into()),
        team: Some("a".to_owned()),
        ready: Some(true),
        backends: frontends.iter().map(backend).collect(),
        ..NetworkEndpoint::default()
    }
}

pub(crate) fn endpoints(rows: impl IntoIterator<Item = NetworkEndpoint>) -> NetworkUpdate {
    NetworkUpdate {
        endpoints: rows.into_iter().collect(),
        ..NetworkUpdate::default()
    }
}
