//! Each fault of the network is reported with its cause, and the report ends with the fault.

use std::net::Ipv4Addr;

use allotment_benches::hosts::{ThreeHostCluster, until};
use anyhow::ensure;
use serde_json::{Value, json};

use super::{app_on, deploy, start_cluster_on};

#[test]
#[ignore = "needs root, docker-registry, skopeo and nginx"]
fn conflicts_and_faults_of_the_network_give_clear_errors() {
    let cluster = start_cluster_on(&["one", "two"], &["nginx:1.27"]);
    let mut web = app_on("/web", &["one"], "nginx:1.27");
    web["labels"] = json!({"ALLOT_PUBLISH": "8082:80"});
    deploy(&cluster, &web);
    cluster.outside.until("curl -fsS two:8082").unwrap();
    assert_no_problem(&cluster);

    a_port_of_another_app_or_of_the_offered_range_is_rejected(&cluster);
    a_port_of_another_process_is_reported(&cluster);
    a_blocked_tunnel_is_reported(&cluster);
    exhausted_and_overlapping_subnets_are_reported(&cluster);
    a_service_without_backends_refuses_connections(&cluster);
}

fn a_port_of_another_app_or_of_the_offered_range_is_rejected(cluster: &ThreeHostCluster) {
    for (port, reason) in [(8082, "already published by /web"), (31500, "31000")] {
        let run = format!("allot app run --name second -p {port}:80 nginx:1.27");
        let printed = cluster.outside.run(&run).unwrap();
        let names_port = printed.stderr.contains(&port.to_string());
        assert!(
            printed.code == 2 && names_port && printed.stderr.contains(reason),
            "{printed:?}"
        );
    }
    assert_eq!(cluster.tasks("second.").unwrap(), Vec::<Value>::new());
}

fn a_port_of_another_process_is_reported(cluster: &ThreeHostCluster) {
    let two = cluster.host("two");
    two.ok("echo 'not a task' > $HOME/index.html").unwrap();
    let server = "busybox httpd -f -p 8090 -h $HOME";
    two.start_unit("httpd", server).unwrap();
    two.until("curl -fsS two:8090").unwrap();
    let run = "allot app run --name third -p 8090:80 nginx:1.27";
    cluster.outside.ok(run).unwrap();
    assert_problem(cluster, "two", &["8090"]);
    cluster.outside.until("curl -fsS one:8090").unwrap();
    let response = cluster.outside.ok("curl -fsS two:8090").unwrap();
    assert_eq!(response, "not a task\n", "the agent took the port away");

    two.ok("systemctl stop httpd").unwrap();
    let request = "curl -fsS two:8090 | grep nginx";
    cluster.outside.until(request).unwrap();
    assert_no_problem(cluster);
    cluster.outside.ok("allot app rm third --wait").unwrap();
}

fn a_blocked_tunnel_is_reported(cluster: &ThreeHostCluster) {
    let two = cluster.host("two");
    let block = "nft 'add table ip site
        add chain ip site input { type filter hook input priority -10; }
        add rule ip site input udp dport 4789 drop'";
    two.ok(block).unwrap();
    assert_problem(cluster, "two", &["UDP", "4789"]);
    two.ok("nft delete table ip site").unwrap();
    assert_no_problem(cluster);
    cluster.outside.until("curl -fsS two:8082").unwrap();
}

fn exhausted_and_overlapping_subnets_are_reported(cluster: &ThreeHostCluster) {
    let address = cluster.host("one").nginx_address().unwrap();
    let subnet = format!("{}/24", Ipv4Addr::from_bits(address.to_bits() & !0xff));
    let pool = format!("--network-pool {subnet}");
    cluster.start_agent("three", &pool).unwrap();
    assert_problem(cluster, "three", &[&subnet, "--network-pool"]);

    // Outside the cluster network it takes that subnet anyway, and a container keeps it in use.
    let three = cluster.host("three");
    three.ok("systemctl stop allot-agent").unwrap();
    let isolated = format!("{pool} --no-cluster-network");
    cluster.start_agent("three", &isolated).unwrap();
    deploy(cluster, &app_on("/local", &["three"], "nginx:1.27"));
    three.ok("systemctl stop allot-agent").unwrap();
    cluster.start_agent("three", &pool).unwrap();
    assert_problem(cluster, "three", &[&subnet, "overlap"]);
    // The subnet's first owner keeps it.
    cluster.outside.ok("curl -fsS one:8082 two:8082").unwrap();

    cluster.outside.ok("allot app rm local --wait").unwrap();
    three.ok("systemctl stop allot-agent").unwrap();
    let elsewhere = "--network-pool 10.215.0.0/16";
    cluster.start_agent("three", elsewhere).unwrap();
    cluster.outside.until("curl -fsS three:8082").unwrap();
    assert_no_problem(cluster);
}

fn a_service_without_backends_refuses_connections(cluster: &ThreeHostCluster) {
    let outside = &cluster.outside;
    let failing = "--health-cmd false --health-start-period 10m --detach";
    let run = format!("allot app run --name sick -p 8091:80 {failing} nginx:1.27");
    outside.ok(&run).unwrap();
    assert_problem(cluster, "sick.services.allot", &["ready"]);

    // Exit code 7: curl cannot connect. 52 and 56: it is disconnected. A timeout would be 28.
    let printed = outside.run("curl -sS -m 30 two:8091").unwrap();
    assert!([7, 52, 56].contains(&printed.code), "{printed:?}");
    let request = format!(
        "{} wget -q -O - http://sick/",
        super::inside(cluster, "web")
    );
    let refused = until(|| {
        let printed = outside.run(&request)?;
        ensure!(printed.stderr.contains("refused"), "{printed:?}");
        Ok(())
    });
    refused.unwrap();
}

/// The subject and message of each problem.
fn problems(cluster: &ThreeHostCluster) -> anyhow::Result<Vec<String>> {
    // The exit code is not the subject here.
    let printed = cluster.outside.run("allot network --output json")?;
    let network: Value = serde_json::from_str(&printed.stdout)?;
    let Some(problems) = network["problems"].as_array() else {
        anyhow::bail!("no list of problems: {printed:?}");
    };
    let line = |problem: &Value| format!("{}: {}", problem["subject"], problem["message"]);
    Ok(problems.iter().map(line).collect())
}

#[track_caller]
fn assert_problem(cluster: &ThreeHostCluster, subject: &str, words: &[&str]) {
    let reported = until(|| {
        let problems = problems(cluster)?;
        let is_it =
            |line: &String| line.contains(subject) && words.iter().all(|word| line.contains(word));
        ensure!(
            problems.iter().any(is_it),
            "no problem of {subject} mentions {words:?}: {problems:#?}"
        );
        Ok(())
    });
    reported.unwrap();
}

#[track_caller]
fn assert_no_problem(cluster: &ThreeHostCluster) {
    let solved = until(|| {
        let problems = problems(cluster)?;
        ensure!(problems.is_empty(), "{problems:#?}");
        Ok(())
    });
    solved.unwrap();
}
