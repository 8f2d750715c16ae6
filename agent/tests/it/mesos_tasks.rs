//! What Mesos' frameworks and tools expect of a task: TASK_STARTING, Docker parameters, variables
//! and metrics.

use std::time::Duration;

use allotment_agent::internal::core::{AgentEffect, AgentInput, ContainerLaunch};
use allotment_client::mesos::semantics;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::agent_message::Message as AgentMessageKind;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::json;
use allotment_proto::mesos::{self, TaskState};
use serde_json::json;

use crate::support::agent_api::{get, line};
use crate::support::executor::default_one;
use crate::support::story::{AgentCoreFixture, framework, task};
use crate::support::{self, AgentTestCluster, TestIsolation};

impl AgentCoreFixture {
    fn launch_for_mesos(
        &mut self,
        tasks: Vec<mesos::TaskInfo>,
        group: Option<mesos::ExecutorInfo>,
    ) {
        let mut framework = mesos::FrameworkInfo {
            id: Some(framework()),
            ..Default::default()
        };
        semantics::mark(&mut framework);
        let group_executor = group.map(Box::new);
        let with_executor = |task| mesos::TaskInfo {
            executor: group_executor.clone(),
            ..task
        };
        self.receives(MasterMessageKind::Launch(allot::Launch {
            framework,
            tasks: tasks.into_iter().map(with_executor).collect(),
            group_executor,
            ..Default::default()
        }));
    }

    fn container(&mut self) -> Box<ContainerLaunch> {
        match self.next() {
            AgentEffect::Start(launch) => launch,
            other => panic!("{other:?}"),
        }
    }

    fn all_run(&mut self, n_tasks: usize) {
        for _ in 0..n_tasks {
            let AgentMessageKind::Update(update) = self.sends() else {
                panic!("no update");
            };
            assert_eq!(update.status.state(), TaskState::TaskRunning);
        }
        self.nothing_else();
    }
}

fn docker(id: &str, parameters: &[(&str, &str)]) -> mesos::TaskInfo {
    let parameters = parameters.iter();
    let parameters = Vec::from_iter(parameters.map(|(k, v)| json!({"key": k, "value": v})));
    let container =
        json!({"type": "DOCKER", "docker": {"image": "nginx", "parameters": parameters}});
    let container = json::decode(container.to_string().as_bytes()).unwrap();
    support::contained(task(id, "cpus:1"), container)
}

#[test]
fn only_a_mesos_framework_gets_task_starting() {
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![task("native", "cpus:1")]);
    a.starts("native");
    a.nothing_else();

    a.launch_for_mesos(vec![task("t", "cpus:1")], None);
    let container = a.starts("t");
    let starting = a.update("t", TaskState::TaskStarting);
    assert_eq!(starting.message, None);
    assert!(
        !starting
            .container_status
            .as_ref()
            .unwrap()
            .network_infos
            .is_empty()
    );
    a.started(&container);
    a.nothing_else();
    a.acknowledge(&starting);
    a.update("t", TaskState::TaskRunning);
}

#[test]
fn task_starting_survives_a_restart_and_the_mark_is_not_kept() {
    let mut a = AgentCoreFixture::registered();
    a.launch_for_mesos(vec![task("t", "cpus:1")], None);
    a.starts("t");
    let starting = a.update("t", TaskState::TaskStarting);
    a.dies_and_returns();
    assert_eq!(a.is_back().frameworks[0].labels, None);
    assert_eq!(a.update("t", TaskState::TaskStarting).uuid, starting.uuid);
}

#[test]
fn the_tasks_of_a_group_start_and_then_run_together() {
    let mut a = AgentCoreFixture::registered();
    let tasks = vec![task("t", "cpus:0.5"), task("u", "cpus:0.5")];
    a.launch_for_mesos(tasks, Some(default_one("pod", "cpus:0.1")));
    let started = ["t", "u"].map(|id| (a.starts(id), a.update(id, TaskState::TaskStarting)));
    for (container, starting) in &started {
        a.nothing_else();
        a.acknowledge(starting);
        a.started(container);
    }
    a.all_run(2);
}

#[test]
fn a_task_of_a_group_that_reported_a_pull_still_reports_that_it_runs() {
    let mut a = AgentCoreFixture::registered();
    let (t, u) = a.pod_starts(&default_one("pod", "cpus:0.1"), "t", "u");
    a.feed(AgentInput::Preparing {
        container: t.clone(),
        message: "pulling".to_owned(),
    });
    a.acknowledged_update("t", TaskState::TaskStarting);
    a.started(&t);
    a.started(&u);
    a.all_run(2);
}

#[test]
fn docker_parameters_that_an_app_may_have_only_cause_a_warning() {
    let mut a = AgentCoreFixture::registered();
    let parameters = [
        ("memory-swap", "-1"),
        ("--CPU-Quota", "5"),
        ("env", "HOME"),
        ("net-alias", "db"),
        ("volume-driver", "rexray"),
        ("volume", "pg:/data"),
        ("env", "A=1"),
    ];
    a.launch_for_mesos(vec![docker("t", &parameters)], None);
    assert!(matches!(a.next(), AgentEffect::Warn(text) if text.contains("memory-swap is ignored")));
    let launch = a.container();
    assert!(launch.environment.contains(&("A".into(), "1".into())));
    let volumes = format!("{:?}", launch.confinement.volumes);
    assert!(volumes.contains("rexray"), "{volumes}");
    let starting = a.update("t", TaskState::TaskStarting);
    for key in ["memory-swap", "CPU-Quota", "env", "net-alias"] {
        let part = format!("{key} is ignored");
        assert!(starting.message().contains(&part), "{starting:?}");
    }

    a.launch_for_mesos(vec![docker("u", &[("link", "db")])], None);
    let rejected = a.update("u", TaskState::TaskError);
    assert!(rejected.message().contains("link"), "{rejected:?}");
    assert_eq!(a.core.overview().counts.error, 1);
}

#[test]
fn a_docker_container_knows_its_name() {
    let name = |launch: &ContainerLaunch| {
        let mut variables = launch.environment.iter();
        let found = variables.find(|(name, _)| name == "MESOS_CONTAINER_NAME");
        found.map(|(_, value)| value.clone())
    };
    let mut a = AgentCoreFixture::registered();
    a.launch(vec![docker("t", &[]), task("u", "cpus:1")]);
    let launch = a.container();
    let expected = format!("mesos-{}", launch.container.as_str());
    assert_eq!(name(&launch), Some(expected));
    assert_eq!(name(&a.container()), None);
    assert_eq!(a.core.overview().containers_with_image, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn fetches_and_deleted_sandboxes_are_counted() {
    let mut c = AgentTestCluster::with(TestIsolation::Plain, |config| {
        config.gc_delay = Duration::from_millis(1);
        config.fetcher.cache_size = 1000;
    })
    .await;
    std::fs::write(c.directory.path().join("found"), "12345").unwrap();
    for id in ["found", "missing"] {
        let mut command = line("true");
        command.uris = vec![mesos::command_info::Uri {
            value: c.directory.path().join(id).display().to_string(),
            cache: Some(true),
            ..Default::default()
        }];
        c.master.launch(vec![support::task(id, command)]).await;
        c.master.end(id).await;
    }
    let collected = async {
        loop {
            let metrics = get(c.agent.url(), "/metrics/snapshot").await;
            if metrics["gc/path_removals_succeeded"] == 2.0 {
                return metrics;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let metrics = tokio::time::timeout(Duration::from_secs(120), collected);
    let metrics = metrics.await.expect("both sandboxes are deleted");
    for (name, value) in [
        ("containerizer/fetcher/task_fetches_succeeded", 1.0),
        ("containerizer/fetcher/task_fetches_failed", 1.0),
        ("containerizer/fetcher/cache_size_total_bytes", 1000.0),
        ("containerizer/fetcher/cache_size_used_bytes", 5.0),
        ("containerizer/mesos/filesystem/containers_new_rootfs", 0.0),
        (
            "containerizer/mesos/provisioner/remove_container_errors",
            0.0,
        ),
        ("gc/path_removals_failed", 0.0),
        ("slave/tasks_error", 0.0),
    ] {
        assert_eq!(metrics[name], value, "{name}");
    }
    c.agent.stop().await;
}
