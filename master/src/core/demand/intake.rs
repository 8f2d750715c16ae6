//! How statements, launches and lost connections change the recorded demand.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use allotment_allocator::{Allocator, Amounts, PendingTasks};
use allotment_proto::plan::{PlanVersion, RoleDemand, V1_ENTRIES_MAX};
use allotment_proto::policy::KEY_LEN_MAX;
use allotment_types::{AgentId, FrameworkId, Role, Timestamp};

use super::DemandStatementError;
use super::minimum::smallest_task;
use super::statement::{ENTRIES_MAX, WaitingUnits};
use super::{ClusterDemand, DemandEntry, DemandHold, HoldStage, LARGE_CLUSTER, StatedEntries};
use crate::internal::core::offers::OfferTracker;
use crate::internal::core::tables::ClusterTables;
use crate::internal::core::text::truncated;
use crate::internal::core::views::rows::CpuMemSize;

/// The most disruption budgets of one framework.
const BUDGETS_MAX: usize = 100_000;

/// How long after a service's first launch its other replicas wait for agents of their own.
const SPREAD_PATIENCE: Duration = Duration::from_secs(30);

/// A statement that passed validation.
#[derive(Debug)]
pub(in crate::internal::core) struct ValidStatement {
    role: Role,
    waiting: Vec<WaitingUnits>,
    wire: RoleDemand,
    version: PlanVersion,
}

impl ValidStatement {
    pub(in crate::internal::core) const fn role(&self) -> &Role {
        &self.role
    }

    /// Names the team of the entries with fractions of GPUs.
    pub(in crate::internal::core) fn set_gpu_team(&mut self, team_of: impl Fn(&Role) -> Arc<str>) {
        let mut team = None;
        for entry in self.waiting.iter_mut().filter(|it| it.has_gpu_fraction()) {
            entry.team = Arc::clone(team.get_or_insert_with(|| team_of(&self.role)));
        }
    }

    /// The sizes of the waiting tasks.
    pub(in crate::internal::core) fn sizes(&self) -> impl Iterator<Item = CpuMemSize> {
        let shapes = self.waiting.iter().flat_map(|entry| &entry.shapes);
        shapes.map(|shape| CpuMemSize::of(&shape.resources))
    }
}

impl ClusterDemand {
    /// Replaces the demand of a framework in one role. The caller must request a round.
    pub(in crate::internal::core) fn apply_statement(
        &mut self,
        cluster: ClusterTables<'_>,
        allocator: &mut dyn Allocator,
        id: &FrameworkId,
        statement: ValidStatement,
    ) {
        let ValidStatement {
            role,
            waiting,
            wire: statement,
            version,
        } = statement;

        let framework_demand = self.frameworks.entry(id.clone()).or_default();
        framework_demand.receives_plans = true;
        framework_demand.version = version;
        framework_demand.protect_unlabelled = statement.protect_unlabelled;
        if let Some(entry) = waiting.iter().find(|entry| entry.has_gpu_fraction()) {
            (framework_demand.gpu_teams).insert(role.clone(), Arc::clone(&entry.team));
        }
        if statement.watch_agents && framework_demand.unreported_agents.is_none() {
            let mut agents = self.catalog.watch();
            agents.extend(self.pools.models.keys().cloned());
            framework_demand.unreported_agents = Some(agents);
        }
        if waiting.is_empty() && !statement.keep_offers {
            framework_demand.idle_roles.insert(role.clone());
            let nothing = allotment_allocator::Demand {
                bundle: Amounts::new(),
                count: 0,
                hole: false,
            };
            allocator.set_demand(id, &role, Some(nothing));
        } else if framework_demand.idle_roles.remove(&role) {
            allocator.set_demand(id, &role, None);
        }
        let is_screened = cluster.agents.len() > LARGE_CLUSTER && !statement.keep_offers;
        let smallest = is_screened.then(|| smallest_task(&waiting)).flatten();
        allocator.set_smallest_task(id, &role, smallest);
        for name in &statement.removed_budgets {
            framework_demand.budgets.remove(name);
        }
        framework_demand.budgets.extend(statement.budgets);

        if allocator.plan_settings().is_some() {
            // The planner reserves for this role, so the module must not.
            allocator.set_pending(id, &role, Some(Vec::new()));
        }
        let (non_borrowers, client) = (
            &mut self.restrictions.non_borrowers,
            (id.clone(), role.clone()),
        );
        if waiting.iter().any(|entry| entry.protected) {
            non_borrowers.insert(client);
        } else {
            non_borrowers.remove(&client);
        }
        self.set_entries(cluster, id, role, waiting);
    }

    /// Validates a statement without changing anything.
    pub(in crate::internal::core) fn validate_statement(
        &self,
        cluster: ClusterTables<'_>,
        allocator: &dyn Allocator,
        id: &FrameworkId,
        (statement, version): (RoleDemand, PlanVersion),
    ) -> Result<ValidStatement, DemandStatementError> {
        let role = Role::parse(&statement.role)?;
        if !cluster
            .frameworks
            .get(id)
            .is_some_and(|framework| framework.roles.contains(&role))
        {
            return Err(DemandStatementError::ForeignRole { role });
        }
        let limit = if version == PlanVersion::V1 {
            V1_ENTRIES_MAX
        } else {
            ENTRIES_MAX as usize
        };
        if statement.entries.len() > limit {
            return Err(DemandStatementError::TooManyEntries {
                role,
                count: statement.entries.len(),
                limit,
            });
        }
        let framework_demand = self.frameworks.get(id);
        let n_budgets = framework_demand
            .map_or(0, |framework_demand| framework_demand.budgets.len())
            + statement.budgets.len();
        if n_budgets > BUDGETS_MAX
            || statement
                .budgets
                .keys()
                .any(|name| name.len() > KEY_LEN_MAX)
        {
            return Err(DemandStatementError::BudgetLimit {
                count: n_budgets,
                limit: BUDGETS_MAX,
                name_limit: KEY_LEN_MAX,
            });
        }
        let previous =
            framework_demand.and_then(|framework_demand| framework_demand.roles.get(&role));
        let preemption_only = allocator.plan_settings().is_none();
        let (mut keys, mut waiting) = (BTreeSet::new(), Vec::new());
        for wire in &statement.entries {
            if !keys.insert(&wire.key) {
                return Err(DemandStatementError::DuplicateKey {
                    key: truncated(&wire.key),
                });
            }
            let previous = previous.and_then(|entries| Some(&entries.get(&wire.key)?.waiting));
            waiting.push(WaitingUnits {
                preemption_only,
                ..WaitingUnits::from_wire(cluster.now, wire, &waiting, previous)?
            });
        }
        Ok(ValidStatement {
            role,
            waiting,
            wire: statement,
            version,
        })
    }

    /// Records a `Pending` or a `Demand`, for preemption.
    pub(in crate::internal::core) fn record_bundle_demand(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        role: &Role,
        tasks: &[PendingTasks],
        is_demand: bool,
    ) {
        let bundles = tasks
            .iter()
            .filter(|tasks| tasks.count > 0 && !tasks.bundle.is_empty());
        let mut waiting: Vec<WaitingUnits> = Vec::new();
        for entry in bundles.map(|tasks| WaitingUnits {
            is_demand,
            ..WaitingUnits::of_bundle(&tasks.bundle, tasks.count)
        }) {
            match waiting.iter_mut().find(|known| known.key == entry.key) {
                Some(known) => known.count = known.count.saturating_add(entry.count),
                None => waiting.push(entry),
            }
        }
        self.set_entries(cluster, id, role.clone(), waiting);
    }

    fn set_entries(
        &mut self,
        cluster: ClusterTables<'_>,
        id: &FrameworkId,
        role: Role,
        mut waiting: Vec<WaitingUnits>,
    ) {
        waiting.sort_by_key(|entry| Reverse(entry.priority));
        let framework_demand = self.frameworks.entry(id.clone()).or_default();
        if let Some(framework) = cluster
            .frameworks
            .get(id)
            .filter(|_| !framework_demand.roles.contains_key(&role))
        {
            framework_demand
                .roles
                .retain(|role, _| framework.roles.contains(role));
            framework_demand
                .idle_roles
                .retain(|role| framework.roles.contains(role));
        }
        let mut previous = framework_demand.roles.remove(&role).unwrap_or_default();
        let entries = waiting
            .into_iter()
            .map(|waiting| match previous.get_mut(&waiting.key) {
                Some(entry) => DemandEntry {
                    waiting,
                    ..std::mem::take(entry)
                },
                None => DemandEntry {
                    waiting,
                    since: cluster.now,
                    ..DemandEntry::default()
                },
            });
        let mut entries = StatedEntries::from_iter(entries);
        if !entries.in_order.is_empty() {
            entries.n_launches = previous.n_launches;
        }
        framework_demand.roles.insert(role, entries);
    }

    /// Drops the demand of a framework whose connection ended. Returns whether it had stated any,
    /// in which case a round is needed.
    pub(in crate::internal::core) fn forget_demand(
        &mut self,
        allocator: &mut dyn Allocator,
        id: &FrameworkId,
    ) -> bool {
        let Some(framework_demand) = self.frameworks.remove(id) else {
            return false;
        };
        for role in &framework_demand.idle_roles {
            allocator.set_demand(id, role, None);
        }
        self.restrictions
            .non_borrowers
            .retain(|(framework, _)| framework != id);
        self.holds.retain(|hold| hold.entry.framework != *id);
        true
    }

    /// Counts a launch against its entry at once. The framework's next statement follows the
    /// launch, and a plan in between would reserve or preempt for a task that already runs.
    pub(in crate::internal::core) fn count_launch(
        &mut self,
        now: Timestamp,
        offers: &OfferTracker,
        id: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        key: Option<&str>,
    ) {
        let framework_demand = self.frameworks.get_mut(id);
        let Some(entries) =
            framework_demand.and_then(|framework_demand| framework_demand.roles.get_mut(role))
        else {
            return;
        };
        entries.n_launches += 1;
        if let Some(entry) = key.and_then(|key| entries.get_mut(key)) {
            let waiting = &mut entry.waiting;
            for n in [
                &mut waiting.count,
                &mut waiting.ahead,
                &mut waiting.startable,
            ] {
                *n = n.saturating_sub(1);
            }
            if waiting.places.len() > 1 {
                waiting.places.pop_front();
            }
            (entry.since, entry.fits_since, entry.n_declines) = (now, None, 0);
            if entry.has_waited {
                entry.spreads_until.get_or_insert(now + SPREAD_PATIENCE);
            }
        }
        let is_offered = |hold: &DemandHold| matches!(hold.stage, HoldStage::Offered(_));
        let is_here = |hold: &DemandHold| hold.claims.iter().any(|claim| claim.agent == *agent);
        let is_unlabelled =
            key.is_none() && entries.iter().any(|entry| entry.waiting.preemption_only);
        let holds = self.holds.iter().enumerate().filter(|(_, hold)| {
            let matches_launch = match key {
                Some(key) => *hold.entry.key == *key && (is_offered(hold) || !hold.preempted),
                None => is_unlabelled && is_offered(hold) && is_here(hold),
            };
            matches_launch && hold.entry.framework == *id && hold.entry.role == *role
        });
        let is_accepted = |hold: &DemandHold| {
            hold.offers()
                .iter()
                .any(|number| offers.get(*number).is_none())
        };
        if let Some((at, _)) =
            holds.max_by_key(|(_, hold)| (is_accepted(hold), is_offered(hold), is_here(hold)))
        {
            let hold = self.holds.remove(at);
            if !is_offered(&hold) {
                self.release_agents(&hold);
            } else if let Some(entry) = self.entry_mut(&hold.entry) {
                // This time breaks ties, which should not depend on whose launch arrives first.
                entry.since = hold.since;
            }
        }
        for hold in self
            .holds
            .iter_mut()
            .filter(|hold| !hold.is_used && is_here(hold))
        {
            hold.is_used = !hold.preempted
                && is_accepted(hold)
                && hold.entry.framework == *id
                && hold.entry.role == *role;
        }
    }

    /// Handles the withdrawal of a `Demand`. Entries reported with `Pending` since then remain.
    pub(in crate::internal::core) fn end_bundle_demand(&mut self, id: &FrameworkId, role: &Role) {
        if let Some(entries) = self
            .frameworks
            .get_mut(id)
            .and_then(|framework_demand| framework_demand.roles.get_mut(role))
        {
            let all = std::mem::take(entries).in_order.into_iter();
            *entries = all.filter(|entry| !entry.waiting.is_demand).collect();
        }
    }

    /// Keeps the room of earmarked offers that ended without being declined: they were rescinded,
    /// or used to create a volume.
    pub(in crate::internal::core) fn keep_room(&mut self, offer: u64) {
        for hold in &mut self.holds {
            if hold.offers().contains(&offer) {
                hold.stage = HoldStage::Waiting;
            }
        }
    }
}
