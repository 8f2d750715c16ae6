//! The only code that adds, changes and removes pods. Each change updates the indexes, persists the
//! pod and notifies its watchers.

use std::collections::BTreeSet;

use super::pod::{SparkPod, SparkPodState};
use super::view::PodView;
use super::{SparkCore, SparkEffect, SparkRequestId, render};

/// How many deleted pods an application remembers.
const GONE_MAX: usize = 10;

impl SparkCore {
    pub(super) fn add_pod(&mut self, pod: SparkPod) {
        self.publish(pod, &BTreeSet::new());
    }

    pub(super) fn change_pod(&mut self, key: &str, change: impl FnOnce(&mut SparkPod)) {
        if let Some(mut pod) = self.unindex_pod(key) {
            let watchers = self.watchers(&pod);
            change(&mut pod);
            self.publish(pod, &watchers);
        }
    }

    /// Removes a pod. If it still has a task, that task is killed at its next status update.
    pub(super) fn remove_pod(&mut self, key: &str, reason: &str) {
        let Some(mut pod) = self.unindex_pod(key) else {
            return;
        };
        self.version += 1;
        pod.version = self.version;
        self.notify_watchers(self.watchers(&pod).iter(), "DELETED", &pod);
        self.records.delete(format!("pod/{key}"));
        if pod.run().is_some()
            && let Some(app) = self.apps.get_mut(&pod.app)
        {
            if pod.is_driver
                && let (SparkPodState::Ended(_, exit), Some(end)) = (&pod.state, &mut app.end)
            {
                end.exit_code = Some(exit.code);
            }
            if app.gone.len() >= GONE_MAX {
                app.gone.pop_front();
            }
            app.gone.push_back(PodView::gone(&pod, self.now, reason));
            self.persist_app(&pod.app);
        }
    }

    pub(super) fn remove_map(&mut self, key: &str) {
        if let Some(map) = self.maps.remove(key) {
            self.records.delete(format!("map/{key}"));
            if let Some(app) = self.apps.get_mut(&map.app) {
                app.live.maps.remove(key);
            }
        }
    }

    pub(super) fn persist_app(&mut self, id: &str) {
        if let Some(app) = self.apps.get(id) {
            self.records.put(format!("app/{id}"), app);
        }
    }

    /// Stores a pod and notifies watchers. As in Kubernetes, a watch whose selector no longer
    /// matches the pod sees a deletion.
    fn publish(&mut self, mut pod: SparkPod, before: &BTreeSet<SparkRequestId>) {
        self.version += 1;
        pod.version = self.version;
        let after = self.watchers(&pod);
        self.notify_watchers(after.difference(before), "ADDED", &pod);
        self.notify_watchers(after.intersection(before), "MODIFIED", &pod);
        self.notify_watchers(before.difference(&after), "DELETED", &pod);
        self.records.put(format!("pod/{}", pod.key()), &pod);
        self.index_pod(pod);
    }

    fn watchers(&self, pod: &SparkPod) -> BTreeSet<SparkRequestId> {
        [pod.app.as_str(), ""]
            .into_iter()
            .filter_map(|app| self.watches.get(app))
            .flatten()
            .filter(|(_, (namespace, selector))| {
                *namespace == pod.namespace && selector.selects(pod)
            })
            .map(|(id, _)| *id)
            .collect()
    }

    fn notify_watchers<'a>(
        &mut self,
        watchers: impl Iterator<Item = &'a SparkRequestId>,
        kind: &str,
        pod: &SparkPod,
    ) {
        let queue = std::cell::LazyCell::new(|| {
            allotment_framework_sdk::Bytes::from(render::event(kind, pod))
        });
        self.effects
            .extend(watchers.map(|id| SparkEffect::SendWatchEvents(*id, queue.clone())));
    }

    pub(super) fn index_pod(&mut self, pod: SparkPod) {
        let Some(app) = self.apps.get_mut(&pod.app) else {
            return;
        };
        let key = pod.key();
        app.live.pods.insert(key.clone());
        match &pod.state {
            SparkPodState::Waiting => {
                if app.live.waiting.is_empty() {
                    self.waiting_apps
                        .entry(app.role.clone())
                        .or_default()
                        .insert(pod.app.clone());
                }
                let same_shape = app.live.waiting.entry(pod.shape).or_default();
                if same_shape.is_empty() {
                    self.scheduler.wake();
                }
                same_shape.insert(pod.number, key.clone());
                self.scheduler.demand_changed(&app.role);
                self.stats.waiting += 1;
            }
            SparkPodState::Launched(run) => {
                self.tasks.insert(run.task.clone(), key.clone());
                if !pod.is_driver {
                    app.live.n_executors += 1;
                    app.live.milli_cpus += pod.shape.milli_cpus;
                }
            }
            SparkPodState::Incomplete | SparkPodState::Ended(..) => {}
        }
        self.pods.insert(key, pod);
    }

    fn unindex_pod(&mut self, key: &str) -> Option<SparkPod> {
        let pod = self.pods.remove(key)?;
        let app = self.apps.get_mut(&pod.app)?;
        app.live.pods.remove(key);
        match &pod.state {
            SparkPodState::Waiting => {
                let same_shape = app.live.waiting.get_mut(&pod.shape)?;
                same_shape.remove(&pod.number);
                if same_shape.is_empty() {
                    app.live.waiting.remove(&pod.shape);
                }
                if app.live.waiting.is_empty() {
                    let queue = self.waiting_apps.get_mut(&app.role)?;
                    queue.remove(&pod.app);
                    if queue.is_empty() {
                        self.waiting_apps.remove(&app.role);
                    }
                }
                self.scheduler.demand_changed(&app.role);
                self.stats.waiting -= 1;
            }
            SparkPodState::Launched(run) => {
                self.tasks.remove(&run.task);
                if !pod.is_driver {
                    app.live.n_executors -= 1;
                    app.live.milli_cpus -= pod.shape.milli_cpus;
                }
            }
            SparkPodState::Incomplete | SparkPodState::Ended(..) => {}
        }
        Some(pod)
    }
}
