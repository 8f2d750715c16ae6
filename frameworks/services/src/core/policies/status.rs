//! The state of an app's policies, for the API and for `allot why`.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::core::ServicesCore;
use crate::core::app::AppDefinition;
use crate::core::deployment::Deployment;
use crate::core::id::AppId;
use crate::core::why::BriefExplanation;

/// The field of apps, tasks and deployments that Marathon does not have.
pub const STATUS_FIELD: &str = "allotStatus";

impl ServicesCore {
    /// Why an app keeps its deployment from going on until a user acts.
    pub(in crate::core) fn stop_cause(&self, spec: &AppDefinition) -> Option<BriefExplanation> {
        let id = &spec.id;
        if let Some(failure) = self.step_failure(spec).filter(|_| !spec.is_scheduled()) {
            return Some(BriefExplanation::new(
                format!("the step {id} {failure}"),
                format!(
                    "see `allot app logs {id}`, then deploy a correction or run `allot app restart {id}`"
                ),
            ));
        }
        Some(BriefExplanation::new(
            format!("the update of {id} is paused: {}", self.pause_reason(spec)?),
            format!(
                "deploy a correction, or run `allot app rollback {id}` or `allot app promote {id}`"
            ),
        ))
    }

    fn stopping_apps<'a>(
        &'a self,
        deployment: &'a Deployment,
    ) -> impl Iterator<Item = (&'a AppId, BriefExplanation)> {
        let apps = deployment
            .current()
            .iter()
            .filter_map(|it| self.apps.get(&it.app));
        apps.filter_map(|state| Some((&state.spec.id, self.stop_cause(&state.spec)?)))
    }

    /// Whether the only deployments that lock these apps are stopped by one of them. A correction
    /// then needs no `force`.
    pub(in crate::core) fn corrects_stopped(&self, named: &BTreeSet<AppId>) -> bool {
        let locking = self.deployments_on(named.iter());
        let mut deployments = locking
            .iter()
            .filter_map(|number| self.deployments.get(number));
        !locking.is_empty()
            && deployments.all(|it| self.stopping_apps(it).any(|(app, _)| named.contains(app)))
    }

    pub(in crate::core) fn stop_message(&self, deployment: &Deployment) -> Option<String> {
        let (_, cause) = self.stopping_apps(deployment).next()?;
        let mut apps = deployment.changes.iter().map(|it| &it.app);
        let stopped = apps.find(|it| self.awaits_migration(it));
        let stopped = stopped.map(|it| {
            format!(" Until then, {it} stays stopped, because the step writes its data.")
        });
        Some(format!(
            "{} {}{}",
            cause.headline,
            cause.next,
            stopped.unwrap_or_default()
        ))
    }

    /// An app's problem with its state, if its policies have left it in one.
    pub(in crate::core) fn policy_problem(
        &self,
        spec: &AppDefinition,
    ) -> Option<(&'static str, BriefExplanation)> {
        if let Some(cause) = self.stop_cause(spec) {
            return Some((if spec.is_step() { "failed" } else { "paused" }, cause));
        }
        let last_run = self
            .step_schedule(&spec.id)
            .and_then(|it| it.history.first());
        let headline = match last_run {
            Some(run) => run
                .failed
                .then(|| format!("its run of {} {}", run.due, run.outcome)),
            None => (self.ended_of(spec).find_map(|it| it.failure.as_ref())).map(|failure| {
                format!("an instance {failure}, and its restart policy does not start it again")
            }),
        };
        let next = format!(
            "see `allot app logs {0}`, then run `allot app restart {0}`",
            spec.id
        );
        Some(("failed", BriefExplanation::new(headline?, next)))
    }

    /// The state of an app that is meant to have no instances now.
    pub(in crate::core) fn resting_state(
        &self,
        spec: &AppDefinition,
    ) -> Option<(&'static str, BriefExplanation)> {
        if spec.instances == 0
            || self.instances_of(&spec.id).next().is_some()
            || self.held_apps.contains_key(&spec.id)
        {
            return None;
        }
        if let Some(schedule) = self.step_schedule(&spec.id) {
            let headline = schedule.due.map_or_else(
                || "no further run is due".to_owned(),
                |due| format!("its next run is due at {due}"),
            );
            return Some((
                "scheduled",
                BriefExplanation::new(headline, "no action is needed"),
            ));
        }
        let Some(at) = self.ended_of(spec).map(|it| it.at).max() else {
            let brief = || {
                BriefExplanation::new(
                    "no agent suits it",
                    "add an agent, or change its constraints or requests",
                )
            };
            return spec.is_global().then(|| ("no-agents", brief()));
        };
        let next = format!(
            "it runs again when it is changed, or with `allot app restart {}`",
            spec.id
        );
        Some((
            "completed",
            BriefExplanation::new(format!("completed at {at}"), next),
        ))
    }

    /// The value of [`STATUS_FIELD`] for an app; `None` if there is nothing to say.
    pub(in crate::core) fn policy_status(&self, spec: &AppDefinition) -> Option<Value> {
        let mut status = Map::new();
        let n_failed = self
            .ended_of(spec)
            .filter(|it| it.failure.is_some())
            .count();
        let n_stale = self.stale_instances(&spec.id).count();
        for (key, count) in [
            ("completed", self.ended_of(spec).count() - n_failed),
            ("failed", n_failed),
            ("stale", n_stale),
        ] {
            status.extend((count > 0).then(|| (key.to_owned(), count.into())));
        }
        if let Some((state, brief)) = self
            .policy_problem(spec)
            .or_else(|| self.resting_state(spec))
        {
            status.insert("state".to_owned(), state.into());
            status.insert("message".to_owned(), brief.headline.into());
        }
        if let Some(schedule) = self.step_schedule(&spec.id) {
            status.insert("nextRun".to_owned(), json!(schedule.due));
            status.insert("runs".to_owned(), json!(schedule.history));
        }
        let dropped = self.dropped_volumes(spec);
        status.extend((!dropped.is_empty()).then(|| ("keptVolumes".to_owned(), json!(dropped))));
        (!status.is_empty()).then(|| status.into())
    }

    /// The lines in `allot why` about an app's policies.
    pub(in crate::core) fn explain_policies(&self, spec: &AppDefinition) -> Vec<String> {
        let state = self
            .policy_problem(spec)
            .or_else(|| self.resting_state(spec));
        let state = state.filter(|(state, _)| *state != "scheduled");
        let mut lines =
            Vec::from_iter(state.into_iter().flat_map(|(_, it)| [it.headline, it.next]));
        lines.extend(self.explain_schedule(&spec.id));
        lines.extend(self.explain_global(spec));
        lines.extend(self.explain_autoscaling(spec));
        lines.extend(self.explain_pacing(spec));
        lines.extend(self.stale_warning(spec).map(|warning| warning.message));
        lines
    }
}
