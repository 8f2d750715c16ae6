//! The operator's networks, with the plugins that Debian has.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use allotment_network::{Networks, Protocol, RequestedNetwork};

use crate::support::{self, CLIENT, MACHINE, NetworkTestSite, needs_root, request};

// Plugins identify a container by name, so each test must use a different one.

/// Configures a bridge network with its own addresses. Plugins publish ports if `portmap` is among
/// them.
fn configure_network(site: &NetworkTestSite, portmap: &str) {
    let directory = site.directory.path();
    std::fs::create_dir_all(directory.join("net.d")).unwrap();
    let addresses = directory.join("addresses");
    let config = format!(
        r#"{{"cniVersion": "1.0.0", "name": "site", "plugins": [
            {{"type": "bridge", "bridge": "site0", "isGateway": true, "ipMasq": true,
              "hairpinMode": true,
              "ipam": {{"type": "host-local", "dataDir": "{}",
                "ranges": [[{{"subnet": "198.51.100.0/24"}}]],
                "routes": [{{"dst": "0.0.0.0/0"}}]}}}}{portmap}]}}"#,
        addresses.display()
    );
    std::fs::write(directory.join("net.d/10-site.conflist"), config).unwrap();
}

const PORTMAP: &str = r#", {"type": "portmap", "capabilities": {"portMappings": true}}"#;

/// The addresses that host-local has allocated.
fn allocated_addresses(directory: &Path) -> Vec<String> {
    let files = std::fs::read_dir(directory.join("addresses/site")).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("198.")).collect()
}

fn needs_plugins() {
    needs_root();
    let is_there = Path::new("/usr/lib/cni/bridge").exists();
    assert!(
        is_there,
        "this test needs the package containernetworking-plugins"
    );
}

#[test]
#[ignore = "needs root, iproute2, nftables, iptables and CNI plugins"]
fn plugins_connect_publish_and_clean_up() {
    needs_plugins();
    for portmap in ["", PORTMAP] {
        let site = NetworkTestSite::new();
        configure_network(&site, portmap);
        let networks = site.open(&[]);
        assert_eq!(networks.names(), ["bridge", "none", "host", "site"]);
        let named = || RequestedNetwork::Named("site".to_owned());
        let web = site.container(&networks, request("connected", named(), &[(8080, 80)]));
        assert!(web.address.to_string().starts_with("198.51.100."));
        assert_eq!(networks.address("connected"), Some(web.address));
        assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), Some(CLIENT));
        let own = site.container(&networks, request("own", RequestedNetwork::Bridge, &[]));
        assert!(own.namespace.ask(Protocol::Tcp, MACHINE, 8080).is_some());
        assert_eq!(allocated_addresses(site.directory.path()).len(), 1);
        site.wait(networks.detach("connected"));
        assert_eq!(allocated_addresses(site.directory.path()).len(), 0);
        assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), None);
        let mut local = request("local", named(), &[(8081, 80)]);
        let loopback = std::net::IpAddr::from([127, 0, 0, 1]);
        local.ports.truncate(1);
        local.ports[0].host_ip = Some(loopback);
        let _local = site.container(&networks, local);
        assert!(site.machine.ask(Protocol::Tcp, loopback, 8081).is_some());
        assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8081), None);
        let rules = site.machine.sh("iptables-save -t nat");
        assert!(!rules.contains("connected"), "{rules}");
    }
}

#[test]
#[ignore = "needs root, iproute2, nftables, iptables and CNI plugins"]
fn plugin_state_is_cleaned_up_after_a_killed_agent() {
    needs_plugins();
    let site = NetworkTestSite::new();
    configure_network(&site, PORTMAP);
    let networks = site.open(&[]);
    let named = || RequestedNetwork::Named("site".to_owned());
    let web = site.container(&networks, request("kept", named(), &[(8080, 80)]));
    let _old = site.container(&networks, request("ended", named(), &[(8081, 80)]));
    drop(networks);
    let networks = site.open(&["kept"]);
    assert_eq!(networks.address("kept"), Some(web.address));
    site.until("the old address is free", || {
        allocated_addresses(site.directory.path()).len() == 1
    });
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), Some(CLIENT));
    site.wait(networks.detach("kept"));
    assert_eq!(allocated_addresses(site.directory.path()).len(), 0);
}

#[test]
#[ignore = "needs root, iproute2, nftables, iptables and CNI plugins"]
fn a_failed_plugin_chain_is_rolled_back() {
    needs_plugins();
    let site = NetworkTestSite::new();
    let plugins = site.directory.path().join("plugins");
    std::fs::create_dir_all(&plugins).unwrap();
    // Fails ADD, and succeeds silently for all other commands.
    let script = r#"#!/bin/sh
cat > /dev/null
[ $CNI_COMMAND != ADD ] || { echo '{"code": 7, "msg": "wrong moon", "details": "full"}'; exit 1; }
"#;
    let program = plugins.join("moody");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let networks = site.open(&[]);
    let ask = || {
        let request = request(
            "broken",
            RequestedNetwork::Named("site".into()),
            &[(8080, 80)],
        );
        site.wait(networks.attach(request)).unwrap_err().to_string()
    };
    configure_network(&site, r#", {"type": "moody"}"#);
    assert_eq!(ask(), "the CNI plugin moody failed: wrong moon; full");
    assert_eq!(allocated_addresses(site.directory.path()).len(), 0);
    assert_eq!(networks.address("broken"), None);
    assert!(
        site.machine
            .run(|| TcpListener::bind("0.0.0.0:8080").is_ok())
    );
    configure_network(&site, r#", {"type": "nobody"}"#);
    let refusal = ask();
    assert!(
        refusal.starts_with("the CNI plugin nobody is not installed"),
        "{refusal}"
    );
}

/// The environment variable that makes this test binary act as an agent.
const DIRECTORY_VARIABLE: &str = "ALLOT_TEST_CNI_FOLDER";

#[test]
#[ignore = "needs root, iproute2, nftables, iptables and CNI plugins"]
fn an_agent_may_be_killed_while_plugins_work() {
    needs_plugins();
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        return runtime.block_on(async {
            let settings = support::settings(Path::new(&directory));
            let networks = Networks::open(settings, &BTreeSet::new()).await.unwrap();
            for n in 0..100 {
                let named = RequestedNetwork::Named("site".to_owned());
                let request = request(&format!("killed-{n}"), named, &[(9000 + n, 80)]);
                networks.attach(request).await.unwrap();
            }
        });
    }
    let site = NetworkTestSite::new();
    configure_network(&site, PORTMAP);
    for milliseconds in [30, 60, 90, 130, 180, 240, 310] {
        let mut agent = site.machine.run(|| {
            let mut agent = Command::new(std::env::current_exe().unwrap());
            agent.arg("cni::an_agent_may_be_killed_while_plugins_work");
            agent.args(["--exact", "--ignored"]);
            agent.env(DIRECTORY_VARIABLE, site.directory.path());
            agent
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap()
        });
        std::thread::sleep(Duration::from_millis(milliseconds));
        agent.kill().unwrap();
        agent.wait().unwrap();
        let _networks = site.open(&[]);
        let containers = site.directory.path().join("network/containers");
        site.until("everything is undone", || {
            std::fs::read_dir(&containers).unwrap().count() == 0
        });
        if site.directory.path().join("addresses/site").exists() {
            assert_eq!(allocated_addresses(site.directory.path()), [""; 0]);
        }
        let rules = site.machine.sh("iptables-save -t nat");
        assert!(!rules.contains("dport 90"), "{rules}");
    }
}
