//! A secured cluster of three masters, and an agent behind nftables masquerading.
//!
//! The host `outside` is the router of the agent's network. Clients run on `three`, which has no
//! way into that network.

use std::fs;
use std::path::Path;

use allotment_benches::hosts::{TestHost, ThreeHostCluster};

use crate::common::require_root;

const NETWORK: &str = r#"
inside=$(cat $HOME/run/inside)
[ "$(readlink /proc/$inside/ns/net)" != "$(readlink /proc/self/ns/net)" ]
ip link add private type veth peer name eth0 netns $inside
ip address add 192.168.77.1/24 dev private
ip link set private up
nsenter --target=$inside --net sh -ec 'ip link set lo up
    ip address add 192.168.77.2/24 dev eth0
    ip link set eth0 up
    ip route add default via 192.168.77.1'
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'table ip router {
    chain out { type nat hook postrouting priority 100; ip saddr 192.168.77.0/24 masquerade; }
    chain inward { type filter hook forward priority 0; oifname "private" ct state new drop; }
}'"#;

const JOB: &str = "executable = /bin/cat\ntransfer_executable = false\narguments = input\n\
                   transfer_input_files = input\nshould_transfer_files = YES\n\
                   output = job$(Cluster).out\nqueue\n";

fn start_with_token(
    cluster: &ThreeHostCluster,
    host: &TestHost,
    unit: &str,
    kind: &str,
    command: &str,
) {
    let token = cluster
        .outside
        .ok(&format!("allot token add {kind}"))
        .unwrap();
    host.start_unit(unit, &format!("{command} --join '{}'", token.trim()))
        .unwrap();
    host.until(&format!("grep ^ready $HOME/{unit}.log"))
        .unwrap();
}

/// A job with input and output, a task of its own, and the logs and a shell of the waiting task.
fn use_the_agent(client: &TestHost, round: u32) -> anyhow::Result<()> {
    let job = format!(
        "cd shared; seq {round} 100000 > input
         allot job add job.sub; allot job wait {round}; cmp input job{round}.out"
    );
    client.ok(&job)?;
    assert_eq!(client.ok("allot run --cpus 0.1 -- echo hello")?, "hello\n");
    assert_eq!(client.ok("allot task logs run-waits")?, "before\n");
    let typed = client.ok("echo typed | allot task exec -i run-waits -- cat")?;
    assert_eq!(typed, "typed\n");
    client.ok("allot image list --node hidden").map(drop)
}

#[test]
#[ignore = "needs root, nft, dnsmasq and docker-registry"]
fn an_agent_behind_nat_works_fully_also_after_a_failover() {
    require_root();
    let cluster = ThreeHostCluster::boot(Path::new(env!("CARGO_BIN_EXE_allot")), &[]).unwrap();
    cluster.start_masters(3).unwrap();
    let (router, client) = (&cluster.outside, cluster.host("three"));
    router
        .start_unit("inside", "unshare --net sleep infinity")
        .unwrap();
    router.until(NETWORK).unwrap();
    let agent = "nsenter --target=$(cat $HOME/run/inside) --net allot agent --ephemeral \
                 --work-dir $HOME/agent --ip 0.0.0.0 --advertise 192.168.77.2 --hostname hidden \
                 --resources 'cpus:4;mem:4096'";
    start_with_token(&cluster, router, "allot-agent", "agent", agent);
    let batch = "allot batch --ip 0.0.0.0 --advertise http://marathon:9618 --data $HOME/batch";
    start_with_token(
        &cluster,
        cluster.host("one"),
        "allot-batch",
        "program batch",
        batch,
    );
    fs::write(cluster.path("shared/job.sub"), JOB).unwrap();

    client
        .until("allot node list | grep 'hidden  *registered.*http://one:'")
        .unwrap();
    let waits = "env ALLOT_CREDENTIALS=$PWD/admin.pem allot run --cpus 0.1 --name waits -- sh -c \
                 \"echo before; until [ -e $PWD/shared/gate ]; do sleep 0.1; done; echo after\"";
    client.start_unit("waits", waits).unwrap();
    client.until("grep before $HOME/waits.log").unwrap();
    use_the_agent(client, 1).unwrap();

    cluster
        .host("one")
        .ok("systemctl kill --signal=KILL allot-master")
        .unwrap();
    client
        .until("allot node list | grep 'hidden  *registered.*http://t'")
        .unwrap();
    use_the_agent(client, 2).unwrap();
    client.ok("touch shared/gate").unwrap();
    client.until("grep -x after $HOME/waits.log").unwrap();

    let leftovers = "systemctl stop allot-agent; test ! -e $HOME/agent
         nsenter --target=$(cat $HOME/run/inside) --net sh -c 'ip -brief link; nft list tables' |
             cut -d' ' -f1 | cut -d@ -f1";
    assert_eq!(router.ok(leftovers).unwrap(), "lo\neth0\n");
}
