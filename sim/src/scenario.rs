//! The parameters of a run. Every random choice derives from the seed.

use std::time::Duration;

use super::faults::injected_bug::InjectedBug;
use super::trace::TraceDepth;

/// A cluster, its load and its faults.
#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    /// The number of masters: 1, 3 or 5.
    pub masters: usize,
    /// The number of machines, which vary in size.
    pub agents: usize,
    /// Batch jobs that the elastic batch framework runs, and clusters of jobs that are submitted
    /// to the batch framework.
    pub jobs: usize,
    /// How many times the elastic service changes its instance count, and a user changes the apps
    /// of the services framework.
    pub scalings: usize,
    /// Faults to inject, of all kinds.
    pub faults: usize,
    /// Load and faults happen within this time.
    pub busy: Duration,
    /// The fault-free period that follows, within which all views must converge.
    pub settle: Duration,
    /// The minimum and maximum delay of a message.
    pub delay: (Duration, Duration),
    /// How much of the trace to keep.
    pub trace: TraceDepth,
    /// A bug injected into the system under test, to verify that the checks detect it.
    pub bug: InjectedBug,
}

impl Default for Scenario {
    /// Small enough to run hundreds of seeds per minute, and large enough for all features to
    /// interact.
    fn default() -> Self {
        Self {
            masters: 3,
            agents: 20,
            jobs: 24,
            scalings: 16,
            faults: 24,
            busy: Duration::from_secs(2100),
            settle: Duration::from_secs(1500),
            delay: (Duration::from_micros(200), Duration::from_millis(40)),
            trace: TraceDepth::Tail,
            bug: InjectedBug::None,
        }
    }
}
