//! The parts of a task's or executor's description that the operator APIs show.
//!
//! Everyone who may view a task sees them, so they contain no secret values.

use bytes::Bytes;
use prost::Message as _;

use crate::mesos;

/// The maximum size, in bytes, of the details that masters store for one task. Beyond it, the
/// largest parts are omitted.
pub const LEN_MAX: usize = 32 * 1024;

/// The labels, discovery info, container, health check, kill policy, limits and user of a task.
/// All other fields are unset.
pub fn task(info: &mesos::TaskInfo) -> mesos::Task {
    let executor = info.executor.as_ref().and_then(|e| e.command.as_ref());
    let command = info.command.as_ref().or(executor);
    let mut health_check = info.health_check.clone();
    if let Some(command) = health_check.as_mut().and_then(|h| h.command.as_mut()) {
        // Marathon copies the task's environment there, with the values of its secrets.
        command.environment = None;
        command.uris.clear();
        command.host_user = None;
    }
    mesos::Task {
        labels: info.labels.clone(),
        discovery: info.discovery.clone(),
        container: info.container.as_deref().map(container).map(Box::new),
        health_check,
        kill_policy: info.kill_policy,
        limits: info.limits.clone(),
        user: command.and_then(|command| command.user.clone()),
        ..Default::default()
    }
}

/// Encodes the result of [`task`] in at most [`LEN_MAX`] bytes. Empty if nothing is set.
///
/// The fields that a new leader needs for the endpoint table are omitted last.
pub fn encode(mut task: mesos::Task) -> Bytes {
    let omissions: [fn(&mut mesos::Task); 5] = [
        |task| task.container = task.container.as_deref().and_then(network_of),
        |task| task.health_check = task.health_check.take().map(|_| Box::default()),
        |task| {
            let mut labels = task.labels.take().unwrap_or_default().labels;
            labels.retain(|label| crate::network::is_read_by_masters(&label.key));
            task.labels = (!labels.is_empty()).then_some(mesos::Labels { labels });
        },
        |task| task.statuses.clear(),
        |task| *task = mesos::Task::default(),
    ];
    for omit in omissions {
        if task.encoded_len() <= LEN_MAX {
            break;
        }
        omit(&mut task);
    }
    if task == mesos::Task::default() {
        return Bytes::new();
    }
    task.encode_to_vec().into()
}

/// The parts of a container that select its network and map its ports, if it has any.
fn network_of(info: &mesos::ContainerInfo) -> Option<Box<mesos::ContainerInfo>> {
    let mut network_only = mesos::ContainerInfo {
        r#type: info.r#type,
        docker: info.docker.clone(),
        network_infos: info.network_infos.clone(),
        ..Default::default()
    };
    if let Some(docker) = &mut network_only.docker {
        let parameters = &mut docker.parameters;
        parameters.retain(|parameter| matches!(parameter.key.as_str(), "net" | "network"));
    }
    for network in &mut network_only.network_infos {
        network.labels = None;
    }
    (network_only.docker.is_some() || !network_only.network_infos.is_empty())
        .then(|| Box::new(network_only))
}

/// The inverse of [`encode`]. Unreadable details count as none.
pub fn decode(details: &[u8]) -> mesos::Task {
    mesos::Task::decode(details).unwrap_or_default()
}

/// A status without its data and without Allotment's own fields.
pub fn status(status: &mesos::TaskStatus) -> mesos::TaskStatus {
    mesos::TaskStatus {
        data: None,
        exit: None,
        sandbox: None,
        failed_step: None,
        lifecycle: None,
        ..status.clone()
    }
}

/// An executor without its data, its secrets, the values of its variables and the passwords in its URIs.
pub fn executor(info: &mesos::ExecutorInfo) -> mesos::ExecutorInfo {
    let mut redacted = info.clone();
    redacted.data = None;
    redacted.container = info.container.as_ref().map(container);
    if let Some(command) = &mut redacted.command {
        command.host_user = None;
        command.wrapper.clear();
        for variable in command
            .environment
            .iter_mut()
            .flat_map(|e| &mut e.variables)
        {
            variable.value = variable.value.take().map(|_| String::new());
            variable.secret.iter_mut().for_each(|secret| redact(secret));
        }
        for uri in &mut command.uris {
            uri.value = without_credentials(&uri.value);
        }
    }
    redacted
}

fn container(info: &mesos::ContainerInfo) -> mesos::ContainerInfo {
    let mut redacted = mesos::ContainerInfo {
        r#type: info.r#type,
        volumes: info.volumes.clone(),
        hostname: info.hostname.clone(),
        docker: info.docker.clone(),
        mesos: info.mesos.clone(),
        network_infos: info.network_infos.clone(),
        linux_info: info.linux_info.clone(),
        rlimit_info: info.rlimit_info.clone(),
        tty_info: info.tty_info,
        ..Default::default()
    };
    let mut images = Vec::from_iter(redacted.mesos.as_mut().and_then(|m| m.image.as_mut()));
    for volume in &mut redacted.volumes {
        images.extend(volume.image.as_mut());
        if let Some(source) = &mut volume.source {
            source.secret.iter_mut().for_each(redact);
            // Some plugins take a password there.
            if let Some(external) = &mut source.docker_volume {
                external.driver_options = None;
            }
        }
    }
    for docker in images.into_iter().filter_map(|image| image.docker.as_mut()) {
        docker.config.iter_mut().for_each(redact);
        docker.credential = None;
    }
    if let Some(docker) = &mut redacted.docker {
        let parameters = &mut docker.parameters;
        parameters.retain(|parameter| !matches!(parameter.key.as_str(), "e" | "env"));
    }
    redacted
}

/// Keeps only the name of a referenced secret.
fn redact(secret: &mut mesos::Secret) {
    secret.value = None;
}

/// A URI without its `user:password@` and its query, which holds the signature of a presigned URL.
fn without_credentials(uri: &str) -> String {
    let Some((scheme, rest)) = uri.split_once("://") else {
        return uri.to_owned();
    };
    let rest = rest.split_once('?').map_or(rest, |(before, _)| before);
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority
        .rsplit_once('@')
        .map_or(authority, |(_, host)| host);
    format!("{scheme}://{host}{path}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    const CONTAINER: &str = r#"{"type": "MESOS",
        "volumes": {"mode": "RO", "container_path": "key", "source": {"type": "SECRET",
            "secret": {"type": "VALUE", "value": {"data": "aHVudGVyMg=="}}}},
        "mesos": {"image": {"type": "DOCKER", "docker": {"name": "nginx",
            "credential": {"principal": "u", "secret": "hunter2"},
            "config": {"type": "VALUE", "value": {"data": "aHVudGVyMg=="}}}}},
        "docker": {"image": "nginx", "parameters": {"key": "env", "value": "A=hunter2"}}}"#;
    const COMMAND: &str = r#"{"value": "run", "uris": {"value": "https://u:hunter2@h/f?s=hunter2"},
        "environment": {"variables": [{"name": "A", "value": "hunter2"},
            {"name": "B", "type": "SECRET", "secret": {"value": {"data": "aHVudGVyMg=="}}}]}}"#;

    fn has_secret(shown: &impl prost::Message) -> bool {
        let bytes = shown.encode_to_vec();
        bytes.windows(7).any(|window| window == b"hunter2")
    }

    #[test]
    fn secrets_are_removed_from_tasks_and_executors() {
        let text = format!(
            r#"{{"name": "n", "task_id": {{"value": "t"}}, "agent_id": {{"value": "a"}},
            "container": {CONTAINER}, "command": {COMMAND}, "health_check": {{"command": {COMMAND}}},
            "executor": {{"executor_id": {{"value": "e"}}, "container": {CONTAINER},
                "command": {COMMAND}, "data": "aHVudGVyMg=="}}}}"#
        );
        let info: mesos::TaskInfo = json::decode(text.as_bytes()).unwrap();
        assert!(has_secret(&info));
        let shown = decode(&encode(task(&info)));
        assert!(!has_secret(&shown));
        assert_eq!(shown.container.unwrap().docker.unwrap().image, "nginx");
        let shown = executor(&info.executor.unwrap());
        assert!(!has_secret(&shown));
        assert_eq!(shown.command.unwrap().uris[0].value, "https://h/f");
    }

    #[test]
    fn oversized_labels_are_left_out_and_discovery_is_kept() {
        let label = mesos::Label {
            key: "x".repeat(LEN_MAX),
            value: None,
        };
        let labels = vec![label];
        let info = mesos::TaskInfo {
            labels: Some(mesos::Labels { labels }),
            discovery: Some(Box::default()),
            ..Default::default()
        };
        let kept = decode(&encode(task(&info)));
        assert_eq!((kept.labels, kept.discovery), (None, info.discovery));
        assert!(encode(task(&mesos::TaskInfo::default())).is_empty());
    }
}
