//! A container's environment variables, and the downward API.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, EnvVarSource, Pod, ResourceFieldSelector, Service};

use super::group::PlacedPod;
use super::resources::{MIB, limit, number, request, round_up};
use super::{PodConversionError, PodDataSource, containers, in_namespace, list, spec_of, text};

pub(super) type ContainerVariables = BTreeMap<String, String>;

/// Stands for the pod's address until its agent has assigned one.
pub(super) const POD_IP: &str = "${allot.kubernetes.podIP}";
/// Variables that configure the agent instead of the container.
const RESERVED: [&str; 2] = ["DVDI_VOLUME_", "CONTAINER_LOGGER_"];

pub(super) fn variables(
    placed: &PlacedPod<'_>,
    container: &Container,
) -> Result<ContainerVariables, PodConversionError> {
    let mut all = service_links(placed);
    for from in list(&container.env_from) {
        let (source, name, optional) = match (&from.config_map_ref, &from.secret_ref) {
            (Some(map), _) => (PodDataSource::ConfigMap, &map.name, map.optional),
            (_, Some(secret)) => (PodDataSource::Secret, &secret.name, secret.optional),
            (None, None) => continue,
        };
        let data = placed
            .objects
            .data(source, (placed.namespace(), name), optional)?;
        for (key, value) in data.into_iter().flatten() {
            all.insert(format!("{}{key}", text(&from.prefix)), utf8(key, value)?);
        }
    }
    for variable in list(&container.env) {
        let value = match &variable.value_from {
            Some(from) => referenced(placed, container, from)?,
            None => Some(expand(text(&variable.value), &all)),
        };
        if let Some(value) = value {
            all.insert(variable.name.clone(), value);
        }
    }
    let is_reserved = |name: &&String| RESERVED.iter().any(|start| name.starts_with(start));
    match all.keys().find(is_reserved) {
        Some(name) => Err(PodConversionError::ReservedVariable { name: name.clone() }),
        None => Ok(all),
    }
}

/// The variables that depend on no other object.
pub(super) fn literal(container: &Container) -> ContainerVariables {
    let set = list(&container.env)
        .iter()
        .filter_map(|it| Some((it.name.clone(), it.value.clone()?)));
    set.filter(|(name, _)| !RESERVED.iter().any(|start| name.starts_with(start)))
        .collect()
}

/// The ConfigMaps and Secrets that a container reads at each start.
pub(crate) fn sources<'a>(
    pod: &'a Pod,
    container: &'a Container,
) -> impl Iterator<Item = (PodDataSource, &'a str)> {
    let whole = list(&container.env_from).iter().map(|it| {
        (
            it.config_map_ref.as_ref().map(|it| &it.name),
            it.secret_ref.as_ref().map(|it| &it.name),
        )
    });
    let keys = list(&container.env)
        .iter()
        .filter_map(|it| it.value_from.as_ref());
    let keys = keys.map(|it| {
        (
            it.config_map_key_ref.as_ref().map(|it| &it.name),
            it.secret_key_ref.as_ref().map(|it| &it.name),
        )
    });
    let pulls = list(&spec_of(pod).image_pull_secrets)
        .iter()
        .map(|it| (None, Some(&it.name)));
    whole
        .chain(keys)
        .chain(pulls)
        .filter_map(|names| match names {
            (Some(name), _) => Some((PodDataSource::ConfigMap, name.as_str())),
            (None, secret) => Some((PodDataSource::Secret, secret?.as_str())),
        })
}

fn utf8(key: &str, value: &[u8]) -> Result<String, PodConversionError> {
    let text = std::str::from_utf8(value)
        .ok()
        .filter(|text| !text.contains('\0'));
    let error = || PodConversionError::BinaryVariable {
        key: key.to_owned(),
    };
    text.map(str::to_owned).ok_or_else(error)
}

fn referenced(
    placed: &PlacedPod<'_>,
    container: &Container,
    from: &EnvVarSource,
) -> Result<Option<String>, PodConversionError> {
    let (source, name, key, optional) = if let Some(selector) = &from.field_ref {
        return field(placed, &selector.field_path).map(Some);
    } else if let Some(selector) = &from.resource_field_ref {
        return resource(placed, &container.name, selector).map(Some);
    } else if let Some(map) = &from.config_map_key_ref {
        (PodDataSource::ConfigMap, &map.name, &map.key, map.optional)
    } else if let Some(secret) = &from.secret_key_ref {
        (
            PodDataSource::Secret,
            &secret.name,
            &secret.key,
            secret.optional,
        )
    } else {
        return Err(PodConversionError::UnsupportedFileKeyRef);
    };
    let data = placed
        .objects
        .data(source, (placed.namespace(), name), optional)?;
    match data.and_then(|data| data.get(key)) {
        Some(value) => utf8(key, value).map(Some),
        None if optional == Some(true) => Ok(None),
        None => Err(PodConversionError::KeyNotFound {
            kind: source,
            name: name.clone(),
            key: key.clone(),
        }),
    }
}

/// The value of a `fieldRef`.
pub(super) fn field(placed: &PlacedPod<'_>, path: &str) -> Result<String, PodConversionError> {
    let (meta, spec) = (&placed.pod.metadata, spec_of(placed.pod));
    let subscript = path
        .strip_suffix("']")
        .and_then(|path| path.split_once("['"));
    let map = match subscript.map_or(path, |(path, _)| path) {
        "metadata.name" => return Ok(text(&meta.name).into()),
        "metadata.namespace" => return Ok(text(&meta.namespace).into()),
        "metadata.uid" => return Ok(super::ephemeral::real_uid(text(&meta.uid)).into()),
        "spec.nodeName" => return Ok(placed.node.name.clone()),
        "spec.serviceAccountName" => return Ok(text(&spec.service_account_name).into()),
        "status.hostIP" | "status.hostIPs" => return Ok(placed.node.address.to_string()),
        "status.podIP" | "status.podIPs" => return Ok(POD_IP.into()),
        "metadata.labels" => &meta.labels,
        "metadata.annotations" => &meta.annotations,
        _ => {
            return Err(PodConversionError::UnsupportedFieldPath {
                path: path.to_owned(),
            });
        }
    };
    let entries = map.iter().flatten();
    let lines: Vec<String> = match subscript {
        Some((_, wanted)) => entries
            .filter(|(key, _)| *key == wanted)
            .map(|(_, value)| value.clone())
            .collect(),
        None => entries
            .map(|(key, value)| format!("{key}={}", serde_json::json!(value)))
            .collect(),
    };
    Ok(lines.join("\n"))
}

/// The value of a `resourceFieldRef`. A missing limit is the node's capacity.
pub(super) fn resource(
    placed: &PlacedPod<'_>,
    current_container: &str,
    selector: &ResourceFieldSelector,
) -> Result<String, PodConversionError> {
    let name = selector
        .container_name
        .as_deref()
        .filter(|it| !it.is_empty())
        .unwrap_or(current_container);
    let (_, container) = containers(placed.pod)
        .find(|(_, container)| container.name == name)
        .ok_or_else(|| PodConversionError::UnknownContainer {
            name: name.to_owned(),
        })?;
    let capacity = &placed.node.capacity;
    let value = match selector.resource.split_once('.') {
        Some(("limits", kind)) => limit(container, kind).unwrap_or_else(|| match kind {
            "cpu" => capacity.cpus().as_f64(),
            "memory" => capacity.mem().as_f64() * MIB,
            _ => capacity.disk().as_f64() * MIB,
        }),
        other => other
            .and_then(|(_, kind)| request(container, kind))
            .unwrap_or(0.0),
    };
    let divisor = selector.divisor.as_ref().map(number).filter(|it| *it > 0.0);
    Ok(round_up(value / divisor.unwrap_or(1.0)).to_string())
}

/// Replaces `$(NAME)` by a variable, and `$$` by `$`. Unknown references stay.
pub(super) fn expand(template: &str, variables: &ContainerVariables) -> String {
    let (mut expanded, mut rest) = (String::new(), template);
    let mut has_closing = true;
    while let Some((before, after)) = rest.split_once('$') {
        expanded.push_str(before);
        let opened = after.strip_prefix('(').filter(|_| has_closing);
        if let Some((name, tail)) = opened.and_then(|inner| inner.split_once(')')) {
            match variables.get(name) {
                Some(value) => expanded.push_str(value),
                None => expanded.extend(["$(", name, ")"]),
            }
            rest = tail;
        } else {
            has_closing &= opened.is_none();
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    expanded + rest
}

/// The variables that name the API server and the Services of the pod's namespace.
fn service_links(placed: &PlacedPod<'_>) -> ContainerVariables {
    let services = &placed.objects.services;
    let api = services.get_key_value(&("default".to_owned(), "kubernetes".to_owned()));
    let is_wanted = spec_of(placed.pod).enable_service_links != Some(false);
    let namespace_services = in_namespace(services, placed.namespace()).filter(|_| is_wanted);
    let mut links = ContainerVariables::new();
    for ((_, name), service) in api.into_iter().chain(namespace_services) {
        link(&variable_prefix(name), service, &mut links);
    }
    links
}

fn variable_prefix(name: &str) -> String {
    name.to_uppercase().replace('-', "_")
}

fn link(prefix: &str, service: &Service, links: &mut ContainerVariables) {
    let has_address = |spec: &&_| super::service::cluster_ip(spec).is_some();
    let Some(spec) = service.spec.as_ref().filter(has_address) else {
        return;
    };
    let address = text(&spec.cluster_ip);
    let mut set =
        |name: &str, value: &str| links.insert(format!("{prefix}_{name}"), value.to_owned());
    set("SERVICE_HOST", address);
    for (at, port) in list(&spec.ports).iter().enumerate() {
        let (number, protocol) = (port.port.to_string(), text(&port.protocol));
        let url = format!("{}://{address}:{number}", protocol.to_lowercase());
        if at == 0 {
            set("SERVICE_PORT", &number);
            set("PORT", &url);
        }
        if !text(&port.name).is_empty() {
            set(
                &format!("SERVICE_PORT_{}", variable_prefix(text(&port.name))),
                &number,
            );
        }
        let stem = format!("PORT_{number}_{protocol}");
        set(&stem, &url);
        set(&format!("{stem}_PROTO"), &protocol.to_lowercase());
        set(&format!("{stem}_PORT"), &number);
        set(&format!("{stem}_ADDR"), address);
    }
}
