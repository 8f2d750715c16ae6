//! Tasks of different host users: what each can reach on the host, with and without an image.

mod devices;
mod docker;
mod external;
mod group_volumes;
mod path_images;
mod shared;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::Path;

use allotment_images::ImageProcess;
use allotment_images::local_image::LocalImageBuilder;
use allotment_proto::convert::resources_to_wire;
use allotment_proto::internal::allot;
use allotment_proto::internal::allot::master_message::Message as MasterMessageKind;
use allotment_proto::mesos::container_info::DockerInfo;
use allotment_proto::mesos::{self, Parameter, TaskInfo, TaskState, TaskStatus, check_info};
use allotment_security::accounts::dynamic_id;
use allotment_types::{Resources, Role};
use tokio::net::TcpListener;

use crate::support::subprocess::AgentSubprocess;
use crate::support::{
    AgentTestCluster, AgentTestMaster, TestIsolation, needs_programs, needs_root, shell, until,
};

const A: &str = "allot-team-a";
const B: &str = "allot-team-b";

fn uid(team: &str) -> u32 {
    dynamic_id(team).unwrap()
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn owner(path: &Path) -> u32 {
    fs::metadata(path).unwrap().uid()
}

/// Serves an image whose user is root, and returns its name.
async fn image() -> String {
    let mut image = LocalImageBuilder::default();
    let programs = "sh cat id ls sleep touch chown chmod mkdir stat setpriv readlink";
    for program in programs.split(' ') {
        let path = format!("/bin/{program}");
        image.program(Path::new(&path), &path).unwrap();
    }
    for (path, mode, text) in [
        (
            "/etc/passwd",
            0o644,
            "root:x:0:0::/:/bin/sh\ndb:x:999:999::/:/bin/sh\n",
        ),
        ("/etc/group", 0o644, "root:x:0:\ndb:x:999:\n"),
        ("/etc/shadow", 0o600, "shadow\n"),
    ] {
        image.file(path, mode, text.as_bytes()).unwrap();
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/users:1", listener.local_addr().unwrap());
    tokio::spawn(
        image
            .finish(&ImageProcess::default())
            .unwrap()
            .serve(listener),
    );
    name
}

fn of(host_user: &str, mut task: TaskInfo) -> TaskInfo {
    task.command.as_mut().unwrap().host_user = Some(host_user.to_owned());
    task
}

fn in_image(image: &str, parameters: &[(&str, &str)], mut task: TaskInfo) -> TaskInfo {
    let parameters = parameters.iter().map(|(key, value)| Parameter {
        key: (*key).to_owned(),
        value: (*value).to_owned(),
    });
    task.container = Some(Box::new(mesos::ContainerInfo {
        r#type: mesos::container_info::Type::Docker.into(),
        docker: Some(DockerInfo {
            image: image.to_owned(),
            parameters: parameters.collect(),
            ..Default::default()
        }),
        ..Default::default()
    }));
    task
}

fn fetching(path: &Path, mut task: TaskInfo) -> TaskInfo {
    task.command
        .as_mut()
        .unwrap()
        .uris
        .push(mesos::command_info::Uri {
            value: path.display().to_string(),
            cache: Some(true),
            ..Default::default()
        });
    task
}

/// An agent whose directory, which tasks may mount from, every user can enter.
async fn cluster(mode: TestIsolation) -> AgentTestCluster {
    AgentTestCluster::with(mode, |config| {
        let directory = config.work_dir.parent().unwrap();
        chmod(directory, 0o755);
        config.isolators.host_path_volumes = vec![directory.display().to_string()];
        config.isolators.bounding_capabilities = "default,NET_ADMIN".parse().unwrap();
    })
    .await
}

async fn end(master: &mut AgentTestMaster, task: TaskInfo) -> TaskStatus {
    let id = task.task_id.value.clone();
    master.launch(vec![task]).await;
    master.end(&id).await
}

/// The output of a task that must succeed.
async fn output(c: &mut AgentTestCluster, task: TaskInfo) -> String {
    let end = end(&mut c.master, task).await;
    let id = &end.task_id.value;
    let errors = fs::read_to_string(c.sandbox(id).join("stderr"));
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?} {errors:?}");
    c.stdout(id)
}

/// Creates a persistent volume, which tasks find at `data` in their sandbox.
async fn volume(master: &AgentTestMaster, total: &str) -> Vec<mesos::Resource> {
    let disk: Resources = "disk:64".parse().unwrap();
    let volume = disk
        .reserved(&Role::parse("web").unwrap(), None)
        .as_volume("kept", "data", None);
    let rest: Resources = format!("{total}; disk:960; ports:[31000-31999]")
        .parse()
        .unwrap();
    let total = resources_to_wire(&rest.plus(&volume), None);
    master
        .send(MasterMessageKind::ApplyResources(allot::ApplyResources {
            total,
        }))
        .await;
    resources_to_wire(&volume, Some("web"))
}

fn with(volume: &[mesos::Resource], mut task: TaskInfo) -> TaskInfo {
    task.resources.extend_from_slice(volume);
    task
}

const AS_DB: &str = "setpriv --reuid 999 --regid 999 --clear-groups";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_root_image_works_as_usual_for_an_ordinary_user() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let line = format!(
        "set -e; id; cat /etc/shadow; echo more >> /etc/shadow; echo >> /etc/hosts; touch /new here
         stat -c %u / /bin/sh /work /dev/shm /scratch; echo log >> /dev/stdout
         cd $MESOS_SANDBOX; mkdir db; chown db:db db; touch mine
         {AS_DB} sh -c 'touch db/file; cat /etc/shadow || echo denied'"
    );
    let options = [("workdir", "/work"), ("tmpfs", "/scratch:uid=999")];
    let mut others = Vec::new();
    for team in [A, B] {
        let out = output(
            &mut c,
            in_image(&image, &options, of(team, shell(team, &line))),
        )
        .await;
        assert_eq!(
            out,
            "uid=0(root) gid=0(root) groups=0(root)\nshadow\n0\n0\n0\n0\n999\nlog\ndenied\n"
        );
        for file in ["mine", "stdout", "."] {
            assert_eq!(owner(&c.sandbox(team).join(file)), uid(team));
        }
        others.push(owner(&c.sandbox(team).join("db/file")));
    }
    assert!(
        others[0] != others[1] && others.iter().all(|uid| *uid >= 1 << 31),
        "{others:?}"
    );
    let line = "id -un; touch $MESOS_SANDBOX/mine; cat /etc/shadow || echo denied";
    let as_db = in_image(&image, &[("user", "db")], of(A, shell("db", line)));
    assert_eq!(output(&mut c, as_db).await, "db\ndenied\n");
    assert_eq!(owner(&c.sandbox("db").join("mine")), uid(A));
    // A user that only the image knows, and no host user.
    let mut named = in_image(&image, &[], shell("named", line));
    named.command.as_mut().unwrap().user = Some("db".to_owned());
    assert_eq!(output(&mut c, named).await, "db\ndenied\n");
    let file = c.sandbox("named").join("mine");
    assert_eq!(owner(&file), uid("allot-team-_db"));
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn only_a_privileged_container_of_root_changes_kernel_settings() {
    needs_root();
    let image = image().await;
    // The host's setting is only opened. The one that is changed belongs to the IPC namespace.
    let line = "(: >> /proc/sys/vm/max_map_count) && echo 9000 > /proc/sys/kernel/msgmax && \
                cat /proc/sys/kernel/msgmax || echo denied";
    let privileged = [("privileged", "true")];
    for (allowed, user, options, expected) in [
        ("default,SYS_ADMIN", "root", privileged, "9000\n"),
        (
            "default,SYS_ADMIN",
            "root",
            [("cap-add", "ALL")],
            "denied\n",
        ),
        ("default,SYS_ADMIN", A, privileged, "denied\n"),
        ("default,NET_ADMIN", "root", privileged, "denied\n"),
    ] {
        let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
            chmod(config.work_dir.parent().unwrap(), 0o755);
            config.isolators.bounding_capabilities = allowed.parse().unwrap();
        })
        .await;
        let task = in_image(&image, &options, of(user, shell("t", line)));
        assert_eq!(output(&mut c, task).await, expected, "{allowed} {user}");
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn host_files_are_accessed_as_the_host_user() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let shared = c.directory.path().join("shared");
    fs::create_dir_all(shared.join("closed/open")).unwrap();
    chmod(&shared.join("closed"), 0o700);
    for (name, uid) in [("roots", 0), ("mine", uid(A))] {
        fs::write(shared.join(name), name).unwrap();
        chown(shared.join(name), Some(uid), Some(uid)).unwrap();
        chmod(&shared.join(name), 0o660);
    }
    let mount = |from: &str, to: &str| format!("{}/{from}:{to}", shared.display());
    let whole = mount("", "/in");
    let line = "cat /in/mine; for try in 'cat /in/roots' 'touch /in/new' 'chown 0 /in/roots'; do \
                $try >&2 || echo ' denied'; done";
    let privileged = [("volume", whole.as_str()), ("privileged", "true")];
    let task = |id, user| in_image(&image, &privileged, of(user, shell(id, line)));
    assert_eq!(
        output(&mut c, task("a", A)).await,
        "mine denied\n denied\n denied\n"
    );
    assert_eq!(output(&mut c, task("root", "root")).await, "mine");

    let plain = |id, user, options: &[(&str, &str)]| {
        in_image(
            &image,
            options,
            of(user, shell(id, "cat $MESOS_SANDBOX/mine")),
        )
    };
    let mine = shared.join("mine");
    assert_eq!(
        output(&mut c, fetching(&mine, plain("fetch", A, &[]))).await,
        "mine"
    );
    let (below, inside) = (mount("closed/open", "/x"), mount("mine", "/in/made/here"));
    let agents_file = format!("/proc/self/root{}", mine.display());
    let (covers, as_output) = (
        mount("", "/mnt/mesos/sandbox"),
        mount("roots", "/mnt/mesos/sandbox/stdout"),
    );
    let as_input = mount("roots", "/mnt/mesos/sandbox/input");
    let mut reads = plain("input", A, &[("volume", &as_input)]);
    reads.container.as_mut().unwrap().stdin = Some("input".to_owned());
    for (task, why) in [
        (reads, "Permission denied"),
        (plain("output", A, &[("volume", &as_output)]), "cannot open"),
        (
            plain("covers", A, &[("volume", &covers)]),
            "covers the sandbox",
        ),
        (
            plain(
                "workdir",
                A,
                &[("volume", &whole), ("workdir", "/in/closed/open")],
            ),
            "working directory",
        ),
        (
            fetching(&shared.join("roots"), plain("roots", A, &[])),
            "Permission denied",
        ),
        (
            fetching(&mine, plain("cached", B, &[])),
            "Permission denied",
        ),
        (
            fetching(Path::new(&agents_file), plain("proc", A, &[])),
            "/proc",
        ),
        (plain("below", A, &[("volume", &below)]), "no permission"),
        (
            plain("point", A, &[("volume", &whole), ("volume", &inside)]),
            "Permission denied",
        ),
        (
            plain("net", A, &[("cap-add", "NET_ADMIN")]),
            "host user to root",
        ),
        (plain("unknown", "no such account", &[]), "host_user"),
    ] {
        let end = end(&mut c.master, task).await;
        assert!(
            end.state() == TaskState::TaskFailed && end.message().contains(why),
            "{end:?}"
        );
    }
    assert!(!shared.join("made").exists());
    assert_eq!(owner(&shared.join("roots")), 0);
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_check_enters_the_user_namespace_after_an_agent_restart() {
    needs_root();
    let (image, mut c) = (
        image().await,
        AgentSubprocess::start(TestIsolation::Isolated).await,
    );
    let line = "readlink /proc/self/ns/user > /namespace; exec sleep 120";
    let mut task = in_image(&image, &[], of(A, shell("t", line)));
    let check = "cd $MESOS_SANDBOX; test -e go && test $(readlink /proc/self/ns/user) = $(cat /namespace) && echo > /dev/stdout && id -u > checked";
    task.check = Some(Box::new(mesos::CheckInfo {
        r#type: Some(check_info::Type::Command.into()),
        command: Some(check_info::Command {
            command: shell("", check).command.unwrap(),
        }),
        delay_seconds: Some(0.0),
        interval_seconds: Some(0.1),
        ..Default::default()
    }));
    c.master.launch(vec![task]).await;
    c.master.running("t").await;
    c.dies();
    c.returns().await;
    let checked = c.sandbox("t").join("checked");
    fs::write(c.sandbox("t").join("go"), "").unwrap();
    until("the check passes", || {
        fs::read(&checked).is_ok_and(|id| id == b"0\n")
    })
    .await;
    assert_eq!(owner(&checked), uid(A));
    c.master.kill("t", None).await;
    c.master.end("t").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_persistent_volume_follows_its_tasks_host_user() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let volume = volume(&c.master, "cpus:64; mem:16384").await;
    let task = |id, user, line: &str| {
        let line = format!("set -e; cd $MESOS_SANDBOX/data; {line}");
        with(&volume, in_image(&image, &[], of(user, shell(id, &line))))
    };
    // As older versions ran every image.
    let create = "mkdir db; echo rows > db/table; chown -R db:db db; chmod 700 db; touch log";
    output(&mut c, task("old", "root", create)).await;
    let on_host = c.work_dir().join("volumes/roles/web/kept");
    let outside = c.directory.path().join("outside");
    fs::write(&outside, "").unwrap();
    symlink(&outside, on_host.join("link")).unwrap();
    let read = format!("echo >> log; stat -c %u:%g log db; {AS_DB} cat db/table");
    for (id, user, uid) in [("a", A, uid(A)), ("b", B, uid(B)), ("root", "root", 0)] {
        assert_eq!(
            output(&mut c, task(id, user, &read)).await,
            "0:0\n999:999\nrows\n"
        );
        assert_eq!((owner(&on_host.join("log")), owner(&outside)), (uid, 0));
    }
    c.agent.stop().await;
}

/// A shell line that prints which of these paths it can read.
fn readable(paths: &[&Path]) -> String {
    let paths: Vec<String> = paths
        .iter()
        .map(|path| path.display().to_string())
        .collect();
    format!(
        "for path in {}; do test -r $path && echo $path; done; true",
        paths.join(" ")
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_reads_nothing_of_another_user_in_the_work_directory() {
    needs_root();
    let image = image().await;
    for mode in [TestIsolation::Isolated, TestIsolation::Plain] {
        let mut c = cluster(mode).await;
        let volume = volume(&c.master, "cpus:64; mem:16384").await;
        let line =
            "set -e; cd /; cd $MESOS_SANDBOX; echo x > file; echo x > data/file; chmod 777 .";
        output(&mut c, with(&volume, of(B, shell("plain", line)))).await;
        let mut sandboxes = vec![c.sandbox("plain").canonicalize().unwrap().join("file")];
        if mode == TestIsolation::Isolated {
            output(
                &mut c,
                with(&volume, in_image(&image, &[], of(B, shell("image", line)))),
            )
            .await;
            sandboxes.push(c.sandbox("image").canonicalize().unwrap().join("file"));
        }
        let private =
            "images/layers meta fetch roots accounts slaves agent.lock volumes/roles/web/kept/file";
        let private = private.split(' ').map(|path| c.work_dir().join(path));
        let private: Vec<_> = private.chain(sandboxes).collect();
        assert!(private.iter().all(|path| path.exists()), "{private:?}");
        let line = readable(&private.iter().map(AsRef::as_ref).collect::<Vec<_>>());
        // Reusing the other user's task id gives no access to its earlier runs either.
        for id in ["other", "plain"] {
            assert_eq!(
                output(&mut c, of(A, shell(id, &line))).await,
                "",
                "{mode:?} {id}"
            );
        }
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_old_work_directory_becomes_private_while_its_tasks_run() {
    needs_root();
    // Without mounts, volumes are linked as in older versions.
    let mut c = AgentSubprocess::start(TestIsolation::Plain).await;
    chmod(c.directory.path(), 0o755);
    let volume = volume(&c.master, "cpus:1000; mem:200000").await;
    let line = "echo x > data/file; touch ready; until test -e go; do sleep 0.02; done; cat $MESOS_SANDBOX/data/file";
    c.master
        .launch(vec![with(&volume, of(B, shell("old", line)))])
        .await;
    c.master.running("old").await;
    let sandbox = c.sandbox("old").canonicalize().unwrap();
    until("the task has written", || sandbox.join("ready").exists()).await;
    c.dies();
    let (kept, layers) = (
        c.work_dir().join("volumes/roles/web/kept"),
        c.work_dir().join("images/layers"),
    );
    for directory in [&sandbox, &kept, &layers] {
        for above in directory
            .ancestors()
            .take_while(|above| *above != c.directory.path())
        {
            let _ = rustix::fs::removexattr(above, "system.posix_acl_access");
            chmod(above, 0o755);
        }
    }
    fs::remove_dir_all(c.work_dir().join("meta/volumes")).unwrap();
    c.returns().await;
    let line = readable(&[&sandbox.join("ready"), &kept.join("file"), &layers]);
    let other = end(&mut c.master, of(A, shell("other", &line))).await;
    assert_eq!(other.state(), TaskState::TaskFinished, "{other:?}");
    assert_eq!(
        fs::read_to_string(c.sandbox("other").join("stdout")).unwrap(),
        ""
    );
    fs::write(sandbox.join("go"), "").unwrap();
    assert_eq!(c.master.end("old").await.state(), TaskState::TaskFinished);
    assert_eq!(fs::read_to_string(sandbox.join("stdout")).unwrap(), "x\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_whose_output_was_not_written_does_not_succeed() {
    needs_root();
    let mut c = cluster(TestIsolation::Isolated).await;
    // The limit makes the init's writes fail, as a full disk does.
    let line = "while [ ! -e go ]; do sleep 0.01; done; seq 10000";
    c.master.launch(vec![shell("t", line)]).await;
    let running = c.master.running("t").await.container_status.unwrap();
    let mut limit = std::process::Command::new("prlimit");
    limit.arg(format!("--pid={}", running.executor_pid.unwrap()));
    assert!(limit.arg("--fsize=20000").status().unwrap().success());
    fs::write(c.sandbox("t").join("go"), "").unwrap();
    let end = c.master.end("t").await;
    assert_eq!(end.state(), TaskState::TaskFailed, "{end:?}");
    assert!(end.message().contains("could not be written"), "{end:?}");
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_dynamic_account_knows_its_name() {
    needs_root();
    let mut c = cluster(TestIsolation::Isolated).await;
    let line = "id -u; id -un; id -Gn; id -un 0; touch $HOME/file";
    // The second task of an account may reuse the first one's init.
    for (id, team) in [("a1", A), ("a2", A), ("b", B)] {
        let out = output(&mut c, of(team, shell(id, line))).await;
        assert_eq!(out, format!("{}\n{team}\n{team}\nroot\n", uid(team)));
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_hosts_terminals_and_kernel_files_are_hidden() {
    needs_root();
    let (image, mut c) = (image().await, cluster(TestIsolation::Isolated).await);
    let _hosts = fs::File::open("/dev/ptmx").unwrap();
    let terminals = "ls /dev/pts; exec 3<>/dev/ptmx; ls /dev/pts";
    assert_eq!(
        output(&mut c, shell("plain", terminals)).await,
        "ptmx\n0\nptmx\n"
    );
    let line = format!(
        "{terminals}; ls -A /sys/firmware; cat /proc/keys /proc/timer_list /proc/interrupts
         test -w /proc/sys/kernel/core_pattern || echo read-only"
    );
    for user in ["root", A] {
        let out = output(&mut c, in_image(&image, &[], of(user, shell(user, &line)))).await;
        assert_eq!(out, "ptmx\n0\nptmx\nread-only\n", "{user}");
    }
    c.agent.stop().await;
}
