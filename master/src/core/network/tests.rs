//! Tests of [`MasterNetworkState`] through its inputs and actions.

use std::time::Duration;

use allotment_proto::mesos;

use super::*;
use crate::core::tables::fixture::ClusterFixture;

const MASTER_PORT: u32 = 5050;

/// A network to which the agent has subscribed.
fn subscribed(cluster: &ClusterFixture) -> MasterNetworkState {
    let mut network = MasterNetworkState::new(
        &NetworkConfig::default(),
        MASTER_PORT,
        &StoreNamespace::new(),
    );
    network.recover_network(cluster.tables(), Some("master"));
    let (conn, report) = (ClusterFixture::AGENT_CONN, allot::NetworkReport::default());
    network.on_network_report(cluster.tables(), conn, &cluster.agent, report);
    network.apply_network_changes(cluster.tables());
    network
}

fn actions(network: &mut MasterNetworkState) -> Vec<NetworkAction> {
    std::iter::from_fn(|| network.poll_action()).collect()
}

fn plain_task() -> mesos::TaskInfo {
    mesos::TaskInfo {
        name: "worker".to_owned(),
        task_id: mesos::TaskId {
            value: "t1".to_owned(),
        },
        ..Default::default()
    }
}

#[test]
fn a_new_subscriber_gets_a_snapshot_with_its_settings() {
    let cluster = ClusterFixture::new();
    let mut network = subscribed(&cluster);
    actions(&mut network);

    network.flush_network(cluster.tables());
    let sent = actions(&mut network);
    let [NetworkAction::SendUpdate(conn, update)] = &sent[..] else {
        panic!("expected one update: {sent:?}");
    };
    assert_eq!(*conn, ClusterFixture::AGENT_CONN);
    assert_eq!(update.settings.as_ref().unwrap().agent_id, "a1");
}

#[test]
fn a_plain_task_is_a_member_from_its_first_second_until_it_is_forgotten() {
    let mut cluster = ClusterFixture::new();
    let mut network = subscribed(&cluster);
    let (id, info) = (cluster.framework.clone(), plain_task());
    let task = cluster.run(&info);
    network.on_task_launched(cluster.tables(), &id, &task, &info);
    network.schedule_task_naming(cluster.tables(), &id, &task);
    network.run_due_network_work(cluster.tables());
    assert!(!network.is_member(&id, &task));

    cluster.now = cluster.now + Duration::from_secs(1);
    network.run_due_network_work(cluster.tables());
    assert!(network.is_member(&id, &task));
    assert_eq!(network.network_metrics(cluster.tables()).endpoints, 1);

    network.on_task_forgotten(&id, &task);
    assert!(!network.is_member(&id, &task));
}

#[test]
fn only_the_first_refused_commit_is_announced() {
    let mut network = subscribed(&ClusterFixture::new());
    actions(&mut network);
    let refusal = MasterRequestError::Exhausted("the store is full".to_owned());
    network.on_commit_refused(&refusal);
    network.on_commit_refused(&refusal);
    assert!(matches!(
        actions(&mut network)[..],
        [NetworkAction::PublishProblem { .. }]
    ));
}
