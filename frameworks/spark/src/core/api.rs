//! Handles requests. Permissions have already been checked.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

use super::app::{ConfigMap, SparkApp, SparkAppLiveState, SparkAppOutcome};
use super::manifest::{self, NewMap, NewPod};
use super::pod::{APP, SparkPod, SparkPodState, key};
use super::request::{SparkAction, SparkRequest, SparkRequestScope, SparkResponse, success};
use super::selector::SparkSelector;
use super::{SparkCore, SparkEffect, SparkRequestId, record, render};

const RELEASED: &str = "Spark released it";

impl SparkCore {
    pub(super) fn on_request(
        &mut self,
        id: SparkRequestId,
        request: SparkRequest,
    ) -> Result<SparkResponse, SparkResponse> {
        let app = match request {
            SparkRequest::Spark(scope, action) => return self.on_action(id, &scope, action),
            SparkRequest::List => {
                return Ok(SparkResponse::ok(json!({"applications": self.list()})));
            }
            SparkRequest::Show(app) => app,
            SparkRequest::Remove(app) => {
                self.end_app(
                    &app,
                    SparkAppOutcome::Removed,
                    "it was removed with `allot spark rm` or in the web UI",
                );
                app
            }
        };
        let response = self.show(&app).map(|view| SparkResponse::ok(json!(view)));
        response.ok_or_else(|| {
            SparkResponse::error(
                404,
                format!("application `{app:.80}` not found; see `allot spark list`"),
            )
        })
    }

    fn on_action(
        &mut self,
        id: SparkRequestId,
        scope: &SparkRequestScope,
        action: SparkAction,
    ) -> Result<SparkResponse, SparkResponse> {
        self.check_owner(scope, &action)?;
        Ok(SparkResponse::ok(match action {
            SparkAction::CreatePod(pod) => return self.create_pod(scope, *pod),
            SparkAction::GetPod(name) => render::pod(self.pod(scope, &name)?),
            SparkAction::LabelPod(name, labels) => self.label_pod(scope, &name, labels)?,
            SparkAction::DeletePod(name) => {
                let pod = render::pod(self.pod(scope, &name)?);
                self.delete_pod(&key(&scope.namespace, &name));
                pod
            }
            SparkAction::ListPods(selector) => {
                self.mark_driver_alive(scope, selector.app());
                let mut list = json!({"apiVersion": "v1", "kind": "PodList", "metadata": {"resourceVersion": self.version.to_string()}});
                list["items"] = self
                    .selected(scope, &selector)
                    .into_iter()
                    .map(render::pod)
                    .collect();
                list
            }
            SparkAction::WatchPods(selector) => {
                self.watch(id, scope, selector);
                success()
            }
            SparkAction::DeletePods(selector) => {
                self.delete_pods(scope, &selector);
                success()
            }
            SparkAction::PutMap(map) => self.put_map(scope, map)?,
            SparkAction::DeleteMaps(selector) => {
                let chosen = within(&self.maps, scope)
                    .filter(|(_, map)| selector.matches(&map.name, "", &map.labels));
                for key in chosen.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                    self.remove_map(&key);
                }
                success()
            }
            SparkAction::NoOp(answer) => answer,
        }))
    }

    /// Rejects a change to the pods of another user's application. [`Self::admit`] does that for new
    /// objects.
    fn check_owner(
        &self,
        scope: &SparkRequestScope,
        action: &SparkAction,
    ) -> Result<(), SparkResponse> {
        let (pods, named) = match action {
            SparkAction::LabelPod(name, _) | SparkAction::DeletePod(name) => {
                (vec![self.pod(scope, name)?], None)
            }
            SparkAction::DeletePods(selector) => (self.selected(scope, selector), selector.app()),
            _ => return Ok(()),
        };
        let is_foreign = |id: &&str| {
            let owner = self.apps.get(*id).and_then(|app| app.owner.as_ref());
            owner
                .zip(scope.caller.as_ref())
                .is_some_and(|(owner, caller)| owner != caller)
        };
        let mut apps = pods.iter().map(|pod| pod.app.as_str()).chain(named);
        apps.find(is_foreign).map_or(Ok(()), |id| {
            let reason = format!("application {id} belongs to another user; ask its owner, or an operator to run `allot spark rm`");
            Err(SparkResponse::error(403, reason))
        })
    }

    fn pod(&self, scope: &SparkRequestScope, name: &str) -> Result<&SparkPod, SparkResponse> {
        let pod = self.pods.get(&key(&scope.namespace, name));
        pod.ok_or_else(|| {
            SparkResponse::error(
                404,
                format!("pod {name:.200} not found in namespace {}", scope.namespace),
            )
        })
    }

    fn selected(&self, scope: &SparkRequestScope, selector: &SparkSelector) -> Vec<&SparkPod> {
        let mut pods: Vec<&SparkPod> = match (selector.name(), selector.app()) {
            (Some(name), _) => self.pod(scope, name).into_iter().collect(),
            (None, Some(app)) => self.pods_of(app).collect(),
            (None, None) => within(&self.pods, scope).map(|(_, pod)| pod).collect(),
        };
        pods.retain(|pod| pod.namespace == scope.namespace && selector.selects(pod));
        pods
    }

    pub(super) fn pods_of(&self, app: &str) -> impl Iterator<Item = &SparkPod> + use<'_> {
        let keys = self
            .apps
            .get(app)
            .into_iter()
            .flat_map(|app| &app.live.pods);
        keys.filter_map(|key| self.pods.get(key))
    }

    /// Starts a watch with all existing pods, regardless of the requested version. Spark treats
    /// them as changes, and detects earlier deletions at its next list.
    fn watch(&mut self, id: SparkRequestId, scope: &SparkRequestScope, selector: SparkSelector) {
        self.mark_driver_alive(scope, selector.app());
        let existing: String = self
            .selected(scope, &selector)
            .into_iter()
            .map(|pod| render::event("ADDED", pod))
            .collect();
        if !existing.is_empty() {
            self.effects
                .push(SparkEffect::SendWatchEvents(id, existing.into()));
        }
        let watches = self
            .watches
            .entry(selector.app().unwrap_or_default().to_owned());
        watches
            .or_default()
            .insert(id, (scope.namespace.clone(), selector));
    }

    /// Records that the application's driver is alive.
    fn mark_driver_alive(&mut self, scope: &SparkRequestScope, id: Option<&str>) {
        if let Some(id) = id
            && let Some(app) = self.apps.get_mut(id)
            && app.namespace == scope.namespace
            && (app.owner.is_none() || app.owner == scope.caller)
        {
            app.live.last_contact_at = self.now;
            app.live.inherited = false;
            if app
                .end
                .take_if(|end| end.outcome == SparkAppOutcome::Lost)
                .is_some()
            {
                self.persist_app(id);
            }
        }
    }

    fn check_storage_limit(&self) -> Result<(), SparkResponse> {
        if !self.records.is_full() {
            return Ok(());
        }
        Err(SparkResponse::error(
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
    fn admit(
        &mut self,
        scope: &SparkRequestScope,
        id: &str,
    ) -> Result<&mut SparkApp, SparkResponse> {
        self.check_storage_limit()?;
        self.mark_driver_alive(scope, Some(id));
        let app = self.apps.entry(id.to_owned()).or_insert_with(|| {
            let app = SparkApp {
                name: String::new(),
                namespace: scope.namespace.clone(),
                role: scope.role.clone(),
                owner: scope.caller.clone(),
                created: self.now,
                driver: None,
                end: None,
                gone: VecDeque::new(),
                live: SparkAppLiveState {
                    last_contact_at: self.now,
                    ..SparkAppLiveState::default()
                },
            };
            self.records.put(format!("app/{id}"), &app);
            app
        });
        if app.namespace != scope.namespace || (app.owner.is_some() && app.owner != scope.caller) {
            return Err(SparkResponse::error(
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
                .take_if(|end| end.outcome == SparkAppOutcome::Finished)
                .is_some()
        {
            self.records.put(format!("app/{id}"), app);
        }
        match &app.end {
            Some(end) => Err(SparkResponse::error(
                403,
                format!("application {id} has ended: {}; submit it again", end.why),
            )),
            None => Ok(app),
        }
    }

    fn create_pod(
        &mut self,
        scope: &SparkRequestScope,
        new: NewPod,
    ) -> Result<SparkResponse, SparkResponse> {
        let key = key(&scope.namespace, &new.name);
        let created = |pod| SparkResponse {
            status: 201,
            body: render::pod(pod),
        };
        match self.pods.get(&key) {
            // The response was lost, and Spark's client is retrying.
            Some(pod) if pod.app == new.app && pod.shape == new.shape => return Ok(created(pod)),
            Some(pod) if !matches!(pod.state, SparkPodState::Ended(..)) => {
                return Err(SparkResponse::error(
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
            return Err(SparkResponse::error(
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
            self.persist_app(&new.app);
        }
        self.remove_pod(&key, "its name was reused");
        let pod = SparkPod {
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
                SparkPodState::Incomplete
            } else {
                SparkPodState::Waiting
            },
        };
        let body = render::pod(&pod);
        self.add_pod(pod);
        self.complete(&key);
        Ok(SparkResponse { status: 201, body })
    }

    /// Queues a driver once its config maps have arrived.
    fn complete(&mut self, key: &str) {
        if let Some(pod) = self.pods.get(key)
            && let (SparkPodState::Incomplete, Some(program)) = (&pod.state, &pod.program)
            && program
                .mounts
                .values()
                .all(|map| self.map_of(pod, map).is_some())
        {
            self.change_pod(key, |pod| pod.state = SparkPodState::Waiting);
        }
    }

    /// Finds a config map. Pods get only the files of their own application.
    pub(super) fn map_of(&self, pod: &SparkPod, name: &str) -> Option<&ConfigMap> {
        self.maps
            .get(&key(&pod.namespace, name))
            .filter(|map| map.app == pod.app)
    }

    fn put_map(&mut self, scope: &SparkRequestScope, new: NewMap) -> Result<Value, SparkResponse> {
        let invalid = |message| SparkResponse::error(422, message);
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
            return Err(SparkResponse::error(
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
        self.records.put(format!("map/{key}"), &map);
        self.maps.insert(key, map);
        if let Some(driver) = driver {
            self.complete(&driver);
        }
        Ok(answer)
    }

    fn label_pod(
        &mut self,
        scope: &SparkRequestScope,
        name: &str,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<Value, SparkResponse> {
        let pod = self.pod(scope, name)?;
        let mut labels = pod.labels.clone();
        for (label, value) in changes.into_iter().filter(|(label, _)| label != APP) {
            match value {
                Some(value) => labels.insert(label, value),
                None => labels.remove(&label),
            };
        }
        if labels != pod.labels {
            self.check_storage_limit()?;
            manifest::check_labels(&labels)
                .map_err(|error| SparkResponse::error(422, error.to_string()))?;
            self.change_pod(&pod.key(), |pod| pod.labels = labels);
        }
        Ok(render::pod(self.pod(scope, name)?))
    }

    fn delete_pod(&mut self, key: &str) {
        match self.pods.get(key) {
            Some(pod) if pod.is_driver && !matches!(pod.state, SparkPodState::Ended(..)) => {
                self.end_app(
                    &pod.app.clone(),
                    SparkAppOutcome::Removed,
                    "its driver's pod was deleted",
                );
            }
            _ => self.stop_pod(key, RELEASED, None),
        }
    }

    fn delete_pods(&mut self, scope: &SparkRequestScope, selector: &SparkSelector) {
        for key in self
            .selected(scope, selector)
            .into_iter()
            .map(SparkPod::key)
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
            self.end_app(id, SparkAppOutcome::Finished, "its driver stopped");
        }
    }
}

/// The objects in a namespace.
fn within<'a, T>(
    objects: &'a BTreeMap<String, T>,
    scope: &SparkRequestScope,
) -> impl Iterator<Item = (&'a String, &'a T)> + use<'a, T> {
    let prefix = key(&scope.namespace, "");
    objects
        .range(prefix.clone()..)
        .take_while(move |(key, _)| key.starts_with(&prefix))
}
