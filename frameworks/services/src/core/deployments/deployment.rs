//! Deployments: a change of apps under way, the plan of its steps, and the locks it holds.
//!
//! The lock on an app *is* the deployment that lists it: there is no other record of it, so a
//! lock without a listed deployment cannot exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::core::app::App;
use crate::core::dependencies::Layers;
use crate::core::group::Groups;
use crate::core::id::{AppId, Version};

/// What is done to one app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It appears.
    Start,
    /// It goes away with all its instances.
    Stop,
    /// The number of instances changes.
    Scale,
    /// Every instance is replaced, rolling.
    Restart,
}

impl Kind {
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
pub struct Action {
    /// What is done.
    pub kind: Kind,
    /// To which app.
    pub app: AppId,
}

/// How one app changes.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// Which app.
    pub app: AppId,
    /// What it was; `None` when it is new.
    pub from: Option<Arc<App>>,
    /// What it becomes; `None` when it goes away.
    pub to: Option<Arc<App>>,
    /// What it runs while it waits for its dependencies; `None`: nothing. This differs from `from`
    /// when a superseded deployment never reached the app.
    pub meanwhile: Option<Arc<App>>,
}

impl Change {
    /// That of one app, among changes in the order of their ids.
    pub fn find<'a>(changes: &'a [Self], app: &AppId) -> Option<&'a Self> {
        changes.get(
            changes
                .binary_search_by(|change| change.app.cmp(app))
                .ok()?,
        )
    }

    /// Whether it is of a pod.
    pub fn is_pod(&self) -> bool {
        self.from
            .iter()
            .chain(&self.to)
            .any(|app| app.pod.is_some())
    }
}

/// A change of apps under way.
#[derive(Debug, Clone, PartialEq)]
pub struct Deployment {
    /// Its uuid.
    pub id: String,
    /// The version of what it brings.
    pub version: Version,
    /// What it changes, in the order of their ids, as in each step; these apps are locked.
    pub changes: Vec<Change>,
    /// Its steps; the actions of one run side by side.
    pub steps: Vec<Vec<Action>>,
    /// The step under way, from 0.
    pub step: usize,
    /// What the groups that it changes were before.
    pub groups: Groups,
}

impl Deployment {
    /// Whether it locks this app.
    pub fn locks(&self, app: &AppId) -> bool {
        Change::find(&self.changes, app).is_some()
    }

    /// What is being done to this app now.
    pub fn doing(&self, app: &AppId) -> Option<Kind> {
        let at = self
            .current()
            .binary_search_by(|action| action.app.cmp(app))
            .ok()?;
        self.current().get(at).map(|action| action.kind)
    }

    /// The actions under way.
    pub fn current(&self) -> &[Action] {
        self.steps.get(self.step).map_or(&[], Vec::as_slice)
    }

    /// The changes of the current and the later steps.
    pub fn unfinished(&self) -> Vec<&Change> {
        let actions = self.steps.iter().skip(self.step).flatten();
        let apps: BTreeSet<&AppId> = actions.map(|action| &action.app).collect();
        let all = self.changes.iter();
        all.filter(|change| apps.contains(&change.app)).collect()
    }

    /// The changes whose turn has not come: others are being made that they depend on.
    pub fn held(&self) -> Vec<&Change> {
        let works = |action: &&Action| matches!(action.kind, Kind::Scale | Kind::Restart);
        let left = self.steps.iter().skip(self.step);
        let steps = left.map(|step| step.iter().filter(works).map(|a| &a.app).collect());
        let mut steps = steps.skip_while(BTreeSet::<&AppId>::is_empty).skip(1);
        let Some(mut held) = steps.next() else {
            return Vec::new();
        };
        held.extend(steps.flatten());
        let all = self.changes.iter();
        all.filter(|change| held.contains(&change.app)).collect()
    }
}

/// The steps that bring `changes` about: stop, start, then scale and restart, side by side those
/// of one layer. `stale` tells whether an app has instances of an outdated configuration, which a
/// mere change of numbers would leave behind.
pub fn plan(
    changes: &[Change],
    stale: impl Fn(&AppId) -> bool,
    layers: &Layers,
) -> Vec<Vec<Action>> {
    let (mut stop, mut start) = (Vec::new(), Vec::new());
    let mut layered: BTreeMap<usize, Vec<Action>> = BTreeMap::new();
    for change in changes {
        let layer = layers.get(&change.app).copied().unwrap_or(0);
        let rest = layered.entry(layer).or_default();
        let action = |kind| Action {
            kind,
            app: change.app.clone(),
        };
        match (&change.from, &change.to) {
            (None, None) => {}
            (Some(_), None) => stop.push(action(Kind::Stop)),
            (from, Some(to)) => {
                if from.is_none() {
                    start.push(action(Kind::Start));
                }
                let config = |app: &Arc<App>| app.version_info.last_config_change_at;
                let mut earlier = from.iter().chain(&change.meanwhile);
                let renewed = earlier.any(|app| config(app) != config(to));
                let kind = if (renewed || stale(&change.app)) && to.instances > 0 {
                    Kind::Restart
                } else {
                    Kind::Scale
                };
                rest.push(action(kind));
            }
        }
    }
    let steps = [stop, start].into_iter().chain(layered.into_values());
    steps.filter(|step| !step.is_empty()).collect()
}
