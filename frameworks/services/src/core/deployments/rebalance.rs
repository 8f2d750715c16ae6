//! Moves the instances of a concentrated app to other agents, one at a time.
//!
//! A move adds one instance that may start only on the target agents, and stops the old one when the
//! new one is ready. The new one waits like any other, so a full cluster makes room for it.
//!
//! Moves are not persisted. A new process finds one instance too many, and stops it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use allotment_types::{AgentId, Timestamp};

use crate::core::app::AppDefinition;
use crate::core::concentration::Concentration;
use crate::core::id::{AppId, InstanceId};
use crate::core::instance::InstanceGoal;
use crate::core::{MasterConnectionState, ServicesCore};

/// Changes are collected for this long before an app is checked.
const CHECK_AFTER: Duration = Duration::from_secs(2);
/// The time from a warning to the first move. It doubles with each recent warning or failed move,
/// so that a flapping agent or a hopeless move causes little churn.
const MOVE_AFTER: Duration = Duration::from_secs(120);
const MOVE_AFTER_MAX: Duration = Duration::from_secs(3600);
/// The pause after a successful move.
const NEXT_MOVE_AFTER: Duration = Duration::from_secs(30);
/// How long a new instance waits if the master does not expect room for it.
const HOPELESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it waits for its role's quota, and then to become ready.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of apps that move at once. Each move may keep an agent's freed room idle.
const MOVES_MAX: usize = 4;

/// The rebalancing state of one app.
#[derive(Debug, Default)]
pub(in crate::core) struct AppBalance {
    /// The latest finding, and since when the app has been concentrated.
    pub(in crate::core) concentration: Option<(Timestamp, Concentration)>,
    pub(in crate::core) check_at: Option<Timestamp>,
    /// The earliest time of the next move.
    pub(in crate::core) move_at: Timestamp,
    /// Why the latest move was given up.
    pub(in crate::core) last_failure: Option<String>,
    n_postponed: u32,
    current: Option<InstanceMove>,
}

#[derive(Debug)]
struct InstanceMove {
    /// `None` once the old instance was stopped to make way.
    old: Option<InstanceId>,
    new: InstanceId,
    targets: BTreeSet<AgentId>,
    /// When the master last expected room for the new instance.
    hopeful_at: Timestamp,
}

/// Why no instance of an app is moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::core) enum MoveObstacle {
    Volumes,
    OffForApp,
    OffForAll,
    /// It is being deployed or drained, or not all instances are ready.
    Unsettled,
}

/// The next step of a move.
enum MoveStep {
    Wait,
    /// Room is expected, so the timeout starts again.
    WaitForRoom,
    StopOld,
    Finish,
    GiveUp(String),
}

impl AppBalance {
    pub(in crate::core) const fn is_moving(&self) -> bool {
        self.current.is_some()
    }

    pub(in crate::core) fn is_replacement(&self, instance: &InstanceId) -> bool {
        self.current.as_ref().is_some_and(|it| it.new == *instance)
    }

    /// The instance that stops once its replacement is ready.
    pub(in crate::core) fn outgoing(&self) -> Option<&InstanceId> {
        self.current.as_ref()?.old.as_ref()
    }

    pub(in crate::core) fn on_change(&mut self, now: Timestamp) {
        let soon = now + CHECK_AFTER;
        self.check_at = Some(self.check_at.map_or(soon, |at| at.min(soon)));
    }

    fn postpone(&mut self, now: Timestamp) {
        if now > self.move_at + MOVE_AFTER_MAX {
            self.n_postponed = 0;
        }
        let delay = MOVE_AFTER * (1 << self.n_postponed.min(5));
        self.move_at = now + delay.min(MOVE_AFTER_MAX);
        self.n_postponed = self.n_postponed.saturating_add(1);
    }
}

impl ServicesCore {
    /// The only agents on which the app's waiting instance may start, during a move.
    pub(in crate::core) fn move_targets(&self, app: &AppId) -> Option<&BTreeSet<AgentId>> {
        Some(&self.apps.get(app)?.balance.current.as_ref()?.targets)
    }

    pub(in crate::core) fn move_obstacle(&self, app: &AppDefinition) -> Option<MoveObstacle> {
        let balance = &self.apps.get(&app.id)?.balance;
        let others = || {
            self.instances_of(&app.id).filter(|it| {
                it.goal == InstanceGoal::Run && !it.is_inactive() && !balance.is_replacement(&it.id)
            })
        };
        let n_stopped = usize::from(balance.is_moving() && balance.outgoing().is_none());
        if app.has_volumes() {
            Some(MoveObstacle::Volumes)
        } else if !app.allows_rebalancing() {
            Some(MoveObstacle::OffForApp)
        } else if !self.settings.rebalance {
            Some(MoveObstacle::OffForAll)
        } else if self.is_deploying(&app.id)
            || self.has_vacating_instances(&app.id)
            || others().count() + n_stopped != app.instances as usize
            || !others().all(|it| self.is_known_ready(it))
        {
            Some(MoveObstacle::Unsettled)
        } else {
            None
        }
    }

    /// Schedules a check of the apps, because the agents have changed.
    pub(in crate::core) fn recheck_balances(&mut self) {
        let replicated = self.apps.values_mut().filter(|it| it.spec.instances > 1);
        replicated.for_each(|state| state.balance.on_change(self.now));
    }

    /// Updates the warnings that are due for a check, and starts moves.
    pub(in crate::core) fn check_balances(&mut self, now: Timestamp, apps: &BTreeSet<AppId>) {
        let due = apps.iter().filter_map(|app| {
            let state = self.apps.get_mut(app)?;
            state.balance.check_at.take_if(|at| *at <= now)?;
            Some(Arc::clone(&state.spec))
        });
        for app in due.collect::<Vec<_>>() {
            self.check_balance(now, &app);
        }
    }

    fn check_balance(&mut self, now: Timestamp, app: &Arc<AppDefinition>) {
        let is_connected = self.connection == MasterConnectionState::Connected;
        // Old and new instances of a deployment would count twice.
        let found = (!self.is_restarting(&app.id))
            .then(|| self.concentration(app))
            .flatten();
        let Some(balance) = self.apps.get_mut(&app.id).map(|it| &mut it.balance) else {
            return;
        };
        if balance.is_moving() {
            self.dirty.insert(app.id.clone());
            return;
        }
        let since = balance.concentration.take().map(|(since, _)| since);
        let Some(found) = found else {
            balance.last_failure = None;
            return;
        };
        if since.is_none() {
            balance.postpone(now);
        }
        let (old, targets) = (found.instance.clone(), found.targets.clone());
        balance.concentration = Some((since.unwrap_or(now), found));
        let is_due = balance.move_at <= now;
        balance.check_at = Some(if is_due {
            now + NEXT_MOVE_AFTER
        } else {
            balance.move_at
        });
        let moving = self.apps.values().filter(|it| it.balance.is_moving());
        if is_due && is_connected && moving.count() < MOVES_MAX && self.move_obstacle(app).is_none()
        {
            self.start_move(now, app, old, targets);
        }
    }

    fn start_move(
        &mut self,
        now: Timestamp,
        app: &Arc<AppDefinition>,
        old: InstanceId,
        targets: BTreeSet<AgentId>,
    ) {
        self.add_instances(app, 1);
        let waiting = self.instances_of(&app.id).find(|it| it.task.is_none());
        let new = waiting.map(|it| it.id.clone());
        if let Some((state, new)) = self.apps.get_mut(&app.id).zip(new) {
            state.balance.current = Some(InstanceMove {
                old: Some(old),
                new,
                targets,
                hopeful_at: now,
            });
        }
        self.dirty.insert(app.id.clone());
    }

    /// Continues or ends the app's move. Converging removes the extra instance of a failed one.
    pub(in crate::core) fn advance_move(&mut self, now: Timestamp, app: &AppDefinition) {
        let step = self.next_move_step(now, app);
        let has_choice = app.instances > 1 && self.scheduler.plan().agents.len() > 1;
        let Some(balance) = self.apps.get_mut(&app.id).map(|it| &mut it.balance) else {
            return;
        };
        if has_choice || balance.concentration.is_some() {
            balance.on_change(now);
        }
        let Some((current, step)) = balance.current.as_mut().zip(step) else {
            return;
        };
        let to_stop = match step {
            MoveStep::Wait => None,
            MoveStep::WaitForRoom => {
                current.hopeful_at = now;
                None
            }
            MoveStep::StopOld => {
                current.hopeful_at = now;
                current.old.take()
            }
            MoveStep::Finish => {
                (balance.move_at, balance.last_failure) = (now + NEXT_MOVE_AFTER, None);
                self.counters.moved += 1;
                balance.current.take().and_then(|it| it.old)
            }
            MoveStep::GiveUp(cause) => {
                (balance.current, balance.last_failure) = (None, Some(cause));
                // The wait for room may have been longer than any delay.
                balance.move_at = now;
                balance.postpone(now);
                self.scheduler.wake();
                None
            }
        };
        if let Some(old) = to_stop {
            self.stop_instance(now, &app.id, &old);
        }
    }

    fn next_move_step(&self, now: Timestamp, app: &AppDefinition) -> Option<MoveStep> {
        let current = self.apps.get(&app.id)?.balance.current.as_ref()?;
        let new = self.instances_of(&app.id).find(|it| it.id == current.new);
        let new = new.filter(|it| it.goal == InstanceGoal::Run && it.incarnation == 1);
        let Some(new) = new.filter(|it| !it.is_inactive()) else {
            return Some(MoveStep::GiveUp("its new instance ended".to_owned()));
        };
        if self.move_obstacle(app).is_some() {
            return Some(MoveStep::GiveUp("the app changed meanwhile".to_owned()));
        }
        let strategy = &app.upgrade_strategy;
        let may_stop_first =
            current.old.is_some() && strategy.healthy_min(app.instances) < app.instances;
        let waited = now.since(current.hopeful_at);
        let reason = self.wait_reason(app.id.as_str());
        Some(match (&new.task, reason.map(|it| it.kind.as_str())) {
            _ if self.is_known_ready(new) => MoveStep::Finish,
            (Some(task), _) if now.since(task.staged_at) >= PROGRESS_TIMEOUT => {
                MoveStep::GiveUp("its new instance did not become ready".to_owned())
            }
            (Some(_), _) if may_stop_first && strategy.maximum_over_capacity == 0.0 => {
                MoveStep::StopOld
            }
            (Some(_), _) => MoveStep::Wait,
            (None, Some("limit" | "exceeds-quota")) if may_stop_first => MoveStep::StopOld,
            (None, Some("reserved" | "queued" | "preempting")) => MoveStep::WaitForRoom,
            (None, Some("limit")) if waited < PROGRESS_TIMEOUT => MoveStep::Wait,
            (None, _) if waited < HOPELESS_TIMEOUT => MoveStep::Wait,
            (None, _) => MoveStep::GiveUp(
                reason.map_or_else(|| "no offer arrived".to_owned(), |it| it.cause.clone()),
            ),
        })
    }
}
