//! An application: the pods and config maps of one driver. Spark never announces one; it begins with
//! the first thing that bears its id.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use allotment_framework_sdk::types::ExponentialBackoff;
use allotment_framework_sdk::{AgentId, Role, Timestamp};
use serde::{Deserialize, Serialize};

use super::pod::{Labels, Shape};
use super::record::{instant, text};
use super::view::PodView;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct App {
    pub(super) name: String,
    pub(super) namespace: String,
    #[serde(with = "text")]
    pub(super) role: Role,
    /// Who began it, on a secured cluster. Nobody else adds to it.
    pub(super) owner: Option<String>,
    #[serde(with = "instant")]
    pub(super) created: Timestamp,
    /// The driver's pod; `None` in client mode.
    pub(super) driver: Option<String>,
    pub(super) end: Option<End>,
    /// The last pods that ran and are gone, the latest last: their logs outlive them.
    pub(super) gone: VecDeque<PodView>,
    #[serde(skip)]
    pub(super) live: Live,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct End {
    #[serde(with = "instant")]
    pub(super) at: Timestamp,
    pub(super) outcome: Outcome,
    pub(super) why: String,
    /// The driver's exit code, once its pod is deleted.
    pub(super) exit_code: Option<i32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    Finished,
    Failed,
    Removed,
    /// Its driver fell silent; it goes on when that speaks again.
    Lost,
}

/// What follows from the pods, and what need not outlive the process.
#[derive(Debug, Default)]
pub(super) struct Live {
    pub(super) pods: BTreeSet<String>,
    pub(super) maps: BTreeSet<String>,
    /// The pods that wait, by their numbers; no entry is empty.
    pub(super) waiting: BTreeMap<Shape, BTreeMap<u64, String>>,
    /// Executors with a task, and what they hold.
    pub(super) n_executors: usize,
    pub(super) milli_cpus: u64,
    pub(super) heard: Timestamp,
    /// It is known from the store alone: its driver may not know the way to this process.
    pub(super) inherited: bool,
    /// Agents on which executors failed at their start: how often in a row, and until when none goes there.
    pub(super) shunned: BTreeMap<AgentId, (u32, Timestamp)>,
    /// When an executor failed last, and how.
    pub(super) failure: Option<(Timestamp, String)>,
}

impl Live {
    /// Spark replaces a failed executor at once and for ever, and the same agent would be offered first.
    pub(super) fn shun(&mut self, agent: &AgentId, now: Timestamp) {
        let (n, until) = self.shunned.entry(agent.clone()).or_default();
        // Executors that started together fail together, and count once.
        if *until <= now {
            let backoff = ExponentialBackoff::new(Duration::from_secs(1), Duration::from_secs(64));
            *until = now + backoff.delay(*n);
            *n += 1;
        }
    }

    pub(super) fn shuns(&self, agent: &AgentId, now: Timestamp) -> bool {
        self.shunned
            .get(agent)
            .is_some_and(|(_, until)| now < *until)
    }
}

/// Files for pods of one application.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConfigMap {
    pub(super) app: String,
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) files: BTreeMap<String, String>,
}
