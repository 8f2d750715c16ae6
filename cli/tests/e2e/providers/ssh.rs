//! A host list on real OpenSSH servers.

use allotment_benches::sites::ssh::{self, PORT};

use super::{FATAL_FLAG, LoginNodeCluster, SHAPE, SPARE};

const UP: &str = "127.0.0.11";
/// Nothing listens here.
const DOWN: &str = "127.0.0.12";
/// Its server is stopped during the test.
const FAILING: &str = "127.0.0.13";

#[test]
#[ignore = "needs root and openssh-server"]
fn a_host_list_runs_a_job_although_hosts_are_unreachable() {
    let cluster = LoginNodeCluster::start(|host| {
        ssh::prepare(host)?;
        ssh::start(host, UP)?;
        ssh::start(host, FAILING)
    });
    let hosts = format!("--provider ssh --option port={PORT} --option hosts");
    cluster.rejects(&format!("{hosts}={UP} --option host=a"), "are hosts");
    cluster.rejects(&format!("{hosts}={DOWN}"), "Connection refused");
    cluster.rejects(&format!("{hosts}={UP} --option allot=/a"), "not installed");
    cluster.add(&format!("broken {SPARE} {FATAL_FLAG} {hosts}={UP}"));
    cluster.add(&format!("lost {SPARE} {hosts}={FAILING}"));
    cluster.add(&format!("pool {SHAPE} {hosts}={DOWN},{UP}"));
    cluster.run_job();

    cluster.shows(
        "broken",
        &format!("the agent on {UP} exited: .*/missing.pem"),
    );
    cluster.remove("broken");

    // A machine whose host is unreachable is kept until it can be stopped.
    cluster.shows("lost", &format!("{FAILING}/lost-.* running"));
    ssh::stop(&cluster.host, FAILING).unwrap();
    cluster.ok("allot pool rm --no-wait lost");
    cluster.shows("lost", "stopping.*Connection refused");
    cluster.ok("pgrep --full 'pool-machine=[l]ost/'");
    ssh::start(&cluster.host, FAILING).unwrap();
    cluster.remove("lost");
    cluster.await_empty("pool");
}
