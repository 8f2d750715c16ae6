//! `allot node retire` on three secured hosts.

use std::path::Path;

use allotment_benches::hosts::{NAMES, ReplicatedFramework, ThreeHostCluster};

use crate::common::require_root;

fn retire_machines(cluster: &mut ThreeHostCluster) -> anyhow::Result<()> {
    cluster.start_masters(NAMES.len())?;
    for (name, flags) in NAMES.into_iter().zip(["", "--replica", "--replica"]) {
        cluster.start_agent(name, "")?;
        for framework in ReplicatedFramework::ALL {
            cluster.start_framework(name, framework, flags)?;
        }
    }
    for framework in ReplicatedFramework::ALL {
        cluster.wait_for_replicas(framework)?;
    }
    let fails = |script, cause| cluster.outside.fails(script, cause);
    fails("allot node retire four", "no agent, master or replica")?;
    fails(
        "token=$(allot user add helper view operate); export ALLOT_CREDENTIALS=helper.pem
         allot login $token; allot node retire one",
        "administer",
    )?;
    cluster
        .outside
        .ok("allot node list > nodes; ! grep drain nodes")?;
    cluster.outside.ok("allot job run --cpus 99 -- true")?;

    cluster
        .host("three")
        .ok("systemctl kill --signal=KILL allot-batch")?;
    fails(
        "allot node retire one",
        "batch would be left with 1 healthy of 2",
    )?;
    cluster.host("three").ok("systemctl start allot-batch")?;
    cluster.wait_for_replicas(ReplicatedFramework::Batch)?;
    cluster
        .outside
        .says("allot node retire one --dry-run", "master, agent")?;
    let planned = (cluster.outside).ok("allot node retire one --dry-run -o json")?;
    let planned: serde_json::Value = serde_json::from_str(&planned)?;
    assert_eq!(planned["members"].as_array().map(Vec::len), Some(4));

    // It leads every group, and its processes start again.
    cluster
        .outside
        .says("allot node retire one", "one is retired")?;
    let stays_out = |host, unit: &str, cause: &str| {
        cluster.host(host).until(&format!(
            "systemctl start allot-{unit}; grep -q 'was {cause}' $HOME/allot-{unit}.log"
        ))
    };
    stays_out("one", "batch", "retired")?;
    stays_out("one", "master", "removed")?;
    cluster
        .outside
        .until("allot status > status; ! grep one: status")?;
    cluster.outside.says("allot job list --all", "true")?;

    cluster
        .outside
        .says("allot node retire two", "two is retired")?;
    stays_out("two", "master", "removed")?;
    // A master that was only removed would now join as a new member.
    cluster.host("two").until(
        "{ allot master --ip 0.0.0.0 --hostname two --data $HOME/master --join three:5050 || true; } \
         2>&1 | grep 'was retired'",
    )?;
    fails("allot node retire three", "its data would be lost")?;
    cluster
        .outside
        .until("allot job run --cpus 99 -- true")
        .map(drop)
}

#[test]
#[ignore = "needs root"]
fn one_command_retires_a_machine_unless_that_loses_data_or_quorum() {
    require_root();
    let mut cluster = ThreeHostCluster::boot(Path::new(env!("CARGO_BIN_EXE_allot")), &[]).unwrap();
    if let Err(error) = retire_machines(&mut cluster) {
        let logs = cluster.outside.run("tail -n 12 */allot-*.log");
        panic!("{error:#}\n{}", logs.unwrap().stdout);
    }
}
