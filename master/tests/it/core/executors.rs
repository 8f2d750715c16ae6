//! Executors that tasks share: they start with the first task and hold resources until they exit.
//! Also messages and task groups.

use allotment_master::internal::core::{MasterReply, MasterRequest};
use allotment_proto::convert;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message;
use allotment_proto::mesos::executor_info::Type;
use allotment_proto::mesos::offer::{Operation, operation};
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::{call, event};

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, call_of, launch, record,
    resources, task,
};

fn id(executor: &str) -> mesos::ExecutorId {
    mesos::ExecutorId {
        value: executor.to_owned(),
    }
}

fn executor(name: &str, kind: Type, needs: &str) -> mesos::ExecutorInfo {
    mesos::ExecutorInfo {
        r#type: Some(kind.into()),
        executor_id: id(name),
        command: (kind == Type::Custom).then(|| mesos::CommandInfo {
            value: Some("run".to_owned()),
            ..Default::default()
        }),
        resources: convert::resources_to_wire(&resources(needs), None),
        ..Default::default()
    }
}

fn custom(name: &str) -> mesos::ExecutorInfo {
    executor(name, Type::Custom, "cpus:0.5; mem:64")
}

/// A task that an executor runs.
fn hosted(name: &str, offer: &mesos::Offer, in_: &mesos::ExecutorInfo) -> mesos::TaskInfo {
    mesos::TaskInfo {
        command: None,
        executor: Some(Box::new(in_.clone())),
        ..task(name, offer, "cpus:1; mem:32")
    }
}

fn group(executor: &mesos::ExecutorInfo, tasks: Vec<mesos::TaskInfo>) -> Operation {
    Operation {
        r#type: Some(operation::Type::LaunchGroup.into()),
        launch_group: Some(operation::LaunchGroup {
            executor: executor.clone(),
            task_group: mesos::TaskGroupInfo { tasks },
        }),
        ..Default::default()
    }
}

impl CoreTestCluster {
    fn launches(&mut self, ag: &TestAgentHandle) -> allot::Launch {
        match self.agent_receives(ag) {
            Message::Launch(launch) => launch,
            other => panic!("{other:?}"),
        }
    }

    fn ends(
        &mut self,
        ag: &TestAgentHandle,
        fw: &TestFrameworkHandle,
        executor: &str,
        status: i32,
    ) {
        let ended = allot::ExecutorEnded {
            framework_id: fw.info.id.clone().unwrap(),
            executor_id: id(executor),
            status: Some(status),
        };
        self.agent_sends(ag, AgentMessageKind::ExecutorEnded(ended));
    }

    fn group(
        &mut self,
        fw: &TestFrameworkHandle,
        offer: &mesos::Offer,
        operations: Vec<Operation>,
    ) {
        self.accepts_all(fw, std::slice::from_ref(offer), operations, None);
    }

    fn task_rows(&mut self) -> Vec<allot::TaskView> {
        let request = MasterRequest::ListTasks(allot::ListTasksRequest::default());
        match self.ask(request) {
            Ok(MasterReply::Tasks(rows)) => rows,
            other => panic!("{other:?}"),
        }
    }

    fn failure(&mut self, fw: &TestFrameworkHandle) -> event::Failure {
        *self.receives(fw).failure.expect("a FAILURE")
    }
}

/// The executor as its agent reports it.
fn recorded(fw: &TestFrameworkHandle) -> allot::ExecutorRecord {
    let mut executor = custom("e");
    for resource in &mut executor.resources {
        resource.allocation_info = Some(mesos::resource::AllocationInfo {
            role: fw.info.roles.first().cloned(),
        });
    }
    allot::ExecutorRecord {
        framework_id: fw.info.id.clone().unwrap(),
        executor,
    }
}

/// An executor with one task.
fn executor_with_task(
    c: &mut CoreTestCluster,
) -> (TestAgentHandle, TestFrameworkHandle, mesos::TaskInfo) {
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let t = hosted("t", &offer, &custom("e"));
    c.accepts(&fw, &offer, vec![t.clone()]);
    let launch = c.launches(&agent);
    let sent = launch.tasks[0].executor.as_ref().unwrap();
    assert_eq!(sent.framework_id, fw.info.id);
    assert!(sent.resources.iter().all(|r| r.allocation_info.is_some()));
    assert!(launch.running_executors.is_empty() && launch.group_executor.is_none());
    (agent, fw, t)
}

#[test]
fn an_executor_holds_its_resources_from_its_first_task_until_it_exits() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = executor_with_task(&mut c);
    assert_eq!(c.cpus(&agent), [4.0, 1.5, 0.0]);
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    assert_eq!(c.cpus(&agent), [4.0, 0.5, 0.0]);
    // A second task allocates nothing more for the executor, and the agent is informed that it
    // should already exist.
    c.pass(6 * SECOND, &[&agent]);
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![hosted("u", &offer, &custom("e"))]);
    assert_eq!(c.launches(&agent).running_executors, [id("e")]);
    assert_eq!(c.cpus(&agent), [4.0, 1.5, 0.0]);
    c.transitions(&agent, &fw, "u", TaskState::TaskFailed);
    c.ends(&agent, &fw, "e", 256);
    assert_eq!(c.cpus(&agent), [4.0, 0.0, 0.0]);
    let failure = c.failure(&fw);
    assert_eq!(failure.executor_id, Some(id("e")));
    assert_eq!(failure.status, Some(256));
    assert_eq!(failure.agent_id.unwrap().value, agent.id);
    // A duplicate report frees nothing twice.
    c.ends(&agent, &fw, "e", 256);
    c.receives_nothing(&fw);
}

#[test]
fn two_tasks_of_one_accept_share_one_executor() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let tasks = vec![
        hosted("t", &offer, &custom("e")),
        hosted("u", &offer, &custom("e")),
    ];
    c.accepts(&fw, &offer, tasks);
    let launch = c.launches(&agent);
    assert_eq!(launch.tasks.len(), 2);
    assert!(launch.running_executors.is_empty());
    assert_eq!(c.cpus(&agent), [4.0, 2.5, 0.0]);
}

#[test]
fn tasks_share_an_executor_whose_variables_and_resources_are_in_another_order() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let with_variables = |names: [&str; 2]| {
        let variables = names.map(|name| mesos::environment::Variable {
            name: name.to_owned(),
            value: Some(name.to_lowercase()),
            ..Default::default()
        });
        let mut executor = custom("e");
        executor.command.as_mut().unwrap().environment = Some(mesos::Environment {
            variables: variables.into(),
        });
        executor
    };
    let mut reordered = with_variables(["B", "A"]);
    reordered.resources.reverse();
    let tasks = vec![
        hosted("t", &offer, &with_variables(["A", "B"])),
        hosted("u", &offer, &reordered),
        hosted("v", &offer, &with_variables(["A", "C"])),
    ];
    c.accepts(&fw, &offer, tasks);
    let launch = c.launches(&agent);
    assert_eq!(launch.tasks.len(), 2);
    // A native framework's launch is not marked, so its tasks get no TASK_STARTING.
    assert_eq!(launch.framework.labels, None);
    let status = c.status(&fw);
    assert_eq!(status.task_id.value, "v");
    let message = status.message();
    assert!(message.contains("`command.environment[B]`"), "{message}");
    assert_eq!(c.cpus(&agent), [4.0, 2.5, 0.0]);
}

#[test]
fn tasks_with_invalid_executors_are_errors() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = executor_with_task(&mut c);
    c.pass(6 * SECOND, &[&agent]);
    let offer = c.only_offer_to(&fw);
    let both = mesos::TaskInfo {
        executor: Some(Box::new(custom("e"))),
        ..task("both", &offer, "cpus:1")
    };
    let with = |name: &str, change: &dyn Fn(&mut mesos::ExecutorInfo)| {
        let mut executor = custom("e");
        change(&mut executor);
        hosted(name, &offer, &executor)
    };
    let tasks = vec![
        both,
        with("other", &|e| e.name = Some("other".to_owned())),
        with("none", &|e| {
            e.executor_id = id("f");
            e.command = None;
        }),
        with("default", &|e| e.r#type = Some(Type::Default.into())),
        with("slash", &|e| e.executor_id = id("../f")),
        with("foreign", &|e| {
            e.framework_id = Some(mesos::FrameworkId {
                value: "x".to_owned(),
            });
        }),
        with("large", &|e| {
            e.executor_id = id("g");
            e.resources = convert::resources_to_wire(&resources("cpus:3"), None);
        }),
    ];
    let parts = [
        ("both", "a command and an executor"),
        ("other", "with a different definition of `name`"),
        ("none", "executor has no command"),
        ("default", "LAUNCH_GROUP"),
        ("slash", "contains '/'"),
        ("foreign", "specifies framework x"),
        ("large", "does not fit"),
    ];
    c.accepts(&fw, &offer, tasks);
    for (name, part) in parts {
        let status = c.status(&fw);
        assert_eq!(status.task_id.value, name);
        assert_eq!(status.state(), TaskState::TaskError);
        assert_eq!(status.reason(), Reason::TaskInvalid);
        assert!(status.message().contains(part), "{}", status.message());
    }
    assert_eq!(c.cpus(&agent), [4.0, 1.5, 0.0]);
}

#[test]
fn a_group_starts_as_one_with_its_executor() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let pod = executor("pod", Type::Default, "cpus:0.1; mem:32");
    let tasks = vec![task("t", &offer, "cpus:1"), task("u", &offer, "cpus:1")];
    c.group(&fw, &offer, vec![group(&pod, tasks)]);
    let launch = c.launches(&agent);
    assert_eq!(launch.group_executor.unwrap().executor_id, id("pod"));
    assert_eq!(launch.tasks.len(), 2);
    assert!(launch.tasks.iter().all(|t| t.executor.is_some()));
    assert_eq!(c.cpus(&agent), [4.0, 2.1, 0.0]);
    let views = c.task_rows();
    assert!(
        views
            .iter()
            .all(|row| row.executor_id.as_deref() == Some("pod"))
    );
}

#[test]
fn a_group_with_one_invalid_task_starts_none() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let pod = executor("pod", Type::Default, "cpus:0.1; mem:32");
    let limited = |offer: &mesos::Offer| {
        let mut info = task("u", offer, "cpus:1");
        info.limits.insert(
            "cpus".to_owned(),
            mesos::value::Scalar {
                value: f64::INFINITY,
            },
        );
        info
    };
    type InvalidGroupBuilder = Box<dyn Fn(&mesos::Offer) -> Operation>;
    let wrong: Vec<(InvalidGroupBuilder, &str)> = vec![
        (
            Box::new({
                let pod = pod.clone();
                move |offer| {
                    let tasks = vec![task("t", offer, "cpus:1"), task("u", offer, "cpus:9")];
                    group(&pod, tasks)
                }
            }),
            "does not fit",
        ),
        (
            Box::new({
                let pod = pod.clone();
                move |offer| group(&pod, vec![task("t", offer, "cpus:1"), limited(offer)])
            }),
            "Task 'u' is invalid: resource limits",
        ),
        (
            Box::new({
                let pod = pod.clone();
                move |offer| {
                    group(
                        &pod,
                        vec![task("t", offer, "cpus:1"), task("t", offer, "cpus:1")],
                    )
                }
            }),
            "appears twice",
        ),
        (
            Box::new(move |offer| {
                let mut pod = pod.clone();
                pod.command = Some(mesos::CommandInfo::default());
                group(
                    &pod,
                    vec![task("t", offer, "cpus:1"), task("u", offer, "cpus:1")],
                )
            }),
            "omit the command",
        ),
        (
            Box::new(|offer| {
                let untyped = mesos::ExecutorInfo {
                    r#type: None,
                    ..custom("e")
                };
                group(
                    &untyped,
                    vec![task("t", offer, "cpus:1"), task("u", offer, "cpus:1")],
                )
            }),
            "type is not set",
        ),
    ];
    for (make, part) in wrong {
        let offer = c.only_offer_to(&fw);
        c.group(&fw, &offer, vec![make(&offer)]);
        for _ in 0..2 {
            let status = c.status(&fw);
            assert_eq!(status.reason(), Reason::TaskGroupInvalid, "{status:?}");
            assert!(status.message().contains(part), "{}", status.message());
        }
        assert_eq!(c.cpus(&agent)[1], 0.0);
        c.pass(6 * SECOND, &[&agent]);
    }
    let offer = c.only_offer_to(&fw);
    let pod = executor("pod", Type::Default, "");
    c.group(&fw, &offer, vec![group(&pod, Vec::new())]);
    assert!(c.rejected(&fw).contains("has no tasks"));
}

#[test]
fn messages_and_shutdown_go_to_the_executors_agent() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = executor_with_task(&mut c);
    let agent_id = mesos::AgentId {
        value: agent.id.clone(),
    };
    let mut message = call_of(call::Type::Message);
    message.message = Some(Box::new(call::Message {
        agent_id: agent_id.clone(),
        executor_id: id("e"),
        data: vec![1, 2].into(),
    }));
    c.calls(&fw, message.clone());
    match c.agent_receives(&agent) {
        Message::ExecutorMessage(payload) => assert_eq!(payload.data, vec![1, 2]),
        other => panic!("{other:?}"),
    }
    let mut shutdown = call_of(call::Type::Shutdown);
    shutdown.shutdown = Some(Box::new(call::Shutdown {
        agent_id,
        executor_id: id("e"),
    }));
    c.calls(&fw, shutdown);
    assert!(matches!(
        c.agent_receives(&agent),
        Message::ShutdownExecutor(_)
    ));
    let payload = allot::ExecutorMessage {
        framework_id: fw.info.id.clone().unwrap(),
        executor_id: id("e"),
        data: vec![3].into(),
    };
    c.agent_sends(&agent, AgentMessageKind::ExecutorMessage(payload));
    assert_eq!(c.receives(&fw).message.unwrap().data, vec![3]);
    // An undeliverable message is rejected.
    if let Some(payload) = &mut message.message {
        payload.executor_id = id("nobody");
    }
    c.calls(&fw, message.clone());
    assert!(c.rejected(&fw).contains("no executor nobody"));
    if let Some(payload) = &mut message.message {
        payload.executor_id = id("e");
        payload.data = vec![0; 5 << 20].into();
    }
    c.calls(&fw, message);
    assert!(c.rejected(&fw).contains("the limit is"));
}

#[test]
fn executors_come_back_with_their_agent_and_those_that_ended_meanwhile_are_free() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, t) = executor_with_task(&mut c);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    c.loses_session(&agent);
    let mut back = agent.register.clone();
    back.tasks = vec![record(&fw, &t, TaskState::TaskRunning)];
    back.frameworks = vec![fw.info.clone()];
    back.executors = vec![recorded(&fw)];
    let agent = c.registers(back).unwrap();
    assert_eq!(c.cpus(&agent), [4.0, 1.5, 0.0]);
    c.loses_session(&agent);
    let mut without = agent.register.clone();
    without.executors.clear();
    let agent = c.registers(without).unwrap();
    assert_eq!(c.cpus(&agent), [4.0, 1.0, 0.0]);
}

#[test]
fn a_new_master_learns_of_executors_from_their_agents() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, t) = executor_with_task(&mut c);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    c.master_restarts();
    let mut back = agent.register.clone();
    back.tasks = vec![record(&fw, &t, TaskState::TaskRunning)];
    back.frameworks = vec![fw.info.clone()];
    back.executors = vec![recorded(&fw)];
    let agent = c.registers(back).unwrap();
    assert_eq!(c.cpus(&agent), [4.0, 1.5, 0.0]);
    c.ends(&agent, &fw, "e", 0);
    assert_eq!(c.cpus(&agent), [4.0, 1.0, 0.0]);
}

#[test]
fn an_unreachable_agent_holds_no_executor_resources() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = executor_with_task(&mut c);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    c.loses_session(&agent);
    c.pass(80 * SECOND, &[]);
    assert_eq!(c.update(&fw).1, TaskState::TaskUnreachable);
    assert_eq!(c.lost_agent(&fw), agent.id);
}

#[test]
fn a_torn_down_framework_remains_until_its_executors_exit() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = executor_with_task(&mut c);
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    c.calls(&fw, call_of(call::Type::Teardown));
    assert!(matches!(
        c.agent_receives(&agent),
        Message::ShutdownExecutor(_)
    ));
    c.closed(fw.conn);
    assert_eq!(c.cpus(&agent), [4.0, 0.5, 0.0]);
    c.ends(&agent, &fw, "e", 0);
    assert_eq!(c.cpus(&agent), [4.0, 0.0, 0.0]);
}

#[test]
fn a_launch_for_an_executor_on_invalid_offers_is_dropped() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, Vec::new());
    let pod = executor("pod", Type::Default, "");
    let tasks = vec![task("t", &offer, "cpus:1")];
    c.group(
        &fw,
        &offer,
        vec![
            group(&pod, tasks),
            launch(vec![hosted("u", &offer, &custom("e"))]),
        ],
    );
    for _ in 0..2 {
        assert_eq!(c.update(&fw).1, TaskState::TaskDropped);
    }
    assert_eq!(c.cpus(&agent)[1], 0.0);
}
