//! The only code that adds, changes and removes pods. Each change updates the indexes, persists the
//! pod and notifies its watchers.

use std::collections::BTreeSet;

use super::pod::{Pod, State};
use super::view::PodView;
use super::{Core, Effect, RequestId, render};

/// How many deleted pods an application remembers.
const GONE_MAX: usize = 10;

impl Core {
    pub(super) fn add_pod(&mut self, pod: Pod) {
        self.publish(pod, &BTreeSet::new());
    }

    pub(super) fn change_pod(&mut self, key: &str, change: impl FnOnce(&mut Pod)) {
        if let Some(mut pod) = self.withdraw(key) {
            let watchers = self.watchers(&pod);
            change(&mut pod);
            self.publish(pod, &watchers);
        }
    }

    /// Removes a pod. If it still has a task, that task is killed at its next status update.
    pub(super) fn forget_pod(&mut self, key: &str, why: &str) {
        let Some(mut pod) = self.withdraw(key) else {
            return;
        };
        self.version += 1;
        pod.version = self.version;
        self.tell(self.watchers(&pod).iter(), "DELETED", &pod);
        self.kept.delete(format!("pod/{key}"));
        if pod.run().is_some()
            && let Some(app) = self.apps.get_mut(&pod.app)
        {
            if pod.is_driver
                && let (State::Ended(_, exit), Some(end)) = (&pod.state, &mut app.end)
            {
                end.exit_code = Some(exit.code);
            }
            if app.gone.len() >= GONE_MAX {
                app.gone.pop_front();
            }
            app.gone.push_back(PodView::gone(&pod, self.now, why));
            self.keep_app(&pod.app);
        }
    }

    pub(super) fn forget_map(&mut self, key: &str) {
        if let Some(map) = self.maps.remove(key) {
            self.kept.delete(format!("map/{key}"));
            if let Some(app) = self.apps.get_mut(&map.app) {
                app.live.maps.remove(key);
            }
        }
    }

    pub(super) fn keep_app(&mut self, id: &str) {
        if let Some(app) = self.apps.get(id) {
            self.kept.put(format!("app/{id}"), app);
        }
    }

    /// Stores a pod and notifies watchers. As in Kubernetes, a watch whose selector no longer
    /// matches the pod sees a deletion.
    fn publish(&mut self, mut pod: Pod, before: &BTreeSet<RequestId>) {
        self.version += 1;
        pod.version = self.version;
        let after = self.watchers(&pod);
        self.tell(after.difference(before), "ADDED", &pod);
        self.tell(after.intersection(before), "MODIFIED", &pod);
        self.tell(before.difference(&after), "DELETED", &pod);
        self.kept.put(format!("pod/{}", pod.key()), &pod);
        self.enter(pod);
    }

    fn watchers(&self, pod: &Pod) -> BTreeSet<RequestId> {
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

    fn tell<'a>(&mut self, watchers: impl Iterator<Item = &'a RequestId>, kind: &str, pod: &Pod) {
        let line = std::cell::LazyCell::new(|| {
            allotment_framework_sdk::Bytes::from(render::event(kind, pod))
        });
        self.out
            .extend(watchers.map(|id| Effect::Tell(*id, line.clone())));
    }

    pub(super) fn enter(&mut self, pod: Pod) {
        let Some(app) = self.apps.get_mut(&pod.app) else {
            return;
        };
        let key = pod.key();
        app.live.pods.insert(key.clone());
        match &pod.state {
            State::Waiting => {
                if app.live.waiting.is_empty() {
                    self.line
                        .entry(app.role.clone())
                        .or_default()
                        .insert(pod.app.clone());
                }
                let alike = app.live.waiting.entry(pod.shape).or_default();
                if alike.is_empty() {
                    self.scheduler.wake();
                }
                alike.insert(pod.number, key.clone());
                self.scheduler.demand_changed(&app.role);
                self.stats.waiting += 1;
            }
            State::Launched(run) => {
                self.tasks.insert(run.task.clone(), key.clone());
                if !pod.is_driver {
                    app.live.n_executors += 1;
                    app.live.milli_cpus += pod.shape.milli_cpus;
                }
            }
            State::Incomplete | State::Ended(..) => {}
        }
        self.pods.insert(key, pod);
    }

    fn withdraw(&mut self, key: &str) -> Option<Pod> {
        let pod = self.pods.remove(key)?;
        let app = self.apps.get_mut(&pod.app)?;
        app.live.pods.remove(key);
        match &pod.state {
            State::Waiting => {
                let alike = app.live.waiting.get_mut(&pod.shape)?;
                alike.remove(&pod.number);
                if alike.is_empty() {
                    app.live.waiting.remove(&pod.shape);
                }
                if app.live.waiting.is_empty() {
                    let line = self.line.get_mut(&app.role)?;
                    line.remove(&pod.app);
                    if line.is_empty() {
                        self.line.remove(&app.role);
                    }
                }
                self.scheduler.demand_changed(&app.role);
                self.stats.waiting -= 1;
            }
            State::Launched(run) => {
                self.tasks.remove(&run.task);
                if !pod.is_driver {
                    app.live.n_executors -= 1;
                    app.live.milli_cpus -= pod.shape.milli_cpus;
                }
            }
            State::Incomplete | State::Ended(..) => {}
        }
        Some(pod)
    }
}
