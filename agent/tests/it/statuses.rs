//! What status updates and registrations say about a task's container.

use std::net::IpAddr;

use allotment_agent::internal::core::AgentInput;
use allotment_proto::internal::allot::LaunchStep;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::mesos::task_status::Reason;
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use allotment_proto::{MESSAGE_LEN_MAX, details, json};

use crate::support::agent_api::line;
use crate::support::story::{self, AgentCoreFixture};
use crate::support::{AgentTestCluster, TestIsolation, program, shell, task};

fn address(status: &TaskStatus) -> Option<&str> {
    let network = status.container_status.as_ref()?.network_infos.first()?;
    network.ip_addresses.first()?.ip_address.as_deref()
}

fn labelled(info: mesos::TaskInfo, value: String) -> mesos::TaskInfo {
    let (key, value) = ("k".to_owned(), Some(value));
    let labels = vec![mesos::Label { key, value }];
    mesos::TaskInfo {
        labels: Some(mesos::Labels { labels }),
        ..info
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_and_terminal_updates_carry_the_container_and_its_address() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let mut checked = shell("t", "sleep 1000");
    let check = br#"{"type": "COMMAND", "command": {"value": "true"}, "delay_seconds": 0}"#;
    checked.health_check = Some(Box::new(json::decode(check).unwrap()));
    c.master.launch(vec![checked]).await;
    let running = c.master.running("t").await;
    let healthy = c.master.running("t").await;
    assert_eq!(healthy.healthy, Some(true));
    c.master.kill("t", None).await;
    let killed = c.master.end("t").await;
    let container = |status: &TaskStatus| status.container_status.clone().unwrap().container_id;
    for status in [&running, &healthy, &killed] {
        assert_eq!(address(status), Some("127.0.0.1"), "{status:?}");
        assert_eq!(container(status).unwrap(), container(&running).unwrap());
        assert_eq!(status.executor_id.as_ref().unwrap().value, "t");
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_failed_step_does_not_depend_on_the_message() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let mut fetches = line("true");
    fetches.uris = vec![mesos::command_info::Uri {
        value: c.directory.path().join("image").display().to_string(),
        ..Default::default()
    }];
    let mut pulls = shell("pulls", "true");
    let container = br#"{"type": "DOCKER", "docker": {"image": "127.0.0.1:1/fetch"}}"#;
    pulls.container = Some(Box::new(json::decode(container).unwrap()));
    for (info, step) in [
        (task("fetches", fetches), LaunchStep::Fetch),
        (pulls, LaunchStep::Image),
        (program("runs", &["/no/fetch/image"]), LaunchStep::Other),
    ] {
        let id = info.task_id.value.clone();
        c.master.launch(vec![info]).await;
        let end = c.master.end(&id).await;
        assert_eq!(end.reason(), Reason::ContainerLaunchFailed, "{end:?}");
        assert_eq!(end.failed_step, Some(step.into()), "{end:?}");
    }
    c.master.launch(vec![shell("fails", "false")]).await;
    assert_eq!(c.master.end("fails").await.failed_step, None);
    c.agent.stop().await;
}

#[test]
fn a_task_with_its_own_network_never_reports_the_agents_address() {
    let mut a = AgentCoreFixture::registered();
    let mut info = labelled(story::task("t", "cpus:1"), "v".to_owned());
    let container = br#"{"type": "MESOS", "network_infos": {"name": "blue"}}"#;
    info.container = Some(Box::new(json::decode(container).unwrap()));
    a.launch(vec![info]);
    let container = a.starts("t");
    a.feed(AgentInput::Preparing {
        container: container.clone(),
        message: "pulling".to_owned(),
    });
    assert_eq!(
        address(&a.acknowledged_update("t", TaskState::TaskStarting)),
        None
    );
    let own = Some(IpAddr::from([10, 213, 0, 2]));
    a.feed(AgentInput::Started {
        container,
        pid: 42,
        address: own,
    });
    let running = a.acknowledged_update("t", TaskState::TaskRunning);
    assert_eq!(address(&running), Some("10.213.0.2"));

    a.dies_and_returns();
    a.core.recover_addresses(|_| own);
    let shown = details::decode(a.is_back().tasks[0].details());
    assert_eq!(shown.labels.unwrap().labels[0].value(), "v");
    assert_eq!(shown.statuses.len(), 1);
    assert_eq!(shown.statuses[0].state(), TaskState::TaskRunning);
    assert_eq!(shown.statuses[0].container_status, running.container_status);
}

#[test]
fn a_registration_has_details_up_to_its_limit() {
    let mut a = AgentCoreFixture::registered();
    let large = |i| labelled(story::task(&format!("t{i}"), "mem:1"), "x".repeat(30_000));
    a.launch((0..600).map(large).collect());
    a.dies_and_returns();
    let tasks = a.is_back().tasks;
    let len: usize = tasks.iter().map(|task| task.details().len()).sum();
    assert_eq!(tasks.len(), 600);
    assert!(
        (MESSAGE_LEN_MAX - 31_000..=MESSAGE_LEN_MAX).contains(&len),
        "{len}"
    );
}

#[test]
fn the_end_of_a_discoverable_task_does_not_wait_for_an_acknowledgement() {
    let mut a = AgentCoreFixture::registered();
    let mut web = story::task("web", "cpus:1");
    web.discovery = Some(Box::default());
    a.launch(vec![web]);
    let container = a.starts("web");
    a.started(&container);
    let running = a.update("web", TaskState::TaskRunning);
    a.exits(&container, 1);
    let AgentMessageKind::LatestStatus(latest) = a.sends() else {
        panic!("the master was not told");
    };
    assert_eq!(latest.status.state(), TaskState::TaskFailed);
    a.acknowledge(&running);
    a.update("web", TaskState::TaskFailed);
}
