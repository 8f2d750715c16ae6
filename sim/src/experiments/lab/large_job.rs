//! Tests, through the whole master, that a large batch job gets an agent to itself among other
//! frameworks' small tasks.

use std::time::Duration;

use allotment_types::Timestamp;
use serde_json::{Value, json};

use super::file::LabScenario;
use super::tenant::ScenarioTenant;
use super::workload;
use super::workload::ScenarioWorkload;
use crate::actors::batch::BatchActor;
use crate::actors::framework::FrameworkActor;
use crate::faults::injected_bug::InjectedBug;
use crate::module::AllocatorSetup;
use crate::trace::TraceDepth;
use crate::world::{FrameworkSlot, SimWorld, WorldSetup};

/// Demand that exceeds the capacity, in tasks of one core and one minute.
const CROWD: &str = r#"
time = "1h"
[[agents]]
count = 4
resources = "cpus:8;mem:32768"
[[frameworks]]
name = "crowd"
task = "cpus:1;mem:1024"
arrivals = { fixed = "1m" }
tasks = { fixed = 33 }
duration = { exponential = "1m" }
"#;

/// The number of jobs launched by `after`, when an eight-core job is submitted at five minutes.
fn jobs_launched(after: Duration, settings: &Value) -> u64 {
    let scenario = LabScenario::parse(CROWD, |_| Err("no file".to_owned()));
    let scenario = scenario.expect("it is a scenario");
    let group = &scenario.frameworks[0];
    let end = Timestamp::ZERO + scenario.time.0;
    let load = ScenarioWorkload::new(group, workload::stream(1, "crowd", 1), end);
    let crowd = ScenarioTenant::new("crowd".to_owned(), group, load);
    let batch = BatchActor::with_one_job(1, Timestamp::from_secs(300), 8000);
    let slots = [
        ("crowd", FrameworkActor::Tenant(Box::new(crowd))),
        ("batch", FrameworkActor::Batch(Box::new(batch))),
    ];
    let slots =
        slots.map(|(name, actor)| FrameworkSlot::own_role(name, actor).expect("it is a role"));
    let agents = &scenario.agents[0];
    let mut world = SimWorld::new(WorldSetup {
        seed: 1,
        masters: 1,
        election_timeout: Duration::from_secs(12),
        machines: vec![agents.resources.clone(); agents.count],
        frameworks: slots.into(),
        module: AllocatorSetup::new("drf", settings, Vec::new()).expect("it is a module"),
        offer_timeout: None,
        delay: (Duration::from_micros(200), Duration::from_millis(2)),
        trace: TraceDepth::None,
        bug: InjectedBug::None,
        checked: true,
        real_agents: false,
    })
    .expect("it is a world");
    world
        .run_until(Timestamp::ZERO + after)
        .expect("no invariant is broken");
    world.batch_jobs_launched()
}

#[test]
fn a_job_that_needs_a_whole_agent_gets_a_hole_among_small_tasks() {
    let ten_minutes_later = Duration::from_secs(900);
    assert_eq!(jobs_launched(ten_minutes_later, &Value::Null), 1);
    // Without holes, the job waits for all of an agent's tasks to end at once.
    let no_holes = json!({ "holes_per_role": 0 });
    assert_eq!(jobs_launched(ten_minutes_later, &no_holes), 0);
}
