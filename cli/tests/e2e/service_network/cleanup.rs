//! The kernel state that an agent leaves on its host after `kill -9`, and after it has left the
//! cluster.

use std::net::Ipv4Addr;

use allotment_benches::hosts::{NAMES, TestHost, ThreeHostCluster, mentions, until};
use anyhow::ensure;
use serde_json::json;

use super::{allot, app_on, deploy};
use crate::common::require_root;

/// Everything that an agent may add to a host. IPv6 addresses and ARP entries come by themselves.
/// The set `itself` has every address of the agent's subnet.
const STATE: &str = "ls /proc/sys/net/ipv4/conf; cat /proc/sys/net/ipv4/ip_forward
    ip -4 -brief address | sed 's/@if[0-9]*//' | awk '{print $1, $3}'
    ip -4 route show table all | sed 's/ linkdown//'; ip -4 rule; ip -4 neighbour show nud permanent
    bridge fdb | grep ' dst ' || true
    nft list ruleset | sed '/set itself/,/^\t}/d'";

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn a_killed_agent_removes_stale_rules_at_its_next_start_and_all_when_it_leaves() {
    require_root();
    let cluster = ThreeHostCluster::boot(allot(), &["nginx:1.27"]).unwrap();
    let untouched: Vec<String> = cluster.hosts.iter().map(state).collect();
    cluster.start_masters(1).unwrap();
    for name in NAMES {
        cluster.start_agent(name, "").unwrap();
    }
    cluster.start_services("--shutdown-delay 0s").unwrap();
    let [one, two, three] = NAMES.map(|name| cluster.host(name));
    let mut web = app_on("/web", &["one", "three"], "nginx:1.27");
    web["labels"] = json!({"ALLOT_PUBLISH": "8082:80"});
    deploy(&cluster, &web);
    deploy(&cluster, &app_on("/doomed", &["two"], "nginx:1.27"));
    let [kept, local, remote] = [one, two, three].map(|host| host.nginx_address().unwrap());
    let remote_subnet = Ipv4Addr::from_bits(remote.to_bits() & !0xff);
    let stale = [local, remote, remote_subnet, three.address];
    let complete = until(|| {
        let now = two.ok(STATE)?;
        let is_there = |address: &Ipv4Addr| mentions(&now, *address);
        ensure!(
            stale.iter().all(is_there),
            "some of {stale:?} are not in:\n{now}"
        );
        Ok(())
    });
    complete.unwrap();

    // While `two` has no agent, its container dies and another agent leaves.
    two.ok("systemctl kill --signal=KILL allot-agent").unwrap();
    two.ok("kill -KILL $(pgrep -o -x nginx)").unwrap();
    cluster.outside.ok("allot app rm /doomed").unwrap();
    assert_leaves_nothing(three, &untouched[2]);
    cluster.start_agent("two", "").unwrap();
    let current = until(|| {
        let now = two.ok(STATE)?;
        let is_there = |address: &Ipv4Addr| mentions(&now, *address);
        ensure!(
            !stale.iter().any(is_there),
            "some of {stale:?} are still in:\n{now}"
        );
        ensure!(is_there(&kept), "{kept} is not in:\n{now}");
        let links = two.ok("ip -oneline link show type veth")?;
        ensure!(
            !links.contains(": allot"),
            "a container's link is left:\n{links}"
        );
        Ok(())
    });
    current.unwrap();
    let requests = "curl -fsS -H 'Connection: close' 'http://two:8082/?[1-20]'";
    cluster.outside.ok(requests).unwrap();

    assert_leaves_nothing(two, &untouched[1]);
    let no_process = "if pgrep -a allot; then exit 1; fi";
    two.until(no_process).unwrap();
    // This one leaves with a running container.
    assert_leaves_nothing(one, &untouched[0]);
}

fn state(host: &TestHost) -> String {
    host.ok(STATE).unwrap()
}

#[track_caller]
fn assert_leaves_nothing(host: &TestHost, untouched: &str) {
    host.ok("systemctl kill --signal=USR1 allot-agent").unwrap();
    let restored = until(|| {
        let now = host.ok(STATE)?;
        ensure!(
            now == untouched,
            "{} had:\n{untouched}\nand now has:\n{now}",
            host.name
        );
        Ok(())
    });
    restored.unwrap();
}
