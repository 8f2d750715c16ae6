//! Tests whether any framework is worse off on a shared cluster than on its own static partition.
//!
//! Each framework of a scenario runs alone on its partition of the machines, with the same jobs.
//! The result is compared with running beside the others on all machines (Mesos, NSDI 2011, section
//! 6.1).

use super::tenant::TenantJobTimes;
use super::{LabScenario, ScenarioTenant, run_to_end};
use crate::error::SimulationError;

/// The paper's job size classes, by maximum number of tasks.
const SIZES: [usize; 6] = [2, 20, 150, 300, 500, usize::MAX];

/// The results for one job size class.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SizeReport {
    /// The maximum number of tasks in the class.
    pub tasks_max: usize,
    /// The number of jobs across all frameworks.
    pub jobs: usize,
    /// The mean time from submission to completion on a dedicated partition, in seconds.
    pub alone: f64,
    /// The same mean on the shared cluster.
    pub shared: f64,
}

/// Runs a scenario with a single group of several frameworks, once shared and once in equal
/// partitions. Unfinished jobs are excluded from both.
///
/// # Errors
/// Fails with a message if the machines cannot be divided evenly, or if the simulation fails.
pub fn compare_with_partitions(
    scenario: &LabScenario,
    seed: u64,
) -> Result<Vec<SizeReport>, SimulationError> {
    let [group] = scenario.frameworks.as_slice() else {
        return Err(SimulationError::NotOneGroup);
    };
    let parts = group.count.max(1);
    if scenario
        .agents
        .iter()
        .any(|agents| agents.count % parts != 0)
    {
        return Err(SimulationError::IndivisibleMachines { parts });
    }
    let (world, _, _) = run_to_end(scenario, seed, |_| {})?;
    let shared: Vec<Vec<TenantJobTimes>> = world.tenants().map(|t| t.jobs().to_vec()).collect();
    let mut alone = Vec::new();
    for part in 0..parts {
        let mut partition = scenario.clone();
        for agents in &mut partition.agents {
            agents.count /= parts;
        }
        for group in &mut partition.frameworks {
            group.count = 1;
            group.first = part + 1;
        }
        let (world, _, _) = run_to_end(&partition, seed, |_| {})?;
        alone.extend(
            world
                .tenants()
                .map(ScenarioTenant::jobs)
                .map(<[TenantJobTimes]>::to_vec),
        );
    }
    let pairs: Vec<(usize, f64, f64)> = alone
        .iter()
        .flatten()
        .zip(shared.iter().flatten())
        .filter_map(|(alone, shared)| {
            let secs = |job: &TenantJobTimes| Some(job.done?.since(job.submitted).as_secs_f64());
            Some((alone.tasks, secs(alone)?, secs(shared)?))
        })
        .collect();
    let mut tasks_min = 0;
    let mut reports = Vec::new();
    for tasks_max in SIZES {
        let of_size = pairs
            .iter()
            .filter(|(tasks, _, _)| (tasks_min..=tasks_max).contains(tasks));
        let (jobs, alone, shared) = of_size.fold((0_usize, 0.0, 0.0), |sum, (_, alone, shared)| {
            (sum.0 + 1, sum.1 + alone, sum.2 + shared)
        });
        let n = u32::try_from(jobs).map_or(1.0, f64::from).max(1.0);
        reports.push(SizeReport {
            tasks_max,
            jobs,
            alone: alone / n,
            shared: shared / n,
        });
        tasks_min = tasks_max.saturating_add(1);
    }
    Ok(reports)
}

/// [`compare_with_partitions`] as release 0.1.0 has it.
#[doc(hidden)]
pub fn compare_with_parts(scenario: &LabScenario, seed: u64) -> Result<Vec<SizeReport>, String> {
    compare_with_partitions(scenario, seed).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_is_no_worse_than_partitioning() {
        let scenario = r#"
            time = "10m"
            [[agents]]
            count = 8
            resources = "cpus:8;mem:32768"
            [[frameworks]]
            name = "f"
            count = 4
            task = "cpus:1;mem:1024"
            arrivals = { exponential = "20s" }
            tasks = { exponential = 10 }
            duration = { exponential = "20s" }
        "#;
        let scenario = LabScenario::parse(scenario, |_| Err("no file".to_owned()));
        let scenario = scenario.expect("it is a scenario");
        let reports = compare_with_partitions(&scenario, 1).expect("it can be divided");
        let (jobs, alone, shared) = reports.iter().fold((0, 0.0, 0.0), |sum, report| {
            let n = u32::try_from(report.jobs).map_or(0.0, f64::from);
            (
                sum.0 + report.jobs,
                sum.1 + report.alone * n,
                sum.2 + report.shared * n,
            )
        });
        assert!(jobs > 80, "{reports:?}");
        assert!(shared < alone, "{reports:?}");
    }
}
