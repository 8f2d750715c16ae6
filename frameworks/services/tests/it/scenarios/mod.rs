//! Scenarios for apps, over the pure core and the test cluster, with one file per topic.

mod attention;
mod auto_rollback;
mod away;
mod canaries;
mod data;
mod deployments;
mod drain;
mod exposed_ports;
mod failures;
mod groups;
mod habits;
mod host_access;
mod import_defaults;
mod maintenance;
mod network;
mod placement;
mod pods;
mod policies;
mod predictions;
mod readiness;
mod roles;
mod rollbacks;
mod size;
mod spread;
mod superseded;
mod templates;
mod versions;
mod volume_edits;
mod withdrawal;

use std::time::Duration;

use crate::common::{AGENT, ServicesScenario};

const WEB: &str = r#"{"id":"/web","cmd":"serve","cpus":0.5,"mem":64,"instances":3}"#;

fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

fn web() -> ServicesScenario {
    let mut w = ServicesScenario::new()
        .agent("a1", AGENT)
        .agent("a2", AGENT);
    assert_eq!(w.post(WEB).status, 201);
    w.settle();
    w
}

/// Three agents and a running app, with the default shutdown delay of 5 s.
fn serving(app: &str) -> ServicesScenario {
    let w = ServicesScenario::with_delay(&allotment_services::ServicesConfig::default());
    let mut w = w.agent("a1", AGENT).agent("a2", AGENT).agent("a3", AGENT);
    let answer = w.post(app);
    assert_eq!(answer.status, 201, "{answer:?}");
    w.settle();
    w
}
