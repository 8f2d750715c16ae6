//! Three machines with replicas, and a login machine without one.

use serde_json::Value;

use super::{Machine, start_master};
use crate::common::{ComponentProcess, eventually, get, temp_dir};

pub(super) struct Site {
    pub(super) replicas: [Option<ComponentProcess>; 3],
    /// The agents of `a`, `b` and `worker`, and the master.
    _others: [ComponentProcess; 4],
    /// `a`, which leads at first, `b`, `c` and `login`.
    pub(super) machines: [Machine; 4],
    _directory: tempfile::TempDir,
}

impl Site {
    pub(super) fn start() -> Self {
        let directory = temp_dir();
        let master = start_master(directory.path());
        let [a, b, c, login, worker] = [
            ("a", 9001),
            ("b", 9002),
            ("c", 9003),
            ("login", 0),
            ("worker", 0),
        ]
        .map(|(name, port)| Machine::new(directory.path(), name, port));
        let first = a.replica();
        a.until_in_sync(1);
        let replicas = [first, b.replica(), c.replica()].map(Some);
        let others = [a.agent(), b.agent(), worker.agent(), master];
        a.until_in_sync(3);
        Self {
            replicas,
            _others: others,
            machines: [a, b, c, login],
            _directory: directory,
        }
    }

    /// Waits for a leader, and returns the index of its machine.
    pub(super) fn leader(&self) -> usize {
        let leads = |machine: &Machine| {
            let health = get(&format!("{}/health", machine.url()));
            let health = health.and_then(|(_, body)| serde_json::from_str::<Value>(&body).ok());
            health.is_some_and(|it| {
                it["healthy"] == true && it["leader"].is_null() && it["waiting"].is_null()
            })
        };
        eventually("a replica leads", || {
            self.machines[..3].iter().position(leads)
        })
    }
}
