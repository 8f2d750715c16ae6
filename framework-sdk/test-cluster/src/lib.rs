//! Tests a framework's core against the real master, planner and agents, on virtual time.
//!
//! Only the network, the containers and the storage are simulated. A seed decides every delay and
//! fault, so a failure can be replayed. `docs/testing-a-framework.md` is the guide.
//!
//! ```
//! use std::time::Duration;
//!
//! use allotment_test_cluster::{CompetingLoad, TestAgentSpec, TestCluster};
//!
//! let mut cluster = TestCluster::new(1);
//! cluster.add_agent(TestAgentSpec::new("a1", "cpus:4;mem:4096").attributes("rack:r1"));
//! cluster.set_quota("research", "", "cpus:3");
//! cluster.add_load(CompetingLoad::new("research", "cpus:1;mem:128", 10));
//! cluster.run_for(Duration::from_secs(60));
//! assert_eq!(cluster.running_tasks().count(), 3);
//! ```
//!
//! Methods panic when a test names something that does not exist, and when an invariant of the
//! master breaks.
//!
//! - `cluster`: the event loop. `network`: connections and the clock. `master`, `agent`: their
//!   cores. `agent_spec`: an agent's settings. `containers`: its containers.
//! - `process`: the runtime around one framework. `edge`, `storage`: what a test supplies for it.
//! - `frameworks`, `tasks`, `operator`, `faults`, `stepping`: what a test can do. `load`: a
//!   competing framework.

#![warn(missing_docs)]

mod agent;
mod agent_spec;
mod cluster;
mod containers;
mod edge;
mod faults;
mod frameworks;
mod load;
mod master;
mod network;
mod operator;
mod process;
mod stepping;
mod storage;
mod tasks;

pub use allotment_master::MasterConfig;

pub use self::agent_spec::TestAgentSpec;
pub use self::cluster::{TestCluster, seeds};
pub use self::edge::{Actions, TestEdge, TestEdgeContext};
pub use self::faults::{Faults, TestClusterFault};
pub use self::frameworks::FrameworkHandle;
pub use self::load::{CompetingLoad, LoadCore, LoadHandle};
pub use self::process::FrameworkCrashPoint;
pub use self::stepping::ContainerEvent;
pub use self::storage::{Fold, KeyValueStore, TestStorage};
pub use self::tasks::{Behavior, LaunchedTask};

/// Parses a literal of a test.
#[track_caller]
fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> T {
    match text.parse() {
        Ok(value) => value,
        Err(error) => panic!("cannot parse {text:?}: {error}"),
    }
}
