//! Tests of [`MasterNetworkState`] through its inputs and actions.

use std::time::Duration;

use allotment_proto::mesos;

use super::*;
use crate::internal::core::tables::fixture::ClusterFixture;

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
    let [NetworkAction::SendUpdate(conn, _, settings)] = &sent[..] else {
        panic!("expected one update: {sent:?}");
    };
    assert_eq!(*conn, ClusterFixture::AGENT_CONN);
    assert_eq!(settings.as_ref().unwrap().agent_id, "a1");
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

#[test]
fn a_batch_reaches_many_agents_in_several_flushes_and_later_changes_share_the_next() {
    let mut cluster = ClusterFixture::new();
    let mut network = subscribed(&cluster);
    for number in 2..=250 {
        let id = AgentId::parse(&format!("a{number}")).unwrap();
        network.feed.subscribers.add(&id, ConnId(number));
    }
    // The number of messages of one flush, and of the records in each.
    let mut flush = |network: &mut MasterNetworkState| {
        cluster.now = cluster.now + Duration::from_millis(10);
        network.flush_network(cluster.tables());
        let sent = actions(network)
            .into_iter()
            .filter_map(|action| match action {
                NetworkAction::SendUpdate(_, part, _) => Some(part.update.records.len()),
                _ => None,
            });
        let sent = Vec::from_iter(sent);
        (sent.len(), sent.into_iter().max().unwrap_or(0))
    };
    assert_eq!(flush(&mut network).0, 250);
    for (name, n_messages) in [("a", 100), ("b", 100), ("c", 50)] {
        network.table.set_record(name, vec!["10.0.0.1".to_owned()]);
        assert_eq!(flush(&mut network), (n_messages, 1));
    }
    for expected in [(100, 2), (100, 2), (50, 2), (0, 0)] {
        assert_eq!(flush(&mut network), expected);
    }
    network.table.set_record("d", vec!["10.0.0.1".to_owned()]);
    for (round_trip_ms, n_messages) in [(50, 25), (1, 100), (50, 25), (1, 100), (1, 0)] {
        network.on_round_trip(Duration::from_millis(round_trip_ms));
        assert_eq!(flush(&mut network).0, n_messages);
    }
}

#[test]
fn a_large_cluster_names_fewer_plain_tasks() {
    let limits = [0, 200, 10_000].map(tasks::plain_endpoints_max);
    assert_eq!(limits, [100_000, 100_000, 2000]);
}

#[test]
fn plain_tasks_are_named_at_a_rate_that_falls_with_the_number_of_agents() {
    let mut cluster = ClusterFixture::new();
    let mut network = subscribed(&cluster);
    for number in 2..=5000 {
        let id = AgentId::parse(&format!("a{number}")).unwrap();
        network.feed.subscribers.add(&id, ConnId(number));
    }
    for number in 0..25 {
        let mut info = plain_task();
        info.task_id.value = format!("t{number}");
        let task = cluster.run(&info);
        network.schedule_task_naming(cluster.tables(), &cluster.framework, &task);
    }
    for n_named in [10, 20, 25] {
        cluster.now = cluster.now + Duration::from_secs(1);
        network.run_due_network_work(cluster.tables());
        assert_eq!(network.table.n_endpoints(), n_named);
    }
}
