//! The master's flags for the cluster network.

use allotment_master::{Ipv4Net, NetworkConfig};

use super::set;

#[derive(Debug, clap::Args)]
pub(crate) struct MasterFlags {
    /// Allocate services' virtual IPs from this range [default: 10.214.0.0/16]
    #[arg(long, value_parser = range, value_name = "CIDR")]
    network_vip_range: Option<Ipv4Net>,
    /// Also allow `VIP_0=ADDRESS:PORT` labels with addresses in this range; repeat for more ranges
    /// [default: only in --network-vip-range]
    #[arg(long, value_parser = range, value_name = "CIDR", value_delimiter = ',')]
    network_literal_vip_range: Vec<Ipv4Net>,
    /// Use this UDP port for the VXLAN tunnel between agents [default: 4789]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..), value_name = "PORT")]
    network_tunnel_port: Option<u16>,
}

impl MasterFlags {
    pub(crate) fn config(&self) -> NetworkConfig {
        let mut config = NetworkConfig {
            literal_vip_ranges: self.network_literal_vip_range.clone(),
            ..NetworkConfig::default()
        };
        set(&mut config.vip_range, self.network_vip_range);
        set(&mut config.tunnel_port, self.network_tunnel_port);
        config
    }
}

fn range(text: &str) -> Result<Ipv4Net, &'static str> {
    let range = text
        .trim()
        .parse()
        .ok()
        .filter(|range: &Ipv4Net| *range == range.trunc());
    range.ok_or("use an IPv4 network without host bits, such as 10.214.0.0/16")
}
