//! `allot doctor` on real clusters. Findings about the test machine itself are ignored.

use serde_json::Value;

use crate::common::{FinishedCommand, allot, eventually, free_port};
use crate::site::NamedProcessCluster;

/// `CHECK SUBJECT` of each finding with this status.
fn with_status(doctor: &FinishedCommand, status: &str) -> Vec<String> {
    let findings: Vec<Value> = serde_json::from_str(&doctor.stdout).unwrap();
    assert!(
        findings
            .iter()
            .all(|f| f["fix"].is_string() == (f["status"] != "ok")),
        "{doctor:?}"
    );
    assert_eq!(
        doctor.code == 1,
        findings.iter().any(|f| f["status"] == "error"),
        "{doctor:?}"
    );
    let found = findings
        .iter()
        .filter(|f| f["status"] == status && f["subject"] != "this host");
    found
        .map(|f| {
            format!(
                "{} {}",
                f["check"].as_str().unwrap(),
                f["subject"].as_str().unwrap()
            )
        })
        .collect()
}

#[test]
fn an_ordinary_user_sees_what_is_down() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    site.add("agent-a");
    site.add("services");
    site.add_user("user1");
    site.wait_for(1, "node", "registered");
    let doctor = |site: &NamedProcessCluster| site.as_user("user1", &["doctor", "--output=json"]);
    let healthy = doctor(&site);
    let passed = with_status(&healthy, "ok");
    for check in [
        "quorum",
        "frameworks",
        "agents",
        "certificates",
        "reachability",
        "clocks",
    ] {
        assert!(passed.contains(&format!("{check} cluster")), "{healthy:?}");
    }

    for name in ["agent-a", "services", "master-2"] {
        site.take(name).kill_9();
    }
    let master = format!("quorum master {}", site.address("master-2"));
    let down = [
        &*master,
        "frameworks framework services",
        "agents agent agent-a",
    ];
    eventually("all three are reported", || {
        (with_status(&doctor(&site), "error") == down).then_some(())
    });
    site.take("master-1").kill_9();
    eventually("the lost quorum is reported", || {
        with_status(&doctor(&site), "error")
            .contains(&"quorum cluster".to_owned())
            .then_some(())
    });
}

#[test]
fn the_host_is_checked_without_a_cluster() {
    let nobody = format!("--master=127.0.0.1:{}", free_port());
    let doctor = allot(&["doctor", &nobody, "--output=json"]);
    assert_eq!(with_status(&doctor, "error"), ["quorum cluster"]);
    let table = allot(&["doctor", &nobody]).stdout;
    for part in ["cgroups", "firewall", "mtu", "disk", "fix: start a master"] {
        assert!(table.contains(part), "{table}");
    }
}
