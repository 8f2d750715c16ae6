//! Tasks with images: their file system, their user, and cleanup.

mod warm_roots;

use std::fs;
use std::path::Path;
use std::time::Duration;

use allotment_images::ImageProcess;
use allotment_images::local_image::{LocalImage, LocalImageBuilder};
use allotment_proto::convert::resources_to_wire;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::container_info::{self, DockerInfo, MesosInfo};
use allotment_proto::mesos::{self, ContainerInfo, Parameter, TaskState, check_info};
use allotment_types::{Resources, Role};
use nix::sys::signal::Signal;
use tokio::net::TcpListener;

use crate::support::subprocess::AgentSubprocess;
use crate::support::{
    self, AgentTestCluster, TestIsolation, contained, needs_programs, needs_root, shell, until,
};

/// An image with a shell and a few programs, and two users.
fn image() -> LocalImage {
    let mut image = LocalImageBuilder::default();
    for program in [
        "sh", "cat", "id", "ls", "pwd", "env", "sleep", "touch", "perl", "chmod", "rm", "ipcmk",
    ] {
        let path = format!("/bin/{program}");
        image.program(Path::new(&path), &path).unwrap();
    }
    for (path, text) in [
        (
            "/etc/passwd",
            "root:x:0:0::/root:/bin/sh\nweb:x:33:34::/srv:/bin/sh\n",
        ),
        ("/etc/group", "root:x:0:\nweb:x:34:\nlogs:x:50:web\n"),
        ("/etc/os-release", "ID=made\n"),
        ("/srv/page", "hello\n"),
    ] {
        image.file(path, 0o644, text.as_bytes()).unwrap();
    }
    let words = |text: &str| text.split(' ').map(str::to_owned).collect();
    image
        .finish(&ImageProcess {
            entrypoint: words("/bin/cat"),
            cmd: words("/srv/page"),
            env: [("MADE".to_owned(), "yes".to_owned())].into(),
            working_dir: "/srv".to_owned(),
            ..ImageProcess::default()
        })
        .unwrap()
}

/// A Perl server without modules, which answers every request on port 80 with one line.
const SERVER: &str = "socket(S, 2, 1, 6) and bind(S, pack(\"Sna4x8\", 2, 80, \"\\0\" x 4)) and \
                      listen(S, 9) or die $!; while (accept(C, S)) { sysread(C, $r, 4096); \
                      syswrite(C, \"HTTP/1.0 200 OK\\r\\n\\r\\nhello\\n\"); close(C) }";

/// Serves the image from a registry, and returns its name there.
async fn served() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/made:1", listener.local_addr().unwrap());
    tokio::spawn(image().serve(listener));
    name
}

fn from(image: &str) -> ContainerInfo {
    ContainerInfo {
        r#type: container_info::Type::Mesos.into(),
        mesos: Some(MesosInfo {
            image: Some(mesos::Image {
                r#type: mesos::image::Type::Docker.into(),
                docker: Some(mesos::image::Docker {
                    name: image.to_owned(),
                    config: None,
                    credential: None,
                }),
                cached: None,
            }),
        }),
        ..Default::default()
    }
}

fn docker(image: &str, parameters: &[(&str, &str)]) -> ContainerInfo {
    let parameters = parameters.iter().map(|(key, value)| Parameter {
        key: (*key).to_owned(),
        value: (*value).to_owned(),
    });
    ContainerInfo {
        r#type: container_info::Type::Docker.into(),
        docker: Some(DockerInfo {
            image: image.to_owned(),
            parameters: parameters.collect(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_finds_its_image_its_sandbox_and_nothing_of_the_machine() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let line = "cat /etc/os-release; pwd; id -u; echo $MADE; ls /; echo x > $MESOS_SANDBOX/kept; \
                touch /srv/changed; cat /proc/1/comm; ls /dev | head -c0; echo to >&2";
    c.master
        .launch(vec![contained(shell("t", line), from(&image))])
        .await;
    let end = c.master.end("t").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    let out = c.stdout("t");
    assert!(out.starts_with("ID=made\n/srv\n0\nyes\n"), "{out}");
    assert!(!out.contains("home"), "{out}");
    assert!(c.sandbox("t").join("kept").exists());
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_images_entrypoint_runs_if_no_command_is_given() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let own = |id: &str, arguments: &[&str]| {
        let mut task = shell(id, "");
        task.command = Some(mesos::CommandInfo {
            shell: Some(false),
            arguments: arguments.iter().map(|text| (*text).to_owned()).collect(),
            ..Default::default()
        });
        task
    };
    let as_web = [("user", "web"), ("entrypoint", "/bin/id")];
    c.master
        .launch(vec![
            contained(own("plain", &[]), from(&image)),
            contained(own("given", &["/etc/os-release"]), from(&image)),
            contained(own("other", &[]), docker(&image, &as_web)),
        ])
        .await;
    for (id, expected) in [
        ("plain", "hello\n"),
        ("given", "ID=made\n"),
        ("other", "uid=33(web) gid=34(web) groups=34(web),50(logs)\n"),
    ] {
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
        assert_eq!(c.stdout(id), expected, "{id}");
    }
    c.agent.stop().await;
}

/// Adds a command check that runs repeatedly to the task.
fn with_command_check(mut task: mesos::TaskInfo, line: &str) -> mesos::TaskInfo {
    let command = mesos::CommandInfo {
        value: Some(line.to_owned()),
        ..Default::default()
    };
    task.check = Some(Box::new(mesos::CheckInfo {
        r#type: Some(check_info::Type::Command.into()),
        command: Some(check_info::Command { command }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.1),
        ..Default::default()
    }));
    task
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_keeps_its_image_over_a_restart_of_its_agent_and_leaves_nothing() {
    needs_root();
    let image = served().await;
    let mut c = AgentSubprocess::start(TestIsolation::Isolated).await;
    let waits = "trap 'cat /srv/page; exit 3' QUIT; touch /there; while :; do sleep 0.05; done";
    let quits = docker(&image, &[("stop-signal", "SIGQUIT")]);
    // Inside the image, and as the task's user.
    let task = with_command_check(
        contained(shell("t", waits), quits),
        "test -e /there && test $MADE = yes",
    );
    c.master.launch(vec![task]).await;
    assert_eq!(c.master.running("t").await.state(), TaskState::TaskRunning);
    let exit_code = |status: mesos::TaskStatus| status.check_status?.command?.exit_code;
    while exit_code(c.master.update("t").await) != Some(0) {}
    c.dies();
    let back = c.returns().await;
    assert_eq!(back.tasks.len(), 1);
    c.master
        .launch(vec![contained(
            shell("next", "cat /srv/page"),
            docker(&image, &[]),
        )])
        .await;
    assert_eq!(c.master.end("next").await.state(), TaskState::TaskFinished);
    c.master.kill("t", Some(Duration::from_secs(60))).await;
    let end = c.master.end("t").await;
    assert_eq!(
        end.exit.and_then(|exit| exit.code),
        Some(3),
        "its own signal came"
    );
    let out = fs::read_to_string(c.sandbox("t").join("stdout")).unwrap();
    assert_eq!(out, "hello\n");
    let roots = c.work_dir().join("roots");
    until("nothing is left of the containers", || {
        fs::read_dir(&roots).unwrap().count() == 0
    })
    .await;
    assert_eq!(
        fs::read_dir(c.work_dir().join("images/images"))
            .unwrap()
            .count(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_unavailable_image_is_reported_by_name() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let nowhere = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        format!("{}/gone:1", listener.local_addr().unwrap())
    };
    let plain = |id: &str| shell(id, "true");
    for (task, why) in [
        (contained(plain("name"), from("Nginx")), "nginx:1.27"),
        (contained(plain("gone"), from(&nowhere)), nowhere.as_str()),
        (
            contained(plain("user"), docker(&image, &[("user", "joe")])),
            "\"joe\"",
        ),
        (
            contained(plain("device"), docker(&image, &[("device", "/dev/fuse")])),
            "device",
        ),
        (
            contained(
                shell("program", "true"),
                docker(&image, &[("workdir", "/srv/page")]),
            ),
            "working directory",
        ),
    ] {
        let id = task.task_id.value.clone();
        c.master.launch(vec![task]).await;
        let end = c.master.end(&id).await;
        assert!(end.message().contains(why), "{id}: {end:?}");
    }
    c.master
        .launch(vec![contained(plain("after"), from(&image))])
        .await;
    assert_eq!(c.master.end("after").await.state(), TaskState::TaskFinished);
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn volumes_and_limits_work_as_without_an_image() {
    needs_root();
    let shared = tempfile::tempdir().unwrap();
    fs::write(shared.path().join("file"), "shared\n").unwrap();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        config.isolators.host_path_volumes = vec![shared.path().display().to_string()];
        config.isolators.disk_watch_interval = Duration::from_millis(100);
    })
    .await;
    let volume = format!("{}:/data/in:ro", shared.path().display());
    let options = [
        ("volume", volume.as_str()),
        ("tmpfs", "/scratch:size=1m"),
        ("read-only", "true"),
    ];
    let line = "cat /run/secrets/key; cat /data/in/file; touch /data/in/x || echo ro; touch /scratch/x && echo tmp; \
                touch /x || echo closed; touch $MESOS_SANDBOX/x && echo open";
    let mut container = docker(&image, &options);
    container.volumes.push(mesos::Volume {
        mode: mesos::volume::Mode::Ro.into(),
        container_path: "/run/secrets/key".to_owned(),
        source: Some(mesos::volume::Source {
            r#type: Some(mesos::volume::source::Type::Secret.into()),
            secret: Some(mesos::Secret {
                value: Some(mesos::secret::Value {
                    data: "hush\n".into(),
                }),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    });
    let mut greedy = contained(
        shell("greedy", "while :; do cat /bin/sh >> /grown; done"),
        docker(&image, &[]),
    );
    let disk: allotment_types::Resources = "disk:1".parse().unwrap();
    greedy
        .resources
        .extend(allotment_proto::convert::resources_to_wire(&disk, None));
    c.master
        .launch(vec![contained(shell("t", line), container), greedy])
        .await;
    let end = c.master.end("t").await;
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    assert_eq!(c.stdout("t"), "hush\nshared\nro\ntmp\nclosed\nopen\n");
    let end = c.master.end("greedy").await;
    assert!(end.message().contains("disk"), "{end:?}");
    c.agent.stop().await;
}

/// Moves this thread, and every thread that it spawns afterwards, into a private network namespace.
pub(crate) fn leave_the_machines_network() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
    let up = std::process::Command::new("ip")
        .args(["link", "set", "lo", "up"])
        .status();
    assert!(up.unwrap().success());
}

#[test]
#[ignore = "needs root, ip and curl"]
fn a_task_has_its_own_network_and_is_reached_by_its_ports() {
    needs_root();
    needs_programs(&["ip", "curl"]);
    leave_the_machines_network();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let image = served().await;
        let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
        let mut container = docker(&image, &[("hostname", "web")]);
        if let Some(docker) = &mut container.docker {
            docker.network = Some(container_info::docker_info::Network::Bridge.into());
            docker.port_mappings = vec![container_info::docker_info::PortMapping {
                host_port: 31007,
                container_port: 80,
                protocol: None,
            }];
        }
        let mut web = contained(
            shell(
                "web",
                &format!("cat /etc/hostname /etc/hosts; exec perl -e '{SERVER}'"),
            ),
            container,
        );
        web.health_check = Some(Box::new(mesos::HealthCheck {
            r#type: Some(mesos::health_check::Type::Tcp.into()),
            tcp: Some(mesos::health_check::TcpCheckInfo {
                port: 80,
                ..Default::default()
            }),
            delay_seconds: Some(0.0),
            interval_seconds: Some(0.1),
            ..Default::default()
        }));
        let port: allotment_types::Resources = "ports:[31007-31007]".parse().unwrap();
        web.resources
            .extend(allotment_proto::convert::resources_to_wire(&port, None));
        c.master.launch(vec![web]).await;
        let running = c.master.running("web").await;
        let networks = running.container_status.unwrap().network_infos;
        let address = networks[0].ip_addresses[0].ip_address.clone().unwrap();
        assert!(address.starts_with("10.213."), "{address}");
        while c.master.update("web").await.healthy != Some(true) {}
        let listed = &support::agent_api::get(c.agent.url(), "/containers").await[0];
        assert!(
            listed["statistics"]["net_rx_packets"].as_u64() > Some(0),
            "{listed}"
        );
        for at in [format!("{address}:80"), "127.0.0.1:31007".to_owned()] {
            let page = std::process::Command::new("curl")
                .args(["-s", &format!("http://{at}/page")])
                .output();
            assert_eq!(page.unwrap().stdout, b"hello\n", "{at}");
        }
        let out = c.stdout("web");
        assert!(out.contains(&format!("{address}\tweb\n")), "{out}");
        c.agent.stop().await;
    });
}

#[test]
#[ignore = "needs root and ip"]
fn killed_over_and_over_an_agent_leaves_no_root_link_or_rule_behind() {
    needs_root();
    needs_programs(&["ip"]);
    leave_the_machines_network();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let image = served().await;
        let mut c = AgentSubprocess::start(TestIsolation::Isolated).await;
        c.is_killed_over_and_over(|i| {
            let mut container = docker(&image, &[]);
            if let Some(docker) = &mut container.docker {
                docker.network = Some(container_info::docker_info::Network::Bridge.into());
            }
            contained(
                shell(&format!("t{i}"), &format!("exit {}", i % 100)),
                container,
            )
        })
        .await;
        let roots = c.work_dir().join("roots");
        until("nothing is left of the containers", || {
            fs::read_dir(&roots).unwrap().count() == 0
        })
        .await;
        assert!(c.ends_on(Signal::SIGUSR1));
    });
    let listed = |program: &str, words: &[&str]| {
        let listed = std::process::Command::new(program).args(words).output();
        String::from_utf8(listed.unwrap().stdout).unwrap()
    };
    let links = listed("ip", &["-o", "link"]);
    assert_eq!(links.lines().count(), 1, "{links}");
    assert_eq!(listed("nft", &["list", "ruleset"]), "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn tasks_of_a_group_and_executors_have_images_too() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let framework = || mesos::FrameworkInfo {
        id: Some(support::framework_id()),
        ..Default::default()
    };
    let executor = |id: &str, kind| mesos::ExecutorInfo {
        r#type: Some(i32::from(kind)),
        executor_id: mesos::ExecutorId {
            value: id.to_owned(),
        },
        ..Default::default()
    };
    // Two tasks that share a directory of their executor, each with its own root file system.
    let pod = executor("pod", mesos::executor_info::Type::Default);
    let member = |id: &str, line: &str| {
        let mut container = from(&image);
        container.volumes.push(mesos::Volume {
            mode: mesos::volume::Mode::Rw.into(),
            container_path: "/common".to_owned(),
            source: Some(mesos::volume::Source {
                r#type: Some(mesos::volume::source::Type::SandboxPath.into()),
                sandbox_path: Some(mesos::volume::source::SandboxPath {
                    r#type: Some(mesos::volume::source::sandbox_path::Type::Parent.into()),
                    path: "shared".to_owned(),
                }),
                ..Default::default()
            }),
            ..Default::default()
        });
        let mut task = contained(shell(id, line), container);
        task.executor = Some(Box::new(pod.clone()));
        task
    };
    let writes = "echo there > /common/new; echo mine > /own; while test ! -e /common/read; do sleep 0.02; done";
    let reads = "while test ! -e /common/new; do sleep 0.02; done; cat /common/new /etc/os-release; test -e /own || echo alone; touch /common/read";
    let launch = allot::Launch {
        framework: framework(),
        tasks: vec![member("writes", writes), member("reads", reads)],
        group_executor: Some(Box::new(pod.clone())),
        ..Default::default()
    };
    c.master.send(MasterMessageKind::Launch(launch)).await;
    for id in ["writes", "reads"] {
        let end = c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
    }
    let out = c.sandbox("pod").join("tasks/reads/stdout");
    assert_eq!(fs::read_to_string(out).unwrap(), "there\nID=made\nalone\n");
    c.master.of_executors().await;
    // A program of the image is the executor.
    let mut own = executor("own", mesos::executor_info::Type::Custom);
    own.command = shell("own", "cat /etc/os-release; echo $MESOS_EXECUTOR_ID").command;
    own.container = Some(from(&image));
    let mut task = shell("hosted", "");
    task.command = None;
    task.executor = Some(Box::new(own));
    let launch = allot::Launch {
        framework: framework(),
        tasks: vec![task],
        ..Default::default()
    };
    c.master.send(MasterMessageKind::Launch(launch)).await;
    c.master.end("hosted").await;
    assert_eq!(c.stdout("own"), "ID=made\nown\n");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_persistent_volume_is_where_a_second_volume_puts_it() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let disk: Resources = "disk:64".parse().unwrap();
    let role = Role::parse("web").unwrap();
    let volume = disk.reserved(&role, None).as_volume("kept", "data", None);
    let rest: Resources = "cpus:64; mem:16384; disk:960; ports:[31000-31999]"
        .parse()
        .unwrap();
    let total = resources_to_wire(&rest.plus(&volume), None);
    let apply = MasterMessageKind::ApplyResources(allot::ApplyResources { total });
    c.master.send(apply).await;
    for (kind, container) in [("mesos", from(&image)), ("docker", docker(&image, &[]))] {
        // As Marathon writes `{"containerPath": "/var/lib/kept", "hostPath": "data"}`.
        let again = mesos::Volume {
            mode: mesos::volume::Mode::Rw.into(),
            container_path: "/var/lib/kept".to_owned(),
            host_path: Some("data".to_owned()),
            ..Default::default()
        };
        for (n, seen) in [(1, ""), (2, "1\n")] {
            let id = format!("{kind}{n}");
            let line = format!(
                "cat /var/lib/kept/{kind}; echo {n} >> /var/lib/kept/{kind}; \
                 cat $MESOS_SANDBOX/data/{kind} >&2"
            );
            let mut task = shell(&id, &line);
            task.resources
                .extend(resources_to_wire(&volume, Some("web")));
            let mut container = container.clone();
            container.volumes.push(again.clone());
            task.container = Some(Box::new(container));
            c.master.launch(vec![task]).await;
            let end = c.master.end(&id).await;
            assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
            assert_eq!(c.stdout(&id), seen);
        }
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn pruning_keeps_images_that_are_in_use_or_excluded() {
    needs_root();
    let image = served().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |_| {}).await;
    let url = c.agent.url().to_owned();
    let channel = tonic::transport::Endpoint::from_shared(url.clone()).unwrap();
    let images = allot::images_client::ImagesClient::new(channel.connect().await.unwrap());
    let left_after_pruning = async |excluded: &str| {
        let excluded = serde_json::json!({"type": "DOCKER", "docker": {"name": excluded}});
        let call = serde_json::json!({"type": "PRUNE_IMAGES", "prune_images": {"excluded_images": [excluded]}});
        assert_eq!(support::agent_api::post(&url, &call).await.0, 200);
        let listed = images.clone().list(allot::ListImagesRequest {}).await;
        listed.unwrap().into_inner().images.len()
    };
    let task = contained(shell("t", "sleep 1000"), from(&image));
    c.master.launch(vec![task]).await;
    c.master.running("t").await;
    assert_eq!(left_after_pruning("other").await, 1);
    c.master.kill("t", None).await;
    c.master.end("t").await;
    // The container releases its image after its root is removed.
    let roots = c.work_dir().join("roots");
    until("its root is gone", || {
        fs::read_dir(&roots).unwrap().count() == 0
    })
    .await;
    assert_eq!(left_after_pruning(&image).await, 1);
    let pruned = async { while left_after_pruning("other").await > 0 {} };
    tokio::time::timeout(Duration::from_secs(60), pruned)
        .await
        .unwrap();
    c.agent.stop().await;
}
