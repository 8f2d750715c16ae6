//! The real clients of EC2 and OpenStack against mocks. The test boots each instance's user data.

use allotment_benches::sites::ROOT;
use allotment_benches::sites::cloud::{self, EC2_ENDPOINT, OPENSTACK_CLOUD};
use serde_json::Value;

use super::{FATAL_FLAG, LoginNodeCluster, SHAPE, SPARE};

/// Waits until the pool has a machine, and returns the provider's id.
fn instance(cluster: &LoginNodeCluster, pool: &str) -> String {
    let show = format!("allot pool show {pool} --output json | tee /dev/stderr");
    let id = cluster.until(&format!("{show} | grep -m 1 '\"id\": \"'"));
    id.split('"').nth(3).unwrap().to_owned()
}

#[test]
#[ignore = "needs root, and moto and the AWS CLI from .ci/install.sh"]
fn an_ec2_spot_instance_runs_a_job_and_is_terminated() {
    let cluster = LoginNodeCluster::start(cloud::start_ec2);
    let ec2 = format!(
        "--provider ec2 --option endpoint-url={EC2_ENDPOINT} --option image=ami-12345678 --option"
    );
    cluster.rejects(&format!("{ec2} type=a"), "are image, instance-type");
    cluster.add(&format!("denied {SPARE} {ec2} instance-type=m5.unknown"));
    cluster.shows("denied", "InvalidInstanceType");
    cluster.ok("allot pool rm --no-wait denied");

    // The instance downloads its binary.
    let hash = cluster.ok("echo 'exec allot \"$@\"' > binary; sha256sum binary | cut -c -64");
    cluster.add(&format!(
        "pool {SHAPE} {ec2} instance-type=m5.large --option spot=true --option tag.a=file:///b \
         --option allot-url=file://{ROOT}/home/binary --option allot-sha256={}",
        hash.trim()
    ));
    cluster.submit_job();
    let id = instance(&cluster, "pool");
    cluster.ok(&format!(
        "mkdir {ROOT}/cloud/{id}
         aws ec2 describe-instance-attribute --instance-id {id} --attribute userData \
             --query UserData.Value --output text | base64 -d > {ROOT}/cloud/{id}/user-data"
    ));
    cloud::boot(&cluster.host, &id).unwrap();
    cluster.await_job("pool");
    cluster.finish_job();

    cluster.until(&format!(
        "grep 'terminate-instances.*{id}' {ROOT}/logs/commands"
    ));
    cloud::power_off(&cluster.host, &id).unwrap();
    cluster.await_empty("pool");
    let left = cluster.ok("aws ec2 describe-instances --output text --query \
         'Reservations[].Instances[].[State.Name, InstanceLifecycle, Tags[?Key==`a`]|[0].Value]'");
    assert_eq!(left, "terminated\tspot\tfile:///b\n");
    let requests = cluster.ok(&format!("grep run-instances {ROOT}/logs/commands"));
    assert!(requests.contains(r#""InstanceInitiatedShutdownBehavior":"terminate""#));
    let limit = cluster.ok(&format!("head -n 1 {ROOT}/cloud/{id}/shutdown"));
    assert_eq!(limit, "-h +65\n");
}

#[test]
#[ignore = "needs root and python3-openstackclient"]
fn an_openstack_server_runs_a_job_and_is_deleted() {
    let cluster = LoginNodeCluster::start(cloud::start_openstack);
    let openstack = format!(
        "--provider openstack --option cloud={OPENSTACK_CLOUD} --option image=debian \
         --option flavor=small"
    );
    cluster.rejects(&format!("{openstack} --option a=b"), "are image, flavor");
    cluster.add(&format!(
        "full {SPARE} {openstack} --option availability-zone=full"
    ));
    cluster.shows("full", "is ERROR: No valid host was found");
    cluster.ok("allot pool rm --no-wait full");

    cluster.add(&format!("broken {SPARE} {FATAL_FLAG} {openstack}"));
    let id = instance(&cluster, "broken");
    cloud::boot(&cluster.host, &id).unwrap();
    cluster.until(&format!("grep -x -e '-h now' {ROOT}/cloud/{id}/shutdown"));
    cluster.shows("broken", "is SHUTOFF: .*/missing.pem");
    cluster.ok("allot pool rm --no-wait broken");

    cluster.add(&format!(
        "pool {SHAPE} {openstack} --option networks=private"
    ));
    cluster.submit_job();
    let id = instance(&cluster, "pool");
    let request = cluster.ok(&format!("cat {ROOT}/cloud/{id}/request"));
    let request: Value = serde_json::from_str(&request).unwrap();
    assert_eq!(request["networks"][0]["uuid"], "n1", "{request}");
    cloud::boot(&cluster.host, &id).unwrap();
    cluster.await_job("pool");
    cluster.finish_job();

    cluster.until(&format!("test -e {ROOT}/cloud/{id}/deleted"));
    cloud::power_off(&cluster.host, &id).unwrap();
    cluster.await_empty("pool");
    cluster.ok(&format!(
        "for server in {ROOT}/cloud/*; do test -e $server/deleted; done"
    ));
}
