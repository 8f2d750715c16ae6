//! Updates as in Swarm: a number of instances at a time, with a delay, and an action on failure.
//!
//! A new instance has *settled* once it was ready or has failed. Its turn is over after the delay.
//! Only a pause is stored. After a failover, the delay and the count of failures start again.

use std::collections::{BTreeMap, BTreeSet};

use allotment_framework_sdk::api::Update;
use allotment_types::Timestamp;
use serde::{Deserialize, Serialize};

use super::global::is_unreachable;
use crate::core::app::AppDefinition;
use crate::core::definitions::policies::{UpdateFailureAction, UpdatePacing};
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::instance::{AppInstance, InstanceGoal};
use crate::core::options::{ROLLBACK_PREFIX, UPDATE_PREFIX};
use crate::core::{MasterConnectionState, ServicesCore, spread, why};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UpdatePause {
    config: AppVersion,
    reason: String,
    /// A user has told the update to go on, whatever fails.
    is_resumed: bool,
}

#[derive(Debug, Default)]
pub(super) struct UpdateProgress {
    config: AppVersion,
    settled: BTreeMap<InstanceId, Timestamp>,
    failed: BTreeSet<InstanceId>,
    last_failure: String,
}

/// The instances of an app that is being updated.
#[derive(Debug, Default)]
struct PacedCounts {
    old: usize,
    dying: usize,
    /// Launched with the new configuration.
    new: usize,
    settled: usize,
    /// Settled, with their delay over.
    done: usize,
}

/// How many old instances stay, and how many new ones may exist.
fn paced_targets(pacing: &UpdatePacing, target: usize, counts: &PacedCounts) -> (usize, usize) {
    let parallelism = Some(pacing.parallelism as usize)
        .filter(|n| *n > 0)
        .unwrap_or(target);
    // Instances that replace no old one need no turn.
    let n_free = target.saturating_sub(counts.old + counts.dying);
    let n_new = (counts.done + parallelism).clamp(n_free, target);
    match pacing.starts_first {
        true => (
            target.saturating_sub(counts.settled),
            n_new.min(n_free + parallelism),
        ),
        false => (target - n_new, n_free),
    }
}

impl ServicesCore {
    /// The pacing of an app's current update or rollback; `None` if `upgradeStrategy` applies.
    pub(super) fn current_pacing(&self, spec: &AppDefinition) -> Option<UpdatePacing> {
        let read = |app: &AppDefinition, prefix| app.pacing(prefix).ok().flatten();
        let mut pacing =
            read(spec, UPDATE_PREFIX).or_else(|| spec.is_global().then(UpdatePacing::default));
        if let Some(rollback) = &self.apps.get(&spec.id)?.rollback {
            let failed = self
                .history
                .get(&spec.id)
                .and_then(|all| all.get(&rollback.failed_version));
            let mut both = failed.map(|it| &**it).into_iter().chain([spec]);
            let is_paced =
                pacing.is_some() || both.clone().any(|it| read(it, UPDATE_PREFIX).is_some());
            pacing = (both.find_map(|it| read(it, ROLLBACK_PREFIX)))
                .or_else(|| is_paced.then(UpdatePacing::default));
        }
        if let Some(pacing) = &mut pacing {
            pacing.starts_first &= !spec.must_stop_first();
        }
        pacing.filter(|_| {
            !spec.is_step()
                && !spec.has_claimed_volumes()
                && self.is_restarting(&spec.id)
                && self.trial(&spec.id).is_none()
        })
    }

    fn update_pause(&self, spec: &AppDefinition) -> Option<&UpdatePause> {
        let pause = self.policy_state(&spec.id)?.stored.pause.as_ref();
        pause.filter(|pause| pause.config == spec.version_info.last_config_change_at)
    }

    /// Why an app's update is paused.
    pub(super) fn pause_reason(&self, spec: &AppDefinition) -> Option<&str> {
        let pause = self.update_pause(spec).filter(|pause| !pause.is_resumed)?;
        self.is_restarting(&spec.id).then_some(&pause.reason)
    }

    /// Lets a paused update go on. Returns whether there was one.
    pub(in crate::core) fn resume_update(&mut self, spec: &AppDefinition) -> bool {
        let is_paused = self.pause_reason(spec).is_some();
        if is_paused {
            self.change_stored(&spec.id, |it| {
                it.pause.iter_mut().for_each(|it| it.is_resumed = true)
            });
        }
        is_paused
    }

    fn progress_mut(&mut self, spec: &AppDefinition) -> Option<&mut UpdateProgress> {
        let (progress, config) = (
            &mut self.policy_state_mut(&spec.id)?.pace,
            spec.version_info.last_config_change_at,
        );
        if progress.config != config {
            *progress = UpdateProgress {
                config,
                ..UpdateProgress::default()
            };
        }
        Some(progress)
    }

    /// Records that an instance of the current configuration has crashed.
    pub(in crate::core) fn on_paced_failure(
        &mut self,
        now: Timestamp,
        app: &AppId,
        id: &InstanceId,
        update: &Update,
    ) -> Option<()> {
        let spec = self.current_definition(app)?;
        let monitor = self.current_pacing(&spec)?.monitor;
        let progress = self.progress_mut(&spec)?;
        if now <= *progress.settled.entry(id.clone()).or_insert(now) + monitor {
            progress.failed.insert(id.clone());
            progress.last_failure = format!("{:.300}", why::describe_termination(update));
        }
        Some(())
    }

    /// Pauses or rolls back an update of which too many instances have failed.
    pub(super) fn judge_update(&mut self, now: Timestamp, spec: &AppDefinition) -> Option<()> {
        let Some(pacing) = self.current_pacing(spec) else {
            self.policy_state_mut(&spec.id)?.pace = UpdateProgress::default();
            if !self.is_deploying(&spec.id) {
                self.change_stored(&spec.id, |stored| stored.pause = None);
            }
            return None;
        };
        let is_decided =
            self.update_pause(spec).is_some() || pacing.on_failure == UpdateFailureAction::Continue;
        let is_connected = self.connection == MasterConnectionState::Connected;
        let progress = self.progress_mut(spec)?;
        let n_failed = u32::try_from(progress.failed.len()).unwrap_or(u32::MAX);
        if is_decided
            || !is_connected
            || f64::from(n_failed) <= pacing.failure_ratio_max * f64::from(spec.instances)
        {
            return None;
        }
        let mut reason = format!(
            "{n_failed} of {} instances failed; the last one {}",
            spec.instances, progress.last_failure
        );
        let previous = self
            .current_restart(&spec.id)
            .and_then(|(_, change)| change.from.clone());
        if let Some(previous) = previous.filter(|it| {
            pacing.on_failure == UpdateFailureAction::Rollback && !it.same_config(spec)
        }) {
            let rejection = self.roll_back(now, spec, &previous, reason.clone()).err()?;
            reason += &format!("; it cannot be rolled back: {rejection}");
        }
        let config = spec.version_info.last_config_change_at;
        let pause = UpdatePause {
            config,
            reason,
            is_resumed: false,
        };
        self.change_stored(&spec.id, |stored| stored.pause = Some(pause));
        Some(())
    }

    /// The instances that an update counts.
    fn paced_instances<'a>(
        &'a self,
        spec: &'a AppDefinition,
    ) -> impl Iterator<Item = &'a AppInstance> {
        let is_left_out =
            |it: &AppInstance| it.is_inactive() || (spec.is_global() && is_unreachable(it));
        self.instances_of(&spec.id)
            .filter(move |it| !is_left_out(it))
    }

    /// Stops the old instances whose turn has come. Returns how many instances may wait for an offer.
    pub(super) fn pace(
        &mut self,
        now: Timestamp,
        spec: &AppDefinition,
        pacing: &UpdatePacing,
        target: usize,
    ) -> usize {
        let (app, config) = (&spec.id, spec.version_info.last_config_change_at);
        let ready = self
            .instances_of(app)
            .filter(|it| it.is_ready() && it.config() == config);
        let ready = Vec::from_iter(ready.map(|it| it.id.clone()));
        let Some(progress) = self.progress_mut(spec) else {
            return 0;
        };
        for id in ready {
            progress.settled.entry(id).or_insert(now);
        }
        let settled = progress.settled.clone();
        let ends = settled
            .values()
            .flat_map(|at| [*at + pacing.delay, *at + pacing.monitor]);
        if let Some(at) = ends.filter(|at| *at > now).min() {
            self.wake_app_at(app, at);
        }
        let (mut counts, mut old, mut new) = (PacedCounts::default(), Vec::new(), Vec::new());
        for instance in self.paced_instances(spec) {
            if instance.goal == InstanceGoal::Stop {
                counts.dying += 1;
            } else if instance.task.is_some() && self.is_outgoing(instance, Some(config)) {
                old.push(instance);
            } else {
                new.extend(instance.task.as_ref().map(|_| instance));
                let since = settled.get(&instance.id);
                counts.settled += usize::from(since.is_some());
                counts.done += usize::from(since.is_some_and(|at| *at + pacing.delay <= now));
            }
        }
        (counts.old, counts.new) = (old.len(), new.len());
        let (mut n_old, mut n_new) = paced_targets(pacing, target, &counts);
        if self.pause_reason(spec).is_some() {
            (n_old, n_new) = (counts.old, target.saturating_sub(counts.old + counts.dying));
        } else if spec.is_global() && pacing.starts_first {
            // Each old instance makes way for the new one on its own agent.
            let replacing = new.iter().filter(|it| settled.contains_key(&it.id));
            let replaced =
                BTreeSet::from_iter(replacing.filter_map(|it| Some(&it.task.as_ref()?.agent)));
            let can_be_replaced = |agent| {
                self.vacant_agents(spec)
                    .is_some_and(|vacant| vacant.contains(agent))
            };
            let is_waiting = counts.settled < counts.new || counts.dying > 0;
            old.retain(|it| {
                let agent = it.task.as_ref().map(|task| &task.agent);
                agent.is_some_and(|agent| {
                    replaced.contains(agent)
                        || (counts.new > 0 && !is_waiting && !can_be_replaced(agent))
                })
            });
            n_old = counts.old - old.len();
        }
        let mut to_stop = spread::surplus(spec, old, counts.old.saturating_sub(n_old));
        to_stop.extend(spread::surplus(
            spec,
            new,
            counts.new.saturating_sub(target),
        ));
        for id in to_stop {
            self.stop_instance(now, app, &id);
        }
        n_new.saturating_sub(counts.new)
    }

    pub(super) fn is_paced_update_done(&self, spec: &AppDefinition, pacing: &UpdatePacing) -> bool {
        let config = spec.version_info.last_config_change_at;
        let Some(progress) = self
            .policy_state(&spec.id)
            .map(|it| &it.pace)
            .filter(|it| it.config == config)
        else {
            return false;
        };
        let has_passed = |it: &AppInstance| {
            let since = progress.settled.get(&it.id);
            it.goal == InstanceGoal::Run
                && it.config() == config
                && since.is_some_and(|at| *at + pacing.monitor <= self.now)
        };
        let is_complete = match spec.is_global() {
            true => !self.has_vacancies(spec),
            false => self.paced_instances(spec).count() >= self.n_unfinished(spec) as usize,
        };
        is_complete
            && self.paced_instances(spec).all(has_passed)
            && self.pause_reason(spec).is_none()
    }

    /// The line in `allot why` about a paced update.
    pub(super) fn explain_pacing(&self, spec: &AppDefinition) -> Option<String> {
        let (pacing, config) = (
            self.current_pacing(spec)?,
            spec.version_info.last_config_change_at,
        );
        let n_old = self
            .instances_of(&spec.id)
            .filter(|it| it.config() != config)
            .count();
        let batch = match pacing.parallelism {
            0 => "all at once".to_owned(),
            count => format!("{count} at a time"),
        };
        Some(format!(
            "{n_old} old instances remain; the update replaces {batch}, waits {} s in between, and watches each new one for {} s",
            pacing.delay.as_secs_f64(),
            pacing.monitor.as_secs_f64()
        ))
    }
}
