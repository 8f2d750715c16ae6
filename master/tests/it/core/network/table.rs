//! Snapshots, batches, readiness, kills and failover.

use std::time::Duration;

use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::{self, TaskState};
use prost::Message as _;
use serde_json::json;

use super::super::cluster::{SECOND, launch};
use super::site::{BATCH, NetworkTestCluster, instance};

#[test]
fn only_agents_that_report_get_the_table_and_an_idle_one_gets_nothing_more() {
    let mut s = NetworkTestCluster::new(1);
    let old = s.c.agent("old", "cpus:1");
    s.start(0, "w1", &instance("web", &[]));
    assert!(s.rows().peers.contains_key(&old.id));
    assert!(s.c.drain_agent_inbox(&old).is_empty());
    let first = &s.nodes[0].replica.received[0];
    assert!(first.reset() && first.complete() && first.settings.is_some());
    let n_heard = s.nodes[0].replica.received.len();
    s.update("w1", |_| {});
    s.pass(10 * SECOND);
    assert_eq!(s.nodes[0].replica.received.len(), n_heard);
}

#[test]
fn a_large_snapshot_comes_in_bounded_chunks_and_one_change_is_one_row() {
    let mut s = NetworkTestCluster::new(1);
    s.c.checked = false;
    let name = |n| format!("{}.{}.s{n}", "a".repeat(60), "b".repeat(60));
    let tasks = |offer: &mesos::Offer| {
        launch(
            (0..1500)
                .map(|n| {
                    NetworkTestCluster::describe(&format!("t{n}"), offer, &instance(&name(n), &[]))
                })
                .collect(),
        )
    };
    s.accept((0, 0), tasks).unwrap();
    s.start(0, "w1", &instance("web", &[]));
    let late = s.add_node(|_| {});
    let heard = &s.nodes[late].replica.received;
    assert!(heard[0].more() && heard[0].reset() && !heard[0].complete());
    assert!(heard.iter().all(|update| update.encoded_len() < 40_000));
    assert_eq!(s.nodes[late].replica.rows.services.len(), 1501);
    assert_eq!(&s.nodes[late].replica.rows, s.rows());
    s.update("w1", |status| status.healthy = Some(false));
    s.pass(BATCH);
    let last = s.nodes[late].replica.received.last().unwrap();
    assert_eq!(
        (last.endpoints.len(), last.services.len(), last.peers.len()),
        (1, 0, 0)
    );
}

#[test]
fn plain_tasks_are_named_after_a_second_and_short_ones_never() {
    let mut s = NetworkTestCluster::new(1);
    let n_heard = s.nodes[0].replica.received.len();
    s.start(0, "short", &json!({}));
    s.start(0, "long", &json!({}));
    s.end("short");
    assert_eq!(s.nodes[0].replica.received.len(), n_heard);
    s.pass(2 * SECOND);
    assert_eq!(s.rows().ready(), ["long"]);
    assert_eq!(s.nodes[0].replica.received.len(), n_heard + 1);
    s.end("long");
    assert_eq!(s.rows().ready(), ["long"]);
    s.pass(2 * SECOND);
    assert!(s.rows().endpoints.is_empty());
}

#[test]
fn a_task_is_ready_when_its_check_and_its_own_framework_agree() {
    let mut s = NetworkTestCluster::new(1);
    let other = s.add_framework("other", |_| {});
    let mut web = instance("web", &[("allot.readiness", "framework")]);
    web["health_check"] = json!({"type": "TCP", "tcp": {"port": 80}});
    s.start(0, "w1", &web);
    assert!(
        s.problems("backends")
            .contains("1 waiting for its first health check")
    );
    s.update("w1", |status| status.healthy = Some(true));
    s.readiness(other, "w1", true);
    s.pass(BATCH);
    assert_eq!(s.rows().endpoint("w1").unwrap().ready, Some(false));
    let shown = s.view(Some("web")).services.remove(0).endpoints.remove(0);
    assert_eq!(shown.reason(), "not ready according to its framework");
    s.readiness(0, "w1", true);
    s.pass(BATCH);
    assert_eq!(s.rows().ready(), ["w1"]);
    assert_eq!(s.problems("backends"), "");
    s.readiness(0, "a/b", true);
    assert!(s.c.rejected(&s.fws[0]).contains("readiness"));
}

#[test]
fn a_change_behind_an_unacknowledged_update_reaches_the_table() {
    let mut s = NetworkTestCluster::new(2);
    s.start(0, "w1", &instance("web", &[]));
    s.start(0, "w2", &instance("web", &[]));
    let mut status = s.runs["w1"].status.clone();
    status.healthy = Some(false);
    let framework_id = s.fws[0].info.id.clone().unwrap();
    let latest = AgentMessageKind::LatestStatus(allot::LatestStatus {
        framework_id,
        status,
    });
    s.c.agent_sends(&s.nodes[1].ag, latest.clone());
    s.pass(BATCH);
    assert_eq!(
        s.rows().ready(),
        ["w1", "w2"],
        "only its own agent speaks for it"
    );
    s.c.agent_sends(&s.nodes[0].ag, latest);
    s.c.reports_late(
        &s.nodes[0].ag,
        &s.fws[0],
        "w2",
        TaskState::TaskRunning,
        TaskState::TaskFailed,
    );
    s.pass(BATCH);
    assert!(s.rows().ready().is_empty() && s.rows().endpoint("w2").is_none());
}

#[test]
fn the_kill_of_a_backend_waits_for_agents_but_at_most_a_second() {
    let mut s = NetworkTestCluster::new(2);
    for id in ["w1", "w2"] {
        s.start(0, id, &instance("web", &[]));
    }
    s.start(0, "job", &json!({}));
    s.c.kills(&s.fws[0], "w1");
    s.c.kills(&s.fws[0], "job");
    assert_eq!(s.c.killed(&s.nodes[0].ag), "job");
    assert!(s.c.drain_agent_inbox(&s.nodes[0].ag).is_empty());
    s.pass(BATCH);
    assert_eq!(s.rows().ready(), ["w2"]);
    assert_eq!(s.nodes[0].kills, ["w1"]);
    s.nodes[1].acknowledges = false;
    s.readiness(0, "w2", false);
    s.c.kills(&s.fws[0], "w2");
    s.pass(Duration::from_millis(999));
    assert_eq!(s.nodes[0].kills, ["w1"]);
    s.pass(Duration::from_millis(1));
    assert_eq!(s.nodes[0].kills, ["w1", "w2"]);
}

#[test]
fn without_subscribers_a_kill_does_not_wait() {
    let mut s = NetworkTestCluster::new(1);
    s.start(0, "w1", &instance("web", &[]));
    s.disconnect(0);
    s.reregister(0);
    s.c.kills(&s.fws[0], "w1");
    assert_eq!(s.c.killed(&s.nodes[0].ag), "w1");
}

#[test]
fn a_restarting_agent_keeps_its_endpoints_and_an_unreachable_one_loses_them() {
    let mut s = NetworkTestCluster::new(2);
    s.start(1, "w1", &instance("web", &[]));
    let before = s.rows().clone();
    s.disconnect(1);
    s.pass(10 * SECOND);
    s.reregister(1);
    assert_eq!(s.rows(), &before);
    s.disconnect(1);
    s.pass(80 * SECOND);
    assert_eq!((s.rows().peers.len(), s.rows().endpoints.len()), (1, 0));
    s.reconnect(1);
    assert_eq!(s.rows(), &before);
}

#[test]
fn a_failover_changes_nothing_until_an_agent_or_the_framework_reports() {
    let mut s = NetworkTestCluster::new(3);
    for (node, id) in [(1, "w1"), (1, "w2"), (1, "w3"), (2, "w4")] {
        let labels = [
            ("allot.readiness", "framework"),
            ("allot.service.publish", "8082:80"),
        ];
        s.start(node, id, &instance("web", &labels));
        s.readiness(0, id, id != "w3");
    }
    s.pass(BATCH);
    let before = s.rows().clone();
    s.fail_over();
    s.reconnect(0);
    assert_eq!(s.rows(), &before);
    s.runs.remove("w2");
    s.readiness(0, "w3", true);
    s.reregister(1);
    let sent = s.nodes[0].replica.received.last().unwrap().endpoints.iter();
    assert_eq!(
        Vec::from_iter(sent.map(|row| row.ready)),
        [None, Some(true)]
    );
    assert_eq!(s.rows().ready(), ["w1", "w3", "w4"]);
    assert_eq!(
        (&s.rows().peers, &s.rows().services),
        (&before.peers, &before.services)
    );
    s.pass(80 * SECOND);
    assert_eq!(s.rows().ready(), ["w1", "w3"]);
    assert!(s.nodes[0].replica.received.last().unwrap().complete());
}
