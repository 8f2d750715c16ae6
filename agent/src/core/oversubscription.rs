//! Oversubscription: offers allocated but unused CPU as revocable `cpus`, and evicts revocable
//! tasks that stay starved.
//!
//! The edge samples containers, `estimator` evaluates the samples, and this module acts on the
//! result. Returning the CPU to its owner is left to the kernel (isolator `cgroups/cpu`).

mod estimator;

use std::collections::BTreeSet;
use std::time::Duration;

use allotment_containerizer::spec::confinement::requests_revocable_cpus;
pub use allotment_containerizer::spec::{CpuSample, CpuTarget};
use allotment_proto::internal::allot;
use allotment_proto::mesos;
use allotment_proto::mesos::task_status::Reason;
use allotment_types::{Fixed, Resources, TaskId, Timestamp};

use super::executor::AgentExecutorKind;
use super::launch::LaunchRejection;
use super::task::TaskKillReason;
use super::{AgentCore, AgentCoreSettings, AgentEffect, AgentStep, ContainerId, send};
pub(super) use estimator::OversubscriptionEstimator;

/// The status message of an evicted task.
pub(super) const EVICTED: &str = "Evicted because its revocable cpus are no longer available; run it again, or use ordinary cpus";

/// Settings of an agent that oversubscribes its CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Oversubscription {
    /// How long a revocable task may be starved before it is evicted.
    pub evict_after: Duration,
}

impl Default for Oversubscription {
    fn default() -> Self {
        // Long enough to outlast an owner's burst without losing work.
        let evict_after = Duration::from_secs(30);
        Self { evict_after }
    }
}

impl AgentCoreSettings {
    /// The most that tasks may hold. Revocable cores are admitted up to the largest possible
    /// estimate, so that a launch does not fail when it crosses a smaller estimate in flight.
    pub(super) fn capacity(&self) -> Resources {
        let cpus = self
            .oversubscription
            .map_or(Fixed::ZERO, |_| self.resources.cpus());
        self.resources.plus(&Resources::from_revocable_cpus(cpus))
    }
}

/// Rejects a mix of revocable and ordinary cpus in a custom executor and its task. They share one
/// container, and so one CPU priority.
pub(super) fn check_same_priority(
    executor: &mesos::ExecutorInfo,
    task: &TaskId,
    resources: &Resources,
) -> Result<(), LaunchRejection> {
    let revocable = requests_revocable_cpus(&executor.resources);
    if resources.cpus().is_zero() || resources.has_revocable_cpus() == revocable {
        return Ok(());
    }
    Err(LaunchRejection::invalid(format!(
        "task {task} and executor {} share a container, but only one of them has revocable cpus; \
         give revocable cpus to both or to neither",
        executor.executor_id.value
    )))
}

impl AgentCore {
    /// The containers to measure for the next [`super::AgentInput::CpuSampled`].
    pub fn cpu_targets(&self) -> Vec<CpuTarget> {
        let tasks = self.tasks.values().filter(|task| task.is_running());
        let tasks =
            tasks.filter_map(|task| Some((task.container(), task.pid()?, task.resources())));
        let executors = self.executors.values().filter_map(|e| match &e.kind {
            AgentExecutorKind::Custom(custom) => {
                Some((&e.container, custom.pid()?, &custom.container_resources))
            }
            AgentExecutorKind::Default => None,
        });
        tasks
            .chain(executors)
            .filter(|(_, init, _)| *init > 0)
            .map(|(container, init, resources)| CpuTarget {
                container: container.clone(),
                init,
                cpus: resources.cpus(),
                revocable: resources.has_revocable_cpus(),
            })
            .collect()
    }

    /// The cores that revocable tasks may hold in total.
    pub(super) fn revocable_estimate(&self) -> Fixed {
        self.estimator
            .as_ref()
            .map_or(Fixed::ZERO, OversubscriptionEstimator::estimate)
    }

    /// The revocable cores that tasks and executors hold.
    pub(super) fn revocable_held(&self) -> Fixed {
        self.settings.capacity().minus(&self.free).revocable_cpus()
    }

    pub(super) fn on_cpu_sampled(
        &mut self,
        now: Timestamp,
        at: Timestamp,
        samples: Vec<CpuSample>,
        step: &mut AgentStep,
    ) {
        let before = self.revocable_estimate();
        let victim = self.estimator.as_mut().and_then(|e| e.observe(at, samples));
        if self.revocable_estimate() != before {
            self.send_estimate(step);
        }
        if let Some(container) = victim {
            self.evict(now, &container, "it stayed starved of CPU", step);
        }
    }

    /// Resends a nonzero estimate, because the master assumes zero after each registration.
    pub(super) fn repeat_estimate(&self, step: &mut AgentStep) {
        if !self.revocable_estimate().is_zero() {
            self.send_estimate(step);
        }
    }

    fn send_estimate(&self, step: &mut AgentStep) {
        if let Some(session) = self.session.registered_session() {
            let cpus_milli = self.revocable_estimate().thousandths();
            let estimate = allot::RevocableEstimate { cpus_milli };
            send(
                step,
                session,
                allot::agent_message::Message::RevocableEstimate(estimate),
            );
        }
    }

    /// Evicts all revocable containers, unless their cores fit into `allowed`.
    pub(super) fn evict_unless_within(
        &mut self,
        now: Timestamp,
        allowed: Fixed,
        cause: &str,
        step: &mut AgentStep,
    ) {
        let tasks = self.tasks.values().filter(|task| !task.is_ended());
        let tasks = tasks.map(|task| (task.container(), task.resources()));
        let executors = self
            .executors
            .values()
            .map(|e| (&e.container, &e.resources));
        let mut held = Fixed::ZERO;
        let mut containers = BTreeSet::new();
        for (container, resources) in tasks.chain(executors) {
            if resources.has_revocable_cpus() {
                held = held.saturating_add(resources.revocable_cpus());
                containers.insert(container.clone());
            }
        }
        if held > allowed {
            for container in &containers {
                self.evict(now, container, cause, step);
            }
        }
    }

    fn evict(
        &mut self,
        now: Timestamp,
        container: &ContainerId,
        cause: &str,
        step: &mut AgentStep,
    ) {
        let warn = |subject| AgentEffect::Warn(format!("evicting revocable {subject}: {cause}"));
        if let Some(key) = self.containers.get(container).cloned() {
            step.then.push(warn(format!("task {}", key.1)));
            self.kill_each(now, &[key], TaskKillReason::Evicted, step);
        } else if let Some(key) = self.executor_containers.get(container).cloned() {
            step.then.push(warn(format!("executor {}", key.1)));
            let reason = (Reason::ContainerPreempted, EVICTED.to_owned());
            self.shut_down_executor(now, &key, Some(reason), step);
        }
    }
}
