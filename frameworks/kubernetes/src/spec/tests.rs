use allotment_framework_sdk::demand::TaskPolicy;
use allotment_framework_sdk::{Command, Extras, Operation, Task};
use serde_json::{Value, json};

use super::*;

fn pod(spec: &Value) -> Pod {
    let metadata = json!({ "name": "web", "namespace": "eng", "uid": "u-1" });
    serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
}

fn launch(
    pod: &Pod,
    objects: &ReferencedObjects,
    extras: &mut Extras,
) -> Result<Vec<Task>, super::PodConversionError> {
    let node = node::NodeFacts {
        name: "one".to_owned(),
        address: [10, 0, 0, 1].into(),
        capacity: "cpus:4;mem:1024".parse().unwrap(),
        is_controlled: true,
    };
    let placed = group::PlacedPod {
        pod,
        node: &node,
        objects,
        tokens: &BTreeMap::new(),
    };
    let group = group::build(&placed, &TaskPolicy::default())?;
    match group.launch(resources::of_pod(pod), None, extras) {
        Operation::LaunchGroup { tasks, .. } => Ok(tasks),
        other => panic!("{other:?}"),
    }
}

fn tasks(pod: &Pod, objects: &ReferencedObjects) -> Result<Vec<Task>, super::PodConversionError> {
    launch(pod, objects, &mut Extras::default())
}

#[test]
fn a_containers_options_also_have_the_labels_that_agents_of_0_3_0_read() {
    let pod = pod(&json!({"containers": [{
        "name": "a", "image": "busybox", "stdin": true, "stdinOnce": true,
        "terminationMessagePath": "/dev/termination-log",
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "securityContext": {"capabilities": {"add": ["NET_RAW"]}},
    }]}));
    let mut extras = Extras::default();
    let tasks = launch(&pod, &ReferencedObjects::default(), &mut extras).unwrap();
    let mut info = allotment_framework_sdk::proto::mesos::TaskInfo::default();
    let options = extras.task(&tasks[0].id).options.take().unwrap();
    options.attach(&mut info);
    let labels = info.labels.unwrap().labels;
    let labels = labels.iter().map(|it| format!("{}={}", it.key, it.value()));
    assert_eq!(
        Vec::from_iter(labels),
        [
            "allot.stdin=once",
            "allot.exit-message=/dev/termination-log",
            "allot.exit-message.from-log=true",
            "allot.probes.follow-redirects=true",
            "allot.capabilities.optional=true",
        ]
    );
}

#[test]
fn a_pod_needs_its_largest_init_container_or_all_others() {
    let container = |name: &str, cpu: &str, memory: &str| json!({ "name": name, "resources": { "requests": { "cpu": cpu, "memory": memory } } });
    let pod = pod(&json!({
        "initContainers": [container("i", "2", "1e6")],
        "containers": [container("a", "700m", "1Gi"), container("b", "0.1", "128M"), { "name": "c" }],
    }));
    assert_eq!(resources::of_pod(&pod), "cpus:2;mem:1179".parse().unwrap());
}

#[test]
fn references_expand_as_in_kubernetes() {
    let variables = BTreeMap::from([("A".to_owned(), "$(A)x".to_owned())]);
    for (template, expected) in [
        ("$(A)-$(B)", "$(A)x-$(B)"),
        ("$$(A) $$ $A ${A}", "$(A) $ $A ${A}"),
        ("$(date $(A)) $(", "$(date $(A)) $("),
        ("$", "$"),
    ] {
        assert_eq!(environment::expand(template, &variables), expected);
    }
}

#[test]
fn a_container_gets_its_command_and_referenced_variables() {
    let pod = pod(&json!({ "containers": [{
        "name": "a", "image": "app", "command": ["run", "$(P)"], "args": ["$(CORES)"],
        "env": [
            { "name": "P", "valueFrom": { "secretKeyRef": { "name": "db", "key": "password" } } },
            { "name": "CORES", "valueFrom": { "resourceFieldRef": { "resource": "limits.cpu" } } },
            { "name": "GONE", "valueFrom": { "configMapKeyRef": { "name": "x", "key": "y", "optional": true } } },
        ],
    }]}));
    let mut objects = ReferencedObjects::default();
    let data = Data::from([("password".to_owned(), "a b".into())]);
    objects
        .secrets
        .insert(("other".to_owned(), "db".to_owned()), data.clone());
    assert!(
        tasks(&pod, &objects)
            .unwrap_err()
            .to_string()
            .contains("Secret \"db\" not found")
    );
    objects
        .secrets
        .insert(("eng".to_owned(), "db".to_owned()), data);
    let task = tasks(&pod, &objects).unwrap().remove(0);
    assert_eq!(group::uid_of(&task.id), "u-1");
    assert!(!task.env.contains_key("GONE"));
    let Command::InContainer { command, .. } = task.command else {
        panic!("no container");
    };
    assert_eq!(
        *command,
        Command::OfImage {
            arguments: vec!["a b".to_owned(), "4".to_owned()]
        }
    );
}

#[test]
fn a_pod_cannot_leave_its_volume_or_configure_the_agent() {
    let error = |container: Value| {
        let spec = json!({ "containers": [container], "volumes": [{ "name": "v", "hostPath": { "path": "/srv" } }] });
        tasks(&pod(&spec), &ReferencedObjects::default())
            .unwrap_err()
            .to_string()
    };
    let mount = json!({ "name": "v", "mountPath": "/v", "subPathExpr": "$(UP)/etc" });
    let escaping =
        json!({ "name": "a", "env": [{ "name": "UP", "value": ".." }], "volumeMounts": [mount] });
    assert!(error(escaping).contains("leaves the volume v"));
    let reserved = json!({ "name": "a", "env": [{ "name": "DVDI_VOLUME_NAME", "value": "x" }] });
    assert!(error(reserved).contains("DVDI_VOLUME_NAME is reserved"));
}

#[test]
fn unsupported_fields_are_named() {
    let found = support::check(&pod(&json!({
        "securityContext": { "seLinuxOptions": {} },
        "volumes": [{ "name": "data", "nfs": { "server": "s", "path": "/" } }],
        "containers": [{
            "name": "a", "image": "/srv/root",
            "resources": { "limits": { "ephemeral-storage": "1Gi" } },
            "livenessProbe": { "tcpSocket": { "port": 80, "host": "10.0.0.9" } },
        }],
    })));
    let fields = |all: &[String]| {
        all.iter()
            .map(|it| it.split(' ').next().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(
        fields(&found.errors),
        [
            "spec.volumes[data].nfs",
            "spec.containers[a].image",
            "spec.containers[a].livenessProbe:"
        ]
    );
    assert_eq!(
        fields(&found.warnings),
        ["spec.containers[a].resources.limits.ephemeral-storage"]
    );
}

#[test]
fn a_successful_container_does_not_hide_a_failed_one() {
    let ended = |code: i32| {
        let status = json!({ "containerID": "c", "state": { "terminated": { "exitCode": code } } });
        serde_json::from_value::<k8s_openapi::api::core::v1::ContainerStatus>(status).unwrap()
    };
    let (good, bad) = (ended(0), ended(1));
    assert_eq!(
        status::phase(&[(ContainerStage::Main, &bad), (ContainerStage::Main, &good)]),
        "Failed"
    );
    assert_eq!(
        status::phase(&[
            (ContainerStage::Sidecar, &bad),
            (ContainerStage::Main, &good)
        ]),
        "Succeeded"
    );
}

#[test]
fn no_role_gets_a_system_namespace() {
    assert_eq!(access::namespace_of("eng/ml").as_deref(), Some("eng--ml"));
    for role in ["kube-system", "*", "Eng"] {
        assert_eq!(access::namespace_of(role), None);
    }
}
