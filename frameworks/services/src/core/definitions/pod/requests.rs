//! The handlers below `/v2/pods`.

use allotment_types::Timestamp;
use serde_json::{Value, json};

use crate::core::app::AppDefinition;
use crate::core::change::AppTarget;
use crate::core::id::{AppId, AppVersion, InstanceId};
use crate::core::request::{KillOptions, PodRequest};
use crate::core::response::ServicesResponse;
use crate::core::view::definition;
use crate::core::{AppState, ServicesCore, parse};

fn not_found(kind: &str, name: &str) -> ServicesResponse {
    let truncated: String = name.chars().take(300).collect();
    ServicesResponse::error(404, format!("{kind} '{truncated}' does not exist"))
}

impl ServicesCore {
    /// Handles a request below `/v2/pods`.
    pub(in crate::core) fn on_pod(
        &mut self,
        now: Timestamp,
        id: &str,
        operation: PodRequest,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let pods = || self.apps.values().filter(|state| state.spec.pod.is_some());
        let body = match operation {
            PodRequest::List => pods().map(|state| definition(&state.spec)).collect(),
            PodRequest::Statuses => pods().map(|state| self.pod_status(state)).collect(),
            PodRequest::Show => definition(&self.pod(id)?.spec).into(),
            PodRequest::Status => self.pod_status(self.pod(id)?),
            PodRequest::Versions => self
                .pod_versions(id)?
                .map(|pod| json!(pod.version))
                .collect(),
            PodRequest::GetVersion(version) => {
                let wanted = AppVersion::parse(&version);
                let found = self
                    .pod_versions(id)?
                    .find(|pod| Some(pod.version) == wanted);
                let truncated: String = version.chars().take(60).collect();
                let message = format!("Pod '{id}' does not exist in version {truncated}");
                definition(found.ok_or_else(|| ServicesResponse::error(404, message))?).into()
            }
            PodRequest::Put {
                body,
                is_new,
                force,
            } => return self.put_pod(now, id, &body, is_new, force),
            PodRequest::Delete { force } => {
                let id = self.pod(id)?.spec.id.clone();
                let started = self.deploy(now, vec![(id, AppTarget::Deleted)], force)?;
                return Ok(ServicesResponse {
                    body: None,
                    ..started.response(202)
                });
            }
            PodRequest::Restart { force } => {
                let app = Box::new(AppDefinition::clone(&self.pod(id)?.spec));
                let target = (app.id.clone(), AppTarget::Defined { app, restart: true });
                return Ok(self.deploy(now, vec![target], force)?.response(200));
            }
            PodRequest::KillOne(instance_id, options) => {
                let mut killed =
                    self.kill_instances(now, id, std::slice::from_ref(&instance_id), options)?;
                killed
                    .pop()
                    .ok_or_else(|| not_found("Task", &instance_id))?
            }
            PodRequest::Kill(names, options) => {
                self.kill_instances(now, id, &names, options)?.into()
            }
        };
        Ok(ServicesResponse::ok(body))
    }

    fn pod(&self, id: &str) -> Result<&AppState, ServicesResponse> {
        let found = AppId::parse(id).ok().and_then(|id| self.apps.get(&id));
        found
            .filter(|state| state.spec.pod.is_some())
            .ok_or_else(|| not_found("Pod", id))
    }

    /// A pod's versions, newest first.
    fn pod_versions(
        &self,
        id: &str,
    ) -> Result<impl Iterator<Item = &AppDefinition>, ServicesResponse> {
        let all = self.history.get(&self.pod(id)?.spec.id).into_iter();
        Ok(all.flat_map(|all| all.values().rev()).map(|pod| &**pod))
    }

    fn put_pod(
        &mut self,
        now: Timestamp,
        path: &str,
        body: &Value,
        is_new: bool,
        force: bool,
    ) -> Result<ServicesResponse, ServicesResponse> {
        let path_id = (!is_new)
            .then(|| AppId::parse(path))
            .transpose()
            .map_err(|error| ServicesResponse::invalid("/id", error.to_string()))?;
        let body_id = body["id"].as_str().and_then(|id| AppId::parse(id).ok());
        if let Some((path_id, body_id)) = path_id.as_ref().zip(body_id)
            && *path_id != body_id
        {
            return Err(ServicesResponse::error(
                400,
                format!("'{path_id}' does not match definition's id ('{body_id}')"),
            ));
        }
        let (mut pod, mut warnings) = parse::pod(body, path_id.as_ref(), &self.settings.role)?;
        let id = pod.id.clone();
        if is_new && self.pod(id.as_str()).is_ok() {
            return Err(ServicesResponse::error(
                409,
                format!("A pod with id [{id}] already exists."),
            ));
        }
        self.check_path(&id)?;
        self.admit(&mut pod, self.enforces_role(&id))?;
        let started = self
            .deploy(now, vec![(id.clone(), AppTarget::defined(pod))], force)
            .map_err(|it| it.and_earlier_warnings(&warnings))?;
        let answer = ServicesResponse {
            body: Some(definition(&self.pod(id.as_str())?.spec).into()),
            location: is_new.then(|| format!("/v2/pods{id}")),
            ..started.response(if is_new { 201 } else { 200 })
        };
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.with_warnings(&warnings))
    }

    /// Kills those of these instances that are launched, and returns their state before the kill.
    fn kill_instances(
        &mut self,
        now: Timestamp,
        id: &str,
        names: &[String],
        options: KillOptions,
    ) -> Result<Vec<Value>, ServicesResponse> {
        let pod = self.pod(id)?.spec.id.clone();
        let parse_id = |(i, name): (usize, &String)| {
            InstanceId::parse(name).ok_or_else(|| {
                ServicesResponse::invalid(
                    &format!("/({i})"),
                    "is not a valid instance id; see the pod's status for its instance ids",
                )
            })
        };
        let ids: std::collections::BTreeSet<_> = names
            .iter()
            .enumerate()
            .map(parse_id)
            .collect::<Result<_, _>>()?;
        let selected = self
            .instances_of(&pod)
            .filter(|instance| ids.contains(&instance.id));
        let (to_kill, views) = selected
            .filter_map(|i| {
                Some((
                    (pod.clone(), i.id.clone()),
                    super::status::kill_response(i)?,
                ))
            })
            .unzip();
        self.kill(now, to_kill, options)?;
        Ok(views)
    }
}
