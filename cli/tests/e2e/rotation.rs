//! Rotating the CA as `docs/security.md` describes, and recovering from a forced retirement.

use crate::common::eventually;
use crate::site::NamedProcessCluster;

/// `KIND NAME` of each holder of an old certificate; an agent's name is cut to its host name.
fn holders(site: &NamedProcessCluster) -> Vec<String> {
    let listed = site.allot(&["ca", "holders", "--output=json"]).json();
    let name = |holder: &serde_json::Value| {
        let field = if holder["kind"] == "agent" {
            "machine"
        } else {
            "name"
        };
        format!(
            "{} {}",
            holder["kind"].as_str().unwrap(),
            holder[field].as_str().unwrap()
        )
    };
    listed.as_array().unwrap().iter().map(name).collect()
}

#[track_caller]
fn wait_for_holders(site: &NamedProcessCluster, expected: &[&str]) {
    eventually(&format!("the holders are {expected:?}"), || {
        (holders(site) == expected).then_some(())
    });
}

#[test]
#[ignore = "slow"]
fn every_output_arrives_across_two_rotations() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    for name in ["agent-a", "batch", "services"] {
        site.add(name);
    }
    site.add_user("user1");
    site.wait_for(2, "framework", "connected");
    // The second round removes the CA that every process started with from all chains.
    for gate in ["first", "second"] {
        site.submit(gate, 8).ok();
        site.wait_for(4, "task", "TASK_RUNNING");
        let earlier = site.token(&["user", "user1"]);
        site.allot(&["ca", "rotate"]).ok();
        assert_ne!(site.as_user("late", &["login", &earlier]).code, 0);
        wait_for_holders(&site, &["user user1"]);
        let refused = site.allot(&["ca", "retire"]);
        assert!(
            refused.code == 1 && refused.stderr.contains("user user1"),
            "{refused:?}"
        );
        site.as_user("user1", &["node", "list"]).ok();
        site.allot(&["ca", "retire"]).ok();
        site.finish_jobs(gate, 8);
    }
    for name in ["agent-a", "batch", "services"] {
        site.restart(name);
    }
    site.submit("third", 2).ok();
    site.finish_jobs("third", 2);
    site.as_user("user1", &["app", "list"]).ok();
    site.allot(&["master", "check"]).ok();
}

#[test]
fn a_forced_retirement_is_reported_until_everyone_has_rejoined() {
    let mut site = NamedProcessCluster::start(true);
    for name in ["agent-a", "agent-b", "batch"] {
        site.add(name);
    }
    site.add_user("user1");
    let agents = site.wait_for(2, "node", "registered");
    site.submit("jobs", 8).ok();
    site.wait_for(8, "task", "TASK_RUNNING");
    for name in ["agent-a", "agent-b", "batch"] {
        assert_eq!(site.take(name).terminate(), 0);
    }
    site.allot(&["ca", "rotate"]).ok();
    // An agent that was down renews when it starts.
    site.run("agent-b", &[]);
    wait_for_holders(&site, &["agent agent-a", "program batch", "user user1"]);
    site.allot(&["ca", "retire", "--force"]).ok();

    let check = site.allot(&["master", "check"]);
    assert!(
        check.code == 1 && check.stdout.contains("2 agents or frameworks"),
        "{check:?}"
    );
    let doctor = site.allot(&["doctor"]);
    assert!(
        doctor.code == 1 && doctor.stdout.contains("allot token add program batch"),
        "{doctor:?}"
    );
    let rejected = site.as_user("user1", &["node", "list"]);
    assert!(
        rejected.code != 0 && rejected.stderr.contains("retired"),
        "{rejected:?}"
    );

    let anonymous = site.token(&["agent"]);
    site.spawn("agent-a", &["--join", &anonymous]);
    let mut stranger = site.take("agent-a");
    assert_eq!(stranger.wait(), 2);
    let agent = agents
        .iter()
        .find(|agent| agent["hostname"] == "agent-a")
        .unwrap();
    let name = agent["certificate"].as_str().unwrap();
    assert!(
        stranger
            .stderr()
            .contains(&format!("allot token add agent {name}"))
    );
    site.run("agent-a", &["--join", &site.token(&["agent", name])]);
    site.run("batch", &["--join", &site.token(&["program", "batch"])]);
    site.as_user("user1", &["login", &site.token(&["user", "user1"])])
        .ok();

    site.as_user("user1", &["node", "list"]).ok();
    site.allot(&["master", "check"]).ok();
    site.finish_jobs("jobs", 8);
}

#[test]
fn a_master_that_missed_a_rotation_blocks_the_retirement_and_can_be_replaced() {
    let mut site = NamedProcessCluster::start(true);
    site.add_two_masters();
    site.take("master-2").kill_9();
    site.allot(&["ca", "rotate"]).ok();
    wait_for_holders(&site, &[&format!("master {}", site.address("master-2"))]);
    site.allot(&["ca", "retire", "--force"]).ok();
    std::fs::remove_dir_all(site.path("master-2")).unwrap();
    site.add("master-2");
    eventually("three masters vote", || {
        let check = site.allot(&["master", "check"]);
        (check.code == 0 && check.stdout.contains("3 voters")).then_some(())
    });
}
