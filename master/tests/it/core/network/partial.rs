//! Partial tables. Their oracle is the copy of an agent that gets the whole table.

use std::collections::BTreeSet;

use allotment_master::internal::core::MasterInput;
use allotment_proto::internal::allot::{
    AgentMessage, NetworkEndpoint, NetworkInterest, agent_message,
};
use allotment_proto::partial_table::{PARTIAL_RECORD, TOPICS_MAX, Topic};
use allotment_types::Random;
use serde_json::json;

use super::super::cluster::SECOND;
use super::site::{BATCH, NetworkTestCluster, instance};

fn name_of(app: usize) -> String {
    format!("tasks.app{app}.services.allot")
}

fn ask(s: &mut NetworkTestCluster, node: usize, limit: u32, added: &[usize], removed: &[usize]) {
    let topics =
        |apps: &[usize]| Vec::from_iter(apps.iter().map(|it| Topic::name(&name_of(*it)).into()));
    let mut interest = NetworkInterest::default();
    interest.whole_table_max = limit;
    (interest.added, interest.removed) = (topics(added), topics(removed));
    let message = Some(agent_message::Message::NetworkInterest(interest));
    s.c.step(MasterInput::AgentMessage {
        conn: s.nodes[node].ag.conn,
        message: AgentMessage { message },
    });
}

fn is_partial(s: &NetworkTestCluster, node: usize) -> bool {
    s.nodes[node]
        .replica
        .rows
        .records
        .contains_key(PARTIAL_RECORD)
}

/// Returns how many rows the partial tables had, and how many they were spared.
fn play(seed: u64) -> [usize; 2] {
    let (mut s, mut random) = (NetworkTestCluster::new(4), Random::new(seed));
    let mut pick = |n: usize| usize::try_from(random.below(n as u64)).unwrap();
    let (mut used, mut counts) = (<[BTreeSet<usize>; 4]>::default(), [0, 0]);
    let reconnect = |s: &mut NetworkTestCluster, node, apps: &BTreeSet<usize>| {
        s.reregister(node);
        if node > 0 {
            ask(s, node, 0, &Vec::from_iter(apps.clone()), &[]);
        }
        s.report(node);
    };
    (1..4).for_each(|node| ask(&mut s, node, 0, &[], &[]));
    for step in 0..120 {
        let (node, app) = (1 + pick(3), pick(5));
        let task = s.runs.keys().nth(pick(s.runs.len().max(1))).cloned();
        match (pick(14), task) {
            (0..3, _) => {
                let labels =
                    Vec::from_iter((app == 0).then_some(("allot.service.publish", "8080:80")));
                let task = instance(&format!("app{app}"), &labels);
                s.launch((0, node), &format!("w{step}"), &task).unwrap();
            }
            (3, _) => s
                .launch((0, node), &format!("job{step}"), &json!({}))
                .unwrap(),
            (4 | 5, Some(id)) => s.update(&id, |status| status.healthy = Some(app > 1)),
            (6 | 7, Some(id)) => s.end(&id),
            (8..12, _) if used[node].remove(&app) => ask(&mut s, node, 0, &[], &[app]),
            (8..12, _) => {
                used[node].insert(app);
                ask(&mut s, node, 0, &[app], &[]);
            }
            (12, task) => {
                s.disconnect(node);
                task.inspect(|id| s.end(id));
                reconnect(&mut s, node, &used[node]);
            }
            (13, _) => {
                s.fail_over();
                (node..4)
                    .chain(0..node)
                    .for_each(|n| reconnect(&mut s, n, &used[n]));
            }
            _ => {}
        }
        // Otherwise the next change joins this one in a batch.
        if pick(2) == 0 {
            continue;
        }
        s.pass([BATCH, 2 * SECOND][pick(2)]);
        for (node, apps) in used.iter().enumerate().skip(1) {
            let mut expected = s.rows().clone();
            let is_in = |row: &NetworkEndpoint, app: &usize| row.names.contains(&name_of(*app));
            (expected.endpoints).retain(|_, row| apps.iter().chain(&[0]).any(|it| is_in(row, it)));
            let records = apps.iter().map(|app| Topic::name(&name_of(*app)).record());
            let records = records.chain([PARTIAL_RECORD.to_owned()]);
            expected
                .records
                .extend(records.map(|name| (name, Vec::new())));
            assert_eq!(
                s.nodes[node].replica.rows, expected,
                "seed {seed}, step {step}, n{node}"
            );
            counts[0] += expected.endpoints.len();
            counts[1] += s.rows().endpoints.len() - expected.endpoints.len();
        }
    }
    counts
}

#[test]
fn a_partial_table_is_the_used_part_of_the_whole_one() {
    let counts = (0..16)
        .map(play)
        .fold([0, 0], |sum, it| [sum[0] + it[0], sum[1] + it[1]]);
    assert!(counts.iter().all(|n| *n > 1000), "{counts:?}");
}

#[test]
fn a_kill_waits_only_for_the_agents_that_use_the_task() {
    let mut s = NetworkTestCluster::new(3);
    ask(&mut s, 1, 0, &[1], &[]);
    ask(&mut s, 2, 0, &[2], &[]);
    s.start(0, "one", &instance("app1", &[]));
    s.start(0, "two", &instance("app2", &[]));
    s.nodes[2].acknowledges = false;
    let n_received = s.nodes[2].replica.received.len();
    s.c.kills(&s.fws[0], "one");
    s.pass(BATCH);
    assert_eq!(s.nodes[0].kills, ["one"]);
    assert_eq!(s.nodes[2].replica.received.len(), n_received);

    s.c.kills(&s.fws[0], "two");
    s.pass(SECOND / 2);
    assert_eq!(s.nodes[0].kills, ["one"]);
    s.pass(SECOND);
    assert_eq!(s.nodes[0].kills, ["one", "two"]);
}

#[test]
fn a_small_cluster_and_an_agent_that_uses_too_much_keep_whole_tables() {
    let mut s = NetworkTestCluster::new(3);
    s.start(0, "job", &instance("other", &[]));
    ask(&mut s, 1, 3, &[], &[]);
    ask(&mut s, 2, 2, &Vec::from_iter(0..TOPICS_MAX), &[]);
    s.pass(BATCH);
    assert_eq!([1, 2].map(|n| is_partial(&s, n)), [false, true]);
    assert_eq!(s.c.core.n_partial_tables(), 1);

    ask(&mut s, 2, 2, &[TOPICS_MAX], &[]);
    s.pass(BATCH);
    assert_eq!(&s.nodes[2].replica.rows, s.rows());
}
