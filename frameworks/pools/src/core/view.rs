//! The JSON of `GET /v1/pools`, and the explanations of `GET /v1/why`.

use allotment_framework_sdk::proto::pools::SCOPE;
use allotment_framework_sdk::runtime::{Explanation, Query};
use allotment_framework_sdk::security::{Caller, Object, Right};
use serde::{Deserialize, Serialize};

use super::PoolsCore;
use super::error::ProvisioningCallError;
use super::explain::counted;
use super::machine::{PoolMachine, PoolMachinePhase};
use super::pool::AgentPool;
use super::spec::PoolSpec;

/// One pool. Times are seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PoolView {
    /// Its name.
    pub name: String,
    /// Its definition. Only callers who may change it see the values of options and agent flags.
    pub spec: PoolSpec,
    /// `idle`, `running`, `growing`, `full`, `failing` or `removing`.
    pub state: String,
    /// One sentence about that state.
    pub summary: String,
    /// When a failing pool tries again.
    pub retry_at: Option<f64>,
    /// How many machines it has requested since it was added.
    pub requested: u64,
    /// Its machines, oldest first.
    pub machines: Vec<MachineView>,
    /// Its decision about each kind of waiting work that the caller may view.
    pub demand: Vec<DemandView>,
    /// Its latest actions, oldest first.
    pub events: Vec<PoolEvent>,
}

/// One machine.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MachineView {
    /// Its name.
    pub name: String,
    /// The provider's id.
    pub id: Option<String>,
    /// Its phase.
    pub state: PoolMachinePhase,
    /// When the phase began.
    pub since: f64,
    /// Why it is in that phase.
    pub reason: String,
    /// Its agent's id.
    pub agent: Option<String>,
    /// Its agent's host name.
    pub hostname: Option<String>,
    /// Its agent's tasks, with those whose results are not collected yet.
    pub tasks: u32,
}

/// A pool's decision about identical waiting tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DemandView {
    /// The framework's name.
    pub framework: String,
    /// The role of the tasks.
    pub role: String,
    /// The framework's name for them.
    pub key: String,
    /// The tasks that no agent has room for.
    pub needs: String,
    /// The pool's action, or its reason for taking none.
    pub decision: String,
}

/// One action of a pool.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PoolEvent {
    /// The time of the action.
    pub time: f64,
    /// The action and its reason.
    pub text: String,
}

impl PoolView {
    /// How many machines are in one of these phases.
    pub fn count(&self, phases: &[PoolMachinePhase]) -> usize {
        let machines = self.machines.iter();
        machines.filter(|it| phases.contains(&it.state)).count()
    }
}

/// Totals for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolsStats {
    /// Pools.
    pub pools: u64,
    /// Pools whose last start or listing failed.
    pub failing: u64,
    /// Machines whose agents have not registered.
    pub starting: u64,
    /// Machines with an agent.
    pub running: u64,
    /// Machines that are being stopped.
    pub stopping: u64,
    /// Machines that the current pools have requested.
    pub requested: u64,
    /// Machines that have failed since this process began to lead.
    pub failed: u64,
}

impl AgentPool {
    fn machine_view(&self, number: u64, machine: &PoolMachine) -> MachineView {
        let (agent, cause) = (machine.agent.as_ref(), &machine.record.cause);
        let reason = match (machine.phase(), agent, &machine.reason) {
            (PoolMachinePhase::Queued | PoolMachinePhase::Stopping, _, Some(reason))
                if !cause.contains(reason) =>
            {
                format!("{cause}; {reason}")
            }
            (PoolMachinePhase::Running | PoolMachinePhase::Retiring, Some(agent), _)
                if !agent.connected =>
            {
                "its agent is disconnected".to_owned()
            }
            (PoolMachinePhase::Running | PoolMachinePhase::Retiring, Some(agent), _)
                if agent.volumes > 0 =>
            {
                format!(
                    "it is kept for {}",
                    counted(agent.volumes, "persistent volume")
                )
            }
            (PoolMachinePhase::Retiring, Some(agent), _) if agent.tasks > 0 => {
                format!("{cause}; it waits for {}", counted(agent.tasks, "task"))
            }
            (PoolMachinePhase::Running, Some(agent), _) if agent.tasks == 0 => format!(
                "it has been idle for {:.0} of {} s",
                agent.idle_seconds,
                self.spec().idle_secs
            ),
            (PoolMachinePhase::Running, Some(agent), _) => {
                format!("it has {}", counted(agent.tasks, "task"))
            }
            _ => cause.clone(),
        };
        MachineView {
            name: self.machine_name(number),
            id: machine.record.id.as_ref().map(ToString::to_string),
            state: machine.phase(),
            since: machine.record.since_ms as f64 / 1000.0,
            reason,
            agent: agent.map(|agent| agent.id.clone()),
            hostname: agent.map(|agent| agent.hostname.clone()),
            tasks: agent.map_or(0, |agent| agent.tasks),
        }
    }

    /// The state, its summary, and the time of the next attempt.
    fn state(
        &self,
        master_error: Option<&ProvisioningCallError>,
    ) -> (&'static str, String, Option<f64>) {
        let (n_all, n_starting) = (
            self.count(|_| true),
            self.count(|it| it.phase() < PoolMachinePhase::Running),
        );
        let machines = counted(n_all, "machine");
        let (state, summary) = if let Some(error) = master_error {
            (
                "failing",
                format!("cannot read the demand from the master: {error}"),
            )
        } else if let Some(error) = &self
            .backoff
            .error
            .as_ref()
            .filter(|_| self.record.removal.is_none())
        {
            let summary = format!(
                "{} in a row: {error}",
                counted(self.backoff.n_failures, "failure")
            );
            return ("failing", summary, Some(self.backoff.until.as_secs_f64()));
        } else if let Some(error) = &self.listing.backoff.error {
            let summary = format!("cannot list its machines: {error}");
            return (
                "failing",
                summary,
                Some(self.listing.backoff.until.as_secs_f64()),
            );
        } else if self.record.removal.is_some() {
            ("removing", format!("it waits for {machines} to stop"))
        } else if n_starting > 0 {
            (
                "growing",
                format!("it is starting {}", counted(n_starting, "agent")),
            )
        } else if n_all >= self.spec().max {
            (
                "full",
                format!("it is at its maximum of {}", counted(n_all, "agent")),
            )
        } else if n_all > 0 {
            (
                "running",
                format!("it has {machines}, and no waiting task needs more from it"),
            )
        } else {
            (
                "idle",
                "it has no machines, and no waiting task needs one from it".to_owned(),
            )
        };
        (state, summary, None)
    }
}

impl PoolsCore {
    /// The pools, or the one with this name, as far as the caller may see them.
    pub fn views(&self, name: Option<&str>, caller: &Caller) -> Vec<PoolView> {
        let pools = self.pools.values();
        let selected = pools.filter(|pool| name.is_none_or(|name| name == pool.name));
        selected.map(|pool| self.view(pool, caller)).collect()
    }

    fn view(&self, pool: &AgentPool, caller: &Caller) -> PoolView {
        let (state, summary, retry_at) = pool.state(self.master_error.as_ref());
        let is_admin = caller.can(Right::Administer, Object::App(SCOPE));
        let mut spec = pool.spec().clone();
        if !is_admin {
            let values = spec.options.values_mut().chain(&mut spec.agent_flags);
            values.for_each(|value| "(hidden)".clone_into(value));
        }
        let sees = |it: &&DemandView| is_admin || caller.can(Right::View, Object::Role(&it.role));
        let machines = pool.machines.iter();
        PoolView {
            name: pool.name.clone(),
            spec,
            state: state.to_owned(),
            summary,
            retry_at,
            requested: pool.record.n_requested,
            machines: machines
                .map(|(number, it)| pool.machine_view(*number, it))
                .collect(),
            demand: pool.demand.iter().filter(sees).cloned().collect(),
            events: pool.events.iter().cloned().collect(),
        }
    }

    /// A pool or a machine by name, or else the failing pools.
    pub(super) fn explanations(&self, query: &Query) -> Vec<Explanation> {
        let views = self.views(None, &query.caller);
        let Some(subject) = &query.subject else {
            let failing = views.iter().filter(|view| view.state == "failing");
            return failing.map(explain_pool).collect();
        };
        let pools = views.iter().filter(|view| view.name == *subject);
        let machines = views.iter().flat_map(|view| &view.machines);
        let machines = machines
            .filter(|it| it.name == *subject)
            .map(|it| Explanation {
                since: Some(it.since),
                ..Explanation::new("machine", &it.name, it.state.as_str(), &it.reason)
            });
        pools.map(explain_pool).chain(machines).collect()
    }

    /// The totals of all pools.
    pub fn stats(&self) -> PoolsStats {
        let mut stats = PoolsStats::default();
        for pool in self.pools.values() {
            stats.pools += 1;
            stats.failing += u64::from(pool.state(self.master_error.as_ref()).0 == "failing");
            stats.requested += pool.record.n_requested;
            stats.failed += pool.n_failed;
            for machine in pool.machines.values() {
                match machine.phase() {
                    PoolMachinePhase::Requested
                    | PoolMachinePhase::Queued
                    | PoolMachinePhase::Booting => stats.starting += 1,
                    PoolMachinePhase::Running | PoolMachinePhase::Retiring => stats.running += 1,
                    PoolMachinePhase::Stopping => stats.stopping += 1,
                }
            }
        }
        stats
    }
}

fn explain_pool(view: &PoolView) -> Explanation {
    let demand = view.demand.iter().map(|it| {
        format!(
            "{} of {} in role {}: {}",
            it.needs, it.framework, it.role, it.decision
        )
    });
    let next = format!(
        "see its machines and latest actions with `allot pool show {}`",
        view.name
    );
    let lines = [view.summary.clone()]
        .into_iter()
        .chain(demand)
        .chain([next.clone()]);
    Explanation {
        lines: lines.collect(),
        next,
        ..Explanation::new("pool", &view.name, &view.state, &view.summary)
    }
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{PoolEvent as Event, PoolsStats as Stats};
