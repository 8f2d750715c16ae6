//! How statements, launches and lost connections change the recorded demand.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use allotment_allocator::{Amounts, Pending};
use allotment_proto::allot;
use allotment_proto::policy::KEY_LEN_MAX;
use allotment_types::{AgentId, FrameworkId, Role};

use super::statement::{ENTRIES_MAX, Waiting};
use super::{Demand, Entry, Hold, Stage};
use crate::core::Core;
use crate::core::text::truncated;
use crate::core::views::rows::Size;

/// The most disruption budgets of one framework.
const BUDGETS_MAX: usize = 100_000;

impl Core {
    /// A REQUEST with a statement. An invalid one changes nothing.
    pub(in crate::core) fn on_statement(
        &mut self,
        id: &FrameworkId,
        statement: allot::DemandStatement,
    ) -> Result<(), String> {
        let (role, waiting) = self.read_statement(id, &statement)?;
        let Some(framework) = self.frameworks.get_mut(id) else {
            return Ok(());
        };
        let sizes = waiting
            .iter()
            .flat_map(|entry| &entry.shapes)
            .map(|shape| Size::of(&shape.resources));
        framework.backlog.state(self.out.now, &role, sizes);

        let stated = self.demand.frameworks.entry(id.clone()).or_default();
        stated.listens = true;
        stated.protect_unlabelled = statement.protect_unlabelled();
        if statement.watch_agents() && stated.unreported_agents.is_none() {
            let mut agents = self.demand.catalog.watch();
            agents.extend(self.demand.pools.models.keys().cloned());
            stated.unreported_agents = Some(agents);
        }
        if waiting.is_empty() && !statement.keep_offers() {
            stated.idle_roles.insert(role.clone());
            let nothing = allotment_allocator::Demand {
                bundle: Amounts::new(),
                count: 0,
                hole: false,
            };
            self.allocator.set_demand(id, &role, Some(nothing));
        } else if stated.idle_roles.remove(&role) {
            self.allocator.set_demand(id, &role, None);
        }
        for name in &statement.removed_budgets {
            stated.budgets.remove(name);
        }
        stated.budgets.extend(statement.budgets);

        if self.allocator.plan_settings().is_some() {
            // The planner reserves for this role, so the module must not.
            self.allocator.set_pending(id, &role, Some(Vec::new()));
        }
        let (non_borrowers, client) = (
            &mut self.demand.restrictions.non_borrowers,
            (id.clone(), role.clone()),
        );
        if waiting.iter().any(|entry| entry.protected) {
            non_borrowers.insert(client);
        } else {
            non_borrowers.remove(&client);
        }
        self.set_entries(id, role, waiting);
        Ok(())
    }

    fn read_statement(
        &self,
        id: &FrameworkId,
        statement: &allot::DemandStatement,
    ) -> Result<(Role, Vec<Waiting>), String> {
        let role = Role::parse(&statement.role).map_err(|error| error.to_string())?;
        if !self
            .frameworks
            .get(id)
            .is_some_and(|framework| framework.roles.contains(&role))
        {
            return Err(format!(
                "the demand is for role {role}, which the framework does not have; add the role"
            ));
        }
        if statement.waiting.len() > ENTRIES_MAX {
            return Err(format!(
                "the demand of role {role} has {} entries; send only the first {ENTRIES_MAX}",
                statement.waiting.len()
            ));
        }
        let stated = self.demand.frameworks.get(id);
        let n_budgets = stated.map_or(0, |stated| stated.budgets.len()) + statement.budgets.len();
        if n_budgets > BUDGETS_MAX
            || statement
                .budgets
                .keys()
                .any(|name| name.len() > KEY_LEN_MAX)
        {
            return Err(format!(
                "the {n_budgets} disruption budgets exceed a limit; use at most {BUDGETS_MAX}, with names of at most {KEY_LEN_MAX} bytes"
            ));
        }
        let previous = stated.and_then(|stated| stated.roles.get(&role));
        let preemption_only = self.allocator.plan_settings().is_none();
        let (mut keys, mut waiting) = (BTreeSet::new(), Vec::new());
        for wire in &statement.waiting {
            if !keys.insert(&wire.key) {
                return Err(format!(
                    "demand {:?} appears twice; use unique keys",
                    truncated(&wire.key)
                ));
            }
            let previous = previous
                .into_iter()
                .flatten()
                .map(|entry| &entry.waiting)
                .find(|entry| *entry.key == wire.key);
            waiting.push(Waiting {
                preemption_only,
                ..Waiting::read(wire, previous)?
            });
        }
        Ok((role, waiting))
    }

    /// Records a `Pending` or a `Demand`, for preemption.
    pub(in crate::core) fn state_bundles(
        &mut self,
        id: &FrameworkId,
        role: &Role,
        tasks: &[Pending],
        is_demand: bool,
    ) {
        let bundles = tasks
            .iter()
            .filter(|tasks| tasks.count > 0 && !tasks.bundle.is_empty());
        let mut waiting: Vec<Waiting> = Vec::new();
        for entry in bundles.map(|tasks| Waiting {
            is_demand,
            ..Waiting::of_bundle(&tasks.bundle, tasks.count)
        }) {
            match waiting.iter_mut().find(|known| known.key == entry.key) {
                Some(known) => known.count = known.count.saturating_add(entry.count),
                None => waiting.push(entry),
            }
        }
        self.set_entries(id, role.clone(), waiting);
    }

    fn set_entries(&mut self, id: &FrameworkId, role: Role, mut waiting: Vec<Waiting>) {
        waiting.sort_by_key(|entry| Reverse(entry.priority));
        let stated = self.demand.frameworks.entry(id.clone()).or_default();
        if let Some(framework) = self
            .frameworks
            .get(id)
            .filter(|_| !stated.roles.contains_key(&role))
        {
            stated
                .roles
                .retain(|role, _| framework.roles.contains(role));
            stated
                .idle_roles
                .retain(|role| framework.roles.contains(role));
        }
        let mut previous = stated.roles.remove(&role).unwrap_or_default();
        let entries = waiting.into_iter().map(|waiting| {
            match previous
                .iter()
                .position(|entry| entry.waiting.key == waiting.key)
            {
                Some(at) => Entry {
                    waiting,
                    ..previous.swap_remove(at)
                },
                None => Entry {
                    waiting,
                    since: self.out.now,
                    ..Entry::default()
                },
            }
        });
        stated.roles.insert(role, entries.collect());
        self.offers.want_round();
    }

    /// The framework's connection ended, and its demand with it.
    pub(in crate::core) fn forget_demand(&mut self, id: &FrameworkId) {
        let Some(stated) = self.demand.frameworks.remove(id) else {
            return;
        };
        for role in &stated.idle_roles {
            self.allocator.set_demand(id, role, None);
        }
        self.demand
            .restrictions
            .non_borrowers
            .retain(|(framework, _)| framework != id);
        self.demand.holds.retain(|hold| hold.entry.framework != *id);
        self.offers.want_round();
    }

    /// Counts a launch against its entry at once. The framework's next statement follows the
    /// launch, and a plan in between would reserve or preempt for a task that already runs.
    pub(in crate::core) fn count_launch(
        &mut self,
        id: &FrameworkId,
        role: &Role,
        agent: &AgentId,
        key: Option<&str>,
    ) {
        let stated = self.demand.frameworks.get_mut(id);
        let Some(entries) = stated.and_then(|stated| stated.roles.get_mut(role)) else {
            return;
        };
        if let Some(entry) = entries
            .iter_mut()
            .find(|entry| Some(&*entry.waiting.key) == key)
        {
            let waiting = &mut entry.waiting;
            for n in [
                &mut waiting.count,
                &mut waiting.ahead,
                &mut waiting.startable,
            ] {
                *n = n.saturating_sub(1);
            }
            (entry.since, entry.fits_since, entry.n_declines) = (self.out.now, None, 0);
        }
        let is_offered = |hold: &Hold| matches!(hold.stage, Stage::Offered(_));
        let is_here = |hold: &Hold| hold.claims.iter().any(|claim| claim.agent == *agent);
        let is_unlabelled = entries.iter().any(|entry| entry.waiting.preemption_only);
        let holds = self.demand.holds.iter().enumerate().filter(|(_, hold)| {
            let is_its = match key {
                Some(key) => *hold.entry.key == *key && (is_offered(hold) || !hold.preempted),
                None => is_unlabelled && is_offered(hold) && is_here(hold),
            };
            is_its && hold.entry.framework == *id && hold.entry.role == *role
        });
        let is_accepted = |hold: &Hold| {
            hold.offers()
                .iter()
                .any(|number| self.offers.get(*number).is_none())
        };
        if let Some((at, _)) =
            holds.max_by_key(|(_, hold)| (is_accepted(hold), is_offered(hold), is_here(hold)))
        {
            self.demand.holds.remove(at);
        }
    }
}

impl Demand {
    /// The framework withdrew its `Demand`. What it said with `Pending` since then stays.
    pub(in crate::core) fn end_bundle_demand(&mut self, id: &FrameworkId, role: &Role) {
        if let Some(entries) = self
            .frameworks
            .get_mut(id)
            .and_then(|stated| stated.roles.get_mut(role))
        {
            entries.retain(|entry| !entry.waiting.is_demand);
        }
    }

    /// Keeps the room of earmarked offers that ended without being declined: they were rescinded,
    /// or used to create a volume.
    pub(in crate::core) fn keep_room(&mut self, offer: u64) {
        for hold in &mut self.holds {
            if hold.offers().contains(&offer) {
                hold.stage = Stage::Waiting;
            }
        }
    }
}
