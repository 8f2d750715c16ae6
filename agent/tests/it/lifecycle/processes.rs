//! Lifecycles with real processes, images and networks.

use std::convert::Infallible;
use std::fs;
use std::path::Path;

use allotment_images::ImageProcess;
use allotment_images::local_image::LocalImageBuilder;
use allotment_proto::allot::lifecycle_status::Phase;
use allotment_proto::allot::{LifecycleStatus, SandboxReadRequest};
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::{self, TaskState, TaskStatus};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::{address, group_launch, lifecycle, with_lifecycle};
use crate::support::subprocess::AgentSubprocess;
use crate::support::{
    AgentTestCluster, AgentTestMaster, FRAMEWORK, TestIsolation, framework_id, needs_root, shell,
    until,
};

/// Serves HTTP on the address in its argument. It wants the header `X-Probe`.
const SERVER: &str = r#"socket(S, 2, 1, 6); setsockopt(S, 1, 2, 1);
    bind(S, pack("SnC4x8", 2, 80, split(/\./, $ARGV[0]))) and listen(S, 9) or die $!;
    while (accept(C, S)) { sysread(C, $r, 4096); $s = $r =~ /x-probe: yes/i ? 200 : 500;
    syswrite(C, "HTTP/1.0 $s X\r\n\r\n"); close(C) }"#;

async fn served_image() -> String {
    let mut image = LocalImageBuilder::default();
    for program in ["sh", "sleep", "perl", "readlink"] {
        let path = format!("/bin/{program}");
        image.program(Path::new(&path), &path).unwrap();
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/made:1", listener.local_addr().unwrap());
    tokio::spawn(
        image
            .finish(&ImageProcess::default())
            .unwrap()
            .serve(listener),
    );
    name
}

fn in_image(image: &str, (id, line): (&str, &str), lifecycle: &Value) -> mesos::TaskInfo {
    let mut task = shell(id, line);
    task.container = Some(Box::new(mesos::ContainerInfo {
        r#type: Type::Docker.into(),
        docker: Some(DockerInfo {
            image: image.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }));
    with_lifecycle(task, lifecycle)
}

fn often(action: &Value) -> Value {
    json!({"action": action, "interval_seconds": 0.05, "timeout_seconds": 30})
}

impl AgentTestMaster {
    async fn lifecycle_until(
        &mut self,
        task: &str,
        is_wanted: impl Fn(&LifecycleStatus) -> bool,
    ) -> TaskStatus {
        loop {
            let status = self.update(task).await;
            if is_wanted(lifecycle(&status)) {
                return status;
            }
            assert_ne!(lifecycle(&status).phase(), Phase::Ended, "{status:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_keeps_its_network_through_restarts_of_its_tasks_and_of_the_agent() {
    needs_root();
    let image = served_image().await;
    let mut a = AgentSubprocess::start(TestIsolation::Isolated).await;
    let gate = "cd $MESOS_SANDBOX; until [ -e go ]; do sleep 0.02; done";
    let get = json!({"port": 80, "headers": [{"name": "X-Probe", "value": "yes"}]});
    let mut init = in_image(&image, ("init", gate), &json!({"stage": "INIT"}));
    init.resources.clear();
    let proxy = in_image(
        &image,
        ("proxy", &format!("exec perl -e '{SERVER}' 127.0.0.1")),
        &json!({"stage": "SIDECAR", "startup_probe": {
            "action": {"http": get, "on_loopback": true}, "interval_seconds": 0.05, "failures": 1000}}),
    );
    let line = format!(
        "[ -e /changed ] || echo fresh; : > /changed; readlink /proc/self/ns/net; \
         exec perl -e '{SERVER}' @IP@"
    );
    let is_alive = json!(["sh", "-c", "cd $MESOS_SANDBOX; [ ! -e sick -o -e stopped ]"]);
    let main = in_image(
        &image,
        ("main", &line),
        &json!({"restart": "ALWAYS", "address_placeholder": "@IP@",
            "readiness_probe": often(&json!({"http": get})),
            "liveness_probe": often(&json!({"command": {"argv": is_alive}})),
            "pre_stop": {"command": {"argv": ["sh", "-c", "echo @IP@ > $MESOS_SANDBOX/stopped"]}}}),
    );
    let launch = group_launch(framework_id(), Some("bridge"), vec![init, proxy, main]);
    a.master.send(launch).await;
    let first = a.master.running("init").await;
    let (ip, tasks) = (address(&first).unwrap(), a.sandbox("pod").join("tasks"));
    assert!(lifecycle(&first).image_id().contains("/made@sha256:"));

    // The namespace ends with its last process while no agent holds it.
    a.dies();
    fs::write(tasks.join("init/go"), "").unwrap();
    let pid = first.container_status.as_ref().unwrap().executor_pid();
    let namespace = format!("/proc/{pid}/ns/net");
    until("init exits", || fs::read_link(&namespace).is_err()).await;
    a.returns().await;
    let ready = a.master.lifecycle_until("main", |own| own.ready()).await;
    assert_eq!(address(&ready), Some(ip));

    // Now the sidecar keeps the namespace alive.
    a.dies();
    a.returns().await;
    fs::write(tasks.join("main/sick"), "").unwrap();
    let is_back = |own: &LifecycleStatus| own.restarts() == 1 && own.ready();
    let again = a.master.lifecycle_until("main", is_back).await;
    assert_eq!(address(&again), Some(ip));
    let read = |name: &str| fs::read_to_string(tasks.join("main").join(name)).unwrap();
    assert_eq!(read("stopped").trim(), ip);
    assert!(read("stdout").starts_with("fresh\nnet:["));
    assert_eq!(read("stdout"), read("stdout.previous"));

    for task in ["proxy", "main"] {
        a.master.kill(task, None).await;
    }
    for task in ["main", "proxy"] {
        assert_eq!(a.master.end(task).await.state(), TaskState::TaskKilled);
    }
    let is_empty = |path| fs::read_dir(a.work_dir().join(path)).unwrap().count() == 0;
    until("the network and the roots are released", || {
        is_empty("network/containers") && is_empty("roots")
    })
    .await;
    assert_eq!(
        fs::read_dir(tasks.join("../containers")).unwrap().count(),
        3
    );
    assert!(a.ends_on(Signal::SIGUSR1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn launch_failures_back_off_and_a_team_user_restarts_in_its_user_namespace() {
    needs_root();
    let image = served_image().await;
    let mut c = AgentTestCluster::start(TestIsolation::Isolated).await;
    let retried = json!({"retry_launch": true, "non_root": true, "independent": true});
    let mut team = in_image(
        &image,
        (
            "team",
            "cd $MESOS_SANDBOX; [ -e once ] || { : > once; exit 1; }",
        ),
        &json!({"restart": "ON_FAILURE"}),
    );
    team.command.as_mut().unwrap().host_user = Some("nobody".to_owned());
    let mut login = in_image(&image, ("login", "true"), &retried);
    login.container.as_mut().unwrap().pull_config = Some(Box::new(mesos::Secret {
        value: Some(mesos::secret::Value {
            data: Bytes::from_static(b"{ no JSON"),
        }),
        ..Default::default()
    }));
    let tasks = vec![in_image(&image, ("root", "true"), &retried), login, team];
    let launch = group_launch(framework_id(), None, tasks);
    c.master.send(launch).await;
    let end = c.master.end("team").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    assert_eq!(lifecycle(&end).restarts(), 1);
    for (task, cause) in [("root", "uid 0"), ("login", "registry credentials")] {
        let has_failed = |own: &LifecycleStatus| own.launch_error.is_some();
        let status = c.master.lifecycle_until(task, has_failed).await;
        assert!(status.message().contains(cause), "{status:?}");
        c.master.kill(task, None).await;
        assert_eq!(c.master.end(task).await.state(), TaskState::TaskKilled);
    }
    c.agent.stop().await;
}

/// A gRPC health server for which only the service `up` is SERVING. Returns its port.
async fn health_server() -> u16 {
    let check = async |request: Bytes| {
        let status = if request.ends_with(b"up") { 1 } else { 2 };
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let body = Full::new(Bytes::from(vec![0, 0, 0, 0, 2, 8, status]));
        axum::body::Body::new(body.with_trailers(async { Some(Ok::<_, Infallible>(trailers)) }))
    };
    let path = "/grpc.health.v1.Health/Check";
    let routes = axum::Router::new().route(path, axum::routing::post(check));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = tonic::transport::Server::builder().add_routes(routes.into());
    tokio::spawn(server.serve_with_incoming(tonic::transport::server::TcpIncoming::from(listener)));
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_processes_restart_with_a_followed_log_and_are_probed_over_grpc() {
    let mut c = AgentTestCluster::start(TestIsolation::Plain).await;
    let port = health_server().await;
    let probed = |service: &str| {
        let action = json!({"grpc": {"port": port, "service": service}, "on_loopback": true});
        let line = "[ -e go ] && echo second && exec sleep 1000; echo first; \
                    until [ -e go ]; do sleep 0.02; done";
        let lifecycle = json!({"restart": "ALWAYS", "readiness_probe": often(&action)});
        with_lifecycle(shell(service, line), &lifecycle)
    };
    let launch = group_launch(framework_id(), None, vec![probed("up"), probed("down")]);
    c.master.send(launch).await;
    c.master.running("up").await;
    let request = SandboxReadRequest {
        framework_id: FRAMEWORK.to_owned(),
        task_id: "up".to_owned(),
        path: "stdout".to_owned(),
        follow: true,
        ..Default::default()
    };
    let mut log = c.files().await.read(request).await.unwrap().into_inner();
    assert_eq!(log.message().await.unwrap().unwrap().data, "first\n");
    fs::write(c.sandbox("pod").join("tasks/up/go"), "").unwrap();
    assert_eq!(log.message().await.unwrap().unwrap().data, "second\n");
    let is_back = |own: &LifecycleStatus| own.restarts() == 1 && own.ready();
    c.master.lifecycle_until("up", is_back).await;
    let previous = c.sandbox("pod").join("tasks/up/stdout.previous");
    assert_eq!(fs::read_to_string(previous).unwrap(), "first\n");
    let has_failed = |own: &LifecycleStatus| own.probe_failure.is_some();
    let down = c.master.lifecycle_until("down", has_failed).await;
    assert!(down.message().ends_with("NOT_SERVING"), "{down:?}");
    c.agent.stop().await;
}
