//! Whether two descriptions mean the same executor, and where they differ.
//!
//! As in Mesos' `type_utils.cpp`, an absent field equals its default, resources are compared as
//! sums, and only the order of arguments matters. Mesos skips the fields that it added later, such
//! as labels and networks. They count here, because the running executor would not get them.

use allotment_proto::convert::resources_from_wire;
use allotment_proto::mesos::command_info::Uri;
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::environment::Variable;
use allotment_proto::mesos::{
    self, CapabilityInfo, CommandInfo, ContainerInfo, DiscoveryInfo, ExecutorInfo, Labels,
    LinuxInfo, NetworkInfo, Port,
};
use prost::Message;

use super::super::text::truncated;

/// The path of a field that differs, such as `command.arguments`. It never contains a value,
/// which may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}`")]
pub(in super::super) struct DifferingField(String);

type FieldComparison = Result<(), DifferingField>;

/// Ignores the framework id and the allocation role, which the master fills in.
pub(in super::super) fn compare(a: &ExecutorInfo, b: &ExecutorInfo) -> FieldComparison {
    let is_default = |info: &ExecutorInfo| info.r#type() == mesos::executor_info::Type::Default;
    let has_same_resources = a.resources == b.resources
        || matches!(
            (resources_from_wire(&a.resources), resources_from_wire(&b.resources)),
            (Ok(a), Ok(b)) if a == b
        );
    fields([
        ("executor_id", a.executor_id == b.executor_id),
        ("type", is_default(a) == is_default(b)),
        ("name", a.name() == b.name()),
        ("source", a.source() == b.source()),
        ("data", a.data() == b.data()),
        ("resources", has_same_resources),
        ("labels", labels(&a.labels) == labels(&b.labels)),
        (
            "shutdown_grace_period",
            a.shutdown_grace_period == b.shutdown_grace_period,
        ),
    ])?;
    within("command", a.command.as_ref(), b.command.as_ref(), command)?;
    let plain = ContainerInfo {
        r#type: Type::Mesos.into(),
        ..Default::default()
    };
    let [field_a, field_b] = [a, b].map(|info| info.container.as_ref().or(Some(&plain)));
    within("container", field_a, field_b, container)?;
    let [field_a, field_b] = [a, b].map(|info| info.discovery.as_deref());
    within("discovery", field_a, field_b, discovery)
}

fn command(a: &CommandInfo, b: &CommandInfo) -> FieldComparison {
    let uris = |info: &CommandInfo| {
        unordered(info.uris.iter().map(|uri| Uri {
            value: uri.value.clone(),
            executable: Some(uri.executable()),
            extract: Some(uri.extract()),
            cache: Some(uri.cache()),
            output_file: Some(uri.output_file().to_owned()),
        }))
    };
    fields([
        ("value", a.value() == b.value()),
        ("shell", a.shell() == b.shell()),
        ("arguments", a.arguments == b.arguments),
        ("wrapper", a.wrapper == b.wrapper),
        ("user", a.user() == b.user()),
        ("host_user", a.host_user() == b.host_user()),
        ("uris", uris(a) == uris(b)),
    ])?;
    let (a, b) = (variables(a), variables(b));
    let at = a.iter().zip(&b).take_while(|(a, b)| a == b).count();
    match a.get(at).into_iter().chain(b.get(at)).min() {
        Some((name, _)) => Err(DifferingField(format!("environment[{}]", truncated(name)))),
        None => Ok(()),
    }
}

/// The name and the encoded definition of each variable, sorted.
fn variables(command: &CommandInfo) -> Vec<(&str, Vec<u8>)> {
    let declared = command.environment.iter().flat_map(|all| &all.variables);
    let mut sorted: Vec<_> = declared
        .map(|variable| {
            let complete = Variable {
                name: String::new(),
                r#type: Some(variable.r#type().into()),
                value: Some(variable.value().to_owned()),
                secret: variable.secret.clone(),
            };
            (variable.name.as_str(), complete.encode_to_vec())
        })
        .collect();
    sorted.sort_unstable();
    sorted
}

fn container(a: &ContainerInfo, b: &ContainerInfo) -> FieldComparison {
    let [field_a, field_b] = [a, b].map(|info| {
        let image = info.mesos.as_ref()?.image.as_ref()?;
        Some((image.r#type, image.docker.clone(), image.cached()))
    });
    let volumes = |info: &ContainerInfo| unordered(info.volumes.iter().cloned());
    let mounts = |info: &ContainerInfo| unordered(info.shared_mounts.iter().cloned());
    let networks = |info: &ContainerInfo| unordered(info.network_infos.iter().map(network));
    let rlimits = |info: &ContainerInfo| {
        unordered(info.rlimit_info.iter().flat_map(|all| all.rlimits.clone()))
    };
    fields([
        ("type", a.r#type == b.r#type),
        ("hostname", a.hostname() == b.hostname()),
        ("mesos.image", field_a == field_b),
        ("volumes", volumes(a) == volumes(b)),
        ("network_infos", networks(a) == networks(b)),
        ("rlimit_info", rlimits(a) == rlimits(b)),
        ("tty_info", a.tty_info == b.tty_info),
        ("stdin", a.stdin() == b.stdin()),
        (
            "stderr_to_stdout",
            a.stderr_to_stdout() == b.stderr_to_stdout(),
        ),
        ("startup", a.startup == b.startup),
        ("lifecycle", a.lifecycle == b.lifecycle),
        ("shared_mounts", mounts(a) == mounts(b)),
        ("shared_volumes", a.shared_volumes == b.shared_volumes),
        ("pull_config", a.pull_config == b.pull_config),
        (
            "prefer_private_tmp",
            a.prefer_private_tmp() == b.prefer_private_tmp(),
        ),
    ])?;
    within("docker", a.docker.as_ref(), b.docker.as_ref(), docker)?;
    let [field_a, field_b] = [a, b].map(|info| info.linux_info.as_ref());
    within("linux_info", field_a, field_b, linux)
}

fn docker(a: &DockerInfo, b: &DockerInfo) -> FieldComparison {
    let parameters = |info: &DockerInfo| unordered(info.parameters.iter().cloned());
    let ports = |info: &DockerInfo| {
        unordered(info.port_mappings.iter().cloned().map(|mut port| {
            port.protocol = Some(protocol(port.protocol()));
            port
        }))
    };
    fields([
        ("image", a.image == b.image),
        ("network", a.network() == b.network()),
        ("port_mappings", ports(a) == ports(b)),
        ("privileged", a.privileged() == b.privileged()),
        ("parameters", parameters(a) == parameters(b)),
        (
            "force_pull_image",
            a.force_pull_image() == b.force_pull_image(),
        ),
        ("volume_driver", a.volume_driver() == b.volume_driver()),
    ])
}

fn linux(a: &LinuxInfo, b: &LinuxInfo) -> FieldComparison {
    // An empty set drops all capabilities, whereas an absent one keeps the default.
    let set = |info: &Option<CapabilityInfo>| {
        let all = info.as_ref()?.capabilities.iter().copied();
        Some(all.collect::<std::collections::BTreeSet<i32>>())
    };
    let seccomp = |info: &LinuxInfo| {
        let seccomp = info.seccomp.clone().unwrap_or_default();
        (seccomp.profile_name().to_owned(), seccomp.unconfined())
    };
    fields([
        (
            "capability_info",
            set(&a.capability_info) == set(&b.capability_info),
        ),
        (
            "bounding_capabilities",
            set(&a.bounding_capabilities) == set(&b.bounding_capabilities),
        ),
        (
            "effective_capabilities",
            set(&a.effective_capabilities) == set(&b.effective_capabilities),
        ),
        (
            "share_pid_namespace",
            a.share_pid_namespace() == b.share_pid_namespace(),
        ),
        ("seccomp", seccomp(a) == seccomp(b)),
        ("ipc_mode", a.ipc_mode() == b.ipc_mode()),
        ("shm_size", a.shm_size == b.shm_size),
        ("share_cgroups", a.share_cgroups() == b.share_cgroups()),
    ])
}

fn discovery(a: &DiscoveryInfo, b: &DiscoveryInfo) -> FieldComparison {
    let ports = |info: &DiscoveryInfo| {
        let declared = info.ports.iter().flat_map(|all| &all.ports);
        unordered(declared.map(|port| Port {
            number: port.number,
            name: Some(port.name().to_owned()),
            protocol: Some(protocol(port.protocol())),
            visibility: Some(port.visibility().into()),
            labels: Some(labels(&port.labels)),
        }))
    };
    fields([
        ("visibility", a.visibility == b.visibility),
        ("name", a.name() == b.name()),
        ("environment", a.environment() == b.environment()),
        ("location", a.location() == b.location()),
        ("version", a.version() == b.version()),
        ("ports", ports(a) == ports(b)),
        ("labels", labels(&a.labels) == labels(&b.labels)),
    ])
}

/// With its defaults filled in and its lists sorted.
fn network(info: &NetworkInfo) -> NetworkInfo {
    let mut network = info.clone();
    network.name = Some(info.name().to_owned());
    network.labels = Some(labels(&info.labels));
    network.groups.sort_unstable();
    for address in &mut network.ip_addresses {
        address.set_protocol(address.protocol());
    }
    (network.ip_addresses).sort_by_cached_key(Message::encode_to_vec);
    for port in &mut network.port_mappings {
        port.protocol = Some(protocol(port.protocol()));
    }
    (network.port_mappings).sort_by_cached_key(Message::encode_to_vec);
    network
}

/// Sorted, with an empty value where there is none.
fn labels(original: &Option<Labels>) -> Labels {
    let mut normalized = original.clone().unwrap_or_default();
    for label in &mut normalized.labels {
        label.value.get_or_insert_default();
    }
    normalized.labels.sort_by_cached_key(Message::encode_to_vec);
    normalized
}

fn protocol(name: &str) -> String {
    match name {
        "" => "tcp".to_owned(),
        name => name.to_ascii_lowercase(),
    }
}

/// A form of a list that does not depend on its order. Sorting keeps long lists cheap.
fn unordered(items: impl Iterator<Item = impl Message>) -> Vec<Vec<u8>> {
    let mut encoded: Vec<_> = items.map(|item| item.encode_to_vec()).collect();
    encoded.sort_unstable();
    encoded
}

/// Fails with the first field that is not the same.
fn fields<const N: usize>(fields: [(&str, bool); N]) -> FieldComparison {
    match fields.into_iter().find(|(_, is_same)| !is_same) {
        Some((name, _)) => Err(DifferingField(name.to_owned())),
        None => Ok(()),
    }
}

/// Compares a nested message. An absent one equals an empty one.
fn within<T: Default + PartialEq>(
    name: &str,
    a: Option<&T>,
    b: Option<&T>,
    compare: fn(&T, &T) -> FieldComparison,
) -> FieldComparison {
    if a == b {
        return Ok(());
    }
    let empty = T::default();
    compare(a.unwrap_or(&empty), b.unwrap_or(&empty))
        .map_err(|DifferingField(inner)| DifferingField(format!("{name}.{inner}")))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn executor(mut fields: Value) -> ExecutorInfo {
        fields["executor_id"] = json!({"value": "e"});
        allotment_proto::json::decode(fields.to_string().as_bytes()).unwrap()
    }

    fn scalar(name: &str, value: f64) -> Value {
        json!({"name": name, "type": "SCALAR", "scalar": {"value": value}})
    }

    /// Every list has two entries.
    fn full() -> Value {
        let labels = json!({"labels": [{"key": "a", "value": "1"}, {"key": "b"}]});
        let ports = json!([{"host_port": 1, "container_port": 2},
            {"host_port": 3, "container_port": 4, "protocol": "udp"}]);
        json!({
            "name": "n", "source": "s", "data": "AA==", "labels": labels,
            "shutdown_grace_period": {"nanoseconds": 1},
            "resources": [scalar("cpus", 1.0), scalar("mem", 32.0)],
            "command": {"value": "run", "user": "u", "arguments": ["x", "y"],
                "uris": [{"value": "/a"}, {"value": "/b", "extract": false}],
                "environment": {"variables": [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]}},
            "container": {"type": "DOCKER", "hostname": "h",
                "volumes": [{"mode": "RW", "container_path": "/a"}, {"mode": "RO", "container_path": "/b"}],
                "docker": {"image": "i", "privileged": true, "port_mappings": ports,
                    "parameters": [{"key": "a", "value": "1"}, {"key": "b", "value": "2"}]},
                "network_infos": [{"name": "a", "labels": labels, "port_mappings": ports}, {"name": "b"}],
                "linux_info": {"effective_capabilities": {"capabilities": ["CHOWN", "KILL"]}},
                "rlimit_info": {"rlimits": [{"type": "RLMT_AS"}, {"type": "RLMT_CPU"}]}},
            "discovery": {"visibility": "CLUSTER", "name": "d", "labels": labels,
                "ports": {"ports": [{"number": 1, "labels": labels}, {"number": 2}]}},
        })
    }

    fn reverse_lists(value: &mut Value) {
        match value {
            Value::Array(items) => {
                items.reverse();
                items.iter_mut().for_each(reverse_lists);
            }
            Value::Object(fields) => fields.values_mut().for_each(reverse_lists),
            _ => {}
        }
    }

    #[test]
    fn only_the_order_of_arguments_matters() {
        let mut other = full();
        reverse_lists(&mut other);
        let differs = compare(&executor(full()), &executor(other.clone()));
        assert_eq!(differs, Err(DifferingField("command.arguments".to_owned())));
        reverse_lists(&mut other["command"]["arguments"]);
        assert_eq!(compare(&executor(full()), &executor(other)), Ok(()));
    }

    #[test]
    fn an_absent_field_equals_its_default_and_resources_are_sums() {
        let short = json!({"resources": [scalar("cpus", 0.3)], "command": {"value": "run",
            "uris": [{"value": "/a"}], "environment": {"variables": [{"name": "A", "value": "1"}]}}});
        let mut allocated = scalar("cpus", 0.2);
        allocated["allocation_info"] = json!({"role": "web"});
        allocated["role"] = json!("*");
        let long = json!({"type": "CUSTOM", "framework_id": {"value": "f"}, "name": "",
            "data": "", "labels": {}, "container": {"type": "MESOS", "mesos": {}, "linux_info": {}},
            "resources": [scalar("cpus", 0.1), allocated],
            "command": {"value": "run", "shell": true, "uris": [{"value": "/a", "extract": true}],
                "environment": {"variables": [{"name": "A", "type": "VALUE", "value": "1"}]}}});
        assert_eq!(compare(&executor(short), &executor(long)), Ok(()));
    }

    #[test]
    fn the_field_that_differs_is_named() {
        for (pointer, value, expected) in [
            ("/name", json!("x"), "name"),
            ("/source", json!("x"), "source"),
            ("/data", json!("AQ=="), "data"),
            ("/labels/labels/0/value", json!("x"), "labels"),
            (
                "/shutdown_grace_period",
                Value::Null,
                "shutdown_grace_period",
            ),
            ("/resources/1/scalar/value", json!(33), "resources"),
            ("/command/value", json!("x"), "command.value"),
            ("/command/user", json!("x"), "command.user"),
            ("/command/uris/1/extract", json!(true), "command.uris"),
            (
                "/command/environment/variables/1/value",
                json!("x"),
                "command.environment[B]",
            ),
            (
                "/command/environment/variables/0/name",
                json!("C"),
                "command.environment[A]",
            ),
            (
                "/command/environment",
                Value::Null,
                "command.environment[A]",
            ),
            ("/container", Value::Null, "container.type"),
            ("/container/hostname", json!("x"), "container.hostname"),
            (
                "/container/volumes/1/mode",
                json!("RW"),
                "container.volumes",
            ),
            (
                "/container/docker/image",
                json!("x"),
                "container.docker.image",
            ),
            (
                "/container/docker/privileged",
                Value::Null,
                "container.docker.privileged",
            ),
            (
                "/container/docker/parameters/0/value",
                json!("x"),
                "container.docker.parameters",
            ),
            (
                "/container/docker/port_mappings/1/protocol",
                Value::Null,
                "container.docker.port_mappings",
            ),
            (
                "/container/network_infos/1/name",
                json!("x"),
                "container.network_infos",
            ),
            (
                "/container/rlimit_info",
                Value::Null,
                "container.rlimit_info",
            ),
            (
                "/container/linux_info",
                Value::Null,
                "container.linux_info.effective_capabilities",
            ),
            (
                "/discovery/ports/ports/1/number",
                json!(3),
                "discovery.ports",
            ),
        ] {
            let mut other = full();
            *other.pointer_mut(pointer).unwrap() = value;
            let (a, b) = (executor(full()), executor(other));
            let expected = Err(DifferingField(expected.to_owned()));
            assert_eq!(compare(&a, &b), expected, "{pointer}");
            assert_eq!(compare(&b, &a), expected, "{pointer}");
        }
    }
}
