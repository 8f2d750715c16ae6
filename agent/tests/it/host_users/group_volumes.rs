//! The shared volumes of groups in real containers, with and without a user namespace.

use std::path::PathBuf;

use allotment_proto::allot::SharedVolumes;
use allotment_proto::allot::shared_volume::Source;

use super::*;
use crate::shared_volumes::{answer, empty, executor, files, group, mounting, replace, volumes};
use crate::support::{AGENT, FRAMEWORK, framework_id};

/// An image whose user is 999.
async fn db_image() -> String {
    let mut image = LocalImageBuilder::default();
    for program in "sh cat id ls sleep touch chown chmod mkdir stat ln readlink".split(' ') {
        let path = format!("/bin/{program}");
        image.program(Path::new(&path), &path).unwrap();
    }
    let passwd = b"root:x:0:0::/:/bin/sh\ndb:x:999:999::/:/bin/sh\n";
    image.file("/etc/passwd", 0o644, passwd).unwrap();
    image.file("/etc/motd", 0o644, b"image\n").unwrap();
    let process = ImageProcess {
        user: "db".to_owned(),
        ..ImageProcess::default()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/db:1", listener.local_addr().unwrap());
    tokio::spawn(image.finish(&process).unwrap().serve(listener));
    name
}

fn sandbox(work_dir: &Path, pod: &str, task: &str) -> PathBuf {
    let executors = format!("slaves/{AGENT}/frameworks/{FRAMEWORK}/executors");
    work_dir.join(format!("{executors}/{pod}/runs/latest/tasks/{task}"))
}

/// The output of a task that must succeed.
async fn printed(master: &mut AgentTestMaster, work_dir: &Path, pod: &str, task: &str) -> String {
    let end = master.end(task).await;
    let read = |name| fs::read_to_string(sandbox(work_dir, pod, task).join(name));
    let logs = (read("stdout"), read("stderr"));
    assert_eq!(end.state(), TaskState::TaskFinished, "{end:?} {logs:?}");
    logs.0.unwrap()
}

async fn is_removed(work_dir: &Path) {
    let groups = work_dir.join("groups");
    until("the shared volumes are removed", || {
        fs::read_dir(&groups).unwrap().next().is_none()
    })
    .await;
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(groups.to_str().unwrap()), "{mounts}");
}

fn wait_for(path: &str) -> String {
    format!("until test -e {path}; do sleep 0.02; done")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn tasks_of_different_users_share_nested_volumes_and_ipc() {
    needs_root();
    let (image, mut c) = (db_image().await, cluster(TestIsolation::Isolated).await);
    let work_dir = c.work_dir();
    let conf = [("a.conf", "a\n", 0o644), ("deep/run", "echo run", 0o755)];
    let shared = SharedVolumes {
        fs_group: Some(2000),
        share_ipc: Some(true),
        ..volumes(vec![
            ("work", empty(None)),
            ("small", empty(Some(4096))),
            ("conf", Source::Files(files(&conf))),
            ("key", Source::Files(files(&[("token", "secret\n", 0o400)]))),
        ])
    };
    let first = format!(
        "set -e; id -u; id -G; stat -c '%u:%g %a' /work /app /app/logs; stat -Lc '%u:%g %a' /app/conf/key/token
         cat /app/conf/a.conf /app/conf/key/token /app/conf/one /etc/motd; /app/conf/deep/run; ls /deep
         touch /app/conf/new || echo read-only; cat /bin/sh > /tmp/big || echo full
         readlink /proc/self/ns/ipc > /dev/shm/ipc; echo log > /app/logs/out; touch $MESOS_SANDBOX/own
         touch /work/written; {}",
        wait_for("/work/read")
    );
    let mounts = [
        "key:/app/conf/key",
        "key/token:/app/conf/one",
        "work/app/logs:/app/logs",
        "conf:/app/conf",
        "work/app-dir:/app",
        "conf/a.conf:/etc/motd",
        "conf/deep:/deep",
        "work:/work",
        "small:/tmp",
    ];
    let second = format!(
        "set -e; {}; id -u; id -g; stat -c %u:%g /work/app/logs/out; cat /work/app/logs/out
         test $(cat /dev/shm/ipc) = $(readlink /proc/self/ns/ipc); touch /ro/x || echo read-only
         touch /work/read",
        wait_for("/work/written")
    );
    let locked = [
        ("user", "1001:1001"),
        ("read-only", "true"),
        ("cap-drop", "ALL"),
    ];
    for user in ["root", A] {
        let (one, two) = (format!("{user}-1"), format!("{user}-2"));
        let tasks = vec![
            mounting(
                &mounts,
                in_image(&image, &locked, of(user, shell(&one, &first))),
            ),
            mounting(
                &["work:/work", "work:/ro:ro"],
                in_image(&image, &[("user", ":7")], of(user, shell(&two, &second))),
            ),
        ];
        let pod = executor(user, shared.clone());
        c.master.send(group(framework_id(), &pod, tasks)).await;
        assert_eq!(
            printed(&mut c.master, &work_dir, user, &one).await,
            "1001\n1001 2000\n0:2000 2777\n0:2000 2777\n0:2000 2777\n0:2000 440\n\
             a\nsecret\nsecret\na\nrun\nrun\nread-only\nfull\n"
        );
        assert_eq!(
            printed(&mut c.master, &work_dir, user, &two).await,
            "999\n7\n1001:2000\nlog\nread-only\n"
        );
        is_removed(&work_dir).await;
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn persistent_data_keeps_its_owners_and_no_link_leads_out_of_it() {
    needs_root();
    let (image, mut c) = (db_image().await, cluster(TestIsolation::Isolated).await);
    let (work_dir, outside) = (c.work_dir(), c.directory.path().join("outside"));
    fs::create_dir(&outside).unwrap();
    let kept = volume(&c.master, "cpus:64; mem:16384").await;
    let link = format!("ln -s {} /data/out; ln -s db /data/in", outside.display());
    let stat = "stat -c '%u:%g %a' /data/db /data/db/rows";
    let given = "999:5 2770\n999:5 664\n";
    let steps = [
        (A, "1001", None, "data", link.as_str(), Ok("")),
        (
            A,
            "0",
            None,
            "data",
            "mkdir -m 700 /data/db; chown 999:999 /data/db",
            Ok(""),
        ),
        (
            A,
            "999",
            None,
            "data/in",
            "umask 022; echo 1 > /data/rows",
            Ok(""),
        ),
        (
            "root",
            "999",
            None,
            "data",
            stat,
            Ok("999:999 700\n999:999 644\n"),
        ),
        (A, "1001", Some(5), "data", stat, Ok(given)),
        (A, "999", Some(5), "data", "chmod 00700 /data/db", Ok("")),
        (
            A,
            "999",
            Some(5),
            "data",
            stat,
            Ok("999:5 700\n999:5 664\n"),
        ),
        (
            A,
            "100000",
            None,
            "data",
            "id -u; touch /data/x",
            Ok("100000\n"),
        ),
        (
            "root",
            "0",
            Some(6),
            "data/out/new",
            "true",
            Err("leads out of the volume"),
        ),
    ];
    for (n, (host_user, user, fs_group, from, line, expected)) in steps.into_iter().enumerate() {
        let id = format!("step-{n}");
        let shared = SharedVolumes {
            fs_group,
            ..volumes(vec![("data", Source::Persistent("data".to_owned()))])
        };
        let mut pod = executor(&id, shared);
        pod.resources.clone_from(&kept);
        let task = of(host_user, shell(&id, &format!("set -e; {line}")));
        let task = in_image(&image, &[("user", user)], task);
        let tasks = vec![mounting(&[&format!("{from}:/data")], task)];
        c.master.send(group(framework_id(), &pod, tasks)).await;
        match expected {
            Ok(out) => assert_eq!(
                printed(&mut c.master, &work_dir, &id, &id).await,
                out,
                "{id}"
            ),
            Err(why) => {
                let end = c.master.end(&id).await;
                assert!(end.message().contains(why), "{end:?}");
            }
        }
        c.master.of_executors().await;
    }
    assert_eq!(fs::metadata(&outside).unwrap().gid(), 0);
    assert!(!outside.join("new").exists());
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn two_groups_use_one_shared_persistent_volume_at_once() {
    needs_root();
    let (image, mut c) = (db_image().await, cluster(TestIsolation::Isolated).await);
    let [kept, _] = shared::shared_volume(&c).await;
    for (id, other) in [("1001", "1002"), ("1002", "1001")] {
        let data = Source::Persistent("data".to_owned());
        let mut pod = executor(id, volumes(vec![("data", data)]));
        pod.resources.clone_from(&kept);
        let theirs = format!("/data/{other}");
        let line = format!(
            "touch /data/{id}; {}; stat -c %u {theirs}",
            wait_for(&theirs)
        );
        let task = in_image(&image, &[("user", id)], of(A, shell(id, &line)));
        let tasks = vec![mounting(&["data:/data"], task)];
        c.master.send(group(framework_id(), &pod, tasks)).await;
    }
    let work_dir = c.work_dir();
    for (id, other) in [("1001", "1002\n"), ("1002", "1001\n")] {
        assert_eq!(printed(&mut c.master, &work_dir, id, id).await, other);
    }
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn files_are_replaced_after_an_agent_restart_and_removed_after_a_crash() {
    needs_root();
    let (image, mut c) = (
        db_image().await,
        AgentSubprocess::start(TestIsolation::Isolated).await,
    );
    let work_dir = c.work_dir();
    let old = files(&[("a", "old\n", 0o644), ("gone/b", "b\n", 0o644)]);
    let large = "x".repeat(2 << 20);
    let pod = executor(
        "pod",
        volumes(vec![
            ("conf", Source::Files(old)),
            ("late", Source::Files(files(&[("a", "old\n", 0o644)]))),
            ("memory", empty(Some(1 << 20))),
        ]),
    );
    let task = |id, line: &str, mounts: &[&str]| {
        mounting(mounts, in_image(&image, &[], of(A, shell(id, line))))
    };
    let line = format!(
        "{}; ls /conf; cat /conf/a /pinned/b; stat -Lc %u /conf/a",
        wait_for("/memory/go")
    );
    let tasks = vec![
        task(
            "reads",
            &line,
            &["conf:/conf", "conf/gone:/pinned", "memory:/memory"],
        ),
        task(
            "stays",
            "echo kept > /memory/note; exec sleep 120",
            &["memory:/memory"],
        ),
    ];
    c.master.send(group(framework_id(), &pod, tasks)).await;
    c.master.running("stays").await;
    c.dies();
    c.returns().await;
    for (volume, second, is_accepted) in [
        ("conf", large.as_str(), true),
        ("late", "", true),
        ("late", large.as_str(), false),
    ] {
        let new = files(&[("a", "new\n", 0o644), ("c", second, 0o644)]);
        c.master
            .send(replace(framework_id(), "pod", volume, new))
            .await;
        let answer = answer(c.master.of_executors().await);
        assert_eq!(answer.error.is_none(), is_accepted, "{answer:?}");
    }
    let line = format!(
        "{}; cat /memory/note /late/a; stat -Lc %u /late/a; touch /memory/go",
        wait_for("/memory/note")
    );
    let mounts = ["late:/late", "memory:/memory"];
    let strange = of(B, task("strange", "true", &mounts));
    for task in [strange, task("later", &line, &mounts)] {
        c.master.send(group(framework_id(), &pod, vec![task])).await;
    }
    let refused = c.master.end("strange").await;
    assert!(
        refused.message().contains("same `host_user`"),
        "{refused:?}"
    );
    let later = printed(&mut c.master, &work_dir, "pod", "later").await;
    assert_eq!(later, "kept\nnew\n0\n");
    let reads = printed(&mut c.master, &work_dir, "pod", "reads").await;
    assert_eq!(reads, "a\nc\nnew\nb\n0\n");
    c.dies();
    fs::create_dir_all(work_dir.join("groups/of-an-ended-executor/empty/v")).unwrap();
    c.returns().await;
    c.master
        .kill("stays", Some(std::time::Duration::ZERO))
        .await;
    is_removed(&work_dir).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root or user namespaces"]
async fn volumes_outlast_a_restart_of_their_only_task() {
    let image = db_image().await;
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        config.isolation = allotment_agent::AgentConfig::default().isolation;
    })
    .await;
    let conf = Source::Files(files(&[("dir/a", "a\n", 0o644)]));
    let shared = SharedVolumes {
        fs_group: Some(2000),
        share_ipc: Some(true),
        ..volumes(vec![("work", empty(None)), ("conf", conf)])
    };
    let line = "cat /conf/dir/a /work/pinned/a >> /work/log
                test -e /work/ran || { touch /work/ran; exit 1; }; cat /work/log";
    let mounts = ["conf:/conf", "conf/dir:/work/pinned", "work/sub:/work"];
    let mut task = mounting(&mounts, in_image(&image, &[], of(A, shell("t", line))));
    let lifecycle = task
        .container
        .as_mut()
        .unwrap()
        .lifecycle
        .insert(Box::default());
    lifecycle.set_restart(allot::lifecycle::Restart::OnFailure);
    let (pod, work_dir) = (executor("pod", shared), c.work_dir());
    c.master.send(group(framework_id(), &pod, vec![task])).await;
    let out = printed(&mut c.master, &work_dir, "pod", "t").await;
    assert_eq!(out, "a\na\na\na\n");
    is_removed(&work_dir).await;
    c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_task_in_its_executors_network_has_its_own_names_and_sysctls() {
    needs_root();
    let (image, mut c) = (db_image().await, cluster(TestIsolation::Isolated).await);
    let mut pod = executor("pod", volumes(vec![("work", empty(None))]));
    let container = pod.container.as_mut().unwrap();
    container.hostname = Some("pod".to_owned());
    container.network_infos = vec![mesos::NetworkInfo::default()];
    let options = [
        ("hostname", "web-0"),
        ("domainname", "web.svc.zone"),
        ("add-host", "other:127.0.0.9"),
        ("dns-search", "svc.zone"),
        ("dns-option", "ndots:5"),
        ("sysctl", "net.core.somaxconn=777"),
    ];
    let line = "cd /proc/sys/net; cat /etc/hosts /etc/resolv.conf core/somaxconn \
                ipv4/ip_unprivileged_port_start; echo $MESOS_CONTAINER_IP";
    let tasks = vec![
        in_image(&image, &options, of(A, shell("named", line))),
        mounting(
            &["work:work"],
            shell("plain", "hostname > work/f; cat work/f"),
        ),
    ];
    c.master.send(group(framework_id(), &pod, tasks)).await;
    let work_dir = c.work_dir();
    let out = printed(&mut c.master, &work_dir, "pod", "named").await;
    let address = out.lines().last().unwrap();
    for part in [
        &format!("{address}\tweb-0.web.svc.zone web-0\n127.0.0.9\tother\n"),
        "\nsearch svc.zone",
        "\noptions ndots:5\n777\n0\n",
    ] {
        assert!(out.contains(part), "{part:?} in {out}");
    }
    assert_eq!(
        printed(&mut c.master, &work_dir, "pod", "plain").await,
        "pod\n"
    );
    c.agent.stop().await;
}
