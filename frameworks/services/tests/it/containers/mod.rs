//! Definitions with a container, as users wrote them for Marathon 0.8 to 1.11: how they are parsed,
//! what an agent receives, and what the API shows.

mod disks;
mod networks;
mod residents;

use crate::common::{AGENT, ServicesScenario};
use allotment_framework_sdk::api::{Command, ContainerInfo, Task, TaskState};
use allotment_proto::mesos::container_info::{Type, docker_info};
use allotment_proto::mesos::{health_check, image, volume};
use allotment_services::ServicesConfig;
use allotment_test_cluster::ContainerEvent;
use serde_json::{Value, json};

/// A definition for Marathon 0.8, with everything in `docker`.
const OLD: &str = r#"{
  "id": "web", "cpus": 0.1, "mem": 65, "instances": 1,
  "container": {
    "type": "DOCKER",
    "docker": {
      "image": "registry.example:5000/team/simple-web:2",
      "network": "BRIDGE",
      "portMappings": [
        { "hostPort": 0, "containerPort": 80, "servicePort": 10104, "protocol": "tcp" },
        { "hostPort": 0, "containerPort": 53, "protocol": "udp" }
      ],
      "forcePullImage": true,
      "parameters": [{ "key": "hostname", "value": "web.example" }]
    },
    "volumes": [{ "containerPath": "/var/www", "hostPath": "/srv/www/", "mode": "RO" }]
  },
  "ports": [0, 0], "uris": [], "dependencies": [], "upgradeStrategy": { "minimumHealthCapacity": 0 },
  "healthChecks": [{ "protocol": "HTTP", "path": "/", "portIndex": 0, "intervalSeconds": 2 }],
  "labels": { "HAPROXY_GROUP": "external" }
}"#;

/// The same in Marathon 1.5's format, for the Mesos containerizer.
const NEW: &str = r#"{
  "id": "/web", "cpus": 0.1, "mem": 65, "args": ["--port", "80"],
  "networks": [{ "mode": "container/bridge" }],
  "container": {
    "type": "MESOS",
    "docker": { "image": "nginx:1.27" },
    "portMappings": [{ "containerPort": 80, "name": "http", "labels": { "VIP_0": "/web:80" } }],
    "volumes": [{ "containerPath": "data", "hostPath": "kept", "mode": "RW" }]
  },
  "healthChecks": [{ "protocol": "MESOS_HTTP", "path": "/", "portIndex": 0 }]
}"#;

/// A cluster of one agent that runs this app, and the app's task.
fn launched(definition: &str) -> (ServicesScenario, Task) {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let answer = w.post(definition);
    assert_eq!(answer.status, 201, "{definition}: {:?}", answer.body);
    w.offer();
    let task = w.tasks.values().next().expect("a launch").task.clone();
    (w, task)
}

/// The program and the container of a task.
fn contained(task: &Task) -> (&Command, &ContainerInfo) {
    match &task.command {
        Command::InContainer { command, container } => (command, container),
        other => panic!("not in a container: {other:?}"),
    }
}

/// An app as the API shows it, without time-dependent fields.
fn shown(w: &mut ServicesScenario) -> Value {
    let mut app = w.get("/v2/apps/web")["app"].clone();
    let fields = app.as_object_mut().unwrap();
    fields.retain(|key, _| {
        let of_containers = [
            "container",
            "networks",
            "portDefinitions",
            "ports",
            "secrets",
        ];
        of_containers.contains(&key.as_str())
    });
    app
}

#[test]
fn an_old_definition_is_shown_in_the_new_format() {
    let (mut w, _) = launched(OLD);
    insta::assert_snapshot!(serde_json::to_string_pretty(&shown(&mut w)).unwrap());
}

#[test]
fn docker_containers_are_sent_as_docker_info() {
    let (_, task) = launched(OLD);
    let (program, container) = contained(&task);
    assert_eq!(*program, Command::OfImage { arguments: vec![] });
    assert_eq!(container.r#type, i32::from(Type::Docker));
    let docker = container.docker.as_ref().unwrap();
    assert_eq!(docker.image, "registry.example:5000/team/simple-web:2");
    assert_eq!(docker.network(), docker_info::Network::Bridge);
    assert!(docker.force_pull_image() && !docker.privileged());
    assert_eq!(docker.parameters[0].key, "hostname");
    let ports = task.resources.ports();
    let ports: Vec<u64> = ports.numbers().collect();
    let mut told = Vec::new();
    for mapping in &docker.port_mappings {
        assert!(
            ports.contains(&mapping.host_port.into()),
            "not of the offer"
        );
        told.push((mapping.container_port, mapping.protocol()));
    }
    assert_eq!(told, [(80, "tcp"), (53, "udp")]);
    let volume = &container.volumes[0];
    assert_eq!(
        (volume.host_path(), volume.mode()),
        ("/srv/www/", volume::Mode::Ro)
    );
    let http = docker.port_mappings[0].host_port.to_string();
    assert_eq!((&task.env["PORT0"], &task.env["PORT_80"]), (&http, &http));
    assert_eq!(
        task.env["MARATHON_APP_DOCKER_IMAGE"],
        "registry.example:5000/team/simple-web:2"
    );
    let discovery = task.discovery.unwrap().ports.unwrap().ports;
    assert_eq!(discovery[0].number.to_string(), http);
}

#[test]
fn mesos_containers_have_an_image_and_networks_beside_it() {
    let (_, task) = launched(NEW);
    let (program, container) = contained(&task);
    let arguments = ["--port", "80"].map(str::to_owned).to_vec();
    assert_eq!(*program, Command::OfImage { arguments });
    assert_eq!(container.r#type, i32::from(Type::Mesos));
    let image = container.mesos.as_ref().unwrap().image.as_ref().unwrap();
    assert_eq!(image.r#type(), image::Type::Docker);
    assert_eq!(
        (image.docker.as_ref().unwrap().name.as_str(), image.cached()),
        ("nginx:1.27", true)
    );
    let network = &container.network_infos[0];
    assert_eq!(network.name(), "bridge");
    assert_eq!(network.port_mappings[0].container_port, 80);
    assert_eq!(container.volumes[0].host_path(), "kept");
    // The agent probes from inside the container.
    let check = task.health_check.unwrap();
    assert_eq!(check.http.unwrap().port, 80);
    assert_eq!(check.r#type, Some(health_check::Type::Http.into()));
}

#[test]
fn a_fetched_definition_can_be_sent_back() {
    for definition in [OLD, NEW] {
        let (mut w, _) = launched(definition);
        let mut app = w.get("/v2/apps/web")["app"].clone();
        let fields = app.as_object_mut().unwrap();
        fields.remove("version");
        let answer = w.ask("PUT", "/v2/apps/web?force=true", &app.to_string());
        assert_eq!(answer.status, 200, "{answer:?}");
        // The ingress cannot publish the UDP port.
        let warnings = answer.body.unwrap()["warnings"].take();
        let paths = warnings
            .as_array()
            .into_iter()
            .flatten()
            .map(|it| &it["path"]);
        assert!(
            paths.eq((definition == OLD).then_some("/labels/HAPROXY_GROUP")),
            "{warnings}"
        );
        let versions = w.get("/v2/apps/web/versions")["versions"].clone();
        assert_eq!(versions.as_array().unwrap().len(), 1, "{app}");
    }
}

#[test]
fn the_reason_for_a_slow_start_is_reported() {
    let (mut w, task) = launched(NEW);
    let said = "pulling nginx:1.27: 12 of 60 MB";
    w.script(&task.id, ContainerEvent::Preparing(said.to_owned()));
    let results = |of: &Value| of["readinessCheckResults"][0]["lastResponse"]["body"].clone();
    let deployment = w.get("/v2/deployments")[0].clone();
    assert_eq!(results(&deployment["currentActions"][0]), said);
    assert_eq!(results(&w.get("/v2/apps/web")["app"]), said);
    assert_eq!(
        results(&w.get("/v2/apps?embed=apps.readiness")["apps"][0]),
        said
    );
    let why = w.why("/web");
    assert_eq!(why["verdict"], "starting");
    assert!(why["lines"].to_string().contains(said), "{why}");
    w.update(&task.id, TaskState::TaskRunning);
    assert_eq!(
        w.get("/v2/apps/web")["app"].get("readinessCheckResults"),
        None
    );
}

#[test]
fn an_unavailable_image_delays_the_next_launch() {
    let (mut w, task) = launched(NEW);
    let why = "docker.io has no image nginx:1.27, but has the tags 1.26";
    w.script(&task.id, ContainerEvent::LaunchFailed(why.to_owned()));
    w.offer();
    assert!(w.tasks.is_empty(), "tried again at once");
    let app = w.get("/v2/apps/web")["app"].clone();
    assert_eq!(app["lastTaskFailure"]["message"], why);
    let told = w.why("/web");
    assert_eq!(told["verdict"], "delayed");
    assert!(told["lines"].to_string().contains("has the tags"), "{told}");
    w.pass(std::time::Duration::from_secs(2));
    w.offer();
    assert_eq!(w.tasks.len(), 1);
}

#[test]
fn unsupported_settings_are_rejected_by_field() {
    let image = |fields: Value| {
        let mut docker = json!({"image": "nginx"});
        docker
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        json!({"type": "DOCKER", "docker": docker})
    };
    let volume = |fields: Value| {
        let mut volume = json!({"containerPath": "/data", "mode": "RW"});
        volume
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        json!({"type": "MESOS", "docker": {"image": "nginx"}, "volumes": [volume]})
    };
    for (container, path, way_on) in [
        (
            json!({"type": "LXC", "docker": {"image": "a"}}),
            "/container/type",
            "MESOS",
        ),
        (
            image(json!({"image": "Nginx Web"})),
            "/container/docker/image",
            "nginx:1.27",
        ),
        (
            image(json!({"network": "OVERLAY"})),
            "/container/docker/network",
            "BRIDGE",
        ),
        (
            image(json!({"parameters": [{"key": "sysctl", "value": "a=b"}]})),
            "/container/docker/parameters(0)/key",
            "sysctl",
        ),
        (
            image(json!({"parameters": [{"key": "publish", "value": "1:1"}]})),
            "/container/docker/parameters",
            "port mappings",
        ),
        (
            image(json!({"parameters": [{"key": "ulimit", "value": "nofile=2:1"}]})),
            "/container/docker/parameters(0)/key",
            "above the hard",
        ),
        (
            image(json!({"parameters": [{"key": "sysctl", "value": "net.core.somaxconn=9"}]})),
            "/container/docker/parameters",
            "host's network",
        ),
        (
            image(json!({"pullConfig": {"secret": "login"}})),
            "/container/docker/pullConfig",
            "MESOS",
        ),
        (
            volume(json!({"external": {"name": "v", "provider": "dvdi"}})),
            "/container/volumes(0)/external/options",
            "dvdi/driver",
        ),
        (
            volume(json!({})),
            "/container/volumes(0)/hostPath",
            "specify a file",
        ),
        (
            volume(json!({"hostPath": "/x", "containerPath": "/../etc"})),
            "/container/volumes(0)/containerPath",
            "..",
        ),
        (
            volume(json!({"secret": "nobody"})),
            "/container/volumes(0)/secret",
            "secrets",
        ),
        (
            json!({"type": "DOCKER", "volumes": [{"containerPath": "/a", "hostPath": "/b"}]}),
            "/container/docker/image",
            "MESOS",
        ),
        (
            json!({"docker": {"image": "a", "network": "BRIDGE",
                "portMappings": [{"hostPort": 80}, {"hostPort": 80}]}}),
            "/container/docker/portMappings(1)/hostPort",
            "80/tcp",
        ),
        (
            json!({"docker": {"image": "a", "network": "NONE", "portMappings": [{"hostPort": 0}]}}),
            "/container/docker/portMappings(0)/hostPort",
            "container/bridge",
        ),
    ] {
        let mut w = ServicesScenario::new();
        let app = json!({"id": "/web", "cmd": "serve it", "container": container});
        let answer = w.post(&app.to_string());
        assert_eq!(answer.status, 422, "{container}");
        let details = answer.body.unwrap()["details"].clone();
        let mut all = details.as_array().unwrap().iter();
        let detail = all.find(|detail| detail["path"] == path);
        let detail = detail.unwrap_or_else(|| panic!("{container}: {details}, not {path}"));
        assert!(detail.to_string().contains(way_on), "{detail}");
    }
}

const SECRET: &str = r#"{"id":"/web","container":{"type":"MESOS","docker":{"image":"own/app",
    "pullConfig":{"secret":"login"}},"volumes":[{"containerPath":"/run/key","secret":"key"}]},
    "env":{"KEY":{"secret":"key"}},
    "secrets":{"login":{"source":"/docker.json"},"key":{"source":"web/key"}}}"#;

#[test]
fn secrets_go_by_reference() {
    assert_eq!(ServicesScenario::new().post(SECRET).status, 201);
    let config = ServicesConfig {
        secrets_dir: Some("/srv/secrets".into()),
        ..ServicesConfig::default()
    };
    let mut w = ServicesScenario::with(config).agent("a1", AGENT);
    assert_eq!(w.post(SECRET).status, 201);
    w.offer();
    let task = w.tasks.values().next().unwrap().task.clone();
    let (_, container) = contained(&task);
    let source = container.volumes[0].source.as_ref().unwrap();
    let reference = source.secret.as_ref().unwrap().reference.as_ref().unwrap();
    assert_eq!(reference.name, "web/key");
    let secrets = shown(&mut w)["secrets"].clone();
    assert_eq!(secrets["login"], json!({"source": "/docker.json"}));
    let env = w.get("/v2/apps/web")["app"]["env"].clone();
    assert_eq!(env, json!({"KEY": {"secret": "key"}}));
}

/// An app as the version before containers stored it.
const STORED: &str = r#"{"id":"/web","backoffFactor":1.15,"backoffSeconds":1,"cmd":"serve it",
    "constraints":[],"cpus":1,"disk":0,"env":{},"executor":"","fetch":[],"gpus":0,"healthChecks":[],
    "instances":1,"killSelection":"YOUNGEST_FIRST","labels":{},"maxLaunchDelaySeconds":300,"mem":128,
    "networks":[{"mode":"host"}],"portDefinitions":[{"labels":{},"name":"default","port":10000,
    "protocol":"tcp"}],"requirePorts":false,"unreachableStrategy":{"inactiveAfterSeconds":0,
    "expungeAfterSeconds":0},"upgradeStrategy":{"minimumHealthCapacity":1.0,
    "maximumOverCapacity":1.0},"version":"2026-01-01T00:00:00.000Z","versionInfo":{
    "lastScalingAt":"2026-01-01T00:00:00.000Z","lastConfigChangeAt":"2026-01-01T00:00:00.000Z"}}"#;

#[test]
fn apps_that_were_stored_before_there_were_containers_run_on() {
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    let stored = [
        ("version/web@1767225600000", STORED),
        ("app/web", r#""2026-01-01T00:00:00.000Z""#),
    ];
    let stored = stored.map(|(key, value)| (key.to_owned(), value.as_bytes().to_vec()));
    w.store.extend(stored);
    w.restart();
    w.offer();
    let task = w.tasks.values().next().unwrap().task.clone();
    assert_eq!(task.command, Command::Shell("serve it".to_owned()));
    let same = w.ask("PATCH", "/v2/apps/web", r#"{"cmd":"serve it"}"#);
    assert_eq!(same.status, 200);
    let versions = w.get("/v2/apps/web/versions")["versions"].clone();
    assert_eq!(versions.as_array().unwrap().len(), 1);
}

#[test]
fn a_tag_is_resolved_once_for_all_instances() {
    const DIGEST: &str = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let mut w = ServicesScenario::new().agent("a1", AGENT);
    w.settings.resolves_tags = true;
    w.restart();
    w.post(r#"{"id":"/web","container":{"docker":{"image":"nginx:1.27"}}}"#);
    assert_eq!(w.tags.len(), 1);
    w.offer();
    assert!(w.tasks.is_empty(), "launched before it was known what");
    w.tag_is(Some(DIGEST));
    w.settle();
    let images = |w: &ServicesScenario| -> Vec<String> {
        let tasks = w.tasks.values();
        let images = tasks.map(|live| contained(&live.task).1.docker.as_ref().unwrap());
        images.map(|docker| docker.image.clone()).collect()
    };
    let pinned = format!("nginx:1.27@{DIGEST}");
    assert_eq!(images(&w), [pinned.as_str()]);
    assert_eq!(w.get("/v2/apps/web")["app"].get("imageDigest"), None);
    // A later process, more instances, and another configuration of the same image.
    w.restart();
    w.ask("PATCH", "/v2/apps/web", r#"{"instances":2}"#);
    w.settle();
    w.ask("PATCH", "/v2/apps/web", r#"{"env":{"A":"1"}}"#);
    w.settle();
    assert!(w.tags.is_empty(), "{:?}", w.tags);
    assert_eq!(images(&w), [pinned.as_str(), pinned.as_str()]);
    // With `forcePullImage`, each change resolves the tag again. If that fails, the tag itself is
    // used.
    let force = r#"{"container":{"docker":{"image":"nginx:1.27","forcePullImage":true}}}"#;
    w.ask("PATCH", "/v2/apps/web", force);
    w.tag_is(None);
    w.settle();
    assert_eq!(images(&w), ["nginx:1.27", "nginx:1.27"]);
    w.ask("POST", "/v2/apps/web/restart", "");
    w.tag_is(Some(DIGEST));
    w.settle();
    assert_eq!(images(&w), [pinned.as_str(), pinned.as_str()]);
    w.ask("PATCH", "/v2/apps/web", r#"{"instances":3}"#);
    w.settle();
    assert_eq!((w.tags.len(), w.tasks.len()), (0, 3));
}
