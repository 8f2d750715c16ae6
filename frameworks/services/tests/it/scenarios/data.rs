//! Every form of writable storage, crossed with every event that replaces an instance.
//!
//! The oracle knows only the tasks: no host may have more writers than at the start, so that none
//! overlaps its predecessor or serves an empty directory. The cluster is unkind. Kills are slow, the
//! hosts without data make their offers first, and a returning agent offers before it reports.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use allotment_framework_sdk::api::TaskState;
use allotment_framework_sdk::runtime::volumes::VolumeRequest;
use allotment_services::ServicesConfig;
use allotment_services::compose::{self, ComposeContext, ComposeError, GroupStorage, Imported};
use allotment_services::core::ServicesInput;
use allotment_services::core::health::HealthProbeOutcome;
use allotment_services::core::id::GroupId;
use allotment_test_cluster::ContainerEvent;
use allotment_types::{Random, TaskId};
use serde_json::{Value, json};

use crate::common::{AGENT, ServicesScenario};

const DB: &str = "/shop/db";

#[derive(Debug, Clone)]
enum Form {
    /// The keys of the service `db`, and the rest of the file.
    Compose(&'static str, &'static str),
    /// The same as release 0.2.0 imported it.
    EarlierImport(&'static str, &'static str),
    /// The keys of `db`, which need an import that knows the cluster.
    InCluster(&'static str),
    App(Value),
    Pod(Value),
}

const BIND: &str = "volumes: ['/srv/pg:/data']";
const NAMED: &str = "volumes: ['pg:/data']";
const WITH_BACKUP: &str = "  backup: {image: x, volumes: ['pg:/in:ro']}\nvolumes: {pg: }";
const EXTERNAL: &str = "volumes: {pg: {external: true}}";

fn docker(volumes: &Value, key: &str, value: &str) -> Value {
    let parameters = json!([{ "key": key, "value": value }]);
    json!({ "type": "DOCKER", "docker": { "image": "x", "parameters": parameters }, "volumes": volumes })
}

fn host_path() -> Value {
    let volumes = json!([{ "containerPath": "/data", "hostPath": "/srv/pg", "mode": "RW" }]);
    docker(&volumes, "workdir", "/")
}

/// Each form, and whether it promises one writer.
fn forms() -> Vec<(Form, bool)> {
    let paced =
        "volumes: ['/srv/pg:/data'], deploy: {replicas: N, update_config: {parallelism: 2}}";
    let mut forms = Vec::new();
    for (service, rest) in [
        (BIND, ""),
        ("volumes: ['./pg:/data']", ""),
        (
            "volumes: [{type: bind, source: /srv/pg, target: /data}]",
            "",
        ),
        (paced, ""),
        (NAMED, "volumes: {pg: }"),
        (NAMED, WITH_BACKUP),
        (NAMED, EXTERNAL),
    ] {
        forms.push((Form::Compose(service, rest), true));
        forms.push((Form::EarlierImport(service, rest), true));
    }
    for service in [
        "volumes: [/data]",
        "volumes: ['/srv/pg{{.Task.Slot}}:/data']",
        "volumes: ['/srv/{{.Node.Hostname}}:/data']",
    ] {
        forms.push((Form::InCluster(service), true));
    }
    let stop_first = json!({ "minimumHealthCapacity": 0, "maximumOverCapacity": 0 });
    let none = json!([]);
    for container in [
        host_path(),
        docker(&none, "volume", "/srv/pg:/data"),
        docker(&none, "volume", "pg:/data"),
        docker(&none, "mount", "type=bind,src=/srv/pg,dst=/data"),
        docker(&none, "mount", "src=pg,dst=/data"),
    ] {
        let app =
            |key: &str, value: &Value| Form::App(json!({ "container": container, key: value }));
        forms.push((app("upgradeStrategy", &stop_first), true));
        forms.push((app("labels", &json!({ "ALLOT_DATA": "exclusive" })), true));
        forms.push((app("cmd", &json!("serve")), false));
    }
    let persistent =
        json!([{ "containerPath": "data", "mode": "RW", "persistent": { "size": 8 } }]);
    let container = json!({ "type": "MESOS", "volumes": persistent });
    forms.push((
        Form::App(json!({ "cmd": "serve", "container": container })),
        true,
    ));
    let (on_host, on_disk) = (
        json!([{ "name": "data", "host": "/srv/pg" }]),
        json!([{ "name": "data", "persistent": { "size": 8 } }]),
    );
    let upgrade = json!({ "upgrade": stop_first });
    forms.extend([
        (
            Form::Pod(json!({ "volumes": on_host, "scheduling": upgrade })),
            true,
        ),
        (Form::Pod(json!({ "volumes": on_host })), false),
        (Form::Pod(json!({ "volumes": on_disk })), true),
    ]);
    forms
}

fn import(file: &str) -> Value {
    apps_of(convert(file, Path::new("/srv/shop"), &GroupStorage::default()).unwrap())
}

pub(super) fn convert(
    file: &str,
    directory: &Path,
    present: &GroupStorage,
) -> Result<Imported, ComposeError> {
    let context = ComposeContext {
        directory,
        variables: BTreeMap::new(),
        name: Some("shop"),
    };
    compose::import_into(file.as_bytes(), &context, present)
}

pub(super) fn storage(w: &ServicesScenario) -> GroupStorage {
    w.core().group_storage(&GroupId::parse("/shop").unwrap())
}

/// Imports a file as the command does.
pub(super) fn deploy(w: &mut ServicesScenario, file: &str) -> Value {
    let imported = convert(file, Path::new("/srv/shop"), &storage(w));
    put(w, &apps_of(imported.unwrap()))
}

pub(super) fn apps_of(mut imported: Imported) -> Value {
    let mut apps = imported.group["apps"].take();
    for app in apps.as_array_mut().unwrap() {
        app["id"] = json!(format!("/shop/{}", app["id"].as_str().unwrap()));
    }
    apps
}

pub(super) fn cluster(attributes: &[&str]) -> ServicesScenario {
    let mut w = ServicesScenario::with(ServicesConfig {
        role: "db".parse().unwrap(),
        ..ServicesConfig::default()
    });
    for agent in ["a1", "a2", "a3", "a4"] {
        w.add_agent(agent, AGENT, attributes);
    }
    w
}

pub(super) fn put(w: &mut ServicesScenario, apps: &Value) -> Value {
    let target = "/v2/apps?force=true&partialUpdate=false";
    let answer = w.ask("PUT", target, &apps.to_string());
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.body.unwrap()
}

pub(super) fn tasks_of(w: &ServicesScenario, app: &str) -> Vec<TaskId> {
    let prefix = format!("shop_{app}.");
    let ids = w.tasks.keys().filter(|id| id.as_str().starts_with(&prefix));
    ids.cloned().collect()
}

pub(super) fn hosts_of(w: &ServicesScenario, app: &str) -> BTreeMap<String, usize> {
    let mut hosts = BTreeMap::new();
    for task in tasks_of(w, app) {
        *hosts.entry(w.tasks[&task].agent.clone()).or_default() += 1;
    }
    hosts
}

struct Trial {
    w: ServicesScenario,
    form: Form,
    has_one_writer: bool,
    n: usize,
    edition: u32,
    /// The writers on each host at the start.
    data: BTreeMap<String, usize>,
    /// The events so far, for a failure's message.
    history: Vec<&'static str>,
}

type Event = (&'static str, fn(&mut Trial));

const EVENTS: [Event; 12] = [
    ("update", Trial::update),
    ("two updates at once", |t| {
        t.update();
        t.turn();
        t.update();
    }),
    ("crash", |t| t.end_one(TaskState::TaskFailed)),
    ("reboot", |t| t.end_one(TaskState::TaskGone)),
    ("scale to 0 and back", |t| {
        t.deploy(0);
        t.deploy(t.n);
    }),
    ("scale down, update and scale up", |t| {
        t.deploy(1);
        t.run();
        let kept = hosts_of(&t.w, "db");
        t.edition += 1;
        t.deploy(1);
        t.run();
        assert_eq!(hosts_of(&t.w, "db"), kept, "{}", t.describe());
        t.deploy(t.n);
    }),
    ("drain", |t| {
        let agent = t.first_host();
        t.w.drain(agent.as_str());
        t.run();
        for task in t.w.tasks_on(&agent) {
            t.w.update(&task, TaskState::TaskKilled);
        }
        t.run();
        t.w.activate(&agent);
    }),
    ("maintenance", |t| {
        let agent = t.first_host();
        t.w.schedule_maintenance(agent.as_str(), Duration::from_secs(60));
        t.run();
        t.w.cancel_maintenance(agent.as_str());
    }),
    ("partition", |t| t.partition(|_| {})),
    ("update in a partition", |t| t.partition(Trial::update)),
    ("scale to 0 in a partition", |t| {
        t.partition(|t| {
            t.deploy(0);
            t.deploy(t.n);
        });
    }),
    ("failover in an update", |t| {
        t.update();
        t.turn();
        t.w.restart();
    }),
];

impl Trial {
    fn start((form, has_one_writer): (Form, bool), n: usize) -> Self {
        let mut trial = Self {
            w: cluster(&[]),
            form,
            has_one_writer,
            n,
            edition: 0,
            data: BTreeMap::new(),
            history: Vec::new(),
        };
        trial.deploy(n);
        trial.w.run_for(3);
        if matches!(trial.form, Form::EarlierImport(..)) {
            trial.w.store.retain(|key, _| !key.starts_with("data/"));
            trial.w.restart();
            trial.w.settle();
        }
        trial.data = hosts_of(&trial.w, "db");
        assert_eq!(
            trial.data.values().sum::<usize>(),
            n,
            "{}",
            trial.describe()
        );
        trial
    }

    fn describe(&self) -> String {
        format!("{} of {:?} after {:?}", self.n, self.form, self.history)
    }

    fn deploy(&mut self, n: usize) {
        let env = json!({ "EDITION": self.edition.to_string() });
        match self.form.clone() {
            Form::Compose(service, rest) | Form::EarlierImport(service, rest) => {
                let service = service.replace('N', &n.to_string());
                let mut apps = import(&format!(
                    "services:\n  db: {{image: x, restart: always, scale: {n}, environment: {env}, {service}}}\n{rest}"
                ));
                if matches!(self.form, Form::EarlierImport(..)) {
                    for app in apps.as_array_mut().unwrap() {
                        app["labels"].as_object_mut().unwrap().remove("ALLOT_DATA");
                    }
                }
                put(&mut self.w, &apps);
            }
            Form::InCluster(service) => {
                let file = format!(
                    "services: {{db: {{image: x, restart: always, scale: {n}, environment: {env}, {service}}}}}"
                );
                deploy(&mut self.w, &file);
            }
            Form::App(mut app) => {
                (app["id"], app["instances"], app["env"]) = (json!(DB), json!(n), env);
                app["cpus"] = json!(0.5);
                put(&mut self.w, &json!([app]));
            }
            Form::Pod(mut pod) => {
                let mounts = json!([{ "name": "data", "mountPath": "data" }]);
                pod["containers"] = json!([{ "name": "main", "exec": { "command": { "shell": "serve" } },
                    "resources": { "cpus": 0.5, "mem": 64 }, "volumeMounts": mounts }]);
                (pod["id"], pod["environment"]) = (json!(DB), env);
                pod["scaling"] = json!({ "kind": "fixed", "instances": n });
                let (method, target) = match self.data.is_empty() {
                    true => ("POST", "/v2/pods".to_owned()),
                    false => ("PUT", format!("/v2/pods{DB}?force=true")),
                };
                let answer = self.w.ask(method, &target, &pod.to_string());
                assert!(answer.status < 300, "{answer:?}");
            }
        }
    }

    fn update(&mut self) {
        self.edition += 1;
        self.deploy(self.n);
    }

    fn first_host(&self) -> String {
        self.data.keys().next().unwrap().clone()
    }

    fn end_one(&mut self, state: TaskState) {
        let task = tasks_of(&self.w, "db").remove(0);
        self.w.update(&task, state);
    }

    fn partition(&mut self, meanwhile: fn(&mut Self)) {
        let agent = self.first_host();
        self.w.partition(&agent);
        meanwhile(self);
        self.w.pass(Duration::from_secs(1000));
        self.run();
        self.w.heal_offering_first(&agent);
        self.offer();
    }

    fn offer(&mut self) {
        let all = self.w.agents.keys().cloned();
        let (with_data, others): (Vec<_>, Vec<_>) = all.partition(|it| self.data.contains_key(it));
        if self.w.wants_offers {
            let order = others.into_iter().chain(with_data.into_iter().rev());
            self.w.offer_in_order(&Vec::from_iter(order));
        }
        for (agent, n_writers) in hosts_of(&self.w, "db") {
            let n_first = self.data.get(&agent).copied().unwrap_or(0);
            assert!(n_first > 0, "it moved to {agent}: {}", self.describe());
            assert!(
                n_writers <= n_first || !self.has_one_writer,
                "{n_writers} writers on {agent}: {}",
                self.describe()
            );
        }
    }

    /// Ends at most one task that is being killed, after the offers.
    fn turn(&mut self) {
        self.w.pass(Duration::from_secs(4));
        self.offer();
        self.w.launches_run();
        self.w.step(ServicesInput::Tick);
        self.w.probes_end(&HealthProbeOutcome::Status(200));
        self.offer();
        let mut kills = self.w.kills().into_iter();
        if let Some(task) = kills.find(|it| self.w.tasks[it].state != TaskState::TaskUnreachable) {
            self.w.update(&task, TaskState::TaskKilled);
        }
    }

    fn run(&mut self) {
        (0..3 * self.n + 3).for_each(|_| self.turn());
    }

    fn suffer(&mut self, (name, event): Event) {
        self.history.push(name);
        event(self);
        self.run();
        assert_eq!(hosts_of(&self.w, "db"), self.data, "{}", self.describe());
        assert_eq!(self.w.deployments(), 0, "{}", self.describe());
        for task in tasks_of(&self.w, "db") {
            let edition = &self.w.tasks[&task].task.env["EDITION"];
            assert_eq!(*edition, self.edition.to_string(), "{}", self.describe());
        }
    }
}

#[test]
#[ignore = "slow"]
fn one_instance_keeps_its_data_and_is_its_only_writer() {
    for form in forms() {
        let mut trial = Trial::start(form, 1);
        EVENTS.into_iter().for_each(|event| trial.suffer(event));
    }
}

#[test]
#[ignore = "slow"]
fn replicas_keep_their_data_through_random_events() {
    for (seed, form) in forms().into_iter().enumerate() {
        let mut random = Random::new(seed as u64);
        let mut trial = Trial::start(form, 3);
        for _ in 0..5 {
            trial.suffer(EVENTS[usize::try_from(random.below(EVENTS.len() as u64)).unwrap()]);
        }
    }
}

fn compose(service: &'static str, rest: &'static str) -> Trial {
    Trial::start((Form::Compose(service, rest), true), 1)
}

#[test]
fn services_that_share_a_volume_run_on_one_host() {
    let mut trial = Trial::start((Form::Compose(NAMED, WITH_BACKUP), true), 2);
    let first = trial.first_host();
    assert_eq!(trial.data, [(first.clone(), 2)].into());
    assert_eq!(hosts_of(&trial.w, "backup"), [(first.clone(), 1)].into());
    let reader = "services: {report: {image: x, volumes: ['/srv/pg/log:/in:ro']}}";
    trial = compose(BIND, "");
    put(&mut trial.w, &import(reader));
    trial.run();
    assert_eq!(hosts_of(&trial.w, "report"), trial.data);
}

#[test]
fn a_deleted_or_renamed_service_returns_to_its_data_after_its_end() {
    for name in ["db", "postgres"] {
        let mut trial = compose(BIND, "");
        trial.w.ask("DELETE", &format!("/v2/apps{DB}"), "");
        trial.w.restart();
        let old = tasks_of(&trial.w, "db");
        put(
            &mut trial.w,
            &import(&format!("services: {{{name}: {{image: y, {BIND}}}}}")),
        );
        trial.offer();
        assert_eq!(Vec::from_iter(trial.w.tasks.keys().cloned()), old);
        trial.run();
        assert_eq!(hosts_of(&trial.w, name), trial.data, "{name}");
    }
}

#[test]
fn data_on_a_shared_path_moves_between_the_agents_that_declare_it() {
    let mut w = cluster(&["allot.shared_paths:/home, /srv"]);
    let file = format!("services: {{db: {{image: x, {BIND}}}}}");
    put(&mut w, &import(&file));
    w.settle();
    w.add_agent("a0", AGENT, &["allot.shared_paths:/srv/other"]);
    let task = tasks_of(&w, "db").remove(0);
    let first = w.tasks[&task].agent.clone();
    w.partition(&first);
    w.pass(Duration::from_secs(3600));
    w.offer();
    assert_eq!(w.tasks.len(), 1);
    assert!(w.why(DB).to_string().contains("may still write"));
    w.remove_agent(&first);
    w.offer_only("a0");
    assert!(w.tasks.is_empty());
    w.run_for(1);
    assert_eq!(
        (w.running().len(), &w.why(DB)["dataHosts"]),
        (1, &json!([]))
    );
}

#[test]
fn data_on_a_lost_host_is_awaited_until_it_is_abandoned() {
    let mut trial = compose(BIND, "");
    let (first, w) = (trial.first_host(), &mut trial.w);
    w.remove_agent(&first);
    w.run_for(5);
    let why = w.why(DB);
    assert_eq!(
        why["headline"],
        format!("Its data is on host-{first}, where no agent is available.")
    );
    assert!(
        why["next"]
            .to_string()
            .contains(&format!("ALLOT_DATA_ABANDON=host-{first}"))
    );

    let pinned = "deploy: {placement: {constraints: [node.hostname == host-a4]}}";
    let mut apps = import(&format!("services: {{db: {{image: x, {BIND}, {pinned}}}}}"));
    let rejected = w.ask("PUT", "/v2/apps?force=true", &apps.to_string());
    assert_eq!(rejected.status, 422);
    assert!(
        rejected
            .body
            .unwrap()
            .to_string()
            .contains("has the app's data")
    );
    apps[0]["labels"]["ALLOT_DATA_ABANDON"] = json!(format!("host-{first}"));
    put(w, &apps);
    w.run_for(5);
    assert_eq!(w.why(DB)["dataHosts"], json!(["host-a4"]));
}

#[test]
fn an_agent_that_refuses_the_path_does_not_get_the_data() {
    let mut w = cluster(&[]);
    put(
        &mut w,
        &import(&format!("services: {{db: {{image: x, {BIND}}}}}")),
    );
    w.offer_only("a1");
    w.script(
        &w.staging()[0],
        ContainerEvent::LaunchFailed("the path is not allowed".to_owned()),
    );
    w.pass(Duration::from_secs(5));
    w.offer_only("a2");
    w.launches_run();
    assert_eq!(w.why(DB)["dataHosts"], json!(["host-a2"]));
}

#[test]
fn services_without_data_still_start_first_and_move() {
    for keys in [
        "volumes: ['/srv/www:/www:ro', '/var/run/docker.sock:/sock', '/var/log/web:/log', /scratch]",
        "volumes: ['/srv/cache:/cache'], labels: {ALLOT_DATA: disposable}",
    ] {
        let mut w = cluster(&[]);
        for (image, agent) in [("x", "a1"), ("y", "a2")] {
            put(
                &mut w,
                &import(&format!("services: {{web: {{image: {image}, {keys}}}}}")),
            );
            w.offer_only(agent);
            assert_eq!((w.staging().len(), w.kills().len()), (1, 0), "{keys}");
            w.settle();
        }
    }
}

#[test]
fn a_marathon_strategy_that_overlaps_writers_gets_a_warning() {
    let strategy =
        |min: f64, over: f64| json!({ "minimumHealthCapacity": min, "maximumOverCapacity": over });
    for (strategy, labels, is_warned) in [
        (strategy(1.0, 1.0), json!({}), true),
        (strategy(0.5, 0.0), json!({}), true),
        (strategy(0.0, 0.0), json!({}), false),
        (
            strategy(1.0, 1.0),
            json!({ "ALLOT_DATA": "concurrent" }),
            false,
        ),
    ] {
        let mut w = cluster(&[]);
        let mut app = json!({ "id": DB, "container": host_path(), "upgradeStrategy": strategy, "labels": labels });
        let answer = w.post(&app.to_string()).body.unwrap().to_string();
        assert_eq!(
            answer.contains("still writes to /srv/pg"),
            is_warned,
            "{answer}"
        );
        w.settle();
        // A failover must not mistake it for an earlier import.
        w.restart();
        app["env"] = json!({ "A": "b" });
        put(&mut w, &json!([app]));
        w.offer();
        let starts_first = strategy["minimumHealthCapacity"] != 0.0;
        assert_eq!(w.tasks.len(), 1 + usize::from(starts_first), "{app}");
    }
}

#[test]
fn invalid_data_labels_are_rejected() {
    for (labels, cause) in [
        (json!({ "ALLOT_DATA": "single" }), "use exclusive or"),
        (
            json!({ "ALLOT_DATA_ABANDONED": "one" }),
            "not a known label",
        ),
        (
            json!({ "ALLOT_DATA": "exclusive", "ALLOT_CANARY": "1" }),
            "rules out canaries",
        ),
        (
            json!({ "ALLOT_DATA": "exclusive", "ALLOT_UPDATE_ORDER": "start-first" }),
            "rules out",
        ),
    ] {
        let app = json!({ "id": DB, "container": host_path(), "labels": labels });
        let answer = cluster(&[]).post(&app.to_string());
        assert_eq!(answer.status, 422);
        assert!(answer.body.unwrap().to_string().contains(cause), "{labels}");
    }
}

#[test]
fn an_app_that_was_deleted_in_a_partition_is_not_joined_by_a_second_writer() {
    let mut trial = compose(BIND, "");
    trial.suffer(("delete and add in a partition", |t| {
        t.partition(|t| {
            t.w.ask("DELETE", &format!("/v2/apps{DB}"), "");
            assert_eq!(t.w.deployments(), 0);
            t.update();
        });
    }));
}

#[test]
fn an_app_follows_its_named_volumes_once_all_have_moved() {
    let volumes = "volumes: {pg: {external: true}, wal: {external: true}}";
    let mut trial = compose("volumes: ['pg:/data', 'wal:/wal']", volumes);
    trial.deploy(0);
    trial.run();
    let (from, w) = (trial.first_host(), &mut trial.w);
    w.ask("PUT", &format!("/v2/apps{DB}"), r#"{"instances": 1}"#);
    for (name, expected) in [("pg", vec![]), ("wal", vec!["a4"])] {
        let request = VolumeRequest::new(
            format!("named:{name}@{}", w.agents[&from]),
            Some(w.agents["a4"].to_string()),
            false,
        );
        w.core_mut().change_volumes(&request).unwrap();
        w.run_for(2);
        w.restart();
        let hosts = hosts_of(w, "db");
        assert_eq!(Vec::from_iter(hosts.keys().map(String::as_str)), expected);
        assert_eq!(
            w.why(DB).to_string().contains("only a part of its data"),
            expected.is_empty()
        );
    }
}
