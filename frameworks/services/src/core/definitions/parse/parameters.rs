//! `container.docker.parameters`, checked with the agents' own parser, so that options that no
//! agent would accept are rejected at submission.

use allotment_images::run_options::{Ignored, RunOptions, VOLUMES_MAX};

use crate::core::app::AppDefinition;
use crate::core::container::{AppContainer, AppNetwork, AppPortMapping, NetworkMode, Parameter};
use crate::core::json::JsonFieldReader;
use crate::core::names::{self, ALIAS_PARAMETERS};
use crate::core::options::TEMPLATES;
use crate::core::response::ValidationProblems;
use crate::core::templates;

const AT: &str = "/container/docker/parameters";

/// Why a parameter is ignored, in the terms of an app.
fn advice(ignored: Ignored) -> String {
    match ignored {
        Ignored::Limits => "set limits with the app's mem, cpus, disk and resourceLimits",
        Ignored::HealthCheck => "use the app's healthChecks",
        Ignored::Runtime => "request GPUs with the app's gpus",
        Ignored::Pull => "use forcePullImage",
        Ignored::StopTimeout => "use taskKillGracePeriodSeconds instead",
        Ignored::Terminal => "use the app's tty field",
        Ignored::Alias => "its value is not a valid DNS name",
        Ignored::Cgroups
        | Ignored::Expose
        | Ignored::Client
        | Ignored::InheritedVariable
        | Ignored::SelinuxLabel
        | Ignored::UserNamespace
        | Ignored::LogDriver => return ignored.to_string(),
    }
    .to_owned()
}

pub(super) fn read(f: &mut JsonFieldReader<'_>, p: &mut ValidationProblems) -> Vec<Parameter> {
    let mut parameters = Vec::new();
    let list = f
        .list("parameters", p)
        .map(Vec::as_slice)
        .unwrap_or_default();
    let has_driver = list.iter().any(|parameter| {
        let key = parameter["key"].as_str().unwrap_or_default();
        key.trim_start_matches('-') == "volume-driver"
    });
    for (i, value) in list.iter().enumerate() {
        let Some(mut inner) = JsonFieldReader::new(format!("{AT}({i})"), value, p) else {
            continue;
        };
        let key = inner.text("key", p).unwrap_or_default();
        let key = key.trim_start_matches('-').to_owned();
        let value = inner.text("value", p).unwrap_or_default();
        let is_alias = ALIAS_PARAMETERS.contains(&key.as_str()) && names::alias(&value).is_some();
        if let Some(ignored) = Ignored::of(&key, &value).filter(|_| !is_alias) {
            p.ignored(
                inner.field_path("key"),
                format!("{key} is ignored: {}", advice(ignored)),
            );
            // Stored apps have their log driver, and must equal the same definition sent again.
            if ignored != Ignored::LogDriver {
                continue;
            }
        }
        // The plugin decides which names are valid.
        let is_external = key == "volume-driver"
            || has_driver && matches!(key.as_str(), "volume" | "v") && !value.starts_with('/');
        let is_template = templates::is_expanded_parameter(&key) && templates::is_template(&value);
        if !is_external
            && !is_alias
            && !is_template
            && let Err(error) = RunOptions::default().read(&key, &value)
        {
            let truncate = |text: &str| text.chars().take(100).collect::<String>();
            let option = truncate(&format!("{key}={value}"));
            p.rule_error(
                inner.field_path("key"),
                format!("the Docker option {option:?}: {error}"),
            );
        }
        parameters.push(Parameter { key, value });
        inner.finish(p);
    }
    parameters
}

/// Checks the parameters against the rest of the container.
pub(super) fn check(container: &AppContainer, network: &AppNetwork, p: &mut ValidationProblems) {
    let mut options = RunOptions::default();
    for parameter in container
        .docker
        .iter()
        .flat_map(|docker| &docker.parameters)
    {
        // `read` has reported the errors.
        let _ = options.read(&parameter.key, &parameter.value);
    }
    if let Err(error) = options.check_sysctls(network.mode != NetworkMode::Host) {
        p.rule_error(AT, error.to_string());
    }
    for publish in &options.publish {
        let is_named = |mapping: &AppPortMapping| {
            let names = |host, protocol: &str| {
                let inside = Some(mapping.container_port).filter(|port| *port != 0);
                publish.applies_to((host, inside.unwrap_or(host)), protocol.trim() == "udp")
            };
            let mut protocols = mapping.protocol.split(',');
            (mapping.host_port).is_some_and(|host| protocols.any(|protocol| names(host, protocol)))
        };
        if network.mode == NetworkMode::Host
            || !container.port_mappings.iter().flatten().any(is_named)
        {
            p.rule_error(AT, publish.unmatched());
        }
    }
    let n_volumes = options.volumes.len() + container.volumes.len();
    if n_volumes > VOLUMES_MAX {
        p.rule_error(
            "/container/volumes",
            format!("has {n_volumes} volumes; the limit is {VOLUMES_MAX}"),
        );
    }
}

/// Checks the templates, whose meaning depends on a label.
pub(super) fn check_templates(app: &AppDefinition, p: &mut ValidationProblems) {
    let expandable = app
        .parameters()
        .filter(|it| templates::is_expanded_parameter(&it.key));
    for Parameter { key, value } in expandable.filter(|it| templates::is_template(&it.value)) {
        if let Err(error) = RunOptions::default().read(key, &app.typical(value)) {
            p.rule_error(
                AT,
                format!("the Docker option \"{key}={value:.100}\": {error}"),
            );
        }
    }
    let at = super::options::label_path(TEMPLATES);
    if app.pod.is_some() {
        if app.expands_templates() {
            p.rule_error(at, "cannot be used for a pod; use an app");
        }
    } else if !app.labels.contains_key(TEMPLATES)
        && let Some(text) = app.expandable_texts().find(|it| templates::is_template(it))
    {
        p.ignored(
            at,
            format!("is not set, so \"{text:.100}\" stays text; set it to true or false"),
        );
    }
}
