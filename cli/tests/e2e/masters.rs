//! Three masters as processes, with an agent, tasks and both frameworks. The leader is killed, then
//! paused, and then all masters are killed at once.

use serde_json::{Value, json};

use crate::common::{ComponentProcess, allot, eventually, free_port, processes_in, temp_dir, text};

/// Three masters that have formed a group, on stable ports.
pub(crate) struct ThreeMasters {
    directory: tempfile::TempDir,
    pub(crate) ports: [u16; 3],
    pub(crate) running: [Option<ComponentProcess>; 3],
    all: String,
}

impl ThreeMasters {
    pub(crate) fn start() -> Self {
        let mut masters = Self {
            directory: temp_dir(),
            ports: [free_port(), free_port(), free_port()],
            running: [None, None, None],
            all: String::new(),
        };
        masters.all = masters.ports.map(|p| format!("127.0.0.1:{p}")).join(",");
        masters.start_master(0, &["--bootstrap"]);
        let first = format!("127.0.0.1:{}", masters.ports[0]);
        let secret = masters.data(0) + "/secret";
        for i in [1, 2] {
            masters.start_master(i, &["--join", &first, "--secret-file", &secret]);
        }
        masters.healthy();
        masters
    }

    fn data(&self, i: usize) -> String {
        text(&self.directory.path().join(format!("master-{i}"))).to_owned()
    }

    fn start_master(&mut self, i: usize, flags: &[&str]) {
        let (port, data) = (self.ports[i].to_string(), self.data(i));
        let mut args = vec![
            "--log-level=info",
            "master",
            "--port",
            &port,
            "--data",
            &data,
        ];
        args.extend(flags);
        let mut master = ComponentProcess::start(&args);
        master.ready("master");
        self.running[i] = Some(master);
    }

    fn allot(&self, args: &[&str]) -> crate::common::FinishedCommand {
        let mut all = vec!["--master", &self.all];
        all.extend(args);
        allot(&all)
    }

    fn list(&self, what: &str) -> Vec<Value> {
        let listed = self.allot(&[what, "list", "--output=json"]);
        if listed.code != 0 {
            // In the middle of an election.
            return Vec::new();
        }
        serde_json::from_str(&listed.stdout).unwrap()
    }

    /// Waits until all three vote, answer and agree on a leader.
    fn healthy(&self) {
        eventually("the masters are healthy", || {
            let check = self.allot(&["master", "check"]);
            (check.code == 0 && check.stdout.contains("3 voters")).then_some(())
        });
    }

    /// The index of the leader, once it is not `not`.
    pub(crate) fn leader(&self, not: Option<usize>) -> usize {
        eventually("another master leads", || {
            let masters = self.list("master");
            let leads = masters
                .iter()
                .find(|master| master["leader"] == json!(true))?;
            let address = leads["address"].as_str()?;
            let found = self
                .ports
                .iter()
                .position(|p| address.ends_with(&p.to_string()))?;
            (Some(found) != not).then_some(found)
        })
    }

    /// Waits until the agent, frameworks and tasks are listed as they were before.
    fn unchanged(&self, before: &[Value]) {
        eventually("everything is as it was", || {
            let now = self.snapshot();
            (now == before).then_some(())
        });
    }

    /// The ids and states of everything that must survive.
    fn snapshot(&self) -> Vec<Value> {
        let mut picture = Vec::new();
        for what in ["node", "framework", "task"] {
            let mut all: Vec<Value> = self
                .list(what)
                .into_iter()
                .map(|thing| json!([what, thing["id"], thing["state"]]))
                .collect();
            all.sort_by_key(ToString::to_string);
            picture.extend(all);
        }
        picture
    }
}

#[test]
fn nothing_is_lost_when_leaders_are_killed_stopped_or_all_die_at_once() {
    let mut masters = ThreeMasters::start();
    let work_dir = masters.directory.path().join("agent");
    let queue = masters.directory.path().join("batch");
    let mut agent = ComponentProcess::start(&[
        "agent",
        "--port=0",
        "--hostname=localhost",
        "--master",
        &masters.all,
        "--work-dir",
        text(&work_dir),
        "--resources=cpus:4;mem:1024;ports:[31000-31099]",
    ]);
    agent.ready("agent");
    let mut services = ComponentProcess::start(&["services", "--port=0", "--master", &masters.all]);
    let services_url = services.ready("services");
    let mut batch = ComponentProcess::start(&[
        "batch",
        "--port=0",
        "--data",
        text(&queue),
        "--master",
        &masters.all,
    ]);
    batch.ready("batch");
    let app = masters.directory.path().join("app.json");
    let sleep =
        json!({"id": "/sleep", "cmd": "sleep 1000", "cpus": 0.1, "mem": 16, "instances": 2});
    std::fs::write(&app, sleep.to_string()).unwrap();
    masters.allot(&["app", "add", text(&app)]).ok();
    let before = eventually("the cluster is complete", || {
        let picture = masters.snapshot();
        let n = |state: &str| picture.iter().filter(|thing| thing[2] == state).count();
        let complete = (n("registered"), n("connected"), n("TASK_RUNNING")) == (1, 2, 2);
        complete.then_some(picture)
    });

    // A follower sends a browser to the leader.
    let first = masters.leader(None);
    let follower = (first + 1) % 3;
    let page = format!("http://127.0.0.1:{}/state", masters.ports[follower]);
    assert_eq!(crate::common::get(&page).unwrap().0, 307);

    // The leader is killed.
    masters.running[first].take().unwrap().kill_9();
    let second = masters.leader(Some(first));
    masters.unchanged(&before);
    masters.start_master(first, &[]);
    masters.healthy();

    // The leader is paused, and resumed once another leads. It finds its lease expired and sends
    // nothing more.
    masters.running[second].as_ref().unwrap().signal("STOP");
    let third = masters.leader(Some(second));
    masters.running[second].as_ref().unwrap().signal("CONT");
    eventually("the old leader knows that it was replaced", || {
        let log = masters.running[second].as_ref().unwrap().stderr();
        log.contains("is no longer the leader").then_some(())
    });
    masters.unchanged(&before);
    assert_ne!(second, third);
    masters.healthy();

    // All masters are killed at once.
    for master in &mut masters.running {
        master.take().unwrap().kill_9();
    }
    for i in 0..3 {
        masters.start_master(i, &[]);
    }
    masters.unchanged(&before);

    // The app keeps running under the same framework.
    allot(&[
        "app",
        "scale",
        "/sleep",
        "3",
        "--services",
        &services_url,
        "--master",
        &masters.all,
    ])
    .ok();
    eventually("the app has three instances", || {
        let tasks = masters.list("task");
        let running = tasks.iter().filter(|task| task["state"] == "TASK_RUNNING");
        (running.count() == 3).then_some(())
    });
    // Tasks outlive their agent.
    masters.allot(&["app", "rm", "/sleep"]).ok();
    eventually("nothing runs", || {
        processes_in(&work_dir).is_empty().then_some(())
    });
}

#[test]
fn a_first_master_that_lost_its_disk_starts_no_second_cluster() {
    let mut masters = ThreeMasters::start();
    let id = |masters: &ThreeMasters| {
        let check = masters.allot(&["master", "check"]).stdout;
        check.split(':').next().unwrap().to_owned()
    };
    let before = id(&masters);
    let first = format!("127.0.0.1:{}", masters.ports[0]);
    masters.running[0].take().unwrap().kill_9();
    std::fs::remove_dir_all(masters.data(0)).unwrap();
    masters.leader(Some(0));

    // The command line with which it was first started.
    let (port, data) = (masters.ports[0].to_string(), masters.data(0));
    let again = ["master", "--bootstrap", "--port", &port, "--data", &data];
    let ended = allot(&again);
    assert_eq!(ended.code, 1, "{ended:?}");
    assert!(
        ended.stderr.contains(&before.replace("cluster ", "")) && ended.stderr.contains("--join"),
        "{}",
        ended.stderr
    );

    // With `--join` added, it takes over its old membership.
    let secret = masters.data(1) + "/secret";
    let all = masters.all.clone();
    masters.start_master(
        0,
        &["--bootstrap", "--join", &all, "--secret-file", &secret],
    );
    masters.healthy();
    assert_eq!(id(&masters), before);

    // A dead master is named as the one to remove, not as one to contact.
    masters.running[2].take().unwrap().kill_9();
    masters.leader(Some(2));
    let gone = format!("127.0.0.1:{}", masters.ports[2]);
    eventually("the dead one is removed", || {
        let removed = masters.allot(&["master", "remove", &gone]);
        assert!(
            !removed.stderr.contains("cannot reach"),
            "{}",
            removed.stderr
        );
        (removed.code == 0).then_some(())
    });

    // If the list includes a master of another cluster, nothing is changed.
    let mut other = ComponentProcess::start(&["master", "--port=0", "--data", &masters.data(3)]);
    let other = other.ready("master");
    let both = format!("{first},{other}");
    let refused = allot(&["--master", &both, "role", "weight", "web", "2"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(
        refused.stderr.contains(&first) && refused.stderr.contains(&other),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_command_with_unreachable_masters_contacts_no_other_cluster() {
    let [one, two] = [free_port(), free_port()].map(|port| format!("127.0.0.1:{port}"));
    let both = format!("{one},{two}");
    let cases: [&[&str]; 4] = [
        &["app", "rm", "/p"],
        &["app", "list"],
        &["job", "run", "--", "true"],
        &["job", "list"],
    ];
    for args in cases {
        for named in [&one, &both] {
            let by_flag = allot(&[&["--master", named], args].concat());
            let mut command = crate::common::command(args);
            let by_variable = crate::common::finish(command.env("ALLOT_MASTER", named));
            for ended in [by_flag, by_variable] {
                assert_eq!(ended.code, 4, "{args:?}: {ended:?}");
                let said = &ended.stderr;
                assert!(
                    named.split(',').all(|master| said.contains(master))
                        && !said.contains("8080")
                        && !said.contains("9618"),
                    "{said}"
                );
            }
        }
    }

    // Another cluster's address in the environment does not replace the one on the command line.
    let mut command = crate::common::command(&["app", "list", "--master", &one]);
    let ended = crate::common::finish(command.env("ALLOT_SERVICES", format!("http://{two}")));
    assert_eq!(ended.code, 4, "{ended:?}");
    assert!(
        ended.stderr.contains(&one) && !ended.stderr.contains(&two),
        "{}",
        ended.stderr
    );

    // A master that knows no such framework.
    let directory = temp_dir();
    let mut master =
        ComponentProcess::start(&["master", "--port=0", "--data", text(directory.path())]);
    let url = master.ready("master");
    let ended = allot(&["--master", &url, "app", "list"]);
    assert_eq!(ended.code, 4, "{ended:?}");
    assert!(ended.stderr.contains(&url) && !ended.stderr.contains("8080"));
}
