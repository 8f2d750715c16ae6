//! Successive short tasks: what they reuse for efficiency, and what they must not share. Needs
//! root, because there is nothing to check without it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use allotment_proto::mesos::TaskInfo;
use allotment_proto::mesos::TaskState;

use crate::support::{AgentTestCluster, TestIsolation, cgroups_of, needs_root, shell, until};

/// Prints the init's start time in ticks and the task's cgroup, then waits for `go`.
const REPORT_AND_WAIT: &str = "cut -d' ' -f22 /proc/1/stat; grep -m1 allotment/ /proc/self/cgroup; \
                      while [ ! -e go ]; do sleep 0.01; done";

/// The resources that a task got: its init, identified by start time, and its memory cgroup,
/// identified by inode number.
#[derive(Debug, PartialEq)]
struct InitAndCgroup {
    init: String,
    group: Option<u64>,
}

struct SuccessiveTasks {
    c: AgentTestCluster,
}

impl SuccessiveTasks {
    /// Runs a task that performs `does`, prints its init and cgroup, and exits once it has been
    /// inspected.
    async fn run(&mut self, id: &str, does: &str) -> InitAndCgroup {
        self.run_as(id, does, |_| {}).await
    }

    async fn run_as(
        &mut self,
        id: &str,
        does: &str,
        change: impl Fn(&mut TaskInfo),
    ) -> InitAndCgroup {
        let mut info = shell(id, &format!("{does}\n{REPORT_AND_WAIT}"));
        change(&mut info);
        self.c.master.launch(vec![info]).await;
        self.c.master.running(id).await;
        until("it has spoken", || self.c.stdout(id).contains("allotment/")).await;
        let stdout = self.c.stdout(id);
        let lines: Vec<&str> = stdout.lines().collect();
        let at = lines.iter().position(|line| line.contains("allotment/"));
        let at = at.expect("a group");
        let name = lines[at].rsplit('/').next().expect("a name");
        let groups = cgroups_of(&self.c.work_dir());
        let memory = groups.iter().map(|group| group.join(name)).find(|group| {
            group.join("memory.limit_in_bytes").exists() || group.join("memory.max").exists()
        });
        let given = InitAndCgroup {
            init: lines[at - 1].to_owned(),
            group: memory.map(|group| fs::metadata(group).expect("a group").ino()),
        };
        fs::write(self.c.sandbox(id).join("go"), "").expect("go");
        let end = self.c.master.end(id).await;
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?}");
        given
    }
}

/// Whether this machine has a memory controller that can rename groups.
fn renames_groups() -> bool {
    PathBuf::from("/sys/fs/cgroup/memory").exists()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_next_task_reuses_init_and_cgroups_without_leftovers() {
    needs_root();
    let c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
        config.isolators.own_tmp = true
    })
    .await;
    let mut tasks = SuccessiveTasks { c };
    // The task leaves a daemon, a file, a shared memory segment, a full /tmp, and a memory peak of
    // 40 MiB.
    let leaves = "setsid sleep 1000 & echo x > /tmp/left; ipcmk -M 100 >/dev/null; \
                  head -c 40000000 /dev/zero | sort -S 60M >/dev/null";
    let first = tasks.run("first", leaves).await;
    let sees = "set -- /proc/[0-9]*; echo $#; ls /tmp/left 2>/dev/null | wc -l; \
                wc -l < /proc/sysvipc/shm; mkdir /tmp/own && echo new; \
                (echo 1 > /proc/sys/vm/drop_caches) 2>/dev/null || echo sealed; \
                mkdir /sys/fs/cgroup/memory/x 2>/dev/null || echo fenced";
    let second = tasks.run("second", sees).await;
    assert_eq!(first.init, second.init, "one init for both");
    if renames_groups() {
        assert_eq!(first.group, second.group, "the same groups");
    }
    let said = tasks.c.stdout("second");
    let said: Vec<&str> = said.lines().map(str::trim).take(6).collect();
    // Its init and its shell.
    assert_eq!(said, ["2", "0", "1", "new", "sealed", "fenced"]);
    tasks.c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_cgroup_with_charged_pages_is_not_reused() {
    needs_root();
    let c = AgentTestCluster::start(TestIsolation::Isolated).await;
    let mut tasks = SuccessiveTasks { c };
    let first = tasks
        .run("first", "head -c 20000000 /dev/zero > file")
        .await;
    let second = tasks.run("second", "true").await;
    assert_eq!(first.init, second.init);
    assert_ne!(first.group, second.group);
    // A cgroup with other limits is not reused either.
    let third = tasks
        .run_as("third", "true", |task| {
            for resource in &mut task.resources {
                if resource.name == "mem" {
                    resource.scalar.as_mut().expect("a scalar").value += 1.0;
                }
            }
        })
        .await;
    assert_ne!(second.group, third.group);
    tasks.c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_init_is_not_reused_for_another_user_or_after_a_kill() {
    needs_root();
    let c = AgentTestCluster::start(TestIsolation::Isolated).await;
    let mut tasks = SuccessiveTasks { c };
    let first = tasks.run("first", "sleep 0.1").await;
    let other = tasks
        .run_as("other", "sleep 0.1", |task| {
            task.command.as_mut().expect("a command").user = Some("nobody".to_owned());
        })
        .await;
    assert_ne!(first.init, other.init, "root's init for nobody");
    let second = tasks.run("second", "true").await;
    assert_eq!(first.init, second.init, "root's again");
    let killed = shell("killed", "sleep 1000");
    tasks.c.master.launch(vec![killed]).await;
    tasks.c.master.running("killed").await;
    tasks.c.master.kill("killed", None).await;
    let end = tasks.c.master.end("killed").await;
    assert_eq!(end.state(), TaskState::TaskKilled);
    let after = tasks.run("after", "true").await;
    assert_ne!(first.init, after.init, "one that was signalled");
    tasks.c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn tasks_that_share_their_mounts_are_as_isolated_as_the_first() {
    needs_root();
    let mut tasks = SuccessiveTasks {
        c: AgentTestCluster::start(TestIsolation::Isolated).await,
    };
    let sees = "readlink /proc/self/ns/mnt; wc -l < /proc/sysvipc/shm; ipcmk -M 100 >/dev/null; \
                grep -E '^(Cap|NoNewPrivs|Seccomp:)' /proc/self/status; ls /proc/self/fd; \
                awk '$2 ~ \"^/sys\" && $4 ~ /^rw/' /proc/mounts; \
                unshare -U true 2>/dev/null || echo filtered";
    let mut seen = Vec::new();
    for id in ["first", "second", "third"] {
        let given = tasks.run(id, sees).await;
        let said = tasks.c.stdout(id);
        let (said, _) = said.split_once("filtered").expect("a filter");
        assert!(!said.contains("/sys"), "{said}");
        seen.push((given.init, said.to_owned()));
    }
    assert_eq!([&seen[1], &seen[2]], [&seen[0]; 2]);
    tasks.c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_ipc_namespace_is_reused_only_while_it_is_empty() {
    needs_root();
    let queue = format!(
        "perl -e '$n = \"q\"; syscall({}, $n, 66, 0600, 0) >= 0 or die'",
        nix::libc::SYS_mq_open
    );
    let finds_queue = queue.replace("66", "0");
    let sees = format!("cat /proc/sysvipc/* | wc -l; {finds_queue} 2>/dev/null || echo no queue");
    for leaves in ["ipcmk -M 100", "ipcmk -Q", "ipcmk -S 1", &queue] {
        let mut tasks = SuccessiveTasks {
            c: AgentTestCluster::start(TestIsolation::Isolated).await,
        };
        tasks.run("first", "true").await;
        let second = tasks.run("second", &format!("{leaves} || exit 1")).await;
        let third = tasks.run("third", &sees).await;
        assert_eq!(third.init, second.init);
        let said = tasks.c.stdout("third");
        assert!(said.starts_with("3\nno queue\n"), "{leaves}: {said}");
        tasks.c.agent.stop().await;
    }
}
