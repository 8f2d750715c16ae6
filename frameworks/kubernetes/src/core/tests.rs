use std::time::Duration;

use allotment_framework_sdk::groups::{LifecycleStatus, Progress};
use allotment_framework_sdk::proto::allot::lifecycle_status::{Phase, Run};
use allotment_framework_sdk::proto::allot::{Ipv4Range, TaskExit};
use allotment_framework_sdk::{
    Attribute, AttributeValue, Event, Offer, Plan, Source, TaskId, TaskState, Update,
};
use serde_json::{Value, json};
use std::sync::Arc;

use super::outbox::ApiWriteSlot;
use super::*;

const KINDS: [WatchedKind; WatchedKind::COUNT] = {
    use WatchedKind::*;
    [
        Pods, Nodes, Namespaces, ConfigMaps, Secrets, Services, Slices, Claims, Volumes, Classes,
        Budgets, Ingresses, Policies,
    ]
};

struct KubernetesCoreHarness {
    core: KubernetesCore,
    now: Timestamp,
    effects: Vec<KubernetesEffect>,
}

fn offer(id: &str, resources: &str) -> Offer {
    Offer {
        id: id.parse().unwrap(),
        agent: "A1".parse().unwrap(),
        hostname: "one".to_owned(),
        agent_url: "http://10.0.0.1:5051".to_owned(),
        role: "eng".parse().unwrap(),
        resources: resources.parse().unwrap(),
        attributes: [
            ("allot.features", "groups"),
            ("isolation", "cgroups,namespaces"),
        ]
        .map(|(name, text)| Attribute {
            name: name.to_owned(),
            value: AttributeValue::Text(text.to_owned()),
        })
        .into(),
        domain: None,
        unavailability: None,
    }
}

/// A pod with one container of one core, whose uid is its name.
fn pod(name: &str, node: Option<&str>, status: &Value) -> KubernetesNotice {
    let pod = json!({
        "metadata": { "name": name, "namespace": "eng", "uid": name },
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "schedulerName": "default-scheduler",
            "containers": [{ "name": "c", "image": "app", "resources": { "requests": { "cpu": "1" } } }],
        },
        "status": status,
    });
    let key = ("eng".to_owned(), name.to_owned());
    KubernetesNotice::Changed(
        key,
        KubernetesObjectChange::Pod(serde_json::from_value(pod).unwrap()),
    )
}

fn task(pod: &str) -> TaskId {
    format!("{pod}_eng_c_{pod}").parse().unwrap()
}

impl KubernetesCoreHarness {
    /// A subscribed core that has listed these pods, the namespace `eng` and the node `one`.
    fn new(pods: Vec<KubernetesNotice>) -> Self {
        let settings = KubernetesSettings {
            api_servers: (vec!["A1".parse().unwrap()], 6443),
            node_port: 6446,
            service_range: Ipv4Range::default(),
            is_secured: true,
            metrics_authority: None,
        };
        let now = Timestamp::from_secs(1000);
        let start = Start {
            role: "kubernetes".parse().unwrap(),
            seed: 0,
            now,
        };
        let core = KubernetesCore::load(settings, start, Vec::new()).unwrap();
        let mut world = Self {
            core,
            now,
            effects: Vec::new(),
        };
        let mut plan = Plan::default();
        let agent = offer("all", "cpus:4;mem:4096");
        plan.agents = Arc::new(BTreeMap::from([(agent.agent.clone(), Arc::new(agent))]));
        world.step(Input::Plan(plan));
        world.step(Input::Event(Event::Subscribed {
            framework: "F1".parse().unwrap(),
        }));
        let node =
            serde_json::from_value(json!({ "annotations": { "allot/agent": "A1" } })).unwrap();
        let objects = [
            ("one", KubernetesObjectChange::Node(node)),
            (
                "eng",
                KubernetesObjectChange::Namespace(Some(Box::default())),
            ),
        ];
        let objects = objects.map(|(name, change)| {
            KubernetesNotice::Changed((String::new(), name.to_owned()), change)
        });
        let listed = KINDS.map(|kind| KubernetesNotice::Watching(kind, true));
        for notice in objects.into_iter().chain(pods).chain(listed) {
            world.step(Input::Notice(notice));
        }
        world
    }

    fn step(&mut self, input: InputOf<KubernetesCore>) {
        self.effects.extend(self.core.step(self.now, input).then);
    }

    fn wait(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
        self.step(Input::Tick);
    }

    fn offer(&mut self, id: &str, resources: &str) {
        self.step(Input::Event(Event::Offers(vec![offer(id, resources)])));
    }

    fn filter(&mut self, id: u64, pod: &str) {
        self.step(Input::Request(
            id,
            ExtenderRequest::Filter {
                uid: pod.to_owned(),
                nodes: vec!["one".to_owned()],
            },
        ));
    }

    fn response(&self, id: u64) -> Option<&ExtenderResponse> {
        self.effects.iter().find_map(|effect| match effect {
            KubernetesEffect::Respond(to, response) if *to == id => Some(response),
            _ => None,
        })
    }

    fn n_calls(&self, is_it: fn(&Call) -> bool) -> usize {
        self.effects
            .iter()
            .filter(|effect| matches!(effect, KubernetesEffect::Call(call, _) if is_it(call)))
            .count()
    }

    fn n_launches(&self) -> usize {
        self.n_calls(|call| matches!(call, Call::Operate { .. }))
    }

    /// Completes the write in a slot, and returns its body.
    fn complete(&mut self, slot: ApiWriteSlot, result: Result<String, ApiWriteFailure>) -> Value {
        let at = self
            .effects
            .iter()
            .position(|effect| matches!(effect, KubernetesEffect::Write(it, _) if *it == slot));
        let KubernetesEffect::Write(_, write) = self.effects.remove(at.unwrap()) else {
            unreachable!();
        };
        self.step(Input::Notice(KubernetesNotice::Written(slot, result)));
        serde_json::from_str(&write.body).unwrap()
    }

    /// Completes status writes until none is left, and returns the last status.
    fn status(&mut self, pod: &str) -> Value {
        let (slot, mut last) = (ApiWriteSlot::Status(pod.to_owned()), Value::Null);
        while !self.core.outbox.is_idle(&slot) {
            last = self.complete(slot.clone(), Ok(String::new()))["status"].take();
        }
        last
    }

    fn update(&mut self, pod: &str, state: TaskState, exit_code: Option<i32>) {
        if let Some(code) = exit_code {
            let exit = Some(TaskExit {
                code: Some(code),
                ..Default::default()
            });
            let run = Some(Run {
                started_at: 1.0,
                finished_at: Some(2.0),
                exit,
                ..Default::default()
            });
            let status = LifecycleStatus {
                phase: Phase::Ended.into(),
                sequence: 3,
                run,
                ..Default::default()
            };
            self.step(Input::Notice(KubernetesNotice::Progress(
                task(pod),
                Box::new(Progress::new(status, None)),
            )));
        }
        self.step(Input::Event(Event::Update(Update {
            task: task(pod),
            agent: Some("A1".parse().unwrap()),
            state,
            message: None,
            reason: None,
            source: Source::Agent,
            exit: None,
            sandbox: None,
            healthy: None,
            timestamp: 0.0,
            uuid: exit_code.map(|_| "0123456789abcdef".into()),
        })));
    }
}

fn running() -> Value {
    let container = json!({ "name": "c", "containerID": "allot://c", "state": { "running": {} } });
    json!({ "phase": "Running", "containerStatuses": [container] })
}

#[test]
fn one_offer_lets_one_of_two_pods_through_and_the_next_wakes_the_other() {
    let mut world =
        KubernetesCoreHarness::new(vec![pod("a", None, &json!({})), pod("b", None, &json!({}))]);
    world.filter(1, "a");
    assert_eq!(world.response(1), None, "it waits for an offer");
    world.offer("O1", "cpus:1;mem:64");
    assert_eq!(
        world.response(1),
        Some(&ExtenderResponse::Nodes(vec!["one".to_owned()]))
    );
    world.filter(2, "b");
    world.step(Input::Request(
        3,
        ExtenderRequest::Bind {
            uid: "a".to_owned(),
            node: "one".to_owned(),
        },
    ));
    assert_eq!(world.n_launches(), 0, "the Binding is not stored yet");
    world.complete(ApiWriteSlot::Bind("a".to_owned()), Ok(String::new()));
    assert_eq!(
        (world.response(3), world.n_launches()),
        (Some(&ExtenderResponse::Bound), 1)
    );
    world.wait(4000);
    assert_eq!(world.response(2), None, "the master has given no reason");
    world.wait(1000);
    assert!(
        matches!(world.response(2), Some(ExtenderResponse::Refused(reason)) if reason.contains("role eng"))
    );
    world.offer("O2", "cpus:1;mem:64");
    world.complete(
        ApiWriteSlot::Other("/api/v1/namespaces/eng/pods/b wake".to_owned()),
        Ok(String::new()),
    );
}

#[test]
fn an_exit_is_acknowledged_only_after_the_status_is_stored() {
    let mut world = KubernetesCoreHarness::new(vec![pod("a", Some("one"), &running())]);
    world.status("a");
    world.update("a", TaskState::TaskFinished, Some(0));
    let unavailable = ApiWriteFailure {
        code: 503,
        message: String::new(),
    };
    world.complete(ApiWriteSlot::Status("a".to_owned()), Err(unavailable));
    world.wait(1000);
    let is_acknowledgement = |call: &Call| matches!(call, Call::Acknowledge { .. });
    assert_eq!(world.n_calls(is_acknowledgement), 0);
    assert_eq!(world.status("a")["phase"], "Succeeded");
    assert_eq!(world.n_calls(is_acknowledgement), 1);
}

#[test]
fn after_a_restart_only_a_pod_that_never_ran_is_launched_again() {
    let mut world = KubernetesCoreHarness::new(vec![
        pod("ran", Some("one"), &running()),
        pod("new", Some("one"), &json!({})),
    ]);
    world.offer("O1", "cpus:4;mem:512");
    assert_eq!(world.n_launches(), 0, "reconciliation has not answered");
    world.update("ran", TaskState::TaskUnknown, None);
    world.update("new", TaskState::TaskUnknown, None);
    world.wait(1000);
    world.offer("O2", "cpus:4;mem:512");
    assert_eq!((world.n_launches(), world.core.counts()), (1, (0, 1)));
    let status = world.status("ran");
    assert_eq!(
        (&status["phase"], &status["reason"]),
        (&json!("Failed"), &json!("Evicted"))
    );
}

#[test]
fn a_task_without_a_pod_is_killed() {
    let mut world = KubernetesCoreHarness::new(Vec::new());
    world.update("gone", TaskState::TaskRunning, None);
    assert_eq!(world.n_calls(|call| matches!(call, Call::Kill { .. })), 1);
}

#[test]
fn a_pod_that_was_refused_before_a_restart_is_retried() {
    let condition = json!({ "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no offer" });
    let refused = pod("a", None, &json!({ "conditions": [condition] }));
    let world = KubernetesCoreHarness::new(vec![refused, pod("b", None, &json!({}))]);
    let woken = world.effects.iter().filter_map(|effect| match effect {
        KubernetesEffect::Write(_, write) if write.body.contains("allot/retried") => {
            Some(&write.path)
        }
        _ => None,
    });
    assert_eq!(woken.collect::<Vec<_>>(), ["/api/v1/namespaces/eng/pods/a"]);
}

#[test]
fn a_built_in_object_is_written_again_unless_it_exists() {
    let mut world = KubernetesCoreHarness::new(Vec::new());
    let slot = ApiWriteSlot::BuiltIn(5);
    for (code, is_repeated) in [(422, true), (409, false)] {
        let failure = ApiWriteFailure {
            code,
            message: String::new(),
        };
        assert_eq!(
            world.complete(slot.clone(), Err(failure))["metadata"]["name"],
            "kube-dns"
        );
        world.wait(5000);
        assert_eq!(!world.core.outbox.is_idle(&slot), is_repeated);
    }
}
