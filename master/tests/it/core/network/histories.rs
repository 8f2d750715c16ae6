//! Random histories: agents' copies equal a fresh snapshot, and never lose a live backend.

use std::collections::BTreeSet;

use allotment_types::Random;
use serde_json::json;

use super::super::cluster::SECOND;
use super::site::{BATCH, NetworkTestCluster, instance};

const N_NODES: usize = 3;

struct NetworkHistory {
    s: NetworkTestCluster,
    random: Random,
    /// Tasks that every subscriber must have as ready.
    serving: BTreeSet<String>,
}

impl NetworkHistory {
    fn pick(&mut self, n: usize) -> usize {
        usize::try_from(self.random.below(n as u64)).unwrap()
    }

    fn step(&mut self, number: usize) {
        let (node, kind, app) = (self.pick(N_NODES), self.pick(12), self.pick(3));
        let tasks = Vec::from_iter(
            self.s
                .runs
                .iter()
                .filter(|(_, r)| r.node == node)
                .map(|(id, _)| id.clone()),
        );
        let task = tasks.get(self.pick(tasks.len().max(1))).cloned();
        let s = &mut self.s;
        match (kind, task) {
            (0..8, _) if !s.nodes[node].is_connected => s.reconnect(node),
            (0..3, _) => {
                let (id, ports) = (format!("w{number}"), format!("808{app}:80"));
                let labels = [
                    ("allot.readiness", "framework"),
                    ("allot.service.publish", &ports),
                ];
                s.start(node, &id, &instance(&format!("app{app}"), &labels));
                s.readiness(0, &id, true);
                self.serving.insert(id);
            }
            (3, _) => s.start(node, &format!("job{number}"), &json!({})),
            (4 | 5, Some(id)) if id.starts_with('w') => {
                let is_healthy = app > 0;
                s.update(&id, |status| status.healthy = Some(is_healthy));
                s.readiness(0, &id, true);
                self.serving.remove(&id);
                self.serving.extend(is_healthy.then_some(id));
            }
            (6, Some(id)) => {
                s.c.kills(&s.fws[0], &id);
                s.pass(BATCH);
                assert_eq!(s.nodes[node].kills.last(), Some(&id));
                s.end(&id);
                self.serving.remove(&id);
            }
            // The task may end while its agent is disconnected.
            (7 | 8, Some(id)) => {
                s.end(&id);
                self.serving.remove(&id);
            }
            (9, _) if s.nodes[node].is_connected => s.disconnect(node),
            (10, _) => s.fail_over(),
            (11, _) => {
                s.pass(80 * SECOND);
                self.serving
                    .retain(|id| s.nodes[s.runs[id].node].is_connected);
            }
            _ => {}
        }
        self.s.pass(BATCH);
    }
}

/// A backend that a copy had before a step is still there after it, unless the step withdrew it.
fn play(seed: u64) -> usize {
    let (s, random) = (NetworkTestCluster::new(N_NODES), Random::new(seed));
    let mut h = NetworkHistory {
        s,
        random,
        serving: BTreeSet::new(),
    };
    let mut n_kept = 0;
    for number in 0..80 {
        let ready = |h: &NetworkHistory, n: usize| {
            BTreeSet::from_iter(
                h.s.nodes[n]
                    .replica
                    .rows
                    .ready()
                    .into_iter()
                    .map(str::to_owned),
            )
        };
        let before = [0, 1, 2].map(|n| ready(&h, n));
        h.step(number);
        for (n, before) in before.iter().enumerate() {
            let after = ready(&h, n);
            for id in before.intersection(&h.serving) {
                assert!(
                    after.contains(id),
                    "seed {seed}, step {number}: n{n} lost {id}"
                );
                n_kept += 1;
            }
        }
    }
    let s = &mut h.s;
    for n in 0..N_NODES {
        if !s.nodes[n].is_connected {
            s.reconnect(n);
        }
    }
    for id in Vec::from_iter(s.runs.keys().cloned()) {
        s.readiness(0, &id, true);
    }
    s.pass(2 * SECOND);
    let fresh = s.add_node(|_| {});
    let healthy = s
        .runs
        .iter()
        .filter(|(_, run)| run.status.healthy != Some(false));
    assert_eq!(
        s.rows().ready(),
        Vec::from_iter(healthy.map(|(id, _)| id.as_str())),
        "seed {seed}"
    );
    for node in &s.nodes {
        assert_eq!(
            node.replica.rows, s.nodes[fresh].replica.rows,
            "seed {seed}"
        );
    }
    n_kept
}

#[test]
#[ignore = "slow"]
fn copies_follow_the_table_through_launches_kills_agent_loss_and_failover() {
    let n_kept: usize = (0..40).map(play).sum();
    assert!(
        n_kept > 1000,
        "the histories had only {n_kept} live backends"
    );
}
