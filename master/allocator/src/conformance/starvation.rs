//! Starvation checks: bounds the number of rounds that a client waits while resources are
//! available.

use std::collections::BTreeMap;
use std::time::Duration;

use allotment_types::{FrameworkId, Timestamp};

use super::fixtures;
use crate::{AgentSpec, Allocator, FrameworkSpec, Grant, Recovery, RoleSpec};

/// The maximum number of rounds, per client, before each client must get an offer.
///
/// Fair modules need one. A lottery among `n` clients misses a given one 32 × `n` times with
/// probability e^-32.
const ROUNDS_PER_CLIENT: u32 = 32;

/// The parameters of one starvation scenario.
#[derive(Debug, Clone, Copy)]
struct StarvationScenario {
    frameworks: u8,
    agents: u8,
    /// Whether all frameworks share one role; otherwise each has its own.
    one_role: bool,
    /// The filter duration of each decline.
    refuse_for: Duration,
}

/// Runs scenarios in which frameworks decline every offer, as idle frameworks do. Each must still
/// get offers, and a framework that keeps its offers must get all agents.
pub(super) fn check_no_starvation(make: &impl Fn() -> Box<dyn Allocator>) -> Result<(), String> {
    for frameworks in [2, 7] {
        for one_role in [true, false] {
            for refuse_for in [Duration::ZERO, Duration::from_secs(5)] {
                let scenario = StarvationScenario {
                    frameworks,
                    agents: 2,
                    one_role,
                    refuse_for,
                };
                check_all_get_offers(&mut *make(), scenario)?;
                check_accepting_framework_gets_all(&mut *make(), scenario)?;
            }
        }
    }
    Ok(())
}

fn set_up(module: &mut dyn Allocator, scenario: StarvationScenario) -> Vec<FrameworkId> {
    for n in 0..scenario.agents {
        let spec = AgentSpec {
            total: fixtures::resources("cpus:4; mem:4096"),
            ..AgentSpec::default()
        };
        module.add_agent(&fixtures::agent_id(n), spec);
    }
    let ids: Vec<FrameworkId> = (0..scenario.frameworks)
        .map(fixtures::framework_id)
        .collect();
    for (n, id) in ids.iter().enumerate() {
        let role = if scenario.one_role {
            fixtures::role("*")
        } else {
            fixtures::role(&format!("r{n}"))
        };
        let spec = FrameworkSpec {
            roles: [(role, RoleSpec::default())].into(),
            ..FrameworkSpec::default()
        };
        module.add_framework(id, spec);
    }
    ids
}

/// Runs one round in which every framework but `keeper` declines. Returns the frameworks that got
/// offers.
fn round(
    module: &mut dyn Allocator,
    now: Timestamp,
    scenario: StarvationScenario,
    keeper: Option<&FrameworkId>,
) -> Vec<FrameworkId> {
    let granted = module.allocate(now).allocations;
    for x in &granted {
        if Some(&x.framework) == keeper {
            continue;
        }
        let grant = Grant {
            framework: x.framework.clone(),
            role: x.role.clone(),
            resources: x.resources.clone(),
        };
        let recovery = Recovery::Declined {
            refuse_for: scenario.refuse_for,
            used_some: false,
        };
        module.recover(now, &x.agent, &grant, recovery);
    }
    granted.into_iter().map(|x| x.framework).collect()
}

fn check_all_get_offers(
    module: &mut dyn Allocator,
    scenario: StarvationScenario,
) -> Result<(), String> {
    let ids = set_up(module, scenario);
    let rounds_max = ROUNDS_PER_CLIENT * u32::from(scenario.frameworks);
    let mut last: BTreeMap<FrameworkId, u32> = ids.into_iter().map(|id| (id, 0)).collect();
    for n in 1..=3 * rounds_max {
        for framework in round(module, Timestamp::from_secs(n.into()), scenario, None) {
            last.insert(framework, n);
        }
        if let Some((framework, since)) = last.iter().find(|(_, since)| n - **since > rounds_max) {
            return Err(format!(
                "framework {framework} was offered nothing from round {since} to round {n}, \
                 though all offers were declined: {scenario:?}"
            ));
        }
    }
    Ok(())
}

fn check_accepting_framework_gets_all(
    module: &mut dyn Allocator,
    scenario: StarvationScenario,
) -> Result<(), String> {
    let ids = set_up(module, scenario);
    let accepting = ids.last();
    let rounds_max =
        ROUNDS_PER_CLIENT * u32::from(scenario.frameworks) * u32::from(scenario.agents);
    let mut n_received = 0;
    for n in 1..=rounds_max {
        let offered = round(module, Timestamp::from_secs(n.into()), scenario, accepting);
        n_received += offered.iter().filter(|id| Some(*id) == accepting).count();
        if n_received >= usize::from(scenario.agents) {
            return Ok(());
        }
    }
    Err(format!(
        "a framework that keeps its offers got {n_received} of {} agents in {rounds_max} rounds, although no \
         other framework wants them: {scenario:?}",
        scenario.agents
    ))
}
