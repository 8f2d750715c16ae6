//! Scenario tests of the core, with pods as Spark 4.3 sends them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use allotment_framework_sdk::cluster::Share;
use allotment_framework_sdk::testing::Harness;
use allotment_framework_sdk::{
    Attribute, AttributeValue, Command, Fixed, Offer, ResourceName, Resources, TaskState,
};
use serde_json::{Value, json};

use super::*;

const EXECUTOR: &str = include_str!("../../tests/executor.json");
const DRIVER: &str = include_str!("../../tests/driver.json");
const SETTINGS: &str = include_str!("../../tests/driver-settings.json");

/// The core and its recorded outputs.
struct SparkTestProcess {
    core: SparkCore,
    store: BTreeMap<String, Option<Vec<u8>>>,
    answer: Option<SparkResponse>,
    watch_events: Vec<String>,
}

impl SparkTestProcess {
    fn step(&mut self, now: Timestamp, input: SparkInput) -> Vec<Call> {
        let effects = self.core.step(now, input);
        self.store.extend(effects.persist);
        let mut calls = Vec::new();
        for effect in effects.then {
            match effect {
                SparkEffect::Call(call) | SparkEffect::CallWith(call, _) => calls.push(call),
                SparkEffect::Answer(_, answer) => self.answer = Some(answer),
                SparkEffect::SendWatchEvents(_, line) => {
                    let event: Value = serde_json::from_slice(&line).unwrap();
                    self.watch_events.push(
                        format!("{} {}", event["type"], event["object"]["status"]["phase"])
                            .replace('"', ""),
                    );
                }
                SparkEffect::Survey => {}
            }
        }
        calls
    }
}

type SparkTestEventHandler = Box<dyn FnMut(Timestamp, Event) -> Vec<Call>>;

struct SparkScenario {
    process: Rc<RefCell<SparkTestProcess>>,
    cluster: Harness<SparkTestEventHandler>,
    caller: Option<String>,
}

fn executor(app: &str, number: u32, cpus: &str) -> Value {
    let mut pod: Value =
        serde_json::from_str(&EXECUTOR.replace("\"APP\"", &format!("{app:?}"))).unwrap();
    pod["metadata"]["name"] = json!(format!("{app}-{number}"));
    pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!(cpus);
    pod
}

impl SparkScenario {
    /// One agent of four cores.
    fn new() -> Self {
        let core = SparkCore::new(Role::star(), 1, Timestamp::ZERO);
        let process = Rc::new(RefCell::new(SparkTestProcess {
            core,
            store: BTreeMap::new(),
            answer: None,
            watch_events: Vec::new(),
        }));
        let inner = Rc::clone(&process);
        let mut cluster = Harness::<SparkTestEventHandler>::new(Box::new(move |now, event| {
            inner.borrow_mut().step(now, SparkInput::Event(event))
        }));
        cluster.agent("one", "cpus:4; mem:16384; ports:[31000-31009]");
        cluster.subscribed();
        Self {
            process,
            cluster,
            caller: None,
        }
    }

    /// With the watched application `a` and the task of its running executor.
    fn running() -> (Self, String) {
        let mut scenario = Self::new();
        scenario.request(
            "GET",
            "pods?watch=true&labelSelector=spark-app-selector=a,spark-exec-inactive!=true",
            &Value::Null,
        );
        scenario.request_executors("a", 0..1, "1");
        let task = scenario.offer().remove(0);
        scenario.cluster.running(&task);
        assert_eq!(
            scenario.take_watch_events(),
            ["ADDED Pending", "MODIFIED Pending", "MODIFIED Running"]
        );
        (scenario, task)
    }

    fn step(&mut self, input: SparkInput) {
        let calls = self.process.borrow_mut().step(self.cluster.now(), input);
        self.cluster.perform(calls);
    }

    fn request(&mut self, method: &str, what: &str, body: &Value) -> SparkResponse {
        let (path, query) = what.split_once('?').unwrap_or((what, ""));
        let query = query
            .split('&')
            .filter_map(|pair| pair.split_once('='))
            .map(|(k, v)| (k.to_owned(), v.to_owned()));
        let path = format!("/api/v1/namespaces/default/{path}");
        match request::read(
            (method, &path),
            &query.collect(),
            body.to_string().as_bytes(),
            &Role::star(),
        ) {
            Ok((mut scope, action)) => {
                scope.caller.clone_from(&self.caller);
                self.step(SparkInput::Request(1, SparkRequest::Spark(scope, action)))
            }
            Err(refused) => return refused,
        }
        self.process.borrow_mut().answer.take().unwrap()
    }

    fn request_executors(&mut self, app: &str, numbers: std::ops::Range<u32>, cpus: &str) {
        for number in numbers {
            assert_eq!(
                self.request("POST", "pods", &executor(app, number, cpus))
                    .status,
                201
            );
        }
    }

    fn offer(&mut self) -> Vec<String> {
        self.cluster.offer();
        self.cluster.launched()
    }

    fn advance(&mut self, seconds: u64) {
        self.cluster.advance(Duration::from_secs(seconds));
        self.step(SparkInput::Tick);
    }

    fn take_watch_events(&self) -> Vec<String> {
        std::mem::take(&mut self.process.borrow_mut().watch_events)
    }

    fn app(&self, id: &str) -> view::AppView {
        self.process.borrow().core.show(id).unwrap()
    }

    fn kills(&mut self) -> bool {
        self.cluster
            .calls()
            .iter()
            .any(|call| matches!(call, Call::Kill { .. }))
    }

    fn restart(&mut self) {
        let store = self.process.borrow().store.clone();
        let entries = store
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)));
        self.process.borrow_mut().core =
            SparkCore::load(Role::star(), 2, self.cluster.now(), entries).unwrap();
        self.cluster.subscribed();
    }

    /// Sends a survey in which the agent is full.
    fn survey(&mut self, shares: Vec<Share>) {
        let room = SurveyedAgent {
            total: "cpus:4; mem:16384".parse().unwrap(),
            unused: Resources::EMPTY,
        };
        self.step(SparkInput::Survey(SparkClusterSurvey {
            agents: vec![room],
            shares,
        }));
    }
}

#[test]
fn waiting_pods_become_demand_and_applications_of_a_role_take_turns() {
    let mut scenario = SparkScenario::new();
    assert!(scenario.cluster.is_suppressed());
    scenario.request_executors("a", 0..5, "1");
    scenario.request_executors("b", 0..2, "1000m");
    let pending = &scenario.cluster.pending().unwrap()[0];
    assert_eq!(
        (&pending.task, pending.count),
        (&"cpus:1; mem:1408".parse().unwrap(), 7)
    );
    let launched = scenario.offer();
    assert_eq!(
        launched.iter().map(|task| &task[..3]).collect::<Vec<_>>(),
        ["a-0", "b-0", "a-1", "b-1"]
    );
    assert_eq!(scenario.cluster.pending().unwrap()[0].count, 3);
    scenario.request(
        "DELETE",
        "pods?labelSelector=spark-app-selector=a,spark-role=executor",
        &Value::Null,
    );
    assert!(scenario.cluster.is_suppressed());
    assert_eq!(
        [scenario.app("a").state, scenario.app("b").state],
        ["finished", "running"]
    );
}

#[test]
fn an_impossible_executor_blocks_no_other() {
    let mut scenario = SparkScenario::new();
    scenario.request_executors("huge", 0..1, "64");
    scenario.request_executors("small", 0..9, "1");
    assert_eq!(scenario.offer().len(), 4);
    scenario.request_executors("large", 0..1, "3");
    scenario.survey(Vec::new());
    assert_eq!(scenario.cluster.pending().unwrap().len(), 3);
    assert!(
        scenario
            .app("huge")
            .headline
            .contains("no agent is large enough")
    );
}

#[test]
fn evicted_executors_are_deleted_and_only_real_failures_fail() {
    for (state, told) in [
        (TaskState::TaskKilled, "DELETED Running"),
        (TaskState::TaskUnreachable, "DELETED Running"),
        (TaskState::TaskFailed, "MODIFIED Failed"),
        (TaskState::TaskFinished, "MODIFIED Succeeded"),
    ] {
        let (mut scenario, task) = SparkScenario::running();
        scenario.cluster.update(&task, state);
        assert_eq!(scenario.take_watch_events(), [told]);
        assert_eq!(scenario.cluster.unacknowledged(), [""; 0]);
    }
}

#[test]
fn an_executor_that_was_given_up_is_killed_when_its_agent_returns() {
    let (mut scenario, task) = SparkScenario::running();
    scenario.cluster.update(&task, TaskState::TaskUnreachable);
    assert!(!scenario.kills());
    scenario.cluster.running(&task);
    assert!(scenario.kills());
}

#[test]
fn an_executor_leaves_ahead_of_maintenance_and_its_pod_stays_until_it_has() {
    let (mut scenario, task) = SparkScenario::running();
    scenario
        .cluster
        .ask_to_leave("one", Duration::from_secs(3600));
    assert!(!scenario.kills());
    scenario
        .cluster
        .ask_to_leave("one", Duration::from_secs(100));
    assert!(scenario.kills());
    assert_eq!(scenario.take_watch_events(), ["MODIFIED Running"]);
    scenario.cluster.killed(&task);
    assert_eq!(scenario.take_watch_events(), ["DELETED Running"]);
}

#[test]
fn only_its_owner_changes_the_pods_of_an_application() {
    let mut scenario = SparkScenario::new();
    scenario.caller = Some("user1".to_owned());
    scenario.request_executors("a", 0..1, "1");
    for (user, status) in [("user2", 403), ("user1", 200)] {
        scenario.caller = Some(user.to_owned());
        for (method, what) in [
            ("PATCH", "pods/a-0"),
            ("DELETE", "pods/a-0"),
            ("DELETE", "pods?labelSelector=spark-app-selector=a"),
        ] {
            let patch = json!({"metadata": {"labels": {"a": "b"}}});
            assert_eq!(
                scenario.request(method, what, &patch).status,
                status,
                "{user}: {method} {what}"
            );
        }
    }
}

#[test]
fn a_pod_that_is_labelled_away_leaves_the_watch() {
    let json_patch =
        json!([{"op": "add", "path": "/metadata/labels/spark-exec-inactive", "value": "true"}]);
    for patch in [
        json_patch,
        json!({"metadata": {"labels": {"spark-exec-inactive": "true"}}}),
    ] {
        let (mut scenario, _) = SparkScenario::running();
        scenario.request("PATCH", "pods/a-0", &patch);
        assert_eq!(scenario.take_watch_events(), ["DELETED Running"]);
    }
}

#[test]
fn a_pod_runs_on_a_relayed_agent_only_if_it_selects_one() {
    let mut scenario = SparkScenario::new();
    scenario.request_executors("plain", 0..1, "1");
    let mut pod = executor("behind", 0, "1");
    pod["spec"]["nodeSelector"] = json!({"allot.relay": "true"});
    assert_eq!(scenario.request("POST", "pods", &pod).status, 201);
    let offer = Offer {
        id: "O99".parse().unwrap(),
        agent: "nat".parse().unwrap(),
        hostname: "nat".to_owned(),
        agent_url: "http://master:40000".to_owned(),
        role: Role::star(),
        resources: "cpus:4; mem:16384".parse().unwrap(),
        attributes: Vec::from(["allot.relay", "allot.ephemeral"].map(|name| Attribute {
            name: name.to_owned(),
            value: AttributeValue::Text("true".to_owned()),
        })),
        domain: None,
        unavailability: None,
    };
    let offered = SparkInput::Event(Event::Offers(vec![offer]));
    let calls = scenario
        .process
        .borrow_mut()
        .step(scenario.cluster.now(), offered);
    let launched = calls.iter().flat_map(|call| match call {
        Call::Accept { tasks, .. } => tasks.as_slice(),
        _ => &[],
    });
    let ids: Vec<&str> = launched.map(|task| task.id.as_str()).collect();
    assert!(
        matches!(ids[..], [id] if id.starts_with("behind-0")),
        "{ids:?}"
    );
}

#[test]
fn selectors_choose_as_kubernetes_does() {
    let (mut scenario, _) = SparkScenario::running();
    for (query, n) in [
        (
            "labelSelector=spark-exec-id in (7, 1),spark-role==executor",
            Some(1),
        ),
        ("labelSelector=spark-exec-id notin (7,1)", Some(0)),
        ("labelSelector=!other,spark-role,other notin (x)", Some(1)),
        ("fieldSelector=status.phase=Pending", Some(0)),
        ("labelSelector=a within (b)", None),
        ("fieldSelector=spec.nodeName=one", None),
    ] {
        let answer = scenario.request("GET", &format!("pods?{query}"), &Value::Null);
        assert_eq!(answer.body["items"].as_array().map(Vec::len), n, "{query}");
    }
}

#[test]
fn an_unresponsive_driver_loses_its_pods_and_resumes_on_its_next_request() {
    let (mut scenario, _) = SparkScenario::running();
    scenario.advance(60);
    assert!(!scenario.kills(), "it still watches");
    scenario.step(SparkInput::Unwatched(1));
    scenario.advance(5);
    assert!(scenario.kills());
    assert_eq!(scenario.app("a").state, "lost");
    scenario.request_executors("a", 1..2, "1");
    scenario.step(SparkInput::Request(2, SparkRequest::Remove("a".to_owned())));
    assert_eq!(
        scenario
            .request("POST", "pods", &executor("a", 2, "1"))
            .status,
        403
    );
}

#[test]
fn a_new_process_recovers_and_spares_drivers_that_cannot_reach_it() {
    let (mut scenario, _) = SparkScenario::running();
    scenario.request_executors("a", 1..2, "1");
    scenario.restart();
    scenario.advance(3600);
    assert!(!scenario.kills());
    // Spark retries because the response was lost.
    scenario.request_executors("a", 1..2, "1");
    assert_eq!((scenario.offer().len(), scenario.app("a").running), (1, 2));
}

#[test]
fn an_agent_without_spark_is_named_and_left_out_for_a_while() {
    let (mut scenario, task) = SparkScenario::running();
    scenario.cluster.failed(&task, launch::NO_SPARK);
    scenario.request_executors("a", 1..2, "1");
    assert_eq!(scenario.offer(), [""; 0]);
    assert!(
        scenario
            .app("a")
            .headline
            .contains("this Spark version is not installed")
    );
    scenario.advance(5);
    assert_eq!(scenario.offer().len(), 1);
}

#[test]
fn a_driver_starts_with_its_settings_and_takes_its_executors_along_when_it_dies() {
    let mut scenario = SparkScenario::new();
    scenario.request("POST", "pods", &DRIVER.parse().unwrap());
    assert_eq!(scenario.offer(), [""; 0]);
    scenario.request("PATCH", "configmaps/any", &SETTINGS.parse().unwrap());
    let driver = scenario.offer().remove(0);
    let task = scenario.cluster.task(&driver);
    assert!(
        task.env
            .values()
            .any(|file| file.starts_with("conf-0/spark.properties=#Java"))
    );
    let Command::Exec { arguments, .. } = &task.command else {
        panic!("{task:?}")
    };
    assert_eq!(
        (arguments[5].as_str(), task.resources.ports().count()),
        ("conf-0/spark.properties", 3)
    );
    scenario.cluster.running(&driver);
    scenario.request_executors("APP", 0..9, "1");
    assert_eq!(scenario.offer().len(), 3);
    for (seconds, returns) in [(100, true), (100, true), (125, false)] {
        scenario.cluster.update(&driver, TaskState::TaskUnreachable);
        scenario.cluster.advance(Duration::from_secs(seconds));
        scenario.step(SparkInput::Tick);
        assert_eq!(scenario.kills(), !returns);
        if returns {
            scenario.cluster.running(&driver);
        }
    }
    let app = scenario.app("APP");
    assert_eq!(
        (app.state.as_str(), app.waiting, app.pods[0].state.as_str()),
        ("failed", 0, "failed")
    );
}

#[test]
fn the_image_names_a_directory_an_archive_or_a_container_image() {
    let [directory, archive, image] =
        ["/opt/spark", "/srv/spark.tgz", "apache/spark:4"].map(|image| {
            let (mut scenario, mut pod) = (SparkScenario::new(), executor("a", 0, "1"));
            pod["spec"]["containers"][0]["image"] = json!(image);
            scenario.request("POST", "pods", &pod);
            let task = scenario.offer().remove(0);
            scenario.cluster.task(&task).clone()
        });
    assert_eq!(directory.env["SPARK_HOME"], "/opt/spark");
    assert!(archive.uris[0].extract && archive.uris[0].cache);
    assert!(matches!(image.command, Command::InContainer { .. }));
}

#[test]
fn unsupported_fields_are_rejected_by_name() {
    for (place, value, words) in [
        (
            "/spec/volumes/1",
            json!({"name": "v", "secret": {}}),
            "is a secret",
        ),
        (
            "/spec/containers/0/resources/limits",
            json!({"nvidia.com/gpu": "1"}),
            "nvidia.com/gpu",
        ),
        (
            "/spec/containers/0/resources/requests/cpu",
            json!("-1"),
            "cpu `-1`",
        ),
        (
            "/spec/containers/0/resources/requests/memory",
            json!("1e30"),
            "memory `1e30`",
        ),
        ("/spec/containers", json!([]), "one container"),
        ("/metadata/name", json!("../x"), "metadata.name"),
        ("/metadata/labels", json!({}), "only Spark pods"),
    ] {
        let mut pod = executor("a", 0, "1");
        *pod.pointer_mut(place).unwrap() = value;
        let answer = SparkScenario::new().request("POST", "pods", &pod);
        assert!(
            answer.status == 422 && answer.body.to_string().contains(words),
            "{answer:?}"
        );
    }
}

#[test]
fn why_names_the_obstacle_the_holders_and_the_remedy() {
    let share = |role: &str, limits| Share {
        role: role.to_owned(),
        weight: 1.0,
        dominant: 0.5,
        consumed: "cpus:2".parse().unwrap(),
        guarantees: Resources::EMPTY,
        limits,
    };
    let mut scenario = SparkScenario::new();
    scenario.request_executors("a", 0..2, "1");
    scenario.survey(vec![share("web", Vec::new())]);
    let lines = scenario.app("a").lines.join("\n");
    for words in [
        "2 executors are waiting for cpus 1, mem 1408 MiB: no agent has enough free resources",
        "role web holds cpus 2",
        "add agents",
    ] {
        assert!(lines.contains(words), "{lines}");
    }
    scenario.survey(vec![share(
        "*",
        vec![(ResourceName::CPUS, Fixed::units(2))],
    )]);
    assert!(
        scenario
            .app("a")
            .headline
            .ends_with("limited to cpus 2 and uses 2")
    );
}

#[test]
fn old_applications_are_forgotten_in_the_store_too() {
    let mut scenario = SparkScenario::new();
    for app in 0..210 {
        scenario.request_executors(&format!("app{app}"), 0..1, "1");
    }
    scenario.advance(60);
    // The count includes the framework's ID.
    assert_eq!(
        scenario.process.borrow().store.values().flatten().count(),
        200 + 1
    );
}
