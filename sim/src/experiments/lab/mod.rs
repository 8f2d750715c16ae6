//! What-if experiments with the real master and the real allocation module, on virtual time.
//!
//! A scenario file ([`LabScenario`]) describes machines, roles, frameworks and their load. [`run`]
//! simulates it without faults and reports utilisation, waiting times and fairness ([`LabReport`]).
//! Agents are minimal protocol models, and their tasks are only durations.
//!
//! Faults (see [`crate::run_seed`]), images, disks and networks are not modelled. A launched task
//! runs for its sampled duration and holds exactly what it requested.

mod amount;
mod file;
#[cfg(test)]
mod large_job;
mod measure;
mod parts;
mod plot;
mod report;
mod starvation;
mod table;
mod tenant;
mod workload;

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_allocator::Quota;
use allotment_types::{Role, Timestamp};

use crate::actors::framework::FrameworkActor;
use crate::error::SimulationError;
use crate::faults::injected_bug::InjectedBug;
use crate::module::{AllocatorSetup, RoleSetting, amounts};
use crate::trace::TraceDepth;
use crate::world::{FAILOVER_TIMEOUT, FrameworkSlot, SimWorld, WorldSetup};

pub use amount::{Distribution, ScenarioDuration, ScenarioNumber};
pub use file::{
    FrameworkGroup, LabScenario, OfferPolicy, RoleSettings, ScenarioAgentGroup, ScenarioError,
};
pub use parts::{SizeReport, compare_with_partitions, compare_with_parts};
pub use report::{
    ClusterSample, Fairness, GroupReport, LabReport, Percentiles, ResourceReport,
    ScenarioRoleReport,
};
pub(crate) use tenant::ScenarioTenant;
pub use workload::{Preset, TracedJob};

use measure::ExperimentStats;
use starvation::StarvationTracker;
use workload::ScenarioWorkload;

/// The progress of an experiment.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ScenarioProgress {
    /// The virtual time.
    pub now: Timestamp,
    /// When jobs stop arriving.
    pub time: Duration,
}

/// Runs a scenario. The same seed gives the same report. The callback receives periodic progress.
///
/// # Errors
/// Fails with a message if the allocation module is unknown or lacks a required feature, or if the
/// simulated cluster violated an invariant, which would be a bug.
pub fn run(
    scenario: &LabScenario,
    seed: u64,
    on_progress: impl FnMut(ScenarioProgress),
) -> Result<LabReport, SimulationError> {
    let (world, measure, starved) = run_to_end(scenario, seed, on_progress)?;
    Ok(measure.report(seed, &world, &starved))
}

/// Runs the text of a scenario file with the named traces, and returns the [`LabReport`] as JSON.
///
/// # Errors
/// Those of [`LabScenario::parse`] and [`run`].
pub fn run_in_memory(
    scenario: &str,
    traces: &BTreeMap<String, String>,
    allocator_config: &serde_json::Value,
) -> Result<serde_json::Value, Box<dyn std::error::Error>> {
    let trace = |name: &str| {
        traces
            .get(name)
            .cloned()
            .ok_or_else(|| "no such trace".to_owned())
    };
    let mut scenario = LabScenario::parse(scenario, trace)?;
    scenario.allocator_config = allocator_config.clone();
    Ok(serde_json::to_value(run(
        &scenario,
        scenario.seed,
        |_| {},
    )?)?)
}

/// Runs a scenario to its end.
fn run_to_end(
    scenario: &LabScenario,
    seed: u64,
    mut on_progress: impl FnMut(ScenarioProgress),
) -> Result<(SimWorld, ExperimentStats<'_>, StarvationTracker), SimulationError> {
    let module = module(scenario)?;
    let end = Timestamp::ZERO + scenario.time.0;
    let mut slots = Vec::new();
    let mut groups = Vec::new();
    for (g, group) in scenario.frameworks.iter().enumerate() {
        let role = Role::parse(group.role())?;
        for number in group.first..group.first + group.count {
            let name = format!("{}-{number}", group.name);
            let load =
                ScenarioWorkload::new(group, workload::stream(seed, &group.name, number), end);
            let tenant = ScenarioTenant::new(name.clone(), group, load);
            groups.push(g);
            slots.push(FrameworkSlot {
                name,
                role: role.clone(),
                suppressed: tenant.starts_suppressed(),
                failover_timeout: FAILOVER_TIMEOUT,
                absent: false,
                actor: FrameworkActor::Tenant(Box::new(tenant)),
            });
        }
    }
    let machines = scenario
        .agents
        .iter()
        .flat_map(|group| std::iter::repeat_n(group.resources.clone(), group.count));
    let mut world = SimWorld::new(WorldSetup {
        masters: 1,
        election_timeout: Duration::from_secs(12),
        seed,
        machines: machines.collect(),
        frameworks: slots,
        module,
        offer_timeout: scenario.offer_timeout.map(|span| span.0),
        delay: (Duration::from_micros(200), Duration::from_millis(2)),
        trace: TraceDepth::None,
        bug: InjectedBug::None,
        checked: false,
        real_agents: false,
    })?;
    let mut measure = ExperimentStats::new(scenario, groups);
    let mut starved = StarvationTracker::default();
    let drain_timeout = scenario.patience.map_or(scenario.time.0 * 2, |span| span.0);
    let mut at = Timestamp::ZERO;
    loop {
        at = at + scenario.sample();
        if let Some(step) = scenario.starvation_sample {
            let mut sample_at = world.now() + step.0;
            while sample_at < at {
                world.run_until(sample_at)?;
                starved.sample(&world);
                sample_at = sample_at + step.0;
            }
        }
        world.run_until(at)?;
        measure.sample(&world);
        on_progress(ScenarioProgress {
            now: at,
            time: scenario.time.0,
        });
        let is_finished = at >= end && world.tenants().all(ScenarioTenant::is_done);
        if is_finished || at >= end + drain_timeout {
            return Ok((world, measure, starved));
        }
    }
}

fn module(scenario: &LabScenario) -> Result<AllocatorSetup, SimulationError> {
    let mut roles = Vec::new();
    for settings in &scenario.roles {
        roles.push(RoleSetting {
            role: Role::parse(&settings.name)?,
            weight_thousandths: thousandths(settings.weight),
            quota: Quota {
                guarantees: amounts(settings.guarantee.as_ref()),
                limits: amounts(settings.limit.as_ref()),
            },
        });
    }
    let module = AllocatorSetup::new(
        &scenario.allocator,
        &scenario.allocator_config,
        roles.clone(),
    )?;
    let built = module.build();
    for setting in roles {
        if built.quota(&setting.role) != setting.quota {
            return Err(SimulationError::QuotasNotEnforced {
                module: scenario.allocator.clone(),
                role: setting.role,
            });
        }
    }
    Ok(module)
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the file allows 0.001 to 1000000"
)]
fn thousandths(weight: f64) -> u64 {
    (weight * 1000.0).round() as u64
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    ClusterSample as Moment, OfferPolicy as Policy, ScenarioAgentGroup as AgentGroup,
    ScenarioDuration as Span, ScenarioNumber as Number, ScenarioProgress as Progress,
    ScenarioRoleReport as RoleReport,
};
