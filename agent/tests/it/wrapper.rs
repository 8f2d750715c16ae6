//! `CommandInfo.wrapper`: the agent's own program in front of a task's command.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use allotment_images::ImageProcess;
use allotment_images::local_image::LocalImageBuilder;
use allotment_proto::mesos::container_info::{DockerInfo, Type};
use allotment_proto::mesos::{self, TaskInfo, TaskState};
use nix::sys::signal::{Signal, kill};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::Pid;
use tokio::net::TcpListener;

use crate::support::{
    self, AGENT, AgentTestCluster, AgentTestMaster, FRAMEWORK, TestIsolation, contained, modes,
    program, shell,
};

const NOBODY: u32 = 65534;
/// The listing itself has descriptor 3.
const REPORT: &str = "echo $(id -u) $LD_LIBRARY_PATH $LD_PRELOAD $(ls /proc/self/fd); \
                      env | grep ALLOT_WRAPPED; pwd";

fn wrapped(mut task: TaskInfo) -> TaskInfo {
    task.command.as_mut().unwrap().wrapper = vec!["run".to_owned()];
    task
}

/// An image without glibc, whose variables point the loader at broken libraries.
async fn image() -> String {
    let mut image = LocalImageBuilder::default();
    let busybox = fs::read("/bin/busybox").unwrap();
    image.file("/bin/busybox", 0o755, &busybox).unwrap();
    image.file("/lib/libc.so.6", 0o755, b"broken").unwrap();
    let env = [
        ("LD_LIBRARY_PATH", "/lib"),
        ("LD_PRELOAD", "/lib/libc.so.6"),
    ];
    let process = ImageProcess {
        entrypoint: ["busybox", "sh", "-c"].map(str::to_owned).into(),
        cmd: vec![REPORT.to_owned()],
        env: env
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
        working_dir: "/lib".to_owned(),
        ..ImageProcess::default()
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name = format!("{}/busybox:1", listener.local_addr().unwrap());
    tokio::spawn(image.finish(&process).unwrap().serve(listener));
    name
}

fn of_image(id: &str, image: &str, arguments: &[&str]) -> TaskInfo {
    let command = mesos::CommandInfo {
        shell: Some(false),
        arguments: arguments.iter().map(|&word| word.to_owned()).collect(),
        ..Default::default()
    };
    let mut task = wrapped(support::task(id, command));
    task.container = Some(Box::new(mesos::ContainerInfo {
        r#type: Type::Docker.into(),
        docker: Some(DockerInfo {
            image: image.to_owned(),
            ..Default::default()
        }),
        ..Default::default()
    }));
    task
}

async fn stdout(master: &mut AgentTestMaster, work_dir: &Path, task: TaskInfo) -> String {
    let id = task.task_id.value.clone();
    master.launch(vec![task]).await;
    let end = master.end(&id).await;
    let sandbox = format!("slaves/{AGENT}/frameworks/{FRAMEWORK}/executors/{id}/runs/latest");
    let read = |name| fs::read_to_string(work_dir.join(&sandbox).join(name));
    assert_eq!(
        end.state(),
        TaskState::TaskFinished,
        "{end:?} {:?}",
        read("stderr")
    );
    read("stdout").unwrap()
}

/// Runs a task in the image, and returns the files that its wrapper has mapped, and whether each is
/// on a read-only mount.
async fn mapped_files(master: &mut AgentTestMaster, image: &str) -> Vec<(PathBuf, bool)> {
    let line = format!("sleep 60 # {}", uuid::Uuid::new_v4());
    master
        .launch(vec![of_image("mapped", image, &[&line])])
        .await;
    master.running("mapped").await;
    let mut files = Vec::new();
    support::until("the wrapper has started the command", || {
        let processes = fs::read_dir("/proc")
            .unwrap()
            .flatten()
            .map(|entry| entry.path());
        let read = |path: &PathBuf, name| fs::read_to_string(path.join(name)).unwrap_or_default();
        let mut wrappers = processes.filter(|path| read(path, "comm") == "allot\n");
        let Some(wrapper) = wrappers.find(|path| read(path, "cmdline").contains(&line)) else {
            return false;
        };
        for entry in fs::read_dir(wrapper.join("map_files")).unwrap().flatten() {
            let flags = statvfs(&entry.path()).unwrap().flags();
            files.push((entry.path(), flags.contains(FsFlags::ST_RDONLY)));
        }
        true
    })
    .await;
    files
}

async fn stop(master: &mut AgentTestMaster, id: &str) {
    master.kill(id, Some(std::time::Duration::ZERO)).await;
    master.end(id).await;
}

fn copy_of_launcher(directory: &Path) -> PathBuf {
    let copy = directory.join("launcher");
    support::copy_program(&support::launcher().program, &copy);
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wrapper_gets_the_command_without_a_lookup() {
    for mode in modes() {
        let mut c = AgentTestCluster::start(mode).await;
        let (work_dir, master) = (c.work_dir(), &mut c.master);
        let task = wrapped(shell("t", "cat /proc/$PPID/comm /proc/$PPID/cmdline; true"));
        let out = stdout(master, &work_dir, task).await;
        assert!(
            out.starts_with("allot\nallot\0run\0/bin/sh\0-c\0cat "),
            "{out}"
        );

        master
            .launch(vec![wrapped(program("missing", &["no-such-program"]))])
            .await;
        assert_eq!(master.end("missing").await.exit.unwrap().code, Some(1));

        let startup = mesos::ContainerInfo {
            startup: Some(Box::default()),
            ..Default::default()
        };
        master
            .launch(vec![contained(wrapped(shell("both", "true")), startup)])
            .await;
        assert!(master.end("both").await.message().contains("omit one"));
        c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and busybox"]
async fn a_deleted_program_wraps_any_users_task_on_the_host_and_in_an_image() {
    support::needs_root();
    support::needs_programs(&["busybox"]);
    let (image, private) = (image().await, tempfile::tempdir().unwrap());
    let launcher = copy_of_launcher(private.path());
    let mut c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        config.launcher.program = launcher
    })
    .await;
    drop(private);
    let (work_dir, master) = (c.work_dir(), &mut c.master);
    let of_team = |mut task: TaskInfo| {
        task.command.as_mut().unwrap().host_user = Some("allot-team-a".to_owned());
        task
    };
    let out = stdout(master, &work_dir, of_team(wrapped(shell("host", REPORT)))).await;
    let uid = allotment_security::accounts::dynamic_id("allot-team-a").unwrap();
    assert!(out.starts_with(&format!("{uid} 0 1 2 3\n/")), "{out}");
    for task in [
        of_image("root", &image, &[]),
        of_team(of_image("team", &image, &[])),
    ] {
        let out = stdout(master, &work_dir, task).await;
        assert_eq!(out, "0 /lib /lib/libc.so.6 0 1 2 3\n/lib\n");
    }
    let files = mapped_files(master, &image).await;
    stop(master, "mapped").await;
    assert!(
        !files.is_empty() && files.iter().all(|(_, is_read_only)| *is_read_only),
        "{files:?}"
    );
    c.agent.stop().await;
}

/// An agent process, which is killed with its tasks on drop.
struct RootlessAgentProcess(Child);

impl Drop for RootlessAgentProcess {
    fn drop(&mut self) {
        let _ = kill(
            Pid::from_raw(self.0.id().try_into().unwrap()),
            Signal::SIGUSR1,
        );
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, user namespaces and busybox"]
async fn a_rootless_agent_keeps_its_own_program_read_only_in_an_image() {
    support::needs_root();
    support::needs_programs(&["busybox"]);
    let (image, home) = (image().await, tempfile::tempdir().unwrap());
    let (launcher, work_dir) = (copy_of_launcher(home.path()), home.path().join("agent"));
    for path in [home.path(), &launcher] {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }
    let mut master = AgentTestMaster::start().await;
    let mut agent = Command::new(&launcher);
    agent
        .args(["agent", &master.url])
        .arg(&work_dir)
        .arg("auto");
    agent.uid(NOBODY).gid(NOBODY).env("HOME", home.path());
    let _agent = RootlessAgentProcess(agent.spawn().unwrap());
    master.registration().await;

    let out = stdout(&mut master, &work_dir, wrapped(shell("host", REPORT))).await;
    assert!(out.starts_with(&format!("{NOBODY} 0 1 2 3\n/")), "{out}");
    let mut own = mapped_files(&mut master, &image).await;
    own.retain(|(path, _)| fs::metadata(path).unwrap().uid() == NOBODY);
    stop(&mut master, "mapped").await;
    assert!(
        !own.is_empty() && own.iter().all(|(_, is_read_only)| *is_read_only),
        "{own:?}"
    );

    fs::remove_file(&launcher).unwrap();
    let out = stdout(&mut master, &work_dir, of_image("upgraded", &image, &[])).await;
    assert_eq!(out, "0 /lib /lib/libc.so.6 0 1 2 3\n/lib\n");
}
