//! Glide-ins on a real HTCondor.

use allotment_benches::sites::{ROOT, htcondor};

use super::{FATAL_FLAG, LoginNodeCluster, SHAPE, SPARE};

/// A site's rule that applies only when a job is really submitted.
const POLICY: &str = "SUBMIT_REQUIREMENT_NAMES = Project\n\
    SUBMIT_REQUIREMENT_Project = Project =!= \"ended\"\n\
    SUBMIT_REQUIREMENT_Project_REASON = \"this project has ended\"\n";

#[test]
#[ignore = "needs root, and HTCondor from .ci/install.sh"]
fn a_glide_in_transfers_the_binary_runs_a_job_and_leaves_nothing() {
    let cluster = LoginNodeCluster::start(|host| htcondor::start(host, 4, POLICY));
    let condor = "--provider htcondor --option";
    cluster.rejects(&format!("{condor} universe=a"), "are requirements");
    cluster.rejects(&format!("{condor} 'requirements=a +'"), "Parse error");
    cluster.add(&format!(
        "denied {SPARE} {condor} 'submit.+Project=\"ended\"'"
    ));
    cluster.add(&format!("held {SPARE} {condor} submit.hold=true"));
    cluster.add(&format!(
        "broken {SPARE} {FATAL_FLAG} {condor} allot={ROOT}/bin/allot"
    ));
    cluster.add(&format!(
        "pool {SHAPE} {condor} 'submit.+Project=\"$(Cluster)\"'"
    ));

    cluster.submit_job();
    cluster.await_job("pool");
    let job = cluster.ok(
        "condor_q -constraint 'RequestMemory == 256' -af Project RequestCpus AllowedExecuteDuration",
    );
    assert_eq!(job, "$(Cluster) 1 3900\n");
    cluster.finish_job();

    cluster.shows("denied", "this project has ended");
    cluster.shows("held", "is held: submitted on hold");
    cluster.shows("broken", "has ended.*/missing.pem");
    cluster.remove("denied held broken");
    cluster.await_empty("pool");
    cluster.until(&format!(
        "condor_q -af ClusterId > left; ls {ROOT}/condor/execute >> left; ! grep . left"
    ));
}
