//! Deployments: a change of apps in progress, the plan of its steps, and the locks it holds.
//!
//! The lock on an app *is* the deployment that lists it. There is no other record of it, so a lock
//! cannot exist without a listed deployment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::core::app::AppDefinition;
use crate::core::dependencies::Layers;
use crate::core::group::GroupChanges;
use crate::core::id::{AppId, AppVersion};

/// The kind of action on one app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeploymentActionKind {
    /// The app is created.
    Start,
    /// The app is deleted with all its instances.
    Stop,
    /// The number of instances changes.
    Scale,
    /// Every instance is replaced in a rolling update.
    Restart,
}

impl DeploymentActionKind {
    /// The name that Marathon gives it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Start => "StartApplication",
            Self::Stop => "StopApplication",
            Self::Scale => "ScaleApplication",
            Self::Restart => "RestartApplication",
        }
    }

    /// The action of this name.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Start, Self::Stop, Self::Scale, Self::Restart]
            .into_iter()
            .find(|kind| kind.name() == name)
    }
}

/// One action of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentAction {
    /// The kind of action.
    pub kind: DeploymentActionKind,
    /// The app.
    pub app: AppId,
}

/// How one app changes.
#[derive(Debug, Clone, PartialEq)]
pub struct DeploymentAppChange {
    /// The app.
    pub app: AppId,
    /// The previous definition, or `None` for a new app.
    pub from: Option<Arc<AppDefinition>>,
    /// The new definition, or `None` if the app is deleted.
    pub to: Option<Arc<AppDefinition>>,
    /// The definition that the app runs while it waits for its dependencies, if any. This differs
    /// from `from` when a superseded deployment never reached the app.
    pub interim_definition: Option<Arc<AppDefinition>>,
}

impl DeploymentAppChange {
    /// Finds an app's change in a list that is sorted by app id.
    pub fn find<'a>(changes: &'a [Self], app: &AppId) -> Option<&'a Self> {
        changes.get(
            changes
                .binary_search_by(|change| change.app.cmp(app))
                .ok()?,
        )
    }

    /// Whether the change concerns a pod.
    pub fn is_pod(&self) -> bool {
        self.from
            .iter()
            .chain(&self.to)
            .any(|app| app.pod.is_some())
    }
}

/// A change of apps in progress.
#[derive(Debug, Clone, PartialEq)]
pub struct Deployment {
    /// Its uuid.
    pub id: String,
    /// The version that it deploys.
    pub version: AppVersion,
    /// The changes, sorted by app id like the actions of each step. These apps are locked.
    pub changes: Vec<DeploymentAppChange>,
    /// The steps. The actions of one step run in parallel.
    pub steps: Vec<Vec<DeploymentAction>>,
    /// The index of the current step.
    pub step: usize,
    /// The previous states of the groups that it changes.
    pub groups: GroupChanges,
}

impl Deployment {
    /// Whether it locks this app.
    pub fn locks(&self, app: &AppId) -> bool {
        DeploymentAppChange::find(&self.changes, app).is_some()
    }

    /// The current action on this app.
    pub fn current_action(&self, app: &AppId) -> Option<DeploymentActionKind> {
        let index = self
            .current()
            .binary_search_by(|action| action.app.cmp(app))
            .ok()?;
        self.current().get(index).map(|action| action.kind)
    }

    /// The actions of the current step.
    pub fn current(&self) -> &[DeploymentAction] {
        self.steps.get(self.step).map_or(&[], Vec::as_slice)
    }

    /// The changes of the current and the later steps.
    pub fn unfinished(&self) -> Vec<&DeploymentAppChange> {
        let actions = self.steps.iter().skip(self.step).flatten();
        let apps: BTreeSet<&AppId> = actions.map(|action| &action.app).collect();
        let all = self.changes.iter();
        all.filter(|change| apps.contains(&change.app)).collect()
    }

    /// The changes that still wait for changes of their dependencies.
    pub fn held(&self) -> Vec<&DeploymentAppChange> {
        let changes_instances = |action: &&DeploymentAction| {
            matches!(
                action.kind,
                DeploymentActionKind::Scale | DeploymentActionKind::Restart
            )
        };
        let remaining = self.steps.iter().skip(self.step);
        let steps = remaining.map(|step| {
            step.iter()
                .filter(changes_instances)
                .map(|a| &a.app)
                .collect()
        });
        let mut steps = steps.skip_while(BTreeSet::<&AppId>::is_empty).skip(1);
        let Some(mut held) = steps.next() else {
            return Vec::new();
        };
        held.extend(steps.flatten());
        let all = self.changes.iter();
        all.filter(|change| held.contains(&change.app)).collect()
    }
}

/// The steps that apply `changes`: stop, start, then scale and restart, with the apps of one layer
/// in parallel.
///
/// `stale` tells whether an app has instances of an outdated configuration, which scaling alone
/// would not replace.
pub fn plan_steps(
    changes: &[DeploymentAppChange],
    stale: impl Fn(&AppId) -> bool,
    layers: &Layers,
) -> Vec<Vec<DeploymentAction>> {
    let (mut stop, mut start) = (Vec::new(), Vec::new());
    let mut layered: BTreeMap<usize, Vec<DeploymentAction>> = BTreeMap::new();
    for change in changes {
        let layer = layers.get(&change.app).copied().unwrap_or(0);
        let layer_actions = layered.entry(layer).or_default();
        let action = |kind| DeploymentAction {
            kind,
            app: change.app.clone(),
        };
        match (&change.from, &change.to) {
            (None, None) => {}
            (Some(_), None) => stop.push(action(DeploymentActionKind::Stop)),
            (from, Some(to)) => {
                if from.is_none() {
                    start.push(action(DeploymentActionKind::Start));
                }
                let config = |app: &Arc<AppDefinition>| app.version_info.last_config_change_at;
                let mut earlier = from.iter().chain(&change.interim_definition);
                let has_new_config = earlier.any(|app| config(app) != config(to));
                let kind = if (has_new_config || stale(&change.app)) && to.instances > 0 {
                    DeploymentActionKind::Restart
                } else {
                    DeploymentActionKind::Scale
                };
                layer_actions.push(action(kind));
            }
        }
    }
    let steps = [stop, start].into_iter().chain(layered.into_values());
    steps.filter(|step| !step.is_empty()).collect()
}

// Release 0.1.0 has these names.
#[doc(hidden)]
pub use self::{
    DeploymentAction as Action, DeploymentActionKind as Kind, DeploymentAppChange as Change,
    plan_steps as plan,
};
