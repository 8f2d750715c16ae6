//! Handles requests. Permissions have already been checked.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

use super::app::{App, ConfigMap, Live, Outcome};
use super::manifest::{self, NewMap, NewPod};
use super::pod::{APP, Pod, State, key};
use super::request::{Action, Answer, Request, Scope, success};
use super::selector::Selector;
use super::{Core, Effect, RequestId, record, render};

const GIVEN_BACK: &str = "Spark released it";

impl Core {
    pub(super) fn on_request(&mut self, id: RequestId, request: Request) -> Result<Answer, Answer> {
        let app = match request {
            Request::Spark(scope, action) => return self.on_action(id, &scope, action),
            Request::List => return Ok(Answer::ok(json!({"applications": self.list()}))),
            Request::Show(app) => app,
            Request::Remove(app) => {
                self.end_app(
                    &app,
                    Outcome::Removed,
                    "it was removed with `allot spark rm` or in the web UI",
                );
                app
            }
        };
        let shown = self.show(&app).map(|view| Answer::ok(json!(view)));
        shown.ok_or_else(|| {
            Answer::refuse(
                404,
                format!("application `{app:.80}` not found; see `allot spark list`"),
            )
        })
    }

    fn on_action(
        &mut self,
        id: RequestId,
        scope: &Scope,
        action: Action,
    ) -> Result<Answer, Answer> {
        Ok(Answer::ok(match action {
            Action::CreatePod(pod) => return self.create_pod(scope, *pod),
            Action::GetPod(name) => render::pod(self.pod(scope, &name)?),
            Action::LabelPod(name, labels) => self.label_pod(scope, &name, labels)?,
            Action::DeletePod(name) => {
                let pod = render::pod(self.pod(scope, &name)?);
                self.delete_pod(&key(&scope.namespace, &name));
                pod
            }
            Action::ListPods(selector) => {
                self.hear(scope, selector.app());
                let mut list = json!({"apiVersion": "v1", "kind": "PodList", "metadata": {"resourceVersion": self.version.to_string()}});
                list["items"] = self
                    .selected(scope, &selector)
                    .into_iter()
                    .map(render::pod)
                    .collect();
                list
            }
            Action::WatchPods(selector) => {
                self.watch(id, scope, selector);
                success()
            }
            Action::DeletePods(selector) => {
                self.delete_pods(scope, &selector);
                success()
            }
            Action::PutMap(map) => self.put_map(scope, map)?,
            Action::DeleteMaps(selector) => {
                let chosen = within(&self.maps, scope)
                    .filter(|(_, map)| selector.matches(&map.name, "", &map.labels));
                for key in chosen.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                    self.forget_map(&key);
                }
                success()
            }
            Action::Needless(answer) => answer,
        }))
    }

    fn pod(&self, scope: &Scope, name: &str) -> Result<&Pod, Answer> {
        let pod = self.pods.get(&key(&scope.namespace, name));
        pod.ok_or_else(|| {
            Answer::refuse(
                404,
                format!("pod {name:.200} not found in namespace {}", scope.namespace),
            )
        })
    }

    fn selected(&self, scope: &Scope, selector: &Selector) -> Vec<&Pod> {
        let mut pods: Vec<&Pod> = match (selector.name(), selector.app()) {
            (Some(name), _) => self.pod(scope, name).into_iter().collect(),
            (None, Some(app)) => self.pods_of(app).collect(),
            (None, None) => within(&self.pods, scope).map(|(_, pod)| pod).collect(),
        };
        pods.retain(|pod| pod.namespace == scope.namespace && selector.selects(pod));
        pods
    }

    pub(super) fn pods_of(&self, app: &str) -> impl Iterator<Item = &Pod> + use<'_> {
        let keys = self
            .apps
            .get(app)
            .into_iter()
            .flat_map(|app| &app.live.pods);
        keys.filter_map(|key| self.pods.get(key))
    }

    /// Starts a watch with all existing pods, regardless of the requested version. Spark treats
    /// them as changes, and detects earlier deletions at its next list.
    fn watch(&mut self, id: RequestId, scope: &Scope, selector: Selector) {
        self.hear(scope, selector.app());
        let there: String = self
            .selected(scope, &selector)
            .into_iter()
            .map(|pod| render::event("ADDED", pod))
            .collect();
        if !there.is_empty() {
            self.out.push(Effect::Tell(id, there.into()));
        }
        let watches = self
            .watches
            .entry(selector.app().unwrap_or_default().to_owned());
        watches
            .or_default()
            .insert(id, (scope.namespace.clone(), selector));
    }

    /// Records that the application's driver is alive.
    fn hear(&mut self, scope: &Scope, id: Option<&str>) {
        if let Some(id) = id
            && let Some(app) = self.apps.get_mut(id)
            && app.namespace == scope.namespace
            && (app.owner.is_none() || app.owner == scope.caller)
        {
            app.live.heard = self.now;
            app.live.inherited = false;
            if app
                .end
                .take_if(|end| end.outcome == Outcome::Lost)
                .is_some()
            {
                self.keep_app(id);
            }
        }
    }

    fn check_room(&self) -> Result<(), Answer> {
        if !self.kept.is_full() {
            return Ok(());
        }
        Err(Answer::refuse(
            403,
            format!(
                "{} pods and their configuration have reached the storage limit of {} MiB; lower \
                 spark.kubernetes.allocation.maxPendingPods, or remove applications",
                self.pods.len(),
                record::LEN_MAX >> 20
            ),
        ))
    }

    /// Returns the application to which an object is being added, creating it if necessary.
    fn admit(&mut self, scope: &Scope, id: &str) -> Result<&mut App, Answer> {
        self.check_room()?;
        self.hear(scope, Some(id));
        let app = self.apps.entry(id.to_owned()).or_insert_with(|| {
            let app = App {
                name: String::new(),
                namespace: scope.namespace.clone(),
                role: scope.role.clone(),
                owner: scope.caller.clone(),
                created: self.now,
                driver: None,
                end: None,
                gone: VecDeque::new(),
                live: Live {
                    heard: self.now,
                    ..Live::default()
                },
            };
            self.kept.put(format!("app/{id}"), &app);
            app
        });
        if app.namespace != scope.namespace || (app.owner.is_some() && app.owner != scope.caller) {
            return Err(Answer::refuse(
                403,
                format!(
                    "application {id} belongs to another namespace or user; unset spark.app.id"
                ),
            ));
        }
        // A program may stop its context and start another under the same ID.
        if app.driver.is_none()
            && app
                .end
                .take_if(|end| end.outcome == Outcome::Finished)
                .is_some()
        {
            self.kept.put(format!("app/{id}"), app);
        }
        match &app.end {
            Some(end) => Err(Answer::refuse(
                403,
                format!("application {id} has ended: {}; submit it again", end.why),
            )),
            None => Ok(app),
        }
    }

    fn create_pod(&mut self, scope: &Scope, new: NewPod) -> Result<Answer, Answer> {
        let key = key(&scope.namespace, &new.name);
        let created = |pod| Answer {
            status: 201,
            body: render::pod(pod),
        };
        match self.pods.get(&key) {
            // The response was lost, and Spark's client is retrying.
            Some(pod) if pod.app == new.app && pod.shape == new.shape => return Ok(created(pod)),
            Some(pod) if !matches!(pod.state, State::Ended(..)) => {
                return Err(Answer::refuse(
                    409,
                    format!(
                        "pod {} already exists in application {}; choose another name",
                        pod.name, pod.app
                    ),
                ));
            }
            _ => {}
        }
        let app = self.admit(scope, &new.app)?;
        if new.is_driver && app.driver.is_some() {
            return Err(Answer::refuse(
                409,
                format!(
                    "application {} already has a driver; unset spark.app.id",
                    new.app
                ),
            ));
        }
        if new.is_driver || app.name.is_empty() {
            app.name = format!(
                "{:.200}",
                new.labels.get("spark-app-name").unwrap_or(&new.name)
            );
            if new.is_driver {
                app.driver = Some(key.clone());
            }
            self.keep_app(&new.app);
        }
        self.forget_pod(&key, "its name was reused");
        let pod = Pod {
            namespace: scope.namespace.clone(),
            name: new.name,
            app: new.app,
            is_driver: new.is_driver,
            number: self.version + 1,
            version: self.version + 1,
            created: self.now,
            labels: new.labels,
            container: new.container,
            image: new.image,
            shape: new.shape,
            program: Some(Box::new(new.program)),
            state: if new.is_driver {
                State::Incomplete
            } else {
                State::Waiting
            },
        };
        let body = render::pod(&pod);
        self.add_pod(pod);
        self.complete(&key);
        Ok(Answer { status: 201, body })
    }

    /// Queues a driver once its config maps have arrived.
    fn complete(&mut self, key: &str) {
        if let Some(pod) = self.pods.get(key)
            && let (State::Incomplete, Some(program)) = (&pod.state, &pod.program)
            && program
                .mounts
                .values()
                .all(|map| self.map_of(pod, map).is_some())
        {
            self.change_pod(key, |pod| pod.state = State::Waiting);
        }
    }

    /// Finds a config map. Pods get only the files of their own application.
    pub(super) fn map_of(&self, pod: &Pod, name: &str) -> Option<&ConfigMap> {
        self.maps
            .get(&key(&pod.namespace, name))
            .filter(|map| map.app == pod.app)
    }

    fn put_map(&mut self, scope: &Scope, new: NewMap) -> Result<Value, Answer> {
        let invalid = |message| Answer::refuse(422, message);
        let id = match (new.labels.get(APP), &new.pod) {
            (Some(app), _) => {
                manifest::name(APP, app).map_err(|error| invalid(error.to_string()))?
            }
            (None, Some(pod)) => self.pod(scope, pod)?.app.clone(),
            (None, None) => {
                return Err(invalid(format!(
                    "config map {} belongs to no application; give it the label {APP}",
                    new.name
                )));
            }
        };
        let key = key(&scope.namespace, &new.name);
        if let Some(other) = self.maps.get(&key).filter(|map| map.app != id) {
            return Err(Answer::refuse(
                409,
                format!(
                    "config map {} already exists in application {}",
                    new.name, other.app
                ),
            ));
        }
        let app = self.admit(scope, &id)?;
        app.live.maps.insert(key.clone());
        let driver = app.driver.clone();
        let answer = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": new.name, "namespace": scope.namespace}});
        let map = ConfigMap {
            app: id,
            name: new.name,
            labels: new.labels,
            files: new.files,
        };
        self.kept.put(format!("map/{key}"), &map);
        self.maps.insert(key, map);
        if let Some(driver) = driver {
            self.complete(&driver);
        }
        Ok(answer)
    }

    fn label_pod(
        &mut self,
        scope: &Scope,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Value, Answer> {
        let pod = self.pod(scope, name)?;
        let mut labels = pod.labels.clone();
        for (label, value) in changes.into_iter().filter(|(label, _)| label != APP) {
            match value {
                Some(value) => labels.insert(label, value),
                None => labels.remove(&label),
            };
        }
        if labels != pod.labels {
            self.check_room()?;
            manifest::check_labels(&labels)
                .map_err(|error| Answer::refuse(422, error.to_string()))?;
            self.change_pod(&pod.key(), |pod| pod.labels = labels);
        }
        Ok(render::pod(self.pod(scope, name)?))
    }

    fn delete_pod(&mut self, key: &str) {
        match self.pods.get(key) {
            Some(pod) if pod.is_driver && !matches!(pod.state, State::Ended(..)) => {
                self.end_app(
                    &pod.app.clone(),
                    Outcome::Removed,
                    "its driver's pod was deleted",
                );
            }
            _ => self.stop_pod(key, GIVEN_BACK, None),
        }
    }

    fn delete_pods(&mut self, scope: &Scope, selector: &Selector) {
        for key in self
            .selected(scope, selector)
            .into_iter()
            .map(Pod::key)
            .collect::<Vec<_>>()
        {
            self.delete_pod(&key);
        }
        if let Some(id) = selector.app().filter(|_| selector.is_all_executors())
            && self
                .apps
                .get(id)
                .is_some_and(|app| app.driver.is_none() && app.namespace == scope.namespace)
        {
            self.end_app(id, Outcome::Finished, "its driver stopped");
        }
    }
}

/// The objects in a namespace.
fn within<'a, T>(
    things: &'a BTreeMap<String, T>,
    scope: &Scope,
) -> impl Iterator<Item = (&'a String, &'a T)> + use<'a, T> {
    let prefix = key(&scope.namespace, "");
    things
        .range(prefix.clone()..)
        .take_while(move |(key, _)| key.starts_with(&prefix))
}
