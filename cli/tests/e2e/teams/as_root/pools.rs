//! A pool on a secured cluster whose fixed agent is full.

use std::collections::BTreeSet;

use allotment_benches::local_machines::RECORDING;
use serde_json::json;

use super::super::{OTHER, OWNER, TeamsTestCluster};
use crate::common::{allot, eventually, text};
use crate::pools::{ONE_CORE, TestPools};

#[test]
#[ignore = "needs root"]
fn a_pool_grows_within_a_teams_quota_and_each_machine_has_its_own_credentials() {
    let mut site = TeamsTestCluster::start();
    let pools = TestPools::secured(&mut site.cluster);
    let submit = |user, flag| {
        site.by(user, &["job", "run", flag, "--", "/bin/sleep", "1000"])
            .ok();
    };
    let limit = |flag| site.cluster.by_admin(&["team", "add", "alpha", flag]).ok();
    submit(OTHER, "--count=4");
    pools.running(4);
    pools.add("small", &[ONE_CORE, "--max=5", "--provider", RECORDING]);

    limit("--limit=cpus=2");
    submit(OWNER, "--count=6");
    pools.running(4 + 2);
    eventually("the member learns of the quota", || {
        let why = site.by(OWNER, &["why", "2.5"]).ok();
        why.contains("limited to cpus 2").then_some(())
    });
    assert_eq!(pools.requested("small"), 2);
    limit("--limit=cpus=3");
    pools.running(4 + 3);

    // Members see the pool, but neither its options nor another team's work, and change nothing.
    submit(OTHER, "--mem=64G");
    pools.until("small", |pool| pool["demand"][0]["role"] == "beta");
    let show = |user| {
        site.by(user, &["pool", "show", "small", "-o", "json"])
            .json()
    };
    assert_eq!(show(OTHER)["demand"][0]["role"], "beta");
    assert_eq!(show(OWNER)["demand"], json!([]));
    assert_eq!(
        show(OWNER)["spec"]["options"],
        json!({"work-dir": "(hidden)"})
    );
    for args in [
        &["pool", "add", "own", ONE_CORE, "--max=1"][..],
        &["pool", "rm", "small"],
    ] {
        let denied = site.by(OWNER, args);
        assert!(denied.stderr.contains("administer:/pools"), "{denied:?}");
    }

    let requests = pools.machines.requests().unwrap();
    let tokens = requests
        .iter()
        .map(|it| it["machine"]["token"].as_str().unwrap());
    let tokens: BTreeSet<&str> = tokens.collect();
    assert_eq!((requests.len(), tokens.len()), (3, 3));
    let work = site.cluster.path("second-use");
    for token in tokens {
        let again = allot(&[
            "agent",
            "--port=0",
            "--work-dir",
            text(&work),
            "--join",
            token,
        ]);
        assert!(
            again.code != 0 && again.stderr.contains("token"),
            "{again:?}"
        );
    }

    let copy = site.cluster.path("machine.pem");
    let original = pools.machines.work_directories()[0].join("credentials.pem");
    std::fs::copy(original, &copy).unwrap();
    let identity = site.cluster.by(&copy, &["whoami"]).ok();
    assert!(identity.contains("machine+small-"), "{identity}");
    site.by(OWNER, &["job", "rm", "2"]).ok();
    pools.return_to_zero();
    let identity = site.cluster.by(&copy, &["whoami"]).ok();
    assert!(identity.contains("anonymous"), "{identity}");
    let revoked = site.cluster.by(&copy, &["node", "list"]);
    assert!(revoked.stderr.contains("was removed"), "{revoked:?}");
    assert_eq!(pools.requested("small"), 3);
}
