//! Replaces references to secrets in the tasks of an ACCEPT by their values, as Mesos' secret
//! resolver modules do. The framework never sees the values, but needs the permission to read them.

use std::collections::BTreeMap;

use allotment_client::audit;
use allotment_proto::mesos::{self, Secret, secret};
use allotment_proto::scheduler::{self, call::RejectedTask};
use allotment_security::{Object, PrincipalKind, Right};
use bytes::Bytes;
use tonic::{Code, Status};

use super::AccessService;
use super::gate::{AuthenticatedCall, denied};
use super::secrets::normalized;

/// The values that one call has looked up, by name and key.
type ResolvedSecrets = BTreeMap<(String, Option<String>), Result<Bytes, Status>>;

impl AccessService {
    /// Replaces the secret references in a call by their values. A task with a reference that
    /// cannot be resolved is added to `call.rejected_tasks`.
    pub(in super::super) async fn resolve_references(
        &self,
        request: &AuthenticatedCall,
        call: &mut scheduler::Call,
    ) {
        let mut values = ResolvedSecrets::new();
        for (task_id, secret) in references(call.accept.as_mut()) {
            let Some(reference) = secret.reference.clone() else {
                continue;
            };
            let key = (reference.name, reference.key);
            if !values.contains_key(&key) {
                let value = self.look_up(request, &key.0, key.1.as_deref()).await;
                values.insert(key.clone(), value);
            }
            match &values[&key] {
                Ok(data) => {
                    *secret = Secret {
                        r#type: Some(secret::Type::Value.into()),
                        reference: None,
                        value: Some(secret::Value { data: data.clone() }),
                    };
                }
                Err(status) => call.rejected_tasks.push(RejectedTask {
                    task_id: task_id.to_owned(),
                    message: status.message().to_owned(),
                    unauthorized: status.code() == Code::PermissionDenied,
                }),
            }
        }
    }

    async fn look_up(
        &self,
        request: &AuthenticatedCall,
        name: &str,
        key: Option<&str>,
    ) -> Result<Bytes, Status> {
        let path = normalized(name)?;
        let allowed = request.with_current(|caller| caller.may(Right::Run, Object::App(&path)));
        let value = match allowed {
            Ok(()) => self.reveal(&path).await,
            Err(error) => Err(denied(error)),
        };
        let caller = &request.caller;
        if caller.is_limited() && (value.is_err() || caller.kind() != Some(PrincipalKind::Program))
        {
            let outcome = value
                .as_ref()
                .map_or_else(audit::of_status, |_| "ok".to_owned());
            request.record("Secrets/Get".to_owned(), format!("secret {path}"), outcome);
        }
        let Some(key) = key else {
            return value;
        };
        let members: serde_json::Value = serde_json::from_slice(&value?).unwrap_or_default();
        let member = members.get(key).and_then(serde_json::Value::as_str);
        member.map(|text| text.to_owned().into()).ok_or_else(|| {
            Status::not_found(format!(
                "secret {path} is not a JSON object with the string \"{key:.100}\"; correct or omit \
                 `reference.key`"
            ))
        })
    }
}

/// The well-formed references in an ACCEPT, each with the id of a task that needs it.
fn references(accept: Option<&mut scheduler::call::Accept>) -> Vec<(&str, &mut Secret)> {
    let mut found = Vec::new();
    for operation in accept.into_iter().flat_map(|accept| &mut accept.operations) {
        let (mut shared, grouped) = match &mut operation.launch_group {
            Some(group) => (Some(&mut group.executor), Some(&mut group.task_group.tasks)),
            None => (None, None),
        };
        let single = operation.launch.iter_mut().flat_map(|l| &mut l.task_infos);
        for task in grouped.into_iter().flatten().chain(single) {
            let mut commands = Vec::from_iter(task.command.as_mut());
            let mut containers = Vec::from_iter(task.container.as_deref_mut());
            commands.extend(task.health_check.as_mut().and_then(|h| h.command.as_mut()));
            let check = task.check.as_mut().and_then(|check| check.command.as_mut());
            commands.extend(check.map(|check| &mut check.command));
            // A group fails as a whole, so its executor's secrets are attributed to its first task.
            for executor in task
                .executor
                .as_deref_mut()
                .into_iter()
                .chain(shared.take())
            {
                commands.extend(executor.command.as_mut());
                containers.extend(executor.container.as_mut());
            }
            let variables = commands.into_iter().filter_map(|c| c.environment.as_mut());
            let variables = variables.flat_map(|environment| &mut environment.variables);
            let secrets = variables.filter_map(|variable| variable.secret.as_deref_mut());
            let secrets = secrets.chain(containers.into_iter().flat_map(container_secrets));
            let id = task.task_id.value.as_str();
            let is_reference =
                |s: &&mut Secret| s.r#type() == secret::Type::Reference && s.value.is_none();
            found.extend(secrets.filter(is_reference).map(|secret| (id, secret)));
        }
    }
    found
}

fn container_secrets(container: &mut mesos::ContainerInfo) -> Vec<&mut Secret> {
    let mut images = Vec::from_iter(container.mesos.as_mut().and_then(|m| m.image.as_mut()));
    let mut secrets = Vec::new();
    for volume in &mut container.volumes {
        images.extend(volume.image.as_mut());
        secrets.extend(
            volume
                .source
                .as_mut()
                .and_then(|source| source.secret.as_mut()),
        );
    }
    secrets.extend(
        images
            .into_iter()
            .filter_map(|image| image.docker.as_mut()?.config.as_mut()),
    );
    secrets
}
