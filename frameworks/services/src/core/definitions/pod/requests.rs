//! The handlers below `/v2/pods`.

use allotment_types::Timestamp;
use serde_json::{Value, json};

use crate::core::answer::Answer;
use crate::core::app::App;
use crate::core::change::Target;
use crate::core::id::{AppId, InstanceId, Version};
use crate::core::request::{KillHow, PodRequest};
use crate::core::view::definition;
use crate::core::{AppState, Core, parse};

fn missing(what: &str, name: &str) -> Answer {
    let shown: String = name.chars().take(300).collect();
    Answer::refuse(404, format!("{what} '{shown}' does not exist"))
}

impl Core {
    pub(in crate::core) fn on_pod(
        &mut self,
        now: Timestamp,
        id: &str,
        asked: PodRequest,
    ) -> Result<Answer, Answer> {
        let all = || self.apps.values().filter(|state| state.spec.pod.is_some());
        let body = match asked {
            PodRequest::List => all().map(|state| definition(&state.spec)).collect(),
            PodRequest::Statuses => all().map(|state| self.pod_status(state)).collect(),
            PodRequest::Show => definition(&self.pod(id)?.spec).into(),
            PodRequest::Status => self.pod_status(self.pod(id)?),
            PodRequest::Versions => self
                .pod_versions(id)?
                .map(|pod| json!(pod.version))
                .collect(),
            PodRequest::GetVersion(version) => {
                let wanted = Version::parse(&version);
                let found = self
                    .pod_versions(id)?
                    .find(|pod| Some(pod.version) == wanted);
                let shown: String = version.chars().take(60).collect();
                let said = format!("Pod '{id}' does not exist in version {shown}");
                definition(found.ok_or_else(|| Answer::refuse(404, said))?).into()
            }
            PodRequest::Put {
                body,
                is_new,
                force,
            } => return self.put_pod(now, id, &body, is_new, force),
            PodRequest::Delete { force } => {
                let id = self.pod(id)?.spec.id.clone();
                let begun = self.change(now, vec![(id, Target::Gone)], force)?;
                return Ok(Answer {
                    body: None,
                    ..begun.answer(202)
                });
            }
            PodRequest::Restart { force } => {
                let app = Box::new(App::clone(&self.pod(id)?.spec));
                let target = (app.id.clone(), Target::Be { app, restart: true });
                return Ok(self.change(now, vec![target], force)?.answer(200));
            }
            PodRequest::KillOne(one, how) => {
                let mut killed = self.kill_instances(now, id, std::slice::from_ref(&one), how)?;
                killed.pop().ok_or_else(|| missing("Task", &one))?
            }
            PodRequest::Kill(names, how) => self.kill_instances(now, id, &names, how)?.into(),
        };
        Ok(Answer::ok(body))
    }

    fn pod(&self, id: &str) -> Result<&AppState, Answer> {
        let found = AppId::parse(id).ok().and_then(|id| self.apps.get(&id));
        found
            .filter(|state| state.spec.pod.is_some())
            .ok_or_else(|| missing("Pod", id))
    }

    /// A pod's versions, newest first.
    fn pod_versions(&self, id: &str) -> Result<impl Iterator<Item = &App>, Answer> {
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
    ) -> Result<Answer, Answer> {
        let meant = (!is_new)
            .then(|| AppId::parse(path))
            .transpose()
            .map_err(|error| Answer::invalid("/id", error.to_string()))?;
        let named = body["id"].as_str().and_then(|id| AppId::parse(id).ok());
        if let Some((meant, named)) = meant.as_ref().zip(named)
            && *meant != named
        {
            return Err(Answer::refuse(
                400,
                format!("'{meant}' does not match definition's id ('{named}')"),
            ));
        }
        let (mut pod, mut warnings) = parse::pod(body, meant.as_ref(), &self.settings.role)?;
        let id = pod.id.clone();
        if is_new && self.pod(id.as_str()).is_ok() {
            return Err(Answer::refuse(
                409,
                format!("A pod with id [{id}] already exists."),
            ));
        }
        self.check_path(&id)?;
        self.admit(&mut pod, self.enforces_role(&id))?;
        let begun = self.change(now, vec![(id.clone(), Target::be(pod))], force)?;
        let answer = Answer {
            body: Some(definition(&self.pod(id.as_str())?.spec).into()),
            location: is_new.then(|| format!("/v2/pods{id}")),
            ..begun.answer(if is_new { 201 } else { 200 })
        };
        warnings.extend(self.warnings_about([&id].into_iter()));
        Ok(answer.warning(&warnings))
    }

    /// Kills those of these instances that are launched, and returns their state before the kill.
    fn kill_instances(
        &mut self,
        now: Timestamp,
        id: &str,
        names: &[String],
        how: KillHow,
    ) -> Result<Vec<Value>, Answer> {
        let pod = self.pod(id)?.spec.id.clone();
        let read = |(i, name): (usize, &String)| {
            InstanceId::parse(name).ok_or_else(|| {
                Answer::invalid(
                    &format!("/({i})"),
                    "is not a valid instance id; see the pod's status for its instance ids",
                )
            })
        };
        let ids: std::collections::BTreeSet<_> = names
            .iter()
            .enumerate()
            .map(read)
            .collect::<Result<_, _>>()?;
        let meant = self
            .fleet(&pod)
            .filter(|instance| ids.contains(&instance.id));
        let (to_kill, shown) = meant
            .filter_map(|i| Some(((pod.clone(), i.id.clone()), super::status::killed(i)?)))
            .unzip();
        self.kill(now, to_kill, how)?;
        Ok(shown)
    }
}
