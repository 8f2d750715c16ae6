//! Tasks: launch, status updates, kill, reconciliation and history.

use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState};
use allotment_proto::scheduler::call;

use crate::core::cluster::{
    CoreTestCluster, SECOND, TestAgentHandle, TestFrameworkHandle, call_of, launch, record, task,
};

fn one_task(
    c: &mut CoreTestCluster,
    id: &str,
) -> (TestAgentHandle, TestFrameworkHandle, mesos::TaskInfo) {
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let t = task(id, &offer, "cpus:1; mem:32");
    c.accepts(&fw, &offer, vec![t.clone()]);
    assert_eq!(c.launched(&agent), [id]);
    (agent, fw, t)
}

#[test]
fn a_task_runs_ends_and_is_remembered() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    c.transitions(&agent, &fw, "t", TaskState::TaskStarting);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    assert_eq!(c.cpus(&agent), [4.0, 1.0, 0.0]);
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
    assert_eq!(c.cpus(&agent), [4.0, 0.0, 0.0]);
    assert_eq!(c.tasks(false), []);
    assert_eq!(
        c.tasks(true),
        [("t".to_owned(), "TASK_FINISHED".to_owned())]
    );
    let kinds: Vec<&str> = c
        .events
        .iter()
        .filter(|e| e.task_id.is_some())
        .map(|e| e.kind.as_str())
        .collect();
    assert_eq!(
        kinds,
        [
            "task-staging",
            "task-starting",
            "task-running",
            "task-finished"
        ]
    );
}

#[test]
fn a_terminal_task_frees_its_resources_while_updates_are_pending() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let running = c.reports_late(
        &agent,
        &fw,
        "t",
        TaskState::TaskRunning,
        TaskState::TaskFinished,
    );
    assert_eq!(c.cpus(&agent), [4.0, 0.0, 0.0]);
    assert_eq!(c.update(&fw).1, TaskState::TaskRunning);
    // Reconciliation reports the last state that was forwarded, because updates arrive in order.
    c.reconciles(&fw, &[("t", None)]);
    assert_eq!(c.update(&fw).1, TaskState::TaskRunning);
    c.acknowledges(&fw, &running);
    c.acknowledged(&agent);
    c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
}

#[test]
fn repeated_updates_are_forwarded_and_free_nothing_twice() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let sent = c.reports(&agent, &fw, "t", TaskState::TaskFinished);
    let again = allotment_proto::internal::allot::StatusUpdate {
        framework_id: fw.info.id.clone().unwrap(),
        status: sent.clone(),
        latest_state: TaskState::TaskFinished.into(),
    };
    c.agent_sends(&agent, AgentMessageKind::Update(again.clone()));
    assert_eq!(c.status(&fw), sent);
    assert_eq!(c.status(&fw), sent);
    c.acknowledges(&fw, &sent);
    c.acknowledged(&agent);
    // The acknowledgement was lost on its way to the agent, which retries the update.
    c.agent_sends(&agent, AgentMessageKind::Update(again));
    assert_eq!(c.status(&fw), sent);
    c.acknowledges(&fw, &sent);
    c.acknowledged(&agent);
    assert_eq!(c.tasks(true).len(), 1);
}

#[test]
fn task_killing_is_sent_only_to_frameworks_with_the_capability() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework_with("plain", |info| {
        info.capabilities
            .retain(|cap| cap.r#type() == mesos::framework_info::capability::Type::MultiRole);
    });
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![task("t", &offer, "cpus:1; mem:32")]);
    c.launched(&agent);
    c.kills(&fw, "t");
    assert_eq!(c.killed(&agent), "t");
    c.reports(&agent, &fw, "t", TaskState::TaskKilling);
    assert_eq!(c.update(&fw).1, TaskState::TaskRunning);
}

#[test]
fn killing_an_unknown_task_is_answered_like_a_reconciliation() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    c.kills(&fw, "nobody");
    assert_eq!(
        c.update(&fw),
        (
            "nobody".to_owned(),
            TaskState::TaskUnknown,
            Some(Reason::Reconciliation)
        )
    );
}

#[test]
fn a_kill_for_a_disconnected_agent_is_sent_when_it_reregisters() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, t) = one_task(&mut c, "t");
    c.loses_session(&agent);
    c.kills(&fw, "t");
    assert_eq!(c.update(&fw).1, TaskState::TaskStaging);
    // A framework that reacts to the response with another KILL gets no further response.
    c.kills(&fw, "t");
    c.receives_nothing(&fw);
    let agent = c.reregisters(
        &agent,
        vec![record(&fw, &t, TaskState::TaskRunning)],
        &[&fw],
    );
    assert_eq!(c.killed(&agent), "t");
    c.transitions(&agent, &fw, "t", TaskState::TaskKilled);
    c.turn();
    c.offers(&fw);
}

#[test]
fn a_kill_with_the_wrong_agent_is_rejected_with_the_reason() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let mut call = call_of(call::Type::Kill);
    call.kill = Some(Box::new(call::Kill {
        task_id: mesos::TaskId {
            value: "t".to_owned(),
        },
        agent_id: Some(mesos::AgentId {
            value: "elsewhere".to_owned(),
        }),
        kill_policy: None,
    }));
    c.calls(&fw, call);
    assert!(c.rejected(&fw).contains(&agent.id));
}

#[test]
fn reconciliation_answers_by_what_is_known_of_the_agent() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
    let away = c.agent("b", "cpus:1; mem:1024");
    c.loses_session(&away);
    c.pass(76 * SECOND, &[&agent]);
    c.offers(&fw);
    c.lost_agent(&fw);
    let asked = [
        ("t", None, TaskState::TaskRunning),
        ("x", Some(agent.id.as_str()), TaskState::TaskGone),
        ("x", Some(away.id.as_str()), TaskState::TaskUnreachable),
        ("x", Some("m0-S7"), TaskState::TaskUnknown),
        ("x", None, TaskState::TaskUnknown),
    ];
    for (id, on, state) in asked {
        c.reconciles(&fw, &[(id, on)]);
        let status = c.status(&fw);
        assert_eq!(status.state(), state, "{id} on {on:?}");
        assert_eq!(status.uuid, None);
        assert_eq!(status.reason(), Reason::Reconciliation);
        let away = state == TaskState::TaskUnreachable;
        assert_eq!(status.unreachable_time.is_some(), away);
    }
}

#[test]
fn a_reconciled_end_says_how_the_task_ended() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let mut status = c.reports(&agent, &fw, "t", TaskState::TaskRunning);
    c.status(&fw);
    status.set_state(TaskState::TaskFailed);
    status.uuid = Some(vec![9; 16].into());
    status.exit = Some(allotment_proto::internal::allot::TaskExit {
        code: Some(3),
        ..Default::default()
    });
    let update = allotment_proto::internal::allot::StatusUpdate {
        framework_id: fw.info.id.clone().unwrap(),
        status,
        latest_state: TaskState::TaskFailed.into(),
    };
    c.agent_sends(&agent, AgentMessageKind::Update(update));
    c.status(&fw);
    c.reconciles(&fw, &[]);
    assert_eq!(c.status(&fw).exit.unwrap().code, Some(3));
    c.turn();
    c.offers(&fw);
}

#[test]
fn a_bad_task_is_refused_and_the_good_ones_beside_it_run() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let with = |id: &str, change: &dyn Fn(&mut mesos::TaskInfo)| {
        let mut t = task(id, &offer, "cpus:1; mem:32");
        change(&mut t);
        t
    };
    let absurd = |value: f64| {
        move |t: &mut mesos::TaskInfo| {
            t.resources[0].scalar = Some(mesos::value::Scalar { value });
        }
    };
    let executor = |t: &mut mesos::TaskInfo| t.executor = Some(Box::default());
    // The image defines the command.
    let image = |t: &mut mesos::TaskInfo| {
        t.container = Some(Box::new(mesos::ContainerInfo {
            r#type: mesos::container_info::Type::Docker.into(),
            docker: Some(mesos::container_info::DockerInfo {
                image: "nginx".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }));
        t.command = Some(mesos::CommandInfo {
            shell: Some(false),
            ..Default::default()
        });
    };
    let tasks = vec![
        with("good1", &|_| {}),
        with("a/b", &|_| {}),
        with("..", &|_| {}),
        with("", &|_| {}),
        with("negative", &absurd(-1.0)),
        with("nan", &absurd(f64::NAN)),
        with("huge", &absurd(1e300)),
        with("greedy", &absurd(100.0)),
        with("nothing", &|t| t.resources.clear()),
        with("mute", &|t| t.command = None),
        with("elsewhere", &|t| t.agent_id.value = "m1-S99".to_owned()),
        with("custom", &executor),
        with("good2", &image),
    ];
    c.accepts(&fw, &offer, tasks);
    assert_eq!(c.launched(&agent), ["good1", "good2"]);
    let mut faults = Vec::new();
    while c.has_events(&fw) {
        let status = c.status(&fw);
        assert_eq!(status.state(), TaskState::TaskError);
        assert_eq!(status.reason(), Reason::TaskInvalid);
        faults.push(format!("{}: {}", status.task_id.value, status.message()));
    }
    insta::assert_snapshot!(faults.join("\n"));
}

/// The framework must receive nothing that it could mistake for the end of the running task.
#[test]
fn a_duplicate_task_id_is_rejected_without_an_update_for_the_running_task() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let twin = || task("t", &offer, "cpus:1; mem:32");
    let other = task("u", &offer, "cpus:1; mem:32");
    c.accepts(&fw, &offer, vec![twin(), twin(), other]);
    assert_eq!(c.launched(&agent), ["t", "u"]);
    assert!(
        c.rejected(&fw)
            .starts_with("a second task t was not launched")
    );
    // The same call arrives again, and names an offer that no longer exists.
    c.accepts(
        &fw,
        &offer,
        vec![twin(), task("v", &offer, "cpus:1; mem:32")],
    );
    assert!(c.rejected(&fw).contains("no longer outstanding"));
    let dropped = (
        "v".to_owned(),
        TaskState::TaskDropped,
        Some(Reason::InvalidOffers),
    );
    assert_eq!(c.update(&fw), dropped);
    c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
}

#[test]
fn a_group_with_a_duplicate_task_id_is_rejected_without_an_update_for_the_running_task() {
    let (mut c, operation) = (
        CoreTestCluster::new(),
        mesos::offer::operation::Type::LaunchGroup,
    );
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let t = |id: &str| task(id, &offer, "cpus:1; mem:32");
    let group = mesos::offer::Operation {
        r#type: Some(operation.into()),
        launch_group: Some(mesos::offer::operation::LaunchGroup {
            executor: mesos::ExecutorInfo {
                r#type: Some(mesos::executor_info::Type::Default.into()),
                executor_id: mesos::ExecutorId {
                    value: "e".to_owned(),
                },
                ..Default::default()
            },
            task_group: mesos::TaskGroupInfo {
                tasks: vec![t("t"), t("v")],
            },
        }),
        ..Default::default()
    };
    c.accepts_all(
        &fw,
        std::slice::from_ref(&offer),
        vec![launch(vec![t("t")]), group],
        None,
    );
    assert_eq!(c.launched(&agent), ["t"]);
    assert!(
        c.rejected(&fw)
            .starts_with("a second task t was not launched")
    );
    let refused = (
        "v".to_owned(),
        TaskState::TaskError,
        Some(Reason::TaskGroupInvalid),
    );
    assert_eq!(c.update(&fw), refused);
}

#[test]
fn unsupported_operations_are_rejected_and_the_offer_stays_valid() {
    let mut c = CoreTestCluster::new();
    let agent = c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let create_disk = mesos::offer::Operation {
        r#type: Some(mesos::offer::operation::Type::CreateDisk.into()),
        ..Default::default()
    };
    let tasks = launch(vec![task("t", &offer, "cpus:1; mem:32")]);
    c.accepts_all(
        &fw,
        std::slice::from_ref(&offer),
        vec![tasks.clone(), create_disk],
        None,
    );
    assert!(
        c.rejected(&fw)
            .starts_with("operation CREATE_DISK is not supported")
    );
    c.accepts_all(&fw, &[offer], vec![tasks], None);
    assert_eq!(c.launched(&agent), ["t"]);
}

#[test]
fn an_id_can_be_used_again_once_its_end_is_acknowledged() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let sent = c.reports(&agent, &fw, "t", TaskState::TaskFailed);
    c.status(&fw);
    let offer = c.only_offer_to(&fw);
    let again = task("t", &offer, "cpus:1; mem:32");
    c.accepts_all(&fw, &[offer], vec![launch(vec![again.clone()])], Some(0.0));
    let refused = c.status(&fw);
    assert_eq!(refused.state(), TaskState::TaskError);
    assert!(refused.message().contains("not acknowledged"));
    c.acknowledges(&fw, &sent);
    c.acknowledged(&agent);
    let offer = c.only_offer_to(&fw);
    c.accepts(&fw, &offer, vec![again]);
    assert_eq!(c.launched(&agent), ["t"]);
}

#[test]
fn unimplemented_calls_are_rejected_with_an_error() {
    let mut c = CoreTestCluster::new();
    let fw = c.framework("web");
    for kind in [
        call::Type::Message,
        call::Type::Shutdown,
        call::Type::AcceptInverseOffers,
        call::Type::Unknown,
        call::Type::Accept,
    ] {
        c.calls(&fw, call_of(kind));
        let message = c.rejected(&fw);
        assert!(message.len() > 20, "{kind:?}: {message}");
    }
    c.calls(&fw, call_of(call::Type::Request));
    c.receives_nothing(&fw);
}

#[test]
fn an_acknowledgement_without_sixteen_bytes_is_refused() {
    let mut c = CoreTestCluster::new();
    let (agent, fw, _) = one_task(&mut c, "t");
    let mut sent = c.reports(&agent, &fw, "t", TaskState::TaskRunning);
    c.status(&fw);
    sent.uuid = Some(vec![1; 15].into());
    c.acknowledges(&fw, &sent);
    assert!(c.rejected(&fw).contains("16 bytes"));
}

#[test]
fn a_wrapper_is_rejected_for_an_agent_that_would_ignore_it() {
    let mut c = CoreTestCluster::new();
    c.agent("a", "cpus:4; mem:1024");
    let fw = c.framework("web");
    let offer = c.only_offer_to(&fw);
    let mut wrapped = task("t", &offer, "cpus:1; mem:32");
    wrapped.command.as_mut().unwrap().wrapper = vec!["worker".to_owned()];
    c.accepts(&fw, &offer, vec![wrapped]);
    let status = c.status(&fw);
    assert_eq!(status.state(), TaskState::TaskError);
    assert!(
        status.message().contains("the word `wrapper`"),
        "{status:?}"
    );
}

#[test]
fn task_events_that_nobody_follows_are_no_effects_and_are_replayed_the_same() {
    use allotment_master::internal::core::{MasterReply, MasterRequest};
    let run = |is_followed| {
        let mut c = CoreTestCluster::new();
        c.core.set_publishes_task_events(is_followed);
        let agent = c.agent("a", "cpus:1; mem:32");
        let fw = c.framework("web");
        let offer = c.only_offer_to(&fw);
        c.accepts(&fw, &offer, vec![task("t", &offer, "cpus:1; mem:32")]);
        c.launched(&agent);
        c.transitions(&agent, &fw, "t", TaskState::TaskRunning);
        c.transitions(&agent, &fw, "t", TaskState::TaskFinished);
        let request = allotment_proto::internal::allot::EventsRequest {
            replay: true,
            follow: None,
        };
        let Ok(MasterReply::Events(replayed)) = c.ask(MasterRequest::Events(request)) else {
            panic!("no events");
        };
        let published = c.events.iter().filter(|event| event.task_id.is_some());
        (published.count(), replayed)
    };
    let ((n_followed, expected), (n_unfollowed, replayed)) = (run(true), run(false));
    assert_eq!((n_followed, n_unfollowed), (3, 0));
    assert_eq!(replayed, expected);
}
