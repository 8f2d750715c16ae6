//! Successive containers of one image: they share a root only if none can tell.

use super::*;

/// Prints what a container can see of another.
const LOOK: &str = "echo $$ /proc/[0-9]*; ls -A / /srv /dev /dev/shm /dev/mqueue $MESOS_SANDBOX; \
                    ls -ld / /dev/zero | while read mode rest; do echo $mode; done; \
                    cat /srv/page /proc/sysvipc/shm /etc/resolv.conf; echo via-init >/proc/1/fd/1; \
                    while read a b c d at options rest; do echo $at $options; done </proc/self/mountinfo >mounts; \
                    (echo 1 >/proc/sys/vm/drop_caches) 2>/dev/null || echo read-only";

struct Succession {
    c: AgentTestCluster,
    container: ContainerInfo,
    host_user: Option<&'static str>,
    n_tasks: usize,
}

/// What a task found.
#[derive(Debug)]
struct Visit {
    id: String,
    init: u32,
    output: String,
    mounts: Vec<String>,
}

impl Succession {
    async fn new(host_user: Option<&'static str>) -> Self {
        needs_root();
        let image = served().await;
        let c = AgentTestCluster::with(TestIsolation::Isolated, |config| {
            let directory = config.work_dir.parent().unwrap();
            fs::set_permissions(
                directory,
                std::os::unix::fs::PermissionsExt::from_mode(0o755),
            )
            .unwrap();
            config.isolators.host_path_volumes = vec![directory.display().to_string()];
        });
        Self {
            c: c.await,
            container: docker(&image, &[("workdir", "/mnt/mesos/sandbox")]),
            host_user,
            n_tasks: 0,
        }
    }

    fn task(&mut self, line: &str) -> mesos::TaskInfo {
        self.n_tasks += 1;
        let mut task = shell(&format!("t{}", self.n_tasks), line);
        task.command.as_mut().unwrap().host_user = self.host_user.map(str::to_owned);
        contained(task, self.container.clone())
    }

    /// Runs a task that looks around and then does something.
    async fn run(&mut self, does: &str) -> Visit {
        let task = self.task(&format!("{LOOK}; {does}"));
        let id = task.task_id.value.clone();
        self.c.master.launch(vec![task]).await;
        let running = self.c.master.running(&id).await;
        let end = self.c.master.end(&id).await;
        let errors = fs::read_to_string(self.c.sandbox(&id).join("stderr"));
        assert_eq!(end.state(), TaskState::TaskFinished, "{end:?} {errors:?}");
        let mounts = fs::read_to_string(self.c.sandbox(&id).join("mounts")).unwrap();
        let mut mounts: Vec<_> = mounts.lines().map(str::to_owned).collect();
        mounts.sort();
        Visit {
            init: running.container_status.unwrap().executor_pid.unwrap(),
            output: self.c.stdout(&id),
            mounts,
            id,
        }
    }

    /// Two tasks in one root. A root waits less than a second, which a busy machine can miss.
    async fn pair(&mut self, first: &str, second: &str) -> [Visit; 2] {
        for _ in 0..10 {
            let pair = [self.run(first).await, self.run(second).await];
            if pair[0].init == pair[1].init {
                assert_eq!(pair[0].mounts, pair[1].mounts);
                return pair;
            }
        }
        panic!("no root was reused");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_successor_finds_no_process_or_file_of_its_predecessor() {
    for host_user in [None, Some("allot-team-a")] {
        let mut tasks = Succession::new(host_user).await;
        let [first, second] = tasks.pair("sleep 1000 & touch left", "true").await;
        assert!(first.output.starts_with("2 /proc/1 /proc/2\n"), "{first:?}");
        assert!(first.output.ends_with("via-init\nread-only\n"), "{first:?}");
        assert_eq!(second.output, first.output);
        assert!(tasks.c.sandbox(&first.id).join("left").exists());
        for change in [
            "touch /srv/new",
            "echo more >>/srv/page",
            "rm /srv/page",
            "chmod 700 /",
            "touch /dev/new",
            "chmod 600 /dev/zero",
            "touch /dev/shm/new",
            "touch /dev/mqueue/new",
            "echo more >>/etc/resolv.conf",
            "ipcmk -M 100 >/dev/null",
        ] {
            let (changer, next) = (tasks.run(change).await, tasks.run("true").await);
            assert_ne!(next.init, changer.init, "{change}");
            assert_eq!(next.output, first.output, "{change}");
        }
        let roots = tasks.c.work_dir().join("roots");
        until("the spare roots are gone", || {
            fs::read_dir(&roots).unwrap().count() == 0
        })
        .await;
        tasks.c.agent.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_successor_has_its_own_limits_usage_and_volumes() {
    let mut tasks = Succession::new(None).await;
    let limit =
        "cat /sys/fs/cgroup/memory/memory.limit_in_bytes /sys/fs/cgroup/memory.max 2>/dev/null";
    let parameters = tasks.container.docker.as_ref().unwrap().parameters.clone();
    let mut inits = Vec::new();
    for round in 1..=10_u32 {
        let volume = tasks.c.directory.path().join(format!("volume-{round}"));
        fs::create_dir(&volume).unwrap();
        fs::write(volume.join(round.to_string()), "").unwrap();
        let docker = tasks.container.docker.as_mut().unwrap();
        docker.parameters.clone_from(&parameters);
        docker.parameters.push(Parameter {
            key: "volume".to_owned(),
            value: format!("{}:/data", volume.display()),
        });
        let is_large = round % 2 == 1;
        let work = if is_large {
            "perl -e '$x = \"x\" x 20e6'"
        } else {
            "true"
        };
        let mut task = tasks.task(&format!("ls /data; {limit}; {work}"));
        let (id, mib) = (task.task_id.value.clone(), 100 + round / 3);
        let resources: Resources = format!("cpus:0.1;mem:{mib}").parse().unwrap();
        task.resources = resources_to_wire(&resources, None);
        tasks.c.master.launch(vec![task]).await;
        let running = tasks.c.master.running(&id).await;
        inits.push(running.container_status.unwrap().executor_pid);
        let exit = tasks.c.master.end(&id).await.exit.unwrap();
        assert_eq!(tasks.c.stdout(&id), format!("{round}\n{}\n", mib << 20));
        assert_eq!(exit.max_rss_bytes > 20_000_000, is_large, "{exit:?}");
    }
    inits.dedup();
    assert!(inits.len() < 10, "no root was reused");
    let greedy = tasks.task("perl -e '$x = \"x\" x 2e9'");
    let id = greedy.task_id.value.clone();
    tasks.c.master.launch(vec![greedy]).await;
    let reason = tasks.c.master.end(&id).await.reason();
    assert_eq!(
        reason,
        mesos::task_status::Reason::ContainerLimitationMemory
    );
    tasks.c.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_root_is_built_again_if_its_init_cannot_serve_the_successor() {
    let mut tasks = Succession::new(None).await;
    let [_, first] = tasks.pair("true", "true").await;
    let docker = tasks.container.docker.as_mut().unwrap();
    docker.parameters.push(Parameter {
        key: "cap-drop".to_owned(),
        value: "CHOWN".to_owned(),
    });
    let second = tasks.run("touch /new").await;
    assert_ne!(second.init, first.init);
    assert_eq!(second.output, first.output);
    tasks.c.agent.stop().await;
}

#[test]
#[ignore = "needs root and ip"]
fn a_successor_has_its_own_network_and_host_name() {
    needs_root();
    needs_programs(&["ip"]);
    leave_the_machines_network();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut tasks = Succession::new(None).await;
        let docker = tasks.container.docker.as_mut().unwrap();
        docker.network = Some(container_info::docker_info::Network::Bridge.into());
        let line = "cat /etc/hostname /proc/sys/kernel/hostname /sys/class/net/eth0/address >identity; \
                    cat /etc/hosts >hosts; cat /proc/net/fib_trie >addresses";
        let mut identities = Vec::new();
        for visit in tasks.pair(line, line).await {
            let read = |name| fs::read_to_string(tasks.c.sandbox(&visit.id).join(name)).unwrap();
            let identity: Vec<String> = read("identity").lines().map(str::to_owned).collect();
            assert_eq!(identity[0], identity[1]);
            let hosts = read("hosts");
            let (address, name) = hosts.lines().last().unwrap().split_once('\t').unwrap();
            assert_eq!(name, identity[0]);
            assert!(read("addresses").contains(&format!("{address}\n")));
            identities.push(identity);
        }
        assert!(identities[0].iter().zip(&identities[1]).all(|(a, b)| a != b), "{identities:?}");
        tasks.c.agent.stop().await;
    });
}
