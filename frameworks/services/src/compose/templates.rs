//! Expands those of Swarm's templates that the file decides, and leaves the others to the framework.

use serde_json::Value;

use super::fields::ComposeWarnings;
use super::service::ComposeService;
use super::{Project, label};
use crate::core::options::TEMPLATES;
use crate::core::{names, templates};

/// The label that an action such as `index .Service.Labels "a.b"` or `.Service.Labels.a` reads.
fn label_key(action: &str) -> Option<&str> {
    let indexed = action
        .strip_prefix("index")
        .and_then(|it| it.trim_start().strip_prefix(".Service.Labels"));
    match indexed.map(str::trim) {
        Some(quoted) => quoted.strip_prefix(['"', '`'])?.strip_suffix(['"', '`']),
        None => action.strip_prefix(".Service.Labels."),
    }
}

pub(super) fn expand(service: &mut ComposeService, project: &Project<'_>, notes: &ComposeWarnings) {
    if service.label(TEMPLATES) == Some("false") {
        return;
    }
    let (name, labels) = (
        format!("{}_{}", project.name, service.name),
        service.app["labels"].clone(),
    );
    let (mut has_name, mut depends_on_task) = (false, false);
    let mut value_of = |action: &str| {
        let value = match action {
            ".Service.Name" => Some(name.clone()),
            ".Service.ID" => Some(label(&format!("{}/{}", project.group, service.name))),
            ".Task.Name" => Some(format!("{name}.{{{{.Task.Slot}}}}.{{{{.Task.ID}}}}")),
            ".Node.Platform.OS" => Some("linux".to_owned()),
            other => label_key(other).map(|key| match key {
                "com.docker.stack.namespace" => project.name.clone(),
                key => labels[key].as_str().unwrap_or_default().to_owned(),
            }),
        };
        let is_later = templates::sample(action).is_some();
        has_name |= action == ".Service.Name";
        depends_on_task |= is_later || action == ".Task.Name";
        if value.is_none() && !is_later {
            notes.add(format!("services.{}: {{{{{action:.100}}}}} is not one of Swarm's placeholders, and stays text", service.name));
        }
        value
    };
    let env = service.app["env"]
        .as_object_mut()
        .into_iter()
        .flat_map(|it| it.values_mut());
    let parameters = service.parameters.iter_mut().filter(|it| {
        it["key"]
            .as_str()
            .is_some_and(templates::is_expanded_parameter)
    });
    let binds = service
        .volumes
        .iter_mut()
        .filter_map(Value::as_object_mut)
        .filter(|it| it.contains_key("hostPath"));
    let mut hostname = None;
    let parameters = parameters.map(|it| (it["key"] == "hostname", &mut it["value"]));
    for (is_hostname, value) in env
        .chain(binds.flat_map(|it| it.values_mut()))
        .map(|it| (false, it))
        .chain(parameters)
    {
        if let Value::String(text) = value {
            *text = templates::expand(text, &mut value_of).into_owned();
            hostname = is_hostname.then(|| text.clone()).or(hostname);
        }
    }
    // Programs look these names up, as they could in Swarm.
    let aliases = hostname
        .into_iter()
        .chain(has_name.then_some(name))
        .filter_map(|it| names::alias(&it));
    service
        .aliases
        .extend(aliases.filter(|it| *it != label(&service.name)));
    if depends_on_task {
        service.default_label(TEMPLATES, "true");
    }
}
