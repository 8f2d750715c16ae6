//! The results of a run.

use std::fmt;

use allotment_types::Timestamp;

/// An invariant that did not hold, with everything needed to reproduce the failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvariantViolation {
    /// The root seed.
    pub seed: u64,
    /// The step at which the invariant failed.
    pub step: u64,
    /// The virtual time.
    pub at: Timestamp,
    /// A description of the invariant, with the values that violate it.
    pub invariant: String,
    /// A description of the cluster.
    pub cluster: String,
    /// The faults injected before the violation.
    pub faults: Vec<String>,
    /// The last lines of the trace.
    pub tail: Vec<String>,
    /// Whether the run was shrunk. The unshrunk seed also violates the invariant.
    pub shrunk: bool,
}

impl fmt::Display for InvariantViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "seed {} violates an invariant at step {} ({}):\n  {}",
            self.seed, self.step, self.at, self.invariant
        )?;
        let verb = if self.shrunk { "reproduces it" } else { "ran" };
        writeln!(f, "this cluster {verb}: {}", self.cluster)?;
        for line in &self.faults {
            writeln!(f, "  {line}")?;
        }
        writeln!(f, "the last steps were:")?;
        for line in &self.tail {
            writeln!(f, "  {line}")?;
        }
        write!(f, "replay it with `allot sim run --seed {}`", self.seed)
    }
}

/// The result of one seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedReport {
    /// The root seed.
    pub seed: u64,
    /// Events that were simulated.
    pub steps: u64,
    /// The virtual time at the end.
    pub ended_at: Timestamp,
    /// A hash of every line of the trace; equal runs have equal digests.
    pub digest: u64,
    /// Every line, with [`super::TraceDepth::Full`].
    pub trace: String,
    /// Tasks whose containers were started.
    pub tasks_started: u64,
    /// Tasks whose frameworks received a terminal state.
    pub tasks_ended: u64,
    /// The started tasks of each framework: elastic batch, elastic service, services, batch,
    /// passing.
    pub tasks_per_framework: Vec<u64>,
    /// Faults that were injected.
    pub faults: u64,
    /// The first invariant that did not hold; the run stopped there.
    pub violation: Option<InvariantViolation>,
}

impl SeedReport {
    /// The report of a run that could not start.
    pub(crate) fn not_started(seed: u64, invariant: String) -> Self {
        Self {
            seed,
            steps: 0,
            ended_at: Timestamp::ZERO,
            digest: 0,
            trace: String::new(),
            tasks_started: 0,
            tasks_ended: 0,
            tasks_per_framework: Vec::new(),
            faults: 0,
            violation: Some(InvariantViolation {
                seed,
                step: 0,
                at: Timestamp::ZERO,
                invariant,
                cluster: String::new(),
                faults: Vec::new(),
                tail: Vec::new(),
                shrunk: false,
            }),
        }
    }

    /// Whether every invariant held to the end.
    pub fn is_clean(&self) -> bool {
        self.violation.is_none()
    }
}
