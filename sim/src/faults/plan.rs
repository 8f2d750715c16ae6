//! The inputs of a run, as data that can be shrunk.

use std::fmt;

use allotment_types::Timestamp;

use super::SimFault;
use super::draw as luck;
use crate::cluster_setup;
use crate::scenario::Scenario;

/// A cluster, its load and its faults.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RunPlan {
    pub(crate) agents: usize,
    /// Which frameworks are present.
    pub(crate) frameworks: [bool; cluster_setup::FRAMEWORKS],
    /// Jobs of the elastic batch framework, and clusters of the batch framework.
    pub(crate) jobs: usize,
    /// The number of changes that the users of services make.
    pub(crate) scalings: usize,
    /// The faults, earliest first.
    pub(crate) faults: Vec<(Timestamp, SimFault)>,
}

impl RunPlan {
    /// The scenario's full plan, with the faults derived from the seed.
    pub(crate) fn drawn(seed: u64, scenario: &Scenario) -> Self {
        Self {
            agents: scenario.agents,
            frameworks: [true; cluster_setup::FRAMEWORKS],
            jobs: scenario.jobs,
            scalings: scenario.scalings,
            faults: luck::draw(seed, scenario),
        }
    }
}

impl fmt::Display for RunPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<String> = self
            .frameworks
            .iter()
            .enumerate()
            .filter(|(_, present)| **present)
            .map(|(i, _)| i.to_string())
            .collect();
        write!(
            f,
            "{} machines, framework{} {}, {} jobs, {} scalings, {} faults",
            self.agents,
            if names.len() == 1 { "" } else { "s" },
            names.join(" "),
            self.jobs,
            self.scalings,
            self.faults.len()
        )
    }
}
