//! Recovery of networks after an agent is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use allotment_network::{Networks, Protocol, RequestedNetwork};
use tokio::task::JoinSet;

use crate::support::{
    CLIENT, MACHINE, NetworkTestSite, TestNetworkNamespace, needs_root, request, settings,
};

#[test]
#[ignore = "needs root, iproute2, nftables and iptables"]
fn an_agent_that_leaves_permanently_cleans_up_everything() {
    needs_root();
    let site = NetworkTestSite::new();
    site.machine.sh("iptables -P FORWARD DROP");
    let before = site.machine.sh("nft list ruleset");
    let networks = site.open(&[]);
    let _web = site.container(
        &networks,
        request("web", RequestedNetwork::Bridge, &[(8080, 80)]),
    );
    site.machine.sh("iptables -P FORWARD ACCEPT");
    site.wait(networks.leave());
    assert!(site.links().is_empty(), "{:?}", site.links());
    site.machine.sh("iptables -P FORWARD DROP");
    assert_eq!(site.machine.sh("nft list ruleset"), before);
}

/// The environment variable that makes this test binary act as an agent.
const DIRECTORY_VARIABLE: &str = "ALLOT_TEST_NETWORK_FOLDER";

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn containers_that_still_run_keep_their_network_and_others_leave_nothing() {
    needs_root();
    let site = NetworkTestSite::new();
    let networks = site.open(&[]);
    let ports = [(8080, 80), (8082, 82)];
    let web = site.container(&networks, request("web", RequestedNetwork::Bridge, &ports));
    let listener = web
        .namespace
        .run(|| TcpListener::bind("0.0.0.0:82").unwrap());
    let connect = || TcpStream::connect((MACHINE, 8082)).unwrap();
    let mut client = site.client.run(connect);
    let (mut server, _) = listener.accept().unwrap();
    let old = site.container(
        &networks,
        request("old", RequestedNetwork::Bridge, &[(8081, 80)]),
    );
    drop(networks);
    // No agent is running, but links and rules keep working.
    assert_eq!(site.client.ask(Protocol::Tcp, MACHINE, 8080), Some(CLIENT));

    let networks = site.open(&["web", "never heard of"]);
    assert_eq!(networks.address("web"), Some(web.address));
    assert_eq!(networks.address("old"), None);
    server.write_all(b"still there").unwrap();
    drop(server);
    let mut heard = String::new();
    client.read_to_string(&mut heard).unwrap();
    assert_eq!(heard, "still there");
    for protocol in [Protocol::Tcp, Protocol::Udp] {
        assert_eq!(site.client.ask(protocol, MACHINE, 8080), Some(CLIENT));
        let loopback = std::net::Ipv4Addr::LOCALHOST;
        assert!(site.machine.ask(protocol, loopback, 8080).is_some());
        assert_eq!(site.client.ask(protocol, MACHINE, 8081), None);
    }
    assert_eq!(site.links().len(), 2, "{:?}", site.links());
    let new = site.container(
        &networks,
        request("new", RequestedNetwork::Bridge, &[(8081, 80)]),
    );
    assert!(new.address != web.address && new.address != old.address);
    drop(networks);

    let _networks = site.open(&[]);
    assert!(site.links().is_empty(), "{:?}", site.links());
    assert_eq!(site.machine.sh("nft list ruleset"), "");
}

/// The body of the agent subprocess. It runs until it is killed, and prints each completed step.
#[expect(clippy::print_stdout, reason = "the test reads these lines")]
fn be_an_agent(directory: &Path) {
    let settings = settings(directory);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let networks = Arc::new(Networks::open(settings, &BTreeSet::new()).await.unwrap());
        let mut all = JoinSet::new();
        for worker in 0..4_u16 {
            let networks = networks.clone();
            all.spawn(async move {
                for n in 0.. {
                    let name = format!("{worker}-{n}");
                    let ports = [(9000 + 1000 * worker + n, 80)];
                    let request = request(&name, RequestedNetwork::Bridge, &ports);
                    let attached = networks.attach(request).await.unwrap();
                    println!("\n+ {name} {}", attached.namespace.as_raw_fd());
                    if n % 3 == 2 {
                        println!("\n- {name}");
                        networks.detach(&name).await;
                    }
                    std::mem::forget(attached);
                }
            });
        }
        all.join_next().await;
    });
}

#[test]
#[ignore = "needs root, iproute2 and nftables"]
fn an_agent_may_be_killed_at_any_instant() {
    needs_root();
    if let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) {
        return be_an_agent(Path::new(&directory));
    }
    let site = NetworkTestSite::new();
    // The shared infrastructure is set up before the first container. Afterwards, four containers
    // are attached at a time.
    let early = [4, 8, 12, 16, 20, 24].map(|milliseconds| (milliseconds, 0));
    let late = [1, 2, 3, 5, 8, 13, 21, 34, 55].map(|n_lines| (0, n_lines));
    for (milliseconds, n_lines) in early.into_iter().chain(late) {
        let mut agent = site.machine.run(|| {
            let mut agent = Command::new(std::env::current_exe().unwrap());
            agent.arg("restart::an_agent_may_be_killed_at_any_instant");
            agent.args(["--exact", "--ignored", "--nocapture"]);
            agent.env(DIRECTORY_VARIABLE, site.directory.path());
            agent.stdout(Stdio::piped()).spawn().unwrap()
        });
        let mut said = BufReader::new(agent.stdout.take().unwrap()).lines();
        let mut live = BTreeMap::new();
        let process = agent.id();
        let mut hear = |line: String| {
            let words: Vec<&str> = line.split(' ').collect();
            match words[..] {
                ["+", name, fd] => {
                    // Hold the namespace open, or it would disappear with its agent.
                    let path = format!("/proc/{process}/fd/{fd}");
                    if let Ok(namespace) = File::open(path) {
                        live.insert(name.to_owned(), TestNetworkNamespace(namespace.into()));
                    }
                }
                ["-", name] => drop(live.remove(name)),
                _ => {}
            }
        };
        let lines = said.by_ref().map_while(Result::ok);
        lines
            .filter(|line| line.contains(' '))
            .take(n_lines)
            .for_each(&mut hear);
        std::thread::sleep(Duration::from_millis(milliseconds));
        agent.kill().unwrap();
        agent.wait().unwrap();
        said.map_while(Result::ok).for_each(&mut hear);

        assert!(n_lines < 8 || live.len() > 1, "{n_lines}: {}", live.len());
        let names: Vec<&str> = live.keys().map(String::as_str).collect();
        let networks = site.open(&names);
        assert_eq!(
            site.links().len(),
            live.len() + usize::from(!live.is_empty())
        );
        for (name, namespace) in &live {
            let address = networks.address(name).unwrap();
            namespace.greet(80);
            assert!(
                site.machine.ask(Protocol::Tcp, address, 80).is_some(),
                "{name}"
            );
        }
        drop(networks);
        drop(live);
        let _networks = site.open(&[]);
        assert!(site.links().is_empty(), "{:?}", site.links());
        assert_eq!(site.machine.sh("nft list ruleset"), "");
    }
}
