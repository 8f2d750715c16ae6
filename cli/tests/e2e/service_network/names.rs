//! The names of the guide's app, looked up with glibc's resolver and `dig` in the probe's container.

use std::collections::BTreeSet;

use allotment_benches::hosts::{TestHost, ThreeHostCluster, until};
use anyhow::ensure;

/// Runs programs in the probe's container.
struct ProbeDnsClient<'a> {
    outside: &'a TestHost,
    inside: String,
}

impl<'a> ProbeDnsClient<'a> {
    fn new(cluster: &'a ThreeHostCluster) -> Self {
        Self {
            outside: &cluster.outside,
            inside: super::inside(cluster, "probe"),
        }
    }

    fn run(&self, command: &str) -> anyhow::Result<String> {
        self.outside.ok(&format!("{} {command}", self.inside))
    }

    /// The addresses that `getaddrinfo` returns.
    fn addresses(&self, name: &str) -> anyhow::Result<BTreeSet<String>> {
        let printed = self.run(&format!("getent ahosts {name}"))?;
        let firsts = printed.lines().filter_map(|line| line.split(' ').next());
        Ok(firsts.map(str::to_owned).collect())
    }

    /// The instance that responds.
    fn server(&self, target: &str) -> anyhow::Result<String> {
        let response = self.run(&format!("curl -fsS -m 10 http://{target}/"))?;
        Ok(response.lines().last().unwrap_or_default().to_owned())
    }
}

/// Checks every name of `/web`, which has three instances and the alias `www`.
pub(super) fn assert_web_resolves(cluster: &ThreeHostCluster) {
    let client = ProbeDnsClient::new(cluster);
    let instances = until(|| {
        let found = client.addresses("tasks.web")?;
        ensure!(found.len() == 3, "tasks.web is {found:?}");
        Ok(found)
    });
    let instances = instances.unwrap();
    let servers = instances.iter().map(|ip| client.server(ip).unwrap());
    let servers: BTreeSet<String> = servers.collect();
    assert_eq!(servers.len(), 3, "{instances:?} lead to {servers:?}");

    let vip = client.addresses("web").unwrap();
    assert!(
        vip.len() == 1 && vip.iter().all(|ip| ip.starts_with("10.214.")),
        "{vip:?}"
    );
    for (name, expected) in [
        ("www", &vip),
        ("web.services.allot", &vip),
        ("tasks.web.services.allot", &instances),
        ("web.marathon.mesos", &instances),
    ] {
        assert_eq!(&client.addresses(name).unwrap(), expected, "{name}");
    }
    let forwarded = client.run("dig +short outside.example").unwrap();
    assert_eq!(forwarded.trim(), cluster.outside.address.to_string());
    let on_agents = client.addresses("web.marathon.slave.mesos").unwrap();
    assert!(
        on_agents.iter().all(|ip| ip.starts_with("10.78.0.")),
        "{on_agents:?}"
    );

    // Priority, weight, port and target. Each record leads to another instance.
    let records = client.run("dig +short +tcp SRV _web._tcp.marathon.mesos");
    let records = records.unwrap();
    let by_record = records.lines().map(|record| {
        let fields: Vec<&str> = record.split(' ').collect();
        assert_eq!(fields.len(), 4, "{records}");
        let target = format!("{}:{}", fields[3], fields[2]);
        client.server(&target).unwrap()
    });
    assert_eq!(by_record.collect::<BTreeSet<_>>(), servers, "{records}");

    for (question, status) in [
        ("AAAA web.services.allot", "status: NOERROR"),
        ("AAAA web.marathon.mesos", "status: NOERROR"),
        ("A absent.services.allot", "status: NXDOMAIN"),
    ] {
        let answer = client.run(&format!("dig {question}")).unwrap();
        assert!(
            answer.contains(status) && answer.contains("ANSWER: 0,"),
            "{answer}"
        );
    }
}

/// `allot run` is a framework of its own, named `run TASK`, that sets no discovery information.
pub(super) fn assert_other_frameworks_get_names(cluster: &ThreeHostCluster) {
    let client = ProbeDnsClient::new(cluster);
    let run = "allot run --name solo --cpus 0.1 --image nginx:1.27";
    let unit = format!("env ALLOT_CREDENTIALS=admin.pem {run}");
    cluster.outside.start_unit("solo", &unit).unwrap();
    let server = until(|| client.server("solo.runsolo.mesos")).unwrap();
    assert!(server.starts_with("nginx:1.27 "), "{server}");

    let leader = client.addresses("leader.mesos").unwrap();
    let masters = cluster.hosts.iter().map(|host| host.address.to_string());
    let masters: BTreeSet<String> = masters.collect();
    assert!(
        leader.len() == 1 && leader.is_subset(&masters),
        "{leader:?}"
    );

    cluster.outside.ok("systemctl stop solo").unwrap();
    let removed = until(|| {
        let answer = client.run("dig solo.runsolo.mesos")?;
        ensure!(answer.contains("ANSWER: 0,"), "{answer}");
        Ok(())
    });
    removed.unwrap();
}

/// An app without an image on the host's network, whose `/etc/resolv.conf` is covered.
pub(super) fn assert_host_network_apps_resolve(cluster: &ThreeHostCluster) {
    let script = "curl -fsS web tasks.web; sleep 600";
    let app = serde_json::json!({"id": "/plain", "cpus": 0.1, "mem": 64, "cmd": script});
    super::deploy(cluster, &app);
    let task = &super::task_ids(cluster, "plain", 1)[0];
    let pages = format!("allot task logs {task} | grep -c Welcome | grep -x 2");
    cluster.outside.until(&pages).unwrap();
    cluster.outside.ok("allot app rm plain --wait").unwrap();
    for host in &cluster.hosts {
        let own = host.ok("cat /etc/resolv.conf").unwrap();
        assert_eq!(own, "nameserver 10.78.0.254\n");
    }
}
