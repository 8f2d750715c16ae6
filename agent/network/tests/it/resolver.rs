//! A host whose DNS server is on loopback, where containers cannot reach it.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use allotment_network::{Networks, Protocol, RequestedNetwork};

use crate::support::{NetworkTestSite, TestNetworkNamespace, needs_root, request, settings};

/// The environment variable that makes this test binary run on the test host, with its own
/// `resolv.conf`.
const DIRECTORY_VARIABLE: &str = "ALLOT_TEST_RESOLVER_FOLDER";

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn a_server_on_loopback_is_asked_through_the_gateway() {
    needs_root();
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        return ask(Path::new(&directory));
    }
    let site = NetworkTestSite::new();
    let directory = site.directory.path();
    let file = "nameserver 127.0.0.1\nsearch example\n";
    std::fs::write(directory.join("resolv.conf"), file).unwrap();
    let script = format!(
        "mount --bind ${DIRECTORY_VARIABLE}/resolv.conf /etc/resolv.conf
         behind=/run/systemd/resolve/resolv.conf
         [ ! -e $behind ] || mount --bind /dev/null $behind
         exec $0 resolver::a_server_on_loopback_is_asked_through_the_gateway --exact --ignored --nocapture"
    );
    let output = site.machine.run(|| {
        let mut machine = Command::new("unshare");
        machine.args(["-m", "sh", "-ec", &script]);
        machine.arg(std::env::current_exe().unwrap());
        machine.env(DIRECTORY_VARIABLE, directory).output().unwrap()
    });
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(said.contains("ok. 1 passed"), "{output:?}");
}

fn ask(directory: &Path) {
    let here = File::open("/proc/thread-self/ns/net").unwrap();
    TestNetworkNamespace(here.into()).greet_at(SocketAddr::from((Ipv4Addr::LOCALHOST, 53)));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (_networks, attached) = runtime.block_on(async {
        let networks = Networks::open(settings(directory), &BTreeSet::new()).await;
        let networks = networks.unwrap();
        let request = request("web", RequestedNetwork::Bridge, &[]);
        let attached = networks.attach(request).await.unwrap();
        (networks, attached)
    });
    let gateway = attached.gateway.unwrap();
    assert_eq!(attached.dns.servers, [gateway]);
    assert_eq!(attached.dns.search, ["example"]);
    let container = TestNetworkNamespace(attached.namespace);
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        let asked_as = container.ask(protocol, gateway, 53);
        assert_eq!(asked_as, Some(Ipv4Addr::LOCALHOST.into()), "{protocol}");
    }
}
