//! The relay on loopback. An agent that advertises 127.0.0.9 is unreachable there.

use super::{EphemeralTestCluster, has_attribute};
use crate::common::{ComponentProcess, eventually, get};

const UNREACHABLE: &str = "--advertise=127.0.0.9";
const RELAYED: &str = "allot.relay:true";

#[test]
fn only_an_unreachable_agent_is_relayed_and_keeps_its_url_across_a_restart_of_the_master() {
    let mut site = EphemeralTestCluster::start();
    let direct = site.agent("direct", &["--relay=auto"]);
    assert!(!has_attribute(&site.node("direct"), RELAYED));
    assert_eq!(direct.terminate(), 0);

    let hidden = site.agent("hidden", &["--relay=auto", "--isolation=none", UNREACHABLE]);
    let node = site.node("hidden");
    assert!(has_attribute(&node, RELAYED), "{node}");
    let health = format!("{}/health", node["url"].as_str().unwrap());
    assert_eq!(get(&health).unwrap().0, 200);
    // A client that stops reading blocks no other.
    let master = site.cluster.url.clone();
    let flood = "echo begun; sleep 1; head -c 20000000 /dev/zero; sleep 600";
    let mut stalled = ComponentProcess::start(&[
        "run",
        "--master",
        &master,
        "--cpus=0.1",
        "--",
        "sh",
        "-c",
        flood,
    ]);
    stalled.line("begun");
    stalled.signal("STOP");
    let counted = site
        .cluster
        .allot(&["run", "--cpus=0.1", "--", "sh", "-c", "sleep 1; seq 300000"])
        .ok();
    assert!(counted.lines().eq((1..=300_000).map(|n| n.to_string())));
    stalled.signal("CONT");
    assert_eq!(stalled.terminate(), 143);

    site.cluster.master.take().unwrap().kill_9();
    site.cluster.start_master();
    assert_eq!(site.node("hidden")["url"], node["url"]);
    let printed = site
        .cluster
        .allot(&["run", "--cpus=0.1", "--", "echo", "again"]);
    assert_eq!(printed.ok(), "again\n");
    hidden.kill_9();
    eventually("the relay's port is closed", || {
        get(&health).is_none().then_some(())
    });
}

#[test]
fn without_the_relay_a_job_names_the_unreachable_port_and_finishes_with_it() {
    let mut site = EphemeralTestCluster::start();
    site.start_queue();
    let work = site.path("hidden");
    let start = |relay| {
        let flags = [
            "agent",
            "--port=0",
            "--hostname=hidden",
            "--isolation=none",
            UNREACHABLE,
            relay,
        ];
        let places = [
            "--master",
            &site.cluster.url,
            "--work-dir",
            work.to_str().unwrap(),
        ];
        ComponentProcess::start(&[&flags[..], &places].concat())
    };
    let agent = start("--relay=never");
    site.submit("job", "echo result", "");
    site.explained("1.0", "cannot connect to the agent at http://127.0.0.9:");
    assert_eq!(agent.terminate(), 0);
    let mut agent = start("--relay=always");
    site.allot(&["job", "wait", "1"]).ok();
    assert_eq!(
        std::fs::read_to_string(site.path("job.out")).unwrap(),
        "result\n"
    );
    agent.signal("USR1");
    assert_eq!(agent.wait(), 0);
}
